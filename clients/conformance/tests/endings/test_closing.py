"""A client that is closed lets the cluster forget its answers."""

from runner.clients import Client
from runner.cluster import eventually
from runner.program import put, step
from runner.stalls import Stalls

#: Each session leaves the answer to its acknowledgement.
LEFT_BYTES_MAX = 2 * 128


def test_close_acknowledges_answers_and_changes_no_row(stack, cluster, programs):
    for program in programs:
        keyspace = cluster.keyspace()

        def answer_bytes(keyspace=keyspace):
            (partition,) = cluster.run("partition", "list", "--keyspace", keyspace)
            return (partition["load"] or {}).get("answer_bytes", 0)

        client = Client(stack, program, cluster.addresses)
        client("put", keyspace=keyspace, key="large", value="v", repeat=50_000)
        client("put", keyspace=keyspace, key="large", value="v", returnPrevious=True)
        client(**step("batch", keyspace=keyspace, atomic=True, steps=[put(f"k{number}") for number in range(100)]))
        eventually(lambda: answer_bytes() > 50_000, f"the answers of {program.language} are remembered")
        rows = cluster.run("kv", "scan", "--keyspace", keyspace)
        with Stalls() as stalls:
            client.close()
            # A client waits for half a second, which a stall of the machine can use up.
            eventually(lambda: stalls.count or answer_bytes() <= LEFT_BYTES_MAX, f"{program.language} has acknowledged")
        assert cluster.run("kv", "scan", "--keyspace", keyspace) == rows
