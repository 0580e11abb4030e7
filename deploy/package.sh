#!/usr/bin/env bash
# Makes packages of Meridian for Linux, from a checkout. It publishes nothing.
#
#   deploy/package.sh [--no-wheels | --release] [--target x86_64|aarch64]... [FOLDER]
#
# Writes them into FOLDER (default: target/packages), with SHA256SUMS. docs/operate/deploy.md lists them, and the tools that
# they need. They are for this machine's processor, unless --target names others.
#
#   --no-wheels   leaves out the packages for pip, npm and cargo
#   --release     is for both processors, and adds portable wheels, the jar, the chart and the image. The program for this
#                 machine is trained (deploy/train.sh)
#
# The programs are built by deploy/static.sh. MERIDIAN_BIN replaces that of this machine, and MERIDIAN_BIN_aarch64 or
# MERIDIAN_BIN_x86_64 that of another.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
OWN=$(uname -m)
say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }
usage() { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
need() { for tool in "$@"; do hash "$tool" 2>/dev/null || die "$tool is not installed"; done; }
tree_of() { echo "$DIR/meridian-$VERSION-$1"; }
strip_for() { if [ "$1" = "$OWN" ]; then echo strip; else echo "$1-linux-gnu-strip"; fi; }
debian_name() { case $1 in x86_64) echo amd64 ;; aarch64) echo arm64 ;; *) dpkg --print-architecture ;; esac; }
# The oldest glibc that a program runs with. Empty for a static one.
needed_glibc() { readelf --version-info "$1" | sed -n 's/.*Name: GLIBC_\([0-9][0-9.]*\).*/\1/p' | sort -V | tail -n 1; }

KINDS=usual
PROCESSORS=()
while [[ ${1:-} = -* ]]; do
  case $1 in
    --no-wheels | --release) [ "$KINDS" = usual ] || usage; KINDS=${1#--} ;;
    --target) [[ ${2:-} =~ ^(x86_64|aarch64)$ && ${PROCESSORS[*]:-} != *$2* ]] || usage; PROCESSORS+=("$2"); shift ;;
    *) usage ;;
  esac
  shift
done
[ $# -le 1 ] || usage
[ "$(uname -s)" = Linux ] || die "packages are made on Linux; \`cargo install --locked --path .\` installs the program here"
[[ ${#PROCESSORS[@]} != 0 || $KINDS != release ]] || PROCESSORS=(x86_64 aarch64)
TARGETS=()
for processor in "${PROCESSORS[@]}"; do TARGETS+=("--target=$processor-unknown-linux-gnu"); done
[ ${#PROCESSORS[@]} != 0 ] || PROCESSORS=("$OWN")

# All that can be checked is checked before the long builds.
need cargo git mdbook python3 readelf
[ "$KINDS" = no-wheels ] || hash npm 2>/dev/null || die "npm is not installed; --no-wheels makes the packages that do not need it"
[ "$KINDS" != release ] || need buildah dpkg-deb helm jar mvn
declare -A programs
for processor in "$OWN" "${PROCESSORS[@]}"; do
  need "$(strip_for "$processor")"
  variable=MERIDIAN_BIN
  [ "$processor" = "$OWN" ] || variable+=_$processor
  given=${!variable:-}
  [[ -z $given || -f $given && -x $given ]] || die "$variable is not a program: $given"
  [[ -z $given || $KINDS != release || -z $(needed_glibc "$given") ]] || die "the image needs a static program, and $given is none"
  programs[$processor]=${given:+$(realpath "$given")}
done

# Only a program that runs here can be trained.
declare -A builds
if [[ $KINDS = release && -z ${programs[$OWN]} ]]; then
  if "$ROOT/deploy/train.sh" --check; then builds[$OWN]=--trained; else say "warning: the program will not be trained"; fi
fi
mkdir -p "${1:-$ROOT/target/packages}"
OUT=$(cd "${1:-$ROOT/target/packages}" && pwd)

cd "$ROOT"
. deploy/package/archives.sh
. deploy/package/debian.sh
. deploy/package/image.sh
. deploy/package/registries.sh

# The version of the crate, and the time of the commit, so that a later build replaces an earlier one.
RELEASE=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
commit=$(TZ=UTC git log -1 --format=%cd --date=format-local:%Y%m%d%H%M) || die "this is no checkout; deploy/static.sh builds the binary"
VERSION=$RELEASE+$commit
git diff --quiet HEAD || say "warning: some changes are not committed, so the source package will differ from the other packages"

DIR=$(mktemp -d)
WHEEL_LICENCES=$ROOT/clients/python/python/meridian_kv/LICENSES-OF-LIBRARIES
trap 'rm -rf "$DIR" "$WHEEL_LICENCES"' EXIT
umask 022
export npm_config_audit=false npm_config_fund=false npm_config_loglevel=error
# The packages stay here until all are made, so that a failure leaves FOLDER as it was.
NEW=$DIR/packages
mkdir "$NEW"
[ "$KINDS" = no-wheels ] || install_maturin

STATIC=''
for processor in "${!programs[@]}"; do
  [ -n "${programs[$processor]}" ] || programs[$processor]=$(deploy/static.sh "${builds[$processor]:-$processor}")
  libc=$(needed_glibc "${programs[$processor]}")
  if [ -z "$libc" ]; then STATIC=yes; else say "the binary for $processor is not static: it needs glibc $libc or newer"; fi
done
deploy/licences.py "${TARGETS[@]}" ${STATIC:+--static} >"$NEW/LICENSES-OF-LIBRARIES"
install -m 0644 LICENSE "$NEW"

make_common_files "${programs[$OWN]}"
make_source_archive
for processor in "${PROCESSORS[@]}"; do
  make_archive "$processor" "${programs[$processor]}"
  if hash dpkg-deb 2>/dev/null; then make_debian_package "$processor"; else say "there is no dpkg-deb here, so no Debian package is made"; fi
  [ "$KINDS" = no-wheels ] || make_server_wheel "$processor"
done
if [ "$KINDS" = release ]; then
  make_image
  make_jar
  helm package --destination "$NEW" deploy/helm/meridian >/dev/null
fi
if [ "$KINDS" != no-wheels ]; then
  make_crates
  make_npm_client
  make_npm_server
  make_client_wheels
fi

cd "$NEW"
files=(*)
sha256sum "${files[@]}" >SHA256SUMS
for file in "${files[@]}" SHA256SUMS; do
  mv "$file" "$OUT"
  say "$OUT/$file"
done
