"""A small virtual machine with Debian's kernel and busybox, whose shell takes commands from the host."""

import hashlib
import lzma
import os
import re
import shutil
import socket
import subprocess
import threading
from pathlib import Path

from disk import Disk

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "meridian/guest"
MKFS = {
    "ext4": ["mke2fs", "-q", "-t", "ext4", "-T", "default", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0"],
    "xfs": ["mkfs.xfs", "-q"],
    "btrfs": ["mkfs.btrfs", "-q"],
}
MODULES = ["virtio_pci", "virtio_blk", "virtio_console", "virtio_net", "crc32c_generic", *MKFS]
# With less than 1 GiB of free space, a node would not free its files in steps.
IMAGE_BYTES = 3 << 30
COMMAND_SECONDS = 600

INIT = f"""#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
modprobe -a {" ".join(MODULES)}
ip link set lo up; ip address add 10.0.2.15/24 dev eth0; ip link set eth0 up
mount -t ext4 -o ro /dev/vda /opt; ln -s /opt/meridian /bin/meridian
until [ -e /dev/vport*p1 ]; do sleep 0.1; done
exec 3<>$(echo /dev/vport*p1)
echo @@0 >&3
while read -r line <&3; do eval "$line" </dev/null >&3 2>&3 3>&-; echo "@@$?" >&3; done
"""


class Unreadable(Exception):
    """The kernel cannot mount or read a file system."""


def output(*words, **options):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, **options).stdout


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def unpacked_packages():
    """The folder with the files of the kernel and of busybox. Nothing is installed."""
    unpacked = CACHE / "packages"
    if unpacked.exists():
        return unpacked

    partial = CACHE / "partial"
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    kernel = re.search(r"linux-image-\d\S+", output("apt-cache", "depends", "linux-image-amd64", text=True))[0]
    output("apt-get", "-qq", "download", kernel, "busybox-static", cwd=partial)
    for package in list(partial.glob("*.deb")):
        output("dpkg-deb", "-x", package, partial)
        package.unlink()

    # An emulated processor would need several seconds to unpack the kernel.
    packed = next(partial.glob("boot/vmlinuz-*")).read_bytes()
    (partial / "vmlinux").write_bytes(lzma.LZMADecompressor().decompress(packed[packed.index(b"\xfd7zXZ\0") :]))
    return partial.rename(unpacked)


def copy_modules(packages, root):
    """Copies the kernel's modules that the guest loads, and those that they need."""
    source = next(packages.glob("**/lib/modules/*"))
    target = root / "lib/modules" / source.name
    target.mkdir(parents=True)
    files = {path.name.split(".")[0].replace("-", "_"): path for path in source.glob("**/*.ko*")}

    wanted = list(MODULES)
    for name in wanted:
        # A module without a file is built into the kernel.
        if path := files.get(name):
            module = lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
            (target / f"{name}.ko").write_bytes(module)
            needed = re.search(rb"\0depends=([^\0]*)", module)[1].decode().replace("-", "_").split(",")
            wanted += [other for other in needed if other not in wanted]
    output(root / "bin/busybox", "depmod", "-b", root, source.name)


def initramfs(work):
    sources = hashlib.sha256(INIT.encode() + (HERE / "copy_out.c").read_bytes()).hexdigest()
    path = CACHE / f"initrd-{sources[:12]}"
    if path.exists():
        return path

    packages = unpacked_packages()
    root = work / "root"
    for folder in ["bin", "dev", "proc", "sys", "tmp", "opt", "mnt"]:
        (root / folder).mkdir(parents=True)
    shutil.copy(next(packages.glob("**/bin/busybox")), root / "bin")
    output("gcc", "-O1", "-Wall", "-Werror", "-static", "-o", root / "bin/copy_out", HERE / "copy_out.c")
    copy_modules(packages, root)
    (root / "lib64").symlink_to("opt/lib64")
    (root / "lib/x86_64-linux-gnu").symlink_to("../opt/lib/x86_64-linux-gnu")
    (root / "init").write_text(INIT)
    (root / "init").chmod(0o755)

    archive = output("cpio", "--quiet", "-o", "-H", "newc", "-R", "0:0", input=output("find", ".", cwd=root), cwd=root)
    path.with_suffix(".partial").write_bytes(archive)
    return path.with_suffix(".partial").rename(path)


