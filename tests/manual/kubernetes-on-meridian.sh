#!/usr/bin/env bash
# Runs a whole Kubernetes that keeps its state in Meridian: API server, controllers, scheduler, kubelets and pods.
#
#   sudo --preserve-env=PATH tests/manual/kubernetes-on-meridian.sh
#
# Rolls and scales a deployment while nodes of Meridian are killed, join and leave. Fails if a rollout does not finish, or if a
# watch misses an object. Then it starts a second control plane in the same cluster, with its events in a store of their own.
# Needs curl, jq, and all that kubernetes-cluster.sh names. The binary is $MERIDIAN_BIN, else target/release/meridian.
set -euo pipefail

readonly MACHINES=2     # kubelets
readonly PATIENCE_S=240 # longest wait for one step

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
BIN=$(realpath -m "${MERIDIAN_BIN:-$ROOT/target/release/meridian}")
# shellcheck source=tests/manual/kubernetes-cluster.sh
. "$ROOT/tests/manual/kubernetes-cluster.sh"
require curl jq "$BIN"
enter_namespaces "$@"

say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }

# Repeats a command until it succeeds.
eventually() {
  local deadline=$((SECONDS + PATIENCE_S))
  until "$@" >>attempts.log 2>&1; do
    ((SECONDS < deadline)) || die "this does not succeed: $*"
    sleep 0.5
  done
}

# Node N has Meridian's API at port 717N, and etcd's at port 238N.
export MERIDIAN_TLS_DIR=certs/node MERIDIAN_ENDPOINTS=127.0.0.1:7171,127.0.0.1:7172,127.0.0.1:7173,127.0.0.1:7174
pids=()

start_nodes() {
  local node
  for node; do
    env -u MERIDIAN_ENDPOINTS "$BIN" start --data "node$node" --name "node$node" --listen "127.0.0.1:717$node" --http 127.0.0.1:0 \
      --join 127.0.0.1:7171,127.0.0.1:7172 --etcd-listen "127.0.0.1:238$node" --etcd-tls-suffix etcd.test >>"node$node.log" 2>&1 &
    pids[node]=$!
    disown
  done
}

kill_and_restart() {
  local node
  for node; do kill -KILL "${pids[node]}"; done
  sleep 5
  start_nodes "$@"
}

is_healthy_with() { "$BIN" cluster status -o json | jq -e ".healthy and .nodes_alive == $1"; }

# Prints the numbers of the nodes that a filter of jq selects in the partition of the first store.
nodes_of() {
  local ids
  ids=$("$BIN" partition list --keyspace _etcd.first -o json | jq -c "[$1]")
  "$BIN" node list -o json | jq -r --argjson ids "$ids" 'select(.id | IN($ids[])) | .name | ltrimstr("node")' | sort | xargs
}

# start_tenant USER PORT ARGUMENT...
# Starts a control plane whose certificate chooses the store. At first, only one of its three nodes has a replica.
start_tenant() {
  local files=certs/users/$1
  "$BIN" cert user certs "$1" >/dev/null
  start_control_plane "$2" --etcd-servers https://127.0.0.1:2383,https://127.0.0.1:2384,https://127.0.0.1:2385 \
    --etcd-cafile "$files/ca.crt" --etcd-certfile "$files/tls.crt" --etcd-keyfile "$files/tls.key" \
    --etcd-compaction-interval 30s "${@:3}"
}

# deploy NAME REPLICAS VERSION
deploy() {
  kubectl apply -f - <<END
{apiVersion: apps/v1, kind: Deployment, metadata: {name: $1}, spec: {replicas: $2, selector: {matchLabels: {app: $1}},
  template: {metadata: {labels: {app: $1}}, spec: {terminationGracePeriodSeconds: 1, automountServiceAccountToken: false,
  containers: [{name: sleep, image: "pause:try", command: [/sleep, "$3d"]}]}}}}
END
}

# Succeeds if exactly this many containers run, all with the current version. It asks the kernel, and not Kubernetes.
has_containers() { [ "$(pgrep -cfx '/sleep [0-9]+d')" = "$1" ] && [ "$(pgrep -cfx "/sleep ${version}d")" = "$1" ]; }

version=0
# roll_during REPLICAS COMMAND...
# Begins a rollout to a new version and size, runs the command, and waits for the pods.
roll_during() {
  eventually deploy web "$1" "$((version += 1))"
  "${@:2}" >>faults.log
  eventually kubectl rollout status deployment/web --timeout 20s
  eventually has_containers "$1"
  say "  $1 pods run version $version; the store is on the nodes $(nodes_of '.replicas[].node')"
}

