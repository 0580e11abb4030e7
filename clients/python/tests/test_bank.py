"""Moves money between accounts in 20 partitions while nodes are killed. The sum never changes, for any reader.

`BANK_KILLS=30 clients/python/test.sh -k bank` runs longer.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from meridian_kv import Client, Transaction, UnavailableError
from runner.nodes import Nodes

ACCOUNTS = [f"{n:02}" for n in range(20)]
TOTAL = 100 * len(ACCOUNTS)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with Nodes(tmp_path) as started:
        yield started


def test_the_sum_never_changes_while_nodes_are_killed(nodes: Nodes) -> None:
    client = Client(",".join(nodes.addresses), deadline=20)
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
                with nodes.down(kill % 3):
                    wait_for_progress()
        finally:
            stop.set()
    for worker in workers:
        worker.result()
    read_in_transaction()
    assert any(row.text != "100" for row in bank.scan())
    print({work.__name__: count for work, count in done.items()})
    client.close()
