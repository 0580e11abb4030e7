"""The table of every kind of call against every way to end it, in every kind of trouble.

A call ends on time, its outcome is true, and the node gets no request of it afterwards.
"""

import signal
import time
from concurrent.futures import wait
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from runner.clients import DEFAULT, Client
from runner.cluster import PATIENCE, eventually
from runner.fixtures import each
from runner.gate import operation_of
from runner.program import HOUR_MS, put, result, results, step
from runner.stalls import STALL, Stalls

MIB = 1 << 20
LIMIT_MS = 1000
#: The seconds that a call may take beyond its limit. A call that misses its ending lasts for as long as the trouble.
SLACK = 8
#: Longer than any pause between two attempts. In seconds.
QUIET = 2
#: More MiB than the buffers of a socket and of gRPC hold together.
BALLAST = 10

READS = {
    "get": lambda key: step("get", key),
    "getMany": lambda key: step("getMany", keys=[key + "1", key + "2"]),
    "scan": lambda key: step("scan", prefix=key),
    "count": lambda key: step("count", prefix=key),
}
WRITES = {
    "put": put,
    "conditional put": lambda key: put(key, ifAbsent=True),
    "delete": lambda key: step("delete", key),
    "increment": lambda key: step("increment", key, delta="1"),
    "touch": lambda key: step("touch", key, ttlMs=HOUR_MS),
    "deleteRange": lambda key: step("deleteRange", prefix=key),
    "atomic batch": lambda key: step("batch", steps=[put(key + "1"), put(key + "2")], atomic=True),
    "batch": lambda key: step("batch", steps=[put(key + "1"), put(key + "2")]),
    "transaction": lambda key: step("transaction", steps=[put(key)]),
    "transaction that reads": lambda key: step("transaction", steps=[step("append", key, value="a")]),
}
LOCKS = {
    "lock": lambda key: step("lock", key, name=key, ttlMs=HOUR_MS),
    "tryLock": lambda key: step("tryLock", key, name=key, ttlMs=HOUR_MS),
}
OTHERS = {
    "watch": lambda key: step("watch", name=key, prefix=key),
    "mirror": lambda key: step("mirror", name=key, prefix=key),
    "snapshot": lambda key: step("snapshot"),
    "lease": lambda key: step("lease", name=key, ttlMs=HOUR_MS),
    "createKeyspace": lambda key: step("createKeyspace", name=key, replicas=1000),
}
CALLS = READS | WRITES | LOCKS | OTHERS
#: The calls that take a limit of their own in each language.
LIMITED = [*READS, *WRITES, "lock"]
OPERATIONS_THAT_READ = {"get", "batch_get", "scan", "count", "Get", "Scan", "ScanStream"}


def calls_for(ending, program):
    if ending == "deadline":
        return LIMITED
    if ending != "default deadline":
        return list(CALLS)
    # docs/use/clients.md lists the calls that have no default deadline, or a longer one.
    unlimited = ["lock", *(["watch", "mirror", "createKeyspace"] if program.has_router else [])]
    return [call for call in CALLS if call not in unlimited]


@dataclass
class Cell:
    """One call, which gets one ending."""

    client: Client
    call: str
    ending: str

    def __post_init__(self):
        self.key = f"{self.client.name}{self.call}-{self.ending}-".replace(" ", "-").replace("/", "-").lower()
        self.seconds = None

    def begin(self, lease=None, limit_ms=LIMIT_MS):
        timeout_ms = {"deadline": limit_ms, "default deadline": DEFAULT}.get(self.ending, HOUR_MS)
        fields = {"lease": lease} if self.call in LOCKS and lease else {}
        began = time.monotonic()
        self.request = self.client.send(**CALLS[self.call](self.key), **fields, timeoutMs=timeout_ms)
        self.request.add_done_callback(lambda _: setattr(self, "seconds", time.monotonic() - began))

    def operations(self, requests):
        # Searching the ballast for each cell would take seconds.
        small = (request for request in requests if len(request.encoded) < MIB)
        found = {operation_of(request) for request in small if request.count(self.key)}
        # A lock leaves its queue, and deletes a row that it may have written.
        return found - {"get", "delete"} if self.call in LOCKS else found

    def outcome(self):
        """None if the client reports none."""
        # A future that is dropped or cancelled has no result. Python's `close` drops the futures of its calls.
        if self.client.program.has_router and self.ending in ("cancellation", "close"):
            return None
        if (self.client.language, self.call, self.ending) == ("java", "batch", "cancellation"):
            return None
        error = self.request.done() and self.request.exception()
        return error.outcome if error and self.call in WRITES else None

    def __str__(self):
        return f"{self.client.language}, {self.call}, {self.ending}"


