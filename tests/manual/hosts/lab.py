"""Empty Debian hosts with a real sshd, on a network without a route to anything else.

A host is a set of namespaces over the files of ../machine.sh, or a virtual machine with its disk.
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
NET = "192.0.2"
NAMES = "127.0.0.1 localhost\n" + "".join(f"{NET}.{n} h{n}\n" for n in range(1, 21))

# Runs on each host at each start. /mnt has the files of the test.
BOOT = """
set -e
cp /mnt/hosts /etc/hosts
id admin || useradd -m -p '*' admin
echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
id guest || useradd -m -p '*' guest
hostname h{number}
ip link set lo up
for _ in $(seq 600); do ip link set eth0 address 02:00:00:00:00:{number:02} up && break; sleep 0.1; done
ip address add {net}.{number}/24 dev eth0
mkdir -p /run/sshd /run/systemd/system
if [ $$ = 1 ]; then
  cp /mnt/systemctl.sh /usr/local/sbin/systemctl
  printf '#!/bin/sh\\ntail /var/log/node\\n' | install /dev/stdin /usr/local/sbin/journalctl
  [ ! -L /etc/systemd/system/multi-user.target.wants/meridian.service ] || /usr/local/sbin/systemctl start meridian
fi
/usr/sbin/sshd -D -e -f /dev/null -h /mnt/host_key -o AuthorizedKeysFile=/mnt/user_key.pub &
wait
"""

# Runs in the new namespaces of a host, in its folder.
ENTER = """
set -e
mkdir -p upper work root
mount -t overlay overlay -o "lowerdir=$1,upperdir=upper,workdir=work" root
mount -t proc proc root/proc
mount -t tmpfs -o mode=755 tmpfs root/run
mount --bind files root/mnt
touch entered
exec chroot root bash /mnt/check
"""


def run(*words, **options):
    return subprocess.run(words, check=True, text=True, stdout=subprocess.PIPE, timeout=1800, **options).stdout


def wait_until(what, holds, seconds=1200):
    deadline = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < deadline, f"this did not happen: {what}"
        time.sleep(0.2)


def isolate():
    """Runs this program again in new namespaces, so that its processes, mounts and links end with it."""
    if "LAB_MACHINE" not in os.environ:
        os.environ["LAB_MACHINE"] = run(HERE.parent / "machine.sh").strip()
        os.execvp("unshare", ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", sys.executable, *sys.argv])
    assert os.getpid() == 1, "unset LAB_MACHINE"


def prepare(folder):
    """Makes the network, and the operator's ssh configuration, agent and known hosts."""
    (folder / "hosts").write_text(NAMES)
    run("mount", "--bind", folder / "hosts", "/etc/hosts")
    run("ip", "-batch", "-", input=f"link set lo up\nlink add lab up type bridge\naddress add {NET}.254/24 dev lab\n")
    run("ip", "link", "set", "lab", "address", "02:00:00:00:01:00")
    for key in ("host_key", "user_key"):
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key)
    run("ssh-agent", "-a", folder / "agent")
    os.environ["SSH_AUTH_SOCK"] = str(folder / "agent")
    run("ssh-add", "-q", folder / "user_key")
    (folder / "known").write_text(f"h*,{NET}.* {(folder / 'host_key.pub').read_text()}")
    (folder / "config").write_text(
        f"UserKnownHostsFile {folder}/known\nIdentityFile none\n"
        f"Host inner\n  HostName {NET}.5\n  User admin\n  ProxyJump h1\n"
        "Host stranger\n  HostName h3\n  HostKeyAlias stranger\n"
    )


class Host:
    def __init__(self, lab, number, virtual):
        self.lab, self.number, self.virtual = lab, number, virtual
        self.name = f"h{number}"
        self.folder = lab / self.name
        self.process = None

    def boot(self):
        files = self.folder / "files"
        files.mkdir(parents=True, exist_ok=True)
        for file in (self.lab / "hosts", self.lab / "host_key", self.lab / "user_key.pub", HERE / "systemctl.sh"):
            shutil.copy(file, files)
        (files / "check").write_text(BOOT.format(number=self.number, net=NET))
        machine = os.environ["LAB_MACHINE"]
        if self.virtual:
            run("mke2fs", "-q", "-t", "ext4", "-d", files, self.folder / "disk", "16M")
            run("ip", "tuntap", "add", self.name, "mode", "tap")
            self.spawn(
                *("qemu-system-x86_64", "-cpu", "max", "-m", "2048", "-display", "none", "-serial", "stdio", "-snapshot"),
                *("-nic", f"tap,ifname={self.name},script=no,downscript=no,model=virtio-net-pci"),
                *("-kernel", f"{machine}/kernel", "-initrd", f"{machine}/initrd"),
                *("-append", "root=/dev/vda rw quiet console=ttyS0 net.ifnames=0 systemd.default_timeout_start_sec=3600"),
                *("-drive", f"file={machine}/disk,format=raw,if=virtio", "-drive", "file=disk,format=raw,if=virtio"),
            )
        else:
            (self.folder / "entered").unlink(missing_ok=True)
            self.spawn("unshare", "--net", "--pid", "--mount", "--uts", "--kill-child", "sh", "-c", ENTER, "-", f"{machine}/root")
            wait_until(f"{self.name} has its namespaces", (self.folder / "entered").exists, 60)
            run("ip", "link", "add", self.name, "type", "veth", "peer", "name", "eth0", "netns", str(self.process.pid))
        run("ip", "link", "set", self.name, "master", "lab", "up")
        return self

    def spawn(self, *words):
        with (self.folder / "console").open("a") as log:
            self.process = subprocess.Popen(words, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def await_ssh(self):
        wait_until(f"{self.name} answers", lambda: self.holds("true"))

    def sh(self, command, **options):
        limits = ("-o", "BatchMode=yes", "-o", "ConnectTimeout=30", "-o", "ServerAliveInterval=20")
        return run("ssh", "-n", "-F", self.lab / "config", *limits, self.name, command, **options)

    def holds(self, command):
        try:
            self.sh(command, stderr=subprocess.DEVNULL)
        except subprocess.CalledProcessError:
            return False
        return True

    def power_off(self):
        if self.process:
            run("ip", "link", "delete", self.name)
            children = run("ps", "-o", "pid=", "--ppid", str(self.process.pid)).split() if not self.virtual else []
            self.process.kill()
            self.process.wait(60)
            # This program is process 1, so it inherits them. After their end, nothing writes to the folder.
            for child in children:
                os.waitpid(int(child), 0)
            self.process = None

    def destroy(self):
        self.power_off()
        shutil.rmtree(self.folder)
        return self
