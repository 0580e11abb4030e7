"""Imitates how a node of release 0.4 greets: it ignores `meridian-cluster`, and names its cluster only in the map."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import grpc


class OldNode(grpc.GenericRpcHandler):
    def __init__(self, cluster_id):
        #: The method of each message that a real node would have executed.
        self.requests = []
        messages = grpc.protos("meridian/v1/topology.proto")
        self._greeting = messages.ListEndpointsReply(message_bytes_max=1 << 20).SerializeToString()
        self._map = messages.TopologyUpdate(map_version=1, full=True, cluster_id=cluster_id).SerializeToString()
        self._server = grpc.server(ThreadPoolExecutor(32), [self], options=[("grpc.so_reuseport", 0)])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def service(self, call):
        if call.method == "/meridian.v1.Topology/ListEndpoints":
            return grpc.unary_unary_rpc_method_handler(lambda *_: self._greeting)
        if call.method == "/meridian.v1.Topology/Watch":
            return grpc.unary_stream_rpc_method_handler(lambda *_: iter([self._map]))
        if call.method.startswith("/meridian.v1.Kv/"):
            return grpc.stream_stream_rpc_method_handler(partial(self._record, call.method))
        return None

    def _record(self, method, messages, context):
        context.send_initial_metadata([])
        self.requests.extend(method for _ in messages)
        return iter([])

    def close(self):
        self._server.stop(None).wait()
