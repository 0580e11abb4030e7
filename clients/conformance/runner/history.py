"""Workloads whose histories the checkers of `meridian drill` judge."""

import itertools
import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from runner.cluster import eventually, meridian
from runner.program import Failure, step

#: A call that takes longer has failed. A client that waits for a frozen node needs half a minute.
TIMEOUT_MS = 20_000
#: One key for each partition of a keyspace that is split at SPLITS.
KEYS, SPLITS = ("a", "n", "x"), "h,t"


class History:
    """The operations of all languages on one keyspace, in the format kvhist/1."""

    def __init__(self, workload, keyspace):
        self.workload, self.keyspace = workload, keyspace
        self.values = (f"v{number}" for number in itertools.count())
        self.lock, self._events = threading.Lock(), []

    def record(self, process, kind, fields):
        with self.lock:
            self._events.append({"index": len(self._events), "time": time.monotonic_ns(), **fields})
            self._events[-1] |= {"process": process, "type": kind}

    def unique(self):
        with self.lock:
            return next(self.values)

    def judge(self, folder):
        file = folder / f"{self.workload}.jsonl"
        file.write_text("".join(json.dumps(event) + "\n" for event in self._events))
        meridian("check", "--workload", self.workload, file)


# A workload returns an event, the request for it, and a function that makes the value of the event from the result.


def register(history, _, draw):
    key, value, level = draw.choice(KEYS), history.unique(), draw.choice(["linearizable", "lease", None])
    if level:
        return {"f": "read", "key": key, "read": {"mode": level}}, step("get", key, level=level), lambda r: r["value"]
    return {"f": "write", "key": key, "value": value}, step("put", key, value=value), lambda _: value


def levels(history, session, draw):
    key, value, own = draw.choice(KEYS), history.unique(), {"session": session}
    mode, fields = draw.choice(
        [
            ({"mode": "session"}, own),
            ({"mode": "bounded", "bound_ms": 200}, {"level": "bounded", "stalenessMs": 200}),
            ({"mode": "eventual"}, {"level": "eventual"}),
            (None, own),
        ]
    )
    event = {"key": key, **(own if fields is own else {})}
    if mode:
        return event | {"f": "read", "read": mode}, step("get", key, **fields), lambda r: r["value"]
    return event | {"f": "write", "value": value}, step("put", key, value=value, **fields), lambda _: value


def counter(_history, _session, draw):
    key = draw.choice(KEYS)
    return {"f": "incr", "key": key, "value": 1}, step("increment", key, delta="1"), lambda r: int(r["number"])


def transactions(history, _, draw):
    value = history.unique()
    # Lists stay short, because the keys change with time.
    read, appended = (f"{key}{int(value[1:]) // 50}-{draw.randrange(3)}" for key in draw.sample(KEYS, 2))
    request = {"op": "transaction", "steps": [step("get", read), step("append", appended, value=value)]}

    def parts(seen):
        return [["r", read, seen], ["append", appended, value]]

    return {"f": "txn", "value": parts(None)}, request, lambda runs: parts((runs[-1][0] or "").split())


class Load:
    """Each program runs each workload until the end of a block. No call may fail."""

    def __init__(self, cluster, programs):
        workloads = [register, levels, counter, transactions]
        histories = [History(one.__name__, cluster.keyspace("--split-at", SPLITS)) for one in workloads]
        self._folder, self._histories, self._is_over = cluster.folder, histories, threading.Event()
        self._callers = list(itertools.product(programs, zip(workloads, histories, strict=True)))
        self._done = [0] * len(self._callers)
        #: The longest call of each language, in seconds.
        self.longest = {program.language: 0.0 for program in programs}

    def __enter__(self):
        self._threads = ThreadPoolExecutor(len(self._callers))
        self._running = [self._threads.submit(self._call, process) for process in range(len(self._callers))]
        return self

    def __exit__(self, *_):
        self._is_over.set()
        self._threads.shutdown()
        for running in self._running:
            running.result()
        for history in self._histories:
            history.judge(self._folder)

    def progress(self, calls=5):
        """Waits until each caller has made some further calls."""
        goals = [done + calls for done in self._done]

        def is_reached():
            for running in self._running:
                if running.done():
                    running.result()
            return all(done >= goal for done, goal in zip(self._done, goals, strict=True))

        eventually(is_reached, "all callers have got on")

    def _call(self, process):
        program, (workload, history) = self._callers[process]
        session = f"session-{process}"
        draw = random.Random(process)
        program("session", name=session, token="")
        while not self._is_over.wait(0.02):
            event, request, value_of = workload(history, session, draw)
            history.record(process, "invoke", event)
            began = time.monotonic()
            try:
                answer = program(keyspace=history.keyspace, timeoutMs=TIMEOUT_MS, **request)
            except Failure as failure:
                # An election can take longer than the router waits for a replica that is fresh enough.
                if program.has_router and failure.kind == "TOO_STALE" and workload is levels:
                    history.record(process, "fail", event)
                    continue
                raise AssertionError(
                    f"a call has failed after {time.monotonic() - began:.1f} s: {request}"
                ) from failure
            history.record(process, "ok", event | {"value": value_of(answer)})
            self.longest[program.language] = max(self.longest[program.language], time.monotonic() - began)
            self._done[process] += 1
