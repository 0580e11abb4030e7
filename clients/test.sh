#!/usr/bin/env bash
# Tests clients against real nodes: formatter, linter and type checker, installation outside the checkout, and the
# conformance suite. Installs missing toolchains with micromamba, except Maven.
#
#   clients/test.sh [go] [typescript] [java] [python] [rust] [ARGUMENTS OF PYTEST]    without a language: all five
#
# MERIDIAN_PROGRAM names the nodes' binary. INSTALLED_CLIENTS names a folder that keeps the installed programs; a language
# that is there already is not installed again.
set -euo pipefail
suite=$(cd "$(dirname "${BASH_SOURCE[0]}")/conformance" && pwd)
root=$(cd "$suite/../.." && pwd)
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

languages=()
while [ $# != 0 ] && [[ $1 != -* ]]; do
  [ -x "$suite/programs/$1/install.sh" ] || die "there is no client $1; name go, typescript, java, python or rust"
  languages+=("$1")
  shift
done
[ ${#languages[@]} != 0 ] || languages=(go typescript java python rust)

tools=$root/target/clients
export PATH=$PATH:$tools/toolchains/bin
# conda-forge has no Maven 3.10.
[[ " ${languages[*]} " != *" java "* ]] || hash mvn 2>/dev/null || die "install Maven 3.10"
missing=()
for needed in go:go:go go:npm:nodejs typescript:npm:nodejs java:javac:openjdk=25; do
  IFS=: read -r language command package <<<"$needed"
  [[ " ${languages[*]} " != *" $language "* ]] || hash "$command" 2>/dev/null || missing+=("$package")
done
if [ ${#missing[@]} != 0 ]; then
  hash micromamba 2>/dev/null || die "install micromamba, or these: ${missing[*]}"
  verb=install
  [ -d "$tools/toolchains" ] || verb=create
  micromamba "$verb" --yes --quiet --prefix "$tools/toolchains" --channel conda-forge "${missing[@]}"
fi
[ -x "$tools/python/bin/pip" ] || python3 -m venv "$tools/python" || die "the suite needs python3 with venv"
"$tools/python/bin/pip" install --quiet --disable-pip-version-check --requirement "$suite/requirements.txt"

export MERIDIAN_PROGRAM=${MERIDIAN_PROGRAM:-$root/target/debug/meridian}
[ -x "$MERIDIAN_PROGRAM" ] || cargo build --profile test --manifest-path "$root/Cargo.toml"
installed=${INSTALLED_CLIENTS:-}
if [ -z "$installed" ]; then
  installed=$(mktemp -d)
  trap 'rm -rf "$installed"' EXIT
fi
for language in "${languages[@]}"; do
  [ ! -e "$installed/$language/complete" ] || continue
  rm -rf "${installed:?}/$language"
  mkdir -p "$installed/$language"
  (cd "$installed/$language" && "$suite/programs/$language/install.sh" && touch complete)
done

cd "$suite"
"$tools/python/bin/ruff" format --quiet --no-cache --diff .
PYTHONDONTWRITEBYTECODE=1 "$tools/python/bin/pytest" --installed="$installed" --languages="$(IFS=, && echo "${languages[*]}")" "$@"
