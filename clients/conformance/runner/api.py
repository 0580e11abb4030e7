"""The messages of the API, and plain calls to a node that pass no proxy and no client."""

import grpc

admin = grpc.protos("meridian/v1/admin.proto")
kv, kv_services = grpc.protos_and_services("meridian/v1/kv.proto")
topology = grpc.protos("meridian/v1/topology.proto")
types = grpc.protos("meridian/v1/types.proto")


def channel_to(address):
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
    # Otherwise a new channel inherits the backoff of an earlier one to a node that was down.
    return grpc.insecure_channel(address, [*options, ("grpc.use_local_subchannel_pool", 1)])
