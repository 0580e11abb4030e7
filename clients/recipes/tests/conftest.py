"""Three `meridian` processes for all tests. `test.sh` prepares the folder in which the tests run."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass

import grpc
import pytest
from meridian.v1 import kv_pb2
from meridian_recipe import Client
from relay import Relay

#: Longer than any answer takes, also on a busy machine.
PATIENCE = 120


@dataclass
class Cluster:
    addresses: list[str]
    pids: list[int]
    #: The address of a `Relay` to the nodes.
    relay: str


def free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    program, folder, addresses = os.environ["MERIDIAN_PROGRAM"], tmp_path_factory.mktemp("nodes"), free_addresses(3)
    with ExitStack() as stack:
        pids = []
        for number, address in enumerate(addresses):
            others = ",".join(other for other in addresses if other != address)
            places = ["--data", folder / str(number), "--listen", address, "--http", "127.0.0.1:0", "--join", others]
            node = stack.enter_context(subprocess.Popen([program, "start", *map(str, places)], env={}))
            stack.callback(node.kill)
            pids.append(node.pid)
        subprocess.run([program, "init", "--endpoints", addresses[0], "--deadline", "2m"], env={}, check=True)
        for address in addresses:
            with closing(Client([address], retry_seconds=PATIENCE)) as one:
                one.read("Get", kv_pb2.GetRequest())
        nodes = stack.enter_context(closing(Client(addresses, PATIENCE, PATIENCE)))
        relay = grpc.server(ThreadPoolExecutor(1), [Relay(nodes)])
        port = relay.add_insecure_port("127.0.0.1:0")
        relay.start()
        stack.callback(relay.stop, None)
        yield Cluster(addresses, pids, f"127.0.0.1:{port}")
