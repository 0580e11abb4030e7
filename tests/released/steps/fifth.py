"""The steps of `record.py` for what the fifth release has added: zones of leaders, increments with a TTL, reports of backups and
restores, imports and locks of etcd's API, common names, revoked names, and the revisions of dropped stores. It also lists the metrics.
"""

import json
import re
import signal
import subprocess
import threading
import time
import urllib.request

import taps
from fourth import Store, has_snapshot
from third import EVERY_KEY, PATIENCE_S, text, wait_until

# Kinds of frames.
RAFT_APPEND = 2
ETCD_CALLS = 27
# The zone of each node. A new node is in the second one.
ZONES = ["a", "b", "c"]
DAY_S = 86_400
TARGET = "s3://recorded/cluster"
# Read-only commands on the recorded data.
COMMANDS = """
kv scan --keyspace counters -o json
keyspace show led -o json
user list -o json
etcd list -o json
""".strip().splitlines()
# Commands that follow the tour of the fourth release.
TOUR = """
keyspace create led --leaders-in b -o json
keyspace create astray --leaders-in nowhere -o json
keyspace alter led --leaders-anywhere -o json
keyspace alter led --leaders-in b -o json
keyspace accept-loss led -o json
kv get a --cluster-id 00000000-0000-0000-0000-000000000000 -o json
user add api --etcd-store t1 --common-name system:api -o json
user set api --no-common-names -o json
backup create scheduled --keyspace led --schedule 6h -o json
backup schedule scheduled --every 1d -o json
cluster status -o json
backup schedule scheduled --off -o json
backup restore scheduled --as copy-{} -o json
""".strip().splitlines()


def printed(cluster, words):
    return [json.loads(line) for line in cluster.ok(0, f"{words} -o json").splitlines()]


def import_a_store(cluster):
    """Copies the default store to `_etcd.copy`. Returns the new store, and what the command has printed."""
    (report,) = printed(cluster, f"etcd import http://{cluster.etcd_addresses()[0]} --store copy --idle 0s")
    token = cluster.ok(0, "user add copier --etcd-store copy --common-name system:copier").strip()
    cluster.healthy()
    return Store(cluster.etcd_addresses()[0], token), report


def queue_for_a_lock(cluster, store):
    """Locks through every node, so that some pass the calls on. In the end, lease 11 holds the lock, and lease 12 waits."""
    lock = {"name": text("lock")}
    for lease in (11, 12):
        store.call("lease/grant", ID=lease, TTL=DAY_S)
    for address in cluster.etcd_addresses():
        through = Store(address, store.token)
        through.call("lock/unlock", key=through.call("lock/lock", lease=11, **lock)["key"])
    store.call("lock/lock", lease=11, **lock)

    def wait():
        try:
            store.open("lock/lock", dict(lock, lease=12), patience_s=DAY_S)
        except OSError:
            return  # The nodes were killed.

    threading.Thread(target=wait, daemon=True).start()
    wait_until("the waiter has a key", lambda: store.call("kv/range", key=text("lock/c")).get("kvs"))


def drop_a_store(cluster):
    """Returns the last revision of the store `_etcd.gone`, which the user of the token has."""
    cluster.ok(0, "keyspace create _etcd.gone")
    token = cluster.ok(0, "user add goner --etcd-store gone").strip()
    cluster.healthy()
    store = Store(cluster.etcd_addresses()[0], token)
    revision = max(int(store.put_all(key)) for key in "abc")
    cluster.ok(0, "keyspace drop _etcd.gone --now")
    return {"token": token, "revision": revision}


def begin_restore(admin, messages, keyspace, is_usable):
    """Reports a restore that never ends."""
    begins = {"target": TARGET, "backup": "20260101T000000.000Z", "keyspace": keyspace, "is_usable": is_usable}
    admin.ReportRestore(messages.ReportRestoreRequest(keyspace=keyspace, begins=begins), PATIENCE_S)


def fill(cluster, admin, messages):
    """Adds keyspaces, stores and users. Returns the fields of `Facts` in `fifth.rs`."""
    cluster.ok(0, "keyspace create led --partitions 1 --leaders-in c")
    cluster.ok(1, "keyspace alter led --leaders-in b,a")
    # `backup create` would report a path of this machine.
    backup = {"target": TARGET, "every_ms": DAY_S * 1_000, "newest_whole_unix_ms": int(time.time() * 1_000), "has_all_keyspaces": True}
    admin.ReportBackup(messages.ReportBackupRequest(**backup), PATIENCE_S)
    begin_restore(admin, messages, "led", is_usable=True)
    cluster.ok(0, "user add former --etcd-store t1")
    cluster.ok(0, "user revoke former")
    dropped = drop_a_store(cluster)
    store, report = import_a_store(cluster)
    queue_for_a_lock(cluster, store)

    def write_and_look():
        for zones in ("a,b,c", "b,a"):
            cluster.ok(0, f"keyspace alter led --leaders-in {zones}")
        cluster.ok(0, f"user set copier --write _etcd.copy --read led/{'x' * 200}")
        return has_snapshot(cluster, 0, b"system:copier")

    wait_until("the driver has a snapshot", write_and_look)
    partition = cluster.partitions("_etcd.copy")[0]["partition"]
    for number in range(25):
        store.call("kv/put", key=text("large"), value=text(f"{number:0800}"))
    store.call("kv/deleterange", key=text("large"))
    wait_until("the store has a snapshot", lambda: has_snapshot(cluster, partition, b"lock/c"))
    return {
        "zones": ZONES,
        "backup_unix_ms": backup["newest_whole_unix_ms"],
        "dropped": dropped,
        "import": report,
        "copy": {"token": store.token, "kvs": store.call("kv/range", **EVERY_KEY)["kvs"]},
    }


