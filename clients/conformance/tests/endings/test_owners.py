"""A client gets a keyspace, a lease or a lock of another client, of the same cluster or of another."""

import pytest

from runner.clients import Client
from runner.fixtures import each
from runner.gate import GatedNode
from runner.program import HOUR_MS, put, step


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with GatedNode(tmp_path_factory.mktemp("ours")) as ours, GatedNode(tmp_path_factory.mktemp("theirs")) as theirs:
        yield ours, theirs


def uses_of(owner, key):
    """Each call that can take an object of the owner. A transaction also writes a row of its own client."""
    lease = owner.lease()
    lock = f"{owner.name}lock"
    owner("lock", name=lock, key=lock, ttlMs=HOUR_MS)
    foreign = {"owner": owner.name}
    calls = {"put": put(key, lease=lease), "touch": step("touch", key, lease=lease)}
    steps = {
        "get": step("get", key, **foreign),
        "scan": step("scan", prefix=key, **foreign),
        "put": put(f"{key}/moved", **foreign),
        "delete": step("delete", f"{key}/moved", **foreign),
        "requireAbsent": step("requireAbsent", f"{key}/absent", **foreign),
        "getMany": step("getMany", keys=[key], **foreign),
        "increment": step("increment", f"{key}/count", delta="1", **foreign),
        "put with a lease": put(key, lease=lease),
        "require": step("require", name=lock),
    }
    if owner.program.has_router:
        calls |= {op: step(op, f"{key}/{op}", name=f"{key}/{op}", lease=lease) for op in ("lock", "tryLock")}
        # A mirror of Python reads through the client of its watch.
        if owner.language == "rust":
            calls["mirror"] = step("mirror", name=key, prefix=key, **foreign)
    else:
        calls["snapshot"] = step("snapshot", **foreign)
    calls["batch"] = step("batch", steps=[put(key, lease=lease)])
    calls["atomic batch"] = step("batch", steps=[put(f"{key}/first"), put(key, lease=lease)], atomic=True)
    for name, one in steps.items():
        calls[f"transaction, {name}"] = step("transaction", steps=[put(f"{key}/own"), one])
        calls[f"transaction, {name}, caught"] = step("transaction", steps=[put(f"{key}/own"), one | {"caught": True}])
    return calls


def test_objects_of_another_cluster_are_refused_before_anything_is_sent(nodes, own, stack):
    ours, theirs = nodes

    def faults_of(program):
        client = Client(stack, program, ours.addresses)
        key = f"{client.name}foreign"
        faults = []
        for name, use in uses_of(Client(stack, program, theirs.addresses), key).items():
            error = client.error(**use, timeoutMs=10_000)
            outcomes = ["not applied", *([""] if name in ("snapshot", "mirror") else [])]
            if not error or error.kind != "CLUSTER_MISMATCH" or error.outcome not in outcomes:
                faults.append(f"{program.language}, {name}: {error or 'no error'}")
        if sent := [one for one in ours.gate.arrived + theirs.gate.arrived if one.count(key)]:
            faults.append(f"{program.language}: {len(sent)} requests were sent")
        return faults

    faults = sum(each(own, faults_of), [])
    assert not faults, "\n".join(faults)


def test_objects_of_two_clients_of_one_cluster_work_together(nodes, own, stack):
    ours, _ = nodes

    def test(program):
        client = Client(stack, program, ours.addresses)
        key = f"{client.name}shared"
        # The other client knows the node under another address.
        for name, use in uses_of(Client(stack, program, ours.listens), key).items():
            ours.delete(f"{key}/own")
            client(**use)
            assert use["op"] != "transaction" or ours.row(f"{key}/own"), f"{program.language}, {name}"
        assert ours.row(key).lease

    each(own, test)
