#!/usr/bin/env python3
"""Tries `deploy/cluster.sh` with hosts that have a real sshd. Ends with exit code 0 if everything worked.

    tests/manual/hosts/run.py --old MERIDIAN_0_8 [--package FILE] [SCENARIO...]

The program is $MERIDIAN_BIN, else target/release/meridian. Needs root, iproute2, OpenSSH's client, etcdctl, and the tools of
../machine.sh. The scenarios `speed` and `systemd` run only if they are named. `systemd` needs qemu-system-x86 and an idle core.
"""

import argparse
import contextlib
import json
import os
import shutil
import signal
import statistics
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import lab

ROOT = lab.HERE.parents[2]
BIN = os.path.abspath(os.environ.get("MERIDIAN_BIN", ROOT / "target/release/meridian"))
THREE = "up --hosts h1,admin@h2,h3 --package package"
PID = "systemctl show --value --property MainPID meridian"


@contextlib.contextmanager
def hosts(count, virtual=False):
    """Empty hosts. With `virtual`, the first one is a virtual machine."""
    made = [lab.Host(Path.cwd(), number + 1, virtual and number == 0).boot() for number in range(count)]
    try:
        for host in made:
            host.await_ssh()
        yield made
    except Exception:
        for host in made:
            for log in filter(Path.exists, (host.folder / "console", host.folder / "upper/var/log/node")):
                print(log, lab.run("tail", "-n", "8", log), sep="\n")
        raise
    finally:
        for host in made:
            host.destroy()
        shutil.rmtree("meridian-cluster", ignore_errors=True)


def begin(line):
    print(f"$ deploy/cluster.sh {line}")
    words = ["timeout", "1500", ROOT / "deploy/cluster.sh", *line.split(), "--ssh-config", "config"]
    return subprocess.Popen(words, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)


def script(line, *expected, code=0):
    """Runs the script, and checks its exit code and that it prints some texts."""
    process, began, said = begin(line), time.monotonic(), ""
    for text in process.stdout:
        print(f"  {time.monotonic() - began:5.1f} {text}", end="")
        said += text
    assert process.wait() == code, f"exit code {process.returncode}"
    assert all(text in said for text in expected), expected
    return said


def interrupt(line, step, delay=0.05):
    """Kills the script and its ssh processes shortly after it has announced a step."""
    process = begin(line)
    assert any(step in text for text in process.stdout), f"there was no step {step}"
    time.sleep(delay)
    os.killpg(process.pid, signal.SIGKILL)
    process.communicate()
    print(f"  killed {delay} s after: {step}")


def meridian(line):
    return lab.run(BIN, "--endpoints", "h1:7170,h2:7170,h3:7170", "--tls", "meridian-cluster/certs/node", *line.split())


def nodes():
    listed = map(json.loads, meridian("node list -o json").splitlines())
    return [node for node in listed if node["standing"] not in ("removed", "gone")]


def check(count):
    """Checks that there is one encrypted cluster with this many active nodes, and with the row `hello`."""
    lab.wait_until("all are active", lambda: [(n["alive"], n["standing"]) for n in nodes()] == [(True, "active")] * count, 30)
    assert json.loads(meridian("cluster status -o json"))["requires_tls"]
    assert meridian("kv get hello -o plain").strip() == "world"


def form(line=THREE, count=3):
    script(line, f"healthy: {count} node", "export MERIDIAN_ENDPOINTS=h1:7170")
    meridian("kv put hello world")
    check(count)


def fingerprint(machines):
    files = "find /etc /usr/local /var/lib -path /var/lib/meridian -prune -o -type f -printf '%p %C@\\n' | sort | sha256sum"
    return [host.sh(f"{files}; {PID}") for host in machines]


@contextlib.contextmanager
def load():
    """Four writers without retries of their own. Each write must succeed, and count exactly once."""
    stop, deadline = threading.Event(), time.monotonic() + 1200

    def write(key):
        count = 0
        while not stop.wait(0.02):
            count += 1
            assert int(meridian(f"kv incr {key} -o plain")) == count and time.monotonic() < deadline
        return count

    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write, f"{letter}{time.time_ns()}") for letter in "ahpx"]
        try:
            yield
        finally:
            stop.set()
        counts = [writer.result() for writer in writers]
    assert all(counts)
    print(f"{sum(counts)} writes, none failed")


