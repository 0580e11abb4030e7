"""Following the changes of rows."""

from __future__ import annotations

import asyncio
import queue
import threading

import pytest

from meridian_kv import AsyncClient, AsyncKeyspace, Client, Event, HistoryCompactedError, Keyspace, MeridianError, _errors
from meridian_kv.testing import Cluster


def test_events_come_in_order(rows: Keyspace[bytes]) -> None:
    watch = rows.watch_prefix("svc/", previous=True)
    assert watch.token is None
    watch.begin()
    first = rows.put("svc/a", "1")
    rows.put("other", "1")
    rows.put("svc/a", "grün")
    rows.delete("svc/a")
    events = [next(watch) for _ in range(3)]
    assert events[0] == Event(b"svc/a", first.version, b"1", None)
    assert [(event.text, event.previous and event.previous.value) for event in events[1:]] == [("grün", b"1"), (None, "grün".encode())]
    assert events[0].version < events[1].version < events[2].version
    assert watch.next(timeout=0) is None
    rows.put("svc/b", "2")
    event = watch.next(timeout=60)
    assert event is not None and event.key == b"svc/b"


def test_a_token_continues_after_the_last_event(rows: Keyspace[bytes]) -> None:
    watch = rows.watch("a", "c", include_end=True, keys_only=True)
    watch.begin()
    # These changes come together, but the token counts only those that were taken.
    assert rows.batch().put("a", "1").put("b", "1").put("c", "1").put("d", "1").write().applied
    seen = []
    for event in watch:
        assert event.value == b""
        seen.append(event.key)
        if len(seen) == 3:
            break
        watch = rows.watch("a", "c", include_end=True, keys_only=True, token=watch.token)
        seen += [next(watch).key]
        break
    assert seen == [b"a", b"b"]
    assert next(watch).key == b"c"


def test_integer_keys(numbers: Keyspace[int]) -> None:
    watch = numbers.watch(10, 20)
    watch.begin()
    numbers.put(9, "no")
    numbers.put(10, "yes")
    assert next(watch).key == 10


def test_a_token_can_be_too_old() -> None:
    error = _errors.make({"kind": "HISTORY_COMPACTED", "metadata": {"oldest_token": "01ff"}})
    assert isinstance(error, HistoryCompactedError) and error.oldest_token == b"\x01\xff"


def test_closing_the_client_ends_a_watch(meridian_cluster: Cluster) -> None:
    client = meridian_cluster.client()
    watch = client.keyspace().watch()
    watch.begin()
    ended = []

    def follow() -> None:
        with pytest.raises(MeridianError, match="client was closed") as failed:
            next(watch)
        ended.append(failed)

    thread = threading.Thread(target=follow)
    thread.start()
    client.close()
    thread.join()
    assert ended
    with pytest.raises(RuntimeError, match="client is closed"):
        next(watch)


def test_closing_a_watch_ends_its_loop_and_keeps_its_token(rows: Keyspace[bytes]) -> None:
    watch = rows.watch()
    watch.begin()
    seen: queue.Queue[bytes] = queue.Queue()

    def follow() -> None:
        for event in watch:
            seen.put(event.key)
        seen.put(b"the end")

    threading.Thread(target=follow, daemon=True).start()
    rows.put("a", "1")
    assert seen.get(timeout=60) == b"a"
    watch.close()
    watch.close()
    assert seen.get(timeout=60) == b"the end"
    with pytest.raises(RuntimeError, match="watch is closed"):
        watch.next(timeout=0)
    rows.put("b", "2")
    assert next(rows.watch(token=watch.token)).key == b"b"


async def test_closing_a_watch_wakes_a_task(async_rows: AsyncKeyspace[bytes]) -> None:
    watch = async_rows.watch()
    waiting = asyncio.ensure_future(watch.next_group())
    await asyncio.sleep(0)
    watch.close()
    assert await asyncio.wait_for(waiting, 60) == []
    assert [event async for event in watch] == []


def test_other_requests_go_on_while_a_thread_watches(rows: Keyspace[bytes]) -> None:
    watch = rows.watch()
    watch.begin()
    seen: list[bytes] = []
    thread = threading.Thread(target=lambda: seen.extend(next(watch).key for _ in range(100)))
    thread.start()
    for n in range(100):
        rows.put(f"{n:03}", "x")
    thread.join()
    assert seen == [f"{n:03}".encode() for n in range(100)]


async def test_a_cancelled_wait_loses_no_event(async_rows: AsyncKeyspace[bytes]) -> None:
    watch = async_rows.watch()
    await watch.begin()
    seen = []
    for n in range(50):
        waiting = asyncio.ensure_future(watch.next(timeout=60))
        await asyncio.sleep(0)
        written = asyncio.ensure_future(async_rows.put(f"{n:03}", "x"))
        if n % 2:
            await written  # so the event may have come already
        waiting.cancel()
        try:
            event = await waiting
            assert event is not None
            seen.append(event)
        except asyncio.CancelledError:
            pass
        await written
    async for event in watch:
        seen.append(event)
        if len(seen) == 50:
            break
    assert [event.key for event in seen] == [f"{n:03}".encode() for n in range(50)]


def test_a_watch_returns_a_transaction_together(rows: Keyspace[bytes]) -> None:
    watch = rows.watch_prefix("a")
    watch.begin()
    assert watch.next_group(timeout=0) == []
    assert rows.batch().put("a1", "1").put("a2", "1").put("b", "1").write(atomic=True).applied
    rows.delete("a1")
    assert [[event.key for event in watch.next_group()] for _ in range(2)] == [[b"a1", b"a2"], [b"a1"]]
    with pytest.raises(MeridianError, match="both ordered and unordered"):
        rows.watch_prefix("a", ordered=True, unordered=True).begin()


def test_a_mirror_follows_its_rows_until_it_is_closed(meridian_client: Client, numbers: Keyspace[int]) -> None:
    numbers.put(1, "old")
    numbers.put(20, "outside")
    mirror = meridian_client.mirror(numbers.watch(0, 10))
    assert mirror.rows() == [numbers.get(1)] and not mirror.changed(timeout=0)
    numbers.delete(1)
    version = numbers.put(2, "new").version
    mirror.wait_for(version)
    assert (mirror.get(1), mirror.get(2), len(mirror), mirror.error) == (None, numbers.get(2), 1, None)
    assert mirror.version >= version and mirror.changed() and not mirror.changed(timeout=0)
    mirror.close()
    with pytest.raises(RuntimeError, match="mirror is closed"):
        mirror.get(2)


async def test_closing_a_mirror_ends_a_wait(async_client: AsyncClient, async_rows: AsyncKeyspace[bytes]) -> None:
    mirror = await async_client.mirror(async_rows.watch())
    changed = asyncio.ensure_future(mirror.changed())
    await asyncio.sleep(0)
    mirror.close()
    assert not await asyncio.wait_for(changed, 30)


async def test_a_mirror_wakes_an_event_loop(async_client: AsyncClient, async_rows: AsyncKeyspace[bytes]) -> None:
    mirror = await async_client.mirror(async_rows.watch())
    changed = asyncio.ensure_future(mirror.changed())
    await async_rows.put("a", "1")
    assert await changed and [row.key for row in mirror.rows()] == [b"a"]
    await async_client.close()
    with pytest.raises(RuntimeError, match="client is closed"):
        mirror.rows()
