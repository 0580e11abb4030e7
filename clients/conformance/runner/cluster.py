"""The `meridian` processes of a cluster, and their faults."""

import itertools
import json
import os
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from urllib.request import ProxyHandler, build_opener

import grpc

from runner.api import channel_to, kv, kv_services, types
from runner.proxy import Proxy
from runner.tap import Traffic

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


def fetch(url):
    with build_opener(ProxyHandler({})).open(url, timeout=PATIENCE) as answer:
        return answer.read().decode()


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
        self._down = set()
        self._addresses_by_id = {}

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
                return all(fetch(f"http://{at}/readyz") is not None for at in self._http)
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
        self._down.update(nodes)
        try:
            yield
        finally:
            self._down.difference_update(nodes)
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

    def _up(self, addresses):
        return [address for node, address in enumerate(addresses) if node not in self._down]

    @contextmanager
    def plain(self):
        """Yields the generated stub of `Kv`, for a node that is up."""
        with channel_to(self._up(self.listens)[0]) as channel:
            yield kv_services.KvStub(channel)

    def leader(self, keyspace, key):
        """The index of the node that leads the partition of a key."""
        if not self._addresses_by_id:
            self._addresses_by_id = {
                int(str(one["id"]).lstrip("n")): one["address"] for one in self.run("node", "list")
            }
        answers = []
        # Only a leader answers at this level.
        options = types.ReadOptions(consistency=types.CONSISTENCY_LEASE)
        request = kv.GetRequest(keyspace=keyspace, key=key.encode(), options=options)

        def is_answered_by_leader():
            with suppress(grpc.RpcError), self.plain() as stub:
                answers.append(stub.Get(request, timeout=PATIENCE).read)
            return answers and answers[-1].role == types.ROLE_LEADER

        eventually(is_answered_by_leader, "the partition has a leader")
        return self.addresses.index(self._addresses_by_id[answers[-1].node])

    def metric(self, name):
        """The sum of a metric over its labels, and over the nodes that are up."""
        lines = [line for at in self._up(self._http) for line in fetch(f"http://{at}/metrics").splitlines()]
        return sum(float(line.split()[-1]) for line in lines if line.startswith((name + " ", name + "{")))

    @contextmanager
    def recording(self):
        """Yields the `Traffic` of all proxies."""
        traffic = Traffic()
        for proxy in self.proxies:
            proxy.traffic = traffic
        try:
            yield traffic
        finally:
            for proxy in self.proxies:
                proxy.traffic = None
