"""The calls that manage nodes, partitions and users."""

import pytest
from meridian_kv import InvalidFieldError, NodeNeededError, Transaction, messages
from meridian_kv.testing import Cluster


def test_each_call_does_what_its_reference_says() -> None:
    with Cluster(1) as cluster, cluster.client() as client:
        admin = client.admin
        admin.create_keyspace("halves", split_at=["m"])
        rows = client.keyspace("halves")
        first = rows.put("a", "").info.partition
        assert admin.explain_partition(first).keyspace == "halves"
        assert first in admin.diagnose(if_lost=[1]).unreadable
        admin.merge_partition(first)
        assert len(admin.partitions("halves").partitions) == 1

        assert admin.set_node_standing(1, "leaving", dry_run=True).refused
        assert not admin.raise_feature_level().changed
        with pytest.raises(NodeNeededError):
            admin.replace_node(1)
        with pytest.raises(InvalidFieldError, match="quorum"):
            admin.recover_partition(rows.put("a", "").info.partition)
        with pytest.raises(InvalidFieldError, match="certificate"):
            admin.require_tls()

        admin.set_quota(keyspace="halves", bytes_max=1 << 20, rows_max=5)
        quota = admin.set_quota(keyspace="halves", rows_max=0, requests_per_s_max=1000)
        assert (quota.bytes_max, quota.rows_max, quota.requests_per_s_max) == (1 << 20, 0, 1000)

        grant = messages.Grant(right="read", keyspace="halves", prefix=b"a")
        admin.set_user("anna", messages.User(name="anna", grants=[grant], tokens=[], version=0))
        [anna] = (user for user in admin.users() if user.name == "anna")
        assert anna.grants == [grant]
        admin.set_user("anna", None, was=anna.version)
        assert "anna" not in [user.name for user in admin.users()]

        def regret(t: Transaction) -> None:
            t.increment(rows, "n")
            t.discard_writes()

        client.transaction(regret)
        assert [row.key for row in rows.scan(skip_unavailable=True)] == [b"a"]
