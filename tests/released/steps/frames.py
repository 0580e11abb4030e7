"""Provokes the frames that a sample of the first cluster can miss."""

import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import taps
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from stores import Store
from support import PATIENCE_S, wait_until
from taps import (
    BEAT,
    CLIENT_REQUESTS,
    ETCD_CALLS,
    ETCD_RELAY,
    LEADERSHIP_CHECK,
    LONG_MAP_CHANGE,
    MAP_CHANGE,
    MAP_RELAY,
    NEWS,
    RAFT_APPEND,
    RAFT_SNAPSHOT,
    SPLIT_POINT,
    STEP,
    VERIFY,
    FrameFilter,
    Tap,
    first_frame,
    has_field,
    provoke,
)

LARGE_CLUSTER_NODES = 18
LARGE_CLUSTER_FIRST_PORT = 27201


def send_bundles(client, messages):
    """Sends many reads at once, until the node has passed some on in one frame."""

    def read_and_look():
        for keyspace in ("names", "events", "batches"):
            gets = [messages.GetRequest(keyspace=keyspace, key=key) for key in (b"a", b"harry", b"z") * 8]
            for call in [client.stub.Get.future(get) for get in gets]:
                call.result(PATIENCE_S)
        return (CLIENT_REQUESTS, True) in taps.heard_frames()

    wait_until("requests were bundled", read_and_look)


def of_a_large_cluster(binary):
    """Returns the kinds of frames that only a cluster of more than 17 nodes sends."""
    ports = range(LARGE_CLUSTER_FIRST_PORT, LARGE_CLUSTER_FIRST_PORT + LARGE_CLUSTER_NODES)
    first = f"127.0.0.1:{ports[0]}"
    dial = ",".join(f"127.0.0.1:{port}={taps.Tap(port).address}" for port in ports[:3])
    wanted = {(BEAT, False), (NEWS, False), (NEWS, True)}
    nodes = []
    with tempfile.TemporaryDirectory() as folder:
        try:
            for port in ports:
                words = f"start --data {port} --listen 127.0.0.1:{port} --http 127.0.0.1:0 --dial {dial}"
                words += f" --name host-{port}" + (f" --join {first}" if nodes else "")
                nodes.append(subprocess.Popen([binary, *words.split(" ")], cwd=folder, stderr=subprocess.DEVNULL))
            init = [binary, "init", "--endpoints", first]
            wait_until("the cluster is formed", lambda: subprocess.run(init, check=False).returncode == 0)
            wait_until("nodes ask for news", lambda: wanted <= taps.heard_frames().keys())
            nodes[-1].kill()
            time.sleep(5)  # Long enough for news of the silent node.
        finally:
            for node in nodes:
                node.kill()
                node.wait()
    heard = taps.heard_frames()
    return taps.sample({key: heard[key] for key in wanted})


def is_conflict_with_positions(kind, is_reply, body):
    return kind == RAFT_APPEND and is_reply and body.startswith(b"\0\4")


def of_a_conflict(cluster):
    """A follower misses writes and a change of its leader."""
    try:
        cluster.form()
        cluster.end({2: signal.SIGTERM})
        for number in range(30):
            cluster.ok(0, f"kv put a {number}")
        leader = cluster.partitions("default")[0]["leader"] - 1
        cluster.end({leader: signal.SIGTERM})
        cluster.start(leader)
        wait_until("a leader is elected", lambda: cluster.run(0, "kv put a again")["code"] == 0)
        cluster.start(2)
        wait_until("the follower reports a conflict", lambda: first_frame(is_conflict_with_positions))
    finally:
        cluster.kill()
    return first_frame(is_conflict_with_positions)


def is_call_of_lock(kind, is_reply, body):
    """The list begins with two bytes, and the fifth byte of a call is its method, 35."""
    return kind == ETCD_CALLS and not is_reply and body[6:7] == b"\x23"


def is_size_of_snapshot(kind: int, is_reply: bool, body: bytes) -> bool:
    """The form of a piece follows its address (25 bytes), its transfer and its offset."""
    return kind == RAFT_SNAPSHOT and not is_reply and body[41] == 2


def is_heartbeat_that_ends_with(lease: bytes) -> FrameFilter:
    """Four zeros are the number of entries."""
    return lambda kind, is_reply, body: kind == RAFT_APPEND and not is_reply and len(body) < 128 and body.endswith(bytes(4) + lease)


def is_promise_with_length(kind: int, is_reply: bool, body: bytes) -> bool:
    return kind == RAFT_APPEND and is_reply and body.startswith(b"\0\0") and len(body) == 6


def heard_so_far() -> bytes:
    """Rare frames that the other steps have caused."""
    leases = map(is_heartbeat_that_ends_with, (b"\1", b"\2"))
    return b"".join(map(first_frame, [is_call_of_lock, is_size_of_snapshot, is_promise_with_length, *leases]))


def of_transactions(cluster: Any) -> bytes:
    """A bundle of steps, a deferral, a hurry, a wait in a queue, and the answer to a bundle."""

    def transact(index: int) -> None:
        cluster.run(index, "kv transact --put a=1 --put h=1 --put z=1 --keyspace spread")

    def contend() -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(transact, 2 * list(range(len(cluster.nodes)))))

    return provoke(contend, [*(has_field(STEP, False, number) for number in (5, 6, 7, 8)), has_field(STEP, True, 6)])


