"""Loses partitions. Some begin empty and wait for a restore, and others continue from an old copy."""

import json
import shutil
import signal
from pathlib import Path
from typing import Any

import frames
import taps
from stores import Store
from support import Json, snapshot_the_driver, wait_until

# Higher than any revision that follows from the clock.
REVISION_AHEAD = 5_000_000_000_000_000
# In the question of a survey, this byte follows the id of the partition, and asks for old copies.
OLD_COPIES = b"\2"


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


def recover(cluster: Any, survivor: int, partition: int) -> Json:
    """Repeats `partition recover` until the nodes accept it. Returns what it has printed."""
    runs: list[Json] = []

    def is_accepted() -> bool:
        runs.append(cluster.run(survivor, f"partition recover p{partition} --accept-data-loss -o json"))
        return bool(runs[-1]["code"] == 0)

    wait_until("the partition is recovered", is_accepted)
    printed: Json = json.loads(runs[-1]["stdout"])
    return printed


def bring_back(cluster: Any, lost: int) -> None:
    cluster.start(lost)
    wait_until("the node is back", lambda: '"nodes_alive":3' in cluster.run(lost, "cluster status -o json")["stdout"])


def begin_empty(cluster: Any, keyspace: str) -> Json:
    """Kills the node with the only replica of the first partition, and begins that empty. Returns what the command has printed."""
    partition = cluster.partitions(keyspace)[0]
    lost = partition["replicas"][0]["node"] - 1
    cluster.end({lost: signal.SIGKILL})
    printed = recover(cluster, (lost + 1) % len(cluster.nodes), partition["partition"])
    bring_back(cluster, lost)
    return printed


def lose_partitions(cluster: Any, twin: Any, to: Path) -> bytes:
    """Keeps a cluster with two partitions that began empty, and a backup of its twin. Returns frames that a sample can miss.

    `summary.json` has the fields of `Losses` in `losses.rs`.
    """
    # Only a backup from before the loss opens the partitions.
    token_in_backup = back_up(twin)
    try:
        token = fill(cluster)
        rare = frames.of_a_relayed_snapshot(cluster, token) + frames.of_a_vote(cluster)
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
    return rare


def leave_an_old_copy(cluster: Any, keyspace: str) -> tuple[int, int]:
    """Removes the replica of n1 while it is down, and kills the node with the last replica. n1 returns, and keeps its old copy.

    Returns the partition, and the index of the killed node.
    """
    cluster.ok(0, f"keyspace create {keyspace} --partitions 1")
    cluster.ok(0, f"kv put early in-{keyspace} --keyspace {keyspace}")
    row = f"in-{keyspace}".encode()
    wait_until("n1 has the row", lambda: any(row in file.read_bytes() for file in cluster.dir.glob("node1/log/*.segment")))
    cluster.ok(0, "cluster verify")
    cluster.end({0: signal.SIGTERM})

    def destroyed() -> int:
        return sum(file.read_text().count("it is destroyed") for file in cluster.dir.glob("node[23].log"))

    before = destroyed()
    cluster.ok(1, f"keyspace alter {keyspace} --replicas 1 --deadline 60s")
    wait_until("one replica is left", lambda: len(cluster.partitions(keyspace)[0]["replicas"]) == 1 and destroyed() > before)
    cluster.ok(1, f"kv put late lost --keyspace {keyspace}")

    partition = cluster.partitions(keyspace)[0]
    lost = partition["replicas"][0]["node"] - 1
    cluster.end({lost: signal.SIGKILL})
    log = cluster.dir / "node1.log"
    keeps = "its files stay while a recovery may need them"
    kept_before = log.read_text().count(keeps)
    cluster.start(0)
    wait_until("n1 keeps its replica", lambda: log.read_text().count(keeps) > kept_before)
    return partition["partition"], lost


def frames_of_a_survey() -> bytes:
    """The questions for old copies, and their answers. An answer has the call number of its question."""
    surveys = [frame for kind, frame in taps.all_frames() if kind == taps.SURVEY]
    heads = {frame: taps.HEAD.unpack_from(frame) for frame in surveys}
    questions = [frame for frame, (_, _, is_reply, _) in heads.items() if not is_reply and frame[taps.HEAD.size + 8 :][:1] == OLD_COPIES]
    calls = {heads[frame][3] for frame in questions}
    answers = [frame for frame, (_, _, is_reply, call) in heads.items() if is_reply and call in calls]
    assert questions and answers, "no node has asked for old copies"
    return b"".join(questions + answers)


def keep_old_copies(cluster: Any, to: Path) -> None:
    """Keeps a cluster whose keyspace `resumed` has continued from an old copy. Of `kept`, only an old copy is left.

    `summary.json` has the fields of `OldCopies` in `losses.rs`.
    """
    try:
        cluster.form()
        partition, lost = leave_an_old_copy(cluster, "resumed")
        # The node that is neither n1 nor lost has to ask n1.
        recovered = recover(cluster, 3 - lost, partition)
        wait_until("the row is back", lambda: cluster.run(0, "kv get early --keyspace resumed")["code"] == 0)
        bring_back(cluster, lost)

        partition, lost = leave_an_old_copy(cluster, "kept")
        cluster.end({0: signal.SIGTERM, 3 - lost: signal.SIGKILL})
    finally:
        cluster.kill()

    cluster.keep_data(to)
    shutil.rmtree(to / f"node{lost + 1}")
    (to / "frames.bin").write_bytes(frames_of_a_survey())
    copies = {"partition": partition, "recovered": recovered}
    (to / "summary.json").write_text(json.dumps(cluster.summary({}) | copies, indent=2) + "\n")


def hosts_of_halves(cluster: Any) -> list[set[int]]:
    return [{replica["node"] - 1 for replica in partition["replicas"]} for partition in cluster.partitions("halves")]


def separate_halves(cluster: Any) -> bool:
    """Creates `halves` anew, with a row in each of two partitions. Returns whether these are on different nodes."""
    cluster.run(0, "keyspace drop halves --now")
    cluster.ok(0, "keyspace create halves --split-at m")
    for key in "az":
        cluster.ok(0, f"kv put {key} in-halves --keyspace halves")
    cluster.healthy()
    left, right = hosts_of_halves(cluster)
    return left != right


def keep_old_halves(cluster: Any, to: Path) -> None:
    """Keeps three of five nodes. Two of them have missed the merge of `halves`, which a recovery has split again for their old copies."""
    try:
        cluster.form()
        wait_until("the halves are on different nodes", lambda: separate_halves(cluster))
        left, right = hosts_of_halves(cluster)
        partition = cluster.partitions("halves")[0]["partition"]
        away = [min(left - right), min(right - left)]
        lost = left - set(away)
        cluster.end(dict.fromkeys(away, signal.SIGTERM))

        cluster.ok(min(lost), f"partition merge p{partition} --deadline 60s")
        cluster.end(dict.fromkeys(lost, signal.SIGKILL))
        for index in away:
            cluster.start(index)
        recovered = recover(cluster, away[0], partition)
        assert "become a new partition, from an old copy" in " ".join(recovered["losses"]), recovered
        wait_until("the rows are back", lambda: cluster.run(away[0], "kv count --keyspace halves -o plain")["stdout"] == "2\n")
    finally:
        cluster.kill()

    cluster.keep_data(to)
    for index in lost:
        shutil.rmtree(to / f"node{index + 1}")
    (to / "summary.json").write_text(json.dumps(cluster.summary({}), indent=2) + "\n")
