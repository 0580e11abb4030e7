"""The exceptions. `docs/use/errors.md` has the cause of each kind, and what to do.

Each kind of error has a class. The classes above them group the kinds as `docs/use/errors.md` does.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, Literal, TypeAlias

#: Whether a write was applied.
Outcome: TypeAlias = Literal["applied", "not applied", "unknown"]

_BY_KIND: dict[str, type[MeridianError]] = {}
#: The arguments that fields of the API with milliseconds come from.
_ARGUMENTS = {"ttl_ms": "ttl", "options.max_staleness_ms": "max_staleness"}


class LeaseDroppedWarning(RuntimeWarning):
    """A lease with rows has ended because nothing refers to it. Python would hide a `ResourceWarning` by default."""


class LockDroppedWarning(RuntimeWarning):
    """A lock was released because the program did not keep it, as in `if client.try_lock(…):`."""


class MeridianError(Exception):
    """Why an operation failed, and for a write, whether it was applied.

    Its text has all of that. The attributes are for programs:
    """

    #: The kind of errors that a class is for. Empty for classes that group several kinds.
    KIND: ClassVar[str] = ""

    #: The exact cause, such as `"NO_QUORUM"`.
    kind: str
    #: What was wrong, with which value, what the limit is, and what to do next. The text may change.
    message: str
    #: Whether the write was applied. `None` for reads.
    outcome: Outcome | None
    #: Whether the same operation may succeed later. The client has repeated it already as often as it safely can.
    is_retryable: bool
    #: How many seconds to wait before trying again. `None` if waiting does not help.
    retry_after: float | None
    #: The name of the argument that was wrong; empty if none was.
    field: str
    #: Details for programs, such as the `limit` that was exceeded.
    metadata: dict[str, str]
    #: For a batch of which some items have failed: a `Written` or an error for each item. Otherwise empty.
    items: list[Any]

    def __init__(
        self,
        message: str = "",
        *,
        kind: str = "",
        outcome: Outcome | None = None,
        is_retryable: bool = False,
        retry_after: float | None = None,
        field: str = "",
        metadata: dict[str, str] | None = None,
        items: list[Any] | None = None,
    ) -> None:
        super().__init__(message)
        self.kind = kind or self.KIND
        self.message, self.outcome, self.is_retryable = message, outcome, is_retryable
        self.retry_after, self.field, self.metadata = retry_after, field, metadata or {}
        self.items = items or []

    def __init_subclass__(cls, kind: str = "") -> None:
        cls.KIND = kind
        if kind:
            _BY_KIND[kind] = cls

    @property
    def maybe_applied(self) -> bool:
        """Whether the write was or may have been applied, or may still be. Repeat such a write only with a condition."""
        return self.outcome in ("applied", "unknown")

    def __str__(self) -> str:
        text = f"{self.field}: {self.message}" if self.field and self.field not in self.message else self.message
        text = f"{self.kind}: {text}" if self.kind else text
        return f"{text} (write: {self.outcome})" if self.outcome else text

    def __reduce__(self) -> tuple[Any, ...]:
        return make, (dict(self.__dict__),)


def _in_seconds(facts: dict[str, Any]) -> dict[str, Any]:
    """Turns an error about milliseconds in the API into one about the argument in Python, which has seconds."""
    name = _ARGUMENTS.get(facts.get("field", ""))
    if name is None:
        return facts
    message = re.sub(r"\b\d+\b(?: ms\b| milliseconds\b)?", lambda ms: _seconds(ms[0]), facts["message"])
    return {**facts, "field": name, "message": message}


def _seconds(ms: str) -> str:
    whole, rest = divmod(int(ms.split()[0]), 1000)
    return f"{whole}.{rest:03}".rstrip("0").rstrip(".") + " s"


def make(facts: dict[str, Any]) -> MeridianError:
    """The exception with these attributes, of the class for its kind."""
    facts = _in_seconds(facts)
    return _BY_KIND.get(facts["kind"], MeridianError)(**facts)


class UnavailableError(MeridianError):
    """The cluster cannot do it now. The same request may succeed later."""


class NoQuorumError(UnavailableError, kind="NO_QUORUM"):
    """Most replicas of the partition are out of contact. Eventual reads still work."""


class LeaderUnknownError(UnavailableError, kind="LEADER_UNKNOWN"):
    """The partition elects a leader. Try again after a second."""


class UnreachableError(UnavailableError, ConnectionError, kind="UNREACHABLE"):
    """No node answers."""


class NotInitializedError(UnavailableError, kind="NOT_INITIALIZED"):
    """The nodes run, but form no cluster yet."""


class StoppingError(UnavailableError, kind="STOPPING"):
    """The node is stopping."""


class DeadlineExceededError(UnavailableError, TimeoutError, kind="DEADLINE_EXCEEDED"):
    """The time was over before the request was sent or answered."""


class OutcomeUnknownError(UnavailableError, kind="OUTCOME_UNKNOWN"):
    """A write was sent, and no answer came in time. It may have been applied."""


class ClientClosedError(OutcomeUnknownError, RuntimeError):
    """The client was closed during a wait that writes nothing."""


@contextmanager
def waiting_for_changes() -> Iterator[None]:
    """Says only that the client was closed, if that has ended a wait, and not that a write may have been applied."""
    try:
        yield
    except OutcomeUnknownError:
        raise ClientClosedError("the client was closed") from None


class TransactionConflictError(UnavailableError, kind="TRANSACTION_CONFLICT"):
    """Rows that a transaction had read kept changing until the deadline."""


class RowLockedError(UnavailableError, kind="ROW_LOCKED"):
    """A transaction over several partitions locks the row, and has not ended in time."""


class TooStaleError(UnavailableError, kind="TOO_STALE"):
    """No replica is fresh enough for `max_staleness` or the session."""


class OverloadedError(UnavailableError, kind="OVERLOADED"):
    """There are too many requests for a node. Wait for `retry_after` seconds."""


class MemoryFullError(UnavailableError, kind="MEMORY_FULL"):
    """Rows and logs fill the memory of a node. Deletes and reads still work."""


class DiskFullError(MemoryFullError, kind="DISK_FULL"):
    """The disk of a node is full. Deletes and reads still work."""


class QuotaExceededError(MemoryFullError, kind="QUOTA_EXCEEDED"):
    """A keyspace or a user has all the bytes or rows that its quota allows. Deletes and reads still work."""


class RateLimitedError(OverloadedError, kind="RATE_LIMITED"):
    """A keyspace or a user has more requests than its quota allows. Wait for `retry_after` seconds."""


class NotLeaderError(UnavailableError, kind="NOT_LEADER"):
    """The request went to a node that does not lead the partition."""


class WrongPartitionError(UnavailableError, kind="WRONG_PARTITION"):
    """The request went to a node that does not have the partition."""


class AccessError(MeridianError):
    """You may not do this. Nothing was changed."""


class UnauthenticatedError(AccessError, kind="UNAUTHENTICATED"):
    """The cluster needs a valid token."""


class PermissionDeniedError(AccessError, PermissionError, kind="PERMISSION_DENIED"):
    """The user has no grant for this. The message names the grants."""


class RequestError(MeridianError):
    """The request is wrong. It does not help to repeat it."""


class KeyTooLargeError(RequestError, kind="KEY_TOO_LARGE"):
    """The key is longer than the limit."""


class ValueTooLargeError(RequestError, kind="VALUE_TOO_LARGE"):
    """The value is longer than the limit."""


class BatchTooLargeError(RequestError, kind="BATCH_TOO_LARGE"):
    """The batch has too many items or bytes."""


class CrossPartitionError(RequestError, kind="CROSS_PARTITION"):
    """A request that must lie in one partition does not. No call of this library raises it."""


class RangeInvertedError(RequestError, kind="RANGE_INVERTED"):
    """The start of a range is above its end."""


class KeyOutOfDomainError(RequestError, kind="KEY_OUT_OF_DOMAIN"):
    """The key of an integer keyspace is not below its limit."""


class NotANumberError(RequestError, kind="NOT_A_NUMBER"):
    """The value to increment is not a decimal number."""


class NumberOverflowError(RequestError, kind="NUMBER_OVERFLOW"):
    """The sum does not fit into 64 bits."""


class NotFoundError(RequestError, kind="NOT_FOUND"):
    """`must_exist` was given, and there is no such row."""


class RequirementFailedError(RequestError, kind="REQUIREMENT_FAILED"):
    """A row is not as a transaction requires it. Nothing was written."""


class LeaseEndedError(RequestError, kind="LEASE_ENDED"):
    """A write ties a row to a lease that has ended. Nothing was written."""


class KeyspaceUnknownError(RequestError, kind="KEYSPACE_UNKNOWN"):
    """There is no such keyspace."""


class KeyspaceExistsError(RequestError, kind="KEYSPACE_EXISTS"):
    """The keyspace exists with other settings."""


class NameInvalidError(RequestError, kind="NAME_INVALID"):
    """The name of the keyspace is invalid or reserved."""


class InvalidFieldError(RequestError, kind="INVALID_FIELD"):
    """An argument is invalid, or impossible now. `field` names it."""


class PageTokenInvalidError(RequestError, kind="PAGE_TOKEN_INVALID"):
    """The page token is damaged or belongs to another scan."""


class HistoryCompactedError(RequestError, kind="HISTORY_COMPACTED"):
    """The changes since the token of a watch are no longer known. Read the rows again, and watch them without a token."""

    @property
    def oldest_token(self) -> bytes | None:
        """The oldest token that still works. A watch that continues from there misses the changes before it."""
        token = self.metadata.get("oldest_token")
        return None if token is None else bytes.fromhex(token)


class SessionExpiredError(RequestError, kind="SESSION_EXPIRED"):
    """The partition no longer knows the numbers of this client's writes."""


