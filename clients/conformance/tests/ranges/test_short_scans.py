"""Short scans and counts go to the leader of their first row, and are complete wherever the partitions end."""

import pytest

from runner.api import kv
from runner.cluster import Cluster, eventually
from runner.fixtures import connect, each
from runner.program import put, step
from runner.routes import leaders, wait_until_direct


def short_reads(key):
    """The ranges of the first two reach into other partitions. The second ends where the next partition begins."""
    return [
        step("scan", prefix="", limit=1, **{"from": key}),
        step("scan", prefix="", limit=1, to=key + "~", reverse=True, level="lease"),
        step("page", prefix=key, through=key, size=5, token=""),
        step("count", prefix=key, through=key),
    ]


def test_short_reads_follow_the_leaders(tmp_path, running):
    keys = [f"{first}/routed" for first in "abcd"]
    with Cluster(tmp_path, proxied=True) as cluster:
        keyspace = cluster.keyspace("--split-at", ",".join(key + "~" for key in keys))
        cluster.load(keyspace, [(key, "1") for key in keys])
        eventually(lambda: len(set(leaders(cluster, keyspace, keys).values())) > 1, "the keys have several leaders")
        programs = connect(running, cluster.addresses[:1], keyspace)
        # A request of the Rust library can name the bound of its partition, so each key is recorded by itself.
        for key in keys:
            wait_until_direct(cluster, programs, [key], short_reads)
        with cluster.down(cluster.leader(keyspace, keys[1])):
            wait_until_direct(cluster, programs, keys[1:2], short_reads)


ROWS = [[f"row/{letter}", ""] for letter in "abyz"]
READS = {
    "forward": (step("scan", limit=3), ROWS[:3]),
    "reverse": (step("scan", limit=3, reverse=True), ROWS[:0:-1]),
    "offset": (step("scan", limit=3, offset=3), ROWS[3:]),
    "count": (step("count"), len(ROWS)),
}


@pytest.mark.parametrize("name", READS)
@pytest.mark.parametrize("split", ["known", "missed"])
def test_a_read_goes_on_behind_the_end_of_a_partition(split, name, single, running):
    read, result = READS[name]
    keyspace = single.keyspace("--split-at", "row/m") if split == "known" else single.keyspace()
    programs = connect(running, single.addresses, keyspace)
    programs[0]("batch", steps=[put(*row) for row in ROWS], atomic=True)

    def is_ready(program):
        with single.recording() as traffic:
            program(**read, prefix="row/a")
        has_routes = all(kv.Request.FromString(one.encoded).HasField("route") for one in traffic.naming("row/"))
        return has_routes or program.language in ("typescript", "java")

    for program in programs:
        eventually(lambda: is_ready(program), f"{program.language} names the partition")  # noqa: B023
    if split == "missed":
        single.run("partition", "split", "--keyspace", keyspace, "--at", "row/m")
    assert each(programs, lambda program: program(**read, prefix="row/")) == [result] * len(programs)
