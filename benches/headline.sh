#!/usr/bin/env bash
# Measures the figures of README: the Rust library, plain gRPC, etcd's port and the Go client, beside etcd and Valkey.
#
# Needs go, etcd and valkey-server on the path. The binary is $MERIDIAN_BIN, else target/release/meridian. $COMPARE names a
# program of `cargo bench --bench compare` that is built already.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

BIN=$(realpath "${MERIDIAN_BIN:-target/release/meridian}")
for program in go etcd valkey-server "$BIN"; do
  command -v "$program" >/dev/null || { echo "error: there is no $program" >&2; exit 1; }
done
DIR=$(mktemp -d)
trap 'rm -rf "$DIR"' EXIT
# `compare` knows Valkey by the name of Redis.
ln -s "$(command -v valkey-server)" "$DIR/redis-server"
go -C benches/etcd build -o "$DIR/go-clients"
compare=(cargo bench --bench compare --)
[ -z "${COMPARE:-}" ] || compare=("$COMPARE" --bench)

PATH=$DIR:$PATH "${compare[@]}" "--binary=$BIN" --rounds 3 --seconds 2 \
  --only meridian,meridian-unary,meridian-etcd,etcd,redis --workloads put,get,get-eventual,one-put
(cd benches/etcd && "$DIR/go-clients" "-meridian=$BIN" -native -round 2s)
