#!/usr/bin/env python3
"""Measures Meridian with slow links and slow disks, beside etcd and plain TCP, in the bed of tests/networks.

Needs what that bed needs, and Go for etcd's client. Each row gets a new cluster of three nodes with default settings.
Only the row `snapshot` shortens the logs. No store syncs the real disk.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests/networks"))

from bed import HANGS, Bed, Failure, eventually, finish, host, kill
from cluster import SHORT_LOG, Cluster, Load, Setup, names_disk
from relay import Shape

ETCD_CLIENT = ROOT / "target/etcd-calls"
ETCD_PORT = 2379
CLIENT_SITE = 4
LARGE_BYTES = 256 << 10
FAR = Shape(rtt_ms=70)
ROW_BYTES = 1_000
RECOVERY_S_MAX = 10


class Meridian(Cluster):
    def can_write_soon(self, site: int) -> bool:
        return self.works(site, "kv put k v --deadline 1s")

    def transfer(self, site: int, kind: str, rows: int) -> float:
        """Loads, scans or backs up all rows. Returns the seconds."""
        line = {"load": "kv load", "scan": "kv scan -o plain", "backup": "backup create"}[kind]
        paths = []
        if kind == "load":
            paths = [self.rows(rows, ROW_BYTES)]
        elif kind == "backup":
            paths = [self.bed.folder / "backup"]
        began = time.monotonic()
        self.must(site, line, *paths)
        return time.monotonic() - began


class Etcd:
    """Three members of etcd, with the methods of `Meridian` that the rows use."""

    def __init__(self, bed: Bed, program: Path, setup: Setup) -> None:
        self.bed = bed
        self.program = program
        self.has_short_log = setup.settings == SHORT_LOG
        self.sites = range(1, 4)
        self.nodes: dict[int, subprocess.Popen[str]] = {}

    def form(self) -> None:
        for site in self.sites:
            self.start(site)
        eventually("a write from each site", lambda: all(map(self.can_write_soon, self.sites)))

    def start(self, site: int) -> None:
        peers = {other: f"http://{host(other)}:{ETCD_PORT + 1}" for other in self.sites}
        url = f"http://{host(site)}:{ETCD_PORT}"
        words = [f"--name=site{site}", f"--data-dir={self.bed.folder}/data{site}", "--log-level=warn"]
        words += [f"--listen-client-urls={url},http://127.0.0.1:{ETCD_PORT}", f"--advertise-client-urls={url}"]
        words += [f"--listen-peer-urls={peers[site]}", f"--initial-advertise-peer-urls={peers[site]}"]
        words += ["--initial-cluster=" + ",".join(f"site{other}={peer}" for other, peer in peers.items())]
        if self.has_short_log:
            words += ["--snapshot-count=50", "--snapshot-catchup-entries=10"]
        self.nodes[site] = self.bed.serve(site, self.program, *words)

    def spawn(self, site: int, line: str) -> subprocess.Popen[str]:
        member = site if site in self.sites else self.roles()[0]
        return self.bed.spawn(site, ETCD_CLIENT, f"{host(member)}:{ETCD_PORT}", *line.split())

    def load(self, site: int, kind: str, flags: str) -> Load:
        return Load(self.spawn(site, f"{kind} {flags}"), kind)

    def can_write_soon(self, site: int) -> bool:
        return finish(self.spawn(site, "probe --deadline 1s")).returncode == 0

    def transfer(self, site: int, kind: str, rows: int) -> float:
        process = self.spawn(site, f"{kind} --rows {rows} --value-bytes {ROW_BYTES} --deadline 60s")
        began = time.monotonic()
        done = finish(process)
        if done.returncode != 0:
            raise Failure(done.stderr)
        return time.monotonic() - began

    def roles(self) -> list[int]:
        leads = partial(self.bed.metric, port=ETCD_PORT, name="etcd_server_is_leader")
        leader = eventually("an election", lambda: next(filter(leads, self.sites), None))
        return [leader, *(site for site in self.sites if site != leader)]

    def term(self, asked: int) -> int:
        return int(self.bed.metric(asked, ETCD_PORT, "etcd_server_leader_changes_seen_total"))

    def has_installed_snapshot(self, site: int) -> bool:
        return self.bed.metric(site, ETCD_PORT, "etcd_network_snapshot_receive_success") > 0


Store = Meridian | Etcd
Options = argparse.Namespace


def rate(size: float, seconds: float) -> str:
    return f"{size / seconds / 1e6:.2f} MB/s"


def plain_tcp(bed: Bed, shape: Shape, size: int) -> str:
    """Sends bytes over one new connection."""
    bed.shape(1, 2, shape)
    with bed.open_socket(2) as listener, bed.tcp_socket(1) as sender, ThreadPoolExecutor(1) as thread:
        listener.bind((host(2), 0))
        listener.listen()
        sender.connect(listener.getsockname())
        with listener.accept()[0] as receiver:
            receiver.settimeout(sender.gettimeout())
            began = time.monotonic()
            thread.submit(sender.sendall, bytes(size))
            receiver.makefile("rb").read(size)
            return f"{rate(size, time.monotonic() - began)}, {bed.carried(1, 2) / size:.2f} times the bytes"


def large_puts(store: Store, options: Options, writers: int, mbit: int = 0, loss: float = 0) -> str:
    """The writers are beside the leader, whose followers are 30 and 70 ms away."""
    bed = store.bed
    leader, near, far = store.roles()
    term = store.term(leader)
    for one, other, rtt_ms in ((leader, near, 30), (leader, far, 70), (near, far, 90)):
        bed.shape(one, other, Shape(rtt_ms, mbit, loss))
    before = {site: bed.carried(leader, site) for site in (near, far)}
    flags = f"--clients {writers} --value-bytes {LARGE_BYTES} --seconds {options.seconds}"
    calls = store.load(leader, "put", flags).result()
    sent = max(bed.carried(leader, site) - before[site] for site in before)
    needed = calls.answered * LARGE_BYTES
    cost = f"{sent / needed:.2f} times the bytes" if needed else f"{sent / 1e6:.0f} MB sent in vain"
    return f"{rate(needed, calls.seconds)}, {cost}, {store.term(leader) - term} elections, {calls}"


def few_calls(store: Store, options: Options, kind: str, rtt_ms: int = 2, sync_ms: int = 0) -> str:
    leader = store.roles()[0]
    term = store.term(leader)
    store.bed.shape_all(Shape(rtt_ms))
    store.bed.set_syncs(sync_ms, *store.sites)
    calls = store.load(leader, kind, f"--rate 5 --seconds {options.seconds}").result()
    return f"{kind}s: {calls}, {store.term(leader) - term} elections"


def seconds_until(conditions: dict[str, Callable[[], bool]]) -> str:
    """Waits for all conditions at the same time."""
    began = time.monotonic()

    def wait(what: str) -> str:
        try:
            eventually(what, conditions[what], RECOVERY_S_MAX, every=0.1)
        except Failure:
            return f"{what}: not in {RECOVERY_S_MAX} s"
        return f"{what}: {time.monotonic() - began:.1f} s"

    with ThreadPoolExecutor(len(conditions)) as threads:
        return ", ".join(threads.map(wait, conditions))


def hung_disk(store: Store, _: Options) -> str:
    leader, other, _third = store.roles()
    store.load(other, "put", "--rate 5 --seconds 60")
    conditions = {"each site writes": lambda: all(map(store.can_write_soon, store.sites))}
    if isinstance(store, Meridian):
        conditions["named"] = lambda: names_disk(store.doctor(other), leader)
        conditions["another leader"] = lambda: store.leader(other) not in (None, leader)
    store.bed.set_syncs(HANGS, leader)
    return seconds_until(conditions)


def cut_link(store: Store, _: Options) -> str:
    leader, other, third = store.roles()
    store.load(leader, "put", "--rate 5 --seconds 60")
    conditions = {"each site writes": lambda: all(map(store.can_write_soon, store.sites))}
    if isinstance(store, Meridian):
        conditions["named"] = lambda: any(
            f"site{leader}" in line and f"site{other}" in line for line in store.doctor(third).splitlines()
        )
    store.bed.shape(leader, other, Shape(loss=1))
    return seconds_until(conditions)


def snapshot(store: Store, options: Options) -> str:
    """Counts the bytes that a follower receives, from the first 100 kB until it has its snapshot."""
    bed = store.bed
    leader, late, _ = store.roles()
    load = partial(store.transfer, leader, "load", options.bytes // ROW_BYTES)
    # Meridian keeps as much log as its snapshot has, and may send the first snapshot that the follower has missed.
    # etcd keeps old values, so each further load would enlarge its snapshot.
    is_meridian = isinstance(store, Meridian)
    if is_meridian:
        load()
    kill(store.nodes[late])
    for _ in range(3 if is_meridian else 1):
        load()
    bed.shape_site(late, FAR)
    before = bed.received(late) + 100_000
    store.start(late)
    eventually("the first bytes", lambda: bed.received(late) > before, every=0.01)
    began = time.monotonic()
    eventually("a snapshot", lambda: store.has_installed_snapshot(late), every=0.05)
    size = bed.received(late) - before
    return f"{rate(size, time.monotonic() - began)} ({size / 1e6:.0f} MB)"


def transfers(store: Store, options: Options) -> str:
    """The client is 70 ms away from all nodes. The times include its start."""
    store.bed.shape_site(CLIENT_SITE, FAR)
    rows = options.bytes // ROW_BYTES
    seconds = {kind: store.transfer(CLIENT_SITE, kind, rows) for kind in ("load", "scan", "backup")}
    return ", ".join(f"{kind} {rate(options.bytes, seconds[kind])}" for kind in seconds)


def failover(store: Store, options: Options, fault: signal.Signals) -> str:
    """The longest wait of a client beside a follower, which puts 50 times a second."""
    waits = []
    failed = 0
    for _ in range(options.rounds):
        leader, other, _third = store.roles()
        load = store.load(other, "put", "--rate 50 --seconds 4")
        time.sleep(0.5)
        store.nodes[leader].send_signal(fault)
        calls = load.result()
        waits.append(calls.longest_s)
        failed += sum(calls.errors.values())
        kill(store.nodes[leader])
        store.start(leader)
        eventually("a write from each site", lambda: all(map(store.can_write_soon, store.sites)))
        time.sleep(2)  # A node that has just started does not vote.
    return f"{', '.join(f'{wait:.2f}' for wait in sorted(waits))} s, {failed} puts failed"


ROWS: dict[str, Callable[[Store, Options], str]] = {
    "10-mbit": partial(large_puts, writers=8, mbit=10),
    "100-mbit": partial(large_puts, writers=64, mbit=100),
    "loss": partial(large_puts, writers=2, loss=0.02),
    "300-ms": partial(few_calls, kind="get", rtt_ms=300),
    "slow-syncs": partial(few_calls, kind="put", sync_ms=700),
    "hung-disk": hung_disk,
    "cut-link": cut_link,
    "snapshot": snapshot,
    "transfers": transfers,
    "kill": partial(failover, fault=signal.SIGKILL),
    "freeze": partial(failover, fault=signal.SIGSTOP),
}


def measure(row: str, label: str, run: Callable[[Bed], str]) -> bool:
    """Prints one result. Returns whether there is one."""
    with tempfile.TemporaryDirectory() as folder, Bed(CLIENT_SITE, Path(folder)) as bed:
        try:
            print(f"{row:11}{label}: {run(bed)}", flush=True)
        except Failure as failure:
            print(f"{row:11}{label}: no result: {failure}", flush=True)
            return False
    return True


def with_store(row: str, kind: type[Store], program: Path, options: Options, bed: Bed) -> str:
    store = kind(bed, program, Setup(settings=SHORT_LOG if row == "snapshot" else ()))
    store.form()
    return ROWS[row](store, options)


def parse_options() -> Options:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"by default all: {', '.join(ROWS)}")
    parser.add_argument("--meridian", type=Path, action="append", default=[], help="a program; can be repeated")
    parser.add_argument("--etcd", type=Path, help="the program of etcd 3.6 or newer")
    parser.add_argument("--tcp", action="store_true", help="also measure plain TCP")
    parser.add_argument("--seconds", type=int, default=10, help="length of a row with puts or gets")
    parser.add_argument("--bytes", type=int, default=50_000_000, help="size of a snapshot or transfer")
    parser.add_argument("--rounds", type=int, default=3, help="failovers of each kind")
    options = parser.parse_args()
    for row in set(options.rows) - set(ROWS):
        parser.error(f"there is no row {row}")
    if not (options.meridian or options.etcd or options.tcp):
        parser.error("give --meridian, --etcd or --tcp")
    if os.geteuid() != 0:
        parser.error("network namespaces need root")
    return options


def main() -> int:
    options = parse_options()
    stores: list[tuple[type[Store], Path]] = [(Meridian, program) for program in options.meridian]
    if options.etcd:
        build = ["go", "-C", str(ROOT / "benches/etcd"), "build", "-o", str(ETCD_CLIENT), "./calls"]
        subprocess.run(build, check=True, env={**os.environ, "CGO_ENABLED": "0"})
        stores.append((Etcd, options.etcd))
    # The link that limits each row, and about as many bytes as the stores send over it.
    links = {
        "10-mbit": (Shape(30, mbit=10), 1_200_000 * options.seconds),
        "100-mbit": (Shape(30, mbit=100), 12_000_000 * options.seconds),
        "loss": (Shape(30, loss=0.02), 400_000 * options.seconds),
        "snapshot": (FAR, options.bytes),
        "transfers": (FAR, options.bytes),
    }
    results = []
    for row in options.rows or ROWS:
        if options.tcp and row in links:
            shape, size = links[row]
            results.append(measure(row, "plain TCP", partial(plain_tcp, shape=shape, size=size)))
        for kind, program in stores:
            results.append(measure(row, str(program), partial(with_store, row, kind, program, options)))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
