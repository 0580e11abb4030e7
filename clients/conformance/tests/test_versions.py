"""Clients refuse a cluster below the feature level that they need, and work through a proxy that hides a method."""

import itertools
from contextlib import closing

import pytest

from runner.api import topology
from runner.cluster import eventually
from runner.fixtures import connect, each
from runner.history import KEYS, SPLITS
from runner.program import put, result, step
from runner.relay import LEVEL_MIN, Relay


class LevelRelay(Relay):
    """Names `level` as the feature level of the cluster."""

    def __init__(self, target):
        self.level = LEVEL_MIN - 1
        #: The number of answers that have named too low a level.
        self.low_answers = 0
        replies = {
            "/meridian.v1.Topology/ListEndpoints": (topology.ListEndpointsReply, self._set_level),
            "/meridian.v1.Topology/Watch": (topology.TopologyUpdate, self._set_level),
        }
        super().__init__(target, {}, replies)

    def _set_level(self, message):
        message.feature_level = self.level
        self.low_answers += message.feature_level < LEVEL_MIN


class RelayWithoutLeaders(Relay):
    def service(self, call):
        return None if call.method == "/meridian.v1.Topology/ListLeaders" else super().service(call)


@pytest.fixture
def relay(single):
    with closing(LevelRelay(single.listens[0])) as started:
        yield started


def test_a_cluster_at_level_7_is_refused_before_any_write_is_sent(single, relay, running):
    keyspace = single.keyspace()
    relay.level = 7

    def test(program):
        limits = itertools.count(1500, 1500)

        # On a busy machine, a call can end before the node has answered.
        def is_refused():
            fields = {"keyspace": keyspace, "timeoutMs": next(limits)}
            error = program.error("connect", addresses=single.addresses, **fields)
            error = error or program.fails("put", key="refused", value="", **fields)
            return error.kind == "VERSION_MISMATCH" and "meridian cluster upgrade" in error.message

        eventually(is_refused, f"{program.language} refuses the cluster")

    with single.proxies[0].leading_to(relay.address), single.recording() as traffic:
        each(running, test)
    assert not traffic.naming("refused")


def test_a_client_connects_when_the_level_rises(single, relay, thin):
    with single.proxies[0].leading_to(relay.address):
        for program in thin:
            relay.level = LEVEL_MIN - 1
            relay.low_answers = 0
            connecting = program.send("connect", addresses=single.addresses)
            eventually(lambda: relay.low_answers >= 3, "the client has asked again")
            assert not connecting.done(), program.language

            relay.level = LEVEL_MIN
            result(connecting)


def test_a_watch_and_a_write_outlast_a_node_with_a_stale_map(single, relay, thin):
    for program in connect(thin, single.addresses, single.keyspace()):
        program("watch", name="w", prefix=program.language)

    with single.proxies[0].leading_to(relay.address):
        events = [one.send("next", name="w") for one in thin]
        writes = [one.send("put", key=one.language, value="1") for one in thin]
        eventually(lambda: relay.low_answers >= 4 * len(thin), "the clients have asked again")
        assert not any(call.done() for call in events + writes)

        relay.level = LEVEL_MIN
        for program, event, write in zip(thin, events, writes, strict=True):
            assert result(write)["applied"]
            assert result(event)["events"] == [[program.language, "1"]]


def test_a_proxy_may_hide_the_list_of_leaders(single, running):
    def test(program):
        keys = [key + program.language for key in KEYS]
        program("watch", name="w", prefix=keys[0], ordered=True)
        program("transaction", steps=[*(step("get", key) for key in keys), *(put(key, "1") for key in keys)])
        assert program("next", name="w")["events"] == [[keys[0], "1"]]
        assert [program("increment", key=key, delta="1")["number"] for key in keys] == ["2"] * len(keys)

    keyspace = single.keyspace("--split-at", SPLITS)
    with closing(RelayWithoutLeaders(single.listens[0], {}, {})) as relay, single.proxies[0].leading_to(relay.address):
        each(connect(running, single.addresses, keyspace), test)
