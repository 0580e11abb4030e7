"""The table of calls. Each row is checked in each library, and docs/use/calls.md is made from it.

`UPDATE_DOCS=1` writes that page. A check gets a program whose keyspace has the rows `ROWS`, in two partitions.
"""

import os
import re
import socket
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from runner.api import kv
from runner.cluster import PATIENCE, Cluster, eventually
from runner.fixtures import connect, each
from runner.program import HOUR_MS, Program, interfere, put, results, step

ROOT = Path(__file__).parents[4]
SOURCES = {
    "Rust": "src/client/**/*.rs",
    "Python": "clients/python/python/**/*.py",
    "Go": "clients/go/**/*.go",
    "TypeScript": "clients/typescript/src/**/*.ts",
    "Java": "clients/java/src/**/*.java",
}
ROWS = [["k/a", "1"], ["k/b/1", "2"], ["k/b/2", "3"], ["k/c", "4"]]
KEYS = [key for key, _ in ROWS]
#: For each table of the page: what a row does, its names in the order of `SOURCES`, and its check.
TABLES = {}


def row(table, title, names):
    def add(check):
        TABLES.setdefault(table, []).append((title, names.split(" | "), check))
        return check

    return add


def keys(p, **options):
    return [key for key, _ in p("scan", prefix="k/", **options)]


def seen(p, *steps):
    """What the last run of a transaction has read."""
    return p("transaction", steps=steps)[-1]


def add(key, delta=1, **fields):
    return step("increment", key, delta=str(delta), **fields)


def check_ends_with_lease(p, write):
    p("lease", name="lease", ttlMs=HOUR_MS)
    write(put("k/new", lease="lease"))
    assert "k/new" in keys(p)
    p("revoke", name="lease")
    eventually(lambda: keys(p) == KEYS, "the row has ended with its lease")


@row(
    "rows",
    "read, write, remove",
    "get, put, delete | get, put, delete | Get, Put, Delete | get, put, delete | get, put, delete",
)
def single_rows(p):
    p("put", key="k/a", value="new")
    p("delete", key="k/c")
    assert [p("get", key=key)["value"] for key in ("k/a", "k/c")] == ["new", None]


@row("rows", "read many", "get_many | get_many | GetMany | getMany | getMany")
def many_rows(p):
    assert p("getMany", keys=["k/c", "k/none", "k/a"]) == ["4", None, "1"]


@row("rows", "if there is no row", "if_absent | if_absent | IfAbsent | ifAbsent | ifAbsent")
def if_absent(p):
    assert [p(**put("k/new", ifAbsent=True))["applied"] for _ in range(2)] == [True, False]


@row("rows", "if there is one", "if_present | if_present | IfPresent | ifPresent | ifPresent")
def if_present(p):
    assert [p("delete", key="k/a", ifPresent=True)["applied"] for _ in range(2)] == [True, False]


@row("rows", "if it has a version", "if_version | if_version | IfVersion | ifVersion | ifVersion")
def if_version(p):
    version = p("get", key="k/a")["version"]
    assert [p(**put("k/a", ifVersion=version))["applied"] for _ in range(2)] == [True, False]


@row("rows", "if it has a value", "if_value | if_value | IfValue | ifValue | ifValue")
def if_value(p):
    assert [p(**put("k/a", ifValue="1"))["applied"] for _ in range(2)] == [True, False]


@row("rows", "add to a counter", "increment | increment | Increment | increment | increment")
def increment(p):
    assert p(**add("k/c", -6))["number"] == "-2"


@row("rows", "write all or none", "batch, atomic | batch, atomic=True | Batch | batch | batch")
def atomic_batch(p):
    assert p("batch", steps=[put("k/a", ifAbsent=True), put("k/new")], atomic=True) == [False, False]
    check_ends_with_lease(p, lambda write: p("batch", steps=[write], atomic=True))


