"""A lock has one holder, a lock that nobody holds becomes free, and a program learns of a loss."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from meridian_kv import (
    AsyncClient,
    AsyncKeyspace,
    AsyncLease,
    Client,
    DeadlineExceededError,
    Keyspace,
    Lease,
    LockDroppedWarning,
    MeridianError,
    RequirementFailedError,
)
from meridian_kv.testing import DEADLINES, Cluster
from relay import Relay, eventually


@pytest.fixture
def lease(meridian_client: Client) -> Iterator[Lease]:
    with meridian_client.lease(600) as lease:
        yield lease


#: Code that drops a lock in the expression that takes it. `TAKE` stands for the call.
DROPPED = [
    "TAKE",
    "if TAKE: pass",
    "if not TAKE: pass",
    "if TAKE is not None: pass",
    "won = bool(TAKE)",
    "won = TAKE and True",
    "version = (TAKE).version",
    "won = [n for n in [1] if TAKE]",
    "ASYNC def take():\n  return TAKE\n if AWAIT take(): pass",
]
#: Code that keeps it, and relies on the release when the last reference goes.
KEPT = [
    "lock = TAKE",
    "if lock := TAKE: pass",
    "lock = TAKE\n del lock",
    "lock = TAKE\n lock = None",
    "locks = []\n locks.append(TAKE)\n locks.pop()",
    "locks = [TAKE for n in [1]]",
    "def work(lock): pass\n work(TAKE)",
    "ASYNC def work():\n  lock = TAKE\n  return True\n if AWAIT work(): pass",
    "ASYNC def work():\n  lock = TAKE\n  raise LookupError\n try: AWAIT work()\n except LookupError: pass",
    "ASYNC with TAKE: pass",
    "AWAIT (TAKE).release()",
]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("method", ["lock", "try_lock"])
async def test_only_a_lock_that_was_never_kept_has_a_warning(
    rows: Keyspace[bytes], async_rows: AsyncKeyspace[bytes], lease: Lease, is_async: bool, method: str
) -> None:
    for code in DROPPED + KEPT:
        text = f"async def program():\n {code}".replace("TAKE", f"AWAIT rows.{method}('lock', lease)")
        text = text.replace("AWAIT ", "await " * is_async).replace("ASYNC ", "async " * is_async)
        names: dict[str, Any] = {"rows": async_rows if is_async else rows, "lease": lease}
        exec(compile(text, "program.py", "exec"), names)  # noqa: S102
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            await names["program"]()
            await asyncio.sleep(0)
        places = [warning.filename for warning in caught if warning.category is LockDroppedWarning]
        assert places == (["program.py"] if code in DROPPED else []), code
        eventually(lambda: rows.get("lock") is None)


async def test_a_lock_that_a_task_returns_must_be_released(async_client: AsyncClient) -> None:
    async def take(lease: AsyncLease) -> None:
        await asyncio.ensure_future(async_client.lock("of a task", lease))
        await asyncio.sleep(0)

    async with async_client.lease(600) as lease:
        with pytest.warns(LockDroppedWarning):
            await take(lease)


@pytest.mark.parametrize("method", ["lock", "try_lock"])
async def test_a_lock_that_is_lost_while_the_loop_is_busy_is_not_returned(
    rows: Keyspace[bytes], async_rows: AsyncKeyspace[bytes], lease: Lease, method: str
) -> None:
    taking = asyncio.ensure_future(getattr(async_rows, method)("lock", lease))
    await asyncio.sleep(0)
    eventually(lambda: rows.get("lock"))
    lease.revoke()
    with suppress(DeadlineExceededError):
        assert await taking is None


def test_a_release_tells_whether_the_lock_was_lost(rows: Keyspace[bytes], lease: Lease) -> None:
    lock = rows.lock("lock", lease)
    assert (lock.release(), lock.release()) == (True, False)
    lock = rows.lock("lock", lease)
    rows.put("lock", "another")
    assert lock.release() is False and rows.delete("lock").existed
    with pytest.raises(RequirementFailedError, match="was lost"), rows.lock("lock", lease) as lock:
        rows.delete("lock")
        lock.wait_until_lost()
        assert not lock.is_held


async def test_a_wait_for_the_loss_ends_with_the_lease_or_the_release(
    async_client: AsyncClient, async_rows: AsyncKeyspace[bytes]
) -> None:
    lease = await async_client.lease(600)
    for is_released in [True, False]:
        lock = await async_rows.lock("lock", lease)
        lost = asyncio.ensure_future(lock.wait_until_lost())
        assert await async_rows.get("lock") and not lost.done()
        await (lock.release() if is_released else lease.revoke())
        await asyncio.wait_for(lost, 60)
        assert not await lock.release()


async def test_a_failed_or_cancelled_release_goes_on(relay: Relay) -> None:
    observer = Client(relay.address, **DEADLINES).keyspace()
    async with AsyncClient(relay.address, deadline=3, connect_deadline=60) as client, client.lease(600) as lease:
        await client.keyspace().put("service", "up", lease=lease, deadline=60)
        failed = await client.lock("release/failed", lease)
        cancelled = await client.lock("release/cancelled", lease)
        with relay.outage():
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(cancelled.release(), 0.1)
            with pytest.raises(MeridianError):
                await failed.release()
        eventually(lambda: observer.count_prefix("release/") == 0)
        assert lease.is_valid and observer.get("service")


EXITS = {
    "in a variable": "client = Client(ADDRESSES); lock = client.lock(NAME, client.lease(600))",
    "beside a daemon thread": """
