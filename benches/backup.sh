#!/usr/bin/env bash
# Measures backups and restores on three nodes, beside dumps and loads of the same rows.
#
#   benches/backup.sh [ROWS]      default: 1000000 rows of 128 bytes; 10000000 need 10 GB of memory
#
# The binary is $MERIDIAN_BIN, else target/release/meridian.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
rows=${1:-1000000} dir=$(mktemp -d) other_disk=$(mktemp -d -p /dev/shm)
export MERIDIAN_BIN=${MERIDIAN_BIN:-$PWD/target/release/meridian} MERIDIAN_ENDPOINTS=127.0.0.1:18700
cluster() { deploy/cluster.sh "$@" --dir "$dir/cluster" >/dev/null 2>&1; }
trap 'cluster wipe; rm -rf "$dir" "$other_disk"' EXIT

quietly() { "$MERIDIAN_BIN" "$@" >/dev/null 2>"$dir/errors" || { cat "$dir/errors" >&2; return 1; }; }
timed() {
    local TIMEFORMAT="$1: %2R s"
    time quietly "${@:2}"
}
# Prints every Nth row. The values are random, so that compression gains little.
every() { head -c $((rows / $1 * 96)) /dev/urandom | base64 -w 128 | awk -v n="$1" '{ printf "row/%010d\t%s\n", NR * n, $0 }'; }
# Notes the p99 of 2,000 puts per second, while a command runs again and again.
puts_beside() {
    "$MERIDIAN_BIN" bench put --keyspace default --rate 2000 --seconds 2 --warmup 0 --keys 1000 -o json >"$dir/puts" 2>/dev/null &
    while kill -0 $! 2>/dev/null; do "${@:2}"; done
    grep -om 1 '"p99":[0-9]*' "$dir/puts" | cut -d : -f 2 >>"$dir/beside $1"
}

cluster up --nodes 3 --base-port 18700
every 1 >"$dir/all.tsv"
every 100 >"$dir/some.tsv"
timed "kv load" kv load "$dir/all.tsv"
timed "kv dump" kv dump
timed "kv dump of a snapshot" kv dump --snapshot
timed "full backup" backup create "$dir/backups"
full=$(du -sk "$dir/backups" | cut -f 1)
quietly kv load "$dir/some.tsv"
timed "backup after a hundredth has changed" backup create "$dir/backups"
echo "sizes: $full KiB, then $(($(du -sk "$dir/backups" | cut -f 1) - full)) KiB"
sync
for _ in 1 2 3 4 5; do
    puts_beside nothing sleep 0.2
    puts_beside dumps quietly kv dump
    puts_beside "dumps of snapshots" quietly kv dump --snapshot
    puts_beside backups quietly backup create "$other_disk" --full --keep 1s
    puts_beside "backups at 20 MB per second" quietly backup create "$other_disk" --full --keep 1s --rate 20MB/s
done
for file in "$dir"/beside*; do echo "p99 of puts ${file##*/}: $(sort -n "$file" | sed -n 3p) µs"; done
cluster wipe
cluster up --nodes 3 --base-port 18700
timed restore backup restore "$dir/backups"
