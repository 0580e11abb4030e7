"""The programs of examples/leaderboard work on the same rows."""

import subprocess

from runner.cluster import PATIENCE, Cluster


def test_each_language_moves_the_entries_of_the_others(pytestconfig, installed, tmp_path):
    scores = {}
    with Cluster(tmp_path, nodes=1) as cluster:
        for turn, language in enumerate(pytestconfig.getoption("languages").split(",")):
            for name, score in [("Ann Marie", 9 + turn), ("Ann", 19 - 9 * turn), (f"#{turn} 100%", -turn)]:
                command = [installed / language / "leaderboard", cluster.addresses[0], name, str(score)]
                printed = subprocess.check_output(command, text=True, timeout=PATIENCE)

                scores[name] = score
                rank = 1 + sum(other > score for other in scores.values())
                best = sorted(scores, key=lambda player: (-scores[player], player))[:3]
                assert printed.splitlines() == [f"rank {rank}", *(f"{scores[one]} {one}" for one in best)], language
        assert cluster.run("kv", "count")[0]["count"] == 2 * len(scores)