@row("rows", "write each on its own", "batch | batch | WriteEach | writeEach | async().writeEach")
def loose_batch(p):
    assert p("batch", steps=[put("k/a", ifAbsent=True), put("k/new")]) == [False, True]
    assert p("batch", steps=[]) == p("batch", steps=[], atomic=True) == p("getMany", keys=[]) == []
    p(**put("k/text", "no number"))
    p.fails("batch", steps=[put("k/other"), {"op": "increment", "key": "k/text", "delta": "1"}])


@row("rows", "JSON", "to_json, json | to_json, json | PutJSON, GetJSON | putJson, getJson | Codec")
def json_values(p):
    p("putJson", key="k/a", json={"a": ["ä"]})
    assert p("getJson", key="k/a") == {"a": ["ä"]}


@row(
    "rows",
    "set and read a TTL",
    "ttl, with_expiry | ttl, get_with_expiry | TTL, Expires | ttlMs, expires | ttl, expires",
)
def ttl(p):
    p(**put("k/a", ttlMs=HOUR_MS))
    assert p("expires", key="k/a") != p("expires", key="k/c") == "0"


@row("rows", "change only the expiry", "touch | touch | Touch | touch | Write.touch")
def touch(p):
    before = p("get", key="k/a")
    p("touch", key="k/a", ttlMs=HOUR_MS)
    assert p.fails("touch", key="k/a").kind in ("INVALID_FIELD", "WRONG_ARGUMENT")
    assert p("get", key="k/a") == before and p("expires", key="k/a") != "0"


@row("rows", "read your own writes", "session | session | Session | session | in")
def session(p):
    p("session", name="session", token="")
    p(**put("k/a", "new", session="session"))
    assert p("get", key="k/a", session="session")["value"] == "new" and p("sessionToken", name="session")


@row("rows", "choose a read level", "consistency | consistency | Eventual | consistency | Read.eventual")
def level(p):
    eventually(lambda: p("get", key="k/a", level="eventual")["level"] == "eventual", "the level is obeyed")


@row("rows", "read the past", "snapshot, at | snapshot, at | Snapshot, At | snapshot, at | snapshot, Read.at")
def past(p):
    moment = p("snapshot")
    p("delete", key="k/a")
    assert keys(p, at=moment) == KEYS


@row(
    "rows", "create a keyspace", "create_keyspace | create_keyspace | CreateKeyspace | createKeyspace | createKeyspace"
)
def create_keyspace(p):
    name = f"created-by-{p.language}"
    p("createKeyspace", name=name)
    assert name in p("keyspaces") and not p("createKeyspace", name=name)


@row("ranges", "read a prefix", "scan_prefix | scan_prefix | Scan, Prefix | scan, prefix | scan, Range.prefix")
def scan(p):
    assert p("scan", prefix="k/b/") == ROWS[1:3]


@row("ranges", "lower bounds", "Bound | start, include_start | From, After | from, after | startingAt, after")
def lower_bounds(p):
    assert (keys(p, **{"from": "k/b/2"}), keys(p, after="k/b/2")) == (KEYS[2:], KEYS[3:])


@row("ranges", "upper bounds", "Bound | end, include_end | To, Through | to, through | to, through")
def upper_bounds(p):
    assert (keys(p, to="k/b/2"), keys(p, through="k/b/2")) == (KEYS[:2], KEYS[:3])
    assert keys(p, to="") == keys(p, through="") == []


@row("ranges", "the highest key first", "reverse | reverse | Reverse | reverse | reverse")
def reverse(p):
    assert keys(p, reverse=True) == KEYS[::-1]


@row("ranges", "a part", "offset, limit | offset, limit | Offset, Limit | offset, limit | offset, limit")
def part(p):
    assert keys(p, offset=1, limit=2) == KEYS[1:3]


