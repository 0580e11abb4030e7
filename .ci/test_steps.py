#!/usr/bin/env python3
"""Tests .ci/steps.sh with stand-in steps, .ci/gate.sh, .ci/changed.sh, and .ci/incremental."""

import os
import re
import signal
import subprocess
import sys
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
    return re.findall(r"^(\S+)(?: +(?:\d+ s|-)){3}  (ok|FAILED|NO RESULT)$", output, re.MULTILINE)


class InFolder(unittest.TestCase):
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


class Steps(InFolder):
    def test_all_steps_run_in_their_order(self) -> None:
        output = self.ended(self.start(THREE_STEPS, "all"), 0)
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

    def test_a_failure_is_repeated_with_the_same_parts(self) -> None:
        steps = """
            step_one() { echo one $(parts_of one) | tr ' ' : >>ran; false; }
            step_two() { false; }
            step_three() { false; }
            gate_steps() { printf '%s\\n' one:a one:b two; }
            all_steps() { run one two three; }
        """
        for arguments in [], ["one:a,b", "two"]:
            self.assertTrue(self.ended(self.start(steps, *arguments), 1).endswith(": run one:a,b two\n"))
        self.assertEqual(self.ran(), ["one:a:b"] * 2)
        self.ended(self.start(steps, "all", "one"), 2)

    def test_a_step_ends_at_its_first_failure_and_the_others_go_on(self) -> None:
        failures = ["false", "false | true", "inner", "word=$(false; echo)", "exit 3", 'echo "$unset"', "kill $BASHPID"]
        for how in "run", "begin", "beside":
            for failure in failures:
                with self.subTest(how=how, failure=failure):
                    (self.folder / "ran").unlink(missing_ok=True)
                    steps = f"""
                        inner() {{ false; true; }}
                        step_bad() {{ echo bad >>ran; echo the reason; {failure}; echo too-far >>ran; }}
                        step_good() {{ echo good >>ran; }}
                        all_steps() {{ {how} bad good; }}
                    """
                    output = self.ended(self.start(steps, "all"), 1)
                    self.assertEqual(self.ran(), ["bad", "good"])
                    self.assertEqual(results(output), [("bad", "FAILED"), ("good", "ok")])
                    self.assertIn("the reason", output)
                    self.assertTrue(output.endswith(": run bad\n"), output)

    def test_a_step_that_was_left_out_is_a_failure(self) -> None:
        output = self.ended(self.start(THREE_STEPS + "all_steps() { run one two-more; }", "all"), 1)
        self.assertEqual(results(output), [("one", "ok"), ("two-more", "ok"), ("two", "NO RESULT")])

    def test_steps_overlap_until_finish(self) -> None:
        steps = """
            step_back() { until [ -e ran ]; do sleep 0.01; done; sleep 1; echo back >>ran; }
            step_front() { echo front >>ran; }
            step_last() { echo last >>ran; }
            all_steps() { begin back; run front; finish; run last; }
        """
        output = self.ended(self.start(steps, "all"), 0)
        self.assertEqual(self.ran(), ["front", "back", "last"])
        self.assertRegex(output, r"\nback +\d+ s +[1-9]\d* s +\d+ s  ok\n")

    def test_cpu_time_counts_only_for_the_step_that_used_it(self) -> None:
        steps = f"""
            step_busy() {{ "{sys.executable}" -c 'import time\nwhile time.process_time() < 2: pass'; echo >done; }}
            step_idle() {{ read -r <done; sleep 1; }}
            all_steps() {{ mkfifo done; begin idle; run busy; }}
        """
        output = self.ended(self.start(steps, "all"), 0)
        self.assertRegex(output, r"\nbusy .* 2 s  ok\n")
        self.assertRegex(output, r"\nidle .* 0 s  ok\n")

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
        process = self.start(steps, "all")
        self.eventually(lambda: len(self.ran()) == (2 if front else 1))
        pids = self.ran()
        os.killpg(process.pid, how)
        output = self.ended(process, 130)
        self.assertEqual(self.ran(), pids)
        self.assertIn(("first", "ok"), results(output))
        self.assertIn(("later", "NO RESULT"), results(output))
        self.eventually(lambda: not any(Path(f"/proc/{pid}/cwd").exists() for pid in pids))


