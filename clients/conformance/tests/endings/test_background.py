"""The work of a client goes on whatever callers and other clusters do, and ends with the client."""

import socket
import time
from concurrent.futures import wait

from runner.clients import Client
from runner.cluster import PATIENCE, eventually
from runner.fixtures import each
from runner.gate import GatedNode
from runner.program import HOUR_MS, put, result, results, step
from runner.stalls import STALL, Stalls

TTL_MS = 5000
BUSY_MS = 10_000
#: Far more than a process needs to end. The system gives up a dial after more than two minutes. In seconds.
EXIT_MAX = 30


def test_leases_and_mirrors_go_on_beside_busy_callers(node, own, stack):
    def run(program):
        client = Client(stack, program, node.addresses)
        key = f"{client.name}lock"
        prefix = f"{client.name}mirrored/"
        busy = client.send("keepBusy", key=key, prefix=prefix, ttlMs=TTL_MS, busyMs=BUSY_MS)
        eventually(lambda: node.row(key) or busy.done(), f"{program.language} has the lock")
        time.sleep(BUSY_MS / 1000 / 4)
        node.put(prefix, "new")
        return result(busy) == {"held": True, "rows": [[prefix, "new"]]}

    with Stalls() as stalls:
        faulty = [one.language for one, is_right in zip(own, each(own, run), strict=True) if not is_right]
    # A lease rightly ends if the machine stands still for a large part of its TTL.
    assert not faulty or stalls.count * STALL >= TTL_MS / 1000 / 3, faulty


def test_an_outage_delays_no_client_of_another_cluster(node, own, stack, tmp_path):
    """The calls at the lost cluster outlast the test, and are more than any client has threads."""
    lost = stack.enter_context(GatedNode(tmp_path))
    pairs = each(own, lambda one: (Client(stack, one, lost.addresses), Client(stack, one, node.addresses)))
    lost.gate.lose_requests()
    reading = step("transaction", steps=[step("append", "a", value="")], pooled=True)

    def ends(pair):
        stuck, healthy = pair
        waiting = [stuck.send(**call, timeoutMs=HOUR_MS) for _ in range(80) for call in (reading, put("a"))]
        # By the end of this read, the program has begun the other calls.
        assert stuck.error("get", key="a", timeoutMs=1000)
        late = stuck.send(**reading, timeoutMs=1000)
        key = healthy.name
        calls = [reading | {"steps": [put(key)]}, step("get", key), step("tryLock", f"{key}lock", ttlMs=TTL_MS)]
        others = [healthy.send(**call, name=key, timeoutMs=HOUR_MS) for call in calls]
        if wait([late, *others], PATIENCE / 3).not_done:
            return False
        results(others)
        for request in waiting:
            stuck.cancel(request)
        return bool(late.exception())

    assert not [one.language for one, has_ended in zip(own, each(pairs, ends), strict=True) if not has_ended]


def test_a_process_ends_after_close_although_a_dial_is_pending(node, start, stack):
    # Linux drops the SYNs for a socket whose queue is full, as a dead machine does.
    dead = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
    stack.enter_context(socket.create_connection(dead.getsockname()))
    address = f"127.0.0.1:{dead.getsockname()[1]}"

    def seconds_to_end(program):
        assert program.fails("connect", client="failed", addresses=[address], timeoutMs=1000)
        # Go, TypeScript and Java begin at a random address.
        for _ in range(4):
            program("connect", addresses=[address, *node.addresses])
        program("mirror", name="mirror", prefix="none")
        program("watch", name="watch", prefix="none")
        program("lock", name="lock", key=f"{program.language}/left", ttlMs=HOUR_MS)
        began = time.monotonic()
        program.process.stdin.close()
        while program.process.poll() is None and time.monotonic() < began + EXIT_MAX:
            time.sleep(0.05)
        seconds = time.monotonic() - began
        print(f"{program.language} has ended after {seconds:.2f} s")
        if program.process.poll() is None:
            program.kill()
        return program.language, seconds

    assert not [language for language, seconds in each(start(stack), seconds_to_end) if seconds >= EXIT_MAX]
