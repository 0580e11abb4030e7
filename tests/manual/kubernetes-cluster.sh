#!/usr/bin/env bash
# Functions that start a real Kubernetes on this machine. A script sources this file, and starts the store itself:
#
#   enter_namespaces "$@"
#   run etcd --data-dir etcd
#   start_control_plane 6443 --etcd-servers http://127.0.0.1:2379
#   start_machines 3 image.tar
#
# Kubernetes has network, process and mount namespaces of its own, so it reaches no other machine, and it ends with the script.
# Needs root, and in PATH: kube-apiserver, kube-controller-manager, kube-scheduler, kubectl and openssl. `start_machines` also
# needs kubelet, coredns, containerd, ctr, runc, a busybox that is linked statically, and the network plugins in $CNI_BIN, else
# in /usr/lib/cni.
set -euo pipefail

readonly HOST=10.7.0.1 # address of everything that does not run in a pod

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

# Fails unless all the named programs exist.
require() {
  local program
  for program; do command -v "$program" >/dev/null || die "there is no $program"; done
}

# Starts a program in the background. Its output goes to a file.
run() { "$@" >>"${1##*/}.log" 2>&1 & }

# enter_namespaces ARGUMENT...
# Runs the script again with these arguments, in new namespaces. Returns only there, in a temporary working directory.
enter_namespaces() {
  local setting file
  if [ -z "${TRY_DIR:-}" ]; then
    [ "$(id -u)" = 0 ] || die "only root can start Kubernetes"
    TRY_DIR=$(mktemp -d -p /var/tmp)
    trap 'rm -rf "$TRY_DIR"' EXIT
    TRY_DIR=$TRY_DIR unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$@"
    exit
  fi

  cd "$TRY_DIR"
  export KUBECONFIG=$PWD/kubeconfig
  trap '[ $? = 0 ] || { tail -n 2 ./*.log; timeout 9 kubectl get nodes,pods,events --all-namespaces; } >&2' EXIT

  mount --make-rshared /
  mount -t tmpfs tmpfs /run
  # A kubelet changes these settings of the machine, unless they have the value that it wants. So it sees files with this value.
  for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    file=$(basename "${setting%=*}")
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
  done
  printf 'nameserver %s\nsearch default.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n' "$HOST" >resolv.conf
  mount --bind resolv.conf "$(realpath /etc/resolv.conf)" # clients find the pods by their names
  ip link set lo up
  ip link add pods up type bridge
  ip address add "$HOST/16" dev pods
}

# start_api_server PORT ARGUMENT...
# Starts an API server and waits until it is ready. The arguments name its store, such as `--etcd-servers URL`.
# The file kubeconfig-PORT leads to this server. $KUBECONFIG leads to the first one that was started.
start_api_server() {
  local port=$1 config=$TRY_DIR/kubeconfig-$1
  require kube-apiserver kubectl openssl
  [ -e accounts.key ] || openssl genrsa -out accounts.key 2048 2>/dev/null
  echo 'secret,admin,admin,system:masters' >tokens
  cat >"$config" <<END
{apiVersion: v1, kind: Config, clusters: [{name: try, cluster: {server: "https://$HOST:$port", insecure-skip-tls-verify: true}}],
  users: [{name: admin, user: {token: secret}}], contexts: [{name: try, context: {cluster: try, user: admin}}], current-context: try}
END
  [ -e "$KUBECONFIG" ] || cp "$config" "$KUBECONFIG"
  run kube-apiserver --bind-address "$HOST" --secure-port "$port" --cert-dir "api-$port" --token-auth-file tokens \
    --authorization-mode AlwaysAllow --kubelet-preferred-address-types InternalIP --service-cluster-ip-range 10.96.0.0/16 \
    --service-account-issuer https://try --service-account-key-file accounts.key --service-account-signing-key-file accounts.key "${@:2}"
  KUBECONFIG=$config timeout 120 sh -c 'until kubectl get --raw /readyz; do sleep 0.5; done' >/dev/null 2>&1 ||
    die "the API server at port $port does not start"
}

