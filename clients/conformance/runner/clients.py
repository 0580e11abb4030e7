"""Several clients in one program, so that the cells of a table can run at the same time."""

import itertools

from runner.cluster import PATIENCE, eventually
from runner.program import HOUR_MS, result

#: The `timeoutMs` of a call that has no limit of its own, and so gets the default of its client.
DEFAULT = 0

numbers = itertools.count()


class Client:
    """A client of the keyspace `default`, which is closed with `stack`. A `lazy` one connects at its first call."""

    def __init__(self, stack, program, addresses, *, default_ms=PATIENCE * 1000, lazy=False):
        self.program = program
        self.language = program.language
        #: No other client has this name, and none begins with it. So it also serves as a key.
        self.name = f"{program.language}-{next(numbers)}/"
        self._is_closed = False
        fields = {"addresses": addresses, "timeoutMs": default_ms, "lazy": lazy}
        # A short default also limits the connection.
        eventually(lambda: not self.error("connect", **fields), f"{self.language} has connected")
        stack.callback(self.close)
        if not lazy:
            # Opens the write session. Without one, no write would get as far as the connection.
            self("put", key=self.name, value="")

    def send(self, op, **fields):
        return self.program.send(op, client=self.name, **{"keyspace": "default", **fields})

    def __call__(self, op, **fields):
        return result(self.send(op, **fields))

    def error(self, op, **fields):
        return self.program.error(op, client=self.name, keyspace="default", **fields)

    def cancel(self, request):
        self.program.send("cancel", request=request.id)

    def close(self):
        if not self._is_closed:
            self._is_closed = True
            self("close")

    def leave(self, **fields):
        """Sends the operation `leave`, which also closes the client."""
        self._is_closed = True
        return self.send("leave", **fields)

    def lease(self):
        """Grants a lease that outlasts the test, and returns its name."""
        name = f"lease-{next(numbers)}"
        eventually(lambda: not self.error("lease", name=name, ttlMs=HOUR_MS), f"{self.language} has a lease")
        return name
