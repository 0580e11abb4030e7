#!/usr/bin/env bash
# The life of one cluster of `meridian deploy`, on three hosts with a real sshd and a stand-in for systemctl. Each step builds on
# the one before. Needs root, iproute2, sudo, and OpenSSH's client and server. The program is $MERIDIAN, else target/debug/meridian.
set -euo pipefail

# Runs again in new namespaces, so that all its processes, mounts and links end with it.
if [ "${1:-}" != --inside ] || [ $$ != 1 ]; then
  ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
  MERIDIAN=$(realpath -e "${MERIDIAN:-$ROOT/target/debug/meridian}")
  LAB=$(mktemp -d)
  export ROOT MERIDIAN LAB
  trap 'rmdir "$LAB"' EXIT
  timeout --foreground -s KILL 1200 unshare --net --pid --mount-proc --kill-child bash "$0" --inside </dev/null
  exit
fi
# shellcheck source=tests/hosts/lab.sh
. "$ROOT/tests/hosts/lab.sh"
set -E
trap 'fail "line $LINENO: $BASH_COMMAND"' ERR

meridian() { "$MERIDIAN" --endpoints h1:7170,h2:7170,h3:7170 --tls meridian-cluster/certs/node --deadline 30s "$@"; }
deploy() { "$MERIDIAN" deploy "$@" --ssh-config config; }

# Whether a command ends with this exit code, and prints this text.
gives() { # CODE TEXT COMMAND…
  local code=0
  "${@:3}" >said 2>&1 || code=$?
  if [ $code = "$1" ] && grep -qF -- "$2" said; then return; fi
  echo "${*:3}: expected exit code $1 and \"$2\", but got $code and: $(<said)"
  return 1
}

a_firewall_between_later_hosts_is_found() {
  on h1 'mkdir -m 700 /etc/meridian'
  on h2 'useradd -p "*" -d / admin; printf "%s\n" "admin ALL=NOPASSWD: ALL" "Defaults log_input" >/etc/sudoers'
  on h3 "ip route add prohibit $NET.2; mkdir /var/lib/meridian; mount -t tmpfs -o size=2g tmpfs /var/lib/meridian"
  local up=(deploy up --hosts 'h1,admin@h2,h3' --package package.tar.gz --set memory.bytes_max=4MiB)
  gives 1 'h2: sudo would log private keys' "${up[@]}"
  on h2 'echo "Defaults:admin !log_input" >>/etc/sudoers'
  gives 1 'h3: cannot connect to port 7170 of h2' "${up[@]}"
  on h3 "ip route delete prohibit $NET.2"
  gives 0 'healthy: 3' deploy up
  eventually gives 0 '"name":"h3"' meridian node list -o json
}

write_value() { meridian kv put "key$SRANDOM" --value-file value; }
is_memory_full() { gives 5 MEMORY_FULL write_value && gives 0 'NOT healthy' deploy status; }

roll_cures_full_memory() {
  head -c 500000 /dev/urandom >value
  eventually is_memory_full
  gives 0 'healthy: 3' deploy roll --set memory.bytes_max=1GiB
  eventually write_value
}

a_failed_setting_is_not_spread() {
  gives 1 'the node has ended' deploy roll --set "http=$NET.99:7270"
  eventually gives 0 'requests can fail without' stop_any_node
  gives 0 'is taken back' deploy up
  for host in h1 h2 h3; do on $host '! grep http /etc/meridian/node.toml'; done
}

stop_any_node() { deploy stop h2 --dry-run && deploy stop h3 --dry-run; }

backups_work_on_a_fresh_disk_and_keep_their_key() {
  cp -a meridian-cluster copy
  on h1 'mkdir /mnt/disk; mount -t tmpfs -o mode=755 tmpfs /mnt/disk; mkdir -m 700 /mnt/disk/lost+found'
  printf '%064d\n' 7 >backup.key
  printf '%s\n' 'hosts = ["h1", "admin@h2", "h3"]' 'settings.memory.bytes_max = "1GiB"' 'backup.target = "/mnt/disk"' >plain.toml
  { cat plain.toml; echo 'backup.key_file = "backup.key"'; } >encrypted.toml
  gives 1 'cannot write to /mnt' deploy up --file encrypted.toml --backup /mnt
  gives 1 'cannot write to /mnt' deploy up
  gives 0 'turn backups off' deploy up --backup off
  gives 1 'add --no-backup-key' deploy up --file plain.toml
  mv backup.key away.key
  gives 0 'schedule backups' deploy up --backup /mnt/disk
  gives 0 '"encrypted":true' on h1 /run/meridian backup list /mnt/disk -o json
  eventually gives 0 'newest backup: 2' deploy status
  gives 0 '"changed":false' meridian backup schedule /mnt/disk --every 6h -o json
  gives 0 'turn backups off' deploy up --backup off
  gives 0 '"changed":false' meridian backup schedule --off -o json
  gives 0 'schedule backups' deploy up --backup /mnt/disk
}

