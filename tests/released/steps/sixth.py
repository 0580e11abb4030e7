"""The steps of `record.py` for what the sixth release has added: scans with an offset or a delimiter, the files and frames of checks
and repairs, swept nodes and quotas, and bundled steps of transactions. It also lists the findings and the alerts.

A `cluster` is a `Cluster` of `record.py`, a `client` is its `Client`, and `messages` is the module that it generates from `kv.proto`.
"""

import json
import re
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from fifth import RAFT_APPEND, first_frame
from fourth import CLIENT_REQUESTS, has_snapshot
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from taps import Tap
from third import PATIENCE_S, STEP, wait_until

Json = dict[str, Any]
# Selects frames by their kind, whether they are answers, and their body.
FrameFilter = Callable[[int, bool, bytes], bool]

# Kinds of frames.
RAFT_SNAPSHOT = 6
MAP_CHANGE = 10
SPLIT_POINT = 14
LONG_MAP_CHANGE = 30
MAP_RELAY = 32
VERIFY = 34
HOUR_MS = 3_600_000
# The placement driver sweeps every ten seconds.
SWEEP_S = 12
# From the seventh release on, the damage that a process finds within a minute counts once.
ONE_EVENT_S = 65
FOLDER_KEYS = ["a/1", "a/2", "b", "c/d/1", "c/d/2", "c/e", "c/f/1", "c/f/2", "c/g"]
# Read-only commands on the recorded data.
COMMANDS = """
kv scan --keyspace folders --offset 5 --limit 3 -o json
kv scan --keyspace folders --offset 2 --reverse -o plain
kv scan --keyspace folders --delimiter / -o json
kv scan --keyspace folders --prefix c/ --delimiter / --keys-only -o plain
kv count --keyspace folders --prefix c/ --from c/e -o plain
etcd access --store t1 -o json
""".strip().splitlines()
# Commands that follow the tour of the fifth release.
TOUR = """
kv scan --offset 1 --delimiter / -o json
kv del --prefix w --from w2 -o json
cluster verify -o json
cluster verify --repair -o json
etcd access --store t1 -o json
docs -o json
docs unclean_starts -o json
""".strip().splitlines()


def end_a_quota(cluster: Any) -> None:
    """Leaves a quota without its keyspace, and waits until a sweep has found it."""
    cluster.ok(0, "keyspace create monthly --partitions 1")
    cluster.ok(0, "keyspace quota monthly --rows 7")
    cluster.ok(0, "keyspace drop monthly --now")
    time.sleep(SWEEP_S)


def fill(cluster: Any, client: Any) -> Json:
    """Adds keys with delimiters, a sweep and a check. Returns the fields of `Facts` in `sixth.rs`."""
    cluster.ok(0, "keyspace create folders --split-at c/d/2")
    for key in FOLDER_KEYS:
        client.put("folders", key.encode(), b"1")
    end_a_quota(cluster)
    cluster.ok(0, "cluster verify")

    page = client.ask(scan={"keyspace": "folders", "prefix": b"c/", "delimiter": b"/", "page_rows": 1}).scan
    assert [row.key for row in page.rows] == [b"c/d/1"], page
    return {"page_token": list(page.next_page_token)}


def flip_a_bit(file: Path) -> None:
    with file.open("r+b") as opened:
        content = opened.read()
        middle = len(content) // 2
        opened.seek(middle)
        opened.write(bytes([content[middle] ^ 1]))


def replace_the_third_node(cluster: Any) -> None:
    """Damages the identity of n3. Its files go to folders named `damaged`, and n4 starts in its directory."""
    data = cluster.dir / "node3"
    cluster.end({2: signal.SIGTERM})
    flip_a_bit(data / "identity.json")
    wait_until("n3 is replaced", lambda: cluster.run(0, f"node replace {cluster.address(2)} --data {data}")["code"] == 0)
    cluster.start(2)
    cluster.healthy()


def damage_the_second_node(cluster: Any) -> Json:
    """Damages a snapshot of the killed node, and then twice a file of the running one. Returns what `cluster verify` has printed."""
    data = cluster.dir / "node2"
    partition = cluster.partitions("default")[0]["partition"]
    for number in range(25):
        cluster.ok(0, f"kv put large {number:0800}")
    wait_until("the partition has a snapshot", lambda: has_snapshot(cluster, partition, b"large"))
    cluster.end({1: signal.SIGKILL})
    flip_a_bit(next(data.glob(f"snapshots/{partition}-*.snapshot")))
    cluster.start(1)
    wait_until("the replica is kept aside", (data / "snapshots/damaged").exists)
    cluster.healthy()

    for name in ("identity.json", "start.json"):
        time.sleep(ONE_EVENT_S if cluster.has_revision_jumps else 0)
        flip_a_bit(data / name)
        verified = cluster.run(0, "cluster verify -o json")
        assert verified["code"] == 9, verified
    return json.loads(verified["stdout"].replace(str(cluster.dir), "FOLDER"))


def snapshot_the_driver(cluster: Any) -> None:
    def write_and_look() -> bool:
        cluster.ok(0, f"user set latest --read default/{time.time_ns():0200}")
        return has_snapshot(cluster, 0, b"latest")

    cluster.ok(0, "user add latest --read default")
    wait_until("the driver has a snapshot", write_and_look)


