"""Fixtures for pytest. Installing the package is enough to use them.

| fixture | what it is |
|---|---|
| `meridian_cluster` | a `Cluster` of three nodes that all tests of a run share |
| `meridian_client` | a `Client` of it |
| `meridian_keyspace` | an empty `Keyspace` for one test |
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from ._sync import Client, Keyspace
from .testing import Cluster

_numbers = itertools.count(1)


@pytest.fixture(scope="session")
def meridian_cluster() -> Iterator[Cluster]:
    """A cluster of three nodes. It starts when the first test needs it, and stops after the last one."""
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def meridian_client(meridian_cluster: Cluster) -> Iterator[Client]:
    """A client that is connected to `meridian_cluster`."""
    with meridian_cluster.client() as client:
        yield client


@pytest.fixture
def meridian_keyspace(meridian_client: Client) -> Iterator[Keyspace[bytes]]:
    """A keyspace without rows. It is dropped after the test."""
    name = f"test-{next(_numbers)}"
    meridian_client.admin.create_keyspace(name)
    yield meridian_client.keyspace(name)
    meridian_client.admin.drop_keyspace(name, now=True)
