#!/usr/bin/env bash
# Builds a static program, which runs on every Linux with its type of processor, and prints its path.
#
#   deploy/static.sh [x86_64|aarch64]      by default for this machine, as target/dist/meridian
#   deploy/static.sh --trained             for this machine, with the profile of deploy/train.sh; it takes twice as long
#
# It contains the GNU C Library of this machine, so it runs the same code as the other builds. Needs libc.a of glibc 2.34 or newer.
# Another processor needs Rust's library for it, and packages of Debian such as gcc-aarch64-linux-gnu and libc6-dev:arm64.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

die() { echo "error: $*" >&2; exit 1; }
processor=${1:-$(uname -m)}
[ "$processor" != --trained ] || processor=$(uname -m)
folder=${CARGO_TARGET_DIR:-target}
options=()

if [ "$processor" = "$(uname -m)" ]; then
  compiler=cc
  libc=$(cc -print-file-name=libc.a)
else
  compiler=$processor-linux-gnu-gcc
  target=$processor-unknown-linux-gnu
  hash "$compiler" 2>/dev/null || die "$compiler is not installed"
  [ -d "$(rustc --print target-libdir --target "$target")" ] || die "run \`rustup target add $target\`"
  # The copy that comes with Debian's cross compiler gets no security updates.
  libc=/usr/lib/$processor-linux-gnu/libc.a
  options=(--target "$target" --config "target.$target.linker='$compiler'")
  folder=$folder/$target
fi

[ -f "$libc" ] || die "there is no $libc: install libc6-dev or glibc-static for $processor"
# Refuses an old glibc before the long build.
"$compiler" -fsyntax-only deploy/static.c

if [ "${1:-}" = --trained ]; then
  profile=$(deploy/train.sh)
  export CARGO_ENCODED_RUSTFLAGS=-Cprofile-use=$profile
fi

# Cargo does not watch these two files. With their checksum among the flags, it links again when they change.
inputs=$(cat "$libc" deploy/static.c | sha256sum)
cargo rustc --profile dist --locked "${options[@]}" --package meridian --bin meridian -- -C target-feature=+crt-static \
  -C link-arg="-B${libc%/*}" -C link-arg="-L${libc%/*}" \
  -C link-args="-DINPUTS=${inputs%% *} -fPIE deploy/static.c -Wl,--wrap=dlsym,-Bstatic,--start-group,-lc,-lgcc,-lgcc_eh,--end-group"
realpath "$folder/dist/meridian"
