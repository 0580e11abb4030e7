#!/usr/bin/env bash
# Installs the Debian machine of systemd.sh and hosts/run.py, unless it exists, and prints its folder.
#
# The folder is ~/.cache/meridian/machine ($XDG_CACHE_HOME), and needs 2 GiB. It has `disk`, `kernel` and `initrd` for a virtual
# machine, and the files of the disk in `root`. Needs root, debootstrap, e2fsprogs and a Debian system.
set -euo pipefail

CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/meridian/machine

say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }

DIR=$(mktemp -d)
trap 'rm -rf "$DIR"' EXIT

# The disk of the machine. It runs the script `check` of the second disk at each start, and writes its output to the console.
if [ ! -f "$CACHE/disk" ]; then
  say "installing Debian in $CACHE"
  mkdir -p "$CACHE"
  root=$DIR/root
  # shellcheck source=/dev/null
  debootstrap --variant=minbase --include=linux-image-cloud-amd64,systemd-sysv,udev,dbus,curl,libgcc-s1,openssh-server,sudo,iproute2 \
    "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$root" >"$DIR/log" || { tail "$DIR/log" >&2; die "debootstrap failed"; }
  echo n1 >"$root/etc/hostname"
  echo "127.0.0.1 localhost n1" >"$root/etc/hosts"
  printf '/dev/vda / ext4 defaults 0 1\n/dev/vdb /mnt ext4 ro,x-systemd.device-timeout=1h 0 0\n' >"$root/etc/fstab"
  cat >"$root/etc/systemd/system/check.service" <<END
[Unit]
After=multi-user.target
[Service]
ExecStart=/bin/bash /mnt/check
StandardOutput=tty
StandardError=tty
TTYPath=/dev/ttyS0
[Install]
WantedBy=graphical.target
END
  ln -s /dev/null "$root/etc/systemd/system/serial-getty@ttyS0.service"
  chroot "$root" systemctl --quiet enable check
  chroot "$root" systemctl --quiet disable ssh >&2
  cp "$root"/boot/vmlinuz-* "$CACHE/kernel"
  cp "$root"/boot/initrd.img-* "$CACHE/initrd"
  mke2fs -q -t ext4 -d "$root" "$DIR/disk" 3G >/dev/null
  rm -rf "$CACHE/root"
  mv "$root" "$CACHE/root"
  cp --sparse=always "$DIR/disk" "$CACHE/disk.new"
  mv "$CACHE/disk.new" "$CACHE/disk"
fi

printf '%s\n' "$CACHE"
