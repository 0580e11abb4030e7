"""Rows, conditions, batches, ranges, read levels and errors."""

import itertools
import json
import time

from runner.cluster import eventually
from runner.fixtures import each
from runner.program import HOUR_MS, put, results, step


def test_keys_and_values_are_any_bytes(program):
    rows = [["\0", "\0\xff"], ["a", ""], ["k\xff", "1"], ["k\xff\xff", "2"], ["l", "3"], ["\xff\xff", "4"]]
    versions = [int(program("put", key=key, value=value)["version"]) for key, value in rows]
    assert min(versions) > 2**53
    for (key, value), version in zip(rows, versions, strict=True):
        assert program("get", key=key) == {"value": value, "version": str(version), "level": "linearizable"}
    assert program("getMany", keys=["l", "none", "a", "l"]) == ["3", None, "", "3"]
    assert program("scan", prefix="") == rows
    assert program("scan", prefix="k\xff") == rows[2:4]
    assert program("scan", prefix="\xff") == rows[5:]
    assert program("scan", prefix="", reverse=True, limit=4) == rows[:1:-1]
    program("put", key="", value="empty key")
    assert program("get", key="")["value"] == "empty key"


def test_keys_only_leaves_out_the_values(program):
    program("batch", steps=[put(key, "value") for key in "anx"])
    keys = [[key, ""] for key in "anx"]
    assert program("scan", prefix="", keysOnly=True) == keys
    assert program("scan", prefix="", keysOnly=True, reverse=True, limit=2) == keys[:0:-1]
    first = program("page", prefix="", keysOnly=True, size=2, token="")
    assert first["rows"] + program("page", prefix="", keysOnly=True, size=2, token=first["token"])["rows"] == keys
    program("watch", name="w", prefix="", keysOnly=True)
    program("mirror", name="m", prefix="", keysOnly=True)
    version = program("put", key="y", value="value")["version"]
    assert program("next", name="w")["events"] == [["y", ""]]
    assert program("mirrored", name="m", at=version) == [*keys, ["y", ""]]
    assert program("scan", prefix="") == [[key, "value"] for key in "anxy"]


def test_numbers_have_64_bits(program, cluster):
    assert program("increment", key="n", delta=str(2**63 - 2))["number"] == str(2**63 - 2)
    assert program("increment", key="n", delta="1")["number"] == str(2**63 - 1)
    assert program("increment", key="m", delta=str(-(2**63)))["number"] == str(-(2**63))
    keyspace, numbers = cluster.keyspace("--keys", "integer"), [2**63 + 1, 0, 256, 2**53 + 1, 1]
    found = program("integers", keyspace=keyspace, numbers=list(map(str, numbers)))
    assert list(map(int, found)) == sorted(numbers)[1:]


def test_conditions_and_batches(program):
    assert not program("put", key="a", value="0", ifPresent=True)["applied"]
    first = program("put", key="a", value="1", ifAbsent=True)
    assert first["applied"] and not program("put", key="a", value="2", ifAbsent=True)["applied"]
    assert program("put", key="a", value="3", ifVersion=first["version"])["applied"]
    assert not program("delete", key="a", ifVersion=first["version"])["applied"]
    assert [program("put", key="a", value="4", ifValue=old)["applied"] for old in "23"] == [False, True]
    steps = [put("a", ifAbsent=True), put("n", "5"), step("increment", "x", delta="6")]
    assert program("batch", steps=steps, atomic=True) == [False] * 3
    assert program("scan", prefix="") == [["a", "4"]]
    assert program("batch", steps=steps) == [False, True, True]
    assert program("batch", steps=[step("delete", "a"), put("xx", "7")], atomic=True) == [True, True]
    assert (program("count", prefix="x"), program("deleteRange", prefix="x")) == (2, 2)
    assert program("scan", prefix="") == [["n", "5"]]


def test_each_read_chooses_its_level_or_its_moment(program):
    program("session", name="s", token="")
    program("put", key="a", value="old", session="s")
    moment = program("snapshot")
    program("batch", steps=[put("a", "new"), put("x")], atomic=True)
    assert program("get", key="a", at=moment)["value"] == "old"
    assert program("scan", prefix="", at=moment) == [["a", "old"]]
    levels = {"lease": {}, "eventual": {}, "bounded": {"stalenessMs": 60_000}}
    for level, fields in [
        *((name, {"level": name, **more}) for name, more in levels.items()),
        ("session", {"session": "s"}),
    ]:
        # A replica that lags, or a leader without a lease, may serve a stronger level.
        eventually(lambda: program("get", key="a", **fields)["level"] == level, level)  # noqa: B023


