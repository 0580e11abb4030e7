#!/usr/bin/env bash
# Runs cargo with profile-guided optimization. The program then needs up to a third less CPU time per request.
#
#   deploy/trained.sh build --release                     # builds target/trained/release/meridian
#   deploy/trained.sh bench --bench compare -- --quick    # runs benchmarks. Both accept more arguments for cargo
#
# The first call builds the program with counters, and lets three nodes on loopback serve typical requests for a minute. So the
# compiler learns how often each branch is taken. This profile is used for all later builds, also of changed sources, until the
# version of the compiler changes. `rm -r target/trained` removes it.
# If LLVM's BOLT is installed (Debian: bolt-22 or another version), each new program serves requests for another minute. BOLT then
# places the code that was used together, which saves a few percent more.
# `meridian --version` of such a build ends in "trained".
# Needs llvm-profdata in the version of the compiler. If it is missing, rustup installs it.
set -euo pipefail

readonly BASE_PORT=7570
readonly KEYS=100000 VALUE_BYTES=256

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
DIR=$ROOT/target/trained
COUNTS=$DIR/counts
COPY=$DIR/copy
ENDPOINTS=127.0.0.1:$BASE_PORT,127.0.0.1:$((BASE_PORT + 1)),127.0.0.1:$((BASE_PORT + 2))

say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }

# The names of functions depend on the enabled features. Benchmarks enable more of them than the program, so they need a profile of
# their own.
case "$*" in
  "build --release"*) PROGRAM=(--bin meridian) KIND=program ;;
  bench*) PROGRAM=(--bin meridian --bench placement) KIND=benches ;;
  *) sed -n '4,5s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2 ;;
esac
for tool in cargo rustc; do
  command -v "$tool" >/dev/null || die "$tool is not installed: see https://rustup.rs"
done
cd "$ROOT"
PROFILE=$DIR/$KIND-$(rustc --version | tr -d '()' | tr ' ' '-').profdata
BOLT=$(compgen -c llvm-bolt | grep -xE 'llvm-bolt(-[0-9]+)?' | sort -V | tail -n 1 || true)

# These are the settings of the profile `dist`. The profile `release` is for quick builds.
export CARGO_PROFILE_RELEASE_LTO=thin CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1 CARGO_PROFILE_RELEASE_DEBUG=line-tables-only

# Runs cargo with flags for the compiler, separated by 0x1f. So paths in them may contain blanks.
cargo_with() { # DIRECTORY FLAG CARGO-ARGUMENT...
  CARGO_TARGET_DIR=$1 CARGO_ENCODED_RUSTFLAGS=$2 cargo "${@:3}"
}

# Runs `meridian bench` with one thread, because the nodes need the other cores.
load() { # SECONDS ARGUMENT...
  TOKIO_WORKER_THREADS=1 "$MERIDIAN_BIN" --endpoints "$ENDPOINTS" bench "${@:2}" --keyspace default --seconds "$1" \
    --keys "$KEYS" --value-bytes "$VALUE_BYTES" >&2
}

# Lets three nodes serve typical requests of the client library and of plain gRPC clients. When they end, they write their counts.
serve_requests() { # PROGRAM
  local cluster=$DIR/cluster
  export MERIDIAN_BIN=$1
  trap '"$ROOT/deploy/cluster.sh" wipe --dir "$DIR/cluster" >/dev/null 2>&1 || true' EXIT
  "$ROOT/deploy/cluster.sh" up --nodes 3 --replicas 3 --dir "$cluster" --base-port "$BASE_PORT" >&2
  load 15 put --clients 256
  load 5 get --clients 256
  load 5 get --clients 256 --consistency eventual
  load 5 scan --clients 16 --rows 1000
  load 5 mixed --clients 256
  load 5 put --clients 1
  load 8 put --clients 256 --unary
  load 5 mixed --clients 256 --unary
  load 3 get --clients 256 --unary --consistency eventual
  load 3 scan --clients 16 --rows 1000 --unary
  "$ROOT/deploy/cluster.sh" wipe --dir "$cluster" >&2
}