class WithRealOrder(InFolder):
    """Uses the real order of the steps and the real tables, with a stand-in for each real step."""

    def setUp(self) -> None:
        super().setUp()
        script = STEPS.with_name("run").read_text()
        self.names = re.findall(r"^step_([\w-]+)\(\)", script, re.MULTILINE)
        (order,) = re.findall(r"^all_steps\(\) \{$.*?^\}$", script, re.MULTILINE | re.DOTALL)
        self.steps = f'. "{STEPS.with_name("changed.sh")}"\n. "{STEPS.with_name("gate.sh")}"\n{order}\n'
        for name in self.names:
            self.steps += f"step_{name}() {{ echo {name} $(parts_of {name}) | tr ' ' : >>ran; }}\n"


class Gate(WithRealOrder):
    def test_all_runs_each_step_once_and_whole(self) -> None:
        self.ended(self.start(self.steps, "all"), 0)
        self.assertGreater(len(self.names), 20)
        self.assertCountEqual(self.ran(), self.names)

    def test_the_gate_runs_each_step_that_it_names(self) -> None:
        output = self.ended(self.start(self.steps), 0)
        words = subprocess.check_output(["bash", "-c", ". .ci/gate.sh; gate_steps"], cwd=STEPS.parents[1], text=True)
        named = {word.split(":")[0] for word in words.split()}
        self.assertCountEqual([line.split(":")[0] for line in self.ran()], named)
        self.assertLess({"quick-tests", "clippy", "scripts", "simulation:sample"}, set(self.ran()))
        self.assertRegex(output, "Left to .* other-systems")
        self.assertIn("The gate took", output)

    def test_only_tools_have_no_unit_tests_in_the_gate(self) -> None:
        self.ended(self.start(self.steps), 0)
        layers = {manifest.parent.name for manifest in STEPS.parents[1].glob("src/*/Cargo.toml")}
        (tested,) = (line.split(":")[1:] for line in self.ran() if line.startswith("unit-tests:"))
        self.assertEqual(layers ^ set(tested), {"backup", "cli", "drill", "proof"})

    def report(self, build_seconds: int) -> str:
        """The size of a run with a unit of 100 s, if 10 units are recorded."""
        rows = ["programs 0 9 500 0", "dependencies 0 9 100 0", f"build 9 9 {build_seconds} 0"]
        (self.folder / "results").write_text("\n".join(rows) + "\n")
        script = f'. "{STEPS.with_name("gate.sh")}"; recorded_size=10; report_size results'
        return subprocess.check_output(["bash", "-c", script], cwd=self.folder, text=True)

    def test_the_gate_warns_when_it_has_grown_by_a_tenth(self) -> None:
        self.assertIn("Its size is 10.9 times", self.report(990))
        self.assertNotIn("warning", self.report(990))
        self.assertIn("warning: the gate has grown by 11 %", self.report(1010))

    def test_an_earlier_build_gives_no_size(self) -> None:
        (self.folder / "target/debug").mkdir(parents=True)
        self.assertEqual(self.report(5900), "The gate took 100 CPU minutes. Its size is measured only in a new clone.\n")


