"""A write is applied once, however often it is sent."""

import signal
from concurrent.futures import wait
from contextlib import contextmanager

import pytest

from runner.api import kv
from runner.cluster import PATIENCE, eventually
from runner.fixtures import connect, each
from runner.history import SPLITS
from runner.program import Failure, put, result, results, step
from runner.routes import ROUTED, wait_until_direct, wait_until_named
from runner.stalls import Stalls


@contextmanager
def losing_answers(cluster, programs):
    """The connections of the clients get no answers, and end with the block."""
    # A connection to a leader that is made later would get its answers.
    wait_until_direct(cluster, programs, ROUTED, lambda key: [step("get", key)])
    for proxy in cluster.proxies:
        proxy.lose_answers()
    try:
        yield
    finally:
        for proxy in cluster.proxies:
            proxy.disconnect_deaf()


def has_given_up(program, request, stalls):
    """The router gives up if it has reached no replica for a second. Only a stall of the machine excuses that."""
    error = request.exception(0)
    is_unreached = isinstance(error, Failure) and error.kind in ("OUTCOME_UNKNOWN", "UNREACHABLE")
    return is_unreached and program.has_router and stalls.count > 0


def lose_the_answer_to_each_kind_of_write(cluster, programs):
    """Returns for each language what it has got wrong, and the languages that have given up a write."""
    keyspace = programs[0].keyspace

    def rows():
        return {row["key"]: row["value"] for row in cluster.run("kv", "scan", "--keyspace", keyspace)}

    def writes(own):
        """Requests, each with a test of its result."""

        def add(key):
            return step("increment", key + own, delta="1")

        return [
            (add("a"), lambda r: r["number"] == "1"),
            (put("b" + own, "1", ifAbsent=True), lambda r: r["applied"]),
            (step("delete", "c" + own, ifPresent=True), lambda r: r["applied"]),
            (step("deleteRange", prefix="d" + own), lambda r: r == 1),
            (step("batch", steps=[add("e"), add("n")]), all),
            (step("batch", steps=[add("f"), add("x")], atomic=True), all),
            (step("transaction", steps=[put("g" + own, "1")]), lambda runs: len(runs) == 1),
        ]

    for program in programs:
        program("batch", steps=[put(key + program.language) for key in ("c", "d", "h-", "t-")])
        program("batch", steps=[step("delete", key + program.language) for key in ("h-", "t-")])
    expected = {key + one.language: "1" for one in programs for key in "abenfxg"}
    with Stalls() as stalls:
        with losing_answers(cluster, programs):
            sent = [(one, write, one.send(**write), test) for one in programs for write, test in writes(one.language)]
            eventually(lambda: rows().keys() == expected.keys(), "all writes are applied")
        wait([future for _, _, future, _ in sent], 2 * PATIENCE)
    wrong = {one.language: [] for one in programs}
    for program, write, future, test in sent:
        if not has_given_up(program, future, stalls) and not test(result(future)):
            wrong[program.language].append((write, result(future)))
    for key, value in rows().items() - expected.items():
        wrong[key[1:]].append((key, value))
    return wrong, {program.language for program, _, future, _ in sent if has_given_up(program, future, stalls)}


def test_a_write_whose_answer_is_lost_is_applied_once(cluster, programs):
    wrong, _ = lose_the_answer_to_each_kind_of_write(cluster, programs)
    assert not any(wrong.values()), wrong


def test_the_suite_finds_a_retry_without_its_session(cluster, start, stack):
    planted = connect(start(stack, "planted"), cluster.addresses, cluster.keyspace("--split-at", SPLITS))
    wrong, given_up = lose_the_answer_to_each_kind_of_write(cluster, planted)
    print("these clients have given up instead of retrying:", given_up or "none")
    assert all(wrong[one.language] or one.language in given_up for one in planted), wrong


