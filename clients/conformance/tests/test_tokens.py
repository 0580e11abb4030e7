"""Tokens of sessions and pages pass between languages, and across changes of partitions."""

import itertools
import signal

import pytest

from runner.fixtures import connect
from runner.history import KEYS, SPLITS
from runner.program import put, results


def test_a_session_reads_its_writes_at_a_follower_that_lags(direct, running):
    programs = connect(running, direct.addresses[1:], direct.keyspace("--split-at", SPLITS))
    token = ""
    with direct.down(0, how=signal.SIGSTOP):
        for program in programs:
            program("session", name="s", token=token)
            for key in KEYS:
                program("put", key=key + program.language, value="1", session="s")
            token = program("sessionToken", name="s")
    direct.run("partition", "split", "--keyspace", programs[0].keyspace, "--at", "nk")
    for program in connect(programs, direct.addresses[:1], programs[0].keyspace):
        program("session", name="s", token=token)
        assert len(program("scan", prefix="", session="s")) == len(KEYS) * len(programs)


@pytest.mark.parametrize("answers", [200, pytest.param(20_000, marks=pytest.mark.long)])
def test_a_session_token_stays_small(program, answers):
    program("session", name="s", token="")
    program("put", key="a", value="", session="s")
    for _ in range(answers // 200):
        results(program.send("get", key=KEYS[n % 3], session="s") for n in range(200))
    # A record for each partition, and one for the map.
    assert 3 * 50 <= len(program("sessionToken", name="s")) <= 4 * 50


def test_pages_are_full_and_have_each_row_once(direct, running):
    programs = connect(running, direct.addresses, keyspace := direct.keyspace("--split-at", "k10,k11,k40"))
    rows = [[f"k{n:02}", str(n)] for n in range(75)]
    programs[0]("batch", steps=[put("j"), put("l"), *itertools.starmap(put, rows)])
    turns, found, token = itertools.cycle(programs), [], ""

    def read(pages):
        nonlocal token
        for _ in range(pages):
            page = next(turns)("page", prefix="k", size=7, token=token)
            assert len(page["rows"]) == min(7, len(rows) - len(found))
            found.extend(page["rows"])
            token = page["token"]

    read(3)
    direct.run("partition", "split", "--keyspace", keyspace, "--at", "k25")
    read(3)
    direct.run("partition", "merge", direct.run("partition", "list", "--keyspace", keyspace)[-2]["partition"])
    read(2)
    with direct.down(0):
        read(3)
    assert (found, token) == (rows, "")
