#!/usr/bin/env bash
# Makes packages of Meridian for this type of processor, from a checkout. It publishes nothing.
#
#   deploy/package.sh [--no-wheels] [FOLDER]
#
# Writes them into FOLDER (default: target/packages), with SHA256SUMS. docs/operate/deploy.md lists them, and the tools that
# they need. --no-wheels leaves out the packages for pip, npm and cargo.
# The binary is $MERIDIAN_BIN, else the static target/dist/meridian, which is built first.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }
clients=yes
[ "${1:-}" != --no-wheels ] || { clients=no; shift; }
[[ $# -le 1 && ${1:-} != -* ]] || { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
for tool in cargo git mdbook python3 readelf strip; do hash "$tool" 2>/dev/null || die "$tool is not installed"; done
[ $clients = no ] || hash npm 2>/dev/null || die "npm is not installed; --no-wheels makes the packages that do not need it"
[[ -z ${MERIDIAN_BIN:-} || -f $MERIDIAN_BIN && -x $MERIDIAN_BIN ]] || die "MERIDIAN_BIN is not a program: $MERIDIAN_BIN"
BIN=${MERIDIAN_BIN:+$(realpath "$MERIDIAN_BIN")}
mkdir -p "${1:-$ROOT/target/packages}"
OUT=$(cd "${1:-$ROOT/target/packages}" && pwd)

cd "$ROOT"
# The version of the crate, and the time of the commit, so that a later build replaces an earlier one.
release=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
commit=$(TZ=UTC git log -1 --format=%cd --date=format-local:%Y%m%d%H%M) || die "this is no checkout; deploy/static.sh builds the binary"
version=$release+$commit
git diff --quiet HEAD || say "warning: some changes are not committed, so the source package will differ from the other packages"

DIR=$(mktemp -d)
trap 'rm -rf "$DIR"' EXIT
umask 022
# The packages stay here until all are made, so that a failure leaves FOLDER as it was.
NEW=$DIR/packages
mkdir "$NEW"

if [ $clients = yes ]; then
  python3 -m venv "$DIR/python" || die "cannot make a virtual environment: install python3-venv, or add --no-wheels"
  "$DIR/python/bin/pip" install --quiet --disable-pip-version-check 'maturin>=1.10,<2' ||
    die "cannot install maturin from PyPI; --no-wheels makes the packages that do not need it"
fi

if [[ -z $BIN ]]; then
  deploy/static.sh
  BIN=${CARGO_TARGET_DIR:-target}/dist/meridian
fi
# The oldest glibc that the binary runs with. Empty for a static binary.
libc=$(readelf --version-info "${BIN}" | sed -n 's/.*Name: GLIBC_\([0-9][0-9.]*\).*/\1/p' | sort -V | tail -n 1)
if [ -z "$libc" ]; then
  deploy/licences.py --static
else
  say "the binary is not static: it needs glibc $libc or newer"
  deploy/licences.py
fi >"$NEW/LICENSES-OF-LIBRARIES"
install -m 0644 LICENSE "$NEW"

# The tar file.
name=meridian-$version-$(uname -m)
tree=$DIR/$name
mkdir -p "$tree/completions"
install -m 0755 "${BIN}" "$tree/meridian"
strip "$tree/meridian"
for shell in bash zsh fish; do "$BIN" completions "$shell" >"$tree/completions/meridian.$shell"; done
"$BIN" man "$tree/man/man1"
deploy/manual.py "$tree/manual" >/dev/null
install -m 0644 "$NEW"/LICENSE* deploy/node.example.toml deploy/systemd/* "$tree"
tar -C "$DIR" --owner=0 --group=0 -czf "$NEW/$name.tar.gz" "$name"

# The sources. `cargo vendor` prints the settings that make cargo use the copies.
sources=meridian-$version-source
git archive --prefix="$sources/" HEAD | tar -C "$DIR" -x
vendored=$(cd "$DIR/$sources" && cargo vendor --locked --respect-source-config 2>"$DIR/vendor.log") || die "$(cat "$DIR/vendor.log")"
printf '\n%s\n' "$vendored" >>"$DIR/$sources/.cargo/config.toml"
# The licence of glibc requires that its sources come with a binary that contains it.
if [ -z "$libc" ]; then
  (cd "$DIR/$sources" && apt-get download "glibc-source=$(dpkg-query -Wf '${Version}' libc6-dev)") >"$DIR/glibc.log" 2>&1 ||
    say "warning: the source package lacks the sources of this machine's glibc; add them before you give the binary to others:" \
      "$(tail -n 1 "$DIR/glibc.log")"
fi
tar -C "$DIR" --owner=0 --group=0 -czf "$NEW/$sources.tar.gz" "$sources"

make_wheels() {
  licences=$ROOT/clients/python/python/meridian_kv/LICENSES-OF-LIBRARIES
  trap 'rm -rf "$DIR" "$licences"' EXIT
  (cd clients/python && ../../deploy/licences.py) >"$licences"
  (cd clients/python && "$DIR/python/bin/maturin" build --quiet --release --locked --out "$NEW")
  MERIDIAN_BIN=$tree/meridian "$DIR/python/bin/pip" wheel --quiet --disable-pip-version-check --no-deps \
    --wheel-dir "$NEW" clients/python/server
}

make_npm_packages() {
  local npm=$DIR/npm
  export npm_config_audit=false npm_config_fund=false npm_config_loglevel=error
  mkdir -p "$npm/server"
  # The client is built in a copy, because `dist` in the checkout can have files of earlier builds.
  git ls-files -z clients/typescript proto | xargs -0 cp --parents -t "$npm"
  (cd "$npm/clients/typescript" && npm ci && npm pack --pack-destination "$NEW") >"$npm/log" || die "$(cat "$npm/log")"
  cp "$tree/meridian" "$NEW"/LICENSE* "$npm/server"
  cat >"$npm/server/package.json" <<END
{
  "name": "meridian-kv-server",
  "version": "$release",
  "description": "The server and the command line of Meridian, a distributed key-value store with range queries",
  "license": "Apache-2.0",
  "os": ["linux"],
  "cpu": ["$(node --print process.arch)"],
  "bin": { "meridian": "meridian" },
  "preferUnplugged": true
}
END
  (cd "$npm/server" && npm pack --pack-destination "$NEW" >/dev/null)
}

# tests/manual/packages.sh compiles these crates.
make_crates() {
  cargo package --quiet --locked --allow-dirty --no-verify --target-dir "$DIR/crates" \
    --package=meridian-{base,env,placement,proto,tls,kv-client}
  mv "$DIR"/crates/package/*.crate "$NEW"
}

make_debian_package() {
  architecture=$(dpkg --print-architecture)
  deb=$DIR/deb
  doc=$deb/usr/share/doc/meridian
  mkdir -p "$deb"/{DEBIAN,etc/meridian,usr/bin,usr/lib/systemd/system,usr/share/man} "$doc" \
    "$deb"/usr/share/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
  cp "$tree/meridian" "$deb/usr/bin"
  cp "$tree/completions/meridian.bash" "$deb/usr/share/bash-completion/completions/meridian"
  cp "$tree/completions/meridian.zsh" "$deb/usr/share/zsh/vendor-completions/_meridian"
  cp "$tree/completions/meridian.fish" "$deb/usr/share/fish/vendor_completions.d"
  cp -r "$tree/man/man1" "$deb/usr/share/man"
  gzip -9n "$deb"/usr/share/man/man1/*
  cp -r "$tree/node.example.toml" "$tree/manual" "$doc"
  install -D -m 0644 "$tree/needrestart.conf" "$deb/etc/needrestart/conf.d/meridian.conf"
  echo /etc/needrestart/conf.d/meridian.conf >"$deb/DEBIAN/conffiles"
  cat "$tree/LICENSE" "$tree/LICENSES-OF-LIBRARIES" >"$doc/copyright"
  # The comments at the top of the unit are about an installation by hand.
  for unit in deploy/systemd/meridian*; do
    sed -n '/^\[Unit\]/,$p' "$unit" | sed 's|/usr/local/bin/|/usr/bin/|' >"$deb/usr/lib/systemd/system/${unit##*/}"
  done

  cat >"$deb/DEBIAN/control" <<END
Package: meridian
Version: $version
Architecture: $architecture
Maintainer: The Meridian project <meridian@localhost>
Installed-Size: $(du -ks "$deb" | cut -f 1)
Depends: ${libc:+libc6 (>= $libc), libgcc-s1, }passwd
Recommends: ca-certificates
Section: database
Priority: optional
Description: distributed, in-memory key-value store with range queries
 Meridian keeps rows in memory and in key order. Several nodes hold a copy of
 each row, and agree on every write by Raft.
END
  cat >"$deb/DEBIAN/postinst" <<'END'
#!/bin/sh
set -e
if [ "$1" = configure ]; then
  getent passwd meridian >/dev/null ||
    useradd --system --user-group --home-dir /var/lib/meridian --no-create-home --shell /usr/sbin/nologin meridian
  install -d -g meridian -m 0750 /etc/meridian/tls
  # A node is not restarted here: nodes must be restarted one after the other, each when the one before is ready.
  if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
fi
END
  cat >"$deb/DEBIAN/prerm" <<'END'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
  systemctl disable --now meridian meridian-backup.timer meridian-backup-verify.timer meridian-backup-follow
fi
END
  cat >"$deb/DEBIAN/postrm" <<'END'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
END
  # Nothing removes /var/lib/meridian: it has the only copy of this node's data.
  chmod 0755 "$deb"/DEBIAN/{postinst,prerm,postrm}
  dpkg-deb --root-owner-group -Zxz --build "$deb" "$NEW/meridian_${version}_$architecture.deb" >/dev/null
}

if hash dpkg-deb 2>/dev/null; then make_debian_package; else say "there is no dpkg-deb here, so no Debian package is made"; fi
if [ $clients = yes ]; then
  make_crates
  make_npm_packages
  make_wheels
fi

cd "$NEW"
files=(*)
sha256sum "${files[@]}" >SHA256SUMS
for file in "${files[@]}" SHA256SUMS; do
  mv "$file" "$OUT"
  say "$OUT/$file"
done
