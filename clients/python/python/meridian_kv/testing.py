"""Clusters for tests.

>>> from meridian_kv.testing import Cluster
>>> with Cluster() as cluster, cluster.client() as client:
...     client.keyspace().put("a", "1")

With pytest, use the fixtures of `meridian_kv.pytest_plugin`.
"""

from __future__ import annotations

import json
import os
import queue
import shutil
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import IO, TYPE_CHECKING, Any

from ._async import AsyncClient
from ._sync import Client

if TYPE_CHECKING:
    from typing import Self

#: How long a cluster may take to start.
START_SECONDS = 60.0
#: How long it may take to stop before it is killed.
STOP_SECONDS = 20.0
#: The deadlines of clients, unless a test sets others. Machines that run tests are often busy.
DEADLINES: dict[str, Any] = {"deadline": 60.0, "connect_deadline": 60.0}


def find_program() -> str:
    """The path of the command `meridian`.

    That is the variable `MERIDIAN_PROGRAM`, or else the command beside this Python, or else the one on the path.
    """
    if program := os.environ.get("MERIDIAN_PROGRAM"):
        return program
    beside = shutil.which("meridian", path=str(Path(sys.executable).parent))
    if program := beside or shutil.which("meridian"):
        return program
    raise FileNotFoundError(
        "there is no command `meridian`: install the package meridian-kv-server, "
        "or set MERIDIAN_PROGRAM to the path of the program"
    )


class Cluster:
    """A cluster on this machine that runs until `stop()`, on free ports and with all data in memory.

    It also ends when this process ends, however that happens.

    Args:
        nodes: Number of nodes.
        arguments: More arguments for `meridian dev`.
        program: Path of the program; see `find_program`.
    """

    #: The addresses of the nodes, as `host:port`.
    addresses: list[str]

    def __init__(self, nodes: int = 3, *, arguments: Sequence[str] = (), program: str | None = None) -> None:
        command = [program or find_program(), "-o", "json", "dev", "--base-port=0", f"--nodes={nodes}", *arguments]
        # The keeper stops the cluster when its standard input is closed. The system closes it when this process ends.
        keeper = [sys.executable, "-S", str(Path(__file__).with_name("_keeper.py")), str(STOP_SECONDS), *command]
        self._process = subprocess.Popen(
            keeper,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "MERIDIAN_DEV_COMMANDS": "1"},
            start_new_session=True,  # Ctrl-C is for the tests. They stop the cluster then.
        )
        self._owner = os.getpid()
        self._lines: queue.Queue[bytes] = queue.Queue()
        try:
            self.addresses = self._wait_until_ready()["endpoints"]
        except BaseException:
            self.stop()
            raise

    def _wait_until_ready(self) -> dict[str, Any]:
        assert self._process.stdout is not None and self._process.stderr is not None
        # A pipe that nobody reads would block the nodes when it is full.
        said: list[bytes] = []
        reader = threading.Thread(target=_read_all, args=(self._process.stderr, said), daemon=True)
        reader.start()
        threading.Thread(target=_pass_lines, args=(self._process.stdout, self._lines), daemon=True).start()
        if line := self._next_line():
            ready: dict[str, Any] = json.loads(line)
            return ready
        self.stop()
        reader.join(STOP_SECONDS)
        why = b"".join(said).decode(errors="replace").strip() or f"it was not ready after {START_SECONDS:.0f} s"
        raise RuntimeError(f"the cluster did not start: {why}")

    def _next_line(self) -> bytes:
        """Empty if the cluster has ended, or takes too long."""
        try:
            return self._lines.get(timeout=START_SECONDS)
        except queue.Empty:
            return b""

    def _ask(self, command: str) -> None:
        assert self._process.stdin is not None
        os.write(self._process.stdin.fileno(), f"{command}\n".encode())
        if (answer := self._next_line().decode().strip()) != "ok":
            raise RuntimeError(answer or "the cluster does not answer")

    def kill(self, node: int) -> None:
        """Ends a node as a crash would. `node` is an index of `addresses`."""
        self._ask(f"kill {node:d}")

    def start(self, node: int) -> None:
        """Starts a killed node. If all nodes run then, waits until the cluster is healthy."""
        self._ask(f"start {node:d}")

    def split(self, keyspace: str, at: str | bytes | int) -> None:
        """Splits the partition that has a key, as the cluster does when a keyspace grows. The key begins the new one."""
        if isinstance(at, int):
            at = at.to_bytes(8, "big")
        key = at.encode() if isinstance(at, str) else at
        self._ask(f"split {keyspace.encode().hex()} {key.hex()}")

    def client(self, **settings: Any) -> Client:
        """A client of this cluster. It takes the arguments of `Client`, and has longer deadlines by default."""
        return Client(self.addresses, **(DEADLINES | settings))

    def async_client(self, **settings: Any) -> AsyncClient:
        """The same for event loops. It takes the arguments of `AsyncClient`."""
        return AsyncClient(self.addresses, **(DEADLINES | settings))

    def stop(self) -> None:
        """Stops all nodes, and waits until they have ended."""
        if self._process.stdin is not None and not self._process.stdin.closed:
            # Closing is not enough, because forked children hold the pipe, too. Their own `stop` must leave the nodes alone.
            if os.getpid() == self._owner:
                with suppress(BrokenPipeError):
                    os.write(self._process.stdin.fileno(), b"\n")
            self._process.stdin.close()
        self._process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()


def _pass_lines(pipe: IO[bytes], into: queue.Queue[bytes]) -> None:
    for line in pipe:
        into.put(line)
    into.put(b"")


def _read_all(pipe: IO[bytes], into: list[bytes]) -> None:
    """Reads a pipe until its end, and keeps the first lines."""
    for line in pipe:
        if len(into) < 100:
            into.append(line)
