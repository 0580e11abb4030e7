"""The steps of `record.py` for what the fourth release has added: named etcd stores with roles and passwords, batches under
a session, changes of the number of replicas, partial backups, and the frames of feature level 4.
"""

import json
import signal
import subprocess
import tempfile
import time
import urllib.request

import taps
from third import EVERY_KEY, PATIENCE_S, text, wait_until

# Kinds of frames.
CLIENT_REQUESTS = 26
BEAT = 28
NEWS = 29
LARGE_CLUSTER_NODES = 18
LARGE_CLUSTER_FIRST_PORT = 27201
# Read-only commands on the recorded data.
COMMANDS = """
kv scan --keyspace batches -o json
kv scan --keyspace grown -o json
kv scan --keyspace shrunk -o json
keyspace show _etcd.t1 -o json
""".strip().splitlines()
# Commands that follow the tour of the third release.
TOUR = """
keyspace create _etcd.t1 -o json
user add 1st --etcd-store t1 -o json
user set cook --etcd-store t1 -o json
etcd advance --revision 700 --store t1 -o json
etcd list -o json
keyspace alter two --replicas 1 -o json
keyspace quota two --bytes 512Mi -o json
kv put later 1 --ttl 1h30m --keyspace two -o json
kv dump - --format jsonl --parallel 2 --keyspace two
backup create saved --keyspace two,numbers --parallel 2 -o json
backup create saved --keep 6M
backup restore saved --keyspace two --as part --from m --to zz --parallel 2 -o json
backup prune saved --keep 30d -o json
keyspace drop part -o json
keyspace drop part --dropped -o json
""".strip().splitlines()
LOGIN = {"name": "app", "password": "recorded password"}


class Store:
    """etcd's API at one node. The user of the token chooses the store."""

    def __init__(self, address, token):
        self.address = address
        self.token = token

    def open(self, method, request, patience_s=PATIENCE_S):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.addheaders = [("Authorization", self.token)]
        return opener.open(f"http://{self.address}/v3/{method}", json.dumps(request).encode(), patience_s)

    def call(self, method, **request):
        with self.open(method, request) as response:
            return json.load(response)

    def put_all(self, *keys):
        """Puts keys in one transaction, and returns its revision."""
        puts = [{"request_put": {"key": text(key), "value": text("1")}} for key in keys]
        return self.call("kv/txn", success=puts)["header"]["revision"]

    def events(self, revision):
        """The events of one revision."""
        with self.open("watch", {"create_request": dict(EVERY_KEY, start_revision=revision)}) as response:
            events = next(filter(None, (json.loads(line)["result"].get("events") for line in response)))
        return [event for event in events if event["kv"]["mod_revision"] == revision]


def has_snapshot(cluster, partition, content):
    """Whether the second node has a snapshot of the partition with these bytes."""
    return any(content in file.read_bytes() for file in cluster.dir.glob(f"node2/snapshots/{partition}-*.snapshot"))


def add_tenant(cluster):
    """Makes the store `t1`, its administrator `1st`, and the user `app` with a password and a role."""
    cluster.ok(0, "keyspace create _etcd.t1")
    token = cluster.ok(1, "user add 1st --etcd-store t1 --admin *").strip()
    store = Store(cluster.etcd_addresses()[1], token)
    store.call("auth/role/add", name="app-reader")
    permission = {"permType": "READ", "key": text("app/"), "range_end": text("app0")}
    store.call("auth/role/grant", name="app-reader", perm=permission)
    store.call("auth/user/add", **LOGIN)
    store.call("auth/user/grant", user="app", role="app-reader")
    store.put_all("app/1", "other")
    return store


def describe_tenant(store):
    """The fields of `Tenant` in `fourth.rs`."""
    return {
        "admin_token": store.token,
        "login": LOGIN,
        "login_token": store.call("auth/authenticate", **LOGIN)["token"],
        "permissions": store.call("auth/role/get", role="app-reader")["perm"],
        "kvs": store.call("kv/range", **EVERY_KEY)["kvs"],
    }


def write_out_of_order(cluster, store):
    """Writes keys out of their order, before and after a snapshot. Returns the events by revision."""
    first = store.put_all("c", "a", "b")
    for number in range(25):
        store.call("kv/put", key=text("large"), value=text(f"{number:0800}"))
    store.call("kv/deleterange", key=text("large"))
    partition = cluster.partitions("_etcd.t1")[0]["partition"]
    wait_until("the store has a snapshot", lambda: has_snapshot(cluster, partition, b"large"))
    second = store.put_all("y", "z", "x")
    return {revision: store.events(revision) for revision in (first, second)}


def relay_watches(cluster):
    """Uses a store with one replica through every node, so that two nodes pass calls and watches on."""
    cluster.ok(0, "keyspace create _etcd.lone --replicas 1")
    token = cluster.ok(0, "user add lone --etcd-store lone").strip()
    cluster.healthy()
    for address in cluster.etcd_addresses():
        store = Store(address, token)
        assert store.events(store.put_all("relayed"))
    cluster.ok(0, "etcd list")


