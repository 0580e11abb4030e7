#!/usr/bin/env python3
"""Tests real clusters with slow links, disks and name servers. Needs root, iproute2, /dev/net/tun and a C compiler."""

import argparse
import contextlib
import functools
import io
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import textwrap
import time
import traceback
from pathlib import Path

from bed import HERE, Bed, Failure
from cases import CASES as SLOW_CASES
from cluster import Cluster
from name_cases import NAME_CASES

CASES = SLOW_CASES | NAME_CASES
TARGET = HERE.parents[1] / "target"
LOG_LINES_SHOWN = 10


def passes(name: str, folder: Path, options: argparse.Namespace) -> bool:
    case, setup = CASES[name]
    try:
        with Bed(setup.nodes + 1, folder) as bed:
            cluster = Cluster(bed, options.meridian, setup, options.older)
            cluster.form()
            case(cluster)
        return True
    except Failure as failure:
        print(failure)
    except Exception:
        print(traceback.format_exc())
    return False


def keep_logs(name: str, folder: Path) -> None:
    kept = TARGET / "networks" / name
    kept.mkdir(parents=True, exist_ok=True)
    for log in sorted(folder.glob("*.log")):
        print(f"{shutil.copy(log, kept)} ends with:")
        for line in log.read_text().splitlines()[-LOG_LINES_SHOWN:]:
            print(f"  | {line[:240]}")


def run_case(options: argparse.Namespace, name: str) -> bool:
    """Runs a case, and prints all its output at once."""
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()) as output:
        passed = passes(name, Path(folder), options)
        if not passed:
            keep_logs(name, Path(folder))
    verdict = f"{name}: {'ok' if passed else 'FAILED'} in {time.monotonic() - began:.0f} s\n"
    print(verdict + textwrap.indent(output.getvalue(), "    "), end="", flush=True)
    return passed


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"by default all: {', '.join(CASES)}")
    parser.add_argument("--meridian", type=Path, default=TARGET / "debug/meridian", help="the program to test")
    parser.add_argument("--older", type=Path, help="the program of release 0.8, for the cases older-*")
    parser.add_argument("--jobs", type=int, default=3, help="cases that run at the same time")
    options = parser.parse_args()
    possible = [name for name, (_, setup) in CASES.items() if options.older or not setup.older]
    for name in set(options.cases) - set(possible):
        parser.error(f"{name} needs --older" if name in CASES else f"there is no case {name}")
    for program in (options.meridian, options.older):
        if program and not shutil.which(program):
            parser.error(f"there is no program {program}")
    if os.geteuid() != 0:
        parser.error("network namespaces need root")
    options.cases = options.cases or possible
    return options


def main() -> int:
    options = parse_options()
    # After an interruption, the pool sends SIGTERM to its workers, which then remove their beds.
    with multiprocessing.Pool(options.jobs, signal.signal, (signal.SIGINT, signal.SIG_IGN)) as pool:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        results = pool.map(functools.partial(run_case, options), options.cases, chunksize=1)
        pool.close()
        pool.join()
    failed = [name for name, passed in zip(options.cases, results, strict=True) if not passed]
    print(f"{sum(results)} of {len(results)} cases passed; failed: {' '.join(failed) or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
