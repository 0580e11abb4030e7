"""Long scans of Go, TypeScript and Java continue in a stream, and outlast its end."""

import itertools
import threading
from contextlib import closing

import grpc
import pytest

from runner.cluster import PATIENCE, Cluster, eventually
from runner.fixtures import connect, each
from runner.program import HOUR_MS, result
from runner.proxy import Proxy
from runner.relay import Relay
from runner.stalls import Stalls
from runner.tap import Traffic

#: Twelve pages. Each folder has two rows.
ROWS = [[f"long/{number // 2:04}/{number % 2}", "v"] for number in range(12_000)]
MIB = 1 << 20


class StreamRelay(Relay):
    """Passes on the first pages of each `ScanStream`. Then it calls `end` with the context."""

    def __init__(self, target, pages, end):
        self._pages = pages
        self._end = end
        #: For each stream, an event that is set when it is over.
        self.streams = []
        super().__init__(target, {}, {})

    def _relay(self, method, requests, context):
        replies = super()._relay(method, requests, context)
        if not method.endswith("/ScanStream"):
            yield from replies
            return
        self.streams.append(end_of(context))
        yield from itertools.islice(replies, self._pages)
        self._end(context)


def end_of(context):
    is_over = threading.Event()
    if not context.add_callback(is_over.set):
        is_over.set()
    return is_over


ENDS = {
    "error": lambda context: context.abort(grpc.StatusCode.UNAVAILABLE, "the node stops"),
    "early end": lambda _: None,
    "silence": lambda context: end_of(context).wait(2 * PATIENCE),
}


@pytest.fixture(scope="module")
def keyspace(single):
    name = single.keyspace("--split-at", "long/2200,long/4100")
    single.load(name, ROWS)
    return name


@pytest.fixture
def relayed(single, thin, keyspace, stack):
    def connect_through_relay(pages, end):
        relay = stack.enter_context(closing(StreamRelay(single.listens[0], pages, ENDS[end])))
        connect(thin, [relay.address], keyspace, oneConnection=True)
        return relay

    return connect_through_relay


def test_a_long_scan_takes_two_requests(single, thin, keyspace):
    for program in connect(thin, single.addresses, keyspace):
        with Stalls() as stalls, single.recording() as traffic:
            assert program("scan", prefix="long/") == ROWS
        methods = [request.method for request in traffic.naming("long/")]
        assert methods == ["Pipeline", "ScanStream"] or stalls.count, program.language


def test_the_rows_of_each_partition_come_from_the_node_that_has_them(cluster, thin):
    def owners_of(name):
        """The nodes of the partitions in key order, without repeats. The balancer can move a partition at any time."""
        owners = [cluster.addresses[cluster.leader(name, key)] for key in ["far/0", "far/11", "far/21"]]
        return [address for address, _ in itertools.groupby(owners)]

    # The ring may put all partitions of a keyspace on one node.
    candidates = (cluster.keyspace("--replicas", "1", "--split-at", "far/10500,far/20500") for _ in range(20))
    name = next(one for one in candidates if len(owners_of(one)) > 1)
    rows = [[f"far/{number:05}", "v" * 100] for number in range(30_000)]
    cluster.load(name, rows)

    def streams_of(program, step):
        with cluster.recording() as traffic:
            assert program("scan", prefix="far/", reverse=step < 0) == rows[::step]
        return [request.address for request in traffic.naming("far/") if request.method == "ScanStream"][::step]

    for program, step in itertools.product(connect(thin, cluster.addresses, name), [1, -1]):
        eventually(lambda: streams_of(program, step) == owners_of(name), f"{program.language} follows the rows")  # noqa: B023

    # Without other connections, handovers soon stop. Only a move during the scan adds streams.
    for program in connect(thin, owners_of(name)[:1], name, oneConnection=True):
        eventually(lambda: len(streams_of(program, 1)) <= 5, f"{program.language} opens few streams")  # noqa: B023


