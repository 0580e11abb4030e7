"""Wrong arguments are errors, and nothing is written."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pytest

from meridian_kv import Client, InvalidFieldError, Keyspace, KeyOutOfDomainError, Transaction, ValueTooLargeError
from meridian_kv.testing import Cluster


class Number:
    """An integer of another library, such as numpy."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __index__(self) -> int:
        return self.number


def test_a_keyspace_of_bytes_has_no_integer_keys(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    rows.put("8 bytes.", "text")
    numbers = meridian_client.integer_keyspace(rows.name)

    def write(t: Transaction) -> None:
        t.put(numbers, 5, "a")

    operations: list[Callable[[], object]] = [
        lambda: numbers.put(5, "a"),
        lambda: numbers.get(5),
        lambda: numbers.get_many([5]),
        lambda: numbers.scan().all(),
        lambda: next(iter(numbers.scan())),
        lambda: numbers.count(),
        lambda: numbers.delete_range(all=True),
        lambda: numbers.batch().put(5, "a").write(),
        lambda: numbers.watch().begin(),
        lambda: meridian_client.transaction(write),
    ]
    for operation in operations:
        with pytest.raises(KeyOutOfDomainError, match="are bytes"):
            operation()
    assert [row.key for row in rows.scan()] == [b"8 bytes."]


def test_a_keyspace_has_a_name(meridian_client: Client) -> None:
    for opened in (meridian_client.keyspace, meridian_client.integer_keyspace):
        with pytest.raises(ValueError, match="name of the keyspace is empty"):
            opened("")
    assert repr(meridian_client.keyspace()) == "Keyspace('default')"


def test_integers_of_other_libraries_are_keys(numbers: Keyspace[int]) -> None:
    numbers.put(Number(7), "a")
    assert [row.key for row in numbers.scan()] == [7]
    for wrong in ("7", 7.0, None):
        with pytest.raises(TypeError, match="are integers, not"):
            numbers.get(wrong)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="not an integer from 0"):
        numbers.get(-1)


def test_many_keys_at_once(rows: Keyspace[bytes]) -> None:
    rows.put("2499", "last")
    found = rows.get_many([str(n) for n in range(2_500)])
    assert len(found) == 2_500 and [row.text for row in found if row] == ["last"]
    for single in ("abc", b"abc"):
        with pytest.raises(TypeError, match="several keys"):
            rows.get_many(single)


def test_a_value_that_no_node_accepts(rows: Keyspace[bytes]) -> None:
    for mebibytes in (3, 9, 20):
        with pytest.raises(ValueTooLargeError) as refused:
            rows.put("a", bytes(mebibytes << 20))
        assert refused.value.outcome == "not applied" and "attempts" not in refused.value.metadata


def test_an_error_names_its_field(meridian_client: Client) -> None:
    with pytest.raises(InvalidFieldError, match="ttl"):
        meridian_client.lease(0.5)
    with pytest.raises(InvalidFieldError, match="host:port"):
        Client("http://127.0.0.1:7170").connect()


def test_a_watch_of_a_closed_client_says_so(meridian_cluster: Cluster) -> None:
    client = meridian_cluster.client()
    watch = client.keyspace().watch()
    watch.begin()
    closing = threading.Timer(0.1, client.close)
    closing.start()
    with pytest.raises(RuntimeError, match="^the client was closed$"):
        next(watch)
    closing.join()


def test_an_offset_is_a_natural_number_and_cannot_be_split(rows: Keyspace[bytes]) -> None:
    rows.batch().put("a/1", "").put("a/2", "").put("b", "").write()
    assert [row.key for row in rows.scan("a/2", offset=1)] == [b"b"]
    assert [row.key for row in rows.scan(delimiter="/", keys_only=True)] == [b"a/", b"b"]
    for offset in (-1, 2**64):
        with pytest.raises(ValueError, match="offset"):
            rows.scan(offset=offset).all()
    with pytest.raises(InvalidFieldError):
        rows.scan(offset=1).split(2)
