"""Snapshots and reads at a time."""

from datetime import datetime, timedelta, timezone

import pytest

from meridian_kv import Client, HistoryCompactedError, Keyspace


def test_a_snapshot_has_the_rows_of_one_moment(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    rows.put("a", "old")
    moment = meridian_client.snapshot(rows.name, "default")
    rows.delete("a")
    version = rows.put("b", "new").version
    assert [(row.key, row.value) for row in rows.scan(at=moment)] == [(b"a", b"old")]
    assert rows.get("b", at=moment) is None
    assert rows.count(at=version - 1) == 0
    assert rows.get("b", at=datetime.now(timezone.utc) + timedelta(milliseconds=200)) is not None
    with pytest.raises(ValueError, match="a datetime or a timedelta"):
        rows.get("b", at=5)
    with pytest.raises(ValueError, match="takes the place"):
        rows.get("b", at=moment, consistency="eventual")


def test_a_read_before_the_history_fails(meridian_client: Client) -> None:
    # With more replicas, one that has not applied the put yet could still answer that there was no row.
    meridian_client.admin.create_keyspace("single", replicas=1)
    rows = meridian_client.keyspace("single")
    rows.put("a", "new")
    with pytest.raises(HistoryCompactedError):
        rows.get("a", at=timedelta(hours=1))
    meridian_client.admin.drop_keyspace("single", now=True)


def test_a_keyspace_gets_a_history(meridian_client: Client, rows: Keyspace[bytes]) -> None:
    for history, ms in [(timedelta(minutes=10), 600_000), (timedelta(0), 0)]:
        keyspace = meridian_client.admin.alter_keyspace(rows.name, history=history).keyspace
        assert keyspace is not None and keyspace.history_ms == ms