def test_options_hold_beyond_the_first_page(single, running, keyspace):
    def test(program):
        assert program("scan", prefix="long/", offset=4_500) == ROWS[4_500:]
        assert program("scan", prefix="long/", offset=10, limit=2_500, reverse=True) == ROWS[::-1][10:2_510]
        assert program("scan", prefix="long/", delimiter="/") == ROWS[::2]
        assert program("scan", prefix="long/", delimiter="/", reverse=True) == ROWS[::-2]

    each(connect(running, single.addresses, keyspace), test)


@pytest.mark.parametrize("end", ["error", "early end"])
def test_a_scan_continues_behind_a_broken_stream_and_tries_ever_fewer(end, relayed, thin):
    relay = relayed(1, end)
    with Stalls() as stalls:
        assert all(each(thin, lambda program: program("scan", prefix="long/") == ROWS))
    # They begin after 1, 2 and 4 single pages.
    assert len(relay.streams) == 3 * len(thin) or stalls.count


def test_a_silent_stream_leaves_time_for_a_single_page(relayed, thin):
    relayed(1, "silence")
    with Stalls() as stalls:
        scans = [program.send("scan", prefix="long/", limit=2_010, timeoutMs=8_000) for program in thin]
        outcomes = [scan.exception(PATIENCE) or result(scan) == ROWS[:2_010] for scan in scans]
    assert outcomes == [True] * len(thin) or stalls.count


@pytest.mark.parametrize("fault", [Proxy.disconnect_clients, Proxy.lose_answers])
def test_a_scan_leaves_a_dead_or_frozen_connection_long_before_its_timeout(fault, single, thin, keyspace, stack):
    relay = stack.enter_context(closing(StreamRelay(single.listens[0], 0, ENDS["silence"])))
    proxy = stack.enter_context(closing(Proxy(relay.address)))
    connect(thin, [proxy.address], keyspace, oneConnection=True)
    scans = [program.send("scan", prefix="long/", limit=2_010, timeoutMs=HOUR_MS) for program in thin]
    eventually(lambda: len(relay.streams) >= len(thin), "each scan has a stream")
    fault(proxy)
    assert all(scan.result(PATIENCE) == ROWS[:2_010] for scan in scans)


@pytest.mark.parametrize("ending", ["cancel", "close"])
@pytest.mark.parametrize("waiting", [{}, {"holdAt": 1_500, "key": "absent"}], ids=["for the node", "for the reader"])
def test_a_stream_ends_with_its_scan(ending, waiting, relayed, thin):
    relay = relayed(3, "silence")
    scans = [program.send("scan", prefix="long/", **waiting) for program in thin]
    eventually(lambda: len(relay.streams) >= len(thin), "each scan has a stream")
    for program, scan in zip(thin, scans, strict=True):
        program(ending, request=scan.id)
        assert scan.exception(PATIENCE).kind == "CANCELLED", program.language
    assert all(is_over.wait(PATIENCE) for is_over in relay.streams)


def test_a_reader_that_stops_holds_little_and_then_nothing(tmp_path, thin, stack):
    """The rows have 48 MiB. The reader stops in the second page, and makes gets on the same connection meanwhile."""
    rows = [[f"large/{number:03}", MIB // 4 - 100] for number in range(192)]
    node = stack.enter_context(Cluster(tmp_path, nodes=1))
    node.load("default", [(key, "x" * size) for key, size in rows])

    def test(program):
        relay = stack.enter_context(closing(StreamRelay(node.listens[0], None, ENDS["silence"])))
        proxy = stack.enter_context(closing(Proxy(relay.address)))
        proxy.traffic = Traffic()
        connect([program], [proxy.address], oneConnection=True)
        scan = program.send("scan", prefix="large/", sizes=True, holdAt=6, key=program.language, timeoutMs=HOUR_MS)
        eventually(lambda: relay.streams and relay.streams[0].is_set(), f"{program.language} has ended its stream")
        received = sum(proxy.traffic.answered)
        print(program.language, "has received, in MiB:", received // MIB)
        assert received < 40 * MIB, program.language
        program("put", key=program.language, value="")
        assert result(scan) == rows

    each(thin, test)
