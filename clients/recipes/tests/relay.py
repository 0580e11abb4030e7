"""A gRPC server that passes increments on to real nodes, and makes the faults that the key of an increment names.

| the key begins with | the first increment of this key is applied, and then |
|---|---|
| `lost/` | its answer is lost |
| `expired/` | its session expires |
| `lost+expired/` | both |
"""

from __future__ import annotations

from typing import Any

import grpc
from meridian.v1 import kv_pb2
from meridian_recipe import Client, MeridianError


class Relay(grpc.GenericRpcHandler):
    def __init__(self, nodes: Client) -> None:
        # `read` repeats a request as it is, with the session that it has.
        self.send = nodes.read
        self.keys: set[bytes] = set()

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        answer = self.increment if details.method.endswith("/Increment") else self.open_session
        return grpc.unary_unary_rpc_method_handler(answer, response_serializer=lambda reply: reply.SerializeToString())

    def open_session(self, _request: bytes, _context: grpc.ServicerContext) -> Any:
        return self.send("OpenSession", kv_pb2.OpenSessionRequest())

    def increment(self, message: bytes, context: grpc.ServicerContext) -> Any:
        request = kv_pb2.IncrementRequest.FromString(message)
        try:
            reply = self.send("Increment", request)
        except MeridianError as error:
            refusal: Any = error.__cause__
            context.set_trailing_metadata(refusal.trailing_metadata())
            context.abort(refusal.code(), refusal.details())
        faults = [] if request.key in self.keys else request.key.split(b"/")[0].split(b"+")
        self.keys.add(request.key)
        if b"expired" in faults:
            # The partition then refuses all lower numbers, as if it had forgotten the session.
            request.session.sequence = request.session.acknowledged_below = 1_000_000
            self.send("Put", kv_pb2.PutRequest(key=request.key + b"/end", session=request.session))
        if b"lost" in faults:
            context.abort(grpc.StatusCode.UNAVAILABLE, "the answer was lost")
        return reply