# Creates the profile for the compiler.
create_profile() {
  local merge
  merge=$(dirname "$(rustc --print target-libdir)")/bin/llvm-profdata
  if [ ! -x "$merge" ]; then
    command -v rustup >/dev/null || die "$merge is not there: install the llvm-tools of $(rustc --version)"
    rustup component add llvm-tools >&2 || die "rustup could not add llvm-tools, which has llvm-profdata"
  fi
  say "building the program with counters"
  cargo_with "$DIR/counting" "-Cprofile-generate=$COUNTS" build --release --locked "${PROGRAM[@]}"
  rm -rf "$COUNTS"
  serve_requests "$DIR/counting/release/meridian"
  "$merge" merge -o "$PROFILE.new" "$COUNTS"
  mv "$PROFILE.new" "$PROFILE"
  rm -rf "$COUNTS" "$DIR/counting"
}

# Rearranges the code of a program with BOLT. COMMAND must run the copy of the program at $COPY, so that BOLT learns which code is
# used. If BOLT fails, the program stays unchanged.
rearrange() { # PROGRAM COMMAND...
  local program=$1 new=$DIR/rearranged
  # BOLT marks the programs that it has written.
  if grep -qaF .note.bolt_info "$program"; then return; fi
  say "measuring which code of ${program##*/} is used"
  rm -rf "$COUNTS" && mkdir -p "$COUNTS"
  if "$BOLT" "$program" -o "$COPY" -instrument --instrumentation-file="$COUNTS/of" \
    --instrumentation-file-append-pid >"$DIR/bolt.log" 2>&1; then
    "${@:2}"
  fi
  if "${BOLT/llvm-bolt/merge-fdata}" "$COUNTS"/of.* -o "$COUNTS/all" >>"$DIR/bolt.log" 2>&1 &&
    "$BOLT" "$program" -o "$new" -data="$COUNTS/all" -reorder-blocks=ext-tsp -reorder-functions=cdsort \
      -split-functions -split-all-cold -icf=1 -update-debug-sections >>"$DIR/bolt.log" 2>&1; then
    # Cargo stores the program under two names. It would rebuild a program with another time.
    touch -r "$program" "$new"
    find "$DIR/release" -samefile "$program" -exec ln -f "$new" {} \;
  else
    say "$BOLT failed (version 22 is known to work; see $DIR/bolt.log): the program stays as the compiler has built it"
  fi
  rm -rf "$COUNTS" "$COPY" "$new"
}

# Builds the programs for these arguments of cargo without running them. Prints their paths.
build_only() {
  local argument arguments=()
  for argument in "$@"; do
    case $argument in
      --) break ;;
      --no-run) ;;
      *) arguments+=("$argument") ;;
    esac
  done
  [ "$KIND" = program ] || arguments+=(--no-run)
  cargo_with "$DIR" "$FLAGS" "${arguments[@]}" --message-format=json-render-diagnostics |
    sed -n 's/.*"executable":"\([^"]*\)".*/\1/p'
}

[ -e "$PROFILE" ] || create_profile
# Functions that have changed since the profile was created are optimized without it. That needs no warning for each.
FLAGS="-Cprofile-use=$PROFILE"$'\x1f'"-Cllvm-args=-no-pgo-warn-mismatch"
if [ -n "$BOLT" ]; then
  FLAGS+=$'\x1f'"-Clink-arg=-Wl,--emit-relocs"
  programs=$(build_only "$@")
  meridian=$DIR/release/meridian compare=$(grep /compare- <<<"$programs" || true)
  # Only the benchmark `compare` starts nodes.
  if [ "$KIND" = program ] || [ -n "$compare" ]; then rearrange "$meridian" serve_requests "$COPY"; fi
  # This benchmark contains the client library, so its own code matters as well.
  if [ -n "$compare" ]; then
    rearrange "$compare" "$COPY" --bench --binary "$meridian" --rounds 1 --seconds 5 \
      --only meridian,meridian-unary --workloads put,get,get-eventual,ycsb-a,scan-1000,one-put >&2
  fi
else
  say "llvm-bolt is not installed: the program stays as the compiler has built it"
fi
cargo_with "$DIR" "$FLAGS" "$@"
