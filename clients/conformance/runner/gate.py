"""A proxy that holds back or loses the traffic of clients, and knows which requests have reached the node."""

import socket
import threading

from runner.api import kv
from runner.cluster import PATIENCE, Cluster
from runner.proxy import Proxy, disconnect, pieces_of
from runner.tap import Tap, requests_of

#: A small buffer of a socket, so that requests that are held back wait in the client.
RECEIVE_BYTES = 64 << 10


def operation_of(request):
    """The field of a request in a pipeline, such as `put`, or the method of another call, such as `Transact`."""
    return kv.Request.FromString(request.encoded).WhichOneof("op") if request.method == "Pipeline" else request.method


class Gate(Proxy):
    def __init__(self, target):
        #: The requests that the node has got.
        self.arrived = []
        #: The requests that the gate has read, and not passed on.
        self.lost = []
        self._requests_pass = threading.Event()
        self._answers_pass = threading.Event()
        self._passing = threading.Lock()
        self._disconnected = set()
        self.open()
        super().__init__(target)
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)

    def open(self):
        """Ends all faults. Traffic that was held back arrives now."""
        self._refuses_clients = False
        self._loses_requests = False
        self._is_last = None
        self._requests_pass.set()
        self._answers_pass.set()

    def refuse(self):
        self._refuses_clients = True
        self.disconnect()

    def hold_requests(self):
        self._requests_pass.clear()

    def lose_requests(self):
        self._loses_requests = True

    def hold_answers(self):
        self._answers_pass.clear()

    def hold_all_after(self, is_last):
        """The first request for which the function is true still arrives, but its answer waits."""
        self._is_last = is_last

    def is_holding(self):
        return not self._requests_pass.is_set()

    def disconnect(self):
        """Ends the connections of clients. No request of them arrives after this."""
        with self._passing:
            self._disconnected.update(self._clients.copy())
            disconnect(self._disconnected)

    def close(self):
        self.refuse()
        self._requests_pass.set()
        self._answers_pass.set()
        super().close()

    def _tapped_requests(self, near):
        tap = Tap()
        for piece in pieces_of(near):
            self._requests_pass.wait()
            requests = [one for message in tap.messages(piece) for one in requests_of(self.address, *message)]
            if self._admit(near, requests):
                yield piece

    def _admit(self, near, requests):
        with self._passing:
            if self._loses_requests or near in self._disconnected:
                self.lost.extend(requests)
                return False
            self.arrived.extend(requests)
            if self._is_last and any(map(self._is_last, requests)):
                self.hold_answers()
                self.hold_requests()
            return True

    def _counted_answers(self, far):
        for piece in pieces_of(far):
            self._answers_pass.wait()
            yield piece


class GatedNode(Cluster):
    """A cluster of one node, which advertises the address of a `Gate`."""

    def __init__(self, folder):
        super().__init__(folder, nodes=1)
        self.gate = Gate(self.listens[0])
        self.proxies = [self.gate]
        self.addresses = [self.gate.address]

    def row(self, key):
        """The row of a key in the keyspace `default`, or None. This and the writes below pass no gate."""
        with self.plain() as stub:
            reply = stub.Get(kv.GetRequest(keyspace="default", key=key.encode()), timeout=PATIENCE)
        return reply.row if reply.found else None

    def put(self, key, value, **fields):
        request = kv.PutRequest(keyspace="default", key=key.encode(), value=value.encode(), **fields)
        with self.plain() as stub:
            return stub.Put(request, timeout=PATIENCE)

    def delete(self, key):
        with self.plain() as stub:
            stub.Delete(kv.DeleteRequest(keyspace="default", key=key.encode()), timeout=PATIENCE)

    def deliver(self, request):
        """Passes on a request of a pipeline that a gate has lost, as a slow link would. Returns the reply."""
        message = kv.PipelineRequest(requests=[kv.Request.FromString(request.encoded)])
        with self.plain() as stub:
            return next(stub.Pipeline(iter([message]), timeout=PATIENCE)).replies[0]
