"""A node gets a write long after its outcome was reported as unknown. The recipe of docs/use/errors.md stops that."""

import re
import subprocess
from pathlib import Path

import pytest

from runner.clients import Client
from runner.cluster import PATIENCE, eventually
from runner.gate import operation_of

PAGE = Path(__file__).parents[4] / "docs/use/errors.md"
#: Follows the recipe. It tells of each failed put, and writes when it gets a line.
CALLER = """
import sys
from meridian_kv import Client, MeridianError

class Telling:
    def __init__(self, rows):
        self.rows = rows
        self.get = rows.get

    def put(self, *arguments, **options):
        try:
            return self.rows.put(*arguments, **options, deadline=2)
        except MeridianError as error:
            print(error.outcome, flush=True)
            input()
            raise

with Client(sys.argv[1], deadline=90, connect_deadline=90) as client:
    rows = client.keyspace("default")
    rows.put(sys.argv[2], "old")
    row = rows.get(sys.argv[2])
    print("ready", flush=True)
    input()
    print(replace(Telling(rows), row, b"mine"))
"""


def lost_puts(node, key):
    return [one for one in node.gate.lost if one.count(key) and operation_of(one) == "put"]


def reconnect(node):
    node.gate.disconnect()
    node.gate.open()


@pytest.mark.parametrize(("protection", "final"), [("a read", b"late"), ("a condition", b"newer")])
def test_only_a_condition_stops_a_late_write(protection, final, node, own, stack):
    clients = [Client(stack, program, node.addresses) for program in own]
    versions = [node.put(f"{client.name}row", "old").version for client in clients]
    stack.callback(reconnect, node)
    node.gate.lose_requests()
    puts = []
    for client, version in zip(clients, versions, strict=True):
        condition = {"ifVersion": str(version)} if protection == "a condition" else {}
        puts.append(client.send("put", key=f"{client.name}row", value="late", timeoutMs=3000, **condition))
    assert all(put.exception(PATIENCE).outcome == "unknown" for put in puts)
    reconnect(node)
    for client in clients:
        key = f"{client.name}row"
        assert node.row(key).value == b"old"
        node.put(key, "newer")
        node.deliver(lost_puts(node, key)[0])
        assert node.row(key).value == final, client.language


@pytest.mark.parametrize("first", ["arrives last", "arrives first", "loses to a rival"])
def test_the_recipe_of_the_page(first, node, own, installed, stack):
    if not any(program.language == "python" for program in own):
        pytest.skip("only for Python")
    [recipe] = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    key = f"recipe {first}"
    command = [installed / "python/python", "-c", recipe + CALLER, node.addresses[0], key]
    caller = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
    stack.callback(caller.kill)
    assert caller.stdout.readline() == "ready\n"
    stack.callback(reconnect, node)
    node.gate.lose_requests()
    caller.stdin.write("\n")
    assert caller.stdout.readline() == "unknown\n"
    eventually(lambda: lost_puts(node, key), "the put is lost")
    reconnect(node)
    late = lost_puts(node, key)[0]
    if first == "arrives first":
        assert node.deliver(late).write.applied
    elif first == "loses to a rival":
        node.put(key, "rival")
    printed, _ = caller.communicate("\n" * 20, PATIENCE)
    assert printed.split()[-1] == str(first != "loses to a rival")
    assert node.row(key).value == (b"rival" if first == "loses to a rival" else b"mine")
    node.put(key, "newer")
    node.deliver(late)
    assert node.row(key).value == b"newer"