class Changed(WithRealOrder):
    def setUp(self) -> None:
        super().setUp()
        (self.folder / ".gitignore").write_text("ran\ntmp\n")
        self.edit("src/kv/lib.rs", "clients/go/client.go")
        self.git("init")
        self.git("add", ".")
        self.git("commit", "-m", "first")

    def git(self, *arguments: str) -> None:
        settings = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *settings, *arguments], cwd=self.folder, check=True, capture_output=True)

    def edit(self, *paths: str) -> None:
        for path in paths:
            (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
            with open(self.folder / path, "a") as file:
                file.write("a line\n")

    def chosen(self, *arguments: str, code: int = 0) -> set[str]:
        (self.folder / "ran").unlink(missing_ok=True)
        self.ended(self.start(self.steps, "changed", *arguments), code)
        return set(self.ran())

    def test_edited_and_new_files_choose_their_layers(self) -> None:
        self.edit("src/kv/lib.rs", "src/log/ein größerer.rs")
        faults = {"simulation", "ignored-tests:crashes"}
        self.assertEqual(self.chosen(), {"format", "clippy", "quick-tests", "unit-tests:kv:log", *faults})

    def test_only_the_layers_that_keep_rows_choose_the_tests_with_faults(self) -> None:
        for layer in "raft", "log", "kv", "node", "map", "placement", "tls", "cli":
            self.edit(f"src/{layer}/lib.rs")
            faults = self.chosen() & {"simulation", "ignored-tests:crashes"}
            self.assertEqual(len(faults), 0 if layer in ("tls", "cli") else 2, layer)
            self.git("add", ".")
            self.git("commit", "-m", layer)

    def test_a_moved_file_counts_at_both_places(self) -> None:
        self.git("mv", "clients/go", "clients/java")
        self.assertEqual(self.chosen(), {"conformance:go:java"})

    def test_a_whole_step_includes_its_parts(self) -> None:
        self.edit("clients/go/client.go", "clients/conformance/requirements.txt")
        self.assertEqual(self.chosen(), {"conformance", "recipes"})

    def test_an_unknown_file_runs_everything(self) -> None:
        self.edit("src/kv/lib.rs", "new/file")
        self.assertEqual(self.chosen(), set(self.names))

    def test_commits_count_since_the_named_one(self) -> None:
        self.edit("clients/go/client.go")
        self.git("commit", "-am", "second")
        self.assertEqual(self.chosen(), set())
        self.assertEqual(self.chosen("HEAD~"), {"conformance:go"})
        for wrong in ["nowhere"], ["--help"], ["HEAD", "HEAD"]:
            self.assertEqual(self.chosen(*wrong, code=2), set())

    def test_the_table_names_only_real_steps(self) -> None:
        script = '. .ci/changed.sh; git ls-files | while read -r path; do steps_for "$path"; done'
        words = subprocess.check_output(["bash", "-c", script], cwd=STEPS.parents[1], text=True).split()
        self.assertEqual({word.split(":")[0] for word in words} - set(self.names), {"all"})


class Incremental(InFolder):
    def cargo_env(self) -> dict[str, str]:
        """A contributor's environment. On a CI server, cargo ignores a profile's setting for incremental builds."""
        ci_markers = ("CI", "TF_BUILD")
        others = {
            name: value for name, value in os.environ.items() if not name.startswith("CARGO_") and name not in ci_markers
        }
        return others | {"CARGO_HOME": str(self.folder)}

    def turn(self, state: str) -> int:
        command = [str(STEPS.with_name("incremental")), state]
        return subprocess.run(command, env=self.cargo_env(), capture_output=True, check=False).returncode

    def is_incremental(self) -> bool:
        manifest = '[package]\nname = "a"\n[lib]\npath = "a.rs"\n[profile.dev]\nincremental = false\n'
        (self.folder / "Cargo.toml").write_text(manifest)
        (self.folder / "a.rs").touch()
        command = ["cargo", "check", "--verbose", "--profile=test", f"--target-dir={tempfile.mkdtemp(dir=self.folder)}"]
        done = subprocess.run(command, cwd=self.folder, env=self.cargo_env(), capture_output=True, check=True)
        return b"-C incremental=" in done.stderr

    def test_cargo_follows_the_setting_and_other_settings_stay(self) -> None:
        config = self.folder / "config.toml"
        for before in "", "[net]\nretry = 7", "[profile.dev]\r\ndebug = 1\r\n[net]\r\nretry = 7\r\n":
            config.write_text(before)
            for state in "on", "on", "off":
                self.assertEqual(self.turn(state), 0)
                self.assertEqual(self.is_incremental(), state == "on")
            self.assertTrue(config.read_bytes().startswith(before.encode()))

    def test_a_setting_of_the_user_is_not_overwritten(self) -> None:
        before = "[profile.dev]\nincremental = false\n"
        (self.folder / "config.toml").write_text(before)
        self.assertEqual(self.turn("on"), 1)
        self.assertEqual((self.folder / "config.toml").read_text(), before)


if __name__ == "__main__":
    unittest.main()