# start_controllers PORT ARGUMENT...
# Starts a controller manager and a scheduler for the API server at that port. Both get the arguments.
# Pass `--leader-elect=true` if several API servers with controllers share one store.
start_controllers() {
  local common=(--kubeconfig "$TRY_DIR/kubeconfig-$1" --secure-port 0 --leader-elect=false "${@:2}")
  require kube-controller-manager kube-scheduler
  run kube-controller-manager --service-account-private-key-file accounts.key "${common[@]}"
  run kube-scheduler "${common[@]}"
}

# start_control_plane PORT ARGUMENT...
# Starts an API server with these arguments, and its controllers.
start_control_plane() {
  start_api_server "$@"
  start_controllers "$1"
}

start_dns() {
  # The cache is that of kubeadm: for 30 seconds, a pod that was replaced is found at its old address.
  printf '.:53 {\n bind %s\n kubernetes cluster.local {\n  kubeconfig %s try\n  ttl 30\n }\n cache 30\n}\n' "$HOST" "$KUBECONFIG" >Corefile
  run coredns -conf Corefile
}

# Writes pause.tar with the image `pause:try`, whose container keeps the namespaces of a pod.
make_pause_image() {
  cp "$(command -v busybox)" sleep
  tar -cf layer.tar sleep
  echo '{"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/sleep", "infinity"]},' \
    '"rootfs": {"type": "layers", "diff_ids": ["sha256:'"$(sha256sum layer.tar | cut -d ' ' -f 1)"'"]}}' >config.json
  echo '[{"Config": "config.json", "RepoTags": ["docker.io/library/pause:try"], "Layers": ["layer.tar"]}]' >manifest.json
  tar -cf pause.tar manifest.json config.json layer.tar
}

# start_machine NUMBER ARCHIVE...
start_machine() {
  local i=$1 image
  mkdir "m$i"
  cat >"m$i/containerd.toml" <<END
version = 2
root = "$PWD/m$i/containerd"
state = "/run/m$i"
grpc.address = "/run/m$i.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:try"
restrict_oom_score_adj = true
cni = { bin_dir = "${CNI_BIN:-/usr/lib/cni}", conf_dir = "$PWD/network" }
END
  run containerd --config "m$i/containerd.toml"
  timeout 20 sh -c "until [ -S /run/m$i.sock ]; do sleep 0.1; done"
  for image in "${@:2}"; do images_of "$i" import "$image" >/dev/null; done
  cat >"m$i/kubelet.yaml" <<END
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, containerRuntimeEndpoint: "unix:///run/m$i.sock",
  port: $((10250 + i)), healthzPort: 0, podLogsDir: "$PWD/m$i/logs", clusterDNS: [$HOST], clusterDomain: cluster.local,
  resolvConf: "", cgroupDriver: cgroupfs, cgroupsPerQOS: false, enforceNodeAllocatable: [], failSwapOn: false,
  authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}, authorization: {mode: AlwaysAllow}}
END
  run kubelet --config "m$i/kubelet.yaml" --kubeconfig "$KUBECONFIG" --root-dir "$PWD/m$i/kubelet" --cert-dir "m$i/certs" \
    --hostname-override "m$i" --node-ip "$HOST"
}

# images_of NUMBER ARGUMENT...
# Runs `ctr images` on one machine.
images_of() { ctr --address "/run/m$1.sock" --namespace k8s.io images "${@:2}"; }

# start_machines COUNT ARCHIVE...
# Starts DNS and the machines m1, m2 and so on for $KUBECONFIG, and waits until they are ready. Each has the images of the archives.
start_machines() {
  local i
  require kubelet coredns containerd ctr runc busybox
  start_dns
  make_pause_image
  mkdir network
  cat >network/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "ipam": {"type": "host-local",
  "dataDir": "$PWD/addresses", "ranges": [[{"subnet": "10.7.0.0/16", "rangeStart": "10.7.1.1", "gateway": "$HOST"}]],
  "routes": [{"dst": "10.96.0.0/16"}]}}]}
END
  for ((i = 1; i <= $1; i++)); do start_machine "$i" pause.tar "${@:2}"; done
  for ((i = 1; i <= $1; i++)); do
    timeout 120 sh -c "until kubectl wait --for=condition=Ready node/m$i; do sleep 0.5; done" >/dev/null 2>&1 || die "m$i does not start"
  done
}
