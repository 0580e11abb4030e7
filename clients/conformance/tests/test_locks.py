"""Locks that the languages contend for."""

import itertools
import signal
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import nullcontext

import pytest

from runner.api import kv
from runner.cluster import PATIENCE, eventually
from runner.fixtures import connect, each
from runner.program import HOUR_MS, put, result, results, step


def test_holders_take_turns_with_rising_fencing_tokens(programs):
    turns = []

    def test(program):
        for _ in range(3):
            program("lock", name="l", key="lock", ttlMs=60_000)
            turns.append(version := int(program("held", name="l")["version"]))
            program("transaction", steps=[step("require", name="l"), put("x")])
            assert turns[-1] == version
            program("unlock", name="l")

    each(programs, test)
    assert turns == sorted(set(turns))


def test_a_paused_holder_cannot_write(cluster, programs, start, stack):
    holders = connect(start(stack), cluster.addresses, programs[0].keyspace)
    each(holders, lambda one: one("lock", name="l", key=one.language, ttlMs=3000))
    try:
        for one in holders:
            one.process.send_signal(signal.SIGSTOP)
        for successor, holder in zip(programs, holders[1:] + holders[:1], strict=True):
            successor("lock", name="l", key=holder.language, ttlMs=60_000)
    finally:
        for one in holders:
            one.process.send_signal(signal.SIGCONT)
    for holder in holders:
        error = holder.fails("transaction", steps=[step("require", name="l"), put("x")])
        assert (error.kind, error.outcome) == ("REQUIREMENT_FAILED", "not applied")
        eventually(lambda: not holder("held", name="l")["held"], "the holder has noticed")  # noqa: B023
    assert programs[0]("get", key="x")["value"] is None


def test_a_deleted_row_is_noticed(programs):
    def test(program):
        program("lock", name="l", key=program.language, ttlMs=3_600_000)
        assert program("held", name="l")["held"]
        program("delete", key=program.language)
        eventually(lambda: not program("held", name="l")["held"], "the holder has noticed")

    each(programs, test)


def test_a_wait_that_is_cancelled_or_late_takes_no_lock(programs):
    def test(program):
        lock = {"key": program.language, "ttlMs": 3_600_000}
        program("lock", name="first", **lock)
        waiting = program.send("lock", name="second", **lock)
        assert program.fails("lock", name="third", timeoutMs=500, **lock).kind == "DEADLINE_EXCEEDED"
        program("cancel", request=waiting.id)
        assert waiting.exception(PATIENCE).kind == "CANCELLED"
        program("unlock", name="first")
        program("lock", name="fourth", **lock)

    each(programs, test)


def test_a_try_takes_only_a_free_lock(programs):
    def try_all():
        return results(one.send("tryLock", name="tried", key="lock", ttlMs=HOUR_MS) for one in programs)

    taken = try_all()
    assert taken.count(True) == 1 and taken.count(False) == len(programs) - 1
    holder = programs[taken.index(True)]
    version = holder("held", name="tried")["version"]
    assert not any(one("tryLock", name="other", key="lock", ttlMs=HOUR_MS) for one in programs)
    assert holder("get", key="lock")["version"] == version
    holder("unlock", name="tried")
    for program in programs:
        assert program("tryLock", name="tried", key="lock", ttlMs=HOUR_MS) is True
        assert program("held", name="tried")["held"]
        program("unlock", name="tried")
    assert holder("get", key="lock")["value"] is None


class Line:
    """The waiters for a lock. At first, a plain put holds it."""

    def __init__(self, cluster, programs):
        self.keyspace = cluster.keyspace()
        self._cluster = cluster
        #: The program and the name of the lock for each request that waits, in the order of their arrival.
        self.waiters = {}
        connect(programs, cluster.addresses, self.keyspace)
        self.wait_for_waiters()
        with cluster.plain() as stub:
            self._lease = stub.Lease(kv.LeaseRequest(ttl_ms=HOUR_MS), timeout=PATIENCE).id
        assert self._take_without_queue()

    def _take_without_queue(self):
        """A program that uses gRPC directly need not join the queue."""
        request = kv.PutRequest(keyspace=self.keyspace, key=b"lock", condition={"absent": True}, lease=self._lease)
        with self._cluster.plain() as stub:
            return stub.Put(request, timeout=PATIENCE).applied

    def wait_for_waiters(self):
        count = len(self.waiters)
        eventually(lambda: self._cluster.metric("meridian_lock_waiters") == count, f"{count} wait for the lock")

    def join(self, program):
        name = f"waiter-{len(self.waiters)}"
        request = program.send("lock", name=name, key="lock", ttlMs=HOUR_MS, timeoutMs=HOUR_MS)
        self.waiters[request] = (program, name)
        self.wait_for_waiters()
        return request

    def serve(self):
        """Releases the lock. Returns the requests in the order in which they have got it."""
        assert not any(request.done() for request in self.waiters)
        self._cluster.run("kv", "del", "lock", "--keyspace", self.keyspace)
        served = []
        while self.waiters:
            [request] = wait(self.waiters, PATIENCE, FIRST_COMPLETED).done
            result(request)
            program, name = self.waiters.pop(request)
            assert not self._take_without_queue()
            assert not any(other.done() for other in self.waiters)
            program("unlock", name=name)
            served.append(request)
        return served


@pytest.mark.parametrize("leader", ["stays", "is killed"])
def test_waiters_are_served_in_order(leader, direct, running):
    def order():
        line = Line(direct, running)
        arrivals = [line.join(one) for one in itertools.islice(itertools.cycle(running), 10)]
        with direct.down(direct.leader(line.keyspace, "lock")) if leader == "is killed" else nullcontext():
            line.wait_for_waiters()
            return [arrivals.index(request) for request in line.serve()]

    # A waiter that stalls loses its turn, so the order gets three tries. Two holders fail the test at once.
    assert any(order() == list(range(10)) for _ in range(3))


def test_waiters_that_were_cancelled_or_killed_are_skipped(direct, running, start, stack):
    line = Line(direct, running)
    doomed = connect(start(stack), direct.addresses, line.keyspace)
    cancelled = [line.join(one) for one in running]
    killed = [line.join(one) for one in doomed]
    patient = [line.join(one) for one in running]
    for program, request in zip(running, cancelled, strict=True):
        program("cancel", request=request.id)
        assert request.exception(PATIENCE).kind == "CANCELLED"
    for program in doomed:
        program.kill()
    for request in cancelled + killed:
        del line.waiters[request]
    assert set(line.serve()) == set(patient)
    assert running[0]("get", key="lock")["value"] is None
    line.wait_for_waiters()
