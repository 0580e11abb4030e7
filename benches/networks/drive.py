"""Sends one call at a time through a program of clients/conformance, with the flags and the JSON of `meridian bench`.

The times include the pipes to that program.
"""

import argparse
import json
import statistics
import subprocess
import sys
import time
from collections import Counter
from typing import Any

TIMEOUT_MS = 5000
# The first calls of a JVM are slow.
SETUP_TIMEOUT_MS = 30_000
Fields = dict[str, Any]


class Program:
    def __init__(self, path: str, keyspace: str) -> None:
        self.process = subprocess.Popen([path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.keyspace = keyspace

    def call(self, fields: Fields) -> str | None:
        """Returns the kind of the error, if there is one."""
        assert self.process.stdout
        request = {"id": 1, "keyspace": self.keyspace, "timeoutMs": TIMEOUT_MS, **fields}
        print(json.dumps(request), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline()).get("kind")

    def must(self, **fields: object) -> None:
        if kind := self.call({**fields, "timeoutMs": SETUP_TIMEOUT_MS}):
            sys.exit(f"{fields} has failed: {kind}")


def request_of(kind: str, level: str) -> Fields:
    if kind == "put":
        return {"op": "put", "key": "row", "value": "v"}
    get = {"op": "get", "key": "row"}
    if level.startswith("session"):
        return {**get, "session": "s"}
    if level == "bounded=1s":
        return {**get, "level": "bounded", "stalenessMs": 1000}
    return {**get, "level": level}


def measure(program: Program, options: argparse.Namespace) -> Fields:
    request = request_of(options.kind, options.consistency)
    micros: list[float] = []
    errors: Counter[str] = Counter()
    start = time.monotonic() + options.warmup
    while (began := time.monotonic()) < start + options.seconds:
        error = program.call(request)
        took = time.monotonic() - began
        if began >= start and error:
            errors[error] += 1
        elif began >= start:
            micros.append(took * 1e6)
        if options.rate:
            time.sleep(max(0, 1 / options.rate - took))
    latency = {"p50": statistics.median(micros), "max": max(micros)} if micros else {}
    return {"operations": len(micros), "errors_by_reason": errors, "latency_us": {options.kind: latency}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program")
    parser.add_argument("addresses")
    parser.add_argument("kind", choices=("put", "get"))
    parser.add_argument("--keyspace", default="default")
    parser.add_argument("--consistency", default="linearizable")
    parser.add_argument("--clients", type=int, choices=(1,))
    parser.add_argument("--rate", type=int, help="the most calls per second")
    parser.add_argument("--warmup", type=int, default=0)
    parser.add_argument("--seconds", type=int, default=1)
    options = parser.parse_args()
    program = Program(options.program, options.keyspace)
    with program.process:
        program.must(op="connect", addresses=options.addresses.split(","))
        program.must(op="session", name="s", token="")
        program.must(op="put", key="row", value="v", session="s")
        print(options.kind, "begins", file=sys.stderr, flush=True)
        print(json.dumps(measure(program, options)))


if __name__ == "__main__":
    main()
