#!/usr/bin/env bash
# Follows the pages of libraries in new projects outside the checkout, with the defaults of their tools.
#
#   tests/manual/new-projects.sh [java] [rust] [python]      without a language: all three
#
# They compile the client of the last commit anew, which takes minutes. clients/test.sh does the same for Go and TypeScript.
# The node is $MERIDIAN_PROGRAM, else target/debug/meridian.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
[ $# != 0 ] || set -- java rust python

scratch=$(mktemp -d)
mkfifo "$scratch/ready"
"${MERIDIAN_PROGRAM:-$root/target/debug/meridian}" dev --nodes 1 --base-port 0 -o json >"$scratch/ready" &
node=$!
trap 'kill "$node"; rm -rf "$scratch"' EXIT
address=$(head -1 "$scratch/ready" | sed 's/.*"endpoints":\["\([^"]*\)".*/\1/')
git clone --quiet "$root" "$scratch/meridian"

# Prints the first block of a kind from the page of the language, with the address of the node.
block() {
  awk -v fence="\`\`\`$1" 'inside && /^```/ { exit } inside; $0 == fence { inside = 1 }' "$root/docs/use/$language.md" |
    sed "s/127.0.0.1:7170/$address/"
}

for language; do
  mkdir "$scratch/shop-$language"
  cd "$scratch/shop-$language"
  case $language in
    java)
      mvn --quiet --file ../meridian/clients/java install
      mkdir -p src/main/java
      block xml >pom.xml
      block java >src/main/java/Shop.java
      bash -ec "$(block sh)" | tee printed
      grep -q 'report: 3 orders' printed
      ;;
    rust)
      cargo init --quiet
      block toml | sed 1d >>Cargo.toml
      block rust,no_run >src/main.rs
      cargo run --quiet | grep world
      ;;
    python)
      python3 -m venv .venv
      .venv/bin/pip install --quiet "git+file://$scratch/meridian#subdirectory=clients/python"
      block python | .venv/bin/python | grep "user/anna' 1987"
      ;;
    *) echo "error: name java, rust or python" >&2 && exit 2 ;;
  esac
done