an_older_folder_changes_nothing_until_it_fetches() {
  gives 1 'another copy of this folder' deploy up --dir copy
  gives 1 'another copy of this folder' deploy wipe --delete-data --dir copy
  gives 0 'older than the hosts' deploy status --dir copy
  # A folder of release 0.4 has no generation.
  sed -i '/"generation"/d' copy/hosts.json
  gives 1 'h1: it has other backups' deploy up --dir copy
  gives 0 'up to date' deploy fetch --dir copy
  gives 0 'nothing was changed' deploy up --dir copy
  gives 0 'up to date' deploy fetch --hosts h3 --dir found
  gives 0 'nothing was changed' deploy up --dir found
  cmp away.key found/backup.key-*
}

two_folders_cannot_work_at_once() {
  # The first command takes the lock of the host, and then waits for this lock of single steps.
  on h1 'flock /run/meridian-deploy.lock sh -c "touch /run/busy; while [ -e /run/busy ]; do sleep 0.1; done"' &
  eventually on h1 test -e /run/busy
  deploy start h1 --dir found >first 2>&1 &
  eventually on h1 '! flock -n /run/meridian-deploy.claim true'
  gives 1 'another command is changing' deploy down --wait-max 1s
  on h1 rm /run/busy
  wait $!
}

is_h3_unready() {
  write_value
  gives 0 'goes on without this node' on h3 'exec 3<>/dev/tcp/127.0.0.1/7270; printf "GET /readyz HTTP/1.0\r\n\r\n" >&3; cat <&3'
}

no_node_is_drained_beside_a_full_disk() {
  on h3 'mount -o remount,size=600m /var/lib/meridian && ! cat /dev/zero >/var/lib/meridian/other 2>/dev/null'
  eventually is_h3_unready
  for host in h1 h2 h3; do
    eventually gives 0 'is full' "$MERIDIAN" --endpoints $host:7170 --tls copy/certs/node node drain h2 --dry-run -o json
  done
  gives 1 NODE_NEEDED meridian node drain h2
}

a_retired_ca_does_not_come_back() {
  "$MERIDIAN" cert renew meridian-cluster/certs >/dev/null
  for file in meridian-cluster/certs/renewal/3-trust-new/*; do on h3 "cat >/etc/meridian/tls/${file##*/}" <"$file"; done
  "$MERIDIAN" cert renew meridian-cluster/certs --finish >/dev/null
  gives 1 'h3: it has a newer CA' deploy up --dir copy
  gives 0 certs.old-1 deploy fetch --dir copy
  cmp {copy,meridian-cluster}/certs/node/ca.crt
  test -s copy/certs.old-1/ca.key
}

wipe_keeps_the_ca_and_the_description() {
  gives 0 'delete the data' deploy wipe --delete-data
  gives 0 'nothing to wipe' env MERIDIAN_BIN="$MERIDIAN" "$ROOT/deploy/cluster.sh" wipe --delete-data
  test -s meridian-cluster/certs/ca.key
  gives 1 'the target has backups of another cluster' deploy up
}

up_after_wipe_keeps_the_package() {
  gives 0 'delete the data' deploy wipe --delete-data
  gives 0 'healthy: 3' deploy up --hosts h1,h2,h3
  on h1 'grep -q "exec /run/meridian" /usr/local/bin/meridian'
  on h1 'grep -q override_rc /etc/needrestart/conf.d/meridian.conf'
}

each_host_gets_the_package_for_its_processor() {
  mkdir both
  for processor in x86_64 aarch64; do
    printf '#!/bin/sh\nexec /run/meridian "$@" # %s\n' $processor >release/meridian
    tar -czf both/meridian-1-$processor.tar.gz release
  done
  (cd both && sha256sum meridian-* >SHA256SUMS)
  for pair in h1:x86_64 h2:aarch64 h3:x86_64; do
    printf '#!/bin/sh\necho %s\n' "${pair#*:}" | on "${pair%:*}" 'install /dev/stdin /usr/bin/uname'
  done

  gives 1 'h2: its processor is aarch64' deploy roll --package both/meridian-1-x86_64.tar.gz
  gives 0 'healthy: 3' deploy roll --package both
  on h1 'grep -q x86_64 /usr/local/bin/meridian'
  on h2 'grep -q aarch64 /usr/local/bin/meridian'
  rm -r both
  gives 0 'nothing was changed' deploy up
  if grep 'keeps its old' said; then fail "a host seems to need a roll"; fi
}

# The systemd unit makes such a link's target read-only.
a_log_on_a_read_only_disk_names_the_setting() {
  mkdir -p linked disk
  mount -t tmpfs -o ro tmpfs disk
  ln -s "$PWD/disk" linked/log
  "$MERIDIAN" start --data linked --listen 127.0.0.1:7170 >linked.log 2>&1 &
  eventually gives 1 "ReadWritePaths=\"$PWD/linked\" \"$PWD/disk\"" "$MERIDIAN" init --replicas 1
  kill $!
}

prepare_lab
for number in 1 2 3; do boot $number; done
for step in a_firewall_between_later_hosts_is_found roll_cures_full_memory a_failed_setting_is_not_spread \
  backups_work_on_a_fresh_disk_and_keep_their_key an_older_folder_changes_nothing_until_it_fetches two_folders_cannot_work_at_once \
  no_node_is_drained_beside_a_full_disk a_retired_ca_does_not_come_back wipe_keeps_the_ca_and_the_description \
  up_after_wipe_keeps_the_package each_host_gets_the_package_for_its_processor a_log_on_a_read_only_disk_names_the_setting; do
  $step
  echo "$step: ok at $SECONDS s"
done
