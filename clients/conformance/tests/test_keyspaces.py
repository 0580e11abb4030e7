"""Clients create and list keyspaces."""

from runner.fixtures import each


def test_a_client_creates_keyspaces_and_all_list_them(cluster, programs):
    def test(program):
        ordered = f"ordered-{program.language}"
        is_created = program("createKeyspace", name=ordered, splitAt=["m"])
        attempts = [one for one in traffic.naming(ordered) if one.method == "CreateKeyspace"]
        # A repeated attempt finds the keyspace of the first one.
        assert is_created is True or len(attempts) > 1
        assert program("createKeyspace", name=ordered, splitAt=["m"]) is False
        hashed = f"hashed-{program.language}"
        program("createKeyspace", name=hashed, hashed=True, partitions=3, replicas=1)
        for name in ordered, hashed:
            assert program("put", keyspace=name, key="a", value="")["applied"]
        assert program.fails("createKeyspace", name="no name!").kind == "NAME_INVALID"
        return ordered, hashed

    with cluster.recording() as traffic:
        made = each(programs, test)
    listed = cluster.run("keyspace", "list")
    known = {one["keyspace"]: (one["layout"], one["replicas"], one["partitions"]) for one in listed}
    for ordered, hashed in made:
        assert (known[ordered], known[hashed]) == (("ordered", 3, 2), ("hashed", 1, 3))
    for program in programs:
        assert program("keyspaces") == sorted(known)
