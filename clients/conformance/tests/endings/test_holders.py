"""A lock has one holder, and a lock that nobody holds becomes free. Each cell has a client and a gate of its own."""

import time
from concurrent.futures import wait
from contextlib import ExitStack, closing

import pytest

from runner.clients import DEFAULT, Client
from runner.cluster import PATIENCE, eventually
from runner.fixtures import each
from runner.gate import Gate, operation_of
from runner.program import HOUR_MS, result
from runner.stalls import STALL, Stalls

LIMIT_MS = 4000
TTL_MS = 4000
#: In seconds, each way. A new connection and one request then take over a second.
FAR = 0.4


@pytest.fixture(scope="module", autouse=True)
def hidden(node):
    """The advertised address refuses clients, so that none finds a way around its gate."""
    node.gate.refuse()


class Holder:
    """A client that takes one lock.

    In Rust and Python, the lock has a lease of the program, which lives on. Elsewhere it has its own, with a short TTL.
    """

    def __init__(self, stack, node, program, delay=0, **default):
        self.node = node
        self.gate = stack.enter_context(closing(Gate(node.listens[0])))
        if delay:
            stack.enter_context(self.gate.slowed(delay=delay))
        self.client = Client(stack, program, [self.gate.address], **default)
        self.key = f"{self.client.name}lock"
        self.lock = {"name": self.key, "key": self.key, "ttlMs": TTL_MS}

    def share_a_lease(self):
        if self.client.program.has_router:
            self.lock["lease"] = self.client.lease()
            self.client("put", key=f"{self.client.name}leased", value="", lease=self.lock["lease"])

    def take(self, **fields):
        eventually(lambda: not self.client.error("lock", **self.lock | fields), "the lock is taken")

    def write_without_answer(self, op, **fields):
        """Returns a request that has written the row. The gate holds back its answer, and all later traffic."""
        self.gate.hold_all_after(lambda request: request.count(self.key) and operation_of(request) == "put")
        requests = []

        def has_written():
            # On a busy machine, a call can end before its write.
            if not self.gate.is_holding() and (not requests or requests[-1].done()):
                requests.append(self.client.send(op, **self.lock, **fields))
            return self.gate.is_holding()

        eventually(has_written, "the row of the lock is written")
        return requests[-1]

    def check_free_after_outage(self):
        """The outage outlasts a write and the deletion that follows it."""
        time.sleep(2 * LIMIT_MS / 1000 + 1)
        self.gate.disconnect()
        self.gate.open()
        eventually(lambda: not self.node.row(self.key), "the lock is free")
        if "lease" in self.lock:
            assert self.client("leaseValid", name=self.lock["lease"])
            assert self.node.row(f"{self.client.name}leased")


def run_cells(programs, test, *variants):
    """Runs a test for each program and each variant at the same time, and reports all that fail."""

    def run(cell):
        program, variant = cell
        try:
            with ExitStack() as stack:
                test(stack, program, *variant)
        except Exception as error:
            return f"{program.language}, {', '.join(map(str, variant))}: {error!r}"
        return None

    faults = each([(program, variant) for program in programs for variant in variants], run)
    assert not any(faults), "\n".join(filter(None, faults))


def test_a_lock_that_nobody_holds_becomes_free(node, own):
    def fail_to_release(holder):
        holder.take(timeoutMs=LIMIT_MS)
        holder.gate.lose_requests()
        with Stalls() as stalls:
            began = time.monotonic()
            assert holder.client.error("unlock", name=holder.key, timeoutMs=DEFAULT), "the release has succeeded"
            seconds = time.monotonic() - began
        # The deletion of the row and the revocation of its lease share one timeout.
        assert seconds < 1.9 * LIMIT_MS / 1000 + stalls.count * STALL, f"the release has taken {seconds} s"

    def lose_the_answer(holder, op, ending):
        request = holder.write_without_answer(op, timeoutMs=LIMIT_MS if ending == "deadline" else HOUR_MS)
        if ending == "cancellation":
            holder.client.cancel(request)
        assert request.exception(PATIENCE), "the call has succeeded"

    def test(stack, program, op, ending):
        holder = Holder(stack, node, program, default_ms=LIMIT_MS)
        holder.share_a_lease()
        fail_to_release(holder) if op == "unlock" else lose_the_answer(holder, op, ending)
        holder.check_free_after_outage()

    lost = [(op, ending) for op in ("lock", "tryLock") for ending in ("deadline", "cancellation")]
    run_cells(own, test, ("unlock", "deadline"), *lost)


