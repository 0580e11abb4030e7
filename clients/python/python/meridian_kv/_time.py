"""Moments in the past, for the argument `at` of reads."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from typing import TypeAlias

#: A version or what `snapshot()` has returned; a `datetime`; or a `timedelta`, which says how long ago.
Moment: TypeAlias = int | datetime | timedelta

_COUNTER_BITS = 20


def version_of(at: Moment | None) -> int | None:
    """The moment as a version."""
    if at is None:
        return None
    if isinstance(at, timedelta):
        at = datetime.now(timezone.utc) - abs(at)
    if isinstance(at, datetime):
        return min(max(int(at.timestamp() * 1000) << _COUNTER_BITS, 1), 2**64 - 1)
    # A smaller number is a mistake, such as seconds.
    if not isinstance(at, int) or not 10**18 <= at < 2**64:
        raise ValueError(f"at is a version, the result of snapshot(), a datetime or a timedelta, not {at!r}")
    return at
