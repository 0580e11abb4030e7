"""A second cluster, the stranger, answers at an address that the clients know."""

import itertools
import time
from contextlib import ExitStack, closing, contextmanager

import pytest

from runner.cluster import PATIENCE, Cluster, eventually, meridian
from runner.fixtures import connect, each
from runner.proxy import Proxy
from runner.relay import MockNode


@pytest.fixture(scope="module", params=["plain", "encrypted"])
def pair(request, tmp_path_factory):
    """Our cluster, the stranger, and the fields of `connect`. Both have one CA, but only ours knows the token."""
    folder, tls, fields = tmp_path_factory.mktemp("pair"), None, {}
    if request.param == "encrypted":
        meridian("cert", "new", folder / "certs", "localhost")
        tls, fields = folder / "certs/node", {"tokenFile": str(folder / "token")}
    with (
        Cluster(tmp_path_factory.mktemp("ours"), nodes=1, proxied=True, tls=tls) as ours,
        Cluster(tmp_path_factory.mktemp("theirs"), nodes=1, tls=tls) as theirs,
    ):
        if tls:
            ours.run("user", "add", "shop", "--write", "default", "--save", folder / "token")
        yield ours, theirs, fields


@contextmanager
def taken_over(cluster, stranger):
    """All addresses of a cluster lead clients to a stranger."""
    with ExitStack() as exits:
        for proxy in cluster.proxies:
            exits.enter_context(proxy.leading_to(stranger))
        yield


def wait_for_mismatch(program, op, outcome=None, **fields):
    """No call may succeed. On a busy machine, one can end before the stranger has answered."""
    limits = itertools.count(1500, 1500)

    def is_mismatch():
        error = program.fails(op, timeoutMs=next(limits), **fields)
        return error.kind == "CLUSTER_MISMATCH" and outcome in (None, error.outcome)

    eventually(is_mismatch, f"{program.language} reports the stranger")


def wait_until_back(programs, calls):
    """Calls that began during a takeover succeed after it, unless the router has given up early."""
    for program, call in zip(programs, calls, strict=True):
        error = call.exception(2 * PATIENCE)
        assert not error or program.has_router, error

    def reads(program):
        return not program.send("get", key="seen").exception(2 * PATIENCE)

    each(programs, lambda one: eventually(lambda: reads(one), f"{one.language} is back"))


def test_a_client_can_be_told_its_cluster(pair, running):
    ours, theirs, fields = pair
    fields = {**fields, "clusterId": ours.id()}
    each(running, lambda one: wait_for_mismatch(one, "connect", addresses=theirs.addresses, **fields))
    for program in connect(running, theirs.addresses * 8 + ours.addresses, **fields):
        program("put", key="told", value=program.language)
        assert ours.run("kv", "get", "told")[0]["value"] == program.language


def test_a_tunnel_works_while_a_stranger_has_the_advertised_address(pair, running):
    ours, theirs, fields = pair
    with closing(Proxy(ours.listens[0])) as tunnel, taken_over(ours, theirs.addresses[0]):
        for program in connect(running, [tunnel.address], **fields):
            program("put", key=f"tunnel/{program.language}", value="")
    assert len(ours.run("kv", "scan", "--prefix", "tunnel/")) == len(running)
    assert not theirs.run("kv", "scan")


def test_a_client_waits_for_its_own_cluster(pair, running):
    ours, theirs, fields = pair
    cluster_id = ours.id()
    for program in connect(running, ours.addresses, **fields):
        assert program("clusterId") == cluster_id
        program("watch", name="w", prefix="seen")
        program("mirror", name="m", prefix="seen")
        program("lease", name="lease", ttlMs=3_600_000)
        program("lock", name="l", key=f"lock/{program.language}", ttlMs=3_600_000)
    began = time.monotonic()
    with taken_over(ours, theirs.addresses[0]):
        theirs.run("kv", "put", "seen", "theirs")
        events = [one.send("next", name="w") for one in running]
        leases = [one.send("lease", name="later", ttlMs=3_600_000) for one in running]
        each(running, lambda one: wait_for_mismatch(one, "put", "not applied", key="stray", value=""))
        each(running, lambda one: wait_for_mismatch(one, "get", key="seen"))
    wait_until_back(running, leases)
    version = running[0]("put", key="seen", value="ours")["version"]
    for program, waiting in zip(running, events, strict=True):
        # A watch reports an outage of 30 seconds, and then continues.
        is_reported = waiting.exception(PATIENCE) and time.monotonic() - began >= 25
        batch = program("next", name="w") if is_reported else waiting.result()
        assert batch["events"] == [["seen", "ours"]]
        assert program("mirrored", name="m", at=version) == [["seen", "ours"]]
        assert program("held", name="l")["held"]
        assert program("put", key="leased", value="", lease="lease")["applied"]
        program("unlock", name="l")
        program("revoke", name="lease")
    theirs.run("kv", "del", "seen")
    assert not theirs.run("kv", "scan")


def test_a_stranger_that_refuses_nothing_gets_no_request(tmp_path, start, stack):
    """The clients have sent nothing yet, so no broken pipeline tells them of the new connection."""
    ours = stack.enter_context(Cluster(tmp_path, nodes=1, proxied=True))
    stranger = stack.enter_context(closing(MockNode("0" * 32)))
    programs = connect(start(stack), ours.addresses)
    with taken_over(ours, stranger.address):
        # Lets gRPC notice that its connection has ended, so that it would make a new one for the next call.
        time.sleep(1)
        snapshots = [one.send("snapshot") for one in programs]
        each(programs, lambda one: wait_for_mismatch(one, "put", key="stray", value=""))
    assert not stranger.requests
    wait_until_back(programs, snapshots)


def test_a_stranger_at_the_address_of_a_leader_gets_no_request(single, running, stack):
    """This stranger would not refuse it. The clients reach their own node through a tunnel."""
    keyspace = single.keyspace()
    tunnel = stack.enter_context(closing(Proxy(single.listens[0])))
    # Earlier clients must not be the ones that ask.
    connect(running, [tunnel.address], keyspace)

    def write(program):
        return all(program("put", key="a", value="")["applied"] for _ in range(10))

    for program in running:
        with closing(MockNode("0" * 32)) as stranger, taken_over(single, stranger.address):
            connect([program], [tunnel.address], keyspace)
            eventually(lambda: write(program) and stranger.was_asked, "the client has met the stranger")  # noqa: B023
            assert write(program)
        assert not stranger.requests, program.language
