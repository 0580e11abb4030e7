"""The process of one language, which takes operations as JSON lines."""

import itertools
import json
import subprocess
import threading
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path

from runner.cluster import PATIENCE

#: A TTL or a timeout that does not end during a test.
HOUR_MS = 3_600_000


class Failure(Exception):
    """The error of a client."""

    def __init__(self, language, answer):
        super().__init__(f"{language}: {answer}")
        self.kind, self.outcome, self.waits = answer["kind"], answer["outcome"], answer["waits"]
        self.message = answer["message"]


class Program:
    def __init__(self, language, *command, **process):
        self.language = language
        #: Whether the client has the router of the Rust library, which gives up early if no replica can serve.
        self.has_router = language in ("rust", "python")
        #: The keyspace of requests that name none.
        self.keyspace = "default"
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=1 << 16, **process
        )
        self._ids, self._waiting, self._writing = itertools.count(1), {}, threading.Lock()
        self._is_killed = False
        self._is_collecting = False
        threading.Thread(target=self._read, daemon=True).start()

    def send(self, op, **fields):
        """Returns the future of the result. Its `id` is that of the request."""
        future = Future()
        future.id = next(self._ids)
        self._waiting[future.id] = future
        request = {"id": future.id, "op": op, "keyspace": self.keyspace, "timeoutMs": PATIENCE * 1000, **fields}
        with self._writing:
            self.process.stdin.write(json.dumps(request).encode() + b"\n")
            if not self._is_collecting:
                self.process.stdin.flush()
        return future

    @contextmanager
    def together(self):
        """The requests of a block reach the program in one piece."""
        self._is_collecting = True
        try:
            yield
        finally:
            with self._writing:
                self._is_collecting = False
                self.process.stdin.flush()

    def __call__(self, op, **fields):
        return result(self.send(op, **fields))

    def fails(self, op, **fields):
        """Returns the error of a request that must fail."""
        error = self.send(op, **fields).exception(2 * PATIENCE)
        assert isinstance(error, Failure), f"{self.language}: {op} has not failed: {error}"
        return error

    def error(self, op, **fields):
        """Returns the error of a request, or None."""
        error = self.send(op, **fields).exception(2 * PATIENCE)
        assert error is None or isinstance(error, Failure), error
        return error

    def kill(self):
        self._is_killed = True
        self.process.kill()
        self.process.wait(PATIENCE)

    def memory(self):
        """The most bytes that the process has had in memory."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) << 10

    def close(self):
        """The program closes its client, and must then end by itself."""
        self.process.stdin.close()
        try:
            assert self.process.wait(PATIENCE) == 0 or self._is_killed, f"{self.language} has failed"
        finally:
            self.process.kill()

    def _read(self):
        for line in self.process.stdout:
            answer = json.loads(line)
            future = self._waiting.pop(answer["id"])
            if "kind" in answer:
                future.set_exception(Failure(self.language, answer))
            else:
                future.set_result(answer["result"])
        for future in list(self._waiting.values()):
            future.set_exception(EOFError(f"{self.language} has ended"))


def result(future):
    return future.result(2 * PATIENCE)


def results(futures):
    return [result(future) for future in list(futures)]


def put(key, value="", **fields):
    """A step of a batch or a transaction."""
    return {"op": "put", "key": key, "value": value, **fields}


def step(op, key="", **fields):
    return {"op": op, "key": key, **fields}


def interfere(*steps, always=False):
    """Writes outside the transaction, in its first run or in each."""
    return step("interfere", steps=steps, atomic=True, always=always)


def costly_reads(prefix):
    """Steps after which a transaction asks for a snapshot: each get of an absent row follows a write."""
    pairs = [[interfere(put(prefix + "other")), step("get", f"{prefix}{number}")] for number in range(60)]
    return list(itertools.chain(*pairs))
