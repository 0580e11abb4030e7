"""Notices when the machine stands still. Clients rightly take that for a fault, and send their requests again."""

import threading
import time

#: Clients leave a silent node after a second at the earliest. In seconds.
STALL = 0.5
#: The longest pause while a node fails, in seconds. Replacing a frozen leader takes about two.
PAUSE_MAX = 8


def check_pauses(pauses, stalls, config):
    """The time in which the machine has stood still does not count."""
    print("longest pauses:", {language: round(seconds, 1) for language, seconds in pauses.items()})
    assert max(pauses.values()) <= (config.getoption("pause_max") or PAUSE_MAX) + stalls.count * STALL, pauses


class Stalls:
    """Counts the stalls during a block. A test runs once, and raises its limits only for these."""

    def __init__(self):
        #: How many times `STALL` the runner has stood still.
        self.count = 0
        self._is_over = threading.Event()
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self._last = time.monotonic()

    def __enter__(self):
        self._watcher.start()
        return self

    def __exit__(self, *_):
        self._is_over.set()
        self._watcher.join()
        if self.count:
            print(f"the machine has stood still for {self.count * STALL} s")

    def _watch(self):
        is_over = False
        while not is_over:
            is_over = self._is_over.wait(STALL / 10)
            now = time.monotonic()
            self.count += int((now - self._last) / STALL)
            self._last = now
