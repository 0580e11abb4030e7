#!/usr/bin/env bash
# Runs deploy/kubernetes.yaml in a real Kubernetes, which this script starts on this machine. It takes five minutes.
#
#   docker build -f deploy/Dockerfile -t meridian . && docker save meridian >image.tar
#   sudo --preserve-env=PATH tests/manual/kubernetes.sh image.tar
#
# Forms a cluster with the commands at the top of that file. Then it restarts all pods while a client writes, kills a pod, and adds
# a node. Fails if a write fails or a row is lost.
# Needs etcd, and all that kubernetes-cluster.sh needs.
# The binary is $MERIDIAN_BIN, else target/release/meridian.
set -euo pipefail

readonly MACHINES=4      # kubelets; each runs at most one node of Meridian
readonly READY_MAX=300s  # longest wait for pods

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
BIN=${MERIDIAN_BIN:-$ROOT/target/release/meridian}

# shellcheck source=tests/manual/kubernetes-cluster.sh
source "$ROOT/tests/manual/kubernetes-cluster.sh"

[ -r "${1:-}" ] || die "name the file that \`docker save meridian\` has written"
require etcd "$BIN"
enter_namespaces "$(realpath "$1")"

echo "starting Kubernetes"
run etcd --data-dir etcd --unsafe-no-fsync
start_control_plane 6443 --etcd-servers http://127.0.0.1:2379
start_machines "$MACHINES" "$1"
for ((i = 1; i <= MACHINES; i++)); do
  images_of "$i" tag docker.io/library/meridian:latest docker.io/library/meridian:try >/dev/null
  mkdir "m$i/disk"
  kubectl apply -f - >/dev/null <<END
{apiVersion: v1, kind: PersistentVolume, metadata: {name: m$i}, spec: {local: {path: "$PWD/m$i/disk"}, capacity: {storage: 20Gi},
  accessModes: [ReadWriteOnce], nodeAffinity: {required: {nodeSelectorTerms: [
  {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [m$i]}]}]}}}}
END
done
# Refuses pods with more rights than they need.
kubectl label namespace default pod-security.kubernetes.io/enforce=restricted >/dev/null

echo "forming the cluster"
"$BIN" cert new certs '*.meridian.default.svc' meridian-client.default.svc >/dev/null
kubectl create secret generic meridian-tls --from-file=certs/node
sed 's/image: meridian$/image: meridian:try/' "$ROOT/deploy/kubernetes.yaml" | kubectl apply -f -
kubectl wait --for=condition=complete --timeout="$READY_MAX" job/meridian-init
kubectl rollout status statefulset/meridian --timeout="$READY_MAX"
kubectl exec meridian-0 -- meridian user add shop --write default >new.token && mv new.token shop.token

export MERIDIAN_ENDPOINTS=meridian-0.meridian:7170,meridian-1.meridian:7170,meridian-2.meridian:7170
i=0
# Writes up to five rows a second until there is a file `enough`. Fails when a write fails.
write_rows() {
  until [ -e enough ]; do
    "$BIN" kv put "row$((i += 1))" value --token-file shop.token >>written || exit
    sleep 0.2
  done
}
echo "restarting all pods while a client writes"
write_rows &
kubectl rollout restart statefulset/meridian
kubectl rollout status statefulset/meridian --timeout="$READY_MAX"

echo "killing a pod, and adding a node"
kubectl delete pod meridian-1 --force
kubectl scale statefulset/meridian --replicas "$MACHINES"
kubectl rollout status statefulset/meridian --timeout="$READY_MAX"
: >enough
wait $! || die "a write failed"
ROWS=$(wc -l <written)
[ "$(kubectl exec meridian-1 -- meridian kv scan --prefix row -o plain | wc -l)" = "$ROWS" ] || die "rows were lost"
[ "$(kubectl exec meridian-0 -- meridian cluster status -o plain)" = healthy ] || die "the cluster is not healthy"
echo "all $ROWS writes succeeded"