class SessionAheadError(RequestError, kind="SESSION_AHEAD"):
    """The clock of a node is far ahead."""


class SequenceReusedError(RequestError, kind="SEQUENCE_REUSED"):
    """The number of a write was used for another write."""


class NodeError(MeridianError):
    """Something is wrong with a node, or with a command about one."""


class NodeNeededError(NodeError, kind="NODE_NEEDED"):
    """The cluster needs the node, so it cannot be drained, removed or replaced."""


class NodeRemovedError(NodeError, kind="NODE_REMOVED"):
    """The node was removed for good."""


class NodeUnknownError(NodeError, kind="NODE_UNKNOWN"):
    """There is no such node."""


class IdentityMismatchError(NodeError, kind="IDENTITY_MISMATCH"):
    """The data directory of a node is a copy, or belongs to another node."""


class ClusterMismatchError(NodeError, kind="CLUSTER_MISMATCH"):
    """The node or the client belongs to another cluster."""


class VersionMismatchError(NodeError, kind="VERSION_MISMATCH"):
    """A node runs an older release than the request or the cluster needs, or the cluster needs `meridian cluster upgrade`."""


class CorruptError(NodeError, kind="CORRUPT"):
    """Stored bytes are damaged."""


class InternalError(NodeError, kind="INTERNAL"):
    """This is a bug in Meridian."""
