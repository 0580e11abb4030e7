"""Which node gets a request, and how many requests a lost partition costs. The proxies of the nodes count."""

import time
from contextlib import closing

import grpc
import pytest

from runner.api import kv
from runner.cluster import Cluster, eventually
from runner.fixtures import connect, each
from runner.program import HOUR_MS, results
from runner.proxy import Proxy
from runner.relay import Relay, until_cancelled
from runner.routes import ROUTED, leaders, receivers, wait_until_direct
from runner.stalls import Stalls


@pytest.fixture
def fresh(tmp_path):
    """A cluster without other keyspaces, so that the balancer has to spread the leaders of the test's own."""
    with Cluster(tmp_path, proxied=True) as started:
        yield started


def wait_until_spread(cluster, keyspace, keys):
    """Otherwise a client that sends everything to one node could pass."""
    eventually(lambda: len(set(leaders(cluster, keyspace, keys).values())) > 1, "the keys have several leaders")


def test_requests_go_straight_to_the_leaders_of_a_hashed_keyspace(fresh, running):
    keyspace = fresh.keyspace("--layout", "hashed", "--partitions", "4")
    keys = [f"{number}/routed" for number in range(8)]
    wait_until_spread(fresh, keyspace, keys)
    wait_until_direct(fresh, connect(running, fresh.addresses[:1], keyspace), keys)


def test_requests_follow_a_split_and_a_new_leader(fresh, running):
    keyspace = fresh.keyspace()
    keys = [f"{first}/routed" for first in "abcde"]
    follower = fresh.proxies[fresh.leader(keyspace, "a") - 1]
    programs = connect(running, [follower.address], keyspace)
    wait_until_direct(fresh, programs, keys[:1])
    # No call needs this connection now, but a client has to replace it to ask for the leaders again.
    follower.disconnect_clients()
    # Each key is the first of its partition.
    for key in keys[1:]:
        fresh.run("partition", "split", "--keyspace", keyspace, "--at", key)
    wait_until_spread(fresh, keyspace, keys)
    wait_until_direct(fresh, programs, keys)
    with fresh.down(fresh.leader(keyspace, keys[-1])):
        wait_until_direct(fresh, programs, keys)


def test_one_connection_is_an_option(cluster, thin):
    keyspace = cluster.keyspace()
    follower = cluster.addresses[cluster.leader(keyspace, "a") - 1]
    with Stalls() as stalls:
        programs = connect(thin, [follower], keyspace, oneConnection=True)
        rounds = [receivers(cluster, programs, ROUTED) for _ in range(5)]
    # After a stall, a client may have chosen another home node.
    assert rounds == 5 * [{key: {follower} for key in ROUTED}] or stalls.count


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


class SlowAfterSplit(Relay):
    """Refuses each request that names a partition, as after a split. The others time out."""

    def __init__(self, target):
        self.refusals = 0
        super().__init__(target, {}, {})

    def service(self, call):
        if call.method == "/meridian.v1.Kv/Pipeline":
            return grpc.stream_stream_rpc_method_handler(self._answer)
        return super().service(call)

    def _answer(self, messages, context):
        context.send_initial_metadata([])
        for message in map(kv.PipelineRequest.FromString, until_cancelled(messages)):
            yield kv.PipelineReply(replies=map(self._reply, message.requests)).SerializeToString()

    def _reply(self, request):
        is_named = request.HasField("route")
        self.refusals += is_named
        return kv.Reply(id=request.id, error={"reason": "WRONG_PARTITION" if is_named else "DEADLINE_EXCEEDED"})


def test_an_outdated_route_does_not_hide_a_timeout(single, thin):
    keyspace = single.keyspace()
    with closing(SlowAfterSplit(single.listens[0])) as relay, single.proxies[0].leading_to(relay.address):

        def is_timeout_after_refusal(program):
            before = relay.refusals
            error = program.fails("get", key="a", timeoutMs=500)
            return relay.refusals > before and error.kind == "DEADLINE_EXCEEDED"

        for program in connect(thin, single.addresses, keyspace):
            eventually(lambda: is_timeout_after_refusal(program), f"{program.language} names the timeout")  # noqa: B023


def test_a_lost_partition_costs_little_and_harms_no_other(fresh, running):
    # A node lets 64 requests wait for a lost partition, and tells further ones to pause.
    calls = 160 // len(running)
    lost = fresh.keyspace("--replicas", "1")
    node = fresh.leader(lost, "a")
    programs = connect(running, [fresh.addresses[node - 1]], fresh.keyspace())
    results(one.send("put", keyspace=lost, key=f"lost/{one.language}", value="1") for one in programs)
    waiting = {one: [] for one in programs}

    def call_both(program):
        gets = [
            program.send("get", keyspace=lost, key=f"lost/{program.language}", timeoutMs=HOUR_MS) for _ in range(calls)
        ]
        waiting[program] = gets
        for _ in range(20):
            assert program("put", key=program.language, value="")["applied"]
            time.sleep(0.3)

    with fresh.down(node):
        connect(programs, [fresh.addresses[node - 1]], programs[0].keyspace)
        results(one.send("put", key="a", value="") for one in programs)
        began = time.monotonic()
        with Stalls() as stalls, fresh.recording() as traffic:
            each(programs, call_both)
        seconds = time.monotonic() - began
        attempts = {one.language: len(traffic.naming(f"lost/{one.language}")) / calls for one in programs}
        connections = len(traffic.connections) / len(programs)
        print(f"in {seconds:.1f} s: attempts of a call: {attempts}, connections of a client: {connections}")
        # The limits grow with the time, so that a slow machine does not fail the test.
        assert max(attempts.values()) <= 4 + seconds + stalls.count
        assert connections <= 2 + seconds / 5 + stalls.count
    for program in programs:
        if not program.has_router:
            assert {one["value"] for one in results(waiting[program])} == {"1"}
