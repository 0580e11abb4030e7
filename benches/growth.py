#!/usr/bin/env python3
"""Grows a cluster under load, on links of a fixed rate, beside etcd. Needs root, iproute2 and Go. See growth.md."""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE / "growth"), str(HERE / "figures")]

import programs
from hosts import ENVIRONMENT, HOSTS_MAX, Hosts, address, ask
from report import SAMPLE_S, Result, Stage, chart, table

# A put crosses three links, so fewer callers fill them.
CALLERS_PER_NODE = {"gets": 10, "skewed-gets": 10, "puts": 4, "scans": 10}
LOADS = list(CALLERS_PER_NODE)
LOAD_PROGRAM = programs.WORK / "growth-load"
PORT = 26170
FIRST_NODES = 3
# The callers rise during this part of the time at a size.
RISING_PART = 0.75
ETCD_SECONDS = 35
START_SECONDS = 60


def endpoints(count: int) -> str:
    return ",".join(f"{address(host)}:{PORT}" for host in range(1, count + 1))


@contextmanager
def new_hosts(congestion: str) -> Iterator[Hosts]:
    with tempfile.TemporaryDirectory(prefix="growth-") as folder, ExitStack() as stack:
        yield Hosts(stack, Path(folder), congestion)


def start_load(hosts: Hosts, mbit: int, *flags: str) -> "subprocess.Popen[str]":
    """Writes the rows, and then limits the links. The client is told only of the hosts that exist now."""
    client = hosts.spawn([*hosts.at_clients, str(LOAD_PROGRAM), f"-endpoints={endpoints(len(hosts.inside))}", *flags])
    ask(client, "0")
    for host in hosts.inside:
        hosts.limit(host, mbit)
    return client


def measure(client: "subprocess.Popen[str]", load: str, before: int, nodes: int, seconds: int) -> Stage:
    """The callers rise evenly from those of `before` nodes. All at once would only queue at the old nodes."""
    failed = json.loads(ask(client, str(CALLERS_PER_NODE[load] * before)))["failed"]
    stage = Stage(nodes=nodes, rates=[], failed=failed)
    for elapsed in range(SAMPLE_S, seconds + 1, SAMPLE_S):
        risen = min(1, elapsed / (RISING_PART * seconds))
        callers = str(round(CALLERS_PER_NODE[load] * (before + risen * (nodes - before))))
        began = time.monotonic()
        time.sleep(SAMPLE_S)
        counts = json.loads(ask(client, callers))
        stage["rates"].append(round(counts["done"] / (time.monotonic() - began)))
        stage["failed"] += counts["failed"]
        if counts["failed"]:
            print(f"{counts['failed']} calls failed: {counts['error']}", file=sys.stderr)
    print(stage, file=sys.stderr)
    return stage


def start_node(hosts: Hosts, program: Path, host: int) -> None:
    flags = f"--insecure --name node{host} --listen {address(host)}:{PORT} --join {endpoints(FIRST_NODES)}"
    hosts.start(host, [str(program), "start", f"--data={hosts.folder}/{host}", *flags.split()])


def form(program: Path) -> None:
    deadline = time.monotonic() + START_SECONDS
    for command in ("init", "cluster status --output json"):
        words = [str(program), *command.split(), f"--endpoints={endpoints(1)}"]
        while True:
            done = subprocess.run(words, env=ENVIRONMENT, capture_output=True, text=True, timeout=START_SECONDS)
            if done.returncode == 0 and (command == "init" or json.loads(done.stdout)["healthy"]):
                break
            if time.monotonic() > deadline:
                raise TimeoutError(f"{command}: {done.stdout}{done.stderr}")
            time.sleep(1)


