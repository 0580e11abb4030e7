#!/usr/bin/env python3
"""Breaks the code in small ways with cargo-mutants, and lists the mutants that the tests of their layer do not notice.

    .ci/mutants.py changed [COMMIT]            the lines that differ from a commit, by default from HEAD
    .ci/mutants.py sample SEED LAYER=COUNT...  a random sample, for example: sample 1 kv=150 log=50
    .ci/mutants.py again                       the survivors of the last run, after you have added tests

It works on a copy of the checkout in target/mutants, so you can go on editing. It needs Linux.
Exit codes: 0 if no mutant has survived, 1 if the run has failed, 2 for wrong arguments, 3 if there are survivors.
"""

import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import NoReturn

VERSION = "27.1.0"
ROOT = Path(__file__).resolve().parents[1]
TOOLS = ROOT / "target/tools"
PROGRAM = TOOLS / "bin/cargo-mutants"
FOLDER = ROOT / "target/mutants"
COPY = FOLDER / "checkout"
DIFF = FOLDER / "lines.diff"
SURVIVORS = FOLDER / "survivors.txt"

#: A mutant can allocate in an endless loop. Its tests then fail at this limit, and the machine keeps its memory.
MEMORY_BYTES_MAX = 4 << 30
#: Tests of large clusters take most of the time of `placement`. Leaving them out can only add survivors.
SKIPPED_TESTS = ["two_dead_nodes_of_a_thousand", "a_cluster_with_the_most_nodes", "three_busy_nodes_become_a_hundred"]
#: The exit codes of cargo-mutants after a complete run: all caught, some missed, some timed out.
COMPLETE = (0, 2, 3)


def refuse(message: str) -> NoReturn:
    print(message, file=sys.stderr)
    sys.exit(2)


def output_of(*command: str | Path, folder: Path = ROOT) -> str:
    return subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout


def files(*options: str) -> list[str]:
    return output_of("git", "ls-files", "-z", "--exclude-standard", *options).split("\0")[:-1]


def install() -> None:
    if PROGRAM.exists() and VERSION in output_of(PROGRAM, "mutants", "--version").split():
        return
    # The tool mostly waits for cargo, so optimizing it would not pay.
    output_of("cargo", "install", "--locked", "--debug", "--root", TOOLS, f"cargo-mutants@{VERSION}")


def update_copy() -> None:
    """Writes only the files that differ, so that cargo reuses its last build. This also undoes a leftover mutant."""
    names = {name for name in files("--cached", "--others") if (ROOT / name).exists()}
    for copied in list(COPY.rglob("*")):
        if copied.is_symlink() or (copied.is_file() and str(copied.relative_to(COPY)) not in names):
            copied.unlink()

    for name in names:
        source = ROOT / name
        copied = COPY / name
        if not copied.exists() or copied.read_bytes() != source.read_bytes():
            copied.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copied, follow_symlinks=False)


def layers_of(names: list[str]) -> list[str]:
    """The layers of some paths or mutants."""
    return sorted({found[1] for name in names if (found := re.match(r"src/(\w+)/", name))})


def listed(layer: str, *options: str | Path) -> list[str]:
    """The names of a layer's mutants, such as `src/kv/item.rs:12:9: replace + with - in size`."""
    return output_of(PROGRAM, "mutants", "--list", "--colors=never", *options, folder=COPY / "src" / layer).splitlines()


def changed(commit: str) -> list[str]:
    options = ["--no-color", "--no-ext-diff", "--diff-filter=d", "--src-prefix=a/", "--dst-prefix=b/"]
    compare = ["git", "diff", *options, commit]
    DIFF.write_text(output_of(*compare, "--", "src/*.rs"))
    names = []
    for layer in layers_of(output_of(*compare, "--name-only", "--", "src/*.rs").splitlines()):
        names += listed(layer, "--in-diff", DIFF)

    # `git diff` leaves out files that were never added.
    new = files("--others", "src/*.rs")
    for layer in layers_of(new):
        names += listed(layer, *(f"--file={path}" for path in new))
    return names


def parse_counts(words: list[str]) -> dict[str, int]:
    counts = {}
    for word in words:
        layer, _, count = word.partition("=")
        if not (ROOT / "src" / layer / "Cargo.toml").exists() or not count.isdecimal():
            refuse(f"error: {word} is not LAYER=COUNT, with a folder of src/ as the layer")
        counts[layer] = int(count)
    return counts


