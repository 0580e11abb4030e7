#!/usr/bin/env bash
# Makes packages of Meridian for this kind of machine, from a checkout.
#
#   deploy/package.sh [--no-wheels] [FOLDER]
#
# Writes into FOLDER (default: target/packages):
#   meridian-VERSION-MACHINE.tar.gz  the binary, completions, man pages, settings, systemd units and licences
#   meridian_kv-VERSION-*.whl        the Python client, for CPython 3.10 and later, except free-threaded builds
#   meridian_kv_server-VERSION-*.whl the binary, for `pip install`
#   meridian_VERSION_MACHINE.deb     the same for Debian and Ubuntu, with the user `meridian`
#   meridian-VERSION-source.tar.gz   the committed sources with all libraries: builds without a registry
# The binary is $MERIDIAN_BIN, else target/dist/meridian, which is built first. Needs git, python3 and binutils. The wheels need
# python3-venv and PyPI, and their build takes some minutes more. The Debian package needs dpkg-deb; without it none is made.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }
wheels=yes
[ "${1:-}" != --no-wheels ] || { wheels=no; shift; }
[ $# -le 1 ] && [[ ${1:-} != -* ]] || { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
mkdir -p "${1:-$ROOT/target/packages}"
OUT=$(cd "${1:-$ROOT/target/packages}" && pwd)

cd "$ROOT"
BIN=${MERIDIAN_BIN:-$ROOT/target/dist/meridian}
[ -n "${MERIDIAN_BIN:-}" ] || cargo build --profile dist --locked --bin meridian

# The version of the crate, and the time of the commit, so that a later build replaces an earlier one.
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
commit=$(TZ=UTC git log -1 --format=%cd --date=format-local:%Y%m%d%H%M 2>/dev/null) && version+=+$commit

DIR=$(mktemp -d)
trap 'rm -rf "$DIR"' EXIT
umask 022

# The tar file.
name=meridian-$version-$(uname -m)
tree=$DIR/$name
mkdir -p "$tree/completions"
install -m 0755 "${BIN}" "$tree/meridian"
strip "$tree/meridian"
for shell in bash zsh fish; do "$BIN" completions "$shell" >"$tree/completions/meridian.$shell"; done
"$BIN" man "$tree/man/man1"
install -m 0644 LICENSE deploy/node.example.toml deploy/systemd/* "$tree"
deploy/licences.py >"$tree/LICENSES-OF-LIBRARIES"
tar -C "$DIR" --owner=0 --group=0 -czf "$OUT/$name.tar.gz" "$name"
say "$OUT/$name.tar.gz"

# The sources. `cargo vendor` prints the settings that make cargo use the copies.
sources=meridian-$version-source
git archive --prefix="$sources/" HEAD | tar -C "$DIR" -x
vendored=$(cd "$DIR/$sources" && cargo vendor --locked --respect-source-config 2>"$DIR/vendor.log") || die "$(cat "$DIR/vendor.log")"
printf '\n%s\n' "$vendored" >>"$DIR/$sources/.cargo/config.toml"
tar -C "$DIR" --owner=0 --group=0 -czf "$OUT/$sources.tar.gz" "$sources"
say "$OUT/$sources.tar.gz"

# The wheels, for Python. pip fetches the tools that build them.
if [ $wheels = yes ]; then
  python3 -m venv "$DIR/python" || die "cannot make a virtual environment: install python3-venv, or add --no-wheels"
  "$DIR/python/bin/pip" install --quiet --disable-pip-version-check 'maturin>=1.10,<2' ||
    die "cannot install maturin from PyPI; --no-wheels makes the other packages"
  licences=$ROOT/clients/python/python/meridian_kv/LICENSES-OF-LIBRARIES
  trap 'rm -rf "$DIR" "$licences"' EXIT
  (cd clients/python && ../../deploy/licences.py) >"$licences"
  (cd clients/python && "$DIR/python/bin/maturin" build --quiet --release --locked --out "$DIR/wheels")
  MERIDIAN_BIN=$tree/meridian "$DIR/python/bin/pip" wheel --quiet --disable-pip-version-check --no-deps \
    --wheel-dir "$DIR/wheels" clients/python/server
  for wheel in "$DIR"/wheels/*.whl; do
    mv "$wheel" "$OUT"
    say "$OUT/${wheel##*/}"
  done
fi

# The Debian package.
hash dpkg-deb 2>/dev/null || { say "there is no dpkg-deb here, so no Debian package was made"; exit 0; }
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
cp "$tree/node.example.toml" "$doc"
cat "$tree/LICENSE" "$tree/LICENSES-OF-LIBRARIES" >"$doc/copyright"
# The comments at the top of the unit are about an installation by hand.
for unit in deploy/systemd/*; do
  sed -n '/^\[Unit\]/,$p' "$unit" | sed 's|/usr/local/bin/|/usr/bin/|' >"$deb/usr/lib/systemd/system/${unit##*/}"
done

libc=$(objdump -T "$tree/meridian" | grep -o 'GLIBC_[0-9.]*' | sort -Vu | tail -n 1)
cat >"$deb/DEBIAN/control" <<END
Package: meridian
Version: $version
Architecture: $architecture
Maintainer: The Meridian project <meridian@localhost>
Installed-Size: $(du -ks "$deb" | cut -f 1)
Depends: libc6 (>= ${libc#GLIBC_}), libgcc-s1, passwd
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
dpkg-deb --root-owner-group -Zxz --build "$deb" "$OUT/meridian_${version}_$architecture.deb" >/dev/null
say "$OUT/meridian_${version}_$architecture.deb"
