"""Transactions over three partitions."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext

import grpc
import pytest

from runner.api import kv
from runner.cluster import PATIENCE, eventually
from runner.fixtures import connect, each
from runner.history import SPLITS
from runner.program import costly_reads, interfere, put, results, step
from runner.routes import requests_for
from runner.snapshots import SnapshotRelay
from runner.stalls import Stalls


def test_a_transaction_reads_its_own_writes(program):
    program("batch", steps=[put("a1", "old"), put("a2", "old")])
    steps = [put("a3", "1"), put("a3", "2"), step("delete", "a1"), put("x", "3"), step("get", "a3"), step("get", "a1")]
    [seen] = program("transaction", steps=[*steps, step("scan", prefix="a")])
    assert seen == ["2", None, [["a2", "old"], ["a3", "2"]]]
    assert program("scan", prefix="") == [["a2", "old"], ["a3", "2"], ["x", "3"]]


def test_reads_leave_out_the_ranges_that_a_transaction_deletes(program):
    old = ["a", "b1", "b2", "c", "n1", "n2", "x"]
    program("batch", steps=[put(key, "old") for key in old])
    steps = [step("get", "b1"), put("b3", "dropped"), step("increment", "n3", delta="1")]
    steps += [step("deleteRange", prefix=prefix) for prefix in ("n", "b", "b2")]
    steps += [put("b2", "new"), step("getMany", keys=["a", "b1", "b2", "b3", "n3"]), step("scan", prefix="")]
    steps += [
        step("scan", prefix="", limit=3),
        step("scan", prefix="", limit=2, reverse=True),
        step("scan", prefix="n"),
    ]
    steps += [step("increment", "n1", delta="7")]

    left = [["a", "old"], ["b2", "new"], ["c", "old"], ["x", "old"]]
    [seen] = program("transaction", steps=steps)
    assert seen == ["old", ["old", None, "new", None, None], left, left[:3], [left[3], left[2]], []]
    assert program("scan", prefix="") == sorted([*left, ["n1", "7"]])


def test_a_row_that_comes_into_a_deleted_range_is_deleted_without_a_conflict(program):
    steps = [step("deleteRange", prefix="n"), step("scan", prefix=""), interfere(put("n1", "1"))]
    assert program("transaction", steps=steps) == [[[]]]
    assert program("count", prefix="") == 0


def test_a_deleted_range_stays_if_its_transaction_fails(program):
    program("batch", steps=[put("a", "1"), put("x", "1")])
    steps = [step("deleteRange", prefix="a"), step("requireAbsent", "x")]
    assert program.fails("transaction", steps=steps).kind == "REQUIREMENT_FAILED"
    assert program("count", prefix="") == 2


def test_absent_rows_and_ranges_are_checked(program):
    assert program("transaction", steps=[step("get", "a"), interfere(put("a", "1")), put("x")]) == [[None], ["1"]]
    runs = program("transaction", steps=[step("scan", prefix="n"), interfere(put("n1", "1")), put("x")])
    assert runs == [[[]], [[["n1", "1"]]]]


def test_the_code_never_sees_two_moments(program):
    program("batch", steps=[put("a", "old"), put("x", "old")], atomic=True)
    runs = program(
        "transaction", steps=[step("get", "a"), interfere(put("a", "new"), put("x", "new")), step("get", "x")]
    )
    assert all(len(set(seen)) == 1 for seen in runs) and len(runs[-1]) == 2, runs


@pytest.mark.parametrize(("stored", "verified"), [("abc", ["a", "ab"]), ("bc", ["ab", "abc"]), ("a", ["a", "abc"])])
def test_a_verify_leaves_out_the_last_get_unless_an_earlier_row_is_absent(stored, verified, single, thin):
    keyspace = single.keyspace("--split-at", "row/b,row/c")
    single.load(keyspace, [(f"row/{letter}", "1") for letter in stored])
    call = step("transaction", steps=[step("get", f"row/{letter}") for letter in "abc"])
    for program in connect(thin, single.addresses, keyspace):
        requests = requests_for(single, program, "row/", [call])
        verifies = [one for one in requests if kv.Request.FromString(one.encoded).HasField("write")]
        if program.language == "go":
            # It checks a single row by a second get, after that of the next row.
            behind = itertools.dropwhile(lambda one: not one.count("row/b"), requests)
            verifies += [one for one in behind if one.count("row/a")]
        found = {"".join(letter for letter in "abc" if one.count(f"row/{letter}")) for one in verifies}
        assert sorted(found) == verified, program.language


@pytest.mark.parametrize("read", ["get", "scan"])
def test_a_transaction_that_fails_in_a_read_is_not_applied(read, program):
    error = program.fails("transaction", keyspace="missing", steps=[put("a"), step(read, "b", prefix="b")])
    assert (error.kind, error.outcome) == ("KEYSPACE_UNKNOWN", "not applied")


def test_all_languages_append_to_the_same_rows(programs):
    elements = {f"{one.language}{n}": one for one in programs for n in range(6)}
    steps = {element: [step("append", key, value=element) for key in "ax"] for element in elements}
    results(one.send("transaction", steps=steps[element]) for element, one in elements.items())
    first, second = programs[0]("getMany", keys=["a", "x"])
    assert first == second and sorted(first.split()) == sorted(elements)


@contextmanager
def long_queue(cluster, keyspace, key):
    """Keeps owners waiting for a row, for the time of a block. None writes it, so the queue takes three seconds."""
    length = 60
    numbers = itertools.count(1)
    owners = []
    is_over = threading.Event()

    def reserve(stub):
        while not is_over.is_set():
            owners.append(owner := next(numbers))
            request = kv.GetRequest(keyspace=keyspace, key=key.encode(), options={"reserve_for": owner})
            stub.Get(request, timeout=60)

    with cluster.plain() as stub, ThreadPoolExecutor(length) as threads:
        waiters = [threads.submit(reserve, stub) for _ in range(length)]
        try:
            eventually(lambda: len(owners) > length + 5, "the queue is full")
            yield
        finally:
            is_over.set()
        for waiter in waiters:
            waiter.result()


def test_a_transaction_commits_only_in_its_turn(single, running):
    def test(program):
        steps = [step("append", "hot", value=program.language)]
        error = program.fails("transaction", steps=steps, timeoutMs=1500)
        assert error.outcome == "not applied", error
        program("transaction", steps=steps)

    keyspace = single.keyspace()
    programs = connect(running, single.addresses, keyspace)
    with long_queue(single, keyspace, "hot"):
        each(programs, test)
    assert sorted(programs[0]("get", key="hot")["value"].split()) == sorted(one.language for one in programs)


def test_rows_share_no_bytes(programs):
    def test(program):
        written, stored = program.language + "/written", program.language + "/stored"
        program("put", key=stored, value="AAA")
        steps = [put(written, "AAA"), step("spoil", written), step("spoil", stored)]
        runs = program("transaction", steps=[*steps, step("get", written), step("get", stored)])
        assert runs[-1] == ["AAA", "AAA"]
        assert program("get", key=written)["value"] == "AAA"

    each(programs, test)


@contextmanager
def writing(cluster, keyspace, keys):
    """Writes some rows again and again, for the time of a block."""
    is_over = threading.Event()

    def write():
        with cluster.plain() as stub:
            for key in itertools.cycle(keys):
                stub.Put(kv.PutRequest(keyspace=keyspace, key=key.encode()), timeout=PATIENCE)
                if is_over.wait(0.02):
                    return

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            yield
        finally:
            is_over.set()
        writer.result()


@pytest.mark.parametrize("rows", ["written at different times", "absent beside writes"])
def test_single_gets_cost_one_request_each(rows, single, running):
    """A client that checks all earlier reads after each get sends 2,000 requests with 500,000 keys."""
    size = 1000

    def test(program):
        prefix = program.language + "/"
        keyspace = single.keyspace("--split-at", f"{prefix}3,{prefix}6")
        numbers = range(size) if rows == "written at different times" else range(0, size, 250)
        # In the order of the reads, so that each partition has ever newer rows.
        for first in range(0, len(numbers), 10):
            steps = [put(f"{prefix}{n}", str(n)) for n in numbers[first : first + 10]]
            program("batch", keyspace=keyspace, steps=steps, atomic=True)

        before = len(traffic.naming(prefix))
        others = [f"{prefix}{first}-other" for first in "147"]
        load = writing(single, keyspace, others) if rows == "absent beside writes" else nullcontext()
        with load, Stalls() as stalls:
            runs = program("transaction", keyspace=keyspace, steps=[step("gets", prefix=prefix, size=size)])
        requests = traffic.naming(prefix)[before:]
        keys = sum(request.count(prefix) for request in requests)
        print(program.language, "has sent", len(requests), "requests with", keys, "keys")
        runs_max = 1 + stalls.count
        assert runs[-1] == [sum(numbers)] and len(runs) <= runs_max
        assert size <= len(requests) <= 1.2 * size * runs_max and keys <= 10 * size * runs_max, program.language

    with single.recording() as traffic:
        each(connect(running, single.addresses), test)


@pytest.mark.parametrize("read", ["get", "scan"])
def test_a_reader_finishes_although_each_run_is_disturbed(read, single, running):
    def test(program):
        first, second = "a" + program.language, "x" + program.language
        count = interfere(step("increment", first, delta="1"), step("increment", second, delta="1"), always=True)
        program("batch", steps=[put(first, "0"), put(second, "0")], atomic=True)
        steps = [step(read, first, prefix=first), count, step(read, second, prefix=second)]
        with Stalls() as stalls:
            runs = program("transaction", steps=steps)
        values = [[one if read == "get" else one[0][1] for one in seen] for seen in runs]
        assert all(len(set(seen)) == 1 for seen in values) and len(values[-1]) == 2, runs
        # A client gives its snapshot little time, and makes more runs if it gets none.
        assert len(runs) <= 3 or stalls.count, runs

    each(connect(running, single.addresses, single.keyspace("--split-at", SPLITS)), test)


@contextmanager
def relayed(single, programs):
    """Connects programs through a `SnapshotRelay`, and yields it. The router of Rust and Python calls no `Snapshot`."""
    keyspace = single.keyspace()
    with closing(SnapshotRelay(single.listens[0])) as relay, single.proxies[0].leading_to(relay.address):
        connect(programs, single.addresses, keyspace)
        yield relay


def check_runs_of_disturbed_reader(program, expected):
    count = interfere(step("increment", "a", delta="1"), step("increment", "b", delta="1"), always=True)
    with Stalls() as stalls:
        runs = program("transaction", steps=[step("get", "a"), count, step("get", "b")])
    assert runs[-1][0] == runs[-1][1], runs
    # A stall can fail one more snapshot.
    assert len(runs) == expected or (stalls.count and len(runs) > expected), program.language


def test_a_snapshot_is_retried_at_once_after_a_brief_error(single, thin):
    with relayed(single, thin) as relay:
        for program in thin:
            relay.failures = [(grpc.StatusCode.UNAVAILABLE, "the connection is lost")]
            check_runs_of_disturbed_reader(program, 3)
            assert not relay.failures


def test_a_failed_snapshot_is_tried_again_when_twice_as_many_runs_have_lost(single, thin):
    with relayed(single, thin) as relay:
        for program in thin:
            relay.failures = [(grpc.StatusCode.UNIMPLEMENTED, "no retry helps")] * 2
            check_runs_of_disturbed_reader(program, 9)


def test_a_transaction_with_many_checks_takes_a_snapshot(single, thin):
    with relayed(single, thin) as relay:
        for program in thin:
            relay.asked = 0
            program("transaction", steps=costly_reads(program.language + "/"))
            assert relay.asked > 0, program.language


def test_a_writer_that_reads_a_snapshot_commits_no_stale_range(single, running):
    """The new row comes after the snapshot and before the scan, so the first run may miss it."""

    def test(program):
        own = program.language + "/"
        row = [own + "range/new", ""]
        steps = [*costly_reads(own), interfere(put(*row)), step("scan", prefix=own + "range/"), put(own + "done")]
        assert program("transaction", steps=steps)[-1][-1] == [row]

    each(connect(running, single.addresses, single.keyspace()), test)


def test_a_short_deadline_allows_a_second_run(single, running):
    """On a busy machine, many tries may run out of time. A client that wants 125 ms for a run fails all."""

    def has_run_twice(program):
        steps = [step("get", program.language), interfere(put(program.language)), put("x" + program.language)]
        answer = program.send("transaction", steps=steps, timeoutMs=120)
        return not answer.exception(PATIENCE) and len(answer.result()) >= 2

    for program in connect(running, single.addresses, single.keyspace()):
        program("put", key=program.language, value="")
        eventually(lambda: has_run_twice(program), f"{program.language} has run twice")  # noqa: B023