def checks():
    with hosts(3) as (h1, h2, h3):
        before = fingerprint([h1, h2, h3])
        script(f"{THREE} --dry-run", "then form an encrypted cluster")
        assert not Path("meridian-cluster").exists()
        script("up --hosts h1,guest@h2,stranger,h9", "sudo without a password", "check the key of the host", "h9: ssh:", code=1)
        script(f"up --hosts h1,h2,{lab.NET}.2", "same machine as h2", code=1)
        script("up --hosts h1,h2", "--replicas 2", code=1)
        Path("arm").write_bytes(b"\x7fELF" + bytes(14) + b"\xb7\0")
        script("up --hosts h1,h2,h3 --package arm", "package is for aarch64", code=1)
        assert fingerprint([h1, h2, h3]) == before
        Path("half").write_bytes(Path("package").read_bytes()[:100_000])
        script("up --hosts h1,h2,h3 --package half", "no node was changed", code=1)
        h1.sh("/usr/sbin/sshd -p 7170; sed -i /h3/d /etc/hosts")
        h2.sh("mkdir /var/lib/meridian; mount -t tmpfs -o size=50m tmpfs /var/lib/meridian")
        h2.sh("echo 'MemAvailable: 10240 kB' >/run/memory; mount --bind /run/memory /proc/meminfo")
        h3.sh("""printf '#!/bin/sh\\n/bin/date -d 1hour "$@"' | install /dev/stdin /usr/local/bin/date""")
        script(THREE, "h1: port 7170", "h1: it cannot look up h3", "h2: its disk", "h2: its memory", "h3: its clock", code=1)
    with hosts(3) as (h1, _, h3):
        h3.sh(f"ip route add prohibit {lab.NET}.1")
        script(THREE, "check the firewall", code=1)
        script(f"{THREE} --dir other", "certificates of another cluster", code=1)
        h3.sh(f"ip route delete prohibit {lab.NET}.1")
        # A wrapper around the installed program lets the first `init` fail, as on a slow host.
        h1.sh("P=$(command -v meridian); cp $P /usr/bin/real; rm -f /usr/local/bin/meridian")
        fail_once = '[[ $* == *init* ]] && mkdir /run/once && echo "error: UNREACHABLE: slow" && exit 5; exec real "$@"'
        h1.sh(f"printf '#!/bin/bash\\n%s' '{fail_once}' | install /dev/stdin /usr/local/bin/meridian")
        h1.sh('sed -i "s/ .*/ $(stat -c %s-%Y /usr/local/bin/meridian)/" /usr/local/lib/meridian-deploy/installed')
        form()
        assert h1.holds("test -e /run/once")


def three():
    with hosts(4) as machines:
        h1, _, _, h4 = machines
        form()
        before = fingerprint(machines)
        script(THREE, "nothing was changed")
        for line in ("roll", "down", "wipe", "kill h1"):
            script(f"{line} --dry-run")
        script("wipe", "--delete-data", code=2)
        script("remove h3 --dry-run", "would refuse", code=1)
        script("remove h3 --delete-data", "NODE_NEEDED", code=1)
        script("replace h3", "nothing to replace")
        assert fingerprint(machines) == before
        secret = Path("meridian-cluster/certs/ca.key").read_bytes().splitlines()[2]
        assert not any(secret in file.read_bytes() for file in Path().glob("h?/upper/**/*") if not file.is_symlink() and file.is_file())
        script("kill h2")
        script("status", "stopped")
        script("start h2")
        script("up --hosts h1,h2,h3,h4 --etcd-port 2379 --package package", "healthy: 4", "until `roll`")
        assert h1.sh(PID) in before[0] and not h1.holds(": </dev/tcp/h1/2379")
        script("roll --package package --set zone=west")
        assert {node["zone"] for node in nodes()} == {"west"}
        assert h1.holds(": </dev/tcp/h1/2379")
        meridian("cert renew meridian-cluster/certs --keep-ca")
        script("up", "h1: write tls.crt, tls.key", "h4: write tls.crt, tls.key")
        script("remove h4")
        assert h4.holds("test -e /var/lib/meridian/identity.json -a ! -e /etc/meridian/tls/tls.key") and h4.sh(PID) == "0\n"
        script("up", "nothing was changed")
        script("up --hosts h1,h2,h3,h4", "removed from the cluster for good", "--delete-data", code=1)
        check(3)
        script("wipe --delete-data")
        assert not any(host.sh("ls /var/lib/meridian") for host in machines)
        form("up --hosts h1 --replicas 1 --package package", 1)
        script("down")
        script("roll --set log.level=warn --package package")
        check(1)


def describe(names):
    """Writes a file with zones and backups, as Windows saves it."""
    Path("backup.key").write_text(os.urandom(32).hex())
    text = 'etcd_port = 2379\n[backup]\ntarget = "/srv/my $backups"\nfollow = true\nkey_file = "backup.key"\n'
    text += "".join(f'[[hosts]]\nssh = "{name}"\nzone = "$(id);{at % 3}\'"\n' for at, name in enumerate(names))
    Path("file.toml").write_text(text, encoding="utf-8-sig", newline="\r\n")


