"""What must be unique is so in forked processes, too."""

from __future__ import annotations

import multiprocessing
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection

import pytest

from meridian_kv import Client, ClusterMismatchError, DeadlineExceededError, Keyspace
from meridian_kv.testing import find_program


def test_two_forks_never_hold_the_same_lock(rows: Keyspace[bytes], meridian_client: Client) -> None:
    # The random generator of this process has begun, and both forks would go on with copies of it.
    with meridian_client.lease(60) as lease:
        rows.lock("lock", lease).release()

    def take(turn: Connection) -> None:
        with meridian_client.lease(60) as lease:
            turn.recv()
            try:
                with rows.lock("lock", lease, within=0):
                    turn.send("held")
                    turn.recv()
            except DeadlineExceededError:
                turn.send("refused")

    context, forks = multiprocessing.get_context("fork"), []
    for _ in range(2):
        turn, of_fork = context.Pipe()
        process = context.Process(target=take, args=(of_fork,), daemon=True)
        process.start()
        forks.append((turn, process))
    answers = []
    try:
        for turn, _ in forks:
            turn.send("now")
            answers.append(turn.recv())
        assert answers == ["held", "refused"]
    finally:
        for _, process in forks:
            process.kill()


def test_a_fork_can_begin_a_watch_of_its_parent(rows: Keyspace[bytes]) -> None:
    new = rows.watch()
    begun = rows.watch()
    begun.begin()

    def follow() -> None:
        new.begin()
        rows.put("a", "1")
        assert next(new).key == b"a"
        with pytest.raises(RuntimeError, match="forked"):
            next(begun)
        begun.close()

    assert new.token is None
    fork = multiprocessing.get_context("fork").Process(target=follow, daemon=True)
    fork.start()
    fork.join(120)
    assert fork.exitcode == 0 and next(begun).key == b"a"


@contextmanager
def new_cluster(port: int) -> Iterator[None]:
    command = [find_program(), "-o", "json", "dev", "--nodes=1", f"--base-port={port}", "--http-port=0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout and node.stdout.readline(), "the cluster is ready"
            yield
        finally:
            node.kill()


def test_a_fork_stays_with_the_cluster_of_its_parent() -> None:
    def connect_in_vain() -> None:
        with pytest.raises(ClusterMismatchError):
            client.connect()

    # No other socket gets this port. Linux lets a node listen on it beside this one.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        port = reservation.getsockname()[1]
        client = Client(f"127.0.0.1:{port}", connect_deadline=10)
        with new_cluster(port):
            assert client.cluster_id()
        with client, new_cluster(port):
            fork = multiprocessing.get_context("fork").Process(target=connect_in_vain, daemon=True)
            fork.start()
            fork.join(120)
            assert fork.exitcode == 0