def increment_with_ttl(cluster, client, messages):
    """Returns two increments of one session with their answers. Only the first one sets the TTL."""
    cluster.ok(0, "keyspace create counters --partitions 1")
    cluster.healthy()
    opened = client.ask(open_session={}).open_session
    answers = []
    for sequence in (1, 2):
        session = {"client_id": opened.client_id, "opened": opened.opened, "sequence": sequence}
        increment = {"keyspace": "counters", "key": b"counter", "delta": 1, "ttl_ms": sequence * DAY_S * 1_000, "session": session}
        reply = client.ask(increment=increment)
        assert reply.WhichOneof("result") == "write", reply
        answers.append((messages.Request(increment=increment), reply))
    return answers


def first_frame(is_wanted):
    """Returns a frame that is wanted by its kind, whether it is an answer, and its body. `None` if none was heard."""
    for heard in map(bytes, taps.Tap.all):
        if not heard.startswith(taps.GREETING):
            continue
        for kind, is_reply, start, end in taps.pieces(heard, 0):
            if is_wanted(kind, is_reply, heard[start + taps.HEAD.size : end]):
                return heard[start:end]
    return None


def is_conflict_with_positions(kind, is_reply, body):
    return kind == RAFT_APPEND and is_reply and body.startswith(b"\0\4")


def is_call_of_lock(kind, is_reply, body):
    """The list begins with two bytes, and the fifth byte of a call is its method, 35."""
    return kind == ETCD_CALLS and not is_reply and body[6:7] == b"\x23"


def add_rare_frames(cluster, file):
    """Appends frames that a sample can miss. For a conflict, a follower misses writes and a change of its leader."""
    try:
        cluster.form()
        cluster.end({2: signal.SIGTERM})
        for number in range(30):
            cluster.ok(0, f"kv put a {number}")
        leader = cluster.partitions("default")[0]["leader"] - 1
        cluster.end({leader: signal.SIGTERM})
        cluster.start(leader)
        wait_until("a leader is elected", lambda: cluster.run(0, "kv put a again")["code"] == 0)
        cluster.start(2)
        wait_until("the follower reports a conflict", lambda: first_frame(is_conflict_with_positions))
    finally:
        cluster.end({index: signal.SIGKILL for index, node in enumerate(cluster.nodes) if node})
    with file.open("ab") as frames:
        frames.write(first_frame(is_conflict_with_positions) + first_frame(is_call_of_lock))


def run(binary, address, words, folder):
    """Returns the exit code of a command."""
    return subprocess.run([binary, "--endpoints", address, *words.split(" ")], cwd=folder, check=False).returncode


def backups(binary, address, admin, messages, to):
    """Makes the target `zoned` with a zone of leaders and a common name, and the target `absent` during a restore."""
    steps = [
        "init --replicas 1",
        "keyspace create led --leaders-in b",
        "kv put a saved --keyspace led",
        "user add api --common-name system:api",
        "backup create zoned --users",
    ]
    for words in steps:
        assert run(binary, address, words, to) == 0, words
    begin_restore(admin, messages, "unborn", is_usable=False)
    assert run(binary, address, "backup create absent", to) == 8
    assert any('"is_absent": true' in file.read_text() for file in to.glob("absent/*/manifest.json"))


def metrics(binary, address, http_address, source):
    """Returns a line for each metric in the source of the release. Those that every node shows have their type and labels."""
    for words in ("init --replicas 1", "kv put a 1", "kv get a", "kv scan"):
        assert run(binary, address, words, None) == 0, words
    time.sleep(10)  # Long enough for all gauges.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{http_address}/metrics", timeout=PATIENCE_S) as response:
        page = response.read().decode()
    lines = {name: [name] for name in re.findall(r'"(meridian_\w+)"', source)}
    for name, kind in re.findall(r"^# TYPE (\w+) (\w+)$", page, re.MULTILINE):
        series = re.findall(rf"^{name}(?:_count)?\{{(.*)\}}", page, re.MULTILINE)
        lines[name] = [name, kind, *sorted(set(re.findall(r'(\w+)="', " ".join(series))))]
    return "".join(" ".join(words) + "\n" for _, words in sorted(lines.items()))
