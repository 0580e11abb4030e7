#!/usr/bin/env bash
# Measures linearizable gets of the TypeScript and Java clients, beside plain gRPC calls of the same language.
#
#   benches/clients/gets.sh [--base-port 7470]
#
# MERIDIAN_BIN names the nodes' binary. INSTALLED_CLIENTS is as for clients/test.sh.
# shellcheck source=benches/events/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/../events/common.sh"

BASE_PORT=7470
read_options "--base-port=BASE_PORT" "$@"
start_cluster 3 "$BASE_PORT"
export INSTALLED_CLIENTS=${INSTALLED_CLIENTS:-$DIR/clients}
MERIDIAN_PROGRAM=$BIN "$ROOT/clients/test.sh" typescript java --collect-only >/dev/null
for language in typescript java; do
  echo "$language"
  "$INSTALLED_CLIENTS/$language/gets" "127.0.0.1:$BASE_PORT"
done
