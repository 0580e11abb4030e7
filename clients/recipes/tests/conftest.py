"""Three `meridian` processes for all tests. `test.sh` prepares the folder in which the tests run."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass

import grpc
import pytest
from meridian_recipe import Client
from nodes import Nodes
from relay import Relay

#: Longer than any answer takes, also on a busy machine.
PATIENCE = 120


@dataclass
class Cluster:
    addresses: list[str]
    pids: list[int]
    #: The address of a `Relay` to the nodes.
    relay: str


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as stack:
        started = stack.enter_context(Nodes(tmp_path_factory.mktemp("nodes")))
        addresses = started.addresses
        pids = [started.pid(node) for node in range(len(addresses))]
        nodes = stack.enter_context(closing(Client(addresses, PATIENCE, PATIENCE)))
        relay = grpc.server(ThreadPoolExecutor(1), [Relay(nodes)])
        port = relay.add_insecure_port("127.0.0.1:0")
        relay.start()
        stack.callback(relay.stop, None)
        yield Cluster(addresses, pids, f"127.0.0.1:{port}")
