"""What the steps of `record.py` share.

A `cluster` is a `Cluster` of `record.py`, a `client` is its `Client`, and `messages` is a module that it generates from `proto/`.
"""

import json
import subprocess
import time
from typing import Any

Json = dict[str, Any]

PATIENCE_S = 60
DAY_S = 86_400
# The zone of each node. A new node is in the second one.
ZONES = ["a", "b", "c"]


def wait_until(what, is_done):
    until = time.time() + PATIENCE_S
    while not is_done():
        assert time.time() < until, what
        time.sleep(0.02)


def has_snapshot(cluster, partition, content):
    """Whether the second node has a snapshot of the partition with these bytes."""
    return any(content in file.read_bytes() for file in cluster.dir.glob(f"node2/snapshots/{partition}-*.snapshot"))


def printed(cluster, words):
    return [json.loads(line) for line in cluster.ok(0, f"{words} -o json").splitlines()]


def run(binary, address, words, folder):
    """Returns the exit code of a command."""
    return subprocess.run([binary, "--endpoints", address, *words.split(" ")], cwd=folder, check=False).returncode


def snapshot_the_driver(cluster: Any) -> None:
    def write_and_look() -> bool:
        cluster.ok(0, f"user set latest --read default/{time.time_ns():0200}")
        return has_snapshot(cluster, 0, b"latest")

    cluster.ok(0, "user add latest --read default")
    wait_until("the driver has a snapshot", write_and_look)
