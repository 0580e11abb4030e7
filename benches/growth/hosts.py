"""Hosts on one machine. Each has a network namespace, and a link of its own to a bridge. So have the clients."""

import ctypes
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

CLONE_NEWNET = 0x40000000
HOSTS_MAX = 64
CLIENTS = 253
BRIDGE = 254
# No setting of the caller reaches a server.
ENVIRONMENT = {"PATH": os.environ["PATH"], "NO_COLOR": "1"}


def address(host: int) -> str:
    return f"10.26.0.{host}"


def mac(host: int) -> str:
    return f"02:00:00:00:00:{host:02x}"


def batch(command: list[str], lines: list[str]) -> None:
    subprocess.run([*command, "-batch", "-"], input="\n".join([*lines, ""]), text=True, check=True)


def interface(name: str, host: int, congestion: str) -> list[str]:
    """The neighbours are permanent, because all namespaces together may learn only 1,024."""
    others = [*range(1, HOSTS_MAX + 1), CLIENTS, BRIDGE]
    neighbours = [f"neigh add {address(other)} lladdr {mac(other)} dev {name}" for other in others]
    # A wire carries single packets. Linux would queue 64 KiB as one, which a full queue drops again and again.
    up = f"link set {name} gso_max_segs 1 up"
    route = f"route replace {address(0)}/24 dev {name} congctl {congestion}"
    return ["link set lo up", f"addr add {address(host)}/24 dev {name}", up, route, *neighbours]


class Hosts:
    """Moves this process into a new namespace. `stack` ends all that is started there.

    All connections use the TCP congestion control `congestion`, whatever the default of the machine is.
    """

    def __init__(self, stack: ExitStack, folder: Path, congestion: str) -> None:
        if ctypes.CDLL(None).unshare(CLONE_NEWNET):
            raise PermissionError("network namespaces need root")
        batch(["ip"], [f"link add name hub address {mac(BRIDGE)} type bridge", *interface("hub", BRIDGE, congestion)])
        self.stack = stack
        self.folder = folder
        self.congestion = congestion
        self.inside: dict[int, list[str]] = {}
        # On the bridge itself, a client would take the queue before a node for its own. TCP would then keep only two
        # packets in it, while the other nodes fill it.
        self.at_clients = self._connect(CLIENTS)

    def spawn(self, words: list[str], log: Path | None = None) -> "subprocess.Popen[str]":
        file = self.stack.enter_context(log.open("w")) if log else None
        output = file or subprocess.PIPE
        process = subprocess.Popen(words, env=ENVIRONMENT, text=True, stdin=subprocess.PIPE, stdout=output, stderr=file)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def add(self, host: int) -> None:
        self.inside[host] = self._connect(host)

    def _connect(self, host: int) -> list[str]:
        """Makes a namespace with a link to the bridge. Returns the words that run a command there."""
        holder = self.spawn(["unshare", "--net", "cat"])
        ask(holder, "")
        inside = ["nsenter", f"--target={holder.pid}", "--net"]

        peer = f"name eth address {mac(host)} netns {holder.pid}"
        batch(["ip"], [f"link add name port{host} up master hub type veth peer {peer}"])
        batch([*inside, "ip"], interface("eth", host, self.congestion))
        return inside

    def start(self, host: int, words: list[str]) -> None:
        self.spawn([*self.inside[host], *words], self.folder / f"{host}.log")

    def limit(self, host: int, mbit: int) -> None:
        """Gives the link this rate in each direction."""
        rule = f"root tbf rate {mbit}mbit burst {max(80, mbit)}k latency 50ms"
        batch(["tc"], [f"qdisc add dev port{host} {rule}"])
        batch([*self.inside[host], "tc"], [f"qdisc add dev eth {rule}"])


def ask(process: "subprocess.Popen[str]", line: str) -> str:
    """Sends a line, and returns the answer."""
    assert process.stdin and process.stdout
    print(line, file=process.stdin, flush=True)
    answer: str = process.stdout.readline()
    if not answer:
        raise ChildProcessError(f"{process.args!r} has ended")
    return answer
