"""Locks that the languages contend for."""

import signal

from runner.cluster import PATIENCE, eventually
from runner.fixtures import connect, each
from runner.program import put, step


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
