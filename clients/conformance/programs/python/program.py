"""The Python program of the conformance suite. clients/conformance/README.md describes its operations."""

import asyncio
import json
import struct
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path

from meridian_kv import AsyncClient, Client, MeridianError, Session, keys, to_json
from meridian_kv.testing import Cluster

#: The clients by their names, and the addresses of each.
clients = {}
addresses = {}
#: Sessions, watches, mirrors, leases and locks by their names, and the tasks of requests by their ids.
held = {}


def raw(text):
    return None if text is None else text.encode("latin-1")


def text(value):
    return None if value is None else value.decode("latin-1")


def value_of(row):
    return row and text(row.value)


def pairs(rows):
    return [[text(row.key), text(row.value)] for row in rows]


def seconds(r, name):
    return r[name] / 1000 if r.get(name) else None


def written(result):
    return {"applied": result.applied, "version": str(result.version), "number": str(result.number or 0)}


def expiry_of(r):
    return {"ttl": seconds(r, "ttlMs"), "lease": held.get(r.get("lease"))}


def expires(found):
    return str(round(found[1].at.timestamp() * 1000) if found and found[1].at else 0)


def condition(r):
    version = int(r["ifVersion"]) if "ifVersion" in r else None
    return {"if_present": r.get("ifPresent", False), "if_version": version, "if_value": raw(r.get("ifValue"))}


def parts(r):
    return {"keys_only": r.get("keysOnly", False)}


def bounds(r):
    return {
        "start": raw(r.get("from", r.get("after"))),
        "end": raw(r.get("to", r.get("through"))),
        "include_start": "after" not in r,
        "include_end": "through" in r,
    }


def listing(r):
    order = {"reverse": r.get("reverse", False), "limit": r.get("limit")}
    return {**bounds(r), **order, **parts(r), "offset": r.get("offset", 0), "delimiter": raw(r.get("delimiter"))}


def read(r):
    return {
        "consistency": None if r.get("level") == "bounded" else r.get("level"),
        "max_staleness": r["stalenessMs"] / 1000 if "stalenessMs" in r else None,
        "at": int(r["at"]) if "at" in r else None,
        "or_degrade": r.get("weaker", False),
    }


def read_many(r):
    return {**read(r), "snapshot": r.get("snapshot", False), "separate_moments": r.get("separateMoments", False)}


async def batch(rows, r):
    writes = rows.batch()
    for s in r["steps"]:
        match s["op"]:
            case "put":
                writes.put(raw(s["key"]), raw(s["value"]), if_absent=s.get("ifAbsent", False), **expiry_of(s))
            case "delete":
                writes.delete(raw(s["key"]))
            case "increment":
                writes.increment(raw(s["key"]), int(s["delta"]), ttl=seconds(s, "ttlMs"))
    items = (await writes.write(atomic=r.get("atomic", False), deadline=seconds(r, "timeoutMs"))).items
    return [item.applied for item in items]


async def step(t, rows, s, seen):
    """Adds what the step reads to `seen`."""
    match s["op"]:
        case "get":
            seen.append(value_of(await t.get(rows, s["key"])))
        case "gets":
            found = [await t.get(rows, f"{s['prefix']}{number}") for number in range(s["size"])]
            seen.append(sum(int(row.value) for row in found if row))
        case "spoil":
            await t.get(rows, s["key"])  # its bytes cannot be changed
        case "append":
            t.put(rows, s["key"], f"{value_of(await t.get(rows, s['key'])) or ''} {s['value']}".strip())
        case "scan":
            found = await t.scan_prefix(rows, s["prefix"], reverse=s.get("reverse", False), limit=s.get("limit"))
            seen.append(pairs(found))
        case "getMany":
            seen.append([value_of(row) for row in await t.get_many(rows, s["keys"])])
        case "expires":
            seen.append(expires(await t.get_with_expiry(rows, s["key"])))
        case "increment":
            t.increment(rows, s["key"], int(s["delta"]))
        case "incrementFor":
            t.increment(rows, s["key"], int(s["delta"]), ttl=seconds(s, "ttlMs"))
        case "put":
            t.put(rows, s["key"], s["value"], **expiry_of(s))
        case "delete":
            t.delete(rows, s["key"])
        case "deleteRange":
            t.delete_prefix(rows, s["prefix"])
        case "require":
            t.require_lock(held[s["name"]])
        case "requireAbsent":
            t.require(rows, s["key"], if_absent=True)
        case "interfere":
            await batch(rows, s)


async def transaction(client, rows, r):
    runs = []

    async def body(t):
        runs.append(seen := [])
        for s in r["steps"]:
            if s["op"] != "interfere" or len(runs) == 1 or s.get("always"):
                with suppress(MeridianError) if s.get("caught") else nullcontext():
                    await step(t, clients[s["owner"]].keyspace(r["keyspace"]) if "owner" in s else rows, s, seen)

    await client.transaction(body, deadline=seconds(r, "timeoutMs"))
    return runs


