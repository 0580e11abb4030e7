"""Releases the locks that the program still holds when it ends normally."""

from __future__ import annotations

import sys
from collections.abc import Callable

from ._core import release_all


class ReleaseAtExit:
    """Releases all locks when the interpreter tears down the module that has this object.

    `atexit` would be too early: daemon threads and other exit handlers may still work under their locks then.
    """

    # The names of modules may be gone by then, so the functions are bound here.
    def __del__(
        self, is_finalizing: Callable[[], bool] = sys.is_finalizing, release: Callable[[], None] = release_all
    ) -> None:
        if is_finalizing():
            release()
