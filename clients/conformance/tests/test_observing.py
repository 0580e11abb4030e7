"""What programs can see of the clients for Go, TypeScript and Java: hooks and traces."""

import secrets
import subprocess

from runner.cluster import PATIENCE, eventually
from runner.fixtures import connect, each
from runner.program import put, result, results, step


class Hooks:
    """Collects what the hooks of a program have seen. A hook may run after its call has returned."""

    def __init__(self, program):
        self._program = program
        self._seen = {"calls": [], "events": []}

    def seen(self, kind, **fields):
        for name, more in self._program("observed").items():
            self._seen[name] += more
        return [one for one in self._seen[kind] if fields.items() <= one.items()]

    def wait_for(self, kind, **fields):
        eventually(lambda: self.seen(kind, **fields), f"a hook of {self._program.language} has seen {fields}")
        return self.seen(kind, **fields)


def test_a_hook_sees_each_call_once(single, thin):
    def test(program):
        hooks = Hooks(program)
        program("put", key=program.language, value="text")
        program("get", key=program.language)
        program.fails("increment", key=program.language, delta="1")
        program("delete", key=program.language)
        for op, kind in ("put", ""), ("get", ""), ("increment", "NOT_A_NUMBER"), ("delete", ""):
            [call] = hooks.wait_for("calls", op=op)
            assert (call["keyspace"], call["kind"], call["address"]) == (program.keyspace, kind, single.addresses[0])
            assert call["attempts"] >= 1

    each(connect(thin, single.addresses, single.keyspace()), test)


def test_hooks_see_connections_and_retries(single, thin):
    [proxy] = single.proxies
    programs = connect(thin, single.addresses, single.keyspace())
    hooks = [Hooks(one) for one in programs]

    def wait_for(event):
        for one in hooks:
            one.wait_for("events", event=event, address=proxy.address)

    wait_for("connected")
    results(one.send("put", key="a", value="") for one in programs)
    with proxy.refusing_clients():
        proxy.lose_answers()
        gets = [one.send("get", key="a") for one in programs]
        wait_for("silent")
        wait_for("failed")
    wait_for("closed")
    for one, get in zip(hooks, gets, strict=True):
        assert result(get)["value"] == ""
        [call] = one.wait_for("calls", op="get")
        assert call["kind"] == "" and call["attempts"] >= 2


def test_trace_context_reaches_the_node(single, collector, thin):
    """The requests are sent together, so they may share a message of the pipeline."""
    requests = {
        "Put": put("a"),
        "Get": step("get", "b"),
        "Increment": step("increment", "c", delta="1"),
        "Transact": step("transaction", steps=[put("d")]),
    }
    programs = connect(thin, single.addresses, single.keyspace())
    parents = [(one, name, secrets.token_hex(16), secrets.token_hex(8)) for one in programs for name in requests]
    results(one.send(**requests[name], traceparent=f"00-{trace}-{span}-01") for one, name, trace, span in parents)
    for program, name, trace, span in parents:
        eventually(lambda: name in collector.children(trace, span), f"{name} of {program.language} is traced")  # noqa: B023
        assert collector.children(trace, span) & requests.keys() == {name}


def test_the_opentelemetry_example_of_the_page_runs(single, collector, thin, installed):
    def test(program):
        command = [installed / program.language / "traced", single.addresses[0]]
        printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=PATIENCE, check=True).stdout
        spans = [tuple(line.split()[-2:]) for line in printed.splitlines()]
        assert len({trace for trace, _ in spans}) == 1, printed

        def has_children():
            children = [collector.children(*span) & {"Put", "Get"} for span in spans]
            return {"Put"} in children and {"Get"} in children

        eventually(has_children, f"the node has continued the spans of {program.language}: {printed}")

    each(thin, test)
