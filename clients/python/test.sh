#!/usr/bin/env bash
# Builds the Python client, checks its types, and runs its tests against a real cluster. Arguments are those of pytest.
# Needs Python 3.15 or newer with venv, PyPI, and target/debug/meridian or MERIDIAN_PROGRAM.
# With the argument --lint, it only checks format and types, and builds nothing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

export MERIDIAN_PROGRAM=${MERIDIAN_PROGRAM:-$PWD/../../target/debug/meridian}
# Shares compiled macros with the crate above.
export CARGO_TARGET_DIR=$PWD/../../target

# What may be missing is asked for before anything is built.
python=$CARGO_TARGET_DIR/python/bin/python
if [ ! -x "$python" ]; then
  python3 -c 'import sys; sys.exit(sys.version_info < (3, 15))' || die "the tests of the Python client need python3, 3.15 or newer"
  if ! python3 -m venv "$CARGO_TARGET_DIR/python"; then
    rm -rf "$CARGO_TARGET_DIR/python"
    die "python3 cannot make a virtual environment; on Debian, install python3-venv"
  fi
fi
"$python" -m pip install --quiet --disable-pip-version-check --requirement tests/requirements.txt ||
  die "pip cannot install the packages in clients/python/tests/requirements.txt; the tests need PyPI"

export PYTHONPATH=$PWD/python
cargo fmt --check
"$python" generate.py
"$python" -m mypy python tests ../../examples/leaderboard/leaderboard.py
[ "$*" != --lint ] || exit 0

[ -x "$MERIDIAN_PROGRAM" ] || cargo build --profile test --manifest-path ../../Cargo.toml
cargo build
cp "$CARGO_TARGET_DIR/debug/libmeridian_kv.so" python/meridian_kv/_core.abi3.so
"$python" -m mypy.stubtest meridian_kv._core
"$python" -m pytest -p meridian_kv.pytest_plugin "$@"