@row("ranges", "without values", "keys_only | keys_only | KeysOnly | keysOnly | keysOnly")
def keys_only(p):
    assert p("scan", prefix="k/a", keysOnly=True) == [["k/a", ""]]


@row("ranges", "folders", "delimiter | delimiter | Delimiter | delimiter | delimiter")
def folders(p):
    assert keys(p, delimiter="/", keysOnly=True) == ["k/a", "k/b/", "k/c"]


@row("ranges", "pages with a cursor", "page, page_token | page, page_token | Page | page | page")
def pages(p):
    listing = {"prefix": "k/", "delimiter": "/", "size": 2}
    first = p("page", token="", **listing)
    assert (first["rows"], p("page", token=first["token"], **listing)["rows"]) == (ROWS[:2], ROWS[3:])


@row("ranges", "count", "count | count, count_prefix | Count | count | count")
def count(p):
    assert p("count", prefix="k/b/") == 2


@row("ranges", "remove", "delete_range | delete_range, delete_prefix | DeleteRange | deleteRange | deleteRange")
def delete_range(p):
    assert p("deleteRange", prefix="k/b/") == 2 and keys(p) == ["k/a", "k/c"]


@row(
    "ranges",
    "remove in each partition by itself",
    "each_partition | each_partition | EachPartition | eachPartition | deleteInEachPartition",
)
def delete_in_each_partition(p):
    assert p("deleteInEach", prefix="k/") == len(ROWS) and keys(p) == []


@row("ranges", "keys from parts", "keys::key, parts | keys.key, parts | keys.Key, Parts | key, parts | Keys.key, parts")
def keys_from_parts(p):
    parts = ["New York", "-42", "0", "AC/DC"]
    assert p("parts", key=p("key", parts=parts)) == parts


@row("ranges", "a bound after parts", "keys::end_of | keys.end_of | keys.EndOf | endOf | Keys.endOf")
def bound_after_parts(p):
    def key(score, name):
        return p("key", parts=["score", str(score), "0", name])

    p("batch", steps=[put(key(score, name)) for score in (-1, 5, 6, 7, 60) for name in ("", "Ann")])
    after_5, after_6 = (p("endOf", parts=["score", score, "", ""]) for score in "56")
    assert after_6 == "score#a6$"
    assert p("count", prefix="score#", to=after_6, **{"from": after_5}) == 2
    assert p("count", prefix="score#", through=after_6) == 6
    assert p("count", prefix="score#", after=after_6) == 4


@row("ranges", "all pages at one moment", "snapshot | snapshot | Snapshot | snapshot | Read.snapshot")
def snapshot(p):
    listing = {"prefix": "k/", "size": 1, "snapshot": True}
    first = p("page", token="", **listing)
    p("deleteRange", prefix="k/")
    assert first["rows"] + p("page", token=first["token"], **{**listing, "size": 9})["rows"] == ROWS


@row(
    "ranges",
    "each partition at its own moment",
    "separate_moments | separate_moments | SeparateMoments | separateMoments | separateMoments",
)
def separate_moments(p):
    assert keys(p, separateMoments=True) == KEYS


@row("transactions", "run one", "transaction | transaction | Transact | transaction | transact")
def transaction(p):
    assert seen(p, put("k/a", "new"), step("delete", "k/c"), step("get", "k/a")) == ["new"]
    assert p("getMany", keys=["k/a", "k/c"]) == ["new", None]


@row("transactions", "read many", "get_many | get_many | GetMany | getMany | getMany")
def many_in_transaction(p):
    many = step("getMany", keys=["k/c", "k/none", "k/new", "k/c", "k/a"])
    assert seen(p, put("k/new", "5"), many, interfere(put("k/a", "6"))) == [["4", None, "5", "4", "6"]]


@row("transactions", "the first rows", "scan_first | scan, limit | Scan, Limit | scan, limit | scan, limit")
def first_rows(p):
    assert seen(p, step("delete", "k/a"), put("k/z"), step("scan", prefix="k/", limit=2)) == [ROWS[1:3]]


