#!/usr/bin/env bash
# Builds target/dist/meridian as a static program, which runs on every Linux with this type of processor.
#
#   deploy/static.sh
#
# It contains the GNU C Library of this machine, so it runs the same code as the other builds. Needs libc.a of glibc 2.34 or newer.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

libc=$(cc -print-file-name=libc.a)
[ -f "$libc" ] || { echo "error: there is no libc.a: install libc6-dev or glibc-static" >&2; exit 1; }
# Refuses an old glibc before the long build.
cc -fsyntax-only deploy/static.c

# Cargo does not watch these two files. With their checksum among the flags, it links again when they change.
inputs=$(cat "$libc" deploy/static.c | sha256sum)
cargo rustc --profile dist --locked --package meridian --bin meridian -- -C target-feature=+crt-static \
  -C link-args="-DINPUTS=${inputs%% *} -fPIE deploy/static.c -Wl,--wrap=dlsym,-Bstatic,--start-group,-lc,-lgcc,-lgcc_eh,--end-group"
