"""Connections, errors, signals, threads and forks."""

from __future__ import annotations

import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import meridian_kv
from meridian_kv import (
    Client,
    DeadlineExceededError,
    InvalidFieldError,
    Keyspace,
    KeyspaceUnknownError,
    MeridianError,
    RequestError,
    UnavailableError,
    UnreachableError,
    _errors,
)
from meridian_kv._core import error_kinds
from meridian_kv.testing import Cluster


@pytest.fixture
def silent() -> Iterator[str]:
    """The address of a server that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def test_an_error_names_its_kind_and_the_outcome(meridian_client: Client) -> None:
    with pytest.raises(KeyspaceUnknownError) as failed:
        meridian_client.keyspace("nothing").put("a", "1")
    error = failed.value
    assert isinstance(error, RequestError) and isinstance(error, MeridianError)
    assert (error.kind, error.outcome) == ("KEYSPACE_UNKNOWN", "not applied")
    assert not error.is_retryable and not error.maybe_applied
    assert str(error) == f"KEYSPACE_UNKNOWN: {error.message} (write: not applied)"
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is type(error) and copy.__dict__ == error.__dict__


def test_each_kind_has_its_own_class() -> None:
    assert [type(_errors.make({"kind": kind})).KIND for kind in error_kinds()] == error_kinds()
    assert type(_errors.make({"kind": "NEWER"})) is MeridianError


@pytest.fixture
def refusing() -> Iterator[str]:
    """An address that refuses connections. No other process can take it during the test."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


def test_no_node_answers(refusing: str) -> None:
    client = Client(refusing, refused_deadline=0)
    with pytest.raises(UnreachableError, match="connection refused") as failed:
        client.keyspace().get("a")
    assert isinstance(failed.value, UnavailableError) and isinstance(failed.value, ConnectionError)


def test_wrong_settings_are_refused(refusing: str, tmp_path: os.PathLike[str]) -> None:
    with pytest.raises(InvalidFieldError):
        Client("no address").connect()
    with pytest.raises(InvalidFieldError, match="ca.crt"):
        Client(refusing, ca_file=f"{tmp_path}/ca.crt").connect()
    with pytest.raises(ValueError, match="only one of token"):
        Client(refusing, token="a", token_file="b")
    with pytest.raises(ValueError, match="number of seconds"):
        Client(refusing, deadline=-1)


