"""Refuses a wait for a lock that could never end under gevent.

A blocking call stops all greenlets of its thread. If one of them holds the lock, it never gets to release it.
"""

from __future__ import annotations

import sys
import threading
import weakref

from ._core import Lock, Rows

#: The locks that were taken under gevent, each with its thread and its greenlet.
_taken: dict[weakref.ref[Lock], tuple[int, int]] = {}


def _current() -> tuple[int, int] | None:
    """The thread and the greenlet that run now. `None`: the program does not use gevent."""
    getcurrent = getattr(sys.modules.get("gevent"), "getcurrent", None)
    return None if getcurrent is None else (threading.get_native_id(), id(getcurrent()))


def note_holder(lock: Lock) -> None:
    """Remembers which greenlet has taken a lock, for as long as the lock exists."""
    if holder := _current():
        _taken[weakref.ref(lock, _taken.pop)] = holder


def refuse_deadlock(rows: Rows, key: object, *, is_async: bool) -> None:
    """Raises an error if a wait for this lock would block its holder."""
    if is_async or (waiter := _current()) is None:
        return
    for reference, holder in _taken.copy().items():
        lock = reference()
        if lock and holder[0] == waiter[0] and holder != waiter and lock.blocks(rows, key):
            raise RuntimeError(
                "another greenlet of this thread holds the lock, and cannot release it while this call blocks the thread; "
                "under gevent, call try_lock and gevent.sleep in a loop"
            )
