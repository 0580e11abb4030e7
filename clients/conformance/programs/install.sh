# shellcheck shell=bash
# What the scripts LANGUAGE/install.sh share. Each runs in an empty folder outside the checkout, and leaves commands there:
#
#   program   takes the operations of the suite
#   planted   the same, with a client that retries writes without their session
#   page      the program of the client's page in docs/use
#   leaderboard   the program of examples/leaderboard
#   native    tests what only this language has
#   rates     the benchmark of benches/clients, in Go, TypeScript and Java
#
# Go, TypeScript and Java also leave interface.txt, with a line for each public name or signature.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../../../.." && pwd)

# Copies the files of some folders that git would commit into source/.
copy_source() {
  mkdir -p source
  (cd "$root" && git ls-files -z --cached --others --exclude-standard -- "$@" | xargs -0 tar -cf -) | tar -xf - -C source
}

# Prints the first block of code in a language from the page of that language.
program_of_page() { awk -v fence="\`\`\`$2" 'inside && /^```/ { exit } inside; $0 == fence { inside = 1 }' "$root/docs/use/$1.md"; }

# Prints a file with a change by sed, which must have an effect.
planted() { sed "$2" "$1" && ! sed "$2" "$1" | cmp -s - "$1"; }

# Makes a command with a name from some words.
command_of() {
  printf '#!/usr/bin/env bash\nexec%s "$@"\n' "$(printf ' %q' "${@:2}")" >"$1"
  chmod +x "$1"
}