def hold():
    lock = client.lock(NAME, client.lease(600))
    taken.set()
    lock.wait_until_lost()
client = Client(ADDRESSES); taken = threading.Event()
threading.Thread(target=hold, daemon=True).start()
taken.wait()
""",
    "dropped with its client": """
async def main():
    client = AsyncClient(ADDRESSES)
    lock = await client.lock(NAME, await client.lease(600))
asyncio.run(main())
""",
    "dropped before close": """
with Client(ADDRESSES) as client:
    lock = client.lock(NAME, client.lease(600))
    del lock
""",
}


def run(program: str, cluster: Cluster, name: str) -> str:
    imports = "import asyncio, atexit, os, sys, threading\nfrom meridian_kv import AsyncClient, Client\n"
    program = program.replace("ADDRESSES", f"{cluster.addresses}, **{DEADLINES}").replace("NAME", repr(name))
    command = [sys.executable, "-c", imports + program]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout


@pytest.mark.parametrize("case", EXITS)
def test_a_normal_exit_releases_a_lock(meridian_cluster: Cluster, meridian_client: Client, case: str) -> None:
    # An exit waits only briefly, which a busy machine can miss. One success could be luck.
    released = 0
    for attempt in range(8):
        run(EXITS[case], meridian_cluster, f"{case}/{attempt}")
        released += not meridian_client.keyspace().delete(f"{case}/{attempt}").existed
        if released == 3:
            return
    pytest.fail("the lock stays")


def test_exit_handlers_still_hold_the_lock_and_a_fork_leaves_it_alone(meridian_cluster: Cluster) -> None:
    program = """
client = Client(ADDRESSES)
lock = client.lock(NAME, client.lease(600))
if os.fork() == 0:
    sys.exit()
os.wait()
atexit.register(lambda: print(lock.release()))
"""
    quiet = "import warnings; warnings.simplefilter('ignore', DeprecationWarning)"  # of a fork with threads
    assert run(quiet + program, meridian_cluster, "exit") == "True\n"


def test_a_greenlet_does_not_wait_for_another_of_its_thread(meridian_cluster: Cluster) -> None:
    program = """
import gevent
client = Client(ADDRESSES)
lease = client.lease(600)
def work():
    try:
        with client.lock(NAME, lease):
            gevent.sleep(0.01)
    except RuntimeError as error:
        print(error)
        with client.lock("another lock", lease):
            while not (lock := client.try_lock(NAME, lease)):
                gevent.sleep(0.01)
            print(lock.release())
gevent.joinall([gevent.spawn(work), gevent.spawn(work)], raise_error=True)
"""
    said = run(program, meridian_cluster, "greenlets")
    assert said.startswith("another greenlet of this thread holds the lock") and said.endswith("\nTrue\n")
