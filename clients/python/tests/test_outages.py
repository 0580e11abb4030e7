"""A call that has ended stays ended: every operation of both clients, at its deadline, its cancellation and `close`."""

from __future__ import annotations

import asyncio
import inspect
import signal
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
from meridian_kv import (
    AsyncClient,
    AsyncKeyspace,
    AsyncTransaction,
    Client,
    Keyspace,
    KeyTooLargeError,
    MeridianError,
    UnavailableError,
    UnreachableError,
)
from meridian_kv.testing import DEADLINES
from relay import Relay, eventually

#: Is part of each request that must never reach the node.
LATE = "too-late"
#: A limit that no test waits for.
NEVER = 3600.0


def transaction(client: Any, rows: Any) -> Any:
    async def on_loop(t: AsyncTransaction) -> None:
        t.put(rows, LATE, "")

    return client.transaction(on_loop if isinstance(client, AsyncClient) else lambda t: t.put(rows, LATE, ""))


def first(items: Any) -> Any:
    return anext(aiter(items)) if hasattr(items, "__aiter__") else next(iter(items))


#: Each takes a client of either kind, one of its keyspaces, and a lease.
Operation = Callable[[Any, Any, Any], Any]
READS: dict[str, Operation] = {
    "get": lambda client, rows, lease: rows.get(LATE),
    "get_with_info": lambda client, rows, lease: rows.get_with_info(LATE),
    "get_with_expiry": lambda client, rows, lease: rows.get_with_expiry(LATE),
    "get_many": lambda client, rows, lease: rows.get_many([LATE]),
    "get_many_with_info": lambda client, rows, lease: rows.get_many_with_info([LATE]),
    "count_with_info": lambda client, rows, lease: rows.count_with_info(LATE),
    "count": lambda client, rows, lease: rows.count(LATE),
    "count_prefix": lambda client, rows, lease: rows.count_prefix(LATE),
    "scan": lambda client, rows, lease: rows.scan(LATE).all(),
    "scan_prefix": lambda client, rows, lease: first(rows.scan_prefix(LATE)),
    "snapshot": lambda client, rows, lease: client.snapshot(),
}
WRITES: dict[str, Operation] = {
    "put": lambda client, rows, lease: rows.put(LATE, ""),
    "touch": lambda client, rows, lease: rows.touch(LATE, lease=lease),
    "delete": lambda client, rows, lease: rows.delete(LATE),
    "compare_and_set": lambda client, rows, lease: rows.compare_and_set(LATE, None, ""),
    "compare_and_delete": lambda client, rows, lease: rows.compare_and_delete(LATE, ""),
    "increment": lambda client, rows, lease: rows.increment(LATE),
    "delete_range": lambda client, rows, lease: rows.delete_range(LATE, None),
    "delete_prefix": lambda client, rows, lease: rows.delete_prefix(LATE),
    "batch": lambda client, rows, lease: rows.batch().put(LATE, "").write(atomic=True),
    "transaction": lambda client, rows, lease: transaction(client, rows),
    "lease": lambda client, rows, lease: client.lease(60),
    # The clean-up of a lock may be sent later, so the tests look for its row instead.
    "try_lock": lambda client, rows, lease: rows.try_lock("outage/lock", lease),
    "lock": lambda client, rows, lease: rows.lock("outage/lock", lease, within=1),
}
#: These have other limits than the deadline of the client. In `ALL`, a lock waits without a limit.
OTHERS: dict[str, Operation] = {
    # A watch outlives a wait for it, so it may go on asking.
    "watch": lambda client, rows, lease: rows.watch("outage/none").begin(),
    "watch_prefix": lambda client, rows, lease: first(rows.watch_prefix("outage/none")),
    "mirror": lambda client, rows, lease: client.mirror(rows.watch(LATE)),
    "lock": lambda client, rows, lease: rows.lock("outage/lock", lease),
    "admin": lambda client, rows, lease: client.admin.create_keyspace(LATE),
}
ALL = READS | WRITES | OTHERS


