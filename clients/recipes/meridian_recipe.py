"""Safe calls to Meridian with plain gRPC. Copy this file into your program; docs/use/grpc.md explains it."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status
from meridian.v1 import kv_pb2, kv_pb2_grpc

#: After these errors, the same request may succeed at another node.
PASSING_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNKNOWN, grpc.StatusCode.DEADLINE_EXCEEDED)
PASSING_KINDS = ("NOT_LEADER", "WRONG_PARTITION", "CLUSTER_MISMATCH")
#: A partition remembers the answers to this many writes of a session.
REMEMBERED = 4096


class MeridianError(Exception):
    """A call has failed. `kind` is a code of docs/use/errors.md, or the gRPC status if no node has answered."""

    #: For a batch of which some items have failed: the answer with the results of all.
    reply: Any = None

    def __init__(self, kind: str, message: str, may_be_applied: bool, attempts: int) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind, self.may_be_applied, self.attempts = kind, may_be_applied, attempts


def facts_of(error: Any) -> dict[str, str]:
    """What a node says about a gRPC error, such as `kind` and `outcome`."""
    status, info = rpc_status.from_call(error), ErrorInfo()
    if status is None or not any(detail.Unpack(info) for detail in status.details):
        return {"kind": error.code().name}
    return {"kind": info.reason, **info.metadata}


def join_tokens(*tokens: bytes) -> bytes:
    """Joins session tokens. The result has one record of 25 bytes for each partition."""
    joined = b"".join(tokens)
    seen: dict[bytes, tuple[bytes, bytes]] = {}
    for at in range(0, len(joined), 25):
        partition, index, version = joined[at : at + 9], joined[at + 9 : at + 17], joined[at + 17 : at + 25]
        known_index, known_version = seen.get(partition, (index, version))
        seen[partition] = (max(index, known_index), max(version, known_version))
    return b"".join(partition + index + version for partition, (index, version) in seen.items())


@dataclass
class _Session:
    opened: kv_pb2.OpenSessionReply
    #: The number of the latest write.
    last: int = 0
    #: The numbers of the writes that wait for their answers.
    waiting: set[int] = field(default_factory=set)


class Client:
    """Reads and writes through whichever node answers. All threads of a program can share one client."""

    def __init__(
        self, addresses: Sequence[str], attempt_seconds: float = 2, retry_seconds: float = 15, cluster_id: str = ""
    ) -> None:
        """With a `cluster_id`, nodes of other clusters refuse all calls."""
        self._metadata = (("meridian-cluster", cluster_id),) if cluster_id else ()
        options = [("grpc.max_reconnect_backoff_ms", 1000)]
        self._channels = [grpc.insecure_channel(address, options) for address in addresses]
        self._nodes = [kv_pb2_grpc.KvStub(channel) for channel in self._channels]
        self._attempt_seconds, self._retry_seconds = attempt_seconds, retry_seconds
        self._lock = threading.Lock()
        self._turn = 0
        self._session: _Session | None = None

    def close(self) -> None:
        for channel in self._channels:
            channel.close()

    def read(self, method: str, request: Any) -> Any:
        """Calls a method of `Kv` that changes nothing, such as "Get"."""
        return self._call(method, request, is_write=False)

    def write(self, method: str, request: Any) -> Any:
        """Calls a method of `Kv` that writes, such as "Put". The write is applied once, however often it is sent."""
        reply = self._write(method, request, may_repeat=True)
        failed = [item.error for item in reply.items if item.HasField("error")] if method == "Write" else []
        if failed:
            error = MeridianError(failed[0].metadata.get("kind", failed[0].reason), failed[0].message, True, 1)
            error.reply = reply
            raise error
        return reply

    def _open_session(self) -> _Session:
        opened = self.read("OpenSession", kv_pb2.OpenSessionRequest())
        with self._lock:
            # Another thread may have opened a session meanwhile.
            self._session = self._session or _Session(opened)
            return self._session

    def _write(self, method: str, request: Any, may_repeat: bool) -> Any:
        session, numbered = self._session or self._open_session(), type(request)()
        numbered.CopyFrom(request)
        with self._lock:
            sequence = session.last = session.last + 1
            session.waiting.add(sequence)
            numbered.session.sequence, numbered.session.acknowledged_below = sequence, min(session.waiting)
        numbered.session.client_id, numbered.session.opened = session.opened.client_id, session.opened.opened
        try:
            return self._call(method, numbered, is_write=True)
        except MeridianError as error:
            if error.kind != "SESSION_EXPIRED":
                raise
            with self._lock:
                if self._session is session:
                    self._session = None
            # A new session knows nothing of earlier attempts, so it may repeat only a write that had none.
            if not may_repeat or error.attempts > 1 or session.last - sequence >= REMEMBERED:
                raise
        finally:
            with self._lock:
                session.waiting.remove(sequence)
        return self._write(method, request, may_repeat=False)

    def _call(self, method: str, request: Any, is_write: bool) -> Any:
        end, attempts, may_be_applied = time.monotonic() + self._retry_seconds, 0, False
        while True:
            turn, attempts = self._turn, attempts + 1
            call = getattr(self._nodes[turn % len(self._nodes)], method)
            try:
                return call(request, timeout=self._attempt_seconds, metadata=self._metadata)
            except grpc.RpcError as error:
                facts = facts_of(error)
                may_be_applied |= is_write and facts.get("outcome") != "not applied"
                is_passing = error.code() in PASSING_CODES or facts["kind"] in PASSING_KINDS
                if is_passing:
                    with self._lock:
                        # Many calls fail together. They all go on to the same next node.
                        self._turn = max(self._turn, turn + 1)
                if not is_passing or time.monotonic() >= end:
                    raise MeridianError(facts["kind"], error.details() or "", may_be_applied, attempts) from error
            time.sleep(random.uniform(0, min(0.05 * attempts, 0.5)))
