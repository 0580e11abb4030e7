#!/usr/bin/env bash
# Runs the conformance cases of an old release, with that release's libraries, against the nodes of this build.
#
#   tests/manual/released-clients.sh RELEASE [LANGUAGE...] [ARGUMENTS OF PYTEST]      such as: 0.5 go -k lock
#
# RELEASE is 0.4 or a later one of tests/released/commits. The nodes are $MERIDIAN_PROGRAM, else target/debug/meridian; some cases
# need a build with assertions. The checkout and its installed libraries stay in ~/.cache/meridian/released ($XDG_CACHE_HOME).
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
die() { printf 'error: %s\n' "$*" >&2; exit 1; }
[ $# -gt 0 ] || { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
commit=$(awk -v name="$1" '$1 == name { print $2 }' "$ROOT/tests/released/commits")
[ -n "$commit" ] || die "tests/released/commits has no release $1"
MERIDIAN_PROGRAM=$(realpath -m "${MERIDIAN_PROGRAM:-$ROOT/target/debug/meridian}")
[ -x "$MERIDIAN_PROGRAM" ] || die "there is no program $MERIDIAN_PROGRAM; \`cargo build\` makes it"

folder=${XDG_CACHE_HOME:-$HOME/.cache}/meridian/released/$commit
checkout=$folder/checkout
if [ ! -d "$checkout" ]; then
  rm -rf "$checkout.partial"
  git clone --quiet --no-checkout "$ROOT" "$checkout.partial"
  git -C "$checkout.partial" checkout --quiet "$commit"
  [ -x "$checkout.partial/clients/test.sh" ] || die "release $1 has no conformance suite"
  # The Rust program needs only the library, and the old server would take minutes to compile.
  sed -i 's/--example conformance/& --no-default-features --features json/' "$checkout.partial/clients/conformance/programs/rust/install.sh"
  mv "$checkout.partial" "$checkout"
fi
# The cases of 0.7 fill the memory of a node with senders of five bytes, which no longer hold any. Today's senders do.
peaks=clients/conformance/tests/test_peaks.py
[ "$1" != 0.7 ] || cp "$ROOT/$peaks" "$checkout/$peaks"

# One old test of the Python library calls `os.pidfd_open`, which some builds of Python lack. The library does not call it.
if ! python3 -c 'import os; os.pidfd_open' 2>/dev/null; then
  left_out=tests/test_client.py::test_a_cluster_ends_with_the_process_that_started_it
  printf 'warning: this Python cannot run %s\n' "$left_out" >&2
  export PYTEST_ADDOPTS="${PYTEST_ADDOPTS:-} --deselect $left_out"
fi

unset CARGO_TARGET_DIR
export MERIDIAN_PROGRAM INSTALLED_CLIENTS=$folder/clients
exec "$checkout/clients/test.sh" "${@:2}"
