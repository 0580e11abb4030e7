"""One node is near, and the others are 150 ms away. The proxies of the nodes tell which one has got a read."""

from contextlib import ExitStack

import pytest

from runner.cluster import Cluster, eventually
from runner.fixtures import connect, each
from runner.program import put, step
from runner.routes import receivers, requests_for, wait_until_named
from runner.stalls import Stalls

KEY = "near/row"
WEAK = [{"level": "eventual"}, {"level": "bounded", "stalenessMs": 60_000}, {"session": "s"}]


class Sites:
    """The near node is a follower. Clients are told only the address of the other follower."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.keyspace = cluster.keyspace()
        leader = cluster.leader(self.keyspace, KEY)
        self.near = (leader + 1) % 3
        self._told = cluster.addresses[(leader + 2) % 3]

    def connect(self, programs):
        for program in connect(programs, [self._told], self.keyspace):
            program("session", name="s", token="")
            program("put", key=KEY, value="", session="s")
        return programs

    def wait_until_sent(self, programs, requests, node):
        """Waits until each program has sent three rounds of requests only to the node that `node` returns."""

        def is_sent(program):
            found = receivers(self.cluster, [program], [KEY], lambda _: requests * 3)
            return found[KEY] == {self.cluster.addresses[node()]}

        for program in programs:
            eventually(lambda: is_sent(program), f"{program.language} sends {requests} to the right node")  # noqa: B023


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("sites"), proxied=True) as cluster, ExitStack() as exits:
        made = Sites(cluster)
        for node, proxy in enumerate(cluster.proxies):
            if node != made.near:
                exits.enter_context(proxy.slowed(delay=0.075))
        yield made


def test_linearizable_reads_go_to_the_near_node_and_lease_reads_to_the_leader(sites, thin):
    programs = sites.connect(thin)
    sites.wait_until_sent(programs, [step("get", KEY)], lambda: sites.near)
    for program in programs:
        wait_until_named(sites.cluster, program, KEY, step("get", KEY))
    requests = [step("get", KEY, level="lease"), put(KEY)]
    sites.wait_until_sent(programs, requests, lambda: sites.cluster.leader(sites.keyspace, KEY))


def test_weak_reads_of_several_rows_go_to_the_near_node(sites, thin):
    ranges = [step(op, prefix=KEY, level="eventual") for op in ("scan", "count")]
    requests = [*ranges, step("getMany", keys=[KEY], level="eventual")]
    sites.wait_until_sent(sites.connect(thin), requests, lambda: sites.near)


def test_a_node_confirms_each_row_that_a_follower_lacks(sites, thin):
    """It does so for a request that names no partition. Only the first get is sent twice."""
    get = step("get", KEY, level="eventual")
    sites.wait_until_sent(sites.connect(thin), [get], lambda: sites.near)
    for program in thin:
        with Stalls() as stalls:
            wait_until_named(sites.cluster, program, KEY, get)
            requests = requests_for(sites.cluster, program, "absent", 4 * [{**get, "key": "absent"}])
        named = [request.names_partition() for request in requests]
        is_follower = sites.cluster.leader(sites.keyspace, KEY) != sites.near
        assert named == [True] + 4 * [False] or stalls.count or not is_follower, program.language


def test_weak_reads_go_to_the_near_node_and_return_after_its_restart(sites, running):
    programs = sites.connect(running)
    requests = [step("get", KEY, **level) for level in WEAK]
    sites.wait_until_sent(programs, requests, lambda: sites.near)
    with sites.cluster.down(sites.near):
        each(programs, lambda one: [one(**request) for request in requests])
    sites.wait_until_sent(programs, requests, lambda: sites.near)
