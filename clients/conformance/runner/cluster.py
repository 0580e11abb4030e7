"""A cluster with proxies, and what tests ask it."""

import itertools
from contextlib import contextmanager, suppress

import grpc

from runner.api import channel_to, kv, kv_services, types
from runner.nodes import PATIENCE, Nodes, eventually, fetch, meridian
from runner.proxy import Proxy
from runner.tap import Traffic

__all__ = ["PATIENCE", "Cluster", "eventually", "meridian"]


class Cluster(Nodes):
    """With `proxied`, each node advertises the address of a `Proxy`."""

    def __init__(self, folder, *, proxied=False, **options):
        super().__init__(folder, **options)
        self.proxies = [Proxy(address) for address in self.listens if proxied]
        self.callback(lambda: [proxy.close() for proxy in self.proxies])
        self.addresses = [proxy.address for proxy in self.proxies] or self.listens
        self._names = itertools.count()
        self._addresses_by_id = {}

    def id(self):
        return self.run("cluster", "status")[0]["cluster_id"]

    def keyspace(self, *arguments):
        name = f"rows-{next(self._names)}"
        self.run("keyspace", "create", name, *arguments)
        return name

    def load(self, keyspace, rows):
        """Writes many pairs of a key and a value, which are plain text."""
        file = self.folder / f"{keyspace}.tsv"
        file.write_text("".join(f"{key}\t{value}\n" for key, value in rows))
        self.run("kv", "load", file, "--keyspace", keyspace)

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
