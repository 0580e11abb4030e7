"""Times to live, leases and locks."""

from __future__ import annotations

import asyncio
import gc
import time
from datetime import datetime, timedelta, timezone

import pytest

from meridian_kv import (
    AsyncClient,
    AsyncKeyspace,
    Client,
    DeadlineExceededError,
    InvalidFieldError,
    Keyspace,
    LeaseDroppedWarning,
    RequirementFailedError,
    Transaction,
)


def wait_until_gone(rows: Keyspace[bytes], key: str) -> None:
    """Fails by the time limit of the tests' run if the row stays."""
    while rows.get(key) is not None:
        time.sleep(0.02)


def test_a_row_with_a_time_to_live_ends(rows: Keyspace[bytes], meridian_client: Client) -> None:
    rows.put("ends", "1", ttl=0.1)
    rows.put("later", "1", ttl=timedelta(hours=1))
    rows.put("stays", "1")
    wait_until_gone(rows, "ends")
    found = rows.get_with_expiry("later")
    assert found is not None and found[0].value == b"1" and found[1].lease == 0 and found[1].at is not None
    assert timedelta(minutes=50) < found[1].at - datetime.now(timezone.utc) < timedelta(minutes=70)
    found = rows.get_with_expiry("stays")
    assert found is not None and found[1].at is None
    assert rows.get_with_expiry("ends") is None
    with meridian_client.lease(60) as lease, pytest.raises(ValueError, match="only one of ttl and lease"):
        rows.put("a", "1", ttl=1, lease=lease)


def test_rows_end_with_their_lease(rows: Keyspace[bytes], meridian_client: Client) -> None:
    with meridian_client.lease(timedelta(minutes=1)) as lease:
        assert lease.is_valid and lease.ttl == 60
        rows.put("node", "here", lease=lease)
        found = rows.get_with_expiry("node")
        assert found is not None and found[1].lease == lease.id
    assert not lease.is_valid
    lease.wait_until_ended()
    wait_until_gone(rows, "node")
    with pytest.raises(InvalidFieldError):
        meridian_client.lease(0.1)


def test_a_lease_is_renewed_while_the_program_does_something_else(rows: Keyspace[bytes], meridian_client: Client) -> None:
    lease = meridian_client.lease(3)
    rows.put("node", "here", lease=lease)
    time.sleep(5)
    assert lease.is_valid and rows.get("node") is not None
    # Nobody refers to it any more.
    with pytest.warns(LeaseDroppedWarning):
        del lease
    gc.collect()
    wait_until_gone(rows, "node")


def test_one_program_at_a_time_holds_a_lock(rows: Keyspace[bytes], meridian_client: Client) -> None:
    lease, other = meridian_client.lease(60), meridian_client.lease(60)
    with rows.lock("lock", lease, holder="the first") as lock:
        assert lock.is_held
        with pytest.raises(DeadlineExceededError, match="the first"):
            rows.lock("lock", other, within=0)
    assert not lock.is_held
    lock.release()  # once more does nothing

    def write(t: Transaction) -> None:
        t.require_lock(lock)
        t.put(rows, "report", "42")

    lock = rows.lock("lock", lease)
    meridian_client.transaction(write)
    # The lock is lost, and another program takes it.
    lease.revoke()
    assert not lock.is_held
    with rows.lock("lock", other):
        with pytest.raises(RequirementFailedError):
            meridian_client.transaction(write)
    with pytest.raises(LookupError), rows.lock("lock", other):
        raise LookupError("the lock is released")
    assert rows.get("lock") is None
    del lock
    with meridian_client.lock("name", other):
        assert meridian_client.keyspace().get("name") is not None


def test_a_try_lock_does_not_wait(rows: Keyspace[bytes], meridian_client: Client) -> None:
    with meridian_client.lease(60) as lease:
        lock = rows.try_lock("lock", lease, holder="the first")
        assert lock is not None and rows.try_lock("lock", lease) is None
        with lock, pytest.raises(DeadlineExceededError, match="the first"):
            rows.lock("lock", lease, within=0.3)
        lock = rows.try_lock("lock", lease)
        assert lock is not None
    with pytest.raises(DeadlineExceededError, match="lease has ended"):
        meridian_client.try_lock("late", lease)


def test_the_first_increment_of_a_batch_starts_the_time_of_a_counter(rows: Keyspace[bytes]) -> None:
    rows.batch().increment("n", ttl=600).write()
    first = rows.get_with_expiry("n")
    assert rows.increment("n", ttl=6000).number == 2
    second = rows.get_with_expiry("n")
    assert first is not None and second is not None and first[1].at is not None and first[1] == second[1]


async def test_on_an_event_loop(async_rows: AsyncKeyspace[bytes], async_client: AsyncClient) -> None:
    async with await async_client.lease(60) as lease:
        await async_rows.put("sum", "0")

        async def add() -> None:
            async with await async_rows.lock("lock", lease) as lock:
                assert lock.is_held
                row = await async_rows.get("sum")
                assert row is not None
                await async_rows.put("sum", str(int(row.text) + 1))

        await asyncio.gather(*[add() for _ in range(5)])
        row = await async_rows.get("sum")
        assert row is not None and row.text == "5"


async def test_a_cancelled_lock_is_not_taken_later(async_rows: AsyncKeyspace[bytes], async_client: AsyncClient) -> None:
    lease, other = await async_client.lease(600), await async_client.lease(600)
    cancelled = 0
    for attempt in range(300):
        key = f"lock/{attempt}"
        waiting = asyncio.ensure_future(async_rows.lock(key, lease))
        # Cancels it after the row was written, and before the answer is here. Often the answer is faster.
        while not waiting.done() and await async_rows.get(key, consistency="eventual", confirm_absent=False) is None:
            pass
        cancelled += waiting.cancel()
        try:
            await (await waiting).release()
        except asyncio.CancelledError:
            pass
        async with await async_rows.lock(key, other, within=50) as lock:
            assert lock.is_held
        if cancelled == 15:
            break
