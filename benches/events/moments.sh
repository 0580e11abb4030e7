#!/usr/bin/env bash
# Measures what it costs that a scan is one moment.
#
#   benches/events/moments.sh [--seconds 5]
#
# Starts three nodes. One client of plain gRPC scans the same 100 rows again and again, in one partition and in two. Beside it, the rows
# are quiet or get 200 puts per second. Prints the rate of the scans, the CPU time of all nodes for each, and the entries of their logs.
# The binary is $MERIDIAN_BIN, else target/release/meridian.
set -euo pipefail
# shellcheck source=/dev/null
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

readonly BASE_PORT=7570
readonly PUTS_PER_SECOND=200

SECONDS_MEASURED=5
read_options "--seconds=SECONDS_MEASURED" "$@"
need_jq

start_cluster 3 "$BASE_PORT"
export MERIDIAN_ENDPOINTS=127.0.0.1:$BASE_PORT

# User and system time of all nodes. The kernel counts it in hundredths of a second.
cpu_us() {
  local node
  for node in "$DIR"/cluster/n?; do cat "/proc/$(head -n 1 "$node/pid")/stat"; done |
    awk '{ sub(/.*\) /, ""); sum += $12 + $13 } END { printf "%.0f", sum * 10000 }'
}

entries() { metrics 3 "$BASE_PORT" | awk '/^meridian_raft_propose_to_apply_seconds_count/ { sum += $2 } END { print int(sum) }'; }

write_on() { # KEYSPACE
  "$BIN" bench put --keyspace "$1" --keys 100 --rate "$PUTS_PER_SECOND" --warmup 0 --seconds "$SECONDS_MEASURED" >/dev/null
}

# Prints the number of scans.
scan_on() { # KEYSPACE
  "$BIN" bench scan --keyspace "$1" --keys 1 --rows 100 --clients 1 --prepared --unary --warmup 0 --seconds "$SECONDS_MEASURED" \
    --output json | jq -s '.[-1].operations'
}

measure() { # KEYSPACE quiet|busy
  local cpu_before entries_before scans
  cpu_before=$(cpu_us)
  entries_before=$(entries)

  [ "$2" = quiet ] || write_on "$1" &
  scans=$(scan_on "$1")
  wait $!

  printf '%-16s %-6s %6d scans/s %6d µs of CPU each %6d log entries\n' "$1" "$2" $((scans / SECONDS_MEASURED)) \
    $((($(cpu_us) - cpu_before) / scans)) $(($(entries) - entries_before))
}

"$BIN" keyspace create one-partition >/dev/null
"$BIN" keyspace create two-partitions --split-at bench/0000000050 >/dev/null
for keyspace in one-partition two-partitions; do
  "$BIN" bench get --keyspace "$keyspace" --keys 100 --seconds 1 >/dev/null
  measure "$keyspace" quiet
  measure "$keyspace" busy
done
