"""Transactions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator

import pytest

from meridian_kv import (
    AsyncClient,
    AsyncKeyspace,
    AsyncTransaction,
    Client,
    DeadlineExceededError,
    Keyspace,
    MeridianError,
    RequirementFailedError,
    Row,
    Transaction,
    TransactionConflictError,
    UnavailableError,
)


def test_all_writes_are_applied_together(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    rows.batch().put("stock/apples", "3").put("stock/pears", "5").write()

    def buy(t: Transaction) -> int:
        apples = t.get(rows, "stock/apples")
        assert apples is not None
        left = int(apples.text) - 1
        t.put(rows, "stock/apples", str(left))
        t.put(rows, "sold", "apple")
        t.delete(rows, "stock/pears")
        # The transaction sees its own writes.
        assert [row.value for row in t.scan(rows, "sold", "stock/z")] == [b"apple", b"2"]
        assert [row.key for row in t.scan(rows, limit=1)] == [b"sold"]
        return left

    assert meridian_client.transaction(buy) == 2
    assert [row.key for row in rows.scan()] == [b"sold", b"stock/apples"]


def test_it_runs_again_when_a_row_has_changed(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    rows.put("n", "1")
    seen = []

    def add(t: Transaction) -> None:
        row = t.get(rows, "n")
        assert row is not None
        seen.append(row.text)
        if len(seen) == 1:
            rows.put("n", "10")
        t.put(rows, "n", str(int(row.text) + 1))

    meridian_client.transaction(add)
    changed = rows.get("n")
    assert changed is not None and (seen, changed.text) == (["1", "10"], "11")


def test_an_exception_ends_it_without_writes(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    def fail(t: Transaction) -> None:
        t.put(rows, "a", "1")
        raise LookupError("no stock")

    with pytest.raises(LookupError, match="no stock"):
        meridian_client.transaction(fail)
    assert rows.count() == 0


def test_conflicts_and_requirements(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    def conflict(t: Transaction) -> None:
        t.get(rows, "n")
        rows.increment("n")
        t.put(rows, "a", "1")

    for _ in range(100):
        with pytest.raises(UnavailableError) as failed:
            meridian_client.transaction(conflict, deadline=0.5)
        # On a busy machine, the deadline can pass while the last attempt waits for its answer.
        if isinstance(failed.value, TransactionConflictError):
            break
    assert isinstance(failed.value, TransactionConflictError) and failed.value.outcome == "not applied"

    def require(t: Transaction) -> None:
        t.require(rows, "lock", if_value="mine")
        t.put(rows, "a", "1")

    with pytest.raises(RequirementFailedError):
        meridian_client.transaction(require)
    assert rows.get("a") is None
    rows.put("lock", "mine")
    meridian_client.transaction(require)
    assert rows.get("a") is not None


def test_its_time_is_limited(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    def wait(t: Transaction) -> None:
        while True:
            t.scan(rows)

    with pytest.raises(MeridianError) as failed:
        meridian_client.transaction(wait, deadline=0.2)
    assert isinstance(failed.value, DeadlineExceededError)


async def test_on_an_event_loop(async_client: AsyncClient, async_rows: AsyncKeyspace[bytes]) -> None:
    async def add(t: AsyncTransaction) -> int:
        row = await t.get(async_rows, "n")
        number = int(row.text) + 1 if row else 1
        t.put(async_rows, "n", str(number))
        return number

    numbers = await asyncio.gather(*[async_client.transaction(add) for _ in range(5)])
    assert sorted(numbers) == [1, 2, 3, 4, 5]


def test_a_function_that_would_not_run_is_refused(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    def generator(t: Transaction) -> Iterator[None]:
        t.put(rows, "a", "1")
        yield

    async def coroutine(t: Transaction) -> None:
        t.put(rows, "a", "1")

    async def async_generator(t: Transaction) -> AsyncIterator[None]:
        t.put(rows, "a", "1")
        yield

    def around(body: Callable[[Transaction], object]) -> Callable[[Transaction], object]:
        def outer(t: Transaction) -> object:
            t.put(rows, "b", "1")
            return body(t)

        return outer

    bodies: list[Callable[[Transaction], object]] = [generator, coroutine, async_generator]
    for body in [*bodies, *map(around, bodies)]:
        with pytest.raises(TypeError, match="cannot be a generator"):
            meridian_client.transaction(body)
    assert rows.count() == 0
    # A generator over what was read is an ordinary result.
    rows.put("c", "1")
    assert list(meridian_client.transaction(lambda t: (row.key for row in t.scan(rows)))) == [b"c"]


async def test_a_forgotten_await_is_refused(async_client: AsyncClient, async_rows: AsyncKeyspace[bytes]) -> None:
    async def inner(t: AsyncTransaction) -> None:
        t.put(async_rows, "a", "1")

    async def outer(t: AsyncTransaction) -> object:
        return inner(t)

    with pytest.raises(TypeError, match="must await"):
        await async_client.transaction(outer)


def test_it_cannot_be_used_after_its_end(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    ended = meridian_client.transaction(lambda t: t)
    with pytest.raises(RuntimeError, match="has ended"):
        ended.put(rows, "a", "1")
    with pytest.raises(RuntimeError, match="has ended"):
        ended.get(rows, "a")


def test_a_reader_that_keeps_losing_reads_a_snapshot_of_each_keyspace(
    meridian_client: Client, rows: Keyspace[bytes], numbers: Keyspace[int]
) -> None:
    runs = 0

    def change() -> None:
        rows.batch().increment("a").increment("b").write(atomic=True)

    def read(t: Transaction) -> set[bytes]:
        nonlocal runs
        runs += 1
        first = t.scan_prefix(rows, "a")
        if runs == 3:
            assert t.get(numbers, 7) is None, "a further keyspace needs a new snapshot"
        if runs <= 3:
            change()
        return {row.value for row in first + t.scan_prefix(rows, "b")}

    change()
    # A snapshot has little time. If a busy machine misses it, the transaction needs a fourth run.
    for _ in range(5):
        runs = 0
        assert len(meridian_client.transaction(read)) == 1
        if runs == 3:
            break
    assert runs == 3


async def test_concurrent_reads_see_one_moment(async_client: AsyncClient, async_rows: AsyncKeyspace[bytes]) -> None:
    keys = [f"n/{n}" for n in range(20)]

    async def change() -> None:
        batch = async_rows.batch()
        for key in keys:
            batch.increment(key)
        await batch.write(atomic=True)

    async def get_after_a_change(t: AsyncTransaction) -> Row[bytes] | None:
        if len(values) < 3:
            await change()
        return await t.get(async_rows, keys[0])

    async def read(t: AsyncTransaction) -> None:
        first = await t.get(async_rows, keys[1])
        others = [t.get(async_rows, key) for key in keys[2:]]
        found = await asyncio.gather(get_after_a_change(t), *others, return_exceptions=True)
        values.append({row.value for row in [first, *found] if isinstance(row, Row)})

    values: list[set[bytes]] = []
    await change()
    await async_client.transaction(read)
    assert len(values) >= 3 and all(len(seen) == 1 for seen in values)