# config_maps QUERY CURL_ARGUMENT...
config_maps() {
  curl --silent --insecure --noproxy '*' --oauth2-bearer secret "https://$HOST:6443/api/v1/namespaces/default/configmaps?$1" "${@:2}"
}

# A conflict means that an earlier attempt was applied.
create_object() {
  config_maps timeout=20s --json "{\"metadata\": {\"name\": \"$1\", \"labels\": {\"counted\": \"\"}}}" \
    --output /dev/null --write-out '%{http_code}\n' | tee -a statuses | grep -xE '201|409'
}

# Creates up to five objects a second until there is a file `enough`.
create_objects() {
  local count=0
  until [ -e enough ]; do
    eventually create_object "object$((count += 1))"
    echo "object$count" >>created
    sleep 0.2
  done
}

watch_is_complete() { jq -r .object.metadata.name watched | diff created -; }

# keys STORE PREFIX
keys() { "$BIN" kv scan --keyspace "_etcd.$1" --prefix "/registry/$2" -o json | wc -l; }
has_keys() { [ "$(keys "$1" "$2")" = "$3" ]; }

second() { KUBECONFIG=$PWD/kubeconfig-6444 "$@"; }

say "starting Meridian"
echo '127.0.0.1 localhost events.etcd.test' >hosts
mount --bind hosts /etc/hosts
"$BIN" cert new certs 127.0.0.1 '*.etcd.test' >/dev/null
start_nodes 1 2 3
eventually "$BIN" init --endpoints 127.0.0.1:7171
eventually is_healthy_with 3
"$BIN" keyspace create _etcd.first >/dev/null
"$BIN" user add first --etcd-store first --write _etcd.first >>users.log 2>&1
start_nodes 4 5
eventually is_healthy_with 5

say "starting Kubernetes"
start_tenant first 6443
start_machines "$MACHINES"
roll_during 4 true
# The API server ends this watch if its own watch at Meridian fails. The script does not open it again.
revision=$(config_maps limit=1 | jq -r .metadata.resourceVersion)
config_maps "watch=true&labelSelector=counted&resourceVersion=$revision" --no-buffer >watched &
create_objects &
writer=$!

say "killing the leader of the store"
roll_during 6 kill_and_restart "$(nodes_of .leader)"
eventually is_healthy_with 5
say "killing a node that the API server uses"
roll_during 3 kill_and_restart 4
say "adding a node"
roll_during 8 start_nodes 6
eventually is_healthy_with 6
for node in 1 3; do
  say "decommissioning node $node"
  roll_during "$((node + 3))" "$BIN" node decommission "node$node" --wait-max "${PATIENCE_S}s"
done
: >enough
wait "$writer"
eventually watch_is_complete
objects=$(wc -l <created)
say "one watch has seen all $objects objects in order; $(($(wc -l <statuses) - objects)) requests had to be repeated"

say "killing all nodes"
roll_during 4 kill_and_restart 2 4 5 6
eventually is_healthy_with 4
has_keys first configmaps/default/object "$objects" || die "objects were lost"

say "starting a second control plane"
for store in second events; do "$BIN" keyspace create "_etcd.$store" >/dev/null; done
"$BIN" user add second --etcd-store second --write _etcd.second --write _etcd.events >>users.log 2>&1
start_tenant second 6444 --etcd-servers-overrides '/events#https://events.etcd.test:2384;https://events.etcd.test:2385'
# Both deployments have the same key. The second control plane has no kubelets, so its pods stay pending and cause events.
eventually second deploy web 2 1
eventually has_keys second pods/ 2
say "killing a node that both use"
eventually second deploy web 7 1
roll_during 5 kill_and_restart 5
eventually has_keys second pods/ 7
eventually has_keys first pods/ 5
[ "$(second kubectl get nodes -o json | jq '.items | length')" = 0 ] || die "the second control plane sees machines of the first"
[ -n "$(second kubectl get events -o name)" ] || die "the second control plane has no events"
has_keys second events/ 0 || die "the second control plane keeps events in its main store"
[ "$("$BIN" kv scan --keyspace _etcd.events --prefix /registry/ -o json | jq -r '.key | split("/")[2]' | sort -u)" = events ] ||
  die "the store for events has no events, or also other objects"
"$BIN" etcd list
say "passed"
