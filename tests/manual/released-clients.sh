#!/usr/bin/env bash
# Runs the conformance cases of the last release, with that release's libraries, against the nodes of this build.
#
#   tests/manual/released-clients.sh RELEASE [LANGUAGE...] [ARGUMENTS OF PYTEST]      such as: 0.8 go -k lock
#
# RELEASE is the last one of tests/released/commits. The nodes are $MERIDIAN_PROGRAM, else target/debug/meridian; some cases
# need a build with assertions. The checkout and its installed libraries stay in ~/.cache/meridian/released ($XDG_CACHE_HOME).
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
die() { printf 'error: %s\n' "$*" >&2; exit 1; }
[ $# -gt 0 ] || { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
read -r last commit < <(tail -n 1 "$ROOT/tests/released/commits")
[ "$1" = "$last" ] || die "only the libraries of the last release, $last, have to work with this build"
MERIDIAN_PROGRAM=$(realpath -m "${MERIDIAN_PROGRAM:-$ROOT/target/debug/meridian}")
[ -x "$MERIDIAN_PROGRAM" ] || die "there is no program $MERIDIAN_PROGRAM; \`cargo build\` makes it"

folder=${XDG_CACHE_HOME:-$HOME/.cache}/meridian/released/$commit
checkout=$folder/checkout
if [ ! -d "$checkout" ]; then
  rm -rf "$checkout.partial"
  git clone --quiet --no-checkout "$ROOT" "$checkout.partial"
  git -C "$checkout.partial" checkout --quiet "$commit"
  # The Rust program needs only the library, and the old server would take minutes to compile.
  sed -i 's/--example conformance/& --no-default-features --features json/' "$checkout.partial/clients/conformance/programs/rust/install.sh"
  mv "$checkout.partial" "$checkout"
fi

unset CARGO_TARGET_DIR
export MERIDIAN_PROGRAM INSTALLED_CLIENTS=$folder/clients
exec "$checkout/clients/test.sh" "${@:2}"
