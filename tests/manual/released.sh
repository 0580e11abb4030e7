#!/usr/bin/env bash
# Prints the path of the program of an old release, and builds it if that was not done before.
#
#   tests/manual/released.sh 0.8       a release that tests/released/commits names
#   tests/manual/released.sh COMMIT    any commit
#
#   meridian drill --beside "$(tests/manual/released.sh 0.8)"    tests nodes of both releases in one cluster
#
# The programs are in ~/.cache/meridian/released ($XDG_CACHE_HOME), one folder for each commit. They are built without
# link-time optimization, which would take longer than all the rest.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/meridian/released

say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }

if [ $# -ne 1 ]; then
  sed -n '4,5s/^#  *//p' "${BASH_SOURCE[0]}" >&2
  exit 2
fi
commit=$(awk -v name="$1" '$1 == name { print $2 }' "$ROOT/tests/released/commits")
if [ -z "$commit" ]; then
  commit=$(git -C "$ROOT" rev-parse --verify --quiet --end-of-options "$1^{commit}") ||
    die "$1 is neither a release in tests/released/commits nor a commit"
fi
folder=$CACHE/$commit
program=$folder/meridian

if [ ! -x "$program" ]; then
  source=$folder/source
  mkdir -p "$source"
  # Only one build at a time. Another one may have made the program in the meantime.
  exec 9>"$folder/lock"
  flock 9
  if [ ! -x "$program" ]; then
    git -C "$ROOT" archive "$commit" | tar -x -C "$source" || die "this repository does not contain the commit $commit"
    say "building $1 in $folder, which takes some minutes"
    # After an interruption, the build continues where it was.
    (
      cd "$source"
      export CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_TARGET_DIR=$source/target
      MERIDIAN_COMMIT=${commit:0:12} cargo build --release --locked --bin meridian >&2
    )
    mv "$source/target/release/meridian" "$program"
    rm -rf "$source"
  fi
fi
printf '%s\n' "$program"
