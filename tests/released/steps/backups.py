"""Makes backups: full, incremental and followed; plain and encrypted; with stores and zones; whole and partial."""

import json
import shutil
import signal
import subprocess
import time

from keyspaces import begin_restore
from stores import EVERY_KEY, add_tenant, describe_tenant, etcd, text
from support import PATIENCE_S, run, wait_until

BACKUP_KEY = "0123456789abcdef" * 4
# The keyspaces in the backups.
BACKED_UP = {"names": "--split-at m", "ids": "--keys integer --max 1000", "events": "--layout hashed --partitions 2"}


class Source:
    """A node of which backups are made, into two targets below a folder. One of them is encrypted."""

    def __init__(self, binary, address, etcd_address, folder):
        self.start = [binary, "--endpoints", address]
        self.etcd_address, self.folder = etcd_address, folder
        self.targets = ["plain", "encrypted --key key"]
        self.points = []

    def ok(self, words):
        command = [*self.start, *words.split(" ")]
        return subprocess.run(command, cwd=self.folder, stdout=subprocess.PIPE, text=True, check=True).stdout

    def write(self, number):
        """Changes, adds and deletes rows. -> the last version"""
        etcd(self.etcd_address, "kv/put", key=text("changed"), value=text(str(number)))
        etcd(self.etcd_address, "kv/put", key=text(f"added/{number}"), value=text("1"))
        etcd(self.etcd_address, "kv/deleterange", key=text(f"added/{number - 2}"))
        for name in BACKED_UP:
            self.ok(f"kv put {100 + number} added --keyspace {name}")
            self.ok(f"kv del {98 + number} --keyspace {name}")
            self.ok(f"kv put 7 changed-{number} --keyspace {name}")
        return json.loads(self.ok(f"kv transact --put a={number} --put z=ä{number} --keyspace names -o json"))["version"]

    def keep_point(self, restores):
        rows = {name: self.ok(f"kv scan --keyspace {name} -o plain") for name in BACKED_UP}
        self.points += [{"restore": restore, "rows": rows} for restore in restores]

    def create(self):
        made = {target: json.loads(self.ok(f"backup create {target} --users -o json")) for target in self.targets}
        self.keep_point(f"{target} --id {backup['id']}" for target, backup in made.items())

    def follow(self):
        """Follows two rounds of writes."""
        commands = [[*self.start, *f"backup follow {target} --every 1s -o json".split(" ")] for target in self.targets]
        followers = [subprocess.Popen(words, cwd=self.folder, stdout=subprocess.PIPE) for words in commands]
        try:
            for follower in followers:
                print(follower.stdout.readline())
            for number in (4, 5):
                version = self.write(number)
                self.keep_point(f"{target} --at {version}" for target in self.targets)
            time.sleep(4)
        finally:
            for follower in followers:
                follower.terminate()
                print(follower.communicate(timeout=PATIENCE_S)[0])


def of_moments(binary, address, etcd_address, to):
    """Makes a full and an incremental backup of a new node, and follows its changes. `expected.json` has the rows of
    each moment, as the node has shown them."""
    shutil.rmtree(to, ignore_errors=True)
    to.mkdir()
    (to / "key").write_text(BACKUP_KEY + "\n")
    source = Source(binary, address, etcd_address, to)
    source.ok("init --replicas 1")
    for name, options in BACKED_UP.items():
        source.ok(f"keyspace create {name} {options}")
    source.ok("keyspace create ending")
    source.ok("kv put row 1 --ttl 87600h --keyspace ending")
    token = source.ok("user add shop --read names").strip()
    source.write(1)
    source.write(2)
    source.create()
    source.write(3)
    source.create()
    source.follow()
    expected = {
        "points": source.points,
        "token": token,
        "ending": json.loads(source.ok("kv get row --keyspace ending -o json")),
        "etcd": etcd(etcd_address, "kv/range", **EVERY_KEY)["kvs"],
    }
    (to / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


def of_stores(cluster, to):
    """Makes the target `stores` with a tenant and a quota, and the target `partial` while a partition is down."""
    try:
        cluster.form()
        store = add_tenant(cluster)
        cluster.ok(0, "keyspace quota _etcd.t1 --bytes 5MiB")
        cluster.ok(0, f"backup create {to / 'stores'} --users")
        expected = {"tenant": describe_tenant(store), "partial": partial_backup(cluster, to / "partial")}
        (to / "stores.json").write_text(json.dumps(expected, indent=1) + "\n")
    finally:
        cluster.kill()


def partial_backup(cluster, target):
    """Makes a partial backup, and follows one change. Returns the fields of `Partial` in `backups.rs`."""
    cluster.ok(0, "keyspace create thirds --replicas 1 --split-at g,n")
    for key in "aho":
        cluster.ok(0, f"kv put {key} saved --keyspace thirds")
    cluster.healthy()
    nodes = {key: partition["leader"] for key, partition in zip("aho", cluster.partitions("thirds"), strict=True)}
    lost = max(nodes.values())
    keys = [key for key, node in nodes.items() if node != lost]
    cluster.end({lost - 1: signal.SIGKILL})
    made = cluster.run(0, f"backup create {target} --keyspace thirds -o json")
    assert made["code"] == 8, made

    def changes():
        return b"".join(file.read_bytes() for file in target.glob("changes/*.changes"))

    words = f"backup follow {target} --keyspace thirds --every 1s -o json --endpoints {cluster.address(0)}"
    with subprocess.Popen([cluster.binary, *words.split(" ")]) as follower:
        try:
            wait_until("changes are followed", changes)
            cluster.ok(0, f"kv put {keys[0]} followed --keyspace thirds")
            wait_until("the change is copied", lambda: b"followed" in changes())
        finally:
            follower.terminate()
    verified = json.loads(cluster.run(0, f"backup verify {target} -o json")["stdout"])
    ranges = [{name: one[name] for name in ("keyspace", "from", "to")} for one in verified["lost"]]
    saved = dict.fromkeys(keys, "saved")
    return {"id": verified["id"], "lost": ranges, "saved": saved, "followed": saved | {keys[0]: "followed"}}


def of_zones(binary, address, admin, messages, to):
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