def test_the_table_has_every_operation() -> None:
    local = {"close", "connect", "cluster_id", "integer_keyspace", "keyspace", "session"}
    assert {name for name in [*vars(Client), *vars(Keyspace)] if not name.startswith("_")} - local == set(ALL)


class Scene:
    """A client of either kind, and a lease for it. Blocking calls run in threads."""

    def __init__(self, relay: Relay, kind: type[Client | AsyncClient], deadline: float) -> None:
        self.relay = relay
        self.client: Any = kind(relay.address, deadline=deadline, connect_deadline=NEVER)
        self.observer = Client(relay.address, **DEADLINES)
        self.lease = self.observer.lease(600)
        self.threads = ThreadPoolExecutor(len(ALL))
        relay.sent.clear()

    def call(self, operation: Operation) -> Any:
        return operation(self.client, self.client.keyspace(), self.lease)

    def start(self, operation: Operation) -> asyncio.Future[Any]:
        if isinstance(self.client, AsyncClient):
            return asyncio.ensure_future(self.call(operation))
        return asyncio.wrap_future(self.threads.submit(self.call, operation))

    async def until_it_works(self) -> None:
        for _ in range(300):
            if not await error_of(self.start(lambda client, rows, lease: rows.put("outage/works", ""))):
                return
            await asyncio.sleep(0.1)
        pytest.fail("the client does not reach the node")

    @contextmanager
    def outage(self) -> Iterator[None]:
        with self.relay.outage(is_silent=True):
            # The client sees its connections end, so that it sends nothing into them.
            time.sleep(0.3)
            yield

    async def check_that_nothing_comes_later(self) -> None:
        # Longer than the pauses between retries.
        await asyncio.sleep(1.2)
        assert LATE.encode() not in self.relay.sent
        eventually(lambda: self.observer.keyspace().get("outage/lock") is None)
        if inspect.isawaitable(closed := self.client.close()):
            await closed
        self.lease.revoke()
        self.observer.close()
        self.threads.shutdown()


async def error_of(call: Awaitable[Any]) -> MeridianError | None:
    try:
        await asyncio.wait_for(call, 60)
    except MeridianError as error:
        return error
    return None


kinds = pytest.mark.parametrize("kind", [Client, AsyncClient])
states = pytest.mark.parametrize("was_connected", [False, True])


@kinds
@states
async def test_calls_end_at_their_deadlines(relay: Relay, kind: Any, was_connected: bool) -> None:
    scene = Scene(relay, kind, deadline=1)
    if was_connected:
        await scene.until_it_works()
    with scene.outage():
        calls = {name: scene.start(operation) for name, operation in (READS | WRITES).items()}
        for name, call in calls.items():
            error = await error_of(call)
            assert error, name
            if not was_connected:
                assert isinstance(error, UnreachableError) and relay.address in error.message, name
                assert error.outcome == ("not applied" if name in WRITES else None), name
    await scene.until_it_works()
    await scene.check_that_nothing_comes_later()


@states
async def test_cancelled_calls_are_not_sent(relay: Relay, was_connected: bool) -> None:
    scene = Scene(relay, AsyncClient, deadline=NEVER)
    if was_connected:
        await scene.until_it_works()
    with scene.outage():
        calls = [scene.start(operation) for operation in ALL.values()]
        await asyncio.sleep(0.3)
        for call in calls:
            call.cancel()
    # The cancellation has its effect although the loop does not run.
    time.sleep(1.2)  # noqa: ASYNC251
    await asyncio.gather(*calls, return_exceptions=True)
    await scene.until_it_works()
    await scene.check_that_nothing_comes_later()


@states
async def test_interrupted_calls_are_not_sent(relay: Relay, was_connected: bool) -> None:
    scene = Scene(relay, Client, deadline=NEVER)
    if was_connected:
        await scene.until_it_works()
    before = signal.signal(signal.SIGALRM, signal.default_int_handler)
    with scene.outage():
        for operation in ALL.values():
            # Some calls give up by themselves when no node answers.
            with pytest.raises((KeyboardInterrupt, UnreachableError)):
                try:
                    signal.setitimer(signal.ITIMER_REAL, 0.02)
                    scene.call(operation)
                finally:
                    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)
    await scene.until_it_works()
    await scene.check_that_nothing_comes_later()