def five():
    with hosts(5) as (h1, _, _, h4, h5):
        describe(["h1", "h2", "h3", "h4", "inner"])
        form("up --file file.toml --package package", 5)
        assert {node["zone"] for node in nodes()} == {f"$(id);{at}'" for at in range(3)}
        script("up --file file.toml", "nothing was changed")
        script("status", f"{lab.NET}.5:7170")
        script("remove h1", "makes the backups", code=1)
        timer = "test -L /etc/systemd/system/timers.target.wants/meridian-backup.timer"
        assert h1.holds(timer) and not h4.holds(timer)
        script("up --backup off")
        assert not h1.holds(timer)
        with load():
            interrupt("remove h4 --delete-data", "move the replicas")
            script("remove h4 --delete-data")
        assert not h4.sh("ls /var/lib/meridian")
        meridian(f"node decommission {lab.NET}.5:7170")
        script("up", "healthy: 3")
        assert h5.sh(PID) == "0\n"
        check(3)


def interrupted():
    for count, delay in ((3, 0), (5, 0.1)):
        line = f"up --hosts {','.join(f'h{n + 1}' for n in range(count))} --package package --backup /srv/backups"
        for step in ("checking", "upload", "install", "write", "start the node", "form the cluster", ": ready", "schedule"):
            with hosts(count):
                interrupt(line, step, delay)
                form(line, count)
                script(line, "nothing was changed")


def down():
    with hosts(4) as (h1, h2, h3, h4):
        form()
        h3.power_off()
        script("status", "unreachable", "NOT healthy")
        script("roll", "nothing was changed", code=1)
        script("down", "left out", code=1)
        script(THREE, "h1: ready", "left out", code=1)
        h3.boot().await_ssh()
        script("down")
        script(f"{THREE} --dir other", "another cluster", code=1)
        # The cluster is down, and the only host that answers has lost its disk.
        h2.power_off()
        h3.power_off()
        h1.destroy().boot().await_ssh()
        for line in (THREE, "replace h1"):
            script(line, "a second cluster would hide it", code=1)
        script(f"{THREE} --dir other", "nothing was changed", code=1)
        assert not h1.holds("test -e /etc/meridian")
        h2.boot().await_ssh()
        h3.boot().await_ssh()
        script(THREE, "`replace h1`", code=1)
        script("replace h1 --dry-run", "would give up")
        interrupt("replace h1", "upload")
        script("replace h1", "healthy: 3")
        check(3)
        # Another machine takes the place of one that never comes back.
        h3.power_off()
        script("up --hosts h1,h2,h3,h4", "h4: ready", code=1)
        script("remove h3", "cannot be cleaned up")
        script("up", "healthy: 3", "nothing was changed")
        # The certificates are enough to take over a cluster, also one with settings that were written by hand.
        Path("meridian-cluster/hosts.json").unlink()
        h4.sh("sed -i 1d /etc/meridian/node.toml")
        script("up --hosts h1,h2,h4 --package package", "written by hand", code=1)
        h4.sh("mv /etc/meridian/node.toml /root")
        script("up --hosts h1,h2,h4 --package package", "healthy: 3")
        check(3)


def disaster():
    def etcd(line):
        user = ["--cacert", "meridian-cluster/certs/node/ca.crt", "--user", f"tenant:{token}"]
        return json.loads(lab.run("etcdctl", "--endpoints", "https://h2:2379", "-w", "json", *user, *line.split()))

    with hosts(3) as (h1, h2, h3):
        form(f"{THREE} --etcd-port 2379")
        meridian("user add shop --write default --save shop.token --overwrite")
        meridian("keyspace create _etcd.tenant")
        token = meridian("user add tenant --etcd-store tenant").strip()
        etcd("put key value")
        before = etcd("get key")
        # Two hosts are lost. One comes back empty, and the other with its old data.
        h2.destroy().boot().await_ssh()
        h3.power_off()
        script("replace h2", code=1)
        recover = "meridian --tls /etc/meridian/tls cluster recover --accept-data-loss"
        lab.wait_until("the cluster recovers", lambda: h1.holds(recover), 60)
        h3.boot().await_ssh()
        script("remove h3 --delete-data")
        script(THREE, "healthy: 3")
        check(3)
        after = etcd("get key")
        assert after["kvs"] == before["kvs"] and after["header"]["revision"] > 1_000_000_000
        # All disks are lost. With the old CA, the tokens of a backup still work.
        meridian("backup create rescued --users")
        for host in (h1, h2, h3):
            host.destroy().boot().await_ssh()
        script(THREE, "a second cluster would hide it", code=1)
        script("wipe --delete-data")
        script(f"{THREE} --etcd-port 2379", "healthy: 3")
        meridian("backup restore rescued --users")
        assert etcd("get key")["kvs"] == before["kvs"]
        assert "world" in lab.run(BIN, "--endpoints", "h2:7170", "--token-file", "shop.token", "kv", "get", "hello")


