"""A relay to a node whose snapshots fail."""

import grpc

from runner.relay import Relay


class SnapshotRelay(Relay):
    def __init__(self, target):
        #: The status and the text of the error of each next snapshot.
        self.failures = []
        #: The number of snapshots that clients have asked for.
        self.asked = 0
        super().__init__(target, {}, {})

    def service(self, call):
        if call.method == "/meridian.v1.Kv/Snapshot":
            self.asked += 1
            if self.failures:
                failure = self.failures.pop(0)
                return grpc.unary_unary_rpc_method_handler(lambda _, context: context.abort(*failure))
        return super().service(call)
