#!/usr/bin/env bash
# Runs the Helm chart and deploy/kubernetes*.yaml in a real Kubernetes, which this script starts on this machine. It takes about
# seven minutes.
#
#   docker build -f deploy/Dockerfile -t meridian . && docker save meridian >image.tar
#   sudo --preserve-env=PATH tests/manual/kubernetes.sh image.tar [OLD.tar]
#
# OLD.tar has the image `meridian:old` of the last release. With it, the clusters begin with that release.
# Two clusters run side by side; the end of this file lists their steps. Fails if a write fails or a row is lost.
# Needs helm 4, etcd, etcdctl, kube-proxy, iptables, rclone 1.65 or newer, and all that kubernetes-cluster.sh needs.
# The binary is $MERIDIAN_BIN, else target/release/meridian. If $CRDS is the full path of a folder with the CRDs of cert-manager
# and the Prometheus operator, the API server also validates the chart's objects for these.
# If $CERT_MANAGER also names the controller of cert-manager (cmd/controller in its sources), a cluster gets its certificates there.
set -euo pipefail

readonly ZONES=(north north east south) # one for each machine
readonly READY_MAX=400s                 # longest wait for pods
readonly NODES=shop-0.shop.store.svc:7170,shop-1.shop.store.svc:7170,shop-2.shop.store.svc:7170

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
BIN=${MERIDIAN_BIN:-$ROOT/target/release/meridian}
CHART=$ROOT/deploy/helm/meridian

# shellcheck source=tests/manual/kubernetes-cluster.sh
source "$ROOT/tests/manual/kubernetes-cluster.sh"

# These work on the cluster $CLUSTER in $NAMESPACE.
step() { echo "$SECONDS s, $CLUSTER: $*"; }
kube() { kubectl --namespace "$NAMESPACE" "$@"; }
in_pod() { kube exec "$CLUSTER-0" -- meridian "$@"; }
await_nodes() { kube rollout status "statefulset/$CLUSTER" --timeout="$READY_MAX" >/dev/null; }
release() { helm upgrade --install "$CLUSTER" "$CHART" --namespace "$NAMESPACE" --wait --timeout "$READY_MAX" "$@" >/dev/null; }
is_healthy() { [ "$(in_pod cluster status -o plain)" = healthy ]; }
has_all_rows() { [ "$(in_pod kv scan --prefix row -o plain | wc -l)" = "$(wc -l <written)" ]; }

# Retries a command for $PATIENCE seconds, or else two minutes.
eventually() {
  local end=$((SECONDS + ${PATIENCE:-120}))
  until "$@"; do
    ((SECONDS < end)) || die "$CLUSTER: timeout: $*"
    sleep 2
  done
}

# Runs the job of a CronJob now, and prints its output.
run_job() {
  local status=0
  kube create job --from="cronjob/$CLUSTER-$1" "$1" >/dev/null
  kube wait --for=condition=complete --timeout=120s "job/$1" >/dev/null || status=$?
  kube logs "job/$1"
  return "$status"
}

# add_volume MACHINE NAME
add_volume() {
  mkdir "$1/$2"
  kubectl apply -f - >/dev/null <<END
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $1-$2}, spec: {local: {path: "$PWD/$1/$2"}, capacity: {storage: 20Gi},
  storageClassName: local, accessModes: [ReadWriteOnce], nodeAffinity: {required: {nodeSelectorTerms: [
  {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$1]}]}]}}}}
END
}