async def count_text(rows, role, key):
    return await (rows.count_prefix(key) if role == "prefix" else rows.count(key, key, include_end=True))


async def page(rows, r):
    found, token = [], bytes.fromhex(r["token"])
    while True:
        options = {**listing(r), **read_many(r)}
        scan = rows.scan_prefix(raw(r["prefix"]), page_rows=r["size"] - len(found), page_token=token, **options)
        part = await scan.page()
        found, token = found + part.rows, part.next
        if not token or len(found) == r["size"]:
            return {"rows": pairs(found), "token": token.hex()}


async def connect(r):
    limits = {"deadline": seconds(r, "timeoutMs"), "connect_deadline": seconds(r, "timeoutMs")}
    ca = {"ca_file": r.get("caFile"), "ca_pem": r.get("caPem"), "tls_name": r.get("tlsName")}
    file = r.get("tokenFile")
    token = {"token_callback": Path(file).read_text} if r.get("tokenCallback") else {"token_file": file}
    client = AsyncClient(r["addresses"], cluster_id=r.get("clusterId"), **ca, **token, **limits)
    clients[r.get("client")] = client
    addresses[r.get("client")] = r["addresses"]
    if not r.get("lazy"):
        await client.connect()


async def occupy(r):
    """Blocks the event loop, after the requests that have arrived with this one have begun."""
    await asyncio.sleep(0)
    time.sleep(seconds(r, "busyMs"))


def keep_busy(r):
    """Uses the blocking client, whose callers run its background work."""
    with Client(addresses[r.get("client")], deadline=seconds(r, "timeoutMs")) as client:
        rows = client.keyspace(r["keyspace"])
        mirror = client.mirror(rows.watch_prefix(r["prefix"]))
        with client.lease(seconds(r, "ttlMs")) as lease, rows.lock(r["key"], lease) as lock:
            end = time.monotonic() + seconds(r, "busyMs")
            while time.monotonic() < end:
                mirror.wait_for(0)
                time.sleep(0.005)
            return {"held": lock.is_held, "rows": pairs(mirror.rows())}


async def create_keyspace(client, r):
    layout = "hashed" if r.get("hashed") else "ordered"
    counts = {"replicas": r.get("replicas", 0), "partitions": r.get("partitions", 0)}
    split_at = map(raw, r.get("splitAt", []))
    return (await client.admin.create_keyspace(r["name"], layout=layout, split_at=split_at, **counts)).created


def key_of(first, integer, bits, last):
    [number] = struct.unpack("d", struct.pack("Q", int(bits)))
    with suppress(ValueError):
        return keys.key(first, keys.Int(int(integer)), keys.Float(number), last)


def parts_of(key):
    with suppress(ValueError):
        first, integer, number, last = keys.parts(key, str, keys.Int, keys.Float, str)
        return [first, str(integer), str(struct.unpack("Q", struct.pack("d", number))[0]), last]


def use_test_cluster(r):
    match r["name"]:
        case "new":
            held[Cluster] = Cluster()
        case "kill":
            held[Cluster].kill(r["node"])
        case "start":
            held[Cluster].start(r["node"])
        case "split":
            held[Cluster].split("default", r["key"])
        case "stop":
            held[Cluster].stop()
    return held[Cluster].addresses


async def run(r):
    match r["op"]:
        case "key":
            return key_of(*r["parts"])
        case "endOf":
            return keys.end_of(r["parts"][0], keys.Int(int(r["parts"][1])))
        case "parts":
            return parts_of(raw(r["key"]))
        case "testCluster":
            return await asyncio.to_thread(use_test_cluster, r)
        case "connect":
            return await connect(r)
        case "close":
            return await clients.pop(r.get("client")).close()
        case "cancel":
            if task := held.get(r["request"]):
                task.cancel()
            return None
        case "occupy":
            return await occupy(r)
        case "keepBusy":
            return await asyncio.to_thread(keep_busy, r)
    return await run_call(clients[r.get("client")], r)


