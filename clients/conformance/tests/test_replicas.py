"""Reads of Go, TypeScript and Java go to nodes that have the rows. Three of five nodes do."""

import pytest

from runner.api import kv
from runner.cluster import Cluster, eventually
from runner.fixtures import connect
from runner.program import put, results, step
from runner.routes import requests_for, wait_until_direct, wait_until_named
from runner.stalls import Stalls

KEY = "replicated/row"
#: The beginning of the record of a session token that has a version of the map.
MAP_RECORD = "01" + 16 * "0"
WEAK = {
    "eventual": step("get", KEY, level="eventual"),
    "bounded": step("get", KEY, level="bounded", stalenessMs=60_000),
    "session": step("get", KEY, session="s"),
    "scan": step("scan", prefix=KEY, limit=10, level="eventual"),
    "count": step("count", prefix=KEY, level="eventual"),
}


@pytest.fixture(scope="module")
def five(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("five"), nodes=5, proxied=True) as started:
        yield started


@pytest.fixture(scope="module")
def keyspace(five):
    name = five.keyspace("--replicas", "3")
    five.load(name, [(KEY, "1"), ("other", "1")])
    return name


def members(cluster, keyspace):
    addresses = {node["id"]: node["address"] for node in cluster.run("node", "list")}
    [partition] = cluster.run("partition", "list", "--keyspace", keyspace)
    return {addresses[replica["node"]] for replica in partition["replicas"]}


@pytest.fixture
def outsiders(five, keyspace, thin):
    """Programs whose home node has no replica."""
    return connect(thin, sorted(set(five.addresses) - members(five, keyspace)), keyspace)


@pytest.mark.parametrize("name", WEAK)
def test_weak_reads_name_their_partition_at_all_members_in_turn(name, five, keyspace, outsiders):
    def uses_all_members(program):
        with five.recording() as traffic:
            for _ in range(10):
                results([program.send(**WEAK[name]) for _ in range(8)])
        found = {(request.address, request.names_partition()) for request in traffic.naming(KEY)}
        return found == {(address, True) for address in members(five, keyspace)}

    for program in outsiders:
        program("session", name="s", token="")
        eventually(lambda: uses_all_members(program), f"{program.language} uses all members")  # noqa: B023


def test_reads_of_several_rows_and_verifies_go_to_the_leader(five, outsiders):
    def requests(key):
        # The write keeps the second get from being proved by its version.
        steps = [step("get", key), step("interfere", steps=[put("other")]), step("get", "other")]
        return [step("getMany", keys=[key, "other"]), step("transaction", steps=steps)]

    wait_until_direct(five, outsiders, [KEY], requests)


def test_a_client_without_a_choice_measures_no_distances(five, thin):
    keyspace = five.keyspace("--replicas", "1")
    holder = members(five, keyspace)
    # Earlier clients must have ended their surveys.
    results(program.send("close") for program in connect(thin, [*holder]))
    with Stalls() as stalls, five.recording() as traffic:
        for program in connect(thin, [*holder], keyspace):
            for call in 20 * [put(KEY), step("get", KEY), WEAK["eventual"]]:
                program(**call)
    assert set(traffic.connections) == holder or stalls.count or members(five, keyspace) != holder


def test_a_session_names_no_partition_of_an_older_map(single, thin):
    for program in connect(thin, single.addresses, single.keyspace()):
        wait_until_named(single, program, KEY, step("get", KEY))
        program("session", name="s", token=f"{MAP_RECORD}{1 << 40:016x}{0:016x}")
        with single.recording() as traffic:
            program.fails(**WEAK["session"], timeoutMs=300)
        assert not any(request.names_partition() for request in traffic.naming(KEY))


@pytest.mark.parametrize("read", [step("get", KEY), step("scan", prefix=KEY, limit=1), step("count", prefix=KEY)])
def test_a_session_remembers_the_map_of_a_split_partition(read, single, thin):
    keyspace = single.keyspace()
    single.run("partition", "split", "--keyspace", keyspace, "--at", "m")

    def is_first_read_named(program):
        calls = [step("session", name="s", token=""), {**read, "session": "s"}]
        return all(request.names_partition() for request in requests_for(single, program, KEY, calls))

    for program in connect(thin, single.addresses, keyspace):
        eventually(lambda: is_first_read_named(program), f"{program.language} names the partition")  # noqa: B023
        token = program("sessionToken", name="s")
        assert any(token.startswith(MAP_RECORD, at) for at in range(0, len(token), 50)), program.language


def test_a_session_remembers_a_split_and_a_merge_that_its_client_has_missed(single, thin):
    """Otherwise a node with the map from between them would ask the former child, which lacks all later writes."""
    programs = connect(thin, single.addresses, single.keyspace())
    for program in programs:
        wait_until_named(single, program, KEY, step("get", KEY))

    left = single.run("partition", "split", "--keyspace", programs[0].keyspace, "--at", "m")[0]["partition"]
    single.run("partition", "merge", left)

    # A client that has fetched the map meanwhile names its version instead.
    epoch_record = f"01{1 << 62 | left:016x}"
    for program in programs:
        program("session", name="s", token="")
        program("get", key=KEY, session="s")
        token = program("sessionToken", name="s")
        assert any(token.startswith((epoch_record, MAP_RECORD), at) for at in range(0, len(token), 50)), token


def test_a_write_that_names_a_former_partition_is_applied_once(single, thin):
    for program in thin:
        connect([program], single.addresses, single.keyspace())
        wait_until_named(single, program, KEY, put(KEY, "0"))
        single.run("partition", "split", "--keyspace", program.keyspace, "--at", "m")
        assert program("increment", key=KEY, delta="1")["number"] == "1"
        wait_until_named(single, program, KEY, put(KEY, "text"))
        single.run("partition", "split", "--keyspace", program.keyspace, "--at", "p")
        error = program.fails("increment", key=KEY, delta="1")
        assert (error.kind, error.outcome) == ("NOT_A_NUMBER", "not applied")


def test_a_write_that_names_its_partition_gives_the_leader_all_its_time(single, thin):
    """Otherwise a slow write would be sent again, over the same full links."""
    for program in thin:
        connect([program], single.addresses, single.keyspace())
        wait_until_named(single, program, KEY, put(KEY))
        first = requests_for(single, program, KEY, [put(KEY, timeoutMs=600_000)])[0]
        assert kv.Request.FromString(first.encoded).deadline_ms > 300_000, program.language