@row("transactions", "the last rows", "scan_last | scan, reverse | Scan, Reverse | scan, reverse | scan, reverse")
def last_rows(p):
    last = step("scan", prefix="k/", reverse=True, limit=2)
    assert seen(p, step("delete", "k/c"), put("k/0"), last) == [ROWS[2:0:-1]]
    assert len(p("transaction", steps=[last, interfere(put("k/1")), put("k")])) == 1
    assert seen(p, last, interfere(put("k/z")), put("k")) == [[["k/z", ""], ROWS[2]]]


@row("transactions", "write with a TTL", "put_for | ttl | TTL | ttlMs | Write.ttl")
def ttl_in_transaction(p):
    seen(p, put("k/a", ttlMs=HOUR_MS))
    assert p("expires", key="k/a") != "0"


@row("transactions", "write with a lease", "put_with_lease | lease | WithLease | lease | Write.lease")
def lease_in_transaction(p):
    check_ends_with_lease(p, lambda write: seen(p, write))


@row("transactions", "read an expiry", "get_with_expiry | get_with_expiry | Row.Expires | Row.expires | Row.expires")
def expiry_in_transaction(p):
    p(**put("k/a", ttlMs=HOUR_MS))
    assert seen(p, step("expires", "k/a"), step("expires", "k/c")) == [p("expires", key="k/a"), "0"]


@row("transactions", "add to a counter", "increment | increment | Increment | increment | increment")
def increment_in_transaction(p):
    assert seen(p, step("get", "k/a"), add("k/a", 5), add("k/a", -2), add("k/new"), add("k/new", -1)) == ["1"]
    assert p("getMany", keys=["k/a", "k/new"]) == ["4", "0"]

    orders = [[step("get", f"k/order{n}"), put(f"k/order{n}"), add("k/a")] for n in range(100)]
    assert sum(map(len, results(p.send("transaction", steps=steps) for steps in orders))) == 100

    others = [put("k/a"), step("delete", "k/a"), step("get", "k/a"), step("scan", prefix="k/")]
    mistakes = [("INVALID_FIELD", add("k/a"), other) for other in others]
    mistakes += [("INVALID_FIELD", put("k/a"), add("k/a")), ("NOT_A_NUMBER", add("k/a"), add("k/order0"))]
    mistakes += [("NUMBER_OVERFLOW", add("k/new", delta), add("k/new", delta)) for delta in (2**62, -(2**63))]
    for kind, first, second in mistakes:
        error = p.fails("transaction", steps=[put("k/c"), first, second | {"caught": True}])
        assert (error.kind, error.outcome) == (kind, "not applied"), error
    assert p("getMany", keys=["k/a", "k/c"]) == ["104", "4"]


@row("transactions", "a counter with a TTL", "increment_for | ttl | IncrementFor | ttlMs | Write.ttl")
def increment_with_ttl_in_transaction(p):
    def add_for(key, hours):
        return step("incrementFor", key, delta="1", ttlMs=hours * HOUR_MS)

    seen(p, add("k/new"), add_for("k/new", 1), add_for("k/new", 9), add("k/new"), add_for("k/later", 2), add("k/b"))
    expires = p("expires", key="k/new")
    assert p("get", key="k/new")["value"] == "4" and 0 < int(expires) < int(p("expires", key="k/later"))
    assert p("expires", key="k/b") == "0"

    seen(p, add_for("k/new", 9))
    assert p("expires", key="k/new") == expires


@row(
    "transactions",
    "remove a range",
    "delete_range | delete_range, delete_prefix | DeleteRange | deleteRange | deleteRange",
)
def delete_range_in_transaction(p):
    assert seen(p, step("deleteRange", prefix="k/b/"), step("get", "k/b/1")) == [None]
    assert keys(p) == ["k/a", "k/c"]


