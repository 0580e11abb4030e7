#!/usr/bin/env bash
# Runs the static program for ARM under qemu, alone and in clusters with this machine's program. Needs qemu-user.
#
#   tests/manual/processors.sh PROGRAM ARM_PROGRAM
set -euo pipefail

[[ $# = 2 && -x $1 && -x $2 ]] || { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
readonly PORT=18800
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

export MERIDIAN_ENDPOINTS=127.0.0.1:$PORT
cluster() { MERIDIAN_BIN=$1 "$HERE/../../deploy/cluster.sh" "${@:2}" --dir "$DIR/cluster"; } # PROGRAM COMMAND...
trap 'cluster "$native" down' EXIT

# Enough rows for a snapshot.
seq 50000 | awk '{ printf "row/%05d\t%01000d\n", $1, $1 }' >rows.tsv
head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n' >key

wait_for_snapshots() {
  for _ in $(seq 300); do
    [ "$(find cluster -path '*/snapshots/*' -size +8M | wc -l)" -lt 3 ] || return 0
    sleep 1
  done
  echo "error: the nodes in $DIR have written no snapshots" >&2
  return 1
}

# The second program opens the data of the first, compares digests with it, and restores its backup.
hand_over() { # FIRST SECOND
  cluster "$1" up --nodes 3 --base-port $PORT
  "$1" kv load rows.tsv --no-header
  "$1" backup create backup --key key
  wait_for_snapshots

  for node in 1 2 3; do
    cluster "$1" kill $node
    cluster "$2" start $node
    cluster "$2" up
    "$2" cluster verify
  done

  "$2" backup restore backup --key key --as 'copy-{}'
  for keyspace in default copy-default; do "$2" kv dump - --keyspace $keyspace | cmp - rows.tsv; done
  cluster "$2" wipe
  rm -r backup
}

hand_over "$native" "$DIR/emulated"
hand_over "$DIR/emulated" "$native"
trap - EXIT
rm -r "$DIR"
