"""A relay to a node whose snapshots fail."""

import grpc

from runner.api import topology
from runner.old_node import Relay


class SnapshotRelay(Relay):
    """With `level`, its greetings name that feature level."""

    def __init__(self, target, level=None):
        #: The status and the text of the error of each next snapshot.
        self.failures = []
        #: The number of snapshots that clients have asked for.
        self.asked = 0

        def set_level(greeting):
            greeting.feature_level = level or greeting.feature_level

        super().__init__(target, {}, {"/meridian.v1.Topology/ListEndpoints": (topology.ListEndpointsReply, set_level)})

    def service(self, call):
        if call.method == "/meridian.v1.Kv/Snapshot":
            self.asked += 1
            if self.failures:
                failure = self.failures.pop(0)
                return grpc.unary_unary_rpc_method_handler(lambda _, context: context.abort(*failure))
        return super().service(call)