@row("transactions", "require a row", "require | require | RequireVersion | requireVersion | requireVersion")
def require(p):
    assert p.fails("transaction", steps=[step("requireAbsent", "k/a"), put("k/new")]).kind == "REQUIREMENT_FAILED"


@row("transactions", "require a lock", "require_lock | require_lock | Require | require | require")
def require_lock(p):
    p("lock", name="lock", key="k/lock", ttlMs=HOUR_MS)
    steps = [step("require", name="lock"), put("k/new")]
    seen(p, *steps)
    p("delete", key="k/lock")
    assert p.fails("transaction", steps=steps).kind == "REQUIREMENT_FAILED"


@row("transactions", "the row of a conflict", "message | message | Message | message | getMessage")
def conflict(p):
    def message_after(read):
        steps = [read, interfere(put("k/a"), always=True), put("k/new")]
        errors = []

        # On a busy machine, the deadline can pass within a run.
        def has_conflict():
            errors.append(p.fails("transaction", steps=steps, timeoutMs=500))
            return errors[-1].kind == "TRANSACTION_CONFLICT"

        eventually(has_conflict, "the transaction ends with a conflict")
        return errors[-1].message

    assert re.search(f'the row "?k/a"? of {p.keyspace}', message_after(step("get", "k/a")))
    assert f"a range of {p.keyspace}" in message_after(step("scan", prefix="k/a"))
    if not p.has_router:
        assert "k/a" not in str(p("observed"))


@row("coordination", "follow changes", "watch_prefix | watch_prefix | Watch | watch | watch")
def watch(p):
    p("watch", name="watch", prefix="k/")
    p("delete", key="k/a")
    assert p("next", name="watch")["events"] == [["k/a", None]]


@row("coordination", "each partition as it comes", "unordered | unordered | Unordered | unordered | UNORDERED")
def unordered_watch(p):
    p("watch", name="watch", prefix="k/", unordered=True)
    p("deleteRange", prefix="k/")
    batches = [p("next", name="watch")["events"] for _ in range(2)]
    assert sorted(batches[0] + batches[1]) == [[key, None] for key in KEYS]


@row(
    "coordination",
    "keep a copy",
    "mirror, wait_for | mirror, wait_for | Mirror, WaitFor | mirror, waitFor | mirror, waitFor",
)
def mirror(p):
    p("mirror", name="mirror", prefix="k/b/")
    # Only the first write changes the copy.
    for write in [step("delete", "k/b/1"), step("delete", "k/b/1"), put("k/a"), put("k/c")]:
        assert p("mirrored", name="mirror", at=p(**write)["version"]) == ROWS[2:3]


@row("coordination", "a lease", "lease, revoke | lease, revoke | Lease, Revoke | lease, revoke | lease, close")
def lease(p):
    check_ends_with_lease(p, lambda write: p(**write))


@row("coordination", "take a lock", "lock, try_once | lock, try_lock | Lock, TryLock | lock, tryLock | lock, tryLock")
def lock(p):
    p("lock", name="lock", key="k/lock", ttlMs=HOUR_MS)
    assert not p("tryLock", name="second", key="k/lock", ttlMs=HOUR_MS)


@row(
    "coordination",
    "check and release it",
    "is_held, release | is_held, release | Held, Release | held, release | isHeld, release",
)
def release(p):
    assert p("tryLock", name="lock", key="k/lock", ttlMs=HOUR_MS)
    assert p("held", name="lock")["held"] and p("release", name="lock") and keys(p) == KEYS


@row(
    "tests", "start three nodes", "TestCluster::new | testing.Cluster | meridiantest.Start | startCluster | TestCluster"
)
def own_cluster(p):
    addresses = p("testCluster", name="new")
    assert list(map(listens, addresses)) == [True] * 3
    p("testCluster", name="stop")


