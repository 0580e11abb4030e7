"""Transactions over several partitions: contended ones, and some that are still open when the nodes are killed."""

import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from support import wait_until
from taps import STEP

CONTENDERS = 8
BUSY_KEY = b"busy-anchor"
# In a log entry, the kind of a step follows the key of its row. Step 5 prepares and commits at the anchor.
COMMITS_LAST = BUSY_KEY + b"\5"


def contend(cluster, client, messages):
    """Writes one row from many transactions, until its partition has committed last. Returns the last ones with their answers."""
    cluster.ok(0, "keyspace create contended --split-at m")
    cluster.healthy()
    answers = []

    def transact(number):
        opened = client.ask(open_session={}).open_session
        session = {"client_id": opened.client_id, "opened": opened.opened, "sequence": 1}
        writes = [{"keyspace": "contended", "item": {"increment": {"key": key, "delta": 1}}} for key in (BUSY_KEY, b"z%d" % number)]
        batch = {"transaction": {"writes": writes, "session": session}}
        reply = client.ask(write=batch)
        assert reply.WhichOneof("result") == "batch", reply
        return messages.Request(write=batch), reply

    def write_and_look():
        with ThreadPoolExecutor(CONTENDERS) as pool:
            answers[:] = pool.map(transact, range(CONTENDERS))
        return any(COMMITS_LAST in file.read_bytes() for file in cluster.dir.glob("node1/log/*.segment"))

    wait_until("the anchor commits last", write_and_look)
    return answers


def leave_transactions_open(cluster, client, taps):
    """Stops three transactions half-way, by losing their frames, and then kills all nodes. Each writes two rows of
    `accounts`, whose value is its name."""
    leaders = [partition["leader"] for partition in cluster.partitions("accounts")]
    assert len(set(leaders)) > 1, "one node leads all partitions of `accounts`: try again"
    other = next(at for at, leader in enumerate(leaders) if leader != leaders[0])
    participant = cluster.partitions("accounts")[other]["partition"]
    letters = ["a", "aho"[other]]

    def transact(name):
        puts = [word for letter in letters for word in ("--put", f"{letter}-{name}={name}")]
        words = [cluster.binary, "kv", "transact", *puts, "--keyspace", "accounts", "--endpoints", cluster.address(0)]
        return subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def is_stored(files, value, first=0):
        folders = [cluster.dir / f"node{index + 1}" for index in range(first, len(cluster.nodes))]
        return all(any(value in file.read_bytes() for file in folder.glob(files)) for folder in folders)

    assert transact("finished").wait() == 0
    time.sleep(2)
    # Only `Prepare` has the values. So the client is told, and the participant never learns the outcome.
    taps.loses = lambda kind, is_reply, body: kind == STEP and not is_reply and b"-acknowledged" not in body
    assert transact("acknowledged").wait() == 0
    for letter in letters:
        for number in range(25):
            client.put("accounts", letter.encode(), b"%0800d" % number)
        client.write(delete={"keyspace": "accounts", "key": letter.encode()})
    # The first node may write no snapshots.
    wait_until("a snapshot has the locks", lambda: is_stored(f"snapshots/{participant}-*.snapshot", b"-acknowledged", first=1))
    # The coordinator gets no votes. It waits three seconds for them.
    taps.loses = lambda kind, is_reply, body: kind == STEP and (is_reply or b"-prepared" not in body)
    began, running = time.time(), [transact("prepared"), transact("half")]
    keys = [f"{letters[0]}-half", *(f"{letter}-prepared" for letter in letters)]
    wait_until("the logs have the parts", lambda: all(is_stored("log/*.segment", key.encode()) for key in keys))
    time.sleep(0.3)
    cluster.end(dict.fromkeys(range(len(cluster.nodes)), signal.SIGKILL))
    assert time.time() - began < 2.8, "the coordinator may have given up: try again on a quieter machine"
    for command in running:
        command.kill()
    taps.loses = taps.loses_nothing
