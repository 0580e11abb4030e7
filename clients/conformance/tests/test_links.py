"""Long and thin links. Each language has a node of its own, so that the bytes on a link are all its own."""

from contextlib import ExitStack

import pytest

from runner.cluster import Cluster, eventually
from runner.fixtures import connect, each
from runner.program import results
from runner.stalls import Stalls

MIB = 1 << 20
#: HTTP/2 begins with a window of 64 KiB. A client that never widens it cannot have this much in flight.
WIDE = 128 << 10


@pytest.fixture(scope="module")
def nodes(tmp_path_factory, running):
    """For each language, a cluster of one node."""
    folders = {one.language: tmp_path_factory.mktemp(one.language) for one in running}
    clusters = {language: Cluster(folder, nodes=1, proxied=True) for language, folder in folders.items()}
    with ExitStack() as exits:
        each(running, lambda one: exits.enter_context(clusters[one.language]))
        yield clusters


def test_flow_control_does_not_limit_a_long_link(nodes, running):
    def test(program):
        node = nodes[program.language]
        rows = [[f"far/{n}", MIB] for n in range(3)]

        def is_wide():
            results(program.send("put", key=key, value="x", repeat=size) for key, size in rows)
            assert program("scan", prefix="far/", sizes=True) == rows
            return min(up.most_in_flight, down.most_in_flight) > WIDE

        with node.proxies[0].slowed(delay=0.05) as (up, down):
            connect([program], node.addresses)
            eventually(is_wide, f"{program.language} has widened its window")
        print(program.language, "had in flight, in KiB:", up.most_in_flight >> 10, down.most_in_flight >> 10)

    each(running, test)


def test_a_large_put_and_a_large_answer_cross_a_thin_link_once(nodes, running):
    """Each takes 5 seconds, which is much longer than a client waits for a silent node."""

    def test(program):
        node = nodes[program.language]
        with Stalls() as stalls, node.proxies[0].slowed(rate=MIB // 5) as (up, down):
            connect([program], node.addresses)
            assert program("put", key="large", value="x", repeat=MIB)["applied"]
            assert len(program("get", key="large")["value"]) == MIB
            # A second copy in either direction would come before this answer.
            program("put", key="small", value="")
        assert max(up.sent, down.sent) < (1.5 + stalls.count) * MIB, program.language

    each(running, test)
