"""Servers that stand in for a node: a mock, and a relay that changes the messages of a real one."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import grpc

from runner.api import channel_to, topology

#: The lowest feature level that Go, TypeScript and Java accept. Rust and Python accept one less.
LEVEL_MIN = 9


class Server(grpc.GenericRpcHandler):
    """Passes each call to `service`."""

    def __init__(self):
        self._server = grpc.server(ThreadPoolExecutor(128), [self], options=[("grpc.so_reuseport", 0)])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def close(self):
        self._server.stop(None).wait()


class MockNode(Server):
    """Only greets. It ignores `meridian-cluster`, as a node behind a proxy that drops this metadata."""

    def __init__(self, cluster_id):
        #: The method of each message that a real node would have executed.
        self.requests = []
        #: Whether a client has asked for the id of the cluster.
        self.was_asked = False
        identity = {"cluster_id": cluster_id, "feature_level": LEVEL_MIN}
        self._greeting = topology.ListEndpointsReply(message_bytes_max=1 << 20, **identity).SerializeToString()
        self._map = topology.TopologyUpdate(map_version=1, full=True, **identity).SerializeToString()
        super().__init__()

    def service(self, call):
        if call.method == "/meridian.v1.Topology/ListEndpoints":
            self.was_asked = True
            return grpc.unary_unary_rpc_method_handler(lambda *_: self._greeting)
        if call.method == "/meridian.v1.Topology/Watch":
            self.was_asked = True
            return grpc.unary_stream_rpc_method_handler(lambda *_: iter([self._map]))
        if call.method.startswith("/meridian.v1.Kv/"):
            return grpc.stream_stream_rpc_method_handler(partial(self._record, call.method))
        return None

    def _record(self, method, messages, context):
        context.send_initial_metadata([])
        self.requests.extend(method for _ in messages)
        return iter([])


def changed(messages, change):
    if not change:
        yield from messages
        return
    kind, edit = change
    for message in map(kind.FromString, messages):
        edit(message)
        yield message.SerializeToString()


def until_cancelled(requests):
    with suppress(grpc.RpcError):
        yield from requests


class Relay(Server):
    """Passes calls to a real node.

    `requests` and `replies` map a method to the type of its messages, and to a function that changes one.
    """

    def __init__(self, target, requests, replies):
        self._channel = channel_to(target)
        self._requests = requests
        self._replies = replies
        super().__init__()

    def service(self, call):
        return grpc.stream_stream_rpc_method_handler(partial(self._relay, call.method))

    def _relay(self, method, requests, context):
        call = self._channel.stream_stream(method)(changed(until_cancelled(requests), self._requests.get(method)))
        if not context.add_callback(call.cancel):
            call.cancel()
        try:
            call.initial_metadata()
            context.send_initial_metadata([])
            yield from changed(call, self._replies.get(method))
        except grpc.RpcError:
            context.set_trailing_metadata(call.trailing_metadata())
            context.abort(call.code(), call.details())

    def close(self):
        super().close()
        self._channel.close()
