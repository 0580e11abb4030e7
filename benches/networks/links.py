"""The rows with thin links, long links, slow disks and faults of these."""

import time
from argparse import Namespace as Options
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from bed import HANGS, Bed, Failure, eventually, host, kill
from cluster import names_disk
from relay import Shape
from stores import ROW_BYTES, Figures, Meridian, Store

CLIENT_SITE = 4
LARGE_BYTES = 256 << 10
FAR = Shape(rtt_ms=70)
RECOVERY_S_MAX = 10


def mb_per_s(size: float, seconds: float) -> float:
    return size / seconds / 1e6


def plain_tcp(bed: Bed, shape: Shape, size: int) -> Figures:
    """Sends bytes over one new connection."""
    bed.shape(1, 2, shape)
    with bed.open_socket(2) as listener, bed.open_socket(1) as sender, ThreadPoolExecutor(1) as thread:
        listener.bind((host(2), 0))
        listener.listen()
        sender.connect(listener.getsockname())
        with listener.accept()[0] as receiver:
            receiver.settimeout(sender.gettimeout())
            began = time.monotonic()
            thread.submit(sender.sendall, bytes(size))
            receiver.makefile("rb").read(size)
            return {"MB/s": mb_per_s(size, time.monotonic() - began), "times the bytes": bed.carried(1, 2) / size}


def large_puts(store: Store, options: Options, writers: int, mbit: int = 0, loss: float = 0) -> Figures:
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
    return {
        "MB/s": mb_per_s(needed, calls.seconds),
        "times the bytes": sent / needed if needed else None,
        "elections": store.term(leader) - term,
        "failed": sum(calls.errors.values()),
    }


def few_calls(store: Store, options: Options, kind: str, rtt_ms: int = 2, sync_ms: int = 0) -> Figures:
    leader = store.roles()[0]
    term = store.term(leader)
    store.bed.shape_all(Shape(rtt_ms))
    store.bed.set_syncs(sync_ms, *store.sites)
    calls = store.load(leader, kind, f"--rate 5 --seconds {options.seconds}").result()
    return {"median s": calls.median_s, "elections": store.term(leader) - term, "failed": sum(calls.errors.values())}


def seconds_until(conditions: dict[str, Callable[[], bool]]) -> Figures:
    """Waits for all conditions at the same time."""
    began = time.monotonic()

    def wait(what: str) -> float | None:
        try:
            eventually(what, conditions[what], RECOVERY_S_MAX, every=0.1)
        except Failure:
            return None
        return time.monotonic() - began

    with ThreadPoolExecutor(len(conditions)) as threads:
        return {f"{what} s": seconds for what, seconds in zip(conditions, threads.map(wait, conditions), strict=True)}


def hung_disk(store: Store, _: Options) -> Figures:
    leader, other, _third = store.roles()
    store.load(other, "put", "--rate 5 --seconds 60")
    conditions = {"each site writes": lambda: all(map(store.can_write_soon, store.sites))}
    if isinstance(store, Meridian):
        conditions["named"] = lambda: names_disk(store.doctor(other), leader)
        conditions["another leader"] = lambda: store.leader(other) not in (None, leader)
    store.bed.set_syncs(HANGS, leader)
    return seconds_until(conditions)


def cut_link(store: Store, _: Options) -> Figures:
    leader, other, third = store.roles()
    store.load(leader, "put", "--rate 5 --seconds 60")
    conditions = {"each site writes": lambda: all(map(store.can_write_soon, store.sites))}
    if isinstance(store, Meridian):
        conditions["named"] = lambda: any(
            f"site{leader}" in line and f"site{other}" in line for line in store.doctor(third).splitlines()
        )
    store.bed.shape(leader, other, Shape(loss=1))
    return seconds_until(conditions)


def snapshot(store: Store, options: Options) -> Figures:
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
    return {"MB/s": mb_per_s(size, time.monotonic() - began), "MB": size / 1e6}


def transfers(store: Store, options: Options) -> Figures:
    """The client is 70 ms away from all nodes. The times include its start."""
    store.bed.shape_site(CLIENT_SITE, FAR)
    rows = options.bytes // ROW_BYTES
    seconds = {kind: store.transfer(CLIENT_SITE, kind, rows) for kind in ("load", "scan", "backup")}
    return {f"{kind} MB/s": mb_per_s(options.bytes, seconds[kind]) for kind in seconds}
