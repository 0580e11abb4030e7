#!/usr/bin/env python3
"""Measures the memory that a node needs to start, with one large store of etcd's API.

    benches/events/restart.py MIB [PROGRAM ...]

The first program writes MIB of values, and then four fifths of them again. After each pass the node is killed, and
each program starts on a copy of its data. The default is target/release/meridian.
"""

import base64
import http.client
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

PORT, ETCD_PORT = 7592, 7593
VALUE = base64.b64encode(b"v" * 4096).decode()
KEYS_PER_MIB, KEYS_PER_TXN = 256, 64


def call(path: str, request: object) -> bool:
    with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", ETCD_PORT, timeout=30)) as connection:
        connection.request("POST", f"/v3/kv/{path}", json.dumps(request))
        return connection.getresponse().status == 200
    return False


@contextmanager
def node(program: str, data: Path) -> Iterator[int]:
    """Yields the id of the process when its store answers."""
    flags = ["--listen", f"127.0.0.1:{PORT}", "--etcd-listen", f"127.0.0.1:{ETCD_PORT}", "--data", str(data)]
    init = [program, "init", "--replicas", "1", "--endpoints", f"127.0.0.1:{PORT}"]
    is_new, deadline = not data.exists(), time.monotonic() + 300
    with subprocess.Popen([program, "start", *flags], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            while not call("range", {"key": "AA=="}):
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"error: {program} does not start")
                if is_new:
                    subprocess.run(init, capture_output=True, check=False)
                time.sleep(0.1)
            yield process.pid
        finally:
            process.kill()


def mib(pid: int, field: str) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) >> 10


def write(count: int) -> None:
    for first in range(0, count, KEYS_PER_TXN):
        keys = (base64.b64encode(b"%016d" % key).decode() for key in range(first, first + KEYS_PER_TXN))
        if not call("txn", {"success": [{"request_put": {"key": key, "value": VALUE}} for key in keys]}):
            sys.exit("error: a write has failed")


def main() -> None:
    if len(sys.argv) < 2 or not sys.argv[1].isdigit():
        sys.exit(__doc__)
    keys, programs = int(sys.argv[1]) * KEYS_PER_MIB, sys.argv[2:] or ["target/release/meridian"]
    with tempfile.TemporaryDirectory() as folder:
        data, copy = Path(folder, "data"), Path(folder, "copy")
        for count in (keys, keys * 4 // 5):
            with node(programs[0], data) as pid:
                write(count)
                print(f"after {count} puts: {mib(pid, 'VmRSS')} MiB while running", flush=True)
            for program in programs:
                shutil.copytree(data, copy)
                began = time.monotonic()
                with node(program, copy) as pid:
                    print(f"  {program} starts in {time.monotonic() - began:.1f} s with {mib(pid, 'VmHWM')} MiB")
                shutil.rmtree(copy)


if __name__ == "__main__":
    main()