def test_a_program_that_ends_after_a_cancellation_leaves_no_lock(node, own):
    """The tests of Rust and Python end a runtime or a process instead, because their `close` stops no release."""

    def release(holder):
        holder.take(ttlMs=HOUR_MS)
        return holder.client.leave(name=holder.key)

    def revoke(holder, disconnects=False):
        lease = holder.client.lease()
        holder.client("put", key=holder.key, value="", lease=lease)
        if disconnects:
            holder.gate.disconnect()
            time.sleep(0.2)  # for the client to notice
        return holder.client.leave(name=lease)

    def give_up(holder, op):
        holder.lock["ttlMs"] = HOUR_MS
        request = holder.write_without_answer(op, timeoutMs=HOUR_MS)
        left = holder.client.leave(request=request.id)
        assert request.exception(PATIENCE), "the call has succeeded"
        holder.gate.open()
        return left

    endings = {"unlock": release, "revoke": revoke, "disconnected": lambda holder: revoke(holder, disconnects=True)}

    def test(stack, program, op, delay=0):
        holder = Holder(stack, node, program, delay)
        with Stalls() as stalls:
            result(endings.get(op, lambda holder: give_up(holder, op))(holder))
            # A client waits for half a second, which a stall of the machine can use up.
            eventually(lambda: stalls.count or not node.row(holder.key), "the row is gone")

    thin = [program for program in own if not program.has_router]
    if not thin:
        pytest.skip("only for Go, TypeScript and Java")
    run_cells(thin, test, ("unlock",), ("revoke",), ("unlock", FAR), ("revoke", FAR))
    run_cells([program for program in thin if program.language == "typescript"], test, ("disconnected",))

    # Java's program has blocking calls, which return only when their clean-up has begun.
    if cancellable := [program for program in thin if program.language != "java"]:
        run_cells(cancellable, test, ("lock",), ("tryLock",))


def test_a_late_answer_gives_no_second_holder(node, own):
    def test(stack, program, op):
        holder = Holder(stack, node, program)
        request = holder.write_without_answer(op)
        # No renewal arrives, so the lease is over after this time.
        time.sleep(TTL_MS / 1000)
        eventually(lambda: node.put(holder.key, "rival", condition={"absent": True}).applied, "a rival has the lock")
        holder.gate.open()
        wait([request], PATIENCE if op == "tryLock" else 3)
        if request.done():
            assert request.exception() or request.result() is False, "the call has returned the rival's lock"
            return
        rival = node.row(holder.key).version
        node.delete(holder.key)
        # A wait ends with the program's lease. If the lock has its own, it takes another.
        if not (request.exception(PATIENCE) and program.has_router):
            result(request)
            assert int(holder.client("held", name=holder.key)["version"]) > rival, "the call has returned an old lock"

    run_cells(own, test, ("lock",), ("tryLock",))


def test_a_holder_can_wait_for_the_loss(node, own):
    def test(stack, program, loss):
        holder = Holder(stack, node, program)
        holder.take(ttlMs=TTL_MS if loss == "outage" else HOUR_MS)
        lost = holder.client.send("lost", name=holder.key)
        if loss == "outage":
            holder.gate.refuse()
        else:
            # The holder reads its row each second.
            assert not wait([lost], 2).done, "the wait has ended without a loss"
            node.delete(holder.key) if loss == "deleted" else node.put(holder.key, "rival")
        result(lost)
        assert not holder.client("held", name=holder.key)["held"]
        holder.gate.open()
        assert holder.client("release", name=holder.key) is False

    run_cells(own, test, ("deleted",), ("overwritten",), ("outage",))


def test_a_release_tells_of_a_loss_without_an_error(node, own):
    def test(stack, program, op, state):
        holder = Holder(stack, node, program)
        holder.take(ttlMs=HOUR_MS)
        if state == "lost":
            node.put(holder.key, "rival")
        assert holder.client(op, name=holder.key) is (state == "held" if op == "release" else None)
        row = node.row(holder.key)
        assert (row and row.value) == (b"rival" if state == "lost" else None)
        # Rust's release consumes the guard.
        if program.language != "rust":
            assert holder.client("release", name=holder.key) is False

    run_cells(own, test, *[(op, state) for op in ("release", "unlock") for state in ("held", "lost")])
