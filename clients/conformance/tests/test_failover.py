"""Nodes are killed, frozen and restarted. All languages run at the same time."""

import signal
import time

import pytest

from runner.cluster import PATIENCE, eventually
from runner.fixtures import connect, each
from runner.history import SPLITS, Load
from runner.program import HOUR_MS, result, results
from runner.stalls import Stalls, check_pauses

FAULTS = {"killed": signal.SIGKILL, "frozen": signal.SIGSTOP, "restarted": signal.SIGTERM}
#: The kinds of errors with which clients report a cluster that does not answer.
OUTAGES = ("UNREACHABLE", "DEADLINE_EXCEEDED")


@pytest.mark.parametrize("fault", ["killed", "frozen", pytest.param("restarted", marks=pytest.mark.long)])
def test_no_call_fails_and_the_histories_are_right(fault, direct, running, pytestconfig):
    """The clients are told one address, and must learn the others."""
    programs = connect(running, direct.addresses[:1], direct.keyspace("--split-at", SPLITS))
    each(programs, lambda one: (one("watch", name="w", prefix=""), one("mirror", name="m", prefix="")))
    with Stalls() as stalls, Load(direct, programs) as load:
        for node in range(3 if pytestconfig.getoption("long") else 1):
            load.progress()
            with direct.down(node, how=FAULTS[fault]):
                version = programs[0]("put", key=f"node{node}", value="")["version"]
                for program in programs:
                    assert program("next", name="w")["events"] == [[f"node{node}", ""]]
                    assert program("mirrored", name="m", at=version)[-1] == [f"node{node}", ""]
                load.progress()
        load.progress()
    check_pauses(load.longest, stalls, pytestconfig)


@pytest.mark.parametrize("limit_ms", [300, 1000, 10_000])
def test_calls_with_any_limit_leave_a_frozen_node(limit_ms, direct, running, pytestconfig):
    """The node is the only one that the clients were told, and leads the partition."""
    keyspace = direct.keyspace()
    node = direct.leader(keyspace, "a")
    programs = connect(running, [direct.addresses[node]], keyspace)
    results(one.send("put", key=one.language, value="0") for one in programs)

    def test(program):
        successes = [frozen_at]
        outcomes = []

        def has_recovered():
            error = program.error("increment", key=program.language, delta="1", timeoutMs=limit_ms)
            outcomes.append(error.outcome if error else "applied")
            if not error:
                successes.append(time.monotonic())
            return len(successes) > 2

        eventually(has_recovered, f"calls of {program.language} succeed again")
        return successes[1] - frozen_at, outcomes

    with direct.down(node, how=signal.SIGSTOP), Stalls() as stalls:
        frozen_at = time.monotonic()
        ends = dict(zip(programs, each(programs, test), strict=True))
    check_pauses({program.language: pause for program, (pause, _) in ends.items()}, stalls, pytestconfig)
    for program, (_, outcomes) in ends.items():
        unexplained = int(program("get", key=program.language)["value"]) - outcomes.count("applied")
        assert 0 <= unexplained <= outcomes.count("unknown"), program.language