def make_program_image(program, work):
    """Puts the program and its libraries on the first disk of all guests."""
    folder = work / "program"
    folder.mkdir()
    shutil.copy(program, folder / "meridian")
    for library in re.findall(r"(/\S+) \(", subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout):
        output("cp", "-L", "--parents", library, folder)
    size = f"{(program.stat().st_size >> 20) + 64}M"
    output("mke2fs", "-q", "-t", "ext4", "-O", "^has_journal", "-b", "4096", "-d", folder, work / "program.img", size)


def make_image(kind, work):
    path = work / f"{kind}.img"
    with path.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    output(*MKFS[kind], path)
    return path


class Guest:
    """Its disks, each a `Disk` or an image, are /dev/vdb and so on. The host's `port` on loopback leads to the same one in it."""

    def __init__(self, work, disks, port=None):
        self.lock = threading.Lock()
        self.console = work / "console.log"
        control = work / "control.socket"
        control.unlink(missing_ok=True)
        initrd = initramfs(work)

        # With `icount`, the guest's clock follows its instructions. So a busy host fires no timeouts in it.
        words = ["qemu-system-x86_64", "-accel", "tcg,tb-size=256", "-icount", "shift=1", "-cpu", "qemu64", "-m", "640"]
        words += ["-nodefaults", "-display", "none", "-no-reboot", "-serial", f"file:{self.console}"]
        words += ["-kernel", unpacked_packages() / "vmlinux", "-initrd", initrd]
        words += ["-append", "console=ttyS0 loglevel=3 panic=-1 mitigations=off cryptomgr.notests nosoftlockup no_timer_check tsc=reliable init_on_alloc=0"]
        forward = f",hostfwd=tcp:127.0.0.1:{port}-:{port}" if port else ""
        words += ["-netdev", f"user,id=net,restrict=on,ipv6=off{forward}", "-device", "virtio-net-pci,netdev=net,romfile="]
        words += ["-chardev", f"socket,id=control,path={control}", "-device", "virtio-serial-pci", "-device", "virtserialport,chardev=control"]
        for number, disk in enumerate([work / "program.img", *disks]):
            file = f"nbd+unix:///?socket={disk.path}" if isinstance(disk, Disk) else f"{disk},cache=unsafe"
            words += ["-drive", f"file={file},format=raw,if=none,id=d{number},readonly={'off' if number else 'on'}"]
            words += ["-device", f"virtio-blk-pci,drive=d{number},discard=off,write-zeroes=off"]

        with socket.create_server(str(control), family=socket.AF_UNIX) as listener:
            listener.settimeout(COMMAND_SECONDS)
            self.qemu = subprocess.Popen(words, stdin=subprocess.DEVNULL)
            try:
                self.link = listener.accept()[0]
                self.link.settimeout(COMMAND_SECONDS)
                self.lines = self.link.makefile("r", errors="replace")
                self.read_answer()
            except BaseException:
                self.close()
                raise

    def close(self):
        """Cuts the power."""
        self.qemu.kill()
        self.qemu.wait()

    def read_answer(self):
        text = ""
        while not (end := re.search(r"@@(\d+)\n$", line := self.lines.readline())):
            assert line, f"the guest has ended: {self.console.read_text()[-2000:]}"
            text += line
        return int(end[1]), text + line[: end.start()]

    def run(self, line):
        """The exit code and the output of one line for the guest's shell."""
        with self.lock:
            self.link.sendall(line.encode() + b"\n")
            return self.read_answer()

    def must(self, line):
        code, text = self.run(line)
        assert code == 0, (line, text)
        return text

    def copy_out(self, kind, out, folder):
        """Mounts /dev/vdb, and copies its files to a folder of the host. `out` is the image of /dev/vdc."""
        code, listing = self.run(f"copy_out /dev/vdb {kind} /dev/vdc")
        if code:
            raise Unreadable(listing[-300:])

        with out.open("rb") as copies:
            for line in listing.splitlines():
                size, offset, path = line.split(" ", 2)
                target = folder / path.lstrip("/")
                if size == "-1":
                    target.mkdir(0o700)
                    continue

                with target.open("wb") as file:
                    if offset != "-1":
                        file.write(os.pread(copies.fileno(), int(size), int(offset)))
                    file.truncate(int(size))
