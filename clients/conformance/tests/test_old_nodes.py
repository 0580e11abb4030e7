"""A node of release 0.4 has no heartbeats, no list of leaders, no queue for locks, and no TTL for increments."""

from contextlib import closing

import pytest

from runner.cluster import eventually
from runner.fixtures import connect, each
from runner.history import KEYS, SPLITS
from runner.old_node import OldRelay
from runner.program import put, result, step


@pytest.fixture
def programs(single, running):
    keyspace = single.keyspace("--split-at", SPLITS)
    with closing(OldRelay(single.listens[0])) as relay, single.proxies[0].leading_to(relay.address):
        yield connect(running, single.addresses, keyspace)


def test_rows_transactions_and_watches_work(programs):
    def test(program):
        keys = [key + program.language for key in KEYS]
        program("watch", name="w", prefix=keys[0], ordered=True)
        program("transaction", steps=[*(step("get", key) for key in keys), *(put(key, "1") for key in keys)])
        assert program("next", name="w")["events"] == [[keys[0], "1"]]
        assert [program("increment", key=key, delta="1")["number"] for key in keys] == ["2"] * len(keys)

    each(programs, test)


@pytest.mark.parametrize("read", ["get", "scan"])
def test_a_transaction_verifies_even_rows_of_one_version(read, programs, single):
    """Just after a merge, the node states an old epoch. So a version proves nothing."""

    def test(program):
        first, second = f"a/{program.language}/first", f"a/{program.language}/second"
        program("batch", steps=[put(first), put(second)], atomic=True)
        program("transaction", steps=[step("get", first), step(read, second, prefix=second)])
        writes_and_checks = [one for one in traffic.naming(first) if one.count(second)]
        assert len(writes_and_checks) >= 2, program.language

    with single.recording() as traffic:
        each(programs, test)


def test_an_increment_with_a_ttl_is_refused_and_not_sent(programs, single):
    """The node would ignore the TTL, and the row would never expire."""
    with single.recording() as traffic:
        errors = each(programs, lambda one: one.fails("increment", key="limited", delta="1", ttlMs=60_000))
    assert {(error.kind, error.outcome) for error in errors} == {("VERSION_MISMATCH", "not applied")}
    assert all("meridian cluster upgrade" in error.message for error in errors)
    assert not traffic.naming("limited")


def test_a_waiter_gets_its_lock_without_a_queue(programs, single):
    def test(program):
        key = f"lock/{program.language}"
        program("put", key=key, value="", ttlMs=3_600_000)
        waiting = program.send("lock", name="l", key=key, ttlMs=3_600_000)
        eventually(lambda: len(traffic.naming(key)) >= 4, "the waiter has asked again")
        assert not waiting.done()
        program("delete", key=key)
        result(waiting)
        program("unlock", name="l")

    with single.recording() as traffic:
        each(programs, test)
