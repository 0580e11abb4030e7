"""Takes a cluster through damage and repairs."""

import json
import signal
import time
from pathlib import Path
from typing import Any

from keyspaces import end_a_quota
from support import Json, has_snapshot, snapshot_the_driver, wait_until

HOUR_MS = 3_600_000
# The damage that a process finds within a minute counts once.
ONE_EVENT_S = 65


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
        time.sleep(ONE_EVENT_S)
        flip_a_bit(data / name)
        verified = cluster.run(0, "cluster verify -o json")
        assert verified["code"] == 9, verified
    return json.loads(verified["stdout"].replace(str(cluster.dir), "FOLDER"))


def repair(cluster: Any) -> Json:
    """Takes a new cluster through damage and repairs, and stops it. Returns its summary, with the fields of `Repairs` in `repairs.rs`."""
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
