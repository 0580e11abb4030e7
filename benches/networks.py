#!/usr/bin/env python3
"""Measures Meridian with slow links and slow disks, beside etcd and plain TCP, in the bed of tests/networks.

Needs what that bed needs, and Go for etcd's client. Each row gets a new cluster of three nodes with default settings.
Only the row `snapshot` shortens the logs. No store syncs the real disk. networks/links.py and networks/regions.py
describe the rows.
"""

import argparse
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "benches/networks"), str(ROOT / "tests/networks")]

from bed import Bed, Failure
from cluster import SHORT_LOG, Setup
from links import (
    CLIENT_SITE,
    FAR,
    cut_link,
    few_calls,
    hung_disk,
    large_puts,
    plain_tcp,
    snapshot,
    transfers,
)
from regions import elections, failover, latency, placed
from relay import Shape
from stores import ETCD_CLIENT, Etcd, EtcdPort, Figures, Library, Meridian, Store

Options = argparse.Namespace
MakeStore = Callable[[Bed, Path, Setup], Store]
# The row, the label of the store, and the measurement.
Job = tuple[str, str, Callable[[Bed], Figures]]

ROWS: dict[str, Callable[[Store, Options], Figures]] = {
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
    "kill-regions": partial(failover, fault=signal.SIGKILL, has_regions=True),
    "freeze": partial(failover, fault=signal.SIGSTOP),
    "latency": latency,
    "placed": placed,
    "elections": elections,
}
CLIENTS = ("rust", "go", "typescript", "java", "python", "etcd")
# The other rows use only the Rust library.
ROWS_OF_ALL_CLIENTS = ("kill", "kill-regions", "freeze", "latency")


def measure(job: Job) -> Figures | None:
    """Prints one result, and returns it."""
    row, label, run = job
    with tempfile.TemporaryDirectory() as folder, Bed(CLIENT_SITE, Path(folder)) as bed:
        try:
            figures = run(bed)
        except Failure as failure:
            print(f"{row:13}{label}: no result: {failure}", flush=True)
            return None
    texts = [f"{name}: {'never' if value is None else round(value, 2)}" for name, value in figures.items()]
    print(f"{row:13}{label}: {', '.join(texts)}", flush=True)
    return figures


def with_store(row: str, make: MakeStore, program: Path, options: Options, bed: Bed) -> Figures:
    store = make(bed, program, Setup(settings=SHORT_LOG if row == "snapshot" else ()))
    store.form()
    return ROWS[row](store, options)


def parse_options() -> Options:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"by default all: {', '.join(ROWS)}")
    parser.add_argument("--meridian", type=Path, action="append", default=[], help="a program; can be repeated")
    parser.add_argument("--older", type=Path, help="a program that is measured only with its own Rust library")
    parser.add_argument("--etcd", type=Path, help="the program of etcd 3.6 or newer")
    parser.add_argument("--tcp", action="store_true", help="also measure plain TCP")
    about = f"a client of --meridian in the rows {', '.join(ROWS_OF_ALL_CLIENTS)}; can be repeated; by default rust"
    parser.add_argument("--client", choices=CLIENTS, action="append", help=about)
    parser.add_argument("--installed", type=Path, help="the folder INSTALLED_CLIENTS of clients/test.sh")
    parser.add_argument("--seconds", type=int, default=10, help="length of a row with large puts or few calls")
    parser.add_argument("--minutes", type=float, default=1, help="length of the row `elections`")
    parser.add_argument("--bytes", type=int, default=50_000_000, help="size of a snapshot or transfer")
    parser.add_argument("--rounds", type=int, default=10, help="failovers of each kind")
    parser.add_argument("--jobs", type=int, default=1, help="measurements that run at the same time")
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    options = parser.parse_args()
    options.client = options.client or ["rust"]
    for row in set(options.rows) - set(ROWS):
        parser.error(f"there is no row {row}")
    for client in set(options.client) - {"rust", "etcd"}:
        if not options.installed or not (options.installed / client / "program").exists():
            parser.error(f"run `INSTALLED_CLIENTS=FOLDER clients/test.sh {client}`, and give --installed FOLDER")
    if not (options.meridian or options.older or options.etcd or options.tcp):
        parser.error("give --meridian, --older, --etcd or --tcp")
    if os.geteuid() != 0:
        parser.error("network namespaces need root")
    return options


def meridian_with(client: str, options: Options) -> MakeStore:
    if client == "rust":
        return Meridian
    if client == "etcd":
        return EtcdPort
    return partial(Library, client=options.installed / client / "program")


def jobs_of(row: str, options: Options) -> list[Job]:
    # The link that limits each row, and about as many bytes as the stores send over it.
    links = {
        "10-mbit": (Shape(30, mbit=10), 1_200_000 * options.seconds),
        "100-mbit": (Shape(30, mbit=100), 12_000_000 * options.seconds),
        "loss": (Shape(30, loss=0.02), 400_000 * options.seconds),
        "snapshot": (FAR, options.bytes),
        "transfers": (FAR, options.bytes),
    }
    jobs: list[Job] = []
    if options.tcp and row in links:
        shape, size = links[row]
        jobs.append((row, "plain TCP", partial(plain_tcp, shape=shape, size=size)))
    for program in options.meridian:
        for client in options.client if row in ROWS_OF_ALL_CLIENTS else ["rust"]:
            run = partial(with_store, row, meridian_with(client, options), program, options)
            jobs.append((row, f"{program} with {client}", run))
    if options.older:
        jobs.append((row, str(options.older), partial(with_store, row, Meridian, options.older, options)))
    if options.etcd and row != "placed":
        jobs.append((row, str(options.etcd), partial(with_store, row, Etcd, options.etcd, options)))
    return jobs


def main() -> int:
    options = parse_options()
    if options.etcd or "etcd" in options.client:
        build = ["go", "-C", str(ROOT / "benches/etcd"), "build", "-o", str(ETCD_CLIENT), "./calls"]
        subprocess.run(build, check=True, env={**os.environ, "CGO_ENABLED": "0"})
    results: dict[str, dict[str, Figures | None]] = {}
    # After an interruption, the pool sends SIGTERM to its workers, which then remove their beds.
    with multiprocessing.Pool(options.jobs, signal.signal, (signal.SIGINT, signal.SIG_IGN)) as pool:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        # One row after the other, so that the busy loops of `elections` disturb no other row.
        for row in options.rows or ROWS:
            jobs = jobs_of(row, options)
            labels = [label for _row, label, _run in jobs]
            results[row] = dict(zip(labels, pool.map(measure, jobs, chunksize=1), strict=True))
        pool.close()
        pool.join()
    if options.json:
        options.json.write_text(json.dumps(results))
    return 0 if all(all(row.values()) for row in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