def of_reads(clients: list[Any], messages: Any) -> bytes:
    """Forwarded bundles with an offset, a delimiter and a count, which their prefixes tell apart."""
    reads = {
        b"with-offset": ("scan", {"limit": 1, "offset": 1}),
        b"with-delimiter": ("scan", {"limit": 1, "delimiter": b"/"}),
        b"counted": ("count", {}),
    }

    def read() -> None:
        for prefix, (op, fields) in reads.items():
            asked = {op: {"keyspace": "spread", "prefix": prefix, **fields}}
            batch = messages.PipelineRequest(requests=[messages.Request(id=number, **asked) for number in range(1, 5)])
            for client in clients:
                list(client.stub.Pipeline(iter([batch]), PATIENCE_S))

    def is_bundle_with(prefix: bytes) -> FrameFilter:
        return lambda kind, is_reply, body: kind == CLIENT_REQUESTS and not is_reply and prefix in body

    return provoke(read, [is_bundle_with(prefix) for prefix in reads])


def of_a_relay(cluster: Any) -> bytes:
    """A node asks another one to pass the map on, because its own questions are lost."""

    def is_request(kind: int, is_reply: bool, _body: bytes) -> bool:
        return kind == MAP_RELAY and not is_reply

    def is_answer(kind: int, is_reply: bool, body: bytes) -> bool:
        return kind == MAP_RELAY and is_reply and len(body) > 0

    def change_the_map() -> None:
        is_relayed = False

        def loses(kind: int, _is_reply: bool, _body: bytes) -> bool:
            nonlocal is_relayed
            is_relayed = is_relayed or kind == MAP_RELAY
            return kind in (MAP_CHANGE, LONG_MAP_CHANGE) and not is_relayed

        Tap.loses = loses
        cluster.ok(0, f"keyspace create k{time.time_ns()} --partitions 1")
        Tap.loses = Tap.loses_nothing

    return provoke(change_the_map, [is_request, is_answer])


def of_a_split(client: Any) -> bytes:
    """The question for a split point, with the least size."""

    def grow() -> None:
        for letter in "ahz":
            client.put("spread", f"{letter}{time.time_ns()}".encode(), bytes(8 << 10))
        time.sleep(0.2)

    return provoke(grow, [lambda kind, is_reply, body: kind == SPLIT_POINT and not is_reply and len(body) == 17])


def of_a_suspicion(cluster: Any) -> bytes:
    """A follower loses its connections, asks whether its leader still leads, and gets an answer."""

    def disconnect() -> None:
        cluster.ok(0, "kv put awake 1")
        for tap in cluster.taps.values():
            tap.disconnect()
        time.sleep(1)

    def is_check(wants_reply: bool) -> FrameFilter:
        return lambda kind, is_reply, _body: (kind, is_reply) == (LEADERSHIP_CHECK, wants_reply)

    return provoke(disconnect, [is_check(False), is_check(True)])


def of_a_busy_cluster(cluster: Any, client_at: Callable[[str], Any], messages: Any) -> bytes:
    """The frames of a repair, of transactions, reads, a relayed map, a split and a suspicion."""
    cluster.settings += ["split_bytes=64KiB"]
    try:
        cluster.form()
        cluster.ok(0, "keyspace create spread --replicas 1 --split-at g,n")
        cluster.ok(0, "cluster verify --repair")
        clients = [client_at(cluster.address(index)) for index in range(len(cluster.nodes))]
        frames = first_frame(has_field(VERIFY, False, 2))
        frames += of_transactions(cluster)
        frames += of_reads(clients, messages)
        frames += of_a_relay(cluster)
        frames += of_a_split(clients[0])
        frames += of_a_suspicion(cluster)
    finally:
        cluster.kill()
    return frames


def of_a_relayed_snapshot(cluster: Any, token: str) -> bytes:
    """Asks each node for a snapshot of a store. Two of them have no replica."""
    for address in cluster.etcd_addresses():
        with Store(address, token).open("maintenance/snapshot", {}) as response:
            response.read()
    frame: bytes = first_frame(has_field(ETCD_RELAY, False, 7))
    return frame


def is_vote_with_bounds(kind: int, is_reply: bool, body: bytes) -> bool:
    """The answer to a bundle of steps has each vote in its field 6. The bounds are field 8 of a vote."""
    if (kind, is_reply) != (STEP, True):
        return False
    votes = [field.data for field in UnknownFieldSet(Empty.FromString(body)) if field.field_number == 6]
    return any(has_field(STEP, True, 8)(kind, is_reply, vote) for vote in votes)


def of_a_vote(cluster: Any) -> bytes:
    """The vote on a step of a transaction, with the epoch of bounds that a split has changed."""
    cluster.ok(0, "keyspace create spread --split-at m")
    for key in "gt":
        cluster.ok(0, f"partition split --at {key} --keyspace spread")

    def transact() -> None:
        for index in range(len(cluster.nodes)):
            cluster.run(index, "kv transact --put a=1 --put h=1 --put n=1 --put z=1 --keyspace spread")

    frame: bytes = provoke(transact, [is_vote_with_bounds])
    return frame
