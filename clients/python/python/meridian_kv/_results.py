"""Results that consist of several others."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Generic, TypeVar

from . import messages
from ._core import Row, Written
from ._errors import MeridianError

K = TypeVar("K", bytes, int)


@dataclass(frozen=True)
class Page(Generic[K]):
    """One page of a scan."""

    #: The rows. There may be none although more pages follow.
    rows: list[Row[K]]
    #: Which replicas answered and how fresh their answers are, with one item for each partition.
    reads: list[messages.ReadInfo]
    #: With `skip_unavailable`: the ranges that could not be read.
    missing: list[messages.MissingRange]
    #: Where the next page begins, for the argument `page_token`. Empty: this is the last page.
    next: bytes


@dataclass(frozen=True)
class BatchWritten(Generic[K]):
    """The result of a batch. In an `if`, it is true if every item was applied."""

    #: Whether every item was applied.
    applied: bool
    #: One result for each item, in the order of the items.
    items: list[Written[K]]

    def __bool__(self) -> bool:
        return self.applied


@dataclass(frozen=True)
class Event(Generic[K]):
    """A change of one row, as a watch returns it."""

    #: The key.
    key: K
    #: The version of the change. For the same key it always goes up.
    version: int
    #: The value after the change; `None` if the row was removed. It is empty if only keys were asked for.
    value: bytes | None
    #: With `previous=True`: the row before the change; `None` if there was none.
    previous: Row[K] | None

    @property
    def text(self) -> str | None:
        """The value as text; `None` if the row was removed. Raises `UnicodeDecodeError` if it is not UTF-8."""
        return None if self.value is None else self.value.decode()


@dataclass(frozen=True)
class Expiry:
    """When a row expires."""

    #: The time, in UTC. `None`: the row stays until it is deleted.
    at: datetime | None
    #: The id of the lease that the row is tied to; 0 if there is none. The row does not end before its lease, which can be
    #: later than `at`.
    lease: int

    @classmethod
    def _of(cls, unix_ms: int | None, lease: int) -> Expiry:
        epoch = datetime(1970, 1, 1, tzinfo=timezone.utc)
        return cls(None if unix_ms is None else epoch + timedelta(milliseconds=unix_ms), lease)
