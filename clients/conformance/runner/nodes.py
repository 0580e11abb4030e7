"""Starts the `meridian` processes of a cluster, and kills or freezes them. MERIDIAN_PROGRAM names the program.

The tests of the recipes, the Python client and Kubernetes use this file too, so it imports only the standard library.
"""

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, TypeVar
from urllib.request import ProxyHandler, build_opener

#: Longer than anything takes, also on a busy machine. In seconds.
PATIENCE = 90

Self = TypeVar("Self", bound="Nodes")


def meridian(*arguments: object) -> str:
    """Runs a command, and returns what it prints."""
    command = [os.environ["MERIDIAN_PROGRAM"], *map(str, arguments)]
    done = subprocess.run(command, env={}, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


def eventually(holds: Callable[[], object], what: str) -> None:
    end = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < end, f"waited in vain until {what}"
        time.sleep(0.05)


def is_listening(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def fetch(url: str) -> str:
    with build_opener(ProxyHandler({})).open(url, timeout=PATIENCE) as answer:
        return str(answer.read(), "utf-8")


class Nodes(ExitStack):
    """A formed cluster, for the time of a block. `folder` gets the data and the log of each node."""

    def __init__(self, folder: Path, *, nodes: int = 3, tls: Path | None = None, settings: Sequence[str] = ()) -> None:
        super().__init__()
        self.folder = folder
        self.listens = [self.reserve_address() for _ in range(nodes)]
        #: The addresses that the nodes advertise.
        self.addresses = self.listens
        self._http = [self.reserve_address() for _ in range(nodes)]
        self._tls = ["--tls", str(tls)] if tls else []
        #: Further flags of each node.
        self.flags = [[f"--set={setting}" for setting in settings] for _ in range(nodes)]
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}
        self._down: set[int] = set()

    def __enter__(self: Self) -> Self:
        self.callback(lambda: [self.kill(node) for node in self._nodes])
        try:
            for node in range(len(self.listens)):
                self.start(node)
            # `init` refuses if a node is silent for five seconds, because that node may have the rows of a cluster.
            eventually(lambda: all(map(is_listening, self.listens)), "all nodes listen")
            self.run("init", "--replicas", len(self.listens))
            self.wait_until_ready()
        except BaseException:
            self.close()
            raise
        return self

    def reserve_address(self) -> str:
        """A port that no other socket gets while its node is down. Linux lets the node listen on it beside this one."""
        reservation = self.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reservation.getsockname()[1]}"

    def start(self, node: int) -> None:
        others = ",".join(self.addresses[:node] + self.addresses[node + 1 :])
        command = [os.environ["MERIDIAN_PROGRAM"], "start", "--data", str(self.folder / f"n{node}")]
        command += ["--join", others] if others else []
        command += ["--listen", self.listens[node], "--advertise", self.addresses[node], "--http", self._http[node]]
        with open(self.folder / f"n{node}.log", "ab") as log:
            self._nodes[node] = subprocess.Popen(command + self._tls + self.flags[node], env={}, stdout=log, stderr=log)

    def pid(self, node: int) -> int:
        return self._nodes[node].pid

    def wait_until_ready(self) -> None:
        def is_ready() -> bool:
            try:
                return all(fetch(f"http://{at}/readyz") is not None for at in self._http)
            except OSError:
                return False

        eventually(is_ready, "all nodes are ready")

    def kill(self, node: int, how: signal.Signals = signal.SIGKILL) -> None:
        self._nodes[node].send_signal(how)
        self._nodes[node].wait(PATIENCE)

    @contextmanager
    def down(self, *nodes: int, how: signal.Signals = signal.SIGKILL) -> Iterator[None]:
        """Kills, stops or freezes nodes for the time of a block."""
        for node in nodes:
            self._nodes[node].send_signal(how) if how == signal.SIGSTOP else self.kill(node, how)
        self._down.update(nodes)
        try:
            yield
        finally:
            self._down.difference_update(nodes)
            for node in nodes:
                self._nodes[node].send_signal(signal.SIGCONT) if how == signal.SIGSTOP else self.start(node)
            self.wait_until_ready()

    def run(self, *arguments: object) -> list[Any]:
        """Runs a command on the cluster, and returns its lines of JSON."""
        fixed = ["--endpoints", ",".join(self.addresses), "--deadline", f"{PATIENCE}s", "-o", "json", *self._tls]
        return [json.loads(line) for line in meridian(*fixed, *arguments).splitlines()]
