"""Fills keyspaces that have a history, quotas, zones of leaders, batches, counters, folders or expired rows."""

import json
import time

from support import DAY_S, PATIENCE_S, ZONES, has_snapshot, wait_until

TARGET = "s3://recorded/cluster"
# The placement driver sweeps every ten seconds.
SWEEP_S = 12
FOLDER_KEYS = ["a/1", "a/2", "b", "c/d/1", "c/d/2", "c/e", "c/f/1", "c/f/2", "c/g"]
# More than the 512 rows that one entry of upkeep may remove.
EXPIRING_ROWS = 700


def fill_history_and_quotas(cluster):
    """Adds a history, quotas and a dropped keyspace. Returns commands that read the history, and the dropped rows."""
    for name in ("past", "limited", "dropped"):
        cluster.ok(0, f"keyspace create {name} --partitions 1")
    cluster.ok(1, "keyspace alter past --history 24h")
    cluster.ok(0, "kv scan --keyspace past --snapshot")
    commands = []
    # The large values make the partition write a snapshot, so that a part of the history is only there.
    large = [f"put large {number:0800}" for number in range(25)]
    for write in ["put a 1", "put b 1", "put a 2", "del b", *large, "del large", "put a 3", "put a 4"]:
        written = json.loads(cluster.ok(0, f"kv {write} --keyspace past -o json"))
        if write.startswith("put") and write not in large:
            commands.append(f"kv scan --keyspace past --at {written['version']} -o plain")
    for name in ("limited", "dropped"):
        for key in "abc":
            cluster.ok(0, f"kv put {key} {name} --keyspace {name}")
    cluster.ok(1, "keyspace quota limited --bytes 1MiB --rows 2 --requests-per-s 5000")
    cluster.ok(2, "user add loud --read limited")
    cluster.ok(2, "user quota loud --requests-per-s 7")
    rows = [json.loads(line) for line in cluster.ok(0, "kv scan --keyspace dropped -o json").splitlines()]
    cluster.ok(1, "keyspace drop dropped")
    cluster.unlisted += len(cluster.nodes)
    return commands, rows


def change_replicas(cluster):
    for name, before, after in (("grown", 1, 3), ("shrunk", 3, 1)):
        cluster.ok(0, f"keyspace create {name} --partitions 1 --replicas {before}")
        cluster.ok(0, f"kv put a {name} --keyspace {name}")
        cluster.healthy()
        cluster.ok(1, f"keyspace alter {name} --replicas {after}")
    cluster.healthy()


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


def begin_restore(admin, messages, keyspace, is_usable):
    """Reports a restore that never ends."""
    begins = {"target": TARGET, "backup": "20260101T000000.000Z", "keyspace": keyspace, "is_usable": is_usable}
    admin.ReportRestore(messages.ReportRestoreRequest(keyspace=keyspace, begins=begins), PATIENCE_S)


def report_zones_and_backups(cluster, admin, messages):
    """Sets zones of leaders, and reports a backup and a restore. Returns the fields of `Reports` in `keyspaces.rs`."""
    cluster.ok(0, "keyspace create led --partitions 1 --leaders-in c")
    cluster.ok(1, "keyspace alter led --leaders-in b,a")
    # `backup create` would report a path of this machine.
    backup = {"target": TARGET, "every_ms": DAY_S * 1_000, "newest_whole_unix_ms": int(time.time() * 1_000), "has_all_keyspaces": True}
    admin.ReportBackup(messages.ReportBackupRequest(**backup), PATIENCE_S)
    begin_restore(admin, messages, "led", is_usable=True)
    return {"zones": ZONES, "backup_unix_ms": backup["newest_whole_unix_ms"]}


def end_a_quota(cluster):
    """Leaves a quota without its keyspace, and waits until a sweep has found it."""
    cluster.ok(0, "keyspace create monthly --partitions 1")
    cluster.ok(0, "keyspace quota monthly --rows 7")
    cluster.ok(0, "keyspace drop monthly --now")
    time.sleep(SWEEP_S)


def fill_folders(cluster, client):
    """Adds keys with delimiters, a sweep and a check. Returns the fields of `Folders` in `keyspaces.rs`."""
    cluster.ok(0, "keyspace create folders --split-at c/d/2")
    for key in FOLDER_KEYS:
        client.put("folders", key.encode(), b"1")
    end_a_quota(cluster)
    cluster.ok(0, "cluster verify")

    page = client.ask(scan={"keyspace": "folders", "prefix": b"c/", "delimiter": b"/", "page_rows": 1}).scan
    assert [row.key for row in page.rows] == [b"c/d/1"], page
    return {"page_token": list(page.next_page_token)}


def expire_rows(cluster, client):
    """Writes rows that expire together, and one that stays."""
    cluster.ok(0, "keyspace create expired --partitions 1")
    client.put("expired", b"lasting", b"1")
    items = [{"put": {"key": b"%04d" % number, "value": b"1", "ttl_ms": 1_000}} for number in range(EXPIRING_ROWS)]
    client.write(write={"keyspace": "expired", "items": items, "atomic": True})
    wait_until("the rows have expired", lambda: int(cluster.ok(0, "kv count --keyspace expired -o plain")) == 1)


def begin_snapshot_scan(cluster, client):
    """Reads the first page of a snapshot, and then changes the other rows. Returns the token of the next page."""
    cluster.ok(0, "keyspace create paged --split-at m")
    for key in (b"a", b"b", b"z"):
        client.put("paged", key, b"before")
    page = client.ask(scan={"keyspace": "paged", "page_rows": 1, "options": {"snapshot": True}}).scan
    assert [row.key for row in page.rows] == [b"a"] and page.next_page_token[0] == 2, page

    client.put("paged", b"b", b"after")
    client.write(delete={"keyspace": "paged", "key": b"z"})
    return list(page.next_page_token)
