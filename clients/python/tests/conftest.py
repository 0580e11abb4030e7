"""Fixtures of all tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio
from relay import Relay, relayed_node

from meridian_kv import AsyncClient, AsyncKeyspace, Client, Keyspace
from meridian_kv.testing import Cluster


@pytest.fixture
def rows(meridian_keyspace: Keyspace[bytes]) -> Keyspace[bytes]:
    return meridian_keyspace


@pytest.fixture
def numbers(meridian_client: Client) -> Iterator[Keyspace[int]]:
    """A keyspace with the integers from 0 to 999 as keys."""
    meridian_client.admin.create_keyspace("numbers", keys="integer", max=1_000, partitions=4)
    yield meridian_client.integer_keyspace("numbers")
    meridian_client.admin.drop_keyspace("numbers")


@pytest_asyncio.fixture
async def async_client(meridian_cluster: Cluster) -> AsyncIterator[AsyncClient]:
    async with meridian_cluster.async_client() as client:
        yield client


@pytest.fixture
def async_rows(async_client: AsyncClient, rows: Keyspace[bytes]) -> AsyncKeyspace[bytes]:
    """The keyspace of `rows`, for event loops."""
    return async_client.keyspace(rows.name)


@pytest.fixture(scope="session")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Relay]:
    """The way to a second cluster, of one node."""
    with relayed_node(tmp_path_factory.mktemp("node")) as relay:
        yield relay
