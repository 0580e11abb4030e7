"""The future that `src/client/mailbox.rs` makes for each call on an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any


class Answer(asyncio.Future[Any]):
    """Stops its request as soon as it is cancelled.

    A callback would run only with the next turn of the loop, while the client's thread goes on sending. It would also cost
    each call that is never cancelled.
    """

    __slots__ = ("stop",)
    stop: Callable[[], None]

    def cancel(self, msg: Any = None) -> bool:
        self.stop()
        return super().cancel(msg)