def change_replicas(cluster):
    for name, before, after in (("grown", 1, 3), ("shrunk", 3, 1)):
        cluster.ok(0, f"keyspace create {name} --partitions 1 --replicas {before}")
        cluster.ok(0, f"kv put a {name} --keyspace {name}")
        cluster.healthy()
        cluster.ok(1, f"keyspace alter {name} --replicas {after}")
    cluster.healthy()


def snapshot_the_driver(cluster, store):
    """Fills the log of the placement driver until a snapshot has the role."""

    def write_and_look():
        store.call("auth/role/add", name="filler")
        store.call("auth/role/grant", name="filler", perm={"key": text("x" * 200)})
        store.call("auth/role/delete", role="filler")
        return has_snapshot(cluster, 0, b"app-reader")

    wait_until("the driver has a snapshot", write_and_look)


def fill(cluster):
    """Adds stores, users and keyspaces. Returns the fields of `Stores` in `fourth.rs`."""
    store = add_tenant(cluster)
    events = write_out_of_order(cluster, store)
    relay_watches(cluster)
    snapshot_the_driver(cluster, store)
    change_replicas(cluster)
    return {"tenant": describe_tenant(store), "events": events}


def write_batches(cluster, client, messages):
    """Writes a batch that is not atomic before a snapshot, and one after it. Returns them with their answers."""
    cluster.ok(0, "keyspace create batches --split-at m")
    cluster.healthy()
    client.put("batches", b"bad", b"not a number")
    opened = client.ask(open_session={}).open_session

    def write(sequence):
        items = [{"increment": {"key": key, "delta": 1}} for key in (b"a", b"bad", b"c", b"z")]
        session = {"client_id": opened.client_id, "opened": opened.opened, "sequence": sequence}
        batch = {"keyspace": "batches", "items": items, "session": session}
        reply = client.ask(write=batch)
        assert len(reply.batch.items) == len(items), reply
        return messages.Request(write=batch), reply

    first = write(1)
    for number in range(25):
        client.put("batches", b"large", b"%0800d" % number)
    client.put("batches", b"large", b"small again")
    partition = cluster.partitions("batches")[0]["partition"]
    wait_until("a snapshot has format 6", lambda: has_snapshot(cluster, partition, b"MERIDIAN-KV\x06"))
    return [first, write(2)]


def send_bundles(client, messages):
    """Sends many reads at once, until the node has passed some on in one frame."""

    def read_and_look():
        for keyspace in ("names", "events", "batches"):
            gets = [messages.GetRequest(keyspace=keyspace, key=key) for key in (b"a", b"harry", b"z") * 8]
            for call in [client.stub.Get.future(get) for get in gets]:
                call.result(PATIENCE_S)
        return (CLIENT_REQUESTS, True) in taps.heard_frames()

    wait_until("requests were bundled", read_and_look)


def backups(cluster, to):
    """Makes the target `stores` with a tenant and a quota, and the target `partial` while a partition is down."""
    try:
        cluster.form()
        store = add_tenant(cluster)
        cluster.ok(0, "keyspace quota _etcd.t1 --bytes 5MiB")
        cluster.ok(0, f"backup create {to / 'stores'} --users")
        expected = {"tenant": describe_tenant(store), "partial": partial_backup(cluster, to / "partial")}
        (to / "fourth.json").write_text(json.dumps(expected, indent=1) + "\n")
    finally:
        cluster.end({index: signal.SIGKILL for index, node in enumerate(cluster.nodes) if node})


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


def add_frames_of_a_large_cluster(binary, file):
    """Appends the kinds of frames that only a cluster of more than 17 nodes sends."""
    ports = range(LARGE_CLUSTER_FIRST_PORT, LARGE_CLUSTER_FIRST_PORT + LARGE_CLUSTER_NODES)
    first = f"127.0.0.1:{ports[0]}"
    dial = ",".join(f"127.0.0.1:{port}={taps.Tap(port).address}" for port in ports[:3])
    wanted = {(BEAT, False), (NEWS, False), (NEWS, True)}
    nodes = []
    with tempfile.TemporaryDirectory() as folder:
        try:
            for port in ports:
                words = f"start --data {port} --listen 127.0.0.1:{port} --http 127.0.0.1:0 --dial {dial}"
                words += f" --name host-{port}" + (f" --join {first}" if nodes else "")
                nodes.append(subprocess.Popen([binary, *words.split(" ")], cwd=folder, stderr=subprocess.DEVNULL))
            init = [binary, "init", "--endpoints", first]
            wait_until("the cluster is formed", lambda: subprocess.run(init, check=False).returncode == 0)
            wait_until("nodes ask for news", lambda: wanted <= taps.heard_frames().keys())
            nodes[-1].kill()
            time.sleep(5)  # Long enough for news of the silent node.
        finally:
            for node in nodes:
                node.kill()
                node.wait()
    heard = taps.heard_frames()
    with file.open("ab") as frames:
        frames.write(taps.sample({key: heard[key] for key in wanted}))