def test_what_needs_a_connection_says_why_it_cannot_be_pickled(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    with meridian_client.lease(60) as lease, rows.lock("lock", lease) as lock:
        watch = rows.watch()
        made = [rows, rows.scan().split(2)[0], rows.batch(), watch, meridian_client.mirror(watch), lease, lock]
        for each in [meridian_client, meridian_client.admin, *made]:
            with pytest.raises(TypeError, match="make a client in the other process"):
                pickle.dumps(each)


def test_calls_that_need_no_wait_do_not_stop_the_background(meridian_cluster: Cluster, rows: Keyspace[bytes]) -> None:
    with meridian_cluster.client() as client:
        mirror = client.mirror(client.keyspace(rows.name).watch())
        mirror.wait_for(version := rows.put("first", "").version)
        with ThreadPoolExecutor(1) as thread:
            # Several changes, because a pause of this thread lets some through in any case.
            for change in map(str, range(20)):
                thread.submit(rows.put, change, "")
                until = time.monotonic() + 20
                while mirror.get(change) is None:
                    assert time.monotonic() < until
                    mirror.wait_for(version)
                    client.connect()
                    time.sleep(0.001)


def test_a_closed_client_says_so(meridian_cluster: Cluster) -> None:
    with meridian_cluster.client() as client:
        rows = client.keyspace()
        assert rows.get("a") is None
    with pytest.raises(RuntimeError, match="the client is closed"):
        rows.get("a")


def test_a_deadline_ends_a_request(meridian_client: Client) -> None:
    with pytest.raises(DeadlineExceededError) as failed:
        meridian_client.keyspace().put("a", "1", deadline=0)
    assert isinstance(failed.value, TimeoutError) and failed.value.outcome == "not applied"


def test_ctrl_c_ends_a_wait(silent: str) -> None:
    # Programs that a shell starts in the background ignore the signal otherwise.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    client = Client(silent, connect_deadline=60)
    waits = threading.Event()

    def interrupt() -> None:
        waits.wait()
        os.kill(os.getpid(), signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        waits.set()
        client.connect()
    thread.join()
    signal.signal(signal.SIGINT, before)


def test_other_threads_run_while_one_waits(silent: str, rows: Keyspace[bytes]) -> None:
    # If the waiting thread kept the interpreter, the other one could not close the client that it waits for.
    client = Client(silent, connect_deadline=60)
    thread = threading.Thread(target=lambda: pytest.raises(MeridianError, client.connect), daemon=True)
    thread.start()
    rows.put("a", "1")
    assert rows.count() == 1
    assert thread.is_alive()


def test_threads_share_a_client(rows: Keyspace[bytes]) -> None:
    with ThreadPoolExecutor(16) as threads:
        written = threads.map(lambda n: rows.put(f"{n:03}", str(n)).applied, range(200))
        assert all(written)
        values = threads.map(lambda n: rows.get(f"{n:03}"), range(200))
        assert [row and row.text for row in values] == [str(n) for n in range(200)]


def test_a_forked_process_connects_anew(rows: Keyspace[bytes]) -> None:
    rows.batch().put("a", "1").put("b", "2").write()
    begun = iter(rows.scan(page_rows=1))
    next(begun)
    child = os.fork()
    if child == 0:
        code = 1
        try:
            rows.put("child", "2")
            with pytest.raises(RuntimeError, match="forked"):
                next(begun)
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    # The connections of the parent still work.
    assert [row.key for row in begun] == [b"b"]
    assert rows.get("child") is not None


def test_the_process_can_end_with_an_open_client(meridian_cluster: Cluster) -> None:
    program = f"""
import meridian_kv
client = meridian_kv.Client({meridian_cluster.addresses!r})
print(client.keyspace().count())
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert (ended.stdout.strip().isdigit(), ended.stderr) == (True, "")


def is_running(pid: int) -> bool:
    """Some builds of Python lack `os.pidfd_open`."""
    try:
        with open(f"/proc/{pid}/status") as status:
            return "State:\tZ" not in status.read()
    except FileNotFoundError, ProcessLookupError:
        return False


def test_a_cluster_ends_with_the_process_that_started_it() -> None:
    program = """
from meridian_kv.testing import Cluster
cluster = Cluster(nodes=1)
print(cluster._process.pid, flush=True)
input()
"""
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as starter:
        assert starter.stdout is not None
        keeper = int(starter.stdout.readline())
        assert is_running(keeper)
        starter.kill()

    deadline = time.monotonic() + 60
    while is_running(keeper):
        assert time.monotonic() < deadline, "the process that runs the cluster still runs"
        time.sleep(0.05)


def test_commands_for_operators(meridian_client: Client) -> None:
    admin = meridian_client.admin
    assert admin.status().healthy
    assert len(admin.nodes()) == 3
    created = admin.create_keyspace("fruits", split_at=["g", "p"])
    assert created.created and created.keyspace is not None and created.keyspace.layout == "ordered"
    assert not admin.create_keyspace("fruits", split_at=["g", "p"]).created
    partitions = admin.keyspace("fruits").partitions
    assert [partition.start for partition in partitions] == [b"", b"g", b"p"]
    assert admin.split_partition(keyspace="fruits", at="k").partition == partitions[1].id
    with pytest.raises(ValueError, match="bytes, integer"):
        admin.create_keyspace("more", keys="float")  # type: ignore[arg-type]
    assert admin.drop_keyspace("fruits") and not admin.drop_keyspace("fruits")
    assert [user.name for user in admin.users()] == ["anonymous"]


def test_a_drop_is_undone_and_a_quota_refuses(meridian_client: Client) -> None:
    admin, rows = meridian_client.admin, meridian_client.keyspace("kept")
    admin.create_keyspace("mistake")
    meridian_client.keyspace("mistake").put("k", "v")
    admin.drop_keyspace("mistake")
    assert "mistake" in [one.keyspace.name for one in admin.dropped_keyspaces() if one.keyspace]
    assert admin.restore_keyspace("mistake", new_name="kept").name == "kept"
    assert rows.count() == 1
    assert admin.set_quota(keyspace="kept", rows_max=1).rows_max == 1
    assert [quota.keyspace for quota in admin.quotas()] == ["kept"]
    with pytest.raises(meridian_kv.QuotaExceededError, match="its quota is 1"):
        for _ in range(100_000):
            rows.put("k", "v")
    admin.set_quota(keyspace="kept", rows_max=0)
    assert admin.drop_keyspace("kept", now=True)


def test_leaders_need_a_zone_with_a_node(meridian_client: Client) -> None:
    admin = meridian_client.admin
    with pytest.raises(meridian_kv.InvalidFieldError, match='no node is in the zone "mars"'):
        admin.create_keyspace("far", leaders_in="mars")
    with pytest.raises(meridian_kv.InvalidFieldError, match='no node is in the zone "mars"'):
        admin.set_leader_zones("default", ["mars"])
    keyspace = admin.set_leader_zones("default", []).keyspace
    assert keyspace and keyspace.leaders_in == []


def test_replicas_are_set_and_a_dropped_keyspace_is_purged(meridian_client: Client) -> None:
    admin = meridian_client.admin
    admin.create_keyspace("twice", replicas=9)
    admin.drop_keyspace("twice")
    admin.create_keyspace("twice", replicas=9)
    assert (admin.purge_keyspace("twice"), admin.purge_keyspace("twice", accept_data_loss=True)) == (1, 0)
    reply = admin.set_replicas("twice", 1)
    assert reply.keyspace and reply.keyspace.replicas == 1 and reply.warnings
    with pytest.raises(meridian_kv.InvalidFieldError, match="9 replicas need 9 nodes"):
        admin.set_replicas("twice", 9)
    assert admin.drop_keyspace("twice", now=True)