def grow_meridian(options: argparse.Namespace, load: str) -> Iterator[Stage]:
    with new_hosts(options.congestion) as hosts:
        for host in range(1, FIRST_NODES + 1):
            hosts.add(host)
            start_node(hosts, options.program, host)
        form(options.program)
        client = start_load(hosts, options.mbit, f"-load={load}")
        for nodes in [FIRST_NODES, *options.nodes]:
            added = range(len(hosts.inside) + 1, nodes + 1)
            for host in added:
                hosts.add(host)
                hosts.limit(host, options.mbit)
            for host in added:
                start_node(hosts, options.program, host)
            yield measure(client, load, added.start - 1, nodes, options.seconds)


def measure_etcd(options: argparse.Namespace, load: str, members: int) -> Stage:
    peers = {host: f"http://{address(host)}:{PORT + 1}" for host in range(1, members + 1)}
    cluster = ",".join(f"m{host}={url}" for host, url in peers.items())
    with new_hosts(options.congestion) as hosts:
        for host, peer in peers.items():
            url = f"http://{address(host)}:{PORT}"
            flags = (
                f"--name m{host} --initial-cluster {cluster} --listen-client-urls {url} --advertise-client-urls {url} "
                f"--listen-peer-urls {peer} --initial-advertise-peer-urls {peer}"
            )
            hosts.add(host)
            hosts.start(host, [str(programs.ETCD), f"--data-dir={hosts.folder}/{host}", *flags.split()])
        return measure(start_load(hosts, options.mbit, f"-load={load}", "-etcd"), load, members, members, ETCD_SECONDS)


def publish(load: str, result: Result) -> None:
    file = HERE / "growth/results.json"
    known = (json.loads(file.read_text()) if file.exists() else {}) | {load: result}
    results = {name: known[name] for name in LOADS if name in known}
    file.write_text(json.dumps(results) + "\n")
    (HERE / "growth/rates.svg").write_text(chart(results))
    page = HERE / "growth.md"
    figures = r"(?s)(?<=<!-- figures -->\n).*(?=\n<!-- end -->)"
    page.write_text(re.sub(figures, lambda _: table(results), page.read_text()))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=lambda text: Path(text).resolve(), help="the program `meridian`")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS)
    parser.add_argument("--nodes", nargs="+", type=int, default=[6, 12, 24], help="the sizes after three nodes")
    parser.add_argument("--seconds", type=int, default=120, help="the time at each size")
    parser.add_argument("--mbit", type=int, default=8, help="the rate of each link")
    parser.add_argument("--congestion", default="cubic", help="TCP's congestion control, such as bbr")
    parser.add_argument("--publish", action="store_true", help="write the figures of these loads into growth.md")
    options = parser.parse_args()
    sizes = [FIRST_NODES, *options.nodes]
    if sizes != sorted(set(sizes)) or sizes[-1] > HOSTS_MAX:
        parser.error(f"--nodes must rise, from above {FIRST_NODES} to at most {HOSTS_MAX}")
    if options.seconds < SAMPLE_S or options.mbit < 1:
        parser.error(f"--seconds must be at least {SAMPLE_S}, and --mbit at least 1")
    return options


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    programs.require("go", "ip", "tc", "unshare", "nsenter")
    programs.WORK.mkdir(parents=True, exist_ok=True)
    if not programs.ETCD.exists():
        programs.build_etcd()
    programs.run("go", "build", "-o", LOAD_PROGRAM, cwd=HERE / "growth")
    setup = (
        f"Meridian {programs.version_of(options.program)} and etcd {programs.version_of(programs.ETCD)}, with links of "
        f"{options.mbit} Mbit/s and TCP {options.congestion}, "
        f"on {len(os.sched_getaffinity(0))} cores ({programs.processor()})."
    )
    results = {}
    for load in options.loads:
        grown = list(grow_meridian(options, load))
        etcd = [measure_etcd(options, load, members) for members in (3, 5)]
        results[load] = Result(setup=setup, meridian=grown, etcd=etcd)
        if options.publish:
            publish(load, results[load])
    print(table(results))


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.SubprocessError, programs.Failure) as error:
        sys.exit(f"growth.py: {error}")
