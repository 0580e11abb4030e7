#!/usr/bin/env bash
# Lints the recipes of docs/use/grpc.md, and runs them against real nodes. Arguments are those of pytest.
# Needs Python 3.15 or newer with venv, Node.js 26 or newer, PyPI, npm, and target/debug/meridian or MERIDIAN_PROGRAM.
# With the argument --lint, it runs no recipe, and needs no program.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

export MERIDIAN_PROGRAM=${MERIDIAN_PROGRAM:-$root/target/debug/meridian}
[[ $* == --lint || -x $MERIDIAN_PROGRAM ]] || die "there is no $MERIDIAN_PROGRAM; run cargo build --profile test"
hash python3 node npm || die "the tests of the recipes need python3, node and npm"

# The packages are installed again only if their lists have changed.
tools=$root/target/recipes
pinned=$(cat "$here/tests/requirements.txt" "$here/package-lock.json" | cksum)
if [ "$(cat "$tools/installed" 2>/dev/null)" != "$pinned" ]; then
  rm -rf "$tools"
  python3 -m venv "$tools/python" || die "python3 cannot make a virtual environment; on Debian, install python3-venv"
  "$tools/python/bin/pip" install --quiet --no-compile --disable-pip-version-check --requirement "$here/tests/requirements.txt"
  cp "$here"/package*.json "$tools"
  (cd "$tools" && npm ci --ignore-scripts --no-audit --no-fund --loglevel error)
  echo "$pinned" >"$tools/installed"
fi
export PATH=$tools/python/bin:$tools/node_modules/.bin:$PATH

# The tests run in a folder like that of a user's program: the recipes, `proto`, and the generated code.
rm -rf "$tools/program"
cp -R "$here" "$tools/program"
cd "$tools/program"
cp "$root/docs/use/grpc.md" .
cp "$root/clients/conformance/runner/nodes.py" tests
mkdir proto
cp -R "$root/proto/meridian" proto
python -m grpc_tools.protoc -Iproto --python_out=. --pyi_out=. --grpc_python_out=. proto/meridian/v1/*.proto

shellcheck test.sh
ruff check --quiet ./*.py tests
ruff format --quiet --diff ./*.py tests
mypy --cache-dir "$tools/mypy" ./*.py tests
eslint ./*.mjs tests
[ "$*" != --lint ] || exit 0

# gRPC must not send calls for loopback to a proxy.
no_grpc_proxy=127.0.0.1 pytest --quiet "$@"
