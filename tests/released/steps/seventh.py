"""The steps of `record.py` for what the seventh release has added: partitions that begin empty, revisions that are ahead of the clock,
and snapshots of etcd's API through another node.

A `cluster` is a `Cluster` of `record.py`.
"""

import json
import shutil
import signal
from pathlib import Path
from typing import Any

from fifth import first_frame
from fourth import Store
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from sixth import has_field, provoke, snapshot_the_driver
from third import STEP, wait_until

Json = dict[str, Any]

ETCD_RELAY = 31  # a kind of frames
# Higher than any revision that follows from the clock.
REVISION_AHEAD = 5_000_000_000_000_000
# Commands that follow the tour of the sixth release.
TOUR = """
kv scan --delimiter / --continue-after a -o json
backup restore saved --keyspace two --as jumped --revision-jump 1000 -o json
""".strip().splitlines()


def fill(cluster: Any) -> str:
    """Forms a cluster with a keyspace of two partitions and a store, all with one replica. Returns the token of the store's user."""
    cluster.form()
    cluster.ok(0, "keyspace create halves --replicas 1 --split-at m")
    cluster.ok(0, "kv transact --put a=saved --put z=saved --keyspace halves")

    cluster.ok(0, "keyspace create _etcd.ahead --replicas 1")
    token: str = cluster.ok(0, "user add ahead --etcd-store ahead --admin _etcd.ahead").strip()
    cluster.healthy()
    Store(cluster.etcd_addresses()[0], token).put_all("a")

    # The key keeps its small revision, so only a manifest and the placement driver know the large one.
    cluster.ok(0, f"etcd advance --revision {REVISION_AHEAD} --store ahead")
    return token


def back_up(cluster: Any) -> str:
    """Makes a backup of such a cluster, and returns its token. The cluster is not kept, because its map has the path of the backup."""
    try:
        token = fill(cluster)
        cluster.ok(0, f"backup create {cluster.dir / 'backup'} --users")
    finally:
        cluster.kill()
    return token


def frame_of_a_relayed_snapshot(cluster: Any, token: str) -> bytes:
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


def frame_of_a_vote(cluster: Any) -> bytes:
    """The vote on a step of a transaction, with the epoch of bounds that a split has changed."""
    cluster.ok(0, "keyspace create spread --split-at m")
    for key in "gt":
        cluster.ok(0, f"partition split --at {key} --keyspace spread")

    def transact() -> None:
        for index in range(len(cluster.nodes)):
            cluster.run(index, "kv transact --put a=1 --put h=1 --put n=1 --put z=1 --keyspace spread")

    frame: bytes = provoke(transact, [is_vote_with_bounds])
    return frame


def begin_empty(cluster: Any, keyspace: str) -> Json:
    """Kills the node with the only replica of the first partition, and begins that empty. Returns what the command has printed."""
    partition = cluster.partitions(keyspace)[0]
    lost = partition["replicas"][0]["node"] - 1
    survivor = (lost + 1) % len(cluster.nodes)
    cluster.end({lost: signal.SIGKILL})

    words = f"partition recover p{partition['partition']} --accept-data-loss -o json"
    runs: list[Json] = []

    def recover() -> bool:
        runs.append(cluster.run(survivor, words))
        return bool(runs[-1]["code"] == 0)

    wait_until("the partition begins empty", recover)

    cluster.start(lost)
    wait_until("the node is back", lambda: '"nodes_alive":3' in cluster.run(lost, "cluster status -o json")["stdout"])
    printed: Json = json.loads(runs[-1]["stdout"])
    return printed


def lose_partitions(cluster: Any, twin: Any, to: Path) -> bytes:
    """Keeps a cluster with two partitions that began empty, and a backup of its twin. Returns frames that a sample can miss.

    `summary.json` has the fields of `Losses` in `seventh.rs`.
    """
    # Only a backup from before the loss opens the partitions.
    token_in_backup = back_up(twin)
    try:
        token = fill(cluster)
        frames = frame_of_a_relayed_snapshot(cluster, token) + frame_of_a_vote(cluster)
        cluster.ok(0, "kv put z newer --keyspace halves")
        cluster.healthy()

        recovered = begin_empty(cluster, "halves")
        begin_empty(cluster, "_etcd.ahead")
        snapshot_the_driver(cluster)
        cluster.end({0: signal.SIGTERM, 1: signal.SIGKILL, 2: signal.SIGTERM})
    finally:
        cluster.kill()

    cluster.keep_data(to)
    shutil.copytree(twin.dir / "backup", to / "backup")
    losses = {"token": token, "revision": REVISION_AHEAD, "recovered": recovered, "token_in_backup": token_in_backup}
    (to / "summary.json").write_text(json.dumps(cluster.summary({}) | losses, indent=2) + "\n")
    return frames
