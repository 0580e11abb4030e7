"""Which node gets a request, and how many requests a lost partition costs. The proxies of the nodes count."""

import time
from contextlib import closing

import pytest

from runner.cluster import Cluster, eventually, in_one_of_three_tries
from runner.fixtures import connect, each
from runner.history import SPLITS
from runner.program import results
from runner.proxy import Proxy
from runner.routes import ROUTED, leaders, receivers, wait_until_direct


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The tests stop nodes, so they share no cluster with others."""
    with Cluster(tmp_path_factory.mktemp("routing"), proxied=True) as started:
        yield started


def wait_until_spread(cluster, keyspace, keys):
    """Otherwise a client that sends everything to one node could pass."""
    eventually(lambda: len(set(leaders(cluster, keyspace, keys).values())) > 1, "the keys have several leaders")


def test_requests_go_straight_to_the_leaders_of_a_hashed_keyspace(cluster, running):
    keyspace = cluster.keyspace("--layout", "hashed", "--partitions", "4")
    keys = [f"{number}/routed" for number in range(8)]
    wait_until_spread(cluster, keyspace, keys)
    wait_until_direct(cluster, connect(running, cluster.addresses[:1], keyspace), keys)


def test_requests_follow_a_split_and_a_new_leader(cluster, running):
    keyspace = cluster.keyspace()
    first = cluster.leader(keyspace, "a")
    programs = connect(running, [cluster.addresses[first - 1]], keyspace)
    wait_until_direct(cluster, programs, ROUTED)
    for key in SPLITS.split(","):
        cluster.run("partition", "split", "--keyspace", keyspace, "--at", key)
    wait_until_spread(cluster, keyspace, ROUTED)
    wait_until_direct(cluster, programs, ROUTED)
    with cluster.down(cluster.leader(keyspace, "x")):
        wait_until_direct(cluster, programs, ROUTED)


def test_one_connection_is_an_option(cluster, thin):
    keyspace = cluster.keyspace("--split-at", SPLITS)
    wait_until_spread(cluster, keyspace, ROUTED)

    def check(_):
        programs = connect(thin, cluster.addresses[:1], keyspace, oneConnection=True)
        for _ in range(5):
            assert receivers(cluster, programs, ROUTED) == {key: {cluster.addresses[0]} for key in ROUTED}

    in_one_of_three_tries(check)


def test_a_port_forward_to_one_node_is_enough(cluster, running, stack):
    """No client can connect to the addresses that the nodes advertise."""
    keyspace = cluster.keyspace("--layout", "hashed", "--partitions", "6")
    forward = stack.enter_context(closing(Proxy(cluster.listens[0])))
    for proxy in cluster.proxies:
        stack.enter_context(proxy.refusing_clients())
    for program in connect(running, [forward.address], keyspace):

        def write(program=program):
            return all(program("put", key=f"{program.language}{n}", value="")["applied"] for n in range(12))

        with cluster.recording() as traffic:
            eventually(lambda: write() and traffic.connections, "the client has tried to reach a leader")  # noqa: B023
        assert write()
        assert program("count", prefix=program.language) == 12


def test_a_lost_partition_costs_little_and_harms_no_other(cluster, running):
    calls, seconds = 100, 6
    lost = cluster.keyspace("--replicas", "1")
    node = cluster.leader(lost, "a")
    programs = connect(running, [cluster.addresses[node - 1]], cluster.keyspace())
    results(one.send("put", keyspace=lost, key=f"lost/{one.language}", value="1") for one in programs)

    def test(program):
        gets = [program.send("get", keyspace=lost, key=f"lost/{program.language}") for _ in range(calls)]
        number = 0
        while time.monotonic() < began + seconds or number < 10:
            number += 1
            assert program("increment", key=program.language, delta="1")["number"] == str(number)
            time.sleep(0.05)
        return gets

    with cluster.down(node):
        # Afterwards the clients have left the node, and the healthy partition has its new leader.
        results(one.send("put", key="a", value="") for one in programs)
        with cluster.recording() as traffic:
            began = time.monotonic()
            waiting = each(programs, test)
        took = time.monotonic() - began
    attempts = {one.language: len(traffic.naming(f"lost/{one.language}")) / calls for one in programs}
    connections = len(traffic.connections) / len(programs)
    print(f"in {took:.1f} s: attempts of a call: {attempts}, connections of a client: {connections}")
    # Both grow with the time, so a slow machine does not fail the test.
    assert max(attempts.values()) <= 3 * took
    assert connections <= 2 + took / 2
    for program, gets in zip(programs, waiting, strict=True):
        if not program.has_router:
            assert {one["value"] for one in results(gets)} == {"1"}
