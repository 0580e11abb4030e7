# shellcheck shell=bash
# Hosts with a real sshd, on a network without a route to anything else. The caller runs in namespaces of its own, and sets ROOT,
# MERIDIAN and LAB. A host sees the files of this machine through an overlay in memory, and cannot change them.
NET=192.0.2
PATIENCE=120

fail() {
  echo "FAILED: $*"
  tail -n 8 "$LAB"/h?/console "$LAB"/h?/upper/var/log/node | cut -c 1-240
  exit 1
}

eventually() { # COMMAND…
  local end=$((SECONDS + PATIENCE))
  until "$@" >"$LAB/seen" 2>&1; do
    [ $SECONDS -lt $end ] || fail "not after $PATIENCE s: $*: $(<"$LAB/seen")"
    sleep 0.2
  done
}

on() { ssh -T -F "$LAB/config" -o BatchMode=yes "$@"; } # HOST COMMAND

prepare_lab() {
  mount -t tmpfs -o mode=755 tmpfs "$LAB"
  cd "$LAB" || exit
  printf '%s\n' '127.0.0.1 localhost' "$NET.1 h1" "$NET.2 h2" "$NET.3 h3" >hosts
  mount --bind hosts /etc/hosts
  ip link set lo up
  ip link add lab address 02:00:00:00:01:00 up type bridge
  ip address add $NET.254/24 dev lab
  ssh-keygen -q -t ed25519 -N '' -f host_key
  ssh-keygen -q -t ed25519 -N '' -f user_key
  echo "* $(<host_key.pub)" >known
  printf '%s\n' "UserKnownHostsFile $LAB/known" "IdentityFile $LAB/user_key" 'IdentityAgent none' 'KexAlgorithms curve25519-sha256' >config
  # The package only calls the program, which is too large to upload in each run.
  install "$MERIDIAN" program
  printf '#!/bin/sh\nexec /run/meridian "$@"\n' | install -D /dev/stdin release/meridian
  tar -czf package.tar.gz release
}

# Runs as the first process of a host, in its folder.
run_host() { # NUMBER
  local folder
  mkdir upper work root
  mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root
  mount -t proc proc root/proc
  for folder in run dev root home tmp mnt; do mount -t tmpfs -o mode=755 tmpfs root/$folder; done
  for folder in null zero urandom; do
    touch root/dev/$folder
    mount --bind /dev/$folder root/dev/$folder
  done
  cp -a /dev/{fd,stdin,stdout,stderr} root/dev
  cp --remove-destination ../hosts root/etc/hosts
  cp ../host_key ../user_key.pub root/run
  touch root/run/meridian
  mount --bind ../program root/run/meridian
  install "$ROOT/tests/manual/hosts/systemctl.sh" root/usr/local/sbin/systemctl
  printf '#!/bin/sh\ntail -n 5 /var/log/node\n' | install /dev/stdin root/usr/local/sbin/journalctl
  mkdir -p root/run/sshd root/run/systemd/system root/etc/systemd/system
  hostname "h$1"
  touch entered
  eventually ip link set eth0 up
  ip link set lo up
  ip address add "$NET.$1/24" dev eth0
  # The shell stays, to collect the nodes that end. Hardened hosts export TMOUT.
  exec chroot root env -i PATH=/usr/sbin:/usr/bin bash -c 'usermod -p "*" root
    /usr/sbin/sshd -D -e -f /dev/null -h /run/host_key -o AuthorizedKeysFile=/run/user_key.pub -o SetEnv=TMOUT=1 & wait'
}

boot() { # NUMBER
  mkdir "h$1"
  # shellcheck disable=SC2016 # the inner shell expands them
  env -C "h$1" unshare --net --pid --mount --uts --kill-child bash -ec '. "$ROOT/tests/hosts/lab.sh"; run_host "$1"' - "$1" >"h$1/console" 2>&1 &
  eventually test -e "h$1/entered"
  ip link add "h$1" type veth peer name eth0 netns $!
  ip link set "h$1" master lab up
  eventually on "h$1" true
}