@kinds
@states
async def test_close_ends_all_calls(relay: Relay, kind: Any, was_connected: bool) -> None:
    scene = Scene(relay, kind, deadline=NEVER)
    if was_connected:
        await scene.until_it_works()
    with scene.outage():
        calls = {name: scene.start(operation) for name, operation in ALL.items()}
        await asyncio.sleep(0.5)
        if inspect.isawaitable(closed := scene.client.close()):
            await closed
        await asyncio.wait(calls.values(), timeout=60)
        for name, call in calls.items():
            error = call.exception()
            # A call that begins after `close` raises `RuntimeError`.
            assert isinstance(error, MeridianError | RuntimeError), name
            if isinstance(error, MeridianError) and name in WRITES and not was_connected:
                assert error.outcome == "not applied", name
    await scene.check_that_nothing_comes_later()


@kinds
async def test_close_ends_a_pending_dial(kind: Any) -> None:
    # A server whose queue is full answers no SYN.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        port = server.getsockname()[1]

        def is_dialing() -> bool:
            with open("/proc/net/tcp") as table:
                return any(line.split()[2:4] == [f"0100007F:{port:04X}", "02"] for line in table)

        client = kind(f"127.0.0.1:{port}", connect_deadline=NEVER)
        watch = client.keyspace().watch()
        if inspect.isawaitable(event := watch.next(timeout=0.05)):
            event = await event
        assert event is None, "the timeout of a watch includes connecting"
        eventually(is_dialing)
        if inspect.isawaitable(closed := client.close()):
            await closed
        eventually(lambda: not is_dialing())


async def test_calls_share_one_attempt_to_connect(relay: Relay) -> None:
    asked: list[None] = []

    def slow_token() -> str:
        asked.append(None)
        time.sleep(0.5)
        raise LookupError("no token")

    rows = AsyncClient(relay.address, token_callback=slow_token, **DEADLINES).keyspace()
    errors = await asyncio.gather(*[error_of(rows.get("a")) for _ in range(5)])
    assert all("no token" in str(error) for error in errors) and len(asked) == 1
    assert await error_of(rows.get("a")) and len(asked) == 2, "a later call tries again"


def test_short_waits_of_a_watch_report_that_no_node_answers(relay: Relay) -> None:
    with relay.outage(), pytest.raises(UnreachableError):
        watch = Client(relay.address, connect_deadline=0.3).keyspace().watch()
        eventually(lambda: watch.next(timeout=0.01))


async def test_a_long_connect_deadline_alone_lets_calls_wait_for_the_cluster(relay: Relay) -> None:
    rows: AsyncKeyspace[bytes] = AsyncClient(relay.address, connect_deadline=NEVER).keyspace()
    with relay.outage():
        waiting = asyncio.ensure_future(rows.get("a"))
        assert isinstance(await error_of(rows.get("a", deadline=5.5)), UnreachableError)
    assert await waiting is None


@states
@pytest.mark.parametrize("atomic", [False, True])
def test_a_batch_that_was_not_applied_can_be_written_again(relay: Relay, was_connected: bool, atomic: bool) -> None:
    client = Client(relay.address, **DEADLINES)
    batch = client.keyspace().batch().put("batch/a", "1").put("batch/b", "2")

    def is_written(deadline: float | None = None) -> bool:
        try:
            return batch.write(atomic=atomic, deadline=deadline).applied
        except UnavailableError:
            return False

    if was_connected:
        client.connect()
    with relay.outage():
        assert not is_written(deadline=0.2)
    assert len(batch) == 2
    eventually(is_written)
    assert len(batch) == 0
    assert client.keyspace().delete_prefix("batch/") == 2
    client.close()


def test_a_new_item_discards_those_of_a_failed_write(rows: Keyspace[bytes]) -> None:
    batch = rows.batch().put("k" * 100_000, "").put("a", "")
    with pytest.raises(KeyTooLargeError):
        batch.write(atomic=True)
    assert batch.put("b", "").write() and [row.key for row in rows.scan()] == [b"b"]
