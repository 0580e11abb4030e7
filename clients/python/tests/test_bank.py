"""Moves money between accounts in 20 partitions while nodes are killed. The sum never changes, for any reader.

`BANK_KILLS=30 clients/python/test.sh -k bank` runs longer.
"""

from __future__ import annotations

import os
import random
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from meridian_kv import Client, Transaction, UnavailableError

SCRIPT = Path(__file__).parents[3] / "deploy" / "cluster.sh"
ACCOUNTS = [f"{n:02}" for n in range(20)]
TOTAL = 100 * len(ACCOUNTS)


def free_base_port() -> int:
    """The first of three ports for gRPC. Those for HTTP are higher by 100."""
    for base in random.sample(range(21_000, 29_000, 200), 40):
        with suppress(OSError), ExitStack() as listeners:
            for offset in (0, 1, 2, 100, 101, 102):
                listeners.enter_context(socket.create_server(("127.0.0.1", base + offset)))
            return base
    raise OSError("no ports are free")


class Processes:
    """Three nodes with data on disk."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_base_port()

    def run(self, *arguments: str) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MERIDIAN_")}
        environment["MERIDIAN_BIN"] = os.environ["MERIDIAN_PROGRAM"]
        subprocess.run([str(SCRIPT), *arguments, "--dir", str(self.folder)], env=environment, check=True, timeout=120)


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    cluster = Processes(tmp_path / "cluster")
    try:
        cluster.run("up", "--nodes", "3", "--base-port", str(cluster.port))
        yield cluster
    finally:
        cluster.run("down")


def test_the_sum_never_changes_while_nodes_are_killed(processes: Processes) -> None:
    client = Client(",".join(f"127.0.0.1:{processes.port + n}" for n in range(3)), deadline=20)
    client.admin.create_keyspace("bank", split_at=ACCOUNTS[1:])
    bank = client.keyspace("bank")
    choices = random.Random(1)
    for account in ACCOUNTS:
        bank.put(account, "100")

    def balance(t: Transaction, account: str) -> int:
        row = t.get(bank, account)
        assert row is not None
        return int(row.text)

    def transfer() -> None:
        def move(t: Transaction) -> None:
            for account, amount in zip(choices.sample(ACCOUNTS, 2), (-7, 7)):
                t.put(bank, account, str(balance(t, account) + amount))

        client.transaction(move)
        time.sleep(choices.uniform(0, 0.2))  # A transaction that reads all accounts needs a moment without a transfer.

    def read_snapshot() -> None:
        assert sum(int(row.text) for row in bank.scan(at=client.snapshot("bank"))) == TOTAL

    def read_in_transaction() -> None:
        assert client.transaction(lambda t: sum(int(row.text) for row in t.scan(bank))) == TOTAL

    done = {work: 0 for work in (transfer, read_snapshot, read_in_transaction)}
    stop = threading.Event()

    def repeat(work: Callable[[], None]) -> None:
        while not stop.is_set():
            with suppress(UnavailableError):
                work()
                done[work] += 1

    with ThreadPoolExecutor(5) as pool:
        workers = [pool.submit(repeat, work) for work in (transfer, transfer, *done)]

        def wait_for_progress() -> None:
            before, until = dict(done), time.monotonic() + 60
            while done[transfer] < before[transfer] + 10 or done[read_snapshot] == before[read_snapshot]:
                assert time.monotonic() < until, f"no progress: {before}, then {done}"
                for worker in workers:
                    assert not worker.done(), worker.exception()
                time.sleep(0.05)

        try:
            for kill in range(int(os.environ.get("BANK_KILLS", "2"))):
                wait_for_progress()
                processes.run("kill", str(kill % 3 + 1))
                wait_for_progress()
                processes.run("start", str(kill % 3 + 1))
        finally:
            stop.set()
    for worker in workers:
        worker.result()
    read_in_transaction()
    assert any(row.text != "100" for row in bank.scan())
    print({work.__name__: count for work, count in done.items()})
    client.close()
