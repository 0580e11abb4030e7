"""A mirror whose watch is late. The simulation has this for the mirror of Rust and Python."""

import threading
import time
from contextlib import closing

from runner.api import kv
from runner.cluster import PATIENCE
from runner.fixtures import connect
from runner.program import put, result, step
from runner.relay import Relay


def test_a_wait_ends_only_when_the_copy_shows_no_earlier_moment(single, thin):
    held = threading.Semaphore(0)
    allowed = threading.Semaphore(0)

    def hold(reply):
        if reply.changes:
            held.release()
            allowed.acquire(timeout=PATIENCE)

    def write_unseen(program, write):
        version = program(**write)["version"]
        assert held.acquire(timeout=PATIENCE)
        return version

    def test(program):
        program("mirror", name="mirror", prefix="k")
        for write, rows in [(put("k", "1"), [["k", "1"]]), (put("k", "2"), [["k", "2"]]), (step("delete", "k"), [])]:
            wait = program.send("mirrored", name="mirror", at=write_unseen(program, write))
            time.sleep(0.3)
            allowed.release()
            assert result(wait) == rows

        # These two changes cancel each other, so the wait needs neither. The first must not show afterwards.
        write_unseen(program, put("k"))
        assert program("mirrored", name="mirror", at=program("delete", key="k")["version"]) == []
        allowed.release()
        assert held.acquire(timeout=PATIENCE)
        time.sleep(0.3)
        assert program("mirrored", name="mirror") == []
        allowed.release()

    keyspaces = [single.keyspace() for _ in thin]
    replies = {"/meridian.v1.Kv/WatchRows": (kv.WatchRowsReply, hold)}
    with closing(Relay(single.listens[0], {}, replies)) as relay, single.proxies[0].leading_to(relay.address):
        for program, keyspace in zip(thin, keyspaces, strict=True):
            test(*connect([program], single.addresses, keyspace))