async def run_call(client, r):
    rows, key, prefix = client.keyspace(r["keyspace"]), raw(r.get("key")), raw(r.get("prefix"))
    call = {"deadline": seconds(r, "timeoutMs"), "session": held.get(r.get("session"))}
    expiry = expiry_of(r)
    match r["op"]:
        case "get":
            row, info = await rows.get_with_info(key, **read(r), **call)
            return {"value": value_of(row), "version": str(row.version if row else 0), "level": info.consistency}
        case "getMany":
            return [value_of(row) for row in await rows.get_many(map(raw, r["keys"]), **read_many(r), **call)]
        case "put":
            value, if_absent = raw(r["value"]) * r.get("repeat", 1), r.get("ifAbsent", False)
            flags = {"if_absent": if_absent, "return_previous": r.get("returnPrevious", False)}
            return written(await rows.put(key, value, **flags, **condition(r), **expiry, **call))
        case "putJson":
            await rows.put(key, to_json(r["json"]), **call)
            return None
        case "getJson":
            row = await rows.get(key, **call)
            return row and row.json()
        case "expires":
            return expires(await rows.get_with_expiry(key, **call))
        case "delete":
            return written(await rows.delete(key, **condition(r), **call))
        case "increment":
            return written(await rows.increment(key, int(r["delta"]), ttl=expiry["ttl"], **call))
        case "touch":
            return written(await rows.touch(key, **expiry, **call))
        case "batch":
            return await batch(rows, r)
        case "transaction":
            return await transaction(client, rows, r)
        case "integers":
            numbers = client.integer_keyspace(r["keyspace"])
            for number in r["numbers"]:
                await numbers.put(int(number), "")
            return [str(row.key) for row in await numbers.scan(1).all()]
        case "scan":
            scan = rows.scan_prefix(prefix, **listing(r), **read_many(r), **call)
            found = await scan.all()
            return [[text(row.key), len(row.value)] for row in found] if r.get("sizes") else pairs(found)
        case "page":
            return await page(rows, r)
        case "count":
            return await rows.count_prefix(prefix, **bounds(r), **read_many(r), **call)
        case "countText":
            return await count_text(rows, r["name"], r["parts"][0])
        case "deleteRange":
            return await rows.delete_prefix(prefix, **call)
        case "deleteInEach":
            return await rows.delete_prefix(prefix, each_partition=True, **call)
        case "createKeyspace":
            return await create_keyspace(client, r)
        case "keyspaces":
            return [keyspace.name for keyspace in await client.admin.keyspaces()]
        case "clusterId":
            return await client.cluster_id()
        case "snapshot":
            return str(await client.snapshot(r["keyspace"]))
    return await run_named(client, rows, r, r.get("name"))


async def lease_of(client, r):
    return held[r["lease"]] if "lease" in r else await client.lease(seconds(r, "ttlMs"))


async def run_named(client, rows, r, name):
    """Runs the operations that make or use something with a name."""
    token = bytes.fromhex(r.get("token", "")) or None
    match r["op"]:
        case "session":
            held[name] = Session(token)
        case "sessionToken":
            return held[name].token.hex()
        case "watch":
            flags = {flag: r.get(flag, False) for flag in ("ordered", "unordered", "previous")}
            held[name] = rows.watch_prefix(raw(r["prefix"]), token=token, **flags, **parts(r))
            await held[name].begin()
        case "next":
            return {"events": pairs(await held[name].next_group()), "token": held[name].token.hex()}
        case "mirror":
            held[name] = await client.mirror(rows.watch_prefix(raw(r["prefix"]), **parts(r)))
        case "mirrored":
            await held[name].wait_for(int(r.get("at", 0)))
            return pairs(held[name].rows())
        case "mirrorState":
            error = held[name].error
            return {"ageMs": round(held[name].age * 1000), "error": error and error.kind}
        case "leaseValid":
            return held[name].is_valid
        case "lease":
            held[name] = await client.lease(seconds(r, "ttlMs"))
        case "revoke":
            await held[name].revoke()
        case "lock":
            held[name] = await rows.lock(raw(r["key"]), await lease_of(client, r), within=seconds(r, "timeoutMs"))
        case "tryLock":
            lock = await rows.try_lock(raw(r["key"]), await lease_of(client, r))
            if lock:
                held[name] = lock
            return lock is not None
        case "held":
            return {"held": held[name].is_held, "version": str(held[name].version)}
        case "unlock":
            await held[name].release()
        case "release":
            return await held[name].release()
        case "lost":
            await held[name].wait_until_lost()
        case unknown:
            raise ValueError(f"unknown operation {unknown}")
    return None


async def answer(r):
    try:
        fields = {"result": await run(r)}
    except MeridianError as e:
        fields = {"kind": e.kind, "outcome": e.outcome or "", "waits": bool(e.retry_after), "message": e.message}
    except ValueError as e:
        fields = {"kind": "WRONG_ARGUMENT", "outcome": "not applied", "waits": False, "message": str(e)}
    except (asyncio.CancelledError, RuntimeError) as e:  # the latter is for the use of a closed client
        fields = {"kind": "CANCELLED", "outcome": "unknown", "waits": False, "message": str(e)}
    print(json.dumps({"id": r["id"], **fields}), flush=True)
    del held[r["id"]]


async def main():
    lines = asyncio.StreamReader(limit=1 << 24)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        r = json.loads(line)
        held[r["id"]] = asyncio.create_task(answer(r))
    for client in clients.values():
        await client.close()


asyncio.run(main())
