"""Starts a node from the files of a crash state, and compares what it serves with what was acknowledged."""

import json
import re
import subprocess

from commands import Refused, meridian, summary, until_done
from guest import free_port

START_SECONDS = 60


class Ended(Exception):
    """The node has not started."""


def served(program, port, may_be_new):
    """The items that the node has. It must also take a write in each partition."""

    def command(*words):
        return meridian(program, port, *words)

    if may_be_new:
        # An operator whose `init` got no answer runs it again. It is refused if the cluster exists.
        try:
            command("init", "--replicas", "1")
        except Refused:
            command("cluster", "status")

    rows = [json.loads(line) for line in command("kv", "scan", "-o", "json").splitlines()]
    found = {("row", row["key"]): summary(row["value"]) for row in rows}
    pair = (found.get(("row", "a")), found.get(("row", "z")))
    found["pair"] = pair if any(pair) else None
    found["cluster"] = True
    for name in re.findall(r"^t\d+\b", command("keyspace", "list", "-o", "plain"), re.MULTILINE):
        found["keyspace", name] = command("kv", "scan", "--keyspace", name, "-o", "plain") == ""

    command("kv", "transact", "--put", "a-new=1", "--put", "f-new=1", "--put", "z-new=1")
    return found


def count_backups(program, port, copies):
    count = len(meridian(program, port, "backup", "list", copies, "-o", "plain").splitlines())
    if count:
        meridian(program, port, "backup", "verify", copies)
    return count or None


def faults_of(program, folder, allowed):
    port = free_port()
    log = folder / "node.log"
    words = ["start", "--data", folder / "data", "--listen", f"127.0.0.1:{port}", "--http", "127.0.0.1:0"]
    with log.open("w") as file:
        node = subprocess.Popen([program, *words], stdout=file, stderr=file, stdin=subprocess.DEVNULL, env={})

    def read():
        if node.poll() is not None:
            raise Ended("the node has ended")
        if "listening on" not in log.read_text():
            raise Refused("the node does not listen")
        return served(program, port, may_be_new=allowed.get("cluster") != {True})

    try:
        found = until_done(START_SECONDS, read)
        # A backup that was not reported may be unfinished.
        if None not in allowed.get("backups", {None}):
            found["backups"] = count_backups(program, port, folder / "copies")
        faults = [f"{item} is {found.get(item)}, and not one of {values}" for item, values in allowed.items() if found.get(item) not in values]
    except (Refused, Ended) as error:
        faults = [str(error)]
    finally:
        node.kill()
        node.wait()

    return faults + [line for line in log.read_text().splitlines() if re.search(r"ERROR|^error|panic|damage", line)]
