"""A node that clients reach only through a relay, so that a test can make outages and see what was sent."""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from meridian_kv import Client
from meridian_kv.testing import DEADLINES, find_program


def eventually(condition: Callable[[], object]) -> None:
    """Waits until the condition holds."""
    until = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < until, "the condition did not come true"
        time.sleep(0.02)


class Relay:
    """Passes connections on to a port."""

    def __init__(self, server: socket.socket, port: int) -> None:
        self.address = f"127.0.0.1:{server.getsockname()[1]}"
        #: All bytes that have reached the node.
        self.sent = bytearray()
        self._is_up = True
        self._is_silent = False
        self._sockets: list[socket.socket] = []
        self._changing = threading.Condition()
        threading.Thread(target=self._accept, args=(server, port), daemon=True).start()

    @contextmanager
    def outage(self, *, is_silent: bool = False) -> Iterator[None]:
        """Closes all connections. Until the block ends, new ones are closed too, or with `is_silent` kept waiting."""
        with self._changing:
            self._is_up = False
            self._is_silent = is_silent
            for each in self._sockets:
                with suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)
            self._sockets.clear()
        try:
            yield
        finally:
            with self._changing:
                self._is_up = True
                self._changing.notify()

    def _accept(self, server: socket.socket, port: int) -> None:
        with suppress(OSError):
            while True:
                near = server.accept()[0]
                far = socket.socket()
                with self._changing:
                    self._changing.wait_for(lambda: self._is_up or not self._is_silent)
                    if not self._is_up or far.connect_ex(("127.0.0.1", port)):
                        near.close()
                        far.close()
                        continue
                    self._sockets += [near, far]
                threading.Thread(target=self._connect, args=(near, far), daemon=True).start()

    def _connect(self, near: socket.socket, far: socket.socket) -> None:
        answers = threading.Thread(target=_carry, args=(far, near, bytearray()), daemon=True)
        with near, far:
            answers.start()
            _carry(near, far, self.sent)
            answers.join()


def _carry(source: socket.socket, target: socket.socket, record: bytearray) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            record += data
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


@contextmanager
def relayed_node(folder: Path) -> Iterator[Relay]:
    """A cluster of one node, which advertises the address of the relay."""
    # No other socket gets the reserved port. Linux lets the node listen on it beside this one.
    with socket.socket() as reservation, socket.create_server(("127.0.0.1", 0)) as server:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        port = reservation.getsockname()[1]
        relay = Relay(server, port)
        addresses = [f"--listen=127.0.0.1:{port}", f"--advertise={relay.address}", "--http=127.0.0.1:0"]
        with subprocess.Popen([find_program(), "start", f"--data={folder}", "--storage=memory", *addresses]) as node:
            try:
                with Client(relay.address, **DEADLINES) as client:
                    client.admin.init(replicas=1)
                    # The first lease creates the keyspace of leases.
                    client.lease(60).revoke()
                yield relay
            finally:
                node.kill()
                server.shutdown(socket.SHUT_RDWR)
