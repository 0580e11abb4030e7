"""Reads and writes of rows, and of ranges."""

from __future__ import annotations

import pickle
import pickle
from datetime import timedelta

import pytest

from meridian_kv import (
    Client,
    InvalidFieldError,
    Keyspace,
    MeridianError,
    NotANumberError,
    NotFoundError,
    RangeInvertedError,
    Row,
    Session,
    to_json,
)


def test_a_value_can_be_bytes_or_text(rows: Keyspace[bytes]) -> None:
    rows.put("text", "grün")
    rows.put(b"bytes", b"\x00\xff")
    rows.put("array", bytearray(b"a"))
    rows.put("view", memoryview(b"v"))
    found = rows.get("text")
    assert found is not None
    assert (found.key, found.value, found.text) == (b"text", "grün".encode(), "grün")
    assert [row and row.value for row in rows.get_many(["bytes", "array", "no", "view"])] == [b"\x00\xff", b"a", None, b"v"]
    assert rows.get("no") is None


def test_other_types_are_refused_with_a_hint(rows: Keyspace[bytes], numbers: Keyspace[int]) -> None:
    with pytest.raises(TypeError, match="integer_keyspace"):
        rows.get(7)
    with pytest.raises(TypeError, match=r"client.keyspace\(\)"):
        numbers.get("7")
    with pytest.raises(TypeError, match="bytes or str, not float"):
        rows.put("a", 1.5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="-1 is not an integer from 0"):
        numbers.get(-1)


def test_a_write_has_one_condition(rows: Keyspace[bytes]) -> None:
    first = rows.put("job", "mine", if_absent=True)
    assert first.applied and not first.existed
    assert not rows.put("job", "yours", if_absent=True).applied
    assert rows.put("job", "2", if_version=first.version).applied
    changed = rows.put("job", "3", if_value="2", return_previous=True)
    assert changed.previous is not None and changed.previous.value == b"2"
    assert not rows.put("other", "1", if_present=True).applied
    with pytest.raises(ValueError, match="one condition"):
        rows.put("job", "4", if_absent=True, if_value="3")


def test_compare_and_set(rows: Keyspace[bytes]) -> None:
    assert rows.compare_and_set("state", None, "open").applied
    assert not rows.compare_and_set("state", "closed", "open").applied
    assert rows.compare_and_set("state", "open", "closed").applied
    assert not rows.compare_and_delete("state", "open").applied
    assert rows.compare_and_delete("state", "closed").applied
    assert rows.get("state") is None


def test_counters(rows: Keyspace[bytes]) -> None:
    assert rows.increment("visits").number == 1
    assert rows.increment("visits", -5).number == -4
    rows.put("name", "anna")
    with pytest.raises(NotANumberError) as failed:
        rows.increment("name")
    assert failed.value.outcome == "not applied"


def test_delete(rows: Keyspace[bytes]) -> None:
    rows.put("a", "1")
    assert rows.delete("a").existed
    assert not rows.delete("a").existed
    with pytest.raises(NotFoundError):
        rows.delete("a", must_exist=True)


def test_a_batch_has_a_result_for_each_item(rows: Keyspace[bytes]) -> None:
    rows.put("text", "x")
    batch = rows.batch().put("a", "1").put("b", "2", if_present=True).delete("c").increment("text")
    assert len(batch) == 4
    with pytest.raises(NotANumberError, match="1 of 4 items") as failed:
        batch.write()
    assert failed.value.maybe_applied
    a, b, c, text = failed.value.items
    assert not isinstance(a, MeridianError) and a.applied
    assert not isinstance(b, MeridianError) and not b.applied
    assert not isinstance(c, MeridianError) and not c.existed
    assert isinstance(text, NotANumberError)
    assert rows.batch().put("a", "2").delete("text").write(atomic=True).applied


def test_the_truth_of_a_result_is_whether_it_was_applied(rows: Keyspace[bytes]) -> None:
    assert rows.put("job", "mine", if_absent=True)
    assert not rows.put("job", "no, mine", if_absent=True)
    assert not rows.compare_and_set("job", "free", "no, mine")
    assert not rows.batch().put("job", "no, mine", if_absent=True).write(atomic=True)
    assert rows.batch().delete("job").write()


def test_results_can_be_pickled(rows: Keyspace[bytes]) -> None:
    rows.put("n", "1")
    written = rows.increment("n", return_previous=True)
    copy = pickle.loads(pickle.dumps(written))
    assert (repr(copy), copy.info) == (repr(written), written.info) and copy.previous.value == b"1"
    batch = rows.batch().put("n", "0", if_absent=True).write()
    assert repr(pickle.loads(pickle.dumps(batch))) == repr(batch)


def keys(found: list[Row[bytes]]) -> str:
    return "".join(row.key.decode() for row in found)


def test_ranges_are_those_of_the_rust_library(rows: Keyspace[bytes]) -> None:
    batch = rows.batch()
    for key in "abcdef":
        batch.put(key, key.upper())
    batch.write()
    assert keys(rows.scan().all()) == "abcdef"
    assert keys(rows.scan("b", "d").all()) == "bc"
    assert keys(rows.scan("b", "d", include_start=False, include_end=True).all()) == "cd"
    assert keys(rows.scan(None, "c").all()) == "ab"
    assert keys(rows.scan("e").all()) == "ef"
    assert keys(rows.scan(reverse=True, limit=2).all()) == "fe"
    assert keys(rows.scan_prefix("c").all()) == "c"
    assert rows.scan("a", limit=1, keys_only=True).all()[0].value == b""
    assert rows.count("b", "e") == 3
    with pytest.raises(RangeInvertedError):
        rows.scan("d", "b").all()
    assert rows.delete_range("a", "c") == 2
    for start in (None, "", b""):
        with pytest.raises(ValueError, match="all=True"):
            rows.delete_range(start, None)
    assert rows.delete_range(all=True) == 4