def sample(seed: str, counts: dict[str, int]) -> list[str]:
    # cargo-mutants has no seed. With a hash as the order, a change of one file leaves the rest of the sample alone.
    names = []
    for layer, count in counts.items():
        names += sorted(listed(layer), key=lambda name: hashlib.sha256(f"{seed} {name}".encode()).digest())[:count]
    return names


def last_survivors() -> list[str]:
    if not SURVIVORS.exists():
        refuse("error: no run has finished yet")
    names = SURVIVORS.read_text().splitlines()

    known = {name for layer in layers_of(names) for name in listed(layer)}
    if moved := [name for name in names if name not in known]:
        refuse("error: the code of these survivors has moved; repeat the first command:\n" + "\n".join(moved))
    return names


def diff_of(names: list[str]) -> str:
    """A diff that adds the lines of these mutants."""
    numbers = defaultdict(set)
    for name in names:
        path, line, _ = name.split(":", 2)
        numbers[path].add(int(line))

    diff = ""
    for path in numbers:
        lines = (COPY / path).read_text().split("\n")
        diff += f"diff --git a/{path} b/{path}\n--- a/{path}\n+++ b/{path}\n"
        for added, number in enumerate(sorted(numbers[path]), 1):
            diff += f"@@ -{number - added},0 +{number},1 @@\n+{lines[number - 1]}\n"
    return diff


def survivors_in(layer: str, names: list[str]) -> list[str]:
    """Tests mutants of one layer. A mutant whose tests hang counts as noticed."""
    # cargo-mutants does not apply --re to mutants that delete a field. The diff keeps out those on other lines.
    DIFF.write_text(diff_of(names))
    selection = [f"--in-diff={DIFF}", *(f"--re=^{re.escape(name)}$" for name in names)]
    assert set(names) <= set(listed(layer, *selection)), "cargo-mutants finds all chosen mutants"

    # libtest accepts --fail-fast only with this variable. The compiler does not get it.
    runner = ["prlimit", f"--data={MEMORY_BYTES_MAX}", "--core=0", "env", "RUSTC_BOOTSTRAP=1"]
    # A few cases of each property catch most mutants, in a fraction of the time. The others get all cases.
    runner += ["sh", "-c", 'PROPTEST_CASES=8 "$0" "$@" && exec "$0" "$@"']

    command = [str(PROGRAM), "mutants", "--in-place", f"--output={FOLDER / layer}", *selection]
    command += [f"--cargo-arg=--config=target.'cfg(unix)'.runner={json.dumps(runner)}", "--cargo-arg=--tests"]
    command += ["--", "--", "-Zunstable-options", "--fail-fast", *(f"--skip={name}" for name in SKIPPED_TESTS)]
    variables = {
        "CARGO_INCREMENTAL": "1",
        "CARGO_TARGET_DIR": str(FOLDER / "build"),
        "PROPTEST_MAX_SHRINK_ITERS": "0",
        "RUST_BACKTRACE": "0",
    }
    if subprocess.call(command, cwd=COPY / "src" / layer, env=os.environ | variables) not in COMPLETE:
        sys.exit(f"error: cargo-mutants has failed in {layer}")
    return (FOLDER / layer / "mutants.out/missed.txt").read_text().splitlines()


def run_tests(names: list[str]) -> int:
    survivors = []
    for layer in layers_of(names):
        survivors += survivors_in(layer, [name for name in names if name.startswith(f"src/{layer}/")])

    SURVIVORS.write_text("".join(f"{name}\n" for name in survivors))
    print(f"{len(survivors)} mutants have survived. Diffs and logs are in {FOLDER}/LAYER/mutants.out.")
    return 3 if survivors else 0


def main() -> int:
    match sys.argv[1:]:
        case ["changed"]:
            choose = partial(changed, "HEAD")
        case ["changed", commit]:
            choose = partial(changed, commit)
        case ["sample", seed, *counts] if counts:
            choose = partial(sample, seed, parse_counts(counts))
        case ["again"]:
            choose = partial(last_survivors)
        case _:
            refuse(__doc__)

    COPY.mkdir(parents=True, exist_ok=True)
    with open(FOLDER / "lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"error: another run is using {FOLDER}")
        install()
        update_copy()

        names = choose()
        if not names:
            print("There are no mutants to test.")
            return 0
        return run_tests(names)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error}")
