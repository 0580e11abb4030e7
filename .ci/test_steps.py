#!/usr/bin/env python3
"""Tests .ci/steps.sh with stand-in steps."""

import os
import re
import signal
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

STEPS = Path(__file__).resolve().with_name("steps.sh")
#: Longer than anything takes, also on a busy machine. In seconds.
PATIENCE = 60
THREE_STEPS = """
    step_one() { echo one >>ran; }
    step_two() { echo two >>ran; }
    step_two-more() { echo two-more >>ran; }
    all_steps() { run two one two-more; }
"""


def results(output: str) -> list[tuple[str, str]]:
    """The names and results in the list at the end."""
    return re.findall(r"^(\S+) +(?:\d+ s|-)  (ok|FAILED|NO RESULT)$", output, re.MULTILINE)


class Steps(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        (self.folder / "tmp").mkdir()

    def start(self, steps: str, *names: str) -> subprocess.Popen[str]:
        """Starts a script in a process group of its own, as a terminal does."""
        script = f'set -euo pipefail\n. "{STEPS}"\n{steps}\nmain "$@"'
        process = subprocess.Popen(
            ["env", "--default-signal=INT", f"TMPDIR={self.folder}/tmp", "bash", "-c", script, "run", *names],
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.addCleanup(self.stop, process)
        return process

    def stop(self, process: subprocess.Popen[str]) -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def ended(self, process: subprocess.Popen[str], code: int) -> str:
        output = process.communicate(timeout=PATIENCE)[0]
        self.assertEqual(process.returncode, code, output)
        self.assertEqual(list((self.folder / "tmp").iterdir()), [])
        return output

    def ran(self) -> list[str]:
        with suppress(FileNotFoundError):
            return (self.folder / "ran").read_text().split()
        return []

    def eventually(self, holds: Callable[[], bool]) -> None:
        end = time.monotonic() + PATIENCE
        while not holds():
            self.assertLess(time.monotonic(), end)
            time.sleep(0.01)

    def test_all_steps_run_in_their_order(self) -> None:
        output = self.ended(self.start(THREE_STEPS), 0)
        self.assertEqual(self.ran(), ["two", "one", "two-more"])
        self.assertEqual(results(output), [(name, "ok") for name in self.ran()])

    def test_only_named_steps_run(self) -> None:
        output = self.ended(self.start(THREE_STEPS, "two-more", "one"), 0)
        self.assertEqual(self.ran(), ["two-more", "one"])
        self.assertEqual(results(output), [(name, "ok") for name in self.ran()])

    def test_an_unknown_name_runs_nothing(self) -> None:
        for name in "tw", "", "--help", "one two":
            output = self.ended(self.start(THREE_STEPS, "one", name), 2)
            self.assertEqual(output, f'error: there is no step "{name}". The steps are: one two two-more\n')
            self.assertEqual(self.ran(), [])

    def test_a_step_ends_at_its_first_failure_and_the_others_go_on(self) -> None:
        failures = ["false", "false | true", "inner", "word=$(false; echo)", "exit 3", 'echo "$unset"', "kill $BASHPID"]
        for how in "run", "begin":
            for failure in failures:
                with self.subTest(how=how, failure=failure):
                    (self.folder / "ran").unlink(missing_ok=True)
                    steps = f"""
                        inner() {{ false; true; }}
                        step_bad() {{ echo bad >>ran; echo the reason; {failure}; echo too-far >>ran; }}
                        step_good() {{ echo good >>ran; }}
                        all_steps() {{ {how} bad good; }}
                    """
                    output = self.ended(self.start(steps), 1)
                    self.assertEqual(self.ran(), ["bad", "good"])
                    self.assertEqual(results(output), [("bad", "FAILED"), ("good", "ok")])
                    self.assertIn("the reason", output)
                    self.assertTrue(output.endswith(": run bad\n"), output)

    def test_a_step_that_was_left_out_is_a_failure(self) -> None:
        output = self.ended(self.start(THREE_STEPS + "all_steps() { run one two-more; }"), 1)
        self.assertEqual(results(output), [("one", "ok"), ("two-more", "ok"), ("two", "NO RESULT")])

    def test_steps_overlap_until_finish(self) -> None:
        steps = """
            step_back() { until [ -e ran ]; do sleep 0.01; done; sleep 1; echo back >>ran; }
            step_front() { echo front >>ran; }
            step_last() { echo last >>ran; }
            all_steps() { begin back; run front; finish; run last; }
        """
        output = self.ended(self.start(steps), 0)
        self.assertEqual(self.ran(), ["front", "back", "last"])
        self.assertRegex(output, r"\nback +[1-9]\d* s  ok\n")

    def test_a_signal_ends_all_steps_and_starts_no_other(self) -> None:
        for how in signal.SIGINT, signal.SIGTERM:
            for front in "run front later", "":
                with self.subTest(how=how, front=front):
                    (self.folder / "ran").unlink(missing_ok=True)
                    self.interrupt(how, front)

    def interrupt(self, how: signal.Signals, front: str) -> None:
        steps = f"""
            step_first() {{ true; }}
            step_back() {{ sh -c 'echo $$ >>ran; exec sleep 1000'; }}
            step_front() {{ step_back; }}
            step_later() {{ echo later >>ran; }}
            all_steps() {{ run first; begin back later; {front}\n}}
        """
        process = self.start(steps)
        self.eventually(lambda: len(self.ran()) == (2 if front else 1))
        pids = self.ran()
        os.killpg(process.pid, how)
        output = self.ended(process, 130)
        self.assertEqual(self.ran(), pids)
        self.assertIn(("first", "ok"), results(output))
        self.assertIn(("later", "NO RESULT"), results(output))
        self.eventually(lambda: not any(Path(f"/proc/{pid}/cwd").exists() for pid in pids))


if __name__ == "__main__":
    unittest.main()
