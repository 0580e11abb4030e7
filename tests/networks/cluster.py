"""A cluster of Meridian in a bed, with one node in each of its first sites, and commands that run beside a node."""

import base64
import json
import random
import time
from dataclasses import dataclass
from pathlib import Path
from subprocess import CompletedProcess, Popen
from typing import Any

from bed import PATIENCE_S, Bed, Failure, eventually, finish, host
from names import NameServers

PORT = 7170
HTTP_PORT = 7270
# With these settings, a partition keeps little more log than the size of its rows.
SHORT_LOG = (
    "raft.snapshot_bytes=256KiB",
    "raft.log_node_bytes=1MiB",
    "raft.log_keep_bytes=64KiB",
    "raft.log_bytes_max=64KiB",
)


@dataclass(frozen=True)
class Setup:
    nodes: int = 3  # Each node has a replica of every partition.
    tls: bool = False
    settings: tuple[str, ...] = ()
    older: tuple[int, ...] = ()  # These sites run release 0.8.
    drained: int | None = None  # This site leads no partition.
    names: str | None = None  # "each": nodes advertise names. "shared": `join` is one name for all nodes.


@dataclass(frozen=True)
class Calls:
    """The result of a `Load`."""

    answered: int
    errors: dict[str, int]
    median_s: float
    longest_s: float
    seconds: float

    def __str__(self) -> str:
        times = f" (median {self.median_s:.2f} s, longest {self.longest_s:.2f} s)" if self.answered else ""
        return f"{self.answered} answered{times}, errors: {self.errors or 'none'}"


class Load:
    """A running `meridian bench`. The constructor returns when the first call begins."""

    def __init__(self, process: Popen[str], kind: str) -> None:
        assert process.stderr
        self.process = process
        self.kind = kind
        said = ""
        for line in process.stderr:
            if line.startswith(kind):
                self.began = time.monotonic()
                return
            said += line
        raise Failure(f"the load did not begin: {said}")

    def result(self) -> Calls:
        done = finish(self.process, 2 * PATIENCE_S)
        if not done.stdout:
            raise Failure(f"the load has no result: {done.stderr}")
        report = json.loads(done.stdout.splitlines()[0])
        latency_us = report["latency_us"].get(self.kind, {})
        return Calls(
            answered=report["operations"],
            errors=report["errors_by_reason"],
            median_s=latency_us.get("p50", 0) / 1e6,
            longest_s=latency_us.get("max", 0) / 1e6,
            seconds=time.monotonic() - self.began,
        )