def upgrade():
    def await_release(is_old):
        lab.wait_until("all run the release", lambda: all(n["release"].startswith("0.8") == is_old for n in nodes()), 30)

    for count in (3, 5):
        with hosts(count) as machines:
            form(f"up --hosts {','.join(host.name for host in machines)} --package old", count)
            with load():
                script("roll --package package --set threads=1")
                await_release(False)
                script("roll --package old --set threads=")
                await_release(True)
                # No host has this address, so the first node cannot start.
                said = script(f"roll --package package --set http={lab.NET}.254:7270", "the node has ended", code=1)
                assert "h2: drain" not in said
                script("roll --package old --set http=")
                for step in ("upload", "h1: drain", "h1: install", "h2: restart", "h3: ready"):
                    interrupt("roll --package package", step)
                assert "h1: " not in script("roll --package package")
                await_release(False)
            check(count)


def speed():
    def clocks():
        """Seconds of wall time, of CPU time of the command with its ssh processes, and of CPU time of this machine."""
        user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
        own, busy = os.times(), user + nice + system + irq + softirq
        return time.monotonic(), own.children_user + own.children_system, busy / os.sysconf("SC_CLK_TCK")

    rounds = {3: [], 20: []}
    for count in list(rounds) * 3:
        with hosts(count) as machines:
            began = clocks()
            script(f"up --hosts {','.join(host.name for host in machines)} --package package", f"healthy: {count}")
            rounds[count].append([end - start for start, end in zip(began, clocks(), strict=True)])
    for count, figures in rounds.items():
        wall, own, total = map(statistics.median, zip(*figures, strict=True))
        print(f"{count} hosts, medians: {wall:.1f} s; CPU time of the command {own:.1f} s, of a host {(total - own) / count:.1f} s")


def systemd():
    with hosts(3, virtual=True) as (h1, _, _):
        describe(["admin@h1", "h2", "h3"])
        form("up --file file.toml --package old")
        script("up --file file.toml", "nothing was changed")
        h1.sh("systemctl start meridian-backup && systemctl start meridian-backup-verify")
        script("roll --package package")
        meridian("cluster upgrade")
        h1.sh("systemctl start meridian-backup && systemctl start meridian-backup-verify")
        assert h1.holds("systemctl is-active meridian-backup.timer")
        lab.wait_until("follow runs", lambda: h1.holds("systemctl is-active meridian-backup-follow"))
        listed = h1.sh("meridian backup list '/srv/my $backups' -o json")
        assert '"encrypted":true' in listed and '"encrypted":false' not in listed, listed
        script(f"roll --package package --set http={lab.NET}.254:7270", "the node has ended", code=1)
        script("roll --package package --set http=")
        script("kill h1")
        time.sleep(5)  # longer than RestartSec
        assert h1.sh(PID) == "0\n"
        script("start h1")
        h1.holds("touch /run/before && systemctl reboot")
        lab.wait_until("h1 has restarted", lambda: h1.holds("test ! -e /run/before"))
        script("up", "nothing was changed")
        check(3)
        script("wipe --delete-data")
        assert not h1.holds("systemctl is-active meridian meridian-backup.timer meridian-backup-follow")
        assert h1.sh("ls /srv/*") and not h1.sh("ls /var/lib/meridian")


def main():
    usual = {test.__name__: test for test in (checks, three, five, interrupted, down, disaster, upgrade)}
    known = usual | {"speed": speed, "systemd": systemd}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--package", type=os.path.abspath, default=BIN, help="binary, archive or Debian package to install")
    parser.add_argument("--old", type=os.path.abspath, help="the program of release 0.8, see ../released.sh")
    parser.add_argument("scenarios", nargs="*", default=list(usual), help=", ".join(known))
    args = parser.parse_args()
    if not set(args.scenarios) <= set(known):
        parser.error(f"the scenarios are: {', '.join(known)}")
    if not args.old and {"upgrade", "systemd"} & set(args.scenarios):
        parser.error("upgrade and systemd need --old")
    os.environ.update(MERIDIAN_BIN=BIN, PYTHONUNBUFFERED="1")
    lab.isolate()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for name, file in (("package", args.package), ("old", args.old)):
            if file:
                Path(name).symlink_to(file)
        lab.prepare(Path(folder))
        for name in args.scenarios:
            print(f"== {name}")
            known[name]()
    print("everything worked")


if __name__ == "__main__":
    main()