start_kubernetes() {
  local i volume first=latest
  [ $# = 1 ] || first=old
  run etcd --data-dir etcd --unsafe-no-fsync
  # The feature gives each pod the zone of its machine. It is on by default from Kubernetes 1.35.
  start_control_plane 6443 --etcd-servers http://127.0.0.1:2379 --feature-gates PodTopologyLabelsAdmission=true
  start_machines "${#ZONES[@]}" "$@"
  # The machines share one network, so one proxy serves all. It must leave the conntrack limit of the real machine alone.
  echo 1 >/proc/sys/net/ipv4/ip_forward
  run kube-proxy --kubeconfig "$KUBECONFIG" --hostname-override m1 --masquerade-all --conntrack-max-per-core 0
  kubectl apply -f - >/dev/null <<END
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer,
  metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}
END
  for ((i = 1; i <= ${#ZONES[@]}; i++)); do
    images_of "$i" tag docker.io/library/meridian:{"$first",first} >/dev/null
    images_of "$i" tag docker.io/library/meridian:{latest,second} >/dev/null
    kubectl label node "m$i" "topology.kubernetes.io/zone=${ZONES[i - 1]}" >/dev/null
    for volume in a b c d; do add_volume "m$i" "$volume"; done
  done
  kubectl create namespace store >/dev/null
  # Refuses pods with more rights than they need.
  kubectl label namespace default store pod-security.kubernetes.io/enforce=restricted >/dev/null
  mkdir -p s3/backups
  run rclone serve s3 s3 --addr "$HOST:9000" --auth-key try,secret
  (umask 077 && openssl rand -hex 32 >backup.key)
}

# The arguments add variables to the secret of the backups.
make_secrets() {
  "$BIN" cert new "certs-$CLUSTER" "*.$CLUSTER.$NAMESPACE.svc" "$CLUSTER-client.$NAMESPACE.svc"
  kube create secret generic "$CLUSTER-tls" --from-file="certs-$CLUSTER/node"
  kube create secret generic "$CLUSTER-backup-key" --from-file=backup.key
  kube create secret generic "$CLUSTER-backup" "$@" \
    --from-literal={AWS_ACCESS_KEY_ID=try,AWS_SECRET_ACCESS_KEY=secret,AWS_REGION=here,"AWS_ENDPOINT_URL=http://$HOST:9000"}
} >/dev/null

validate_custom_objects() {
  step "validating the objects for cert-manager and the Prometheus operator"
  kubectl create -f "$CRDS" >/dev/null
  eventually kubectl wait --for=condition=Established crd --all >/dev/null
  helm template custom "$CHART" --set image=meridian:first --set={tls.certManager,monitoring.{serviceMonitor,alerts,dashboard}}.enabled=true |
    kube create --dry-run=server --validate=strict -f -
}

presents_name() { openssl s_client -connect "$1" </dev/null 2>/dev/null | openssl x509 -noout -text | grep "DNS:$2" >/dev/null; }

use_cert_manager() {
  local CLUSTER=issued address=issued-0.issued.default.svc:7170
  step "installing the chart with cert-manager"
  run "$CERT_MANAGER" --kubeconfig "$KUBECONFIG" --leader-elect=false
  release --set image=meridian:second,tls.certManager.enabled=true,resources.requests.cpu=100m
  in_pod user add app --write default >app.token
  MERIDIAN_ENDPOINTS=$address "$BIN" kv put hello world --token-file app.token >/dev/null

  step "renewing the certificate"
  release --reuse-values --set 'tls.certManager.dnsNames={renewed.example.com}'
  # The kubelet and the node each take up to a minute or so to see new files.
  PATIENCE=300 eventually presents_name $address renewed.example.com
  MERIDIAN_ENDPOINTS=$address "$BIN" kv get hello --token-file app.token >/dev/null
  eventually is_healthy
  helm uninstall "$CLUSTER" >/dev/null
}

# apply_manifests TAG
apply_manifests() { sed -E 's/image: "?meridian"?$/image: meridian:'"$1/" | kube apply -f - >/dev/null; }

upgrade_manifests() {
  local file commit
  step "applying the manifests of the last release"
  make_secrets --from-literal={TARGET=s3://backups/plain,MERIDIAN_BACKUP_KEY_FILE=/etc/meridian/key/backup.key}
  commit=$(awk 'END { print $2 }' "$ROOT/tests/released/commits")
  for file in kubernetes kubernetes-backup; do git -C "$ROOT" show "$commit:deploy/$file.yaml" | apply_manifests first; done
  await_nodes
  in_pod kv put old row >/dev/null

  step "applying the generated manifests"
  cat "$ROOT"/deploy/kubernetes*.yaml | apply_manifests second
  await_nodes
  run_job backup
  run_job backup-verify
}

adopt_with_helm() {
  step "handing the cluster over to Helm"
  release --take-ownership --force-conflicts --set image=meridian:second \
    --set backup.secret=meridian-backup,backup.scheduled.enabled=true,backup.follow.enabled=true
  eventually is_healthy
  [ "$(in_pod kv get old -o plain)" = row ] || die "the row of the first manifests is lost"
  helm uninstall "$CLUSTER" >/dev/null
}

etcd_client() {
  etcdctl --endpoints https://shop-0.shop.store.svc:2379 --cacert certs-shop/node/ca.crt \
    --cert certs-shop/users/shop/tls.crt --key certs-shop/users/shop/tls.key "$@"
}

install_chart() {
  step "installing the chart"
  make_secrets
  # The target shows that Kubernetes expands no variable in a value.
  cat >values.yaml <<'END'
image: meridian:second
spread: {zones: required}
etcd: {enabled: true}
backup:
  target: s3://backups/$(AWS_REGION)
  secret: shop-backup
  scheduled: {enabled: true}
  follow: {enabled: true, options: [--every, 1s]}
END
  release --values values.yaml --set image=meridian:first
  in_pod node list | tee nodes
  [ "$(grep -owE 'north|east|south' nodes | sort -u | wc -l)" = 3 ] || die "the nodes are not in three zones"
  in_pod user add shop --write default --write _etcd >shop.token
  "$BIN" cert user certs-shop shop >/dev/null
  eventually etcd_client put hello world
}

# Writes up to five rows a second until there is a file `enough`. Fails when a write fails.
write_rows() {
  local i
  for ((i = 1; i <= 10000; i++)); do
    [ ! -e enough ] || return 0
    MERIDIAN_ENDPOINTS=$NODES "$BIN" kv put "row$i" value --token-file shop.token >>written
    sleep 0.2
  done
}

upgrade_chart() {
  step "changing the image and the settings"
  release --reuse-values --set image=meridian:second,settings.log.format=json
  kube logs shop-0 | grep '^{' >/dev/null || die "the setting has no effect"
  eventually in_pod cluster upgrade
}

evict() {
  kubectl create --raw "/api/v1/namespaces/$NAMESPACE/pods/$1/eviction" -f - 2>&1 \
    <<<'{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'"$1"'"}}'
}

disrupt() {
  step "evicting two pods, and killing one"
  eventually evict shop-2 >/dev/null
  [[ $(evict shop-1) == *"disruption budget"* ]] || die "the disruption budget allows a second eviction"
  kube wait --for=jsonpath='{.status.readyReplicas}'=2 statefulset/shop --timeout=60s >/dev/null
  await_nodes
  eventually is_healthy
  kube delete pod shop-1 --force >/dev/null 2>&1
}

scale() {
  step "adding a node"
  release --reuse-values --set nodes=4
  eventually is_healthy
  step "removing it"
  in_pod node decommission shop-3
  kube wait --for=condition=Ready=false pod/shop-3 --timeout=60s >/dev/null
  release --reuse-values --set nodes=3
  kube delete pvc data-shop-3 >/dev/null
  eventually is_healthy
}

restore() {
  step "making a backup"
  run_job backup
  run_job backup-verify
  [ -d "s3/backups/\$(AWS_REGION)" ] || die "the backups are not in their target"
  in_pod kv put row-that-only-follow-has value >>written
  sleep 10

  step "deleting the cluster, and restoring it"
  helm uninstall "$CLUSTER" --namespace "$NAMESPACE" --wait >/dev/null
  kube delete pvc --selector app=shop >/dev/null
  release --values values.yaml --set backup.scheduled.enabled=false,backup.follow.enabled=false \
    --set "restore.source=s3://backups/\$(AWS_REGION),restore.options={--users}"
  run_job restore
  has_all_rows || die "the restored cluster lacks rows"
  MERIDIAN_ENDPOINTS=$NODES "$BIN" kv get row1 --token-file shop.token >/dev/null
  [ "$(eventually etcd_client get hello --print-value-only)" = world ] || die "the restored cluster lacks the key of etcd's API"
}

[ -r "${1:-}" ] || die "name the file that \`docker save meridian\` has written"
require helm etcd etcdctl kube-proxy iptables rclone "$BIN"
enter_namespaces "$(realpath "$1")" ${2:+"$(realpath "$2")"}
echo "starting Kubernetes"
start_kubernetes "$@"

CLUSTER=meridian NAMESPACE=default
{
  upgrade_manifests
  adopt_with_helm
  [ -z "${CRDS:-}" ] || validate_custom_objects
  [ -z "${CERT_MANAGER:-}" ] || use_cert_manager
} &
manifests=$!

CLUSTER=shop NAMESPACE=store
install_chart
write_rows &
writer=$!
upgrade_chart
disrupt
scale
: >enough
wait "$writer" || die "a write failed"
has_all_rows || die "rows were lost"
restore
wait "$manifests" || die "the steps with the manifests have failed"
step "all $(wc -l <written) writes succeeded, and were restored"
