#!/usr/bin/env python3
"""Measures one release build of Meridian beside the newest etcd and Valkey, and writes the figures into the manual.

Needs Go, Python with venv, micromamba, and what tests/networks needs; sudo asks for root there. It builds and
installs the rest into target/figures. Remove that folder to get newer releases of etcd and Valkey, or changed clients.

A run that was interrupted continues with the missing steps. The results of another build or machine are never kept,
and the pages are written only when all steps have results. Only the options that take a program replace
some figures alone.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from figures import page, programs
from figures.programs import ROOT, WORK
from figures.steps import STEPS, Json, freeze_and_transfers, large_node, short_ranges, throughput

# The results that the pages show.
PUBLISHED = ROOT / "benches/figures/results.json"
UNFINISHED = WORK / "results.json"


def measure(again: list[str]) -> Json:
    """Runs the steps that have no results, and those that `again` names."""
    facts = programs.prepare()
    results: Json = json.loads(UNFINISHED.read_text()) if UNFINISHED.exists() else {}
    if results.get("facts") != facts:
        results = {"facts": facts}
    for name, step in STEPS.items():
        if name in again or name not in results:
            print(f"== {name}", flush=True)
            results[name] = step()
            UNFINISHED.write_text(json.dumps(results))
    return results


def measure_short_ranges(program: Path, client: Path | None) -> None:
    programs.prepare_peers()
    results: Json = json.loads(PUBLISHED.read_text())
    results["short-ranges"] = short_ranges(program, client)
    print(page.short_ranges(results))
    if results["short-ranges"]["is_release"]:
        publish(results)
    else:
        print("The program or the client is not optimized, so the pages stay as they are.")


def measure_alone(name: str, step: Callable[[Path], Json], program: Path) -> None:
    programs.prepare_peers()
    if not programs.is_optimized(program):
        raise programs.Failure(f"{program} is not optimized; benches/networks.py and benches/compare take any program")
    found = step(program)
    publish(json.loads(PUBLISHED.read_text()) | {name: found})


def executable(text: str) -> Path:
    if not Path(text).is_file() or not os.access(text, os.X_OK):
        raise argparse.ArgumentTypeError(f"{text} is no program")
    return Path(text).resolve()


def check() -> int:
    files = page.render(json.loads(PUBLISHED.read_text()))
    stale = [str(path.relative_to(ROOT)) for path, text in files.items() if path.read_text() != text]
    if stale:
        print(f"error: the figures in {', '.join(stale)} are not the measured ones", file=sys.stderr)
    return 1 if stale else 0


def publish(results: Json) -> None:
    # Four digits are more than any figure is worth.
    rounded = json.loads(json.dumps(results), parse_float=lambda text: float(f"{float(text):.4g}"))
    PUBLISHED.write_text(json.dumps(rounded, indent=1) + "\n")
    for path, text in page.render(rounded).items():
        path.write_text(text)
        print(f"wrote {path.relative_to(ROOT)}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--again", nargs="+", default=[], choices=STEPS, help="repeat these steps")
    mode.add_argument("--pages", action="store_true", help="only write the pages, from the published results")
    mode.add_argument("--check", action="store_true", help="only check that the pages show the published results")
    mode.add_argument("--short-ranges", type=executable, metavar="PROGRAM", help="only this step, with this program")
    mode.add_argument("--freeze-and-transfers", type=executable, metavar="PROGRAM", help="the same for this step")
    mode.add_argument("--throughput", type=executable, metavar="PROGRAM", help="the same for this step")
    mode.add_argument("--large", type=executable, metavar="PROGRAM", help="the same for this step")
    parser.add_argument("--client", type=executable, help="for a single step: benches/compare, if it is built already")
    options = parser.parse_args()
    if options.client and not (options.short_ranges or options.throughput):
        parser.error("--client needs --short-ranges or --throughput")
    if options.check:
        return check()
    try:
        if options.short_ranges:
            measure_short_ranges(options.short_ranges, options.client)
        elif options.freeze_and_transfers:
            measure_alone("freeze-and-transfers", freeze_and_transfers, options.freeze_and_transfers)
        elif options.throughput:
            measure_alone("throughput", partial(throughput, client=options.client), options.throughput)
        elif options.large:
            measure_alone("large", large_node, options.large)
        else:
            publish(json.loads(PUBLISHED.read_text()) if options.pages else measure(options.again))
    except (subprocess.CalledProcessError, programs.Failure) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
