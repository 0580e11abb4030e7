"""Measures one server with many rows: its starts, and its memory."""

import random
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from figures.programs import WORK, Failure
from figures.servers import Node, Valkey

Figures = dict[str, float]
Kind = TypeVar("Kind", Node, Valkey)

PORT = 17_480
ROWS = 12_000_000
ROW_BYTES = 216
# Time without writes, before files or memory are measured.
REST_S = 60
MIB = 1 << 20


@contextmanager
def started(kind: type[Kind], program: Path, port: int = PORT) -> Iterator[Kind]:
    WORK.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=WORK) as folder:
        server = kind(program, Path(folder, "data"), port)
        try:
            server.form()
            yield server
        finally:
            server.kill()


def check_count(server: Node | Valkey, rows: int) -> None:
    if (found := server.count()) != rows:
        raise Failure(f"{server.program} has {found} rows instead of {rows}")


def restart(server: Node | Valkey, rows: int) -> Figures:
    """Kills the server, and measures its start. The files are in the page cache."""
    figures = {"rows MiB": rows * ROW_BYTES / MIB, "running MiB": server.memory("VmRSS") / MIB}
    server.kill()
    figures["files MiB"] = server.file_bytes() / MIB
    began = time.monotonic()
    server.spawn()
    server.wait_until(server.is_ready)
    figures["wall s"] = time.monotonic() - began
    figures["CPU s"] = server.cpu_s()
    figures["read MiB"] = server.field("io", "rchar") / MIB
    figures["peak MiB"] = server.memory("VmHWM") / MIB
    check_count(server, rows)
    return figures


def starts_of_node(program: Path, rows: int) -> dict[str, Figures]:
    """Loads rows in key order, and starts the node in three states."""
    found = {}
    with started(Node, program) as node:
        with node.single_puts():
            node.load(range(rows), ROW_BYTES)
        found["after a load"] = restart(node, rows)
        time.sleep(REST_S)
        found["at rest"] = restart(node, rows)
        node.delete_from(rows // 10)
        time.sleep(REST_S)
        found["after a deletion"] = restart(node, rows // 10)
    return found


def start_of_valkey(program: Path, rows: int) -> Figures:
    with started(Valkey, program) as server:
        server.load(range(rows), ROW_BYTES)
        server.save()
        return restart(server, rows)


def bytes_per_row(server: Node | Valkey, empty: int, rows: int) -> float:
    """Resident bytes at rest, beyond the `empty` ones of the new server."""
    time.sleep(REST_S)
    check_count(server, rows)
    return (server.memory("RssAnon") - empty) / rows


def memory(kind: type[Kind], program: Path, rows: int, row_bytes: int, port: int) -> Figures:
    found = {}
    numbers = random.Random(1).sample(range(rows), rows)
    kept = rows // 10
    with started(kind, program, port) as server:
        empty = server.memory("RssAnon")
        server.load(range(rows), row_bytes)
        found["in order"] = bytes_per_row(server, empty, rows)
    with started(kind, program, port) as server:
        empty = server.memory("RssAnon")
        server.load(numbers, row_bytes)
        found["at random"] = bytes_per_row(server, empty, rows)
        server.delete(numbers[kept:])
        found["a tenth is left"] = bytes_per_row(server, empty, kept)
    with started(kind, program, port) as server:
        empty = server.memory("RssAnon")
        server.load(numbers[:kept], row_bytes)
        found["only that tenth"] = bytes_per_row(server, empty, kept)
    return found


def memories(meridian: Path, valkey: Path, rows: int) -> dict[str, Figures]:
    """The servers run side by side, because they rest for most of the time."""
    jobs: dict[str, Future[Figures]] = {}
    with ThreadPoolExecutor() as pool:
        for row_bytes in (116, ROW_BYTES):
            port = PORT + len(jobs)
            jobs[f"Meridian, {row_bytes}"] = pool.submit(memory, Node, meridian, rows, row_bytes, port)
            jobs[f"Valkey, {row_bytes}"] = pool.submit(memory, Valkey, valkey, rows, row_bytes, port + 1)
    return {name: job.result() for name, job in jobs.items()}


def starts(meridian: Path, valkey: Path, rows: int) -> dict[str, Figures]:
    return starts_of_node(meridian, rows) | {"Valkey": start_of_valkey(valkey, rows)}


def measure(meridian: Path, valkey: Path, rows: int) -> dict[str, Any]:
    """Measures starts with `rows` rows and with a tenth of them, and memory with the tenth."""
    tenth = rows // 10
    return {
        "starts": {str(count): starts(meridian, valkey, count) for count in (rows, tenth)},
        "memory": memories(meridian, valkey, tenth),
    }
