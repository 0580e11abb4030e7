#!/usr/bin/env bash
# Tries the Debian package with a real systemd, in a virtual machine without a network.
#
#   tests/manual/systemd.sh target/packages/meridian_*.deb
#
# Follows docs/operate/deploy.md with one node, which has certificates. Then the script kills, stops and restarts the node, renews its
# certificates, upgrades, removes and installs the package, and restarts the machine. After each step, a row must still be there.
# Prints the console of the machine, and ends with exit code 0 if everything worked.
#
# Needs root, debootstrap, e2fsprogs, a Debian system and qemu-system-x86. The first call installs the machine's disk with
# machine.sh. The processor is emulated, so one call takes 10 minutes or more.
set -euo pipefail

readonly SECONDS_MAX=3600 # longest run of the machine

say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }
[ $# = 1 ] && [ -f "$1" ] || { sed -n '4s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
[ "$(id -u)" = 0 ] || die "debootstrap needs root"
for tool in debootstrap qemu-system-x86_64 mke2fs dpkg-deb; do
  hash "$tool" 2>/dev/null || die "$tool is missing; on Debian: apt-get install debootstrap qemu-system-x86 e2fsprogs"
done

DIR=$(mktemp -d)
trap 'rm -rf "$DIR"' EXIT

CACHE=$("$(dirname "${BASH_SOURCE[0]}")/machine.sh")

# The second disk has the package, the same package with a higher version, and the script.
mkdir "$DIR/files"
cp "$1" "$DIR/files/old.deb"
dpkg-deb -R "$1" "$DIR/new"
sed -i 's/^Version: .*/&.1/' "$DIR/new/DEBIAN/control"
dpkg-deb -Zgzip --build "$DIR/new" "$DIR/files/new.deb" >/dev/null
cat >"$DIR/files/check" <<'END'
set -eEuo pipefail
cd /root
# The emulated processor is slow, so requests get much time.
export HOME=/root MERIDIAN_ENDPOINTS=n1:7170 MERIDIAN_TLS_DIR=certs/node MERIDIAN_DEADLINE=60s SYSTEMD_COLORS=0
trap 'systemctl poweroff' EXIT
trap 'echo "FAILED in line $LINENO: $BASH_COMMAND"; journalctl --no-pager -n 40 -u meridian' ERR

step() { printf '\n== %s (%s)\n' "$*" "$(date +%T)"; }
wait_until() { # COMMAND…
  for _ in $(seq 100); do "$@" >/dev/null 2>&1 && return; sleep 1; done
  echo "this did not happen: $*" && "$@"
}
property() { systemctl show --value --property "$1" meridian; }
row_is_there() { [ "$(env -u MERIDIAN_TLS_DIR meridian kv get hello --token-file shop.token -o plain)" = world ]; }
works() {
  wait_until curl --fail --silent http://127.0.0.1:7270/readyz
  wait_until row_is_there
  echo "the node is ready and has its row"
}

if [ -e restarted ]; then
  step "after a restart of the machine"
  works
  echo "everything worked"
  exit
fi

step "install the package"
dpkg -i /mnt/old.deb
[ -z "$(systemd-analyze verify meridian.service 2>&1 | tee /dev/stderr)" ]
systemd-analyze security --no-pager meridian.service | tail -n 1

step "a start without settings fails, and one with wrong settings is not repeated"
if systemctl start meridian; then false; fi
echo 'listen = "here"' >/etc/meridian/node.toml
systemctl start meridian
wait_until systemctl is-failed meridian
[ "$(property ExecMainStatus) $(property NRestarts)" = "2 0" ]

step "set up a cluster"
meridian cert new certs n1
install -g meridian -m 0640 certs/node/* /etc/meridian/tls
cat >/etc/meridian/node.toml <<SETTINGS
listen = "0.0.0.0:7170"
advertise = "$(hostname):7170"
join = ["n1:7170"]
SETTINGS
mkdir /etc/systemd/system/meridian.service.d
printf '[Service]\nMemoryMax=1000M\n' >/etc/systemd/system/meridian.service.d/override.conf
systemctl daemon-reload
systemctl enable --now meridian
wait_until curl --fail --silent http://127.0.0.1:7270/livez
meridian init --replicas 1
meridian user add shop --write default --save shop.token
env -u MERIDIAN_TLS_DIR meridian kv put hello world --token-file shop.token
works
meridian cluster status
systemctl status --no-pager --full meridian
curl --silent http://127.0.0.1:7270/metrics | grep -F 'limit{budget="memory"} 838860800' # 80 % of MemoryMax

step "systemd starts a node again that was killed"
pid=$(property MainPID)
kill -9 "$pid"
was_started() { [ "$(property NRestarts)" = 1 ] && [ "$(property MainPID)" != "$pid" ]; }
wait_until was_started
works

step "a node ends by itself after SIGTERM, before systemd kills it"
time systemctl stop meridian
[ "$(property Result) $(property ExecMainCode) $(property ExecMainStatus)" = "success 1 0" ]
systemctl start meridian
works

step "the node uses new certificates without a restart"
pid=$(property MainPID)
meridian cert renew certs
for folder in 1-trust-both 2-new-certificate 3-trust-new; do
  since=$(date +%s)
  cp "certs/renewal/$folder"/* /etc/meridian/tls
  uses_them() { journalctl --since "@$since" -u meridian | grep "use the new TLS files"; }
  wait_until uses_them
done
meridian cert renew certs --finish
meridian user token shop --save shop.token --overwrite # the old token names the old CA
works
[ "$(property MainPID)" = "$pid" ]

step "a newer package does not restart the node"
dpkg -i /mnt/new.deb
[ "$(property MainPID)" = "$pid" ]
systemctl restart meridian
works

step "remove the package, and install it again"
dpkg -r meridian
[ "$(property LoadState) $(property ActiveState)" = "not-found inactive" ]
dpkg -i /mnt/new.deb
systemctl enable --now meridian
works

step "restart the machine"
touch restarted
trap - EXIT
systemctl reboot
sleep infinity
END
mke2fs -q -t ext4 -d "$DIR/files" "$DIR/disk" 256M >/dev/null

# `snapshot` keeps what the machine writes in a temporary file, also when it restarts, so the disk can be used again.
timeout --foreground "$SECONDS_MAX" nice -n 19 qemu-system-x86_64 -accel tcg,thread=multi -cpu max -smp 2 -m 2048 -nic none \
  -display none -monitor none -serial stdio -snapshot -kernel "$CACHE/kernel" -initrd "$CACHE/initrd" \
  -append "root=/dev/vda rw quiet console=ttyS0 systemd.default_timeout_start_sec=3600" -drive "file=$CACHE/disk,format=raw,if=virtio" \
  -drive "file=$DIR/disk,format=raw,if=virtio" </dev/null | tee "$DIR/console" || true
grep -q '^everything worked' "$DIR/console" || die "a step failed, see above"
