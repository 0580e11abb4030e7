"""The rows about failover and round trips. Zones are 2 ms apart. Of the regions A, B and C, A has the leader."""

import os
import signal
import statistics
import sys
import time
from argparse import Namespace as Options
from contextlib import suppress

from bed import Bed, Failure, eventually, kill
from cluster import Calls
from relay import Shape
from stores import Figures, Meridian, Store

# Nodes need some time to measure their links. A node that has just started does not vote.
SETTLE_S = 2
# A leader can move by itself, which spoils a measurement.
TRIES_MAX = 3
BUSY_LOOPS_PER_CORE = 4
PLACED_PARTITIONS = 6
PLACING_S_MAX = 15


def shape_regions(bed: Bed, a: int, b: int, c: int) -> None:
    for one, other, rtt_ms in ((a, b, 30), (a, c, 70), (b, c, 90)):
        bed.shape(one, other, Shape(rtt_ms))


def settled_roles(store: Store, has_regions: bool) -> list[int]:
    """The sites of the leader and its followers. With regions, these become A, B and C."""
    for _ in range(TRIES_MAX):
        roles = store.roles()
        if has_regions:
            shape_regions(store.bed, *roles)
        time.sleep(SETTLE_S)
        if store.roles() == roles:
            return roles
    raise Failure("the leader keeps moving")


def fail_leader(store: Store, fault: signal.Signals, has_regions: bool) -> Calls:
    """Returns the puts of a client beside the nearer follower, and restarts the leader."""
    # With a client that retries, the longest put spans the failover. Otherwise the longest gap between answers does.
    flags = "--clients 1 --seconds 1" if store.retries_puts else "--rate 100 --seconds 3 --deadline 1s"
    for _ in range(TRIES_MAX):
        leader, other, _third = settled_roles(store, has_regions)
        load = store.load(other, "put", flags, warmup_s=1)
        time.sleep(0.5)
        is_leading = store.roles()[0] == leader
        # The fault must come within the first measured second.
        time.sleep(max(0, load.began + 1.2 - time.monotonic()))
        if is_leading and time.monotonic() < load.began + 1.8:
            store.nodes[leader].send_signal(fault)
            break
        load.result()
    else:
        raise Failure("the leader keeps moving, or the machine is too busy")
    calls = load.result()
    kill(store.nodes[leader])
    store.start(leader)
    eventually("a write from each site", lambda: all(map(store.can_write_soon, store.sites)), every=0.1)
    return calls


def failover(store: Store, options: Options, fault: signal.Signals, has_regions: bool = False) -> Figures:
    """Each time includes the part of one put that came before the fault."""
    rounds = [fail_leader(store, fault, has_regions) for _ in range(options.rounds)]
    waits = sorted(calls.longest_s for calls in rounds)
    failed = sum(sum(calls.errors.values()) for calls in rounds)
    return {"median s": statistics.median(waits), "longest s": waits[-1], "failed per round": failed / options.rounds}


def latency(store: Store, _: Options) -> Figures:
    """Calls that need the leader come from one site at a time, so that they do not wait for each other."""
    store.prepare_gets()
    sites = settled_roles(store, has_regions=True)
    alone = "--clients 1 --seconds 1"
    results = {"put": [store.load(site, "put", alone, warmup_s=1).result() for site in sites]}
    for level in store.levels:
        if level in ("linearizable", "lease"):
            results[level] = [store.gets(site, level, alone, warmup_s=2).result() for site in sites]
        else:
            loads = [store.gets(site, level, "--rate 30 --seconds 1", warmup_s=2) for site in sites]
            results[level] = [load.result() for load in loads]
    if store.roles() != sites:
        raise Failure("the leader has moved")
    figures: Figures = {"failed": sum(sum(calls.errors.values()) for each in results.values() for calls in each)}
    for name, each in results.items():
        for region, calls in zip("ABC", each, strict=True):
            figures[f"{name} from {region} ms"] = calls.median_s * 1000
    return figures


def placed(store: Store, _: Options) -> Figures:
    """Puts from B, whose nearest quorum is 30 ms away. A release without `--leaders-in` places the leaders itself."""
    assert isinstance(store, Meridian)
    site = 2
    shape_regions(store.bed, *store.sites)
    can_place = store.has_flag("keyspace create", "--leaders-in")
    flags = f"--leaders-in zone{site}" if can_place else ""
    store.must(site, f"keyspace create placed --layout hashed --partitions {PLACED_PARTITIONS} {flags}")
    if can_place:
        with suppress(Failure):
            eventually("leaders in B", lambda: set(store.leaders(site, "placed")) == {site}, PLACING_S_MAX)
    calls = store.load(site, "put", "--clients 2 --seconds 3", "placed", warmup_s=2).result()
    led = store.leaders(site, "placed").count(site)
    return {"median ms": calls.median_s * 1000, "partitions led by B": led, "failed": sum(calls.errors.values())}


def elections(store: Store, options: Options) -> Figures:
    """Counts the terms of one partition that gets 20 puts a second, while busy loops compete for the cores."""
    seconds = round(60 * options.minutes)
    _leader, other, _third = settled_roles(store, has_regions=False)
    term = store.term(other)
    load = store.load(other, "put", f"--rate 20 --seconds {seconds}")
    busy_loop = f"import time\nend = time.monotonic() + {seconds}\nwhile time.monotonic() < end: pass"
    loops = BUSY_LOOPS_PER_CORE * len(os.sched_getaffinity(0))
    for _ in range(loops):
        store.bed.spawn(other, sys.executable, "-c", busy_loop)
    time.sleep(seconds)
    calls = load.result()
    return {"elections": store.term(other) - term, "failed": sum(calls.errors.values())}
