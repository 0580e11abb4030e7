#!/usr/bin/env python3
"""Reads the lines of `go -C benches/stalls run .` from stdin. Draws the chart of stalls.md, and prints its table.

Several runs of one store and upkeep give their medians, and the sum of their failed calls.
"""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from statistics import median

sys.path.append(str(Path(__file__).parent / "figures"))

from charts import Panel, bars

CHART = Path(__file__).parent / "stalls/slowest.svg"


@dataclass
class Result:
    store: str
    upkeep: str
    seconds: float
    failed: int
    p99_ms: float
    p999_ms: float
    max_ms: float


def medians(results: list[Result]) -> list[Result]:
    runs: dict[tuple[str, str], list[Result]] = {}
    for result in results:
        runs.setdefault((result.store, result.upkeep), []).append(result)

    return [
        Result(
            store=store,
            upkeep=upkeep,
            seconds=median(run.seconds for run in alike),
            failed=sum(run.failed for run in alike),
            p99_ms=median(run.p99_ms for run in alike),
            p999_ms=median(run.p999_ms for run in alike),
            max_ms=median(run.max_ms for run in alike),
        )
        for (store, upkeep), alike in runs.items()
    ]


def text_of(ms: float) -> str:
    return f"{ms:.1f}" if ms < 10 else f"{ms:,.0f}"


def chart(results: list[Result]) -> str:
    panels = [
        Panel("p99, ms", [result.p99_ms for result in results], text_of),
        Panel("p99.9, ms", [result.p999_ms for result in results], text_of),
    ]
    return bars([f"{result.store}, {result.upkeep}" for result in results], panels)


def table(results: list[Result]) -> str:
    lines = ["| upkeep | store | seconds | p99, ms | p99.9 | maximum | failed |", "|---|---|--:|--:|--:|--:|--:|"]
    for result in results:
        times = " | ".join(map(text_of, (result.p99_ms, result.p999_ms, result.max_ms)))
        lines.append(f"| {result.upkeep} | {result.store} | {result.seconds:.0f} | {times} | {result.failed} |")
    return "\n".join(lines)


def main() -> None:
    try:
        results = [Result(**json.loads(line)) for line in sys.stdin if line.strip()]
    except (ValueError, TypeError) as error:
        sys.exit(f"stalls.py: a line is no result of the benchmark: {error}")
    if not results:
        sys.exit("stalls.py: stdin has no results")

    results = medians(results)
    order = [result.upkeep for result in results]
    results.sort(key=lambda result: order.index(result.upkeep))
    CHART.write_text(chart(results))
    print(table(results))


if __name__ == "__main__":
    main()
