#!/usr/bin/env python3
"""Restarts three nodes that have many keyspaces and little CPU time. Needs Linux.

Prints when all keyspaces have answered a read, and when all of them sleep again. The quota of a container is imitated:
a node is stopped while it has used more than its share.
"""

import argparse
import os
import re
import signal
import subprocess
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

PORT = 26420
NODES = (1, 2, 3)
READERS = 10
PERIOD_S = 0.1
WAIT_S = 420


def address(node: int) -> str:
    return f"127.0.0.1:{PORT + node}"


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def limit(process: "subprocess.Popen[bytes]", cores: float, done: threading.Event) -> None:
    """Keeps a process to its share. As in a container, time that it has not used is lost."""
    debt = 0.0
    used, looked = 0.0, time.monotonic()
    while not done.wait(PERIOD_S / 10):
        used_now, now = cpu_seconds(process.pid), time.monotonic()
        debt = max(debt + used_now - used - cores * (now - looked), -cores * PERIOD_S)
        used, looked = used_now, now
        process.send_signal(signal.SIGSTOP if debt > 0 else signal.SIGCONT)


def start(stack: ExitStack, program: str, folder: str, node: int, cores: float | None) -> None:
    command = [program, "start", "--data", f"{folder}/{node}", "--listen", address(node), "--http", address(10 + node)]
    command += ["--join", address(1)] if node > 1 else []
    log = stack.enter_context(Path(f"{folder}/{node}.log").open("a"))
    process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
    stack.callback(process.kill)

    if cores is not None:
        done = threading.Event()
        limiter = threading.Thread(target=limit, args=(process, cores, done))
        limiter.start()
        stack.callback(limiter.join)
        stack.callback(done.set)


def until(condition: Callable[[], bool], what: str, deadline: float) -> None:
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"not within {WAIT_S} s: {what}")
        time.sleep(1)


def sleeping_replicas(node: int) -> int:
    try:
        with urllib.request.urlopen(f"http://{address(10 + node)}/metrics", timeout=30) as answer:
            found = re.search(r'^meridian_raft_groups\{state="asleep"\} (\d+)', answer.read().decode(), re.MULTILINE)
    except OSError:
        return 0
    return int(found[1]) if found else 0


def measure(program: str, folder: str, keyspaces: int, cores: float) -> None:
    names = [f"k{number}" for number in range(keyspaces)]

    def run(*words: str) -> "subprocess.CompletedProcess[bytes]":
        return subprocess.run([program, *words, "--endpoints", address(1)], capture_output=True, check=False)

    def must(*words: str, deadline: float) -> None:
        until(lambda: run(*words).returncode == 0, " ".join(words), deadline)

    def for_each_keyspace(line: str, deadline: float) -> None:
        """Each client is one shell, because a new client loads the whole map."""
        shell = [program, "shell", "--stop-on-error", "--deadline", f"{WAIT_S}s", "--endpoints", address(1)]

        def run_script(first: int) -> None:
            script = "".join(f"{line} {name}\n" for name in names[first::READERS]).encode()
            left = deadline - time.monotonic()
            subprocess.run(shell, input=script, stdout=subprocess.DEVNULL, check=True, timeout=left)

        with ThreadPoolExecutor(READERS) as pool:
            list(pool.map(run_script, range(READERS)))

    def is_healthy() -> bool:
        return run("cluster", "status", "-o", "plain").stdout.strip() == b"healthy"

    def is_asleep() -> bool:
        return all(sleeping_replicas(node) >= keyspaces for node in NODES)

    with ExitStack() as stack:
        deadline = time.monotonic() + WAIT_S
        for node in NODES:
            start(stack, program, folder, node, None)
        must("init", deadline=deadline)
        until(is_healthy, "the cluster is healthy", deadline)
        for_each_keyspace("keyspace create", deadline)
        for_each_keyspace("put key value --keyspace", deadline)
        until(is_asleep, "the new partitions sleep", deadline)

    with ExitStack() as stack:
        began = time.monotonic()
        for node in NODES:
            start(stack, program, folder, node, cores)
        must("node", "list", deadline=began + WAIT_S)
        for_each_keyspace("get key --keyspace", began + WAIT_S)
        print(f"all keyspaces have answered after {time.monotonic() - began:.0f} s", flush=True)
        until(is_asleep, "all partitions sleep", began + WAIT_S)
        print(f"all sleep after {time.monotonic() - began:.0f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--meridian", default="target/release/meridian", help="the program")
    parser.add_argument("--keyspaces", type=int, default=1500)
    parser.add_argument("--cores", type=float, default=0.25, help="the share of each node")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="short-of-cpu-") as folder:
        measure(options.meridian, folder, options.keyspaces, options.cores)


if __name__ == "__main__":
    main()
