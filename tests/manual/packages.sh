#!/usr/bin/env bash
# Installs the packages of deploy/package.sh in empty places, and stores a row with each. The kind `git` is `cargo install` from the
# last commit, with the profile $PROFILE (default: release).
#
#   tests/manual/packages.sh [FOLDER [KIND...]]      (default: target/packages archive debian wheels npm crates source git)
#
# The archive and the Debian package need root, for chroot and namespaces, and ip, dnsmasq and debootstrap (in Debian: iproute2,
# dnsmasq-base, debootstrap). The others need python3-venv, npm, cargo and their registries. The source package is not compiled.
#
# A release also has the kinds image (root, podman and runc), jar (Maven), chart (helm) and sdist.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }
FOLDER=$(realpath -m "${1:-$ROOT/target/packages}")
[ -f "$FOLDER/SHA256SUMS" ] || die "there are no packages in $FOLDER; deploy/package.sh makes them"
kinds=("${@:2}")
[ $# -gt 1 ] || kinds=(archive debian wheels npm crates source git)

DIR=$(mktemp -d)
started=()
stop_all() {
  for pid in "${started[@]}"; do
    kill "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  done
  started=()
}
trap 'stop_all; rm -rf "$DIR"' EXIT
unset "${!MERIDIAN_@}" PYTHONPATH NODE_PATH

need() { for tool in "$@"; do hash "$tool" 2>/dev/null || die "$tool is not installed"; done; }

# Prints the paths of the packages whose names match. The folder can have older packages, which SHA256SUMS does not list.
package() { # REGEX
  local names
  names=$(cut -d ' ' -f 3 "$FOLDER/SHA256SUMS" | grep -x "$1") || die "no package in $FOLDER matches $1"
  for name in $names; do echo "$FOLDER/$name"; done
}

# Each check begins with the installation. The time is printed, and not judged.
note_first_put() { say "$kind: $SECONDS s from the installation to the first put"; }

unpack_archive() { tar -xzf "$(package "meridian-.*-$(uname -m).tar.gz")" --strip-components 1; }

has_licences() { # FILE
  grep -q 'GNU LESSER GENERAL PUBLIC LICENSE' "$1" || die "$1 lacks the licence of glibc"
  grep -q '^tokio ' "$1" || die "$1 lacks the libraries"
}

# Starts a cluster, and sets `port` to that of a node. The first line of the output says that it is ready.
start_cluster() { # COMMAND...
  mkfifo ready
  "$@" --output json dev --base-port 0 >ready &
  started+=($!)
  exec 3<ready # stays open, because the command prints more later
  read -r -t 120 line <&3 || die "meridian dev did not start"
  port=$(python3 -c 'import json, sys; print(json.load(sys.stdin)["endpoints"][0].split(":")[-1])' <<<"$line")
}

store_row() { # HOST COMMAND...
  "${@:2}" --endpoints "$1:$port" --deadline 1m kv put "$1" 1987 >/dev/null
  [ "$("${@:2}" --endpoints "$1:$port" --deadline 1m --output plain kv get "$1")" = 1987 ] || die "the row was not read through $1"
}

# Runs the commands of README.md that work on rows, and prints the page that an alert names.
check_readme_and_manual() { # COMMAND...
  local words named
  while read -ra words; do
    "$@" --endpoints "127.0.0.1:$port" --deadline 1m "${words[@]}" >said </dev/null || die "README.md: ${words[*]}"
  done < <(sed -n 's/ *#.*//; s/^meridian \(kv .*\)/\1/p' "$ROOT/README.md")
  grep -q 1987 said || die "the last example of README.md has not read its row"
  named=$(grep -A6 'alert: MeridianDiskFull' "$ROOT/deploy/monitoring/alerts.yaml" | grep -o 'docs/[a-z/-]*\.md')
  "$@" docs "$named" | cmp - "$ROOT/$named" || die "meridian docs does not print $named"
}

has_site() { # FOLDER
  grep -q 'id="full-disk"' "$1/docs/operate/operations.html" || die "$1 lacks the manual"
  compgen -G "$1/searchindex*.js" >/dev/null || die "$1 has no search"
}

# The root folder has no libraries, and the network has only loopback.
check_archive() {
  need ip dnsmasq
  unpack_archive
  has_licences LICENSES-OF-LIBRARIES
  mkdir etc tmp
  echo '127.0.0.1 in-hosts' >etc/hosts
  printf 'nameserver 127.0.0.1\nsearch test\n' >etc/resolv.conf
  # A binary that follows this file finds no host.
  echo 'hosts: mdns4' >etc/nsswitch.conf
  start_cluster unshare --net sh -c 'ip link set lo up && exec chroot . /meridian "$@"' sh
  local inside=(nsenter --net --target "${started[0]}")
  # dnsmasq puts itself into the background when it is ready.
  "${inside[@]}" dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --pid-file="$PWD/dns.pid" --local=/test/ \
    --host-record=in-dns.test,127.0.0.1
  started+=("$(cat dns.pid)")
  for host in in-hosts in-dns.test in-dns; do store_row $host "${inside[@]}" chroot . /meridian; done
  note_first_put
  has_site manual
  check_readme_and_manual "${inside[@]}" chroot . /meridian
}

check_debian() {
  need debootstrap
  cp "$(package "meridian_.*_$(dpkg --print-architecture).deb")" meridian.deb
  # The mounts of debootstrap end with the namespace, also after a failure.
  unshare --mount debootstrap --variant=minbase "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)" root >log || die "$(tail log)"
  mv meridian.deb root
  SECONDS=0
  chroot root apt-get install --yes --no-install-recommends /meridian.deb >/dev/null
  has_licences root/usr/share/doc/meridian/copyright
  start_cluster chroot --userspec meridian:meridian root meridian
  store_row 127.0.0.1 chroot root meridian
  note_first_put
  has_site root/usr/share/doc/meridian/manual
  check_readme_and_manual chroot root meridian
  # shellcheck disable=SC2016 # these are Perl's variables
  chroot root perl -e 'do "/etc/needrestart/conf.d/meridian.conf"; exit !grep { "meridian.service" =~ $_ } keys %{$nrconf{override_rc}}' ||
    die "needrestart would restart the node"
}

check_git() {
  cargo install --quiet --locked --git "file://$ROOT" --profile "${PROFILE:-release}" --root . meridian
  start_cluster bin/meridian
  check_readme_and_manual bin/meridian
}

check_wheels() {
  python3 -m venv python
  local PATH=$PWD/python/bin:$PATH
  pip install --quiet --disable-pip-version-check pytest \
    "$(package "meridian_kv-.*-manylinux.*$(uname -m).whl")" "$(package "meridian_kv_server-.*$(uname -m).whl")"
  has_licences python/lib/*/site-packages/meridian_kv_server-*/extra_metadata/LICENSES-OF-LIBRARIES
  start_cluster python/bin/meridian
  python - "127.0.0.1:$port" <<'END'
import sys
from meridian_kv import Client

with Client(sys.argv[1]) as client:
    rows = client.keyspace("default")
    rows.put("user/anna", "1987")
    assert [(row.key, row.text) for row in rows.scan_prefix("user/")] == [(b"user/anna", "1987")]
END
  note_first_put
  cat >test_counter.py <<'END'
def test_a_counter(meridian_keyspace):
    assert meridian_keyspace.increment("visits").number == 1
END
  pytest --quiet test_counter.py >&2
}

check_npm() {
  local client server
  client=$(package 'meridian-kv-[0-9].*.tgz')
  server=$(package 'meridian-kv-server-.*.tgz')
  echo '{}' >package.json
  npm install --loglevel error --no-audit --no-fund --ignore-scripts "$client" "$server" >/dev/null
  has_licences node_modules/meridian-kv-server/LICENSES-OF-LIBRARIES
  node_modules/.bin/meridian --version >/dev/null
  # The client must prefer the package to a program on the path.
  ln -s /bin/false meridian
  PATH=$PWD:$PATH node --input-type module <<'END'
import assert from 'node:assert';
import { startCluster } from 'meridian-kv/testing';

const cluster = await startCluster();
const rows = await cluster.createKeyspace('users');
await rows.put('anna', '1987');
assert.equal((await rows.get('anna')).value.toString(), '1987');
await cluster.stop();
END
  note_first_put
}

# The node runs with the image's own user, volume and command, and without a network.
check_image() {
  need podman runc
  local podman=(podman --root "$PWD/images" --runroot "$PWD/run" --storage-driver vfs --runtime runc --cgroup-manager cgroupfs)
  ln -s "$(package '.*-image.tar')" image.tar
  "${podman[@]}" run --quiet --rm --name node --network none --ulimit nofile=4096 --ulimit nproc=1024 \
    --env MERIDIAN_ADVERTISE=127.0.0.1:7170 oci-archive:image.tar >log 2>&1 &
  started+=($!)

  until "${podman[@]}" exec node meridian init --replicas 1 >>log 2>&1; do
    [ $SECONDS -lt 60 ] || die "$(head -n 20 log)"
    sleep 0.5
  done
  port=7170
  store_row 127.0.0.1 "${podman[@]}" exec node meridian
  note_first_put
}

check_jar() {
  mvn --batch-mode --quiet --file "$(package '.*.pom')" org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath \
    -Dmdep.outputFile="$PWD/libraries"
  cat >Shop.java <<'END'
class Shop {
    public static void main(String[] addresses) {
        try (var client = io.meridian.client.Meridian.connect(addresses)) {
            client.keyspace("default").put("anna", "1987");
        }
    }
}
END
  unpack_archive
  start_cluster ./meridian
  java --class-path "$(package 'meridian-client-[0-9.]*.jar'):$(<libraries)" Shop.java "127.0.0.1:$port"
  ./meridian --endpoints "127.0.0.1:$port" kv get anna >/dev/null
}

check_chart() {
  helm template "$(package 'meridian-[0-9].*.tgz')" --set image=meridian >objects.yaml
  grep -q 'kind: StatefulSet' objects.yaml || die "the chart has no nodes"
}

check_sdist() {
  python3 -m venv python
  MATURIN_PEP517_ARGS='--profile dev' python/bin/pip install --quiet --disable-pip-version-check "$(package 'meridian_kv-.*.tar.gz')"
  python/bin/python -c 'import meridian_kv'
}

check_crates() {
  mkdir src
  cat >Cargo.toml <<'END'
[package]
name = "shop"
edition = "2024"
[dependencies]
meridian-kv-client = "*"
tokio = { version = "1", features = ["macros", "rt"] }
[patch.crates-io]
END
  package '.*.crate' | while read -r file; do
    tar -xzf "$file"
    crate=$(basename "$file" .crate)
    [ -s "$crate/LICENSE" ] || die "$crate has no licence"
    echo "${crate%%-[0-9]*} = { path = \"$crate\" }" >>Cargo.toml
  done
  cat >src/main.rs <<'END'
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), meridian_client::Error> {
    let rows = meridian_client::Client::connect(std::env::args().skip(1)).await?.keyspace("default");
    rows.put("anna", "1987").await?;
    assert_eq!(rows.get("anna").await?.unwrap().value, "1987");
    Ok(())
}
END
  cargo build --quiet
  unpack_archive
  start_cluster ./meridian
  cargo run --quiet -- "127.0.0.1:$port"
}

# Cargo finds every library without a registry or a cache.
check_source() {
  tar -xzf "$(package '.*-source.tar.gz')" --strip-components 1
  CARGO_HOME=$PWD/empty cargo metadata --format-version 1 --frozen >/dev/null
  compgen -G 'glibc-source_*' >/dev/null || die "the source package lacks the sources of glibc"
}

for kind in "${kinds[@]}"; do
  declare -F "check_$kind" >/dev/null || die "unknown kind of package: $kind"
  [[ $EUID = 0 || ! $kind =~ archive|debian|image ]] || die "the check \`$kind\` needs root"
done
(cd "$FOLDER" && sha256sum --check --quiet SHA256SUMS)
for kind in "${kinds[@]}"; do
  cd "$(mktemp -d -p "$DIR")"
  SECONDS=0
  "check_$kind"
  stop_all
  say "$kind: ok"
done
