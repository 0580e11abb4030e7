"""How often a client retries while a node knows no leader. The node counts the attempts."""

import time
from contextlib import closing
from itertools import pairwise

import grpc

from runner.api import kv
from runner.cluster import eventually
from runner.fixtures import connect
from runner.relay import MockNode

#: The pause that real nodes ask for.
RETRY_AFTER_MS = 50


class LeaderlessNode(MockNode):
    """Refuses each request at once. `requests` has their times of arrival."""

    def service(self, call):
        if call.method == "/meridian.v1.Kv/Pipeline":
            return grpc.stream_stream_rpc_method_handler(self._refuse)
        return super().service(call)

    def _refuse(self, messages, context):
        context.send_initial_metadata([])
        error = {"reason": "LEADER_UNKNOWN", "retry_after_ms": RETRY_AFTER_MS}
        for message in map(kv.PipelineRequest.FromString, messages):
            self.requests.extend(time.monotonic() for _ in message.requests)
            replies = [kv.Reply(id=request.id, error=error) for request in message.requests]
            yield kv.PipelineReply(replies=replies).SerializeToString()


def attempts(program, timeout_ms):
    with closing(LeaderlessNode("0" * 32)) as node:
        connect([program], [node.address])
        program.fails("get", key="a", timeoutMs=timeout_ms)
        return node.requests


def test_pauses_are_short_during_a_failover(thin):
    """A client that waits as long as the node asks never passes. A busy machine only needs more tries."""

    def is_quick(program):
        gaps = [later - earlier for earlier, later in pairwise(attempts(program, 1000))]
        # The first retry has no pause.
        return any(gap < RETRY_AFTER_MS / 1000 for gap in gaps[1:])

    for program in thin:
        eventually(lambda: is_quick(program), f"{program.language} retries quickly")  # noqa: B023


def test_pauses_grow_after_half_a_second(thin):
    """Half a second has room for 51 short pauses, and the rest of the time for 22 growing ones."""
    for program in thin:
        assert len(attempts(program, 3000)) <= 75, program.language
