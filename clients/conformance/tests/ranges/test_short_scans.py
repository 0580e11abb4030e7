"""Short scans and counts go to the leader of their first row, and are complete wherever the partitions end."""

import itertools

import pytest

from runner.cluster import Cluster, eventually
from runner.fixtures import connect, each
from runner.program import put, step
from runner.routes import leaders, requests_for, wait_until_direct, wait_until_named
from runner.stalls import Stalls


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
    for program in programs:
        wait_until_named(single, program, "row/", {**read, "prefix": "row/a"})
    if split == "missed":
        single.run("partition", "split", "--keyspace", keyspace, "--at", "row/m")
    assert each(programs, lambda program: program(**read, prefix="row/")) == [result] * len(programs)


def test_a_short_scan_asks_each_partition_only_for_the_rest(single, thin):
    """Rows and bounds lie on the first keys of partitions, and one partition is empty."""
    keys = [f"row/{letter}" for letter in "abcefg"]
    keyspace = single.keyspace("--split-at", ",".join(f"row/{letter}" for letter in "bcdef"))
    single.load(keyspace, [(key, "1") for key in keys])
    for program in connect(thin, single.addresses, keyspace):
        scan = step("scan", prefix="row/", limit=2, level="eventual")
        wait_until_named(single, program, "row/", scan)
        with Stalls() as stalls:
            requests = requests_for(single, program, "row/", [scan])
        assert len(requests) == 2 or stalls.count
        for (low, high), limit, order in itertools.product(itertools.combinations(range(6), 2), (2, 5), (1, -1)):
            closed = ({"from": keys[low], "through": keys[high]}, keys[low : high + 1])
            opened = ({"after": keys[low], "to": keys[high]}, keys[low + 1 : high])
            for bounds, inside in (closed, opened):
                rows = program("scan", prefix="", limit=limit, reverse=order < 0, **bounds)
                assert [key for key, _ in rows] == inside[::order][:limit], (program.language, bounds, order)


def test_a_short_scan_goes_on_behind_a_full_page(single, thin):
    rows = [[f"row/{number}", 600_000] for number in range(9)]
    keyspace = single.keyspace()
    single.load(keyspace, [(key, "x" * size) for key, size in rows])
    for program in connect(thin, single.addresses, keyspace):
        wait_until_named(single, program, "row/", step("count", prefix="row/"))
        assert program("scan", prefix="row/", sizes=True, offset=1, limit=7) == rows[1:8]
        assert program("scan", prefix="row/", sizes=True, reverse=True, limit=3) == rows[:5:-1]
