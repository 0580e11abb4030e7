"""Fills stores of etcd's API: the default one, a tenant with roles and passwords, an imported one with a lock, and a dropped one."""

import base64
import json
import threading
import urllib.error
import urllib.request

from support import DAY_S, PATIENCE_S, has_snapshot, printed, wait_until

LOGIN = {"name": "app", "password": "recorded password"}


def text(plain):
    """Bytes as etcd's JSON has them."""
    return base64.b64encode(plain.encode()).decode()


def etcd(address, method, **request):
    """Calls etcd's API."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/v3/{method}", json.dumps(request).encode(), PATIENCE_S) as response:
        return json.load(response)


EVERY_KEY = {"key": text("\0"), "range_end": text("\0")}


def fill_default(addresses):
    """Writes of every kind, through each node, so that some are passed on. -> reads, with their replies"""
    for number, address in enumerate(addresses):
        key = text(f"key/{number}")
        etcd(address, "lease/grant", ID=number + 1, TTL=86_400)
        etcd(address, "lease/keepalive", ID=number + 1)
        etcd(address, "kv/put", key=text(f"leased/{number}"), value=text("1"), lease=number + 1)
        for value in ("old", "new"):
            etcd(address, "kv/put", key=key, value=text(value), prev_kv=True)
        compare = {"key": key, "target": "VALUE", "value": text("new")}
        put = {"request_put": {"key": text("shared"), "value": text(str(number))}}
        etcd(address, "kv/txn", compare=[compare], success=[put])
        try:
            etcd(address, "kv/put", key=key, lease=99)
        except urllib.error.HTTPError:
            continue
        raise AssertionError("there is no such lease")
    etcd(addresses[0], "lease/revoke", ID=2)
    etcd(addresses[1], "kv/deleterange", key=text("key/0"))
    etcd(addresses[2], "kv/compaction", revision=3)
    reads = [("kv/range", dict(EVERY_KEY, revision=revision)) for revision in (0, 3, 8)] + [("lease/leases", {})]
    return [{"method": name, "request": asked, "reply": etcd(addresses[0], name, **asked)} for name, asked in reads]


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
    """The fields of `Tenant` in `stores.rs`."""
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


def snapshot_the_role(cluster, store):
    """Fills the log of the placement driver until a snapshot has the role."""

    def write_and_look():
        store.call("auth/role/add", name="filler")
        store.call("auth/role/grant", name="filler", perm={"key": text("x" * 200)})
        store.call("auth/role/delete", role="filler")
        return has_snapshot(cluster, 0, b"app-reader")

    wait_until("the driver has a snapshot", write_and_look)


def fill_tenant(cluster):
    """Adds named stores and their users. Returns the fields of `Stores` in `stores.rs`."""
    store = add_tenant(cluster)
    events = write_out_of_order(cluster, store)
    relay_watches(cluster)
    snapshot_the_role(cluster, store)
    return {"tenant": describe_tenant(store), "events": events}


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


def fill_import(cluster):
    """Revokes a user, drops a store and imports one. Returns the fields of `Imports` in `stores.rs`."""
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
    return {"dropped": dropped, "import": report, "copy": {"token": store.token, "kvs": store.call("kv/range", **EVERY_KEY)["kvs"]}}
