"""The recipe for Python works against real nodes. `node.test.mjs` has the same tests for Node.js."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import grpc
import pytest
from conftest import PATIENCE, Cluster
from meridian.v1 import kv_pb2, kv_pb2_grpc, types_pb2
from meridian_recipe import Client, MeridianError, join_tokens


@pytest.fixture(name="client")
def patient_client(cluster: Cluster) -> Iterator[Client]:
    with closing(Client(cluster.addresses, PATIENCE, PATIENCE)) as client:
        yield client


def increment(client: Client, key: bytes) -> int:
    return int(client.write("Increment", kv_pb2.IncrementRequest(key=key, delta=1)).number)


def test_fifty_handlers_share_a_client_while_its_node_is_frozen(cluster: Cluster) -> None:
    def handle(number: int) -> int:
        if number == 100:
            os.kill(cluster.pids[0], signal.SIGSTOP)
        return increment(client, b"python/frozen")

    with closing(Client(cluster.addresses, retry_seconds=PATIENCE)) as client:
        try:
            with ThreadPoolExecutor(50) as handlers:
                assert sorted(handlers.map(handle, range(500))) == list(range(1, 501))
        finally:
            os.kill(cluster.pids[0], signal.SIGCONT)
        assert client.read("Get", kv_pb2.GetRequest(key=b"python/frozen")).row.value == b"500"


def test_an_expired_session_is_replaced(cluster: Cluster) -> None:
    with closing(Client([cluster.relay], PATIENCE, PATIENCE)) as client:
        assert [increment(client, b"expired/python") for _ in range(3)] == [1, 2, 3]


def test_a_write_without_an_answer_is_repeated_and_applied_once(cluster: Cluster) -> None:
    with closing(Client([cluster.relay], PATIENCE, PATIENCE)) as client:
        assert [increment(client, b"lost/python") for _ in range(3)] == [1, 2, 3]


def test_a_write_that_may_be_applied_is_not_repeated_in_a_new_session(cluster: Cluster) -> None:
    with closing(Client([cluster.relay], PATIENCE, PATIENCE)) as client:
        with pytest.raises(MeridianError) as caught:
            increment(client, b"lost+expired/python")
        assert (caught.value.kind, caught.value.may_be_applied) == ("SESSION_EXPIRED", True)
        assert increment(client, b"lost+expired/python") == 2


def test_an_error_has_its_kind_and_outcome(client: Client) -> None:
    with pytest.raises(MeridianError) as caught:
        client.write("Put", kv_pb2.PutRequest(keyspace="nothing"))
    assert (caught.value.kind, caught.value.may_be_applied) == ("KEYSPACE_UNKNOWN", False)


def test_a_node_of_another_cluster_refuses(cluster: Cluster) -> None:
    with closing(Client(cluster.addresses, PATIENCE, 0, "0" * 32)) as client, pytest.raises(MeridianError) as caught:
        increment(client, b"python/stranger")
    assert (caught.value.kind, caught.value.may_be_applied) == ("CLUSTER_MISMATCH", False)


def test_joined_tokens_stay_short_and_keep_the_latest(client: Client) -> None:
    writes = [kv_pb2.PutRequest(key=b"python/token", value=value) for value in (b"old", b"new")]
    old, new = (client.write("Put", write).info.session_token for write in writes)
    token = join_tokens(old, new, *[old] * 20_000)
    assert token == new
    options = types_pb2.ReadOptions(consistency=types_pb2.CONSISTENCY_SESSION, session_token=token)
    assert client.read("Get", kv_pb2.GetRequest(key=b"python/token", options=options)).row.value == b"new"


def test_a_quiet_watch_keeps_answering(cluster: Cluster) -> None:
    with grpc.insecure_channel(cluster.addresses[1]) as channel:
        replies = kv_pb2_grpc.KvStub(channel).WatchRows(kv_pb2.WatchRowsRequest(prefix=b"quiet/"), timeout=PATIENCE)
        for reply in (next(replies), next(replies)):
            assert reply.token and not reply.changes
