"""Runs a node in a guest through all that it stores, and records one journal of its disk and its clients.

Besides the events of the disk, the journal has ("step", text), and ("sent" | "acknowledged" | "unknown", item, value) for each
change. An item is ("row", key), ("keyspace", name), "pair", "backups" or "cluster".
"""

import contextlib
import itertools
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from commands import Refused, meridian, summary, until_done
from disk import Disk
from guest import Guest, free_port

# Small logs make snapshots and purges frequent.
SETTINGS = ["raft.snapshot_bytes=16KiB", "raft.log_keep_bytes=4KiB", "raft.log_node_bytes=64KiB", "deadline_default_ms=60s"]
KEYS = [letter + digit for letter in "bhpw" for digit in "0123"]
# Together the rounds fill more than a segment of the log. They replace snapshots of four large rows, which are freed in steps.
LARGE_PUTS_PER_ROUND = 20
LARGE_ROWS = 4
START_SECONDS = 600


class Recording:
    def __init__(self, program, kind, image, work, chance):
        self.program = program
        self.kind = kind
        self.image = image
        self.work = work
        self.chance = chance
        self.port = free_port()
        self.journal = []
        self.numbers = itertools.count(1)
        self.is_over = threading.Event()
        self.guest = None

    def record(self):
        with contextlib.closing(Disk(self.image, self.work, self.journal)) as disk:
            self.guest = Guest(self.work, [disk], self.port)
            with contextlib.closing(self.guest), ThreadPoolExecutor() as pool:
                self.guest.must(f"mount -t {self.kind} /dev/vdb /mnt")
                self.start()
                until_done(START_SECONDS, lambda: self.must_change("cluster", True, "init", "--replicas", "1"))

                writers = [pool.submit(self.write, KEYS[half::2]) for half in range(2)]
                try:
                    for number, signal in enumerate(["KILL", "TERM"]):
                        self.round(number, signal)
                finally:
                    self.is_over.set()
                for writer in writers:
                    writer.result()
        return self.journal

    def start(self):
        self.journal.append(("step", "start"))
        addresses = f"--listen 0.0.0.0:{self.port} --advertise 127.0.0.1:{self.port} --http 127.0.0.1:80 --insecure"
        settings = " ".join(f"--set {setting}" for setting in SETTINGS)
        self.guest.must(f"meridian start --data /mnt/data {addresses} {settings} >>/tmp/node.log 2>&1 & node=$!")

    def command(self, *words, stdin=b""):
        return meridian(self.program, self.port, *words, stdin=stdin)

    @contextlib.contextmanager
    def changing(self, item, value):
        """Notes that the block gives the item this value."""
        self.journal.append(("sent", item, value))
        try:
            yield
        except Refused:
            self.journal.append(("unknown", item, value))
            raise
        self.journal.append(("acknowledged", item, value))

    def must_change(self, item, value, *words):
        self.journal.append(("step", " ".join(words)))
        with self.changing(item, value):
            self.command(*words)

    def value(self, size):
        return f"{next(self.numbers):08}" + self.chance.randbytes(size // 2).hex()

    def put(self, key, size):
        value = self.value(size)
        with self.changing(("row", key), summary(value)):
            self.command("kv", "put", key, "--value-file", "-", stdin=value.encode())

    def write(self, keys):
        while not self.is_over.is_set():
            key = self.chance.choice(keys)
            began = time.monotonic()
            with contextlib.suppress(Refused):
                if self.chance.random() < 0.9:
                    self.put(key, self.chance.choice([10, 300, 3_000, 14_000]))
                else:
                    with self.changing(("row", key), None):
                        self.command("kv", "del", key)

            # Most flushes should belong to the rarer events.
            self.is_over.wait(self.chance.random() * (0.2 + min(8 * (time.monotonic() - began), 5)))

    def reshape(self, verb, key, *options):
        self.journal.append(("step", f"{verb} at {key}"))
        partition = re.search(r"\bp\d+", self.command("partition", "show", key))[0]
        self.command("partition", verb, partition, *options)

    def transact(self):
        value = self.value(0)
        self.must_change("pair", (summary(value),) * 2, "kv", "transact", "--put", f"a={value}", "--put", f"z={value}")

    def back_up(self, count):
        self.journal.append(("step", "backup"))
        with self.changing("backups", count):
            self.guest.must(f"meridian backup create /mnt/copies --keyspace default --endpoints 127.0.0.1:{self.port} --deadline 60s")

    def round(self, number, signal):
        keyspace = f"t{number}"
        self.reshape("split", "m", "--at", "m")
        self.transact()
        self.must_change(("keyspace", keyspace), True, "keyspace", "create", keyspace, "--split-at", "k")
        self.reshape("split", "e", "--at", "e")

        self.journal.append(("step", "large rows"))
        for count in range(LARGE_PUTS_PER_ROUND):
            self.put(f"large{count % LARGE_ROWS}", 1_000_000)
        self.transact()
        self.back_up(number + 1)

        self.reshape("merge", "a")
        self.must_change(("keyspace", keyspace), None, "keyspace", "drop", keyspace, "--now")
        self.reshape("merge", "a")
        self.transact()

        self.journal.append(("step", f"SIG{signal}"))
        self.guest.run(f"kill -{signal} $node; wait $node")
        self.start()
        until_done(START_SECONDS, lambda: self.put("ready", 0))
