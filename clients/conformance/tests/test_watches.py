"""Watches and mirrors. test_failover.py has them beside faults of nodes."""

import itertools
import signal

import pytest

from runner.cluster import Cluster, eventually
from runner.fixtures import connect, each
from runner.program import put, results, step


def test_another_language_continues_a_watch(programs):
    programs[0]("watch", name="w", prefix="")
    for number, (program, successor) in enumerate(itertools.pairwise([*programs, programs[0]])):
        program("batch", steps=[put("a", str(number)), put("x", str(number))], atomic=True)
        batch = program("next", name="w")
        assert sorted(batch["events"]) == [["a", str(number)], ["x", str(number)]]
        program("delete", key="a")
        successor("watch", name="w", prefix="", ordered=number % 2 == 1, token=batch["token"])
        assert successor("next", name="w")["events"] == [["a", None]]


def test_a_mirror_never_shows_half_a_transaction(programs):
    def write(number):
        steps = [put("a", str(number)), put("x", str(number)), put("n") if number % 2 else step("delete", "n")]
        return programs[0].send("batch", steps=steps, atomic=True)

    results([write(0)])
    each(programs, lambda one: one("mirror", name="m", prefix=""))
    for number in range(1, 40):
        writing = write(number)
        for rows in map(dict, results(one.send("mirrored", name="m") for one in programs * 3)):
            assert rows["a"] == rows["x"] and ("n" in rows) == int(rows["a"]) % 2
        results([writing])
    version = programs[0]("get", key="a")["version"]
    assert all(one("mirrored", name="m", at=version) == [["a", "39"], ["n", ""], ["x", "39"]] for one in programs)


@pytest.mark.parametrize("mebibytes", [48, pytest.param(700, marks=pytest.mark.long)])
def test_readers_that_fall_behind_the_history_are_told(mebibytes, tmp_path, start, stack):
    """The watches are not read, and the processes of the mirrors are frozen."""
    cluster = stack.enter_context(Cluster(tmp_path, settings=["history.bytes_max=1MiB"]))
    watchers, mirrors = connect(start(stack), cluster.addresses), connect(start(stack), cluster.addresses)
    each(watchers, lambda one: one("watch", name="w", prefix=""))
    each(mirrors, lambda one: one("mirror", name="m", prefix=""))
    try:
        for one in mirrors:
            one.process.send_signal(signal.SIGSTOP)
        for _ in range(mebibytes):
            results(watchers[0].send("put", key=f"large{n}", value="x", repeat=1 << 18) for n in range(4))
        watchers[0]("deleteRange", prefix="large")
        watchers[0]("put", key="last", value="")
    finally:
        for one in mirrors:
            one.process.send_signal(signal.SIGCONT)

    def read_on(program):
        assert program.memory() < 600 << 20
        events = []
        while not (error := (batch := program.send("next", name="w")).exception(60)):
            events += batch.result()["events"]
            assert ["last", ""] not in events, "the client has queued all events"
        print(program.language, "had buffered", len(events) // 4, "MiB")
        assert error.kind == "HISTORY_COMPACTED"

    each(watchers, read_on)
    each(
        mirrors,
        lambda one: eventually(lambda: one("mirrored", name="m") == [["last", ""]], "the mirror has loaded again"),
    )


def test_a_change_may_be_larger_than_a_message(single, running):
    """Clients accept messages of 64 MiB. The deletion is one change, which has all previous rows."""
    programs = connect(running, single.addresses, single.keyspace())
    keys = [f"large{n:02}" for n in range(66)]
    for key in keys:
        programs[0]("put", key=key, value="x", repeat=1 << 20)
    with single.recording() as traffic:
        each(programs, lambda one: one("watch", name="w", prefix="", ordered=True, previous=True))
        assert programs[0]("deleteRange", prefix="large") == len(keys)
        for batch in results(one.send("next", name="w") for one in programs):
            assert sorted(batch["events"]) == [[key, None] for key in keys]
    assert sum(traffic.answered) > len(programs) * len(keys) << 20, "the previous rows were sent"
    programs[0]("put", key="last", value="")
    assert all(one("next", name="w")["events"] == [["last", ""]] for one in programs)
