"""One direction of a long or thin link."""

import queue
import threading
import time
from contextlib import suppress

#: A thin link delivers pieces of this size, so that bytes arrive all the time.
PIECE_BYTES = 4 << 10


class Wire:
    """Delays bytes by `delay` seconds, and delivers `rate` bytes per second of each connection."""

    def __init__(self, *, delay=0.0, rate=None):
        self._delay = delay
        self._rate = rate
        self._counting = threading.Lock()
        #: The bytes that have entered.
        self.sent = 0
        #: The most bytes that one connection has had on the wire. The flow control of its receiver limits them.
        self.most_in_flight = 0

    def carry(self, pieces, deliver):
        """Passes the pieces of one connection to `deliver`, and returns when they end."""
        in_flight = queue.SimpleQueue()
        delivered = 0

        def deliver_all():
            nonlocal delivered
            with suppress(OSError):
                for due, piece in iter(in_flight.get, None):
                    time.sleep(max(0, due - time.monotonic()))
                    delivered += len(piece)
                    self._deliver_slowly(piece, deliver)

        delivering = threading.Thread(target=deliver_all, daemon=True)
        delivering.start()
        entered = 0
        try:
            for piece in pieces:
                entered += len(piece)
                with self._counting:
                    self.sent += len(piece)
                    self.most_in_flight = max(self.most_in_flight, entered - delivered)
                in_flight.put((time.monotonic() + self._delay, piece))
        finally:
            in_flight.put(None)
        delivering.join()

    def _deliver_slowly(self, piece, deliver):
        if not self._rate:
            deliver(piece)
            return
        for start in range(0, len(piece), PIECE_BYTES):
            part = piece[start : start + PIECE_BYTES]
            time.sleep(len(part) / self._rate)
            deliver(part)