def repair(cluster: Any) -> Json:
    """Takes a new cluster through damage and repairs, and stops it. Returns its summary, with the fields of `Repairs` in `sixth.rs`."""
    # The clocks begin two hours late, so that the replaced node can leave the map.
    faults = cluster.dir / "faults.toml"
    faults.write_text(f"wall_offset_ms = {-2 * HOUR_MS}\n")
    # The log stores only a lease whose length is not the default.
    cluster.settings += [f"drill.control={faults}", "raft.election_max_ms=1000"]
    try:
        cluster.form()
        replace_the_third_node(cluster)
        end_a_quota(cluster)

        cluster.end({0: signal.SIGTERM, 1: signal.SIGKILL, 2: signal.SIGTERM})
        faults.write_text("wall_offset_ms = 0\n")
        for index in range(len(cluster.nodes)):
            cluster.start(index)
        cluster.healthy()
        wait_until("n3 has left the map", lambda: "is no longer listed" in "".join(map(Path.read_text, cluster.dir.glob("*.log"))))

        verified = damage_the_second_node(cluster)
        snapshot_the_driver(cluster)
        wait_until("the damage is counted", lambda: "repeated_damage" in cluster.run(0, "cluster doctor -o json")["stdout"])
        findings = json.loads(cluster.ok(0, "cluster doctor -o json"))["findings"]
        digests = cluster.healthy()
        cluster.end({0: signal.SIGTERM, 1: signal.SIGKILL, 2: signal.SIGTERM})
    finally:
        cluster.kill()
    finding = next(one for one in findings if one["kind"] == "repeated_damage")
    return cluster.summary(digests) | {"verified": verified, "finding": finding}


def has_field(wanted_kind: int, wants_reply: bool, number: int) -> FrameFilter:
    """Selects the frames whose body is a protobuf message with this field."""

    def is_wanted(kind: int, is_reply: bool, body: bytes) -> bool:
        if (kind, is_reply) != (wanted_kind, wants_reply):
            return False
        return any(field.field_number == number for field in UnknownFieldSet(Empty.FromString(body)))

    return is_wanted


def provoke(action: Callable[[], None], filters: list[FrameFilter]) -> bytes:
    """Repeats an action until each filter has selected a frame. Returns these frames."""

    def act_and_look() -> bool:
        action()
        return all(map(first_frame, filters))

    wait_until(f"{action.__name__} sends its frames", act_and_look)
    return b"".join(map(first_frame, filters))


def frames_of_transactions(cluster: Any) -> bytes:
    """A bundle of steps, a deferral, a hurry, and the answer to a bundle."""

    def transact(index: int) -> None:
        cluster.run(index, "kv transact --put a=1 --put h=1 --put z=1 --keyspace spread")

    def contend() -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(transact, range(len(cluster.nodes))))

    return provoke(contend, [*(has_field(STEP, False, number) for number in (5, 6, 7)), has_field(STEP, True, 6)])


def frames_of_reads(clients: list[Any], messages: Any) -> bytes:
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


def frames_of_a_relay(cluster: Any) -> bytes:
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


def frame_of_a_split(client: Any) -> bytes:
    """The question for a split point, with the least size."""

    def grow() -> None:
        for letter in "ahz":
            client.put("spread", f"{letter}{time.time_ns()}".encode(), bytes(8 << 10))
        time.sleep(0.2)

    return provoke(grow, [lambda kind, is_reply, body: kind == SPLIT_POINT and not is_reply and len(body) == 17])


def is_size_of_snapshot(kind: int, is_reply: bool, body: bytes) -> bool:
    """The form of a piece follows its address (25 bytes), its transfer and its offset."""
    return kind == RAFT_SNAPSHOT and not is_reply and body[41] == 2


def is_heartbeat_that_ends_with(lease: bytes) -> FrameFilter:
    """Four zeros are the number of entries."""
    return lambda kind, is_reply, body: kind == RAFT_APPEND and not is_reply and len(body) < 128 and body.endswith(bytes(4) + lease)


def is_promise_with_length(kind: int, is_reply: bool, body: bytes) -> bool:
    return kind == RAFT_APPEND and is_reply and body.startswith(b"\0\0") and len(body) == 6


def add_rare_frames(cluster: Any, client_at: Callable[[str], Any], messages: Any, file: Path) -> None:
    """Appends the frames of feature level 6 that a sample can miss."""
    leases = map(is_heartbeat_that_ends_with, (b"\1", b"\2"))
    frames = b"".join(map(first_frame, [is_size_of_snapshot, is_promise_with_length, *leases]))

    # A search is quicker without the frames of the earlier clusters.
    Tap.all.clear()
    cluster.settings += ["split_bytes=64KiB"]
    try:
        cluster.form()
        cluster.ok(0, "keyspace create spread --replicas 1 --split-at g,n")
        cluster.ok(0, "cluster verify --repair")
        clients = [client_at(cluster.address(index)) for index in range(len(cluster.nodes))]
        frames += first_frame(has_field(VERIFY, False, 2))
        frames += frames_of_transactions(cluster)
        frames += frames_of_reads(clients, messages)
        frames += frames_of_a_relay(cluster)
        frames += frame_of_a_split(clients[0])
    finally:
        cluster.kill()
    with file.open("ab") as opened:
        opened.write(frames)


def list_names(checkout: Path, to: Path) -> None:
    """Writes the kinds of findings and the names of alerts, a line each."""
    findings = re.findall(r"^\| \[`(\w+)`\]", (checkout / "docs/operate/findings.md").read_text(), re.MULTILINE)
    alerts = re.findall(r"- alert: (\w+)", (checkout / "deploy/monitoring/alerts.yaml").read_text())
    for file, names in (("findings.txt", findings), ("alerts.txt", alerts)):
        (to / file).write_text("".join(f"{name}\n" for name in sorted(set(names))))
