"""No client depends on the map of one node. Its first node is cut off or frozen, and the others change the map."""

import itertools
import signal
import time
from contextlib import ExitStack, closing, contextmanager

import pytest

from runner.cluster import Cluster, eventually
from runner.fixtures import connect, each
from runner.proxy import Proxy
from runner.stalls import Stalls, check_pauses


class Separable(Cluster):
    """Node 2 and the other nodes reach each other through proxies. Clients reach all nodes directly."""

    def __init__(self, folder):
        super().__init__(folder)
        self._links = []
        for source, target in itertools.permutations(range(3), 2):
            if 2 in (source, target):
                link = self.enter_context(closing(Proxy(self.listens[target])))
                self.flags[source].append(f"--dial={self.listens[target]}={link.address}")
                self._links.append(link)

    @contextmanager
    def cut_off(self):
        nowhere = self.reserve_address()
        with ExitStack() as cuts:
            for link in self._links:
                cuts.enter_context(link.leading_to(nowhere))
            yield
        self.wait_until_ready()

    def complete_keyspace(self):
        """A node that has just returned gets its replica later. No partition splits while it waits for a member."""
        name = self.keyspace()

        def is_complete():
            return self.run("keyspace", "show", name)[0]["failures_tolerated_strong"] == 1

        eventually(is_complete, "all three replicas work")
        return name

    def frozen(self):
        return self.down(2, how=signal.SIGSTOP)


@pytest.fixture(scope="module")
def separable(tmp_path_factory):
    with Separable(tmp_path_factory.mktemp("separable")) as started:
        yield started


@pytest.mark.parametrize("fault", [Separable.cut_off, Separable.frozen])
def test_new_keyspaces_and_partitions_are_reached(fault, separable, running, pytestconfig):
    """Each change has its own clients, so that none has left its first node before."""
    old = separable.complete_keyspace()
    for client in "split", "create":
        programs = connect(running, separable.addresses[2:], old, client=client)
        each(programs, lambda one, client=client: one("put", client=client, key="x", value="old"))

    def time_of_get(program, client, keyspace):
        began = time.monotonic()
        assert program("get", client=client, keyspace=keyspace, key="x")["value"] == "new", program.language
        return time.monotonic() - began

    def test(program):
        longest = max(time_of_get(program, "split", old), time_of_get(program, "create", new))
        assert program.fails("get", client="create", keyspace="none", key="x").kind == "KEYSPACE_UNKNOWN"
        for client in "split", "create":
            program("close", client=client)
        return program.language, longest

    with fault(separable):
        new = separable.keyspace()
        separable.run("partition", "split", "--keyspace", old, "--at", "m")
        for keyspace in old, new:
            separable.run("kv", "put", "x", "new", "--keyspace", keyspace)
        with Stalls() as stalls:
            pauses = dict(each(programs, test))
    check_pauses(pauses, stalls, pytestconfig)


def test_a_node_without_contact_denies_no_keyspace(separable, running):
    programs = connect(running, separable.addresses[2:])
    each(programs, lambda one: one("get", key="x"))

    with separable.cut_off():
        new = separable.keyspace()
        for node in 0, 1:
            separable.kill(node)
        kinds = each(programs, lambda one: one.fails("get", keyspace=new, key="x", timeoutMs=3000).kind)
        for node in 0, 1:
            separable.start(node)
    assert "KEYSPACE_UNKNOWN" not in kinds