@row("tests", "kill and start one", "kill, start | kill, start | Kill, Start | kill, start | kill, start")
def kill_and_start(p):
    addresses = p("testCluster", name="new")
    connect([p], addresses)
    for node, address in enumerate(addresses):
        p("testCluster", name="kill", node=node)
        eventually(lambda: not listens(address), "the node is down")  # noqa: B023
        assert p(**add("kills"))["number"] == str(node + 1)
        p("testCluster", name="start", node=node)
        assert listens(address)
    p("testCluster", name="stop")


@row("tests", "split a keyspace", "split | split | Split | split | split")
def split(p):
    addresses = p("testCluster", name="new")
    p("testCluster", name="split", key="m")
    with grpc.insecure_channel(addresses[0]) as channel:
        count = channel.unary_unary("/meridian.v1.Kv/Count", response_deserializer=kv.CountReply.FromString)
        assert len({read.partition for read in count(b"", timeout=PATIENCE).reads}) == 2
    p("testCluster", name="stop")


def listens(address):
    host, port = address.split(":")
    with socket.socket() as probe:
        probe.settimeout(PATIENCE)
        return probe.connect_ex((host, int(port))) == 0


@pytest.mark.parametrize("check", [check for rows in TABLES.values() for *_, check in rows])
def test_each_library_has_the_call(check, single, own):
    def test(program):
        connect([program], single.addresses, single.keyspace("--split-at", "k/b/2"))
        program("batch", steps=[put(*one) for one in ROWS])
        check(program)

    each(own, test)


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    """A node of its own, because the table makes hundreds of keyspaces."""
    with Cluster(tmp_path_factory.mktemp("calls"), nodes=1) as started:
        yield started


def test_an_empty_argument_keeps_working_and_warns_once(language, installed, single, tmp_path):
    cases = {
        "an empty prefix": {"prefix": ""},
        "an empty lower bound": {"prefix": "k", "from": ""},
        "an empty name": {"prefix": "k", "keyspace": ""},
    }
    log = tmp_path / "log"
    with log.open("w") as errors, closing(Program(language, installed / language / "program", stderr=errors)) as p:
        connect([p], single.addresses)
        p(**put("k"))
        assert p("count", prefix="k") == 1 and "empty" not in log.read_text()
        if language == "python":
            assert p.fails("count", **cases.pop("an empty name")).kind == "WRONG_ARGUMENT"
        for fields in cases.values():
            assert p("count", **fields) == p("count", **fields) == 1
        assert p.fails("deleteRange", prefix="").kind in ("WRONG_ARGUMENT", "INVALID_FIELD")
        assert p("count", prefix="k") == 1
    assert [log.read_text().count(warning) for warning in cases] == [1] * len(cases)


def test_each_name_is_in_its_library():
    for column, (language, files) in enumerate(SOURCES.items()):
        words = {word for file in ROOT.glob(files) for word in re.findall(r"\w+", file.read_text())}
        named = {word for rows in TABLES.values() for _, names, _ in rows for word in re.findall(r"\w+", names[column])}
        assert named <= words, language


def test_the_page_has_the_table():
    def rendered(found):
        lines = [["to", *SOURCES], ["---"] * (1 + len(SOURCES))]
        lines += [
            [title, *(f"`{name.replace(', ', '`, `')}`" for name in names)] for title, names, _ in TABLES[found[1]]
        ]
        return "".join(
            [f"<!--{found[1]}-->\n", *(f"| {' | '.join(line)} |\n" for line in lines), f"\n<!--/{found[1]}-->"]
        )

    page = ROOT / "docs/use/calls.md"
    expected, tables = re.subn(r"<!--(\w+)-->.*?<!--/\1-->", rendered, page.read_text(), flags=re.DOTALL)
    if os.environ.get("UPDATE_DOCS"):
        page.write_text(expected)
    assert tables == len(TABLES) and page.read_text() == expected, "run this with UPDATE_DOCS=1"
