"""A port forward to one node, which can lose the answers to clients, or lead to another node."""

import socket
import threading
from contextlib import contextmanager, suppress

#: The beginning of a plain gRPC connection. Connections between nodes begin otherwise.
HTTP2 = b"PRI * HTTP/2"


class Proxy:
    def __init__(self, target, host="127.0.0.1"):
        self._target = target
        self._listener = socket.create_server((host, 0), backlog=1024)
        self._clients, self._deaf = set(), set()
        self._refuses_clients = False
        self._connections = set()
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def lose_answers(self):
        """The clients that are connected now get no more answers. Their requests still arrive."""
        self._deaf = set(self._clients)

    def disconnect_deaf(self):
        for near in self._deaf:
            with suppress(OSError):
                near.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def refusing_clients(self):
        self._refuses_clients = True
        try:
            yield
        finally:
            self._refuses_clients = False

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
        for near in list(self._connections):
            with suppress(OSError):
                near.shutdown(socket.SHUT_RDWR)

    def close(self):
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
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
            if near.recv(len(HTTP2), socket.MSG_PEEK) == HTTP2:
                if self._refuses_clients:
                    return
                self._clients.add(near)
            answers = threading.Thread(target=self._copy, args=[far, near], daemon=True)
            answers.start()
            self._copy(near, far)
            answers.join()
        self._clients.discard(near)
        self._connections.discard(near)

    def _copy(self, source, sink):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if sink not in self._deaf:
                    sink.sendall(data)
        for side in source, sink:
            with suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)