def test_a_silent_cluster_is_reported_and_everything_continues_afterwards(direct, running):
    """The nodes are frozen, so no connection ends. Watches and mirrors report an outage after 30 seconds."""
    programs = connect(running, direct.addresses, direct.keyspace())
    # The lease of a lock is the caller's in Rust and Python, and its end also ends the wait.
    waiters = [one for one in programs if not one.has_router]
    for program in programs:
        program("watch", name="w", prefix="seen")
        program("mirror", name="m", prefix="seen")
        assert program("mirrorState", name="m")["error"] is None
        program("lease", name="brief", ttlMs=10_000)
        program("put", key=f"lock/{program.language}", value="", ttlMs=HOUR_MS)
    locks = [one.send("lock", name="l", key=f"lock/{one.language}", ttlMs=10_000, timeoutMs=HOUR_MS) for one in waiters]
    eventually(lambda: direct.metric("meridian_lock_waiters") >= len(waiters), "all wait for their locks")

    def notice(program):
        assert program.fails("next", name="w", timeoutMs=HOUR_MS).kind in OUTAGES
        eventually(lambda: program("mirrorState", name="m")["error"] in OUTAGES, "the mirror reports the outage")
        silent_ms = (time.monotonic() - frozen_at) * 1000
        # The mirror may have handled its last reply late.
        assert program("mirrorState", name="m")["ageMs"] >= silent_ms / 2 >= 5000
        assert not program("leaseValid", name="brief")

    with direct.down(0, 1, 2, how=signal.SIGSTOP):
        frozen_at = time.monotonic()
        each(programs, notice)
    thawed_at = time.monotonic()
    direct.run("kv", "put", "seen", "1", "--keyspace", programs[0].keyspace)

    def go_on(program):
        def is_fresh():
            state = program("mirrorState", name="m")
            return state["error"] is None and state["ageMs"] <= (time.monotonic() - thawed_at) * 1000

        assert program("next", name="w")["events"] == [["seen", "1"]]
        eventually(lambda: is_fresh() and program("mirrored", name="m") == [["seen", "1"]], "the mirror is fresh")
        program("delete", key=f"lock/{program.language}")

    each(programs, go_on)
    for program, lock in zip(waiters, locks, strict=True):
        result(lock)
        program("unlock", name="l")


@pytest.mark.parametrize("fault", ["killed", "frozen"])
def test_the_first_address_is_down_before_the_start(fault, direct, running):
    with direct.down(0, how=FAULTS[fault]):
        each(
            connect(running, direct.addresses, timeoutMs=20_000),
            lambda one: one("put", key="a", value="", timeoutMs=20_000),
        )


def test_without_a_quorum_eventual_reads_work_and_errors_say_the_truth(direct, running):
    programs = connect(running, direct.addresses, direct.keyspace())
    programs[0]("put", key="a", value="1")
    direct.run("kv", "get", "a", "--keyspace", programs[0].keyspace)

    def test(program):
        write = program.fails("increment", key=program.language, delta="1", timeoutMs=3000)
        assert write.outcome in ("not applied", "unknown")
        assert program.fails("get", key="a", timeoutMs=1000).outcome == ""
        assert program("get", key="none", level="eventual")["level"] == "eventual"
        assert program("get", key="none", weaker=True)["level"] == "eventual"
        return write.outcome

    with direct.down(0, 1):
        outcomes = each(programs, test)
    for program, outcome in zip(programs, outcomes, strict=True):
        number = program("increment", key=program.language, delta="1", timeoutMs=20_000)["number"]
        assert number == "1" or (number, outcome) == ("2", "unknown")


def test_writes_to_a_frozen_cluster_need_bounded_memory(direct, start, stack):
    """Each client is given 1 GiB of values, 32 MiB at a time."""
    programs = connect(start(stack), direct.addresses, direct.keyspace())

    def test(program):
        for _ in range(32):
            writes = [program.send("put", key="a", value="x", repeat=1 << 20, timeoutMs=50) for _ in range(32)]
            assert all(write.exception(PATIENCE).outcome for write in writes)
        print(program.language, "has needed", program.memory() >> 20, "MiB")
        assert program.memory() < 600 << 20, program.language

    results(one.send("put", key="a", value="") for one in programs)
    with direct.down(0, 1, 2, how=signal.SIGSTOP):
        each(programs, test)
    each(programs, lambda one: one("put", key="a", value=""))


@pytest.mark.long
def test_a_lease_outlives_its_node(direct, running):
    programs = connect(running, direct.addresses[:1], direct.keyspace())
    each(programs, lambda one: one("lock", name="l", key=one.language, ttlMs=12_000))
    with direct.down(0, how=signal.SIGSTOP):
        programs[0]("put", key="timer", value="", ttlMs=13_000)
        eventually(lambda: programs[0]("get", key="timer")["value"] is None, "more than the TTL has passed")
        assert all(one("held", name="l")["held"] and one("get", key=one.language)["value"] for one in programs)
