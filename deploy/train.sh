#!/usr/bin/env bash
# Records which code a node runs, for profile-guided optimization. Prints the path of the profile, which deploy/static.sh uses.
#
#   deploy/train.sh [--check]      --check only looks for the tools
#
# It builds the program with counters, and lets three nodes on loopback serve typical requests. The profile is not committed, because
# it names functions by symbols that change with the compiler and the processor.
# Needs llvm-profdata of the compiler's LLVM: `rustup component add llvm-tools`, or a package of LLVM.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly PORT=18700
readonly LOAD_S=3

die() { echo "error: $*" >&2; exit 1; }
[[ $# = 0 || $* = --check ]] || { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

# The format of the counts changes with the major version of LLVM.
find_merger() {
  local major candidate
  major=$(rustc --version --verbose | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  for candidate in "$(rustc --print target-libdir)/../bin/llvm-profdata" "llvm-profdata-$major" llvm-profdata; do
    if [[ $("$candidate" --version 2>/dev/null) = *"LLVM version $major."* ]]; then
      echo "$candidate"
      return
    fi
  done
  die "llvm-profdata of LLVM $major is not installed; try \`rustup component add llvm-tools\`"
}

merger=$(find_merger)
[ $# = 0 ] || exit 0

folder=$(realpath -m "${CARGO_TARGET_DIR:-target}/training")
export MERIDIAN_BIN=$folder/dist/meridian
cluster() { deploy/cluster.sh "$@" --dir "$folder/cluster" >&2; }
load() { "$MERIDIAN_BIN" --endpoints 127.0.0.1:$PORT --deadline 1m bench "${@:2}" --seconds "$1" >&2; } # SECONDS ARGUMENT...

# The settings must be those of the final build, or its functions would not match the profile.
CARGO_TARGET_DIR=$folder CARGO_ENCODED_RUSTFLAGS=-Cprofile-generate=$folder/counts \
  cargo build --profile dist --locked --package meridian --bin meridian

# The user's variables must not send the loads to another cluster. Build scripts have left counts, too.
for variable in "${!MERIDIAN_@}"; do [ "$variable" = MERIDIAN_BIN ] || unset "$variable"; done
unset LLVM_PROFILE_FILE
rm -rf "$folder/counts"

trap 'cluster wipe' EXIT
cluster up --nodes 3 --base-port $PORT
for client in '' --unary; do
  for operation in put get scan mixed; do load $LOAD_S $operation ${client:+"$client"}; done
  load $LOAD_S put --clients 1 ${client:+"$client"}
  for level in lease eventual; do load $LOAD_S get --consistency $level ${client:+"$client"}; done
done

# A node writes its counts when it ends.
trap - EXIT
cluster wipe
"$merger" merge --output "$folder/meridian.profdata" "$folder/counts"
echo "$folder/meridian.profdata"