def test_large_values_and_many_callers(program):
    results(program.send("put", key=f"large{n}", value="x", repeat=1 << 20) for n in range(6))
    assert [len(value) for value in program("getMany", keys=[f"large{n}" for n in range(6)])] == [1 << 20] * 6
    numbers = results(program.send("increment", key="n", delta="1") for _ in range(200))
    assert sorted(int(one["number"]) for one in numbers) == list(range(1, 201))


def test_errors_have_their_kind_and_outcome(program, cluster):
    def refusal(op, **fields):
        error = program.fails(op, **fields)
        return error.kind, error.outcome, error.waits

    program("put", key="text", value="a")
    assert refusal("increment", key="text", delta="1") == ("NOT_A_NUMBER", "not applied", False)
    assert refusal("put", key="k" * 70_000, value="") == ("KEY_TOO_LARGE", "not applied", False)
    assert refusal("put", key="a", value="x", repeat=2 << 20) == ("VALUE_TOO_LARGE", "not applied", False)
    # More than a message can have. It must not end the stream that other calls share.
    assert refusal("put", key="a", value="x", repeat=20 << 20)[0] in ("VALUE_TOO_LARGE", "BATCH_TOO_LARGE")
    assert refusal("put", keyspace="none", key="a", value="") == ("KEYSPACE_UNKNOWN", "not applied", False)
    for op in "get", "watch", "mirror":
        assert refusal(op, keyspace="none", key="a", prefix="", name="w") == ("KEYSPACE_UNKNOWN", "", False)
    assert refusal("snapshot", keyspace="none")[0] == "KEYSPACE_UNKNOWN"
    assert refusal("page", prefix="", size=1, token="0123") == ("PAGE_TOKEN_INVALID", "", False)
    assert refusal("session", name="s", token="0123")[0] == "INVALID_FIELD"


def test_rows_expire_with_their_ttl_or_lease(programs):
    def test(program):
        own = program.language + "/"
        program("lease", name="l", ttlMs=60_000)
        program("put", key=own + "leased", value="", lease="l")
        program("put", key=own + "brief", value="", ttlMs=200)
        program("put", key=own + "touched", value="", ttlMs=600_000)
        assert program("touch", key=own + "touched", ttlMs=200)["applied"]
        eventually(lambda: program("scan", prefix=own) == [[own + "leased", ""]], "rows with a TTL have expired")
        program("revoke", name="l")
        eventually(lambda: program("count", prefix=own) == 0, "the row of the lease has expired")
        error = program.fails("put", key=own, value="", lease="l")
        assert (error.kind, error.outcome) == ("LEASE_ENDED", "not applied")

    each(programs, test)


def test_the_first_increment_starts_the_ttl(programs):
    def test(program):
        def increment(key, **ttl):
            number = program("increment", key=program.language + key, delta="1", **ttl)["number"]
            return number, int(program("expires", key=program.language + key))

        number, expires = increment("/a", ttlMs=HOUR_MS)
        assert number == "1" and abs(expires - time.time() * 1000 - HOUR_MS) < HOUR_MS / 2
        assert increment("/a", ttlMs=5 * HOUR_MS) == ("2", expires)
        assert increment("/a") == ("3", expires)
        assert increment("/b") == ("1", 0)
        assert increment("/b", ttlMs=HOUR_MS)[1] >= expires
        # A longer TTL does not keep the counter alive.
        increment("/c", ttlMs=200)
        eventually(lambda: increment("/c", ttlMs=HOUR_MS)[0] == "1", "the counter has begun again")

    each(programs, test)


def test_json_values_pass_between_languages(programs):
    values = [{"name": 'Zoë "☃" 😀', "tags": ["a", None, True], "price": 1.5, "more": {}}, [1, -2], "text", 0, False]
    for program, (number, value) in itertools.product(programs, enumerate(values)):
        program("putJson", key=f"{program.language}{number}", json=value)
    for reader, writer in itertools.product(programs, programs):
        assert results(reader.send("getJson", key=f"{writer.language}{n}") for n in range(len(values))) == values
    programs[0]("put", key="broken/row", value="{secret")
    for program in programs:
        stored = program("get", key=f"{program.language}0")["value"].encode("latin-1")
        assert json.loads(stored.decode()) == values[0]
        assert program("getJson", key="none") is None
        assert "broken/row" in program.fails("getJson", key="broken/row").message
