"""Keyspaces, leases and locks of another cluster are refused. Those of another client of the same cluster work."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
from meridian_kv import (
    AsyncClient,
    AsyncTransaction,
    Client,
    ClusterMismatchError,
    Keyspace,
    Transaction,
)
from meridian_kv.testing import DEADLINES, Cluster
from relay import Relay

USES: dict[str, Callable[[Transaction, Keyspace[bytes]], object]] = {
    "get": lambda t, rows: t.get(rows, "guest"),
    "scan": lambda t, rows: t.scan_prefix(rows, "guest"),
    "put": lambda t, rows: t.put(rows, "guest", ""),
    "delete": lambda t, rows: t.delete(rows, "guest"),
    "require": lambda t, rows: t.require(rows, "absent", if_absent=True),
}


@pytest.fixture
def client(relay: Relay) -> Iterator[Client]:
    with Client(relay.address, **DEADLINES) as client:
        relay.sent.clear()
        yield client


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("is_connected", [False, True])
def test_a_transaction_refuses_a_keyspace_even_if_its_function_catches_that(
    client: Client, relay: Relay, meridian_cluster: Cluster, use: str, is_connected: bool
) -> None:
    other = meridian_cluster.client()
    if is_connected:
        other.connect()

    def body(t: Transaction) -> None:
        t.put(client.keyspace(), "guest of its own", "")
        with suppress(ClusterMismatchError):
            USES[use](t, other.keyspace())

    with pytest.raises(ClusterMismatchError) as refused:
        client.transaction(body)
    assert refused.value.outcome == "not applied" and b"guest" not in relay.sent
    other.close()


def test_leases_and_locks_are_refused(client: Client, relay: Relay, meridian_client: Client) -> None:
    rows = client.keyspace()
    with meridian_client.lease(60) as lease, meridian_client.lock("guest", lease) as lock:
        calls: list[Callable[[], object]] = [
            lambda: rows.put("guest", "", lease=lease),
            lambda: rows.touch("guest", lease=lease),
            lambda: rows.lock("guest", lease),
            lambda: rows.try_lock("guest", lease),
            lambda: client.transaction(lambda t: t.require_lock(lock)),
        ]
        for call in calls:
            with pytest.raises(ClusterMismatchError):
                call()
    assert b"guest" not in relay.sent


@pytest.mark.parametrize("use", USES)
def test_two_clients_of_one_cluster_work_together(client: Client, relay: Relay, use: str) -> None:
    other = Client(relay.address, **DEADLINES)
    rows = other.keyspace()
    client.transaction(lambda t: USES[use](t, rows))
    with other.lease(60) as lease, client.lock("shared", lease) as lock:
        other.transaction(lambda t: t.require_lock(lock))
    other.close()
    client.transaction(lambda t: t.delete(rows, "guest"))


async def test_on_an_event_loop(async_client: AsyncClient, relay: Relay, meridian_cluster: Cluster) -> None:
    rows = meridian_cluster.async_client().keyspace()

    async def body(t: AsyncTransaction) -> None:
        t.delete(rows, "guest")

    await async_client.transaction(body)
    rows = AsyncClient(relay.address, **DEADLINES).keyspace()
    with pytest.raises(ClusterMismatchError):
        await async_client.transaction(body)