def test_a_scan_fetches_pages_when_they_are_needed(rows: Keyspace[bytes]) -> None:
    batch = rows.batch()
    for key in range(100):
        batch.put(f"{key:02}", "x")
    batch.write()
    scan = rows.scan(page_rows=10)
    taken, of_moments = iter(scan), iter(rows.scan(page_rows=10, separate_moments=True))
    assert next(taken).key == next(of_moments).key == b"00"
    # This row is on a later page, which is read only now. By default, that page is of the moment of the first one.
    rows.put("55", "changed")
    assert [row.value for row in taken if row.key == b"55"] == [b"x"]
    assert [row.value for row in of_moments if row.key == b"55"] == [b"changed"]
    assert len(list(scan)) == 100, "each loop reads the range anew"

    first = next(iter(rows.scan(page_rows=10).pages()))
    assert len(first.rows) == 10 and first.reads[0].node > 0 and not first.missing
    assert next(iter(rows.scan(page_token=first.next))).key == b"10"


def test_a_count_and_a_get_of_many_say_whether_they_are_one_moment(meridian_client: Client) -> None:
    meridian_client.admin.create_keyspace("moments", split_at=["m"])
    rows = meridian_client.keyspace("moments")
    for key in "az":
        rows.put(key, key)

    for separate in False, True:
        count, reads = rows.count_with_info(separate_moments=separate)
        assert (count, [read.one_moment for read in reads]) == (2, [not separate] * 2)
        found, reads = rows.get_many_with_info(["z", "b", "a"], separate_moments=separate)
        assert [row and row.value for row in found] == [b"z", None, b"a"]
        assert [read.one_moment for read in reads] == [not separate] * 3


def test_the_parts_of_a_scan_have_each_row_once(meridian_client: Client) -> None:
    meridian_client.admin.create_keyspace("parts", split_at=["c", "e", "g"])
    rows = meridian_client.keyspace("parts")
    for key in "abcdefgh":
        rows.put(key, "x")
    assert [b"".join(row.key for row in part) for part in rows.scan("b", None).split(2)] == [b"bcd", b"efgh"]
    assert [len(part.all()) for part in rows.scan(reverse=True).split(100)] == [2, 2, 2, 2]
    with pytest.raises(MeridianError, match="limit"):
        rows.scan(limit=3).split(2)


def test_integer_keys(numbers: Keyspace[int]) -> None:
    batch = numbers.batch()
    for n in range(0, 1_000, 7):
        batch.put(n, str(n * n))
    written = batch.write()
    assert written.applied, written.items
    assert [row.key for row in numbers.scan(200, 220)] == [203, 210, 217]
    row = numbers.get(14)
    assert row is not None and (row.key, row.value) == (14, b"196")


def test_reads_choose_how_fresh_they_are(rows: Keyspace[bytes], meridian_client: Client) -> None:
    session = meridian_client.session()
    rows.put("a", "1", session=session)
    for row in (
        rows.get("a", consistency="lease"),
        rows.get("a", consistency="linearizable"),
        rows.get("a", session=Session(session.token)),
        rows.get("a", max_staleness=timedelta(hours=1), or_degrade=True),
        rows.get("a", max_staleness=3600, deadline=5),
    ):
        assert row is not None and row.value == b"1"
    # A replica that does not have the row yet would ask the leader, which answers at its own level.
    _, info = rows.get_with_info("a", consistency="eventual", confirm_absent=False)
    assert (info.consistency, info.degraded) == ("eventual", False)
    with pytest.raises(ValueError, match="only one of"):
        rows.get("a", consistency="lease", session=session)
    with pytest.raises(ValueError, match='"linearizable", "lease" or "eventual"'):
        rows.get("a", consistency="fresh")  # type: ignore[arg-type]


def test_rows_can_be_compared_matched_and_pickled(rows: Keyspace[bytes]) -> None:
    rows.put("a", "1")
    row = rows.get("a")
    assert row is not None
    assert pickle.loads(pickle.dumps(row)) == row == Row(b"a", b"1", row.version)
    assert row != Row(b"a", b"2", row.version)
    assert len({row, rows.get("a")}) == 1
    assert repr(row) == f"Row(key=b'a', value=b'1', version={row.version})"
    match row:
        case Row(key=b"a", value=value):
            assert value == b"1"
        case _:
            pytest.fail("no match")


def test_json_values(rows: Keyspace[bytes]) -> None:
    rows.put("anna", to_json({"city": "Köln", "born": [1987, None]}))
    row = rows.get("anna")
    assert row is not None and row.text == '{"city":"Köln","born":[1987,null]}'
    assert row.json() == {"city": "Köln", "born": [1987, None]}
    for value in (b"", b"{", b"NaN", b"\xff"):
        with pytest.raises(InvalidFieldError, match="anna"):
            Row(b"anna", value).json()
    with pytest.raises(ValueError):
        to_json(float("nan"))