def test_large_previous_rows_do_not_displace_the_answers_to_other_writes(cluster, programs):
    """A partition remembers 2 MiB of answers for each session. The previous rows of each client have 3 MiB."""
    count = 24
    keyspace = programs[0].keyspace

    def swaps(program):
        return [put(f"a/{program.language}/{n}", returnPrevious=True) for n in range(count)]

    def rows():
        with cluster.plain() as stub:
            pages = stub.ScanStream(kv.ScanRequest(keyspace=keyspace), timeout=PATIENCE)
            return {row.key.decode(): row.value.decode() for page in pages for row in page.rows}

    def are_applied_or_over():
        found = rows()
        return all(request.done() or found[key] == value for request, (key, value) in expected.items())

    for program in programs:
        results(program.send(**swap | {"value": "x", "repeat": 128 << 10}) for swap in swaps(program))
        program("put", key="b" + program.language, value="0")
    increments = {}
    # For each request, a row that shows that it was applied.
    expected = {}
    with Stalls() as stalls:
        with losing_answers(cluster, programs):
            for program in programs:
                counter = "b" + program.language
                increments[program] = [program.send("increment", key=counter, delta="1") for _ in range(count)]
                expected |= {request: (counter, str(count)) for request in increments[program]}
                expected |= {program.send(**swap): (swap["key"], "") for swap in swaps(program)}
            eventually(are_applied_or_over, "all writes are applied")
        wait(expected, 2 * PATIENCE)
    for program, requests in increments.items():
        numbers = [int(result(one)["number"]) for one in requests if not has_given_up(program, one, stalls)]
        assert len(set(numbers)) == len(numbers) <= int(rows()["b" + program.language]) <= count


def test_a_client_opens_a_new_session_when_a_partition_has_forgotten_its_old_one(cluster, programs):
    def increment(program):
        return program("increment", key="n" + program.language, delta="1")["number"]

    each(programs, increment)
    # A replica refuses a session with another outcome than a node that routes.
    for program in programs:
        wait_until_named(cluster, program, "n/named", put("n/named"))
    with cluster.plain() as stub:
        opened = stub.OpenSession(kv.OpenSessionRequest(), timeout=PATIENCE)

        def errors(numbers, op, **fields):
            """Makes a write in a session of its own for each number."""
            message = kv.PipelineRequest()
            for number in numbers:
                session = {"client_id": number.to_bytes(16, "big"), "opened": opened.opened, "sequence": 1}
                request = {"keyspace": programs[0].keyspace, "session": session, **fields}
                message.requests.add(id=number, deadline_ms=PATIENCE * 1000, **{op: request})
            answers = stub.Pipeline(iter([message]), timeout=2 * PATIENCE)
            return {(r.error.reason, r.error.metadata.get("this_attempt")) for one in answers for r in one.replies}

        # A partition remembers 16,384 sessions. The last writes find that their own ones are too old by then.
        batches = (range(first, first + 500) for first in range(1, 40_000, 500))
        assert any(("SESSION_EXPIRED", "not applied") in errors(batch, "put", key=b"n") for batch in batches)
        # The first partition executes this deletion before the second one refuses it, so no client may retry it.
        assert {attempt for _, attempt in errors([50_000], "delete_range")} == {None}
    assert set(each(programs, increment)) == {"2"}


def test_a_cancelled_write_does_not_disturb_later_ones(direct, running):
    programs = connect(running, direct.addresses, direct.keyspace())
    each(programs, lambda one: one("increment", key=one.language, delta="1"))
    with direct.down(0, 1, 2, how=signal.SIGSTOP):
        for program in programs:
            write = program.send("increment", key=program.language, delta="10")
            assert not program.fails("get", key="a", timeoutMs=100).outcome
            program("cancel", request=write.id)
            assert (write.exception(PATIENCE).kind, write.exception().outcome) in [
                ("CANCELLED", "unknown"),
                ("CANCELLED", "not applied"),
            ]
    for program in programs:
        assert program("increment", key=program.language, delta="1")["number"] in ("2", "12")


@pytest.mark.long
def test_thousands_of_writes_pass_a_slow_one(direct, running):
    """The slow write waits for the only replica of its keyspace, on a frozen node."""
    lone, programs = direct.keyspace("--replicas", "1"), connect(running, direct.addresses, direct.keyspace())
    node = next(one for one in direct.run("partition", "list", "--keyspace", lone))["leader"]
    address = next(one["address"] for one in direct.run("node", "list") if one["id"] == node)
    with direct.down(direct.addresses.index(address), how=signal.SIGSTOP):
        patient = [one for one in programs if not one.has_router]
        slow = [one.send("increment", keyspace=lone, key=one.language, delta="1") for one in patient]
        for _ in range(21):
            results(one.send("increment", key=one.language, delta="1") for one in programs for _ in range(200))
        assert not [write.exception() for write in slow if write.done()]
    assert [one["number"] for one in results(slow)] == ["1"] * len(patient)
    assert {one("get", key=one.language)["value"] for one in programs} == {"4200"}
