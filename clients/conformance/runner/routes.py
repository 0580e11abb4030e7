"""Finds out which nodes of a proxied cluster get the requests for a key."""

from runner.cluster import eventually
from runner.fixtures import each
from runner.history import KEYS
from runner.program import put, step

#: One key for each partition of a keyspace that is split at SPLITS. No other field has these bytes by chance.
ROUTED = [f"{key}/routed" for key in KEYS]


def read_and_write(key):
    return [step("get", key), put(key), step("transaction", steps=[put(key)])]


def leaders(cluster, keyspace, keys):
    return {key: cluster.addresses[cluster.leader(keyspace, key)] for key in keys}


def receivers(cluster, programs, keys, requests=read_and_write):
    """Each program makes some requests for each key. Returns for each key the addresses that have got them."""
    with cluster.recording() as traffic:
        each(programs, lambda one: [one(**request) for key in keys for request in requests(key)])
    return {key: {request.address for request in traffic.naming(key)} for key in keys}


def wait_until_direct(cluster, programs, keys, requests=read_and_write):
    """Waits until each program has once sent all its requests straight to the leaders."""

    def is_direct(program):
        expected = {key: {leader} for key, leader in leaders(cluster, program.keyspace, keys).items()}
        found = receivers(cluster, [program], keys, requests)
        if wrong := {key: (found[key], expected[key]) for key in keys if found[key] != expected[key]}:
            print(program.language, "has sent to, instead of:", wrong)
        return not wrong

    for program in programs:
        eventually(lambda: is_direct(program), f"{program.language} sends requests only to leaders")  # noqa: B023


def requests_for(cluster, program, text, calls):
    """Makes calls one after the other, and returns the requests that contain a text."""
    with cluster.recording() as traffic:
        for call in calls:
            program(**call)
    return traffic.naming(text)


def wait_until_named(cluster, program, text, call):
    """Waits until the requests of a call name their partition."""

    def is_named():
        return {request.names_partition() for request in requests_for(cluster, program, text, [call])} == {True}

    eventually(is_named, f"{program.language} names the partition of {call}")
