"""Tells whether a program has kept a lock, or has dropped it in the expression that took it.

`if client.try_lock(…):` drops the lock before its block begins, which is a mistake. A function that keeps the lock in a
variable drops it at its end, which is none. Both release the lock. The only difference is the instruction at which the object
dies, so this looks at the bytecode. It decides about a warning and nothing else.
"""

from __future__ import annotations

import dis
import inspect
import sys
from types import CodeType, FrameType

#: A lock can be returned through this many functions.
FRAMES_MAX = 8
#: Instructions that end an expression, by the beginnings of their names.
ENDS = ("STORE_", "DELETE_", "RETURN_", "PUSH_EXC_INFO")
AWAITS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR | inspect.CO_ITERABLE_COROUTINE


class Origin:
    """The calls that were under way when a lock was taken."""

    def __init__(self, *, is_async: bool) -> None:
        frame: FrameType | None = sys._getframe()
        while frame and frame.f_globals.get("__package__") == __package__:
            frame = frame.f_back
        # The result of a task goes to the event loop, so nothing shows what the program does with it.
        self._is_hidden = is_async and not (frame and frame.f_code.co_flags & AWAITS)
        # A reference to a frame would keep its variables alive, and so the lock.
        self._calls: dict[tuple[int, CodeType], int] = {}
        while frame and len(self._calls) < FRAMES_MAX:
            self._calls[id(frame), frame.f_code] = frame.f_lasti
            frame = frame.f_back

    def was_kept(self, dropping: FrameType | None) -> bool:
        """Whether the lock has outlived the expression that took it. `dropping` is the frame that drops it now."""
        if self._is_hidden:
            return False
        if dropping is None or (taken_at := self._calls.get((id(dropping), dropping.f_code))) is None:
            return True
        code = dropping.f_code
        since = [each.opname for each in dis.get_instructions(code) if taken_at < each.offset <= dropping.f_lasti]
        if not since or "POP_TOP" in since[:-1] or any(name.startswith(ENDS) for name in since):
            return True
        # A function has kept it as its argument, unless that function is `bool`.
        return "CALL" in since[-1] and "bool" not in code.co_names
