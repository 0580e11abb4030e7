#!/usr/bin/env bash
# Runs the static program for ARM under qemu, alone and in clusters with this machine's program. Needs qemu-user.
#
#   tests/manual/processors.sh PROGRAM ARM_PROGRAM
set -euo pipefail

[[ $# = 2 && -x $1 && -x $2 ]] || { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
native=$(realpath "$1")
arm=$(realpath "$2")

# The folder stays after a failure.
DIR=$(mktemp -d)
cd "$DIR"
printf '#!/usr/bin/env bash\nexec qemu-aarch64 %q "$@"\n' "$arm" >emulated
chmod +x emulated

# ARM kernels have pages of one of these sizes.
for bytes in 4096 16384 65536; do qemu-aarch64 -p $bytes "$arm" dev --demo; done

"$native" drill --beside "$DIR/emulated" --seed 1 --tls --out "$DIR/drill"

# Each program opens the data directories of the other, compares digests with it, and restores its backup.
"$HERE/upgrade.py" "$native" emulated
"$HERE/upgrade.py" emulated "$native"
rm -r "$DIR"
