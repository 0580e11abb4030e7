#!/usr/bin/env bash
# Runs clients of etcd against an encrypted cluster on loopback, each with a store of its own.
#
#   tests/manual/etcd-programs.sh [jetcd] [coredns] [kamaji] [go]
#
# jetcd uses locks and elections, CoreDNS answers from its etcd plugin, `kamaji` makes Kamaji's calls for two tenants, and `go` uses
# RangeStream and gzip. Each runs at a node with a replica and at one without. The programs are in etcd-programs/.
# Needs Go, Java, Maven, coredns, dig, etcdctl, jq and openssl. The binary is $MERIDIAN_BIN, else target/release/meridian.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
BIN=$(realpath -m "${MERIDIAN_BIN:-$ROOT/target/release/meridian}")
PROGRAMS=$ROOT/tests/manual/etcd-programs
# Node N has Meridian's API at port 1717N, etcd's at 1238N, and the store of CoreDNS at 1239N.
readonly URLS=(https://127.0.0.1:1238{1..4})

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

# Repeats a command until it succeeds.
eventually() {
  local deadline=$((SECONDS + 60))
  until "$@" >>attempts.log 2>&1; do
    ((SECONDS < deadline)) || die "this does not succeed: $*"
    sleep 0.2
  done
}

finish() {
  local status=$?
  { jobs -pr | xargs -r kill -KILL; wait; } 2>/dev/null
  if [ "$status" = 0 ]; then rm -rf "$DIR"; else echo "the logs are in $DIR" >&2; fi
}

is_healthy() { "$BIN" cluster status -o json | jq -e '.healthy and .nodes_alive == 4'; }

# Each store has three replicas, so one of the four nodes passes its calls on.
start_cluster() {
  local node
  "$BIN" cert new certs 127.0.0.1 >/dev/null
  for node in 1 2 3 4; do
    "$BIN" start --data "node$node" --tls certs/node --listen "127.0.0.1:1717$node" --http 127.0.0.1:0 --join 127.0.0.1:17171 \
      --etcd-listen "127.0.0.1:1238$node" --etcd-listen "127.0.0.1:1239$node=coredns" >"node$node.log" 2>&1 &
  done
  export MERIDIAN_TLS_DIR=certs/node MERIDIAN_ENDPOINTS=127.0.0.1:17171
  eventually "$BIN" init
  eventually is_healthy
}

try_jetcd() {
  "$BIN" user add jetcd --etcd-store jetcd --write _etcd.jetcd --save jetcd.token >/dev/null
  mvn --quiet --batch-mode --file "$PROGRAMS/pom.xml" validate dependency:build-classpath "-Dmdep.outputFile=$DIR/classpath"
  javac -Xlint:all -Werror -cp "$(<classpath)" -d classes "$PROGRAMS/Jetcd.java"
  java -cp "classes:$(<classpath)" Jetcd certs/node/ca.crt jetcd jetcd.token "${URLS[@]}"
}

records() {
  local files=certs/users/coredns
  etcdctl --endpoints https://127.0.0.1:12391 --cacert $files/ca.crt --cert $files/tls.crt --key $files/tls.key "$@"
}

# answers TYPE NAME ANSWER
# Succeeds if all four DNS servers give this answer, or this status.
answers() {
  local node reply
  for node in 1 2 3 4; do
    reply=$(dig @127.0.0.1 -p "1535$node" +short "$2.shop.test" "$1" | sort | xargs)
    [ -n "$reply" ] || reply=$(dig @127.0.0.1 -p "1535$node" "$2.shop.test" "$1" | grep -oP 'status: \K\w+')
    [ "$reply" = "$3" ] || { echo "at node $node, $1 of $2 is \"$reply\" and not \"$3\"" >&2; return 1; }
  done
}

try_coredns() {
  local node lease files=certs/users/coredns
  "$BIN" user add coredns --write _etcd.coredns --save coredns.token >/dev/null
  "$BIN" cert user certs coredns >/dev/null
  for node in 1 2 3 4; do
    cat <<END
shop.test:1535$node {
  bind 127.0.0.1
  errors
  etcd {
    endpoint https://127.0.0.1:1239$node
    tls $files/tls.crt $files/tls.key $files/ca.crt
  }
}
END
  done >Corefile
  coredns -conf Corefile >coredns.log 2>&1 &
  eventually answers A web NXDOMAIN
  records put /skydns/test/shop/web/a '{"host": "192.0.2.1", "port": 80}' >/dev/null
  records put /skydns/test/shop/web/b '{"host": "192.0.2.2", "port": 80}' >/dev/null
  answers A web '192.0.2.1 192.0.2.2'
  records del /skydns/test/shop/web/a >/dev/null
  answers SRV web '10 100 80 b.web.shop.test.'
  lease=$(records lease grant 8 | cut -d ' ' -f 2)
  records put --lease "$lease" /skydns/test/shop/note '{"text": "hello"}' >/dev/null
  answers TXT note hello
  eventually answers TXT note NXDOMAIN
}

# run_go PROGRAM
run_go() {
  CGO_ENABLED=0 go -C "$PROGRAMS" build -o "$DIR/programs"
  ./programs "$1" certs/users "${URLS[@]}"
}

try_kamaji() {
  local tenant files
  "$BIN" user add root --etcd-store kamaji --admin '*' --save root.token >/dev/null
  "$BIN" cert user certs root >/dev/null
  # Kamaji names a tenant by a UID, and signs an RSA certificate for it with the key of the CA.
  for tenant in one=3f2b8c1e-7a44-4d0b-9c55-0e6f1a2b3c4d other=e81d5a60-12bf-4c3e-8a07-5d9c4b7f6e21; do
    files=certs/users/${tenant%=*}
    mkdir "$files"
    cp certs/node/ca.crt "$files"
    openssl req -x509 -newkey rsa:2048 -nodes -CA certs/node/ca.crt -CAkey certs/ca.key -subj "/O=system:masters/CN=${tenant#*=}" \
      -addext basicConstraints=CA:false -addext extendedKeyUsage=clientAuth,serverAuth,codeSigning \
      -keyout "$files/tls.key" -out "$files/tls.crt" 2>>openssl.log
  done
  run_go kamaji
}

try_go() {
  "$BIN" user add go --etcd-store go --write _etcd.go --save go.token >/dev/null
  "$BIN" cert user certs go >/dev/null
  run_go streams
}

[ $# != 0 ] || set -- jetcd coredns kamaji go
for name; do declare -F "try_$name" >/dev/null || die "$name is none of jetcd, coredns, kamaji and go"; done
DIR=$(mktemp -d)
trap finish EXIT
cd "$DIR"
start_cluster
for name; do
  "$BIN" keyspace create "_etcd.$name" >/dev/null
  "try_$name"
  echo "$name passed"
done
"$BIN" etcd list
