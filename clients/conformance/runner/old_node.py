"""Two imitations of a node of release 0.4."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import grpc

from runner.api import admin, channel_to, kv, topology


class Server(grpc.GenericRpcHandler):
    """Passes each call to `service`."""

    def __init__(self):
        self._server = grpc.server(ThreadPoolExecutor(128), [self], options=[("grpc.so_reuseport", 0)])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def close(self):
        self._server.stop(None).wait()


class OldNode(Server):
    """Only greets: it ignores `meridian-cluster`, and names its cluster only in the map."""

    def __init__(self, cluster_id):
        #: The method of each message that a real node would have executed.
        self.requests = []
        #: Whether a client has asked for the id of the cluster.
        self.was_asked = False
        self._greeting = topology.ListEndpointsReply(message_bytes_max=1 << 20).SerializeToString()
        self._map = topology.TopologyUpdate(map_version=1, full=True, cluster_id=cluster_id).SerializeToString()
        super().__init__()

    def service(self, call):
        if call.method == "/meridian.v1.Topology/ListEndpoints":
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


def age_get(get):
    if get.HasField("options"):
        get.options.ClearField("lock_waiter")
        get.options.ClearField("waits_since")


def age_increment(increment):
    increment.ClearField("ttl_ms")


def age_scan(scan):
    scan.ClearField("offset")
    scan.ClearField("delimiter")


def age_pipeline(message):
    message.ClearField("traces")
    for request in message.requests:
        if request.HasField("get"):
            age_get(request.get)
        if request.HasField("increment"):
            age_increment(request.increment)
        if request.HasField("scan"):
            age_scan(request.scan)


def age_watch(watch):
    watch.ClearField("parts")


def age_greeting(greeting):
    greeting.ClearField("cluster_id")
    greeting.ClearField("feature_level")


def age_level(message):
    message.feature_level = min(message.feature_level, 4)


#: For each method, the type of a message, and the function that removes the fields that release 0.4 lacks.
REQUESTS = {
    "/meridian.v1.Kv/Get": (kv.GetRequest, age_get),
    "/meridian.v1.Kv/Increment": (kv.IncrementRequest, age_increment),
    "/meridian.v1.Kv/Pipeline": (kv.PipelineRequest, age_pipeline),
    "/meridian.v1.Kv/Scan": (kv.ScanRequest, age_scan),
    "/meridian.v1.Kv/ScanStream": (kv.ScanRequest, age_scan),
    "/meridian.v1.Kv/WatchRows": (kv.WatchRowsRequest, age_watch),
}
REPLIES = {
    "/meridian.v1.Topology/ListEndpoints": (topology.ListEndpointsReply, age_greeting),
    "/meridian.v1.Topology/Watch": (topology.TopologyUpdate, age_level),
    "/meridian.v1.Admin/ClusterStatus": (admin.ClusterStatusReply, age_level),
}


def aged(messages, change):
    if not change:
        yield from messages
        return
    kind, age = change
    for message in map(kind.FromString, messages):
        age(message)
        yield message.SerializeToString()


def until_cancelled(requests):
    with suppress(grpc.RpcError):
        yield from requests


class Relay(Server):
    """Passes calls to a real node. It changes their messages by two tables such as `REQUESTS` and `REPLIES`."""

    def __init__(self, target, requests, replies):
        self._channel = channel_to(target)
        self._requests = requests
        self._replies = replies
        super().__init__()

    def service(self, call):
        return grpc.stream_stream_rpc_method_handler(partial(self._relay, call.method))

    def _relay(self, method, requests, context):
        call = self._channel.stream_stream(method)(aged(until_cancelled(requests), self._requests.get(method)))
        if not context.add_callback(call.cancel):
            call.cancel()
        try:
            call.initial_metadata()
            context.send_initial_metadata([])
            yield from aged(call, self._replies.get(method))
        except grpc.RpcError:
            context.set_trailing_metadata(call.trailing_metadata())
            context.abort(call.code(), call.details())

    def close(self):
        super().close()
        self._channel.close()


class OldRelay(Relay):
    """Passes calls to a real node, without the metadata, fields and methods that came after release 0.4."""

    def __init__(self, target):
        super().__init__(target, REQUESTS, REPLIES)

    def service(self, call):
        if call.method == "/meridian.v1.Topology/ListLeaders":
            return None
        return super().service(call)
