"""A leaderboard. Start a cluster with `meridian dev`, then run `python leaderboard.py 127.0.0.1:7170 Ann 42`."""

import sys

from meridian_kv import Client, Transaction
from meridian_kv.keys import Int, key, parts

name = sys.argv[2]
score = int(sys.argv[3])

with Client(sys.argv[1]) as client:
    rows = client.keyspace("default")

    # The row of a player holds the key of that player's entry. Negated scores sort the best entry first.
    def set_score(t: Transaction) -> None:
        entry = key("board", Int(-score), name)
        if old := t.get(rows, key("player", name)):
            t.delete(rows, old.value)
        t.put(rows, key("player", name), entry)
        t.put(rows, entry, "")

    client.transaction(set_score)
    print("rank", rows.count(key("board"), key("board", Int(-score))) + 1)
    for row in rows.scan_prefix(key("board"), limit=3):
        _, negated, player = parts(row.key, str, Int, str)
        print(-negated, player)