class Table:
    """The cells of all programs for some endings."""

    def __init__(self, stack, node, programs, endings, *, lazy=False):
        self.gate = node.gate
        self.faults = []
        self.cells = []
        self._leases = {}

        def add(program, ending):
            default_ms = LIMIT_MS if ending == "default deadline" else PATIENCE * 1000
            client = Client(stack, program, node.addresses, default_ms=default_ms, lazy=lazy)
            self._leases[client] = client.lease() if program.has_router and not lazy else None
            self.cells += [Cell(client, call, ending) for call in calls_for(ending, program)]

        each(programs, lambda program: [add(program, ending) for ending in endings])
        stack.callback(self.gate.open)

    def keep(self, calls):
        self.cells = [cell for cell in self.cells if cell.call in calls]

    def clients(self, *endings):
        return {cell.client for cell in self.cells if not endings or cell.ending in endings}

    def probe(self):
        """Each client fails a read. By then it has noticed a closed connection, and begun its earlier calls."""
        probes = [client.send("get", key="probe", timeoutMs=LIMIT_MS // 2) for client in self.clients()]
        wait(probes, SLACK)

    def begin(self, **limit):
        for cell in self.cells:
            cell.begin(self._leases[cell.client], **limit)

    def run(self, pause_max):
        """Begins the calls, ends them after their limit, and judges how long they have taken."""
        with Stalls() as stalls:
            self.begin()
            time.sleep(LIMIT_MS / 1000)
            self._end()
            requests = [cell.request for cell in self.cells]
            wait(requests, SLACK)
            wait(requests, stalls.count * STALL)
        for cell in self.cells:
            self.check(cell, cell.request.done(), "has not ended")
            self.check(cell, not cell.request.done() or cell.request.exception(), "has succeeded")
            self.check(cell, not pause_max or (cell.seconds or 0) <= pause_max, f"has taken {cell.seconds} s")
        slowest = max(self.cells, key=lambda cell: cell.seconds or 0)
        print(f"the slowest call has taken {slowest.seconds} s: {slowest}")

    def _end(self):
        for cell in self.cells:
            # A Rust client is closed when the last of its clones and calls is dropped.
            if cell.ending == "cancellation" or (cell.ending, cell.client.language) == ("close", "rust"):
                cell.client.cancel(cell.request)
        for client in self.clients("close"):
            client.close()

    def recover(self):
        """Ends the trouble. Returns the requests that arrive until the clients are back and have had time to retry."""
        before = len(self.gate.arrived)
        self.gate.open()

        def wait_until_back(client):
            eventually(lambda: not client.error("put", key=client.name, value=""), f"{client.language} is back")

        each(self.clients() - self.clients("close"), wait_until_back)
        time.sleep(QUIET)
        return self.gate.arrived[before:]

    def check(self, cell, is_right, fault):
        if not is_right:
            self.faults.append(f"{cell}: {fault}")

    def check_silence(self, requests, cells=None):
        for cell in cells or self.cells:
            operations = cell.operations(requests)
            self.check(cell, not operations, f"has sent {operations} after its end")

    def check_outcomes(self, *, is_unsent=False):
        for cell in self.cells:
            if (outcome := cell.outcome()) is not None:
                has_arrived = cell.operations(self.gate.arrived) - OPERATIONS_THAT_READ
                allowed = ["not applied"] if is_unsent else ["unknown"] if has_arrived else ["unknown", "not applied"]
                self.check(cell, outcome in allowed, f"reports '{outcome}' instead of {allowed}")

    def judge(self):
        self.gate.arrived.clear()
        if self.faults:
            pytest.fail("\n".join(sorted(self.faults)))


ENDINGS = ["deadline", "default deadline", "cancellation", "close"]


@pytest.fixture
def pause_max(pytestconfig):
    return pytestconfig.getoption("pause_max")


def only(programs, *languages):
    return [one for one in programs if one.language in languages] or pytest.skip(f"only for {', '.join(languages)}")


def refuse(gate):
    gate.refuse()


def freeze(gate):
    gate.hold_requests()
    gate.disconnect()


@pytest.mark.parametrize("trouble", [refuse, freeze])
def test_without_a_connection(trouble, node, own, stack, pause_max):
    table = Table(stack, node, own, ENDINGS)
    trouble(node.gate)
    table.probe()
    table.run(pause_max)
    table.check_silence(table.recover())
    table.check_outcomes(is_unsent=True)
    table.judge()


@pytest.mark.parametrize("trouble", [refuse, freeze])
def test_before_the_first_connection(trouble, node, own, stack, pause_max):
    """Only Python makes calls that early. In the other languages, the call that connects must end."""
    with ExitStack() as exits:
        exits.callback(node.gate.open)
        trouble(node.gate)
        late = [one.send("connect", client="late", addresses=node.addresses, timeoutMs=LIMIT_MS) for one in own]
        cancelled = [one.send("connect", client="cancelled", addresses=node.addresses) for one in own]
        assert not wait(late, SLACK + LIMIT_MS / 1000).not_done
        for program, request in zip(own, cancelled, strict=True):
            program("cancel", request=request.id)
        assert not wait(cancelled, SLACK).not_done
        assert all(request.exception() for request in late + cancelled)
        if lazy := [one for one in own if one.language == "python"]:
            table = Table(stack, node, lazy, ENDINGS, lazy=True)
            # A lock needs a lease, which needs a connection.
            table.keep(CALLS.keys() - LOCKS.keys())
            table.run(pause_max)
            table.check_silence(table.recover())
            table.check_outcomes(is_unsent=True)
            table.judge()


@pytest.mark.parametrize("lost", ["request", "answer"])
def test_after_a_lost_message(lost, node, own, stack, pause_max):
    table = Table(stack, node, own, ENDINGS)
    node.gate.lose_requests() if lost == "request" else node.gate.hold_answers()
    table.run(pause_max)
    node.gate.disconnect()
    table.check_silence(table.recover())
    table.check_outcomes()
    table.judge()


def test_behind_other_requests(node, own, stack, pause_max):
    """A request may have left before the ballast. But if it arrives after all of that, it has waited in the client."""
    table = Table(stack, node, own, ["deadline", "cancellation"])
    node.gate.hold_requests()
    ballast = [
        client.send("put", key=f"{client.name}ballast", value="x", repeat=MIB, ifPresent=True)
        for client in table.clients()
        for _ in range(BALLAST)
    ]
    table.probe()
    table.run(pause_max)
    table.recover()
    results(ballast)
    arrived = list(node.gate.arrived)
    for client in table.clients():
        places = [at for at, request in enumerate(arrived) if request.count(f"{client.name}ballast")]
        cells = [cell for cell in table.cells if cell.client is client]
        table.check_silence(arrived[places[BALLAST - 1] :], cells)
    table.check_outcomes()
    table.judge()


def test_in_a_paused_program(node, own, stack):
    """The program wakes with a node that is back, and with timers that are overdue."""
    limit_ms = 3 * LIMIT_MS
    table = Table(stack, node, own, ["deadline"])
    node.gate.refuse()
    table.probe()
    table.begin(limit_ms=limit_ms)
    table.probe()
    try:
        for program in own:
            program.process.send_signal(signal.SIGSTOP)
        time.sleep(limit_ms / 1000)
        node.gate.open()
    finally:
        for program in own:
            program.process.send_signal(signal.SIGCONT)
    table.recover()
    assert not wait([cell.request for cell in table.cells], PATIENCE).not_done
    table.check_silence(node.gate.arrived)
    table.check_outcomes(is_unsent=True)
    table.judge()


def test_in_a_busy_program(node, own, stack):
    """The node is healthy, so a call may leave in time. In Go and Rust, callers run no work of the client."""
    busy = only(own, "typescript", "java", "python")
    table = Table(stack, node, busy, ["deadline", "cancellation"])
    table.keep(WRITES)
    margin = 3

    def run(program):
        cells = [cell for cell in table.cells if cell.client.program is program]
        with program.together():
            occupied = cells[0].client.send("occupy", busyMs=LIMIT_MS + 2000 * margin)
            for cell in cells:
                cell.begin()
                if cell.ending == "cancellation":
                    cell.client.cancel(cell.request)
        # Java begins the calls when it has become busy. The others answer when they are free again.
        if program.language == "java":
            result(occupied)
        time.sleep(LIMIT_MS / 1000 + margin)
        in_time = len(node.gate.arrived)
        assert not wait([cell.request for cell in cells], PATIENCE).not_done
        time.sleep(margin + 1)
        return node.gate.arrived[in_time:], cells

    with Stalls() as stalls:
        late = each(busy, run)
    if stalls.count * STALL < margin / 2:
        for requests, cells in late:
            table.check_silence(requests, cells)
    table.judge()


def test_an_outage_ends_all_writes_of_a_large_batch(node, own, stack):
    """Go, TypeScript and Java send 1,000 writes at a time. A timeout for each thousand would take twelve."""
    limit_ms = 2 * LIMIT_MS
    clients = each(own, lambda program: Client(stack, program, node.addresses, default_ms=limit_ms))
    stack.callback(node.gate.open)
    node.gate.refuse()
    steps = [put(f"large/{number}") for number in range(12_000)]
    with Stalls() as stalls:
        batches = [client.send("batch", steps=steps, timeoutMs=DEFAULT) for client in clients]
        wait(batches, 2 * SLACK + limit_ms / 1000)
        wait(batches, stalls.count * STALL)
    ended = [client.language for client, batch in zip(clients, batches, strict=True) if batch.done()]
    assert ended == [client.language for client in clients]
    assert all(batch.exception() for batch in batches)


def test_a_large_batch_that_makes_progress_outlasts_the_default_timeout(node, own, stack):
    """Each of the six thousands takes a round trip of one second."""
    thin = only(own, "go", "typescript", "java")
    stack.enter_context(node.gate.slowed(delay=0.5))

    def test(program):
        client = Client(stack, program, node.addresses, default_ms=5000)
        steps = [step("delete", f"{client.name}{number}") for number in range(6000)]
        client("batch", steps=steps, timeoutMs=DEFAULT)

    each(thin, test)
