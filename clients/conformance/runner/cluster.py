"""The `meridian` processes of a cluster, and their faults."""

import itertools
import json
import os
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager
from urllib.request import ProxyHandler, build_opener

from runner.proxy import Proxy

#: Longer than anything takes, also on a busy machine. In seconds.
PATIENCE = 90


def meridian(*arguments):
    """Runs a command, and returns what it prints."""
    command = [os.environ["MERIDIAN_PROGRAM"], *map(str, arguments)]
    done = subprocess.run(command, env={}, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


def eventually(holds, what):
    end = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < end, f"waited in vain until {what}"
        time.sleep(0.05)


def reserve_address(stack):
    """A port that no other socket gets while its node is down. Linux lets the node listen on it beside this socket."""
    reservation = stack.enter_context(socket.socket())
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{reservation.getsockname()[1]}"


class Cluster(ExitStack):
    """With `proxied`, each node advertises the address of a `Proxy`."""

    def __init__(self, folder, *, nodes=3, proxied=False, tls=None, settings=()):
        super().__init__()
        self.folder, self._names = folder, itertools.count()
        self._tls = ["--tls", str(tls)] if tls else []
        self._settings = [f"--set={setting}" for setting in settings]
        self.listens = [reserve_address(self) for _ in range(nodes)]
        self._http = [reserve_address(self) for _ in range(nodes)]
        self.proxies = [Proxy(address) for address in self.listens if proxied]
        self.addresses = [proxy.address for proxy in self.proxies] or self.listens
        self._nodes = {}

    def __enter__(self):
        self.callback(lambda: [self.kill(node) for node in self._nodes] + [proxy.close() for proxy in self.proxies])
        try:
            for node in range(len(self.listens)):
                self.start(node)
            self.run("init", "--replicas", len(self.listens))
            self.wait_until_ready()
        except BaseException:
            self.close()
            raise
        return self

    def start(self, node):
        others = ",".join(self.addresses[:node] + self.addresses[node + 1 :])
        command = [os.environ["MERIDIAN_PROGRAM"], "start", "--data", self.folder / f"n{node}"]
        command += ["--join", others] if others else []
        command += ["--listen", self.listens[node], "--advertise", self.addresses[node], "--http", self._http[node]]
        with open(self.folder / f"n{node}.log", "ab") as log:
            self._nodes[node] = subprocess.Popen(command + self._tls + self._settings, env={}, stdout=log, stderr=log)

    def wait_until_ready(self):
        def is_ready():
            try:
                return all(build_opener(ProxyHandler({})).open(f"http://{at}/readyz", timeout=5) for at in self._http)
            except OSError:
                return False

        eventually(is_ready, "all nodes are ready")

    def kill(self, node, how=signal.SIGKILL):
        self._nodes[node].send_signal(how)
        self._nodes[node].wait(PATIENCE)

    @contextmanager
    def down(self, *nodes, how=signal.SIGKILL):
        """Kills, stops or freezes nodes for the time of a block."""
        for node in nodes:
            self._nodes[node].send_signal(how) if how == signal.SIGSTOP else self.kill(node, how)
        try:
            yield
        finally:
            for node in nodes:
                self._nodes[node].send_signal(signal.SIGCONT) if how == signal.SIGSTOP else self.start(node)
            self.wait_until_ready()

    def run(self, *arguments):
        """Runs a command on the cluster, and returns its lines of JSON."""
        fixed = ["--endpoints", ",".join(self.addresses), "--deadline", f"{PATIENCE}s", "-o", "json", *self._tls]
        return [json.loads(line) for line in meridian(*fixed, *arguments).splitlines()]

    def id(self):
        return self.run("cluster", "status")[0]["cluster_id"]

    def keyspace(self, *arguments):
        name = f"rows-{next(self._names)}"
        self.run("keyspace", "create", name, *arguments)
        return name