class Cluster:
    def __init__(self, bed: Bed, program: Path, setup: Setup, older: Path | None = None) -> None:
        self.bed = bed
        self.program = program
        self.setup = setup
        self.older = older
        self.sites = range(1, setup.nodes + 1)
        self.client_site = setup.nodes + 1  # It has no node.
        self.nodes: dict[int, Popen[str]] = {}
        self._tls: list[str] = []
        if setup.names:
            self.names = NameServers(bed)
            self.names.records["all.test"] = [host(site) for site in self.sites]

    def form(self) -> None:
        """Starts the nodes, and waits until each has its replicas and takes writes."""
        if self.setup.tls:
            self.make_certificates()
        for site in self.sites:
            self.start(site)
        # The cluster begins with the feature level of the node that forms it.
        first = min(self.setup.older, default=1)
        eventually("init", lambda: self.works(first, f"init --replicas {self.setup.nodes}"))
        eventually("a healthy cluster", self.is_whole)
        if drained := self.setup.drained:
            eventually("a drain", lambda: self.works(first, f"node drain site{drained}"))
        self.wait_for_writes()

    def make_certificates(self) -> None:
        """Later starts and commands use them."""
        folder = self.bed.folder / "certificates"
        finish(self.bed.spawn(1, self.program, "cert", "new", folder, "localhost")).check_returncode()
        self._tls = ["--tls", f"{folder}/node"]

    def is_whole(self) -> bool:
        """Whether each node finds the cluster healthy, with a replica in each site."""
        return all(map(self._looks_whole, self.sites))

    def _looks_whole(self, site: int) -> bool:
        partitions = self.json(site, "partition list")
        if not partitions or len(partitions[0]["replicas"]) < self.setup.nodes:
            return False
        return any(status["healthy"] for status in self.json(site, "cluster status"))

    def start(self, site: int) -> None:
        """Starts or restarts the node of a site."""
        program = self.older if site in self.setup.older else self.program
        assert program
        name = "site{}.test".format if self.setup.names == "each" else host
        others = [name(other) for other in self.sites if other != site]
        join = ",".join(f"{other}:{PORT}" for other in (["all.test"] if self.setup.names == "shared" else others))
        words = ["start", "--data", f"{self.bed.folder}/data{site}", "--name", f"site{site}", "--zone", f"zone{site}"]
        words += ["--listen", f"{host(site)}:{PORT}", "--http", f"127.0.0.1:{HTTP_PORT}", "--join", join]
        words += ["--advertise", f"{name(site)}:{PORT}"]
        words += self._tls or ["--insecure"]
        words += [f"--set={setting}" for setting in self.setup.settings]
        self.nodes[site] = self.bed.serve(site, program, *words)

    def spawn(self, site: int, line: str, *paths: Path) -> Popen[str]:
        """Starts a command in a site. It gets the address of the node there, or else of the first node."""
        endpoint = f"{host(site if site in self.sites else 1)}:{PORT}"
        return self.bed.spawn(site, self.program, *line.split(), *paths, "--endpoints", endpoint, *self._tls)

    def run(self, site: int, line: str, *paths: Path) -> CompletedProcess[str]:
        return finish(self.spawn(site, line, *paths))

    def run_plain(self, site: int, line: str) -> CompletedProcess[str]:
        """Runs a command at the first node, without a certificate."""
        return finish(self.bed.spawn(site, self.program, *line.split(), "--endpoints", f"{host(1)}:{PORT}"))

    def works(self, site: int, line: str) -> bool:
        return self.run(site, line).returncode == 0

    def must(self, site: int, line: str, *paths: Path) -> str:
        done = self.run(site, line, *paths)
        if done.returncode != 0:
            raise Failure(f"`{line}` failed in site {site}: {done.stderr.strip()[-400:]}")
        return done.stdout

    def json(self, site: int, line: str) -> list[dict[str, Any]]:
        return [json.loads(one) for one in self.run(site, f"{line} -o json").stdout.splitlines()]

    def load(self, site: int, kind: str, flags: str, keyspace: str = "default", warmup_s: int = 0) -> Load:
        line = f"bench {kind} --keyspace {keyspace} --keys 64 --prepared --warmup {warmup_s} -o json {flags}"
        return Load(self.spawn(site, line), kind)

    def can_write(self, site: int) -> bool:
        return self.works(site, "kv put k v")

    def wait_for_writes(self) -> None:
        eventually("a write from each site", lambda: all(map(self.can_write, self.sites)))

    def leaders(self, asked: int, keyspace: str = "default") -> list[int | None]:
        """The site that leads each partition of a keyspace, according to one node."""
        by_address = {f"{host(site)}:{PORT}": site for site in self.sites}
        by_id = {node["id"]: by_address[node["address"]] for node in self.json(asked, "node list")}
        return [by_id.get(one["leader"]) for one in self.json(asked, f"partition list --keyspace {keyspace}")]

    def leader(self, asked: int = 1) -> int | None:
        return next(iter(self.leaders(asked)), None)

    def roles(self) -> list[int]:
        """The site that leads the keyspace `default`, and then those of its followers."""
        leader = eventually("an election", self.leader)
        return [leader, *(site for site in self.sites if site != leader)]

    def term(self, asked: int) -> int:
        return int(eventually("a list of partitions", lambda: self.json(asked, "partition list"))[0]["term"])

    def doctor(self, asked: int) -> str:
        return self.run(asked, "cluster doctor").stdout

    def has_installed_snapshot(self, site: int) -> bool:
        return self.bed.metric(site, HTTP_PORT, "meridian_raft_snapshots_installed_total") > 0

    def rows_at(self, site: int) -> int:
        """The number of rows that the node of a site has applied."""
        return int(self.bed.metric(site, HTTP_PORT, "meridian_rows"))

    def rows(self, count: int, value_bytes: int) -> Path:
        """Makes a file for `kv load`, with values that cannot be compressed much."""
        path = self.bed.folder / "rows.jsonl"
        with open(path, "w") as file:
            for number in range(count):
                value = base64.b64encode(random.randbytes(value_bytes * 3 // 4)).decode()
                print(json.dumps({"key": f"row{number:07}", "value": value}), file=file)
        return path


def names_disk(diagnosis: str, site: int) -> bool:
    """Whether the doctor blames the disk of a site. Its guess that a disk may be full does not count."""
    return any(f"site{site}" in one and "disk" in one and "may be full" not in one for one in diagnosis.splitlines())
