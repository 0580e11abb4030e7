"""Rows that end in batches and transactions, `touch`, prefixes, and leases that nothing keeps."""

from __future__ import annotations

import asyncio
import warnings

import numpy
import pytest

from meridian_kv import (
    AsyncClient,
    AsyncKeyspace,
    Client,
    InvalidFieldError,
    Keyspace,
    LeaseDroppedWarning,
    Transaction,
)


def ends(rows: Keyspace[bytes], key: str) -> object:
    found = rows.get_with_expiry(key)
    assert found is not None
    return found[1].at


def test_touch_changes_only_the_end(rows: Keyspace[bytes]) -> None:
    version = rows.put("session", "anna").version
    assert ends(rows, "session") is None
    assert rows.touch("session", ttl=3600).applied
    row = rows.get("session")
    assert row is not None and (row.value, row.version) == (b"anna", version) and ends(rows, "session") is not None
    assert not rows.touch("missing", ttl=1).applied and rows.get("missing") is None
    assert not rows.touch("session", ttl=1, if_value="bo").applied
    with pytest.raises(ValueError, match="give ttl or lease"):
        rows.touch("session")


def test_batches_and_transactions_write_rows_that_end(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    assert rows.batch().put("a", "1", ttl=3600, if_absent=True).put("b", "2").write().applied

    def body(t: Transaction) -> list[bytes]:
        t.put(rows, "c/1", "3", ttl=3600)
        t.put(rows, "c/2", "4")
        return [row.value for row in t.scan_prefix(rows, "c/")]

    assert meridian_client.transaction(body) == [b"3", b"4"]
    assert [ends(rows, key) is not None for key in ["a", "b", "c/1", "c/2"]] == [True, False, True, False]


def test_prefixes(rows: Keyspace[bytes], numbers: Keyspace[int]) -> None:
    for key in [b"q", b"q/1", b"q/\xff", b"q0", b"\xff", b"\xff\xff"]:
        rows.put(key, "")
    assert [rows.count_prefix(prefix) for prefix in [b"q/", b"\xff", b""]] == [2, 2, 6]
    assert rows.delete_prefix("q/") == 2 and rows.count() == 4
    with pytest.raises(ValueError, match="prefix is empty"):
        rows.delete_prefix("")
    with pytest.raises(TypeError, match="no prefix"):
        numbers.delete_prefix("1")


def test_integers_of_numpy_are_keys(rows: Keyspace[bytes], numbers: Keyspace[int]) -> None:
    numbers.put(numpy.int64(7), "seven")
    assert [row and row.key for row in numbers.get_many(numpy.arange(6, 8))] == [None, 7]
    assert len(rows.get_many(str(key) for key in range(5_000))) == 5_000
    with pytest.raises(TypeError, match="integer_keyspace"):
        rows.get(numpy.uint8(7))


def test_errors_name_the_argument_and_use_seconds(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    with pytest.raises(InvalidFieldError, match=r"ttl: is 0\.5 s; a lease lasts 1 s to 86400 s") as raised:
        meridian_client.lease(0.5)
    assert raised.value.field == "ttl"
    with pytest.raises(InvalidFieldError, match="ttl: is 1000000000 s"):
        rows.put("k", "v", ttl=10**9)
    with pytest.raises(InvalidFieldError, match="max_staleness: "):
        rows.get("k", max_staleness=10**9)


def test_a_lease_that_nothing_keeps_has_a_warning(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    with pytest.warns(LeaseDroppedWarning) as caught:
        rows.put("k", "v", lease=meridian_client.lease(10))
    assert caught[0].filename == __file__
    with warnings.catch_warnings(record=True) as none:
        warnings.simplefilter("always")
        with meridian_client.lease(10) as lease:
            rows.put("k", "v", lease=lease)
        del lease
    assert not none


async def test_leases_and_locks_are_entered_or_awaited(async_client: AsyncClient, async_rows: AsyncKeyspace[bytes]) -> None:
    async with async_client.lease(10) as lease, async_rows.lock("job", lease) as lock:
        assert lock.is_held and await async_rows.count() == 1
    assert not lease.is_valid and await async_rows.count() == 0
    async with await asyncio.create_task(async_client.lease(10)) as other:
        assert other.is_valid
