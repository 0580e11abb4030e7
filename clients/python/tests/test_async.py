"""The client on event loops."""

from __future__ import annotations

import asyncio
import inspect
import socket
import threading

import pytest
import uvloop

from meridian_kv import AsyncClient, AsyncKeyspace, NotFoundError, OutcomeUnknownError, _async, _sync
from meridian_kv.testing import Cluster


async def test_operations(async_rows: AsyncKeyspace[bytes]) -> None:
    assert (await async_rows.put("a", "1")).applied
    row = await async_rows.get("a")
    assert row is not None and row.value == b"1"
    assert (await async_rows.batch().put("b", "2").put("c", "3").write()).applied
    assert [row.key async for row in async_rows.scan(page_rows=1)] == [b"a", b"b", b"c"]
    assert len(await async_rows.scan("b").all()) == 2
    assert [len(page.rows) async for page in async_rows.scan(page_rows=2).pages()] == [2, 1]
    with pytest.raises(NotFoundError):
        await async_rows.delete("d", must_exist=True)


async def test_many_requests_at_once(async_rows: AsyncKeyspace[bytes]) -> None:
    await asyncio.gather(*[async_rows.put(f"{n:03}", str(n)) for n in range(300)])
    async with asyncio.timeout(60) if hasattr(asyncio, "timeout") else asyncio.Lock():
        found = await asyncio.gather(*[async_rows.get(f"{n:03}") for n in range(300)])
    assert [row and row.text for row in found] == [str(n) for n in range(300)]


async def test_a_cancelled_request_disturbs_no_other(async_rows: AsyncKeyspace[bytes]) -> None:
    cancelled = asyncio.create_task(async_rows.get("a"))
    await asyncio.sleep(0)
    cancelled.cancel()
    with pytest.raises(asyncio.CancelledError):
        await cancelled
    assert await async_rows.count() == 0


async def test_closing_fails_requests_that_wait() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = AsyncClient(f"127.0.0.1:{server.getsockname()[1]}", connect_deadline=60)
        waiting = asyncio.create_task(client.connect())
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(OutcomeUnknownError, match="client was closed"):
            await waiting


def test_an_event_loop_without_add_reader_gets_its_answers(meridian_cluster: Cluster) -> None:
    class AsOnWindows(asyncio.SelectorEventLoop):
        def add_reader(self, *arguments: object) -> None:
            raise NotImplementedError

    async def count() -> list[int]:
        async with meridian_cluster.async_client() as client:
            first = await client.keyspace().count()
            return [first, *await asyncio.gather(*[client.keyspace().count() for _ in range(200)])]

    loop = AsOnWindows()
    assert loop.run_until_complete(asyncio.wait_for(count(), 60)) == [0] * 201
    loop.close()


def test_event_loops_share_a_client(meridian_cluster: Cluster) -> None:
    client = meridian_cluster.async_client()

    async def count() -> int:
        return await client.keyspace().count()

    counts = [asyncio.run(count()), asyncio.run(count()), uvloop.run(count())]
    threads = [threading.Thread(target=lambda: counts.append(asyncio.run(count()))) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert counts == [0] * 7
    asyncio.run(client.close())


@pytest.mark.parametrize("name", ["Client", "Keyspace", "Scan", "Batch", "Admin"])
def test_both_kinds_of_classes_have_the_same_methods(name: str) -> None:
    def methods(of: type) -> dict[str, str]:
        found = inspect.getmembers(of, lambda member: inspect.isfunction(member))
        return {name: str(inspect.signature(method)) for name, method in found if not name.startswith("__")}

    blocking, for_loops = methods(getattr(_sync, name)), methods(getattr(_async, f"Async{name}"))
    assert blocking.keys() == for_loops.keys()
