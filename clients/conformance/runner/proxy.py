"""A port forward to one node. It can record, slow down or lose the traffic of clients, or lead to another node."""

import socket
import threading
from contextlib import contextmanager, suppress

from runner.tap import PREFACE, Tap, requests_of
from runner.wire import Wire


def disconnect(sockets):
    for one in list(sockets):
        with suppress(OSError):
            one.shutdown(socket.SHUT_RDWR)


def pieces_of(source):
    while piece := source.recv(1 << 16):
        yield piece


class Proxy:
    def __init__(self, target, host="127.0.0.1"):
        self._target = target
        self._listener = socket.create_server((host, 0), backlog=1024)
        self._clients, self._deaf = set(), set()
        self._refuses_clients = False
        self._connections = set()
        self._wires = (None, None)
        #: The `Traffic` that records what plain clients do.
        self.traffic = None
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def lose_answers(self):
        """The clients that are connected now get no more answers. Their requests still arrive."""
        self._deaf = set(self._clients)

    def disconnect_deaf(self):
        disconnect(self._deaf)

    def disconnect_clients(self):
        disconnect(self._clients)

    @contextmanager
    def refusing_clients(self):
        self._refuses_clients = True
        try:
            yield
        finally:
            self._refuses_clients = False

    @contextmanager
    def slowed(self, **limits):
        """Clients that connect in this block get a `Wire` to the node and one back. Yields these."""
        self._wires = (Wire(**limits), Wire(**limits))
        try:
            yield self._wires
        finally:
            self._wires = (None, None)
            self.disconnect_clients()

    @contextmanager
    def leading_to(self, target):
        """Another node has this address for the time of a block. Both changes end all connections."""
        own = self._target
        self._switch(target)
        try:
            yield
        finally:
            self._switch(own)

    def _switch(self, target):
        self._target = target
        disconnect(self._connections)

    def close(self):
        disconnect([self._listener])
        self._listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=[self._listener.accept()[0]], daemon=True).start()

    def _serve(self, near):
        self._connections.add(near)
        host, port = self._target.split(":")
        with suppress(OSError), near, socket.create_connection((host, int(port))) as far:
            for side in near, far:
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if near.recv(len(PREFACE), socket.MSG_PEEK) == PREFACE:
                self._serve_client(near, far)
            else:
                self._join(near, far, pieces_of(near), pieces_of(far), (None, None))
        self._clients.discard(near)
        self._connections.discard(near)

    def _serve_client(self, near, far):
        if traffic := self.traffic:
            traffic.connections.append(self.address)
        if not self._refuses_clients:
            self._clients.add(near)
            self._join(near, far, self._tapped_requests(near), self._counted_answers(far), self._wires)

    def _tapped_requests(self, near):
        tap = Tap()
        for piece in pieces_of(near):
            for method, message in tap.messages(piece):
                if traffic := self.traffic:
                    traffic.requests.extend(requests_of(self.address, method, message))
            yield piece

    def _counted_answers(self, far):
        for piece in pieces_of(far):
            if traffic := self.traffic:
                traffic.answered.append(len(piece))
            yield piece

    def _join(self, near, far, requests, answers, wires):
        answering = threading.Thread(target=self._copy, args=[answers, far, near, wires[1]], daemon=True)
        answering.start()
        self._copy(requests, near, far, wires[0])
        answering.join()

    def _copy(self, pieces, source, sink, wire):
        def deliver(piece):
            if sink not in self._deaf:
                sink.sendall(piece)

        with suppress(OSError):
            if wire:
                wire.carry(pieces, deliver)
            else:
                for piece in pieces:
                    deliver(piece)
        disconnect([source, sink])
