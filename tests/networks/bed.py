"""A wide-area network and slow disks on one machine. Needs root, `ip`, /dev/net/tun and `cc`.

Each site is a network namespace that reaches only the other sites. `relay.py` carries their packets, so TCP's windows,
slow start and retransmissions are real. Programs in the same site reach each other without a delay.

Invariant: no process and no namespace remains when a `with Bed(…)` block ends.
"""

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict
from http.client import HTTPConnection
from pathlib import Path
from subprocess import PIPE, CompletedProcess, Popen
from typing import IO, TypeVar

from relay import Shape, enter

HERE = Path(__file__).resolve().parent
PATIENCE_S = 60
HANGS = -1  # The duration of a sync that does not return.
T = TypeVar("T")


class Failure(Exception):
    """The tested programs did not do what was expected."""


def eventually(what: str, look: Callable[[], T | None], seconds: float = PATIENCE_S, every: float = 0.5) -> T:
    """Calls `look` until it returns a true value."""
    deadline = time.monotonic() + seconds
    while not (found := look()):
        if time.monotonic() > deadline:
            raise Failure(f"this did not happen within {seconds} s: {what}")
        time.sleep(every)
    return found


def host(site: int) -> str:
    return f"10.28.0.{site}"


def finish(process: Popen[str], seconds: float = PATIENCE_S) -> CompletedProcess[str]:
    """Waits for a process and its output. Kills the process when the time is over."""
    try:
        stdout, stderr = process.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        stdout, stderr = process.communicate()
        stderr += f"\nkilled after {seconds} s"
    return CompletedProcess(process.args, process.returncode, stdout, stderr)


def kill(process: Popen[str]) -> None:
    process.kill()
    process.wait()


class Bed:
    """Sites with the numbers 1, 2, and so on. All their files are in `folder`."""

    def __init__(self, sites: int, folder: Path) -> None:
        self.sites = range(1, sites + 1)
        self.folder = folder
        self._namespaces = {site: f"meridian-{folder.name}-{site}" for site in self.sites}
        self._cleanup = ExitStack()

    def __enter__(self) -> "Bed":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        try:
            self._create()
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def _create(self) -> None:
        subprocess.run(["cc", "-pthread", HERE / "slow_sync.c", "-o", self.folder / "slow_sync"], check=True)
        for name in self._namespaces.values():
            subprocess.run(["ip", "netns", "add", name], check=True)
            self._cleanup.callback(subprocess.run, ["ip", "netns", "del", name])
        command = [sys.executable, str(HERE / "relay.py"), *self._namespaces.values()]
        self._relay = Popen(command, stdin=PIPE, stdout=PIPE, text=True, start_new_session=True)
        self._cleanup.callback(kill, self._relay)
        self.carried(1, 2)  # The relay answers when the interfaces exist.
        for site in self.sites:
            self._ip(site, "link set lo up")
            self._ip(site, f"addr add {host(site)}/32 dev wan")
            self._ip(site, "link set wan up txqueuelen 10000")
            self._ip(site, f"route add {host(0)}/24 dev wan congctl cubic")

    def _ip(self, site: int, line: str) -> None:
        subprocess.run(["ip", "-n", self._namespaces[site], *line.split()], check=True)

    def _ask_relay(self, source: int, to: int, shape: Shape | None) -> int:
        assert self._relay.stdout
        print(json.dumps([source, to, asdict(shape) if shape else None]), file=self._relay.stdin, flush=True)
        return int(self._relay.stdout.readline())

    def shape(self, one: int, other: int, shape: Shape) -> None:
        """Changes both directions of a link."""
        for source, to in ((one, other), (other, one)):
            if shape.mbit or 0 < shape.loss < 1:  # A rate and a loss must apply to small packets.
                self._ip(source, f"link set wan gso_max_segs {1 + shape.mbit // 50}")
            self._ask_relay(source, to, shape)

    def shape_all(self, shape: Shape) -> None:
        for one, other in itertools.combinations(self.sites, 2):
            self.shape(one, other, shape)

    def shape_site(self, site: int, shape: Shape) -> None:
        for other in set(self.sites) - {site}:
            self.shape(site, other, shape)

    def carried(self, source: int, to: int) -> int:
        """The bytes that a link has carried so far, with the headers of TCP and IP."""
        return self._ask_relay(source, to, None)

    def sent(self, site: int) -> int:
        return sum(self.carried(site, other) for other in self.sites if other != site)

    def received(self, site: int) -> int:
        return sum(self.carried(other, site) for other in self.sites if other != site)

    def set_syncs(self, ms: int, *sites: int) -> None:
        """Sets the duration of each sync of the servers in these sites."""
        for site in sites:
            new = self.folder / "sync.new"
            new.write_text(str(ms))
            new.rename(self.folder / f"sync{site}")

    def spawn(self, site: int, *command: str | Path, output: int | IO[str] = PIPE) -> Popen[str]:
        """Starts a program in a site. It gets no settings from the environment."""
        if (servers := self.folder / "resolv.conf").exists():  # `ip netns exec` gives the program its own mounts.
            command = ("sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', servers, *command)
        words = ["ip", "netns", "exec", self._namespaces[site], *command]
        environment = {"PATH": os.environ["PATH"], "NO_COLOR": "1"}
        process = Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output, text=True, env=environment)
        self._cleanup.callback(kill, process)
        return process

    def serve(self, site: int, *command: str | Path) -> Popen[str]:
        """Starts the server of a site, with a log file and with the syncs of `slow_sync.c`."""
        with open(self.folder / f"site{site}.log", "a") as log:
            return self.spawn(site, self.folder / "slow_sync", self.folder / f"sync{site}", *command, output=log)

    def open_socket(self, site: int, kind: int = socket.SOCK_STREAM) -> socket.socket:
        """Makes a socket in a site. A socket stays in the namespace of the thread that has made it."""
        with ThreadPoolExecutor(1, initializer=enter, initargs=(self._namespaces[site],)) as thread:
            made = thread.submit(socket.socket, socket.AF_INET, kind).result()
        made.settimeout(PATIENCE_S)
        return made

    def metric(self, site: int, port: int, name: str) -> float:
        """The sum of a server's metric over all labels. It is 0 while the server does not listen."""
        connection = HTTPConnection("127.0.0.1", port)
        with self.open_socket(site) as stream:
            try:
                stream.connect(("127.0.0.1", port))
            except ConnectionRefusedError:
                return 0
            connection.sock = stream
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith((name + " ", name + "{")))
