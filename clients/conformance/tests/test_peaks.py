"""Other clients use up the memory that a node has for requests and answers."""

import shutil
import socket
import struct
import subprocess
from contextlib import ExitStack

import pytest

from runner.api import kv
from runner.cluster import Cluster, eventually
from runner.fixtures import connect, each
from runner.program import results
from runner.proxy import Proxy
from runner.tap import FRAME_HEADER_BYTES, PREFACE

MB = 1_000_000
#: Below 16 MiB of rows, `memory.bytes_max` does not limit the buffers.
ROWS = [[f"row/{n:02}", MB] for n in range(18)]
#: The part of a large request that a stalling proxy passes on.
KEPT_BYTES = 4_000
DATA, HEADERS, SETTINGS = 0, 1, 4
END_STREAM, END_HEADERS, ACK = 1, 4, 1
FRAME_BYTES = 16_384
#: A put of 1 MB without its end. A sender keeps only twice the memory that it has filled.
MOST_OF_A_PUT = struct.pack(">BI", 0, MB) + bytes(MB * 6 // 10)


def frame(kind, flags, stream, payload):
    return struct.pack(">IBBI", len(payload), kind, flags, stream)[1:] + payload


def stopped_client(node, method, bodies, flags):
    """A socket that has begun a call for each body, and reads nothing."""
    fields = {":method": "POST", ":scheme": "http", ":path": f"/meridian.v1.Kv/{method}", ":authority": "node"}
    fields |= {"content-type": "application/grpc", "grpc-timeout": "60S"}
    head = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items()).encode()

    connection = socket.create_connection(node.listens[0].split(":"))
    # The node's larger windows count once its settings are acknowledged.
    connection.sendall(PREFACE + frame(SETTINGS, 0, 0, b"") + frame(SETTINGS, ACK, 0, b""))
    for number, body in enumerate(bodies):
        stream = 2 * number + 1
        pieces = [frame(DATA, flags, stream, body[at : at + FRAME_BYTES]) for at in range(0, len(body), FRAME_BYTES)]
        connection.sendall(frame(HEADERS, END_HEADERS, stream, head) + b"".join(pieces))
    return connection


def logs(node, text):
    eventually(lambda: text in (node.folder / "n0.log").read_text(), f"the node logs {text!r}")


class StallingProxy(Proxy):
    """While it `stalls`, a connection loses all requests from the middle of its first large one on."""

    stalls = False

    def _tapped_requests(self, near):
        with near.makefile("rb") as source:
            yield source.read(len(PREFACE))
            while head := source.read(FRAME_HEADER_BYTES):
                payload = source.read(int.from_bytes(head[:3], "big"))
                if self.stalls and len(payload) > KEPT_BYTES and head[3] == DATA:
                    # The node sees only whole frames, and Rust's are large. So the request ends with a shorter one.
                    yield frame(DATA, 0, int.from_bytes(head[5:], "big"), payload[:KEPT_BYTES])
                    source.read()
                else:
                    yield head + payload


@pytest.fixture(scope="module")
def small(tmp_path_factory, running):
    node = Cluster(tmp_path_factory.mktemp("small"), nodes=1, settings=["memory.bytes_max=48MiB"])
    node.proxies = [StallingProxy(node.listens[0])]
    node.addresses = [node.proxies[0].address]
    with node:
        connect(running, node.addresses)
        for key, size in ROWS:
            running[0]("put", key=key, value="x", repeat=size)
        yield node


def test_large_puts_wait_for_the_memory_of_senders_that_have_stopped(small, running):
    def test(program):
        key = f"put/{program.language}"
        assert program("put", key=key, value="x", repeat=MB, ifAbsent=True)["applied"]

    def budget():
        return int(small.metric('meridian_admission_limit{budget="request_bytes"}'))

    def fill():
        """Clients above their shares compete for a third of the budget. That grows when the node frees memory."""
        while len(senders) <= budget() // 3 // MB:
            senders.append(others.enter_context(stopped_client(small, "Put", [MOST_OF_A_PUT], 0)))

    def has_closed_a_sender():
        fill()
        return "has stopped in the middle of a request" in (small.folder / "n0.log").read_text()

    eventually(lambda: budget() < 50 * MB, "memory is scarce")
    senders = []
    with ExitStack() as others:
        fill()
        eventually(lambda: small.metric('meridian_admission_used{budget="request_bytes"}') > 2 * MB, "it holds memory")
        fill()
        each(running, test)
        eventually(has_closed_a_sender, "the node closes a connection")


def test_a_put_whose_connection_the_node_has_closed_is_applied_once(small, running):
    def closed():
        return (small.folder / "n0.log").read_text().count("has stopped in the middle of a request")

    def held():
        return small.metric('meridian_admission_used{budget="request_bytes"}')

    eventually(lambda: held() == 0, "no earlier request holds memory")
    before = closed()
    small.proxies[0].stalls = True
    puts = [one.send("put", key=f"cut/{one.language}", value="x", repeat=MB, ifAbsent=True) for one in running]
    eventually(lambda: held() >= len(running) * MB, "the puts hold memory")
    small.proxies[0].stalls = False

    with ExitStack() as others:
        for _ in range(40):
            others.enter_context(stopped_client(small, "Put", [MOST_OF_A_PUT], 0))
        eventually(lambda: closed() > before, "the node closes connections")
    assert all(put["applied"] for put in results(puts))


def test_scans_and_large_gets_wait_for_the_memory_of_a_client_that_reads_nothing(small, running):
    def test(program):
        rows, row = results([program.send("scan", prefix="row/", sizes=True), program.send("get", key="row/00")])
        assert (rows, len(row["value"])) == (ROWS, MB)

    get = kv.GetRequest(key=b"row/00").SerializeToString()
    with stopped_client(small, "Get", [struct.pack(">BI", 0, len(get)) + get] * 100, END_STREAM):
        eventually(lambda: small.metric('meridian_admission_used{budget="answer_bytes"}') > 2 * MB, "it holds memory")
        each(running, test)
        logs(small, "reads no answers")


def test_a_start_that_cannot_fit_says_so(tmp_path, monkeypatch):
    """Plain files imitate a container of 16 MiB."""
    (tmp_path / "cgroup").write_text("0::/")
    (tmp_path / "mountinfo").write_text(f"2 1 0:2 / {tmp_path} ro - cgroup2 cgroup2 rw")
    (tmp_path / "memory.max").write_text(str(16 << 20))
    script = 'for file in cgroup mountinfo; do mount --bind "$0/$file" /proc/$$/$file; done; exec "$@"'
    in_container = [shutil.which("unshare"), "-rm", "sh", "-ec", script, tmp_path]
    popen = subprocess.Popen

    with Cluster(tmp_path, nodes=1) as node:
        node.load("default", [(key, "x" * size) for key, size in ROWS])
        node.kill(0)
        monkeypatch.setattr(subprocess, "Popen", lambda command, **options: popen(in_container + command, **options))
        node.start(0)
        logs(node, "not fit into memory")
