#!/usr/bin/env bash
# Measures what the checks for damage cost.
#
#   benches/events/checks.sh [--rows 500000] [--seconds 30] [--rounds 3]
#
# Fills three nodes with rows of 256 bytes. Then it starts them in turn without checks, and with checks that never rest. Each
# time it prints the CPU time of an idle node, the bytes that it checks, and the p99 of 2,000 puts a second.
# The binary is $MERIDIAN_BIN, else target/release/meridian.
set -euo pipefail
# shellcheck source=/dev/null
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
need_jq

readonly BASE_PORT=7580
readonly NEVER=1h

ROWS=500000 SECONDS_MEASURED=30 ROUNDS=3
read_options "--rows=ROWS --seconds=SECONDS_MEASURED --rounds=ROUNDS" "$@"
export MERIDIAN_ENDPOINTS=127.0.0.1:$BASE_PORT

# User and system time of all nodes. The kernel counts it in hundredths of a second.
cpu_ms() {
  local file
  for file in "$DIR"/cluster/n*/pid; do cat "/proc/$(head -n 1 "$file")/stat"; done |
    awk '{ sub(/.*\) /, ""); sum += ($12 + $13) * 10 } END { print sum }'
}
checked_bytes() { metrics 3 "$BASE_PORT" | awk '/^meridian_verified_bytes_total/ { sum += $2 } END { printf "%.0f", sum }'; }
put() { "$BIN" bench put --keyspace default --keys "$ROWS" --value-bytes 256 -o json "$@"; }

measure() { # VERIFY-EVERY
  local cpu bytes p99
  cluster down
  MERIDIAN_VERIFY_EVERY_MS=$1 cluster up
  sleep 10
  bytes=$(checked_bytes)
  cpu=$(cpu_ms)
  sleep "$SECONDS_MEASURED"
  cpu=$(($(cpu_ms) - cpu))
  bytes=$(($(checked_bytes) - bytes))
  p99=$(put --prepared --rate 2000 --seconds "$SECONDS_MEASURED" | jq .latency_us.put.p99)
  awk -v every="$1" -v ms="$cpu" -v bytes="$bytes" -v p99="$p99" -v s=$((3 * SECONDS_MEASURED)) \
    'BEGIN { printf "every %s: %.2f %% of a core, %.0f GB a day, p99 %.2f ms\n", every, ms / s / 10, bytes / s * 86400 / 1e9, p99 / 1000 }'
}

start_cluster 3 "$BASE_PORT"
put --seconds 1 >/dev/null
for ((round = 0; round < ROUNDS; round++)); do
  measure "$NEVER"
  measure 10s
done
time "$BIN" cluster verify
