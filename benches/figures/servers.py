"""One node of Meridian and one server of Valkey, with the same methods, and the figures of their processes."""

import os
import random
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

from figures.programs import ENVIRONMENT, Failure, run

KEY_BYTES = 16
# The longest wait for a start or for a file.
WAIT_S = 900
# Values are slices of this text, so that Valkey cannot compress them.
NOISE = bytes(random.Random(1).choices(b"abcdefghijklmnopqrstuvwxyz", k=1 << 16))


def key(number: int) -> bytes:
    return b"user%012d" % number


def value(number: int, row_bytes: int) -> bytes:
    first = number * 7919 % (len(NOISE) - row_bytes)
    return NOISE[first : first + row_bytes - KEY_BYTES]


def batches(numbers: Iterable[int]) -> Iterator[list[int]]:
    left = iter(numbers)
    while batch := list(islice(left, 1000)):
        yield batch


def feed(command: list[str | Path], pieces: Iterable[bytes]) -> None:
    """Runs a command with `pieces` as its input."""
    with subprocess.Popen(command, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        assert process.stdin
        process.stdin.writelines(pieces)
    if process.returncode != 0:
        raise subprocess.CalledProcessError(process.returncode, command)


class Server:
    """A process that can be killed, and started again on its files."""

    def __init__(self, command: list[str | Path], folder: Path) -> None:
        folder.mkdir()
        self.command = command
        self.folder = folder
        self.spawn()

    def spawn(self) -> None:
        with self.folder.with_suffix(".log").open("a") as log:
            self.process = subprocess.Popen(self.command, env=ENVIRONMENT, stdout=log, stderr=log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not is_done():
            if self.process.poll() is not None or time.monotonic() > deadline:
                log = self.folder.with_suffix(".log").read_text()
                raise Failure(f"{self.command[0]} has ended or hangs:\n{log[-2000:]}")
            time.sleep(0.01)

    def field(self, file: str, name: str) -> int:
        lines = Path(f"/proc/{self.process.pid}/{file}").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))

    def memory(self, name: str) -> int:
        """Bytes of `VmRSS`, `VmHWM` or `RssAnon`."""
        return self.field("status", name) << 10

    def cpu_s(self) -> float:
        after_name = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")")[-1].split()
        return (int(after_name[11]) + int(after_name[12])) / os.sysconf("SC_CLK_TCK")

    def file_bytes(self) -> int:
        return int(run("du", "-sB1", self.folder).split()[0])


def answer(port: int, request: bytes) -> bytes:
    """The beginning of a server's answer. It is empty if nothing listens."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=WAIT_S) as connection:
            connection.sendall(request)
            return connection.recv(1 << 16)
    except ConnectionError:
        return b""


class Node(Server):
    """A cluster of one node, with default settings."""

    def __init__(self, program: Path, folder: Path, port: int) -> None:
        self.program = program
        self.port = port
        super().__init__([program, "start", "--data", folder, "--listen", f"127.0.0.1:{port}"], folder)

    def words(self, line: str) -> list[str | Path]:
        return [self.program, *line.split(), "--endpoints", f"127.0.0.1:{self.port}"]

    def form(self) -> None:
        init = self.words("init --replicas 1")
        self.wait_until(lambda: subprocess.run(init, env=ENVIRONMENT, capture_output=True).returncode == 0)
        self.wait_until(self.is_ready)

    def is_ready(self) -> bool:
        return b" 200 " in answer(self.port + 100, b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n")[:16]

    def load(self, numbers: Iterable[int], row_bytes: int) -> None:
        lines = (b"".join(b"%s\t%s\n" % (key(n), value(n, row_bytes)) for n in batch) for batch in batches(numbers))
        feed(self.words("kv load - --format tsv --no-header"), lines)

    @contextmanager
    def single_puts(self) -> Iterator[None]:
        """Each of these puts has a log entry of its own. Their keys are not those of the rows."""
        line = "bench put --keyspace default --prepared --keys 100 --rate 500 --warmup 0 --seconds 3600"
        with subprocess.Popen(self.words(line), env=ENVIRONMENT, stdout=subprocess.DEVNULL) as client:
            try:
                yield
            finally:
                client.kill()

    def delete(self, numbers: Iterable[int]) -> None:
        for batch in batches(numbers):
            run(*self.words("kv transact"), *(f"--del={key(number).decode()}" for number in batch))

    def delete_from(self, number: int) -> None:
        run(*self.words(f"kv del --from {key(number).decode()} --to usf --yes --deadline 60s"))

    def count(self) -> int:
        return int(run(*self.words("kv count --prefix user --deadline 60s")))


class Valkey(Server):
    """One server without a log."""

    def __init__(self, program: Path, folder: Path, port: int) -> None:
        self.program = program
        self.port = port
        super().__init__([program, "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", folder], folder)

    def call(self, line: str) -> bytes:
        return answer(self.port, f"{line}\r\n".encode())

    def form(self) -> None:
        self.wait_until(self.is_ready)
        if not self.call("CONFIG SET activedefrag yes").startswith(b"+OK"):
            print("This build of Valkey has no active defragmentation.", flush=True)

    def is_ready(self) -> bool:
        return self.call("DBSIZE").startswith(b":")

    def pipe(self, commands: Iterable[list[bytes]]) -> None:
        def encoded(words: list[bytes]) -> bytes:
            return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)

        feed([self.program.with_name("valkey-cli"), "-p", str(self.port), "--pipe"], map(encoded, commands))

    def load(self, numbers: Iterable[int], row_bytes: int) -> None:
        rows = ([word for n in batch for word in (key(n), value(n, row_bytes))] for batch in batches(numbers))
        self.pipe([b"MSET", *words] for words in rows)

    def delete(self, numbers: Iterable[int]) -> None:
        self.pipe([b"DEL", *map(key, batch)] for batch in batches(numbers))

    def save(self) -> None:
        if not self.call("SAVE").startswith(b"+OK"):
            raise Failure("Valkey has not saved its rows")

    def count(self) -> int:
        return int(self.call("DBSIZE")[1:])
