"""A suspended machine counts against leases and mirrors, and a wall clock that is set does not.

As in a suspension, the programs are stopped, and their monotonic clock leaves that time out.
"""

import os
import signal
import struct
import subprocess
import time
from contextlib import closing
from pathlib import Path

from runner.cluster import PATIENCE, Cluster
from runner.fixtures import connect, each
from runner.program import Program

TTL_SECONDS = 12


def test_a_lock_is_not_held_after_a_suspension_beyond_its_lease(pytestconfig, installed, tmp_path, stack):
    languages = pytestconfig.getoption("languages").split(",")
    if "go" in languages:
        # Go reads its clocks without the C library, so it has a test of its own.
        subprocess.run([installed / "go/suspension"], timeout=2 * PATIENCE, check=True)

    library = tmp_path / "clocks.so"
    source = Path(__file__).with_name("clocks.c")
    subprocess.run(["cc", "-Wall", "-Werror", "-shared", "-fPIC", "-o", library, source], check=True)
    shifts = stack.enter_context(open(tmp_path / "shifts", "wb"))

    def shift(monotonic=0, wall=0):
        os.pwrite(shifts.fileno(), struct.pack("ll", monotonic, wall), 0)

    shift()
    cluster = stack.enter_context(Cluster(tmp_path, nodes=1))
    env = {**os.environ, "LD_PRELOAD": str(library), "CLOCK_SHIFTS": shifts.name}
    programs = [stack.enter_context(closing(Program(one, installed / one / "program", env=env))) for one in languages]
    each(connect(programs, cluster.addresses), lambda one: one("mirror", name="mirror", prefix="config/"))
    each(programs, lambda one: one("lock", name="lock", key=one.language, ttlMs=1000 * TTL_SECONDS))

    def holders():
        return [one.language for one in programs if one("held", name="lock")["held"]]

    for wall in (3600, 0):
        shift(wall=wall)
        assert holders() == languages

    # A machine that wakes up has no network yet.
    with cluster.down(0, how=signal.SIGSTOP):
        # Lets the programs read the last answers.
        time.sleep(1)
        assert holders() == languages
        try:
            each(programs, lambda one: one.process.send_signal(signal.SIGSTOP))
            time.sleep(TTL_SECONDS + 1)
            shift(monotonic=-TTL_SECONDS)
        finally:
            each(programs, lambda one: one.process.send_signal(signal.SIGCONT))
        assert holders() == []
        for one in programs:
            assert one("mirrorState", name="mirror")["ageMs"] >= 1000 * TTL_SECONDS, one.language
        shift()
