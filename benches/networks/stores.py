"""The stores that the rows measure: Meridian with one of its clients, and etcd."""

import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from bed import Bed, Failure, eventually, finish, host
from cluster import PORT, SHORT_LOG, Cluster, Load, Setup

HERE = Path(__file__).resolve().parent
ETCD_CLIENT = HERE.parents[1] / "target/etcd-calls"
ETCD_PORT = 2379
ROW_BYTES = 1_000


class Meridian(Cluster):
    """Its client is `meridian bench`, which uses the Rust library."""

    levels: tuple[str, ...] = ("linearizable", "lease", "bounded=1s", "session", "eventual")
    retries_puts = True

    def prepare_gets(self) -> None:
        self.must(1, "bench get --keyspace default --keys 64 --rate 1 --warmup 0 --seconds 1")

    def gets(self, site: int, level: str, flags: str, warmup_s: int) -> Load:
        if level == "session":
            level += "=" + self.json(site, "kv put k v")[0]["session_token"]
        return self.load(site, "get", f"--consistency {level} {flags}", warmup_s=warmup_s)

    def has_flag(self, command: str, flag: str) -> bool:
        return flag in self.run(1, f"{command} --help").stdout

    def can_write_soon(self, site: int) -> bool:
        return self.works(site, "kv put k v --deadline 1s")

    def transfer(self, site: int, kind: str, rows: int) -> float:
        """Loads, scans or backs up all rows. Returns the seconds."""
        line = {"load": "kv load", "scan": "kv scan -o plain", "backup": "backup create"}[kind]
        paths = []
        if kind == "load":
            paths = [self.rows(rows, ROW_BYTES)]
        elif kind == "backup":
            paths = [self.bed.folder / "backup"]
        began = time.monotonic()
        self.must(site, line, *paths)
        return time.monotonic() - began


class Library(Meridian):
    """Its client is a program of the conformance suite."""

    def __init__(self, bed: Bed, program: Path, setup: Setup, client: Path) -> None:
        super().__init__(bed, program, setup)
        self.client = client

    def load(self, site: int, kind: str, flags: str, keyspace: str = "default", warmup_s: int = 0) -> Load:
        # A reader gets all addresses, and has to find the near node itself.
        addresses = ",".join(f"{host(one)}:{PORT}" for one in (self.sites if kind == "get" else [site]))
        words = f"{addresses} {kind} --keyspace {keyspace} --warmup {warmup_s} {flags}".split()
        return Load(self.bed.spawn(site, sys.executable, HERE / "drive.py", self.client, *words), kind)


class EtcdClient:
    """The calls of etcd's own client."""

    bed: Bed
    levels: tuple[str, ...] = ("linearizable", "eventual")
    retries_puts = False

    def spawn_client(self, site: int, line: str) -> subprocess.Popen[str]:
        return self.bed.spawn(site, ETCD_CLIENT, f"{host(site)}:{ETCD_PORT}", *line.split())

    def load(self, site: int, kind: str, flags: str, warmup_s: int = 0) -> Load:
        return Load(self.spawn_client(site, f"{kind} --warmup {warmup_s} {flags}"), kind)

    def prepare_gets(self) -> None:
        finish(self.spawn_client(1, "load --rows 64"))

    def gets(self, site: int, level: str, flags: str, warmup_s: int) -> Load:
        return self.load(site, "get", f"--serializable={level == 'eventual'} {flags}", warmup_s)

    def can_write_soon(self, site: int) -> bool:
        return finish(self.spawn_client(site, "probe --deadline 1s")).returncode == 0


class EtcdPort(EtcdClient, Meridian):
    """Meridian with etcd's client."""

    def __init__(self, bed: Bed, program: Path, _: Setup) -> None:
        super().__init__(bed, program, Setup(settings=(f"etcd.listen=0.0.0.0:{ETCD_PORT}",)))

    def form(self) -> None:
        if not self.has_flag("start", "--etcd-listen"):
            raise Failure("this release does not speak etcd's API")
        super().form()
        eventually("a write at each port", lambda: all(map(self.can_write_soon, self.sites)))

    def leader(self, asked: int = 1) -> int | None:
        return next(iter(self.leaders(asked, "_etcd")), None)


class Etcd(EtcdClient):
    """Three members of etcd, with the methods of `Meridian` that the rows use."""

    def __init__(self, bed: Bed, program: Path, setup: Setup) -> None:
        self.bed = bed
        self.program = program
        self.has_short_log = setup.settings == SHORT_LOG
        self.sites = range(1, 4)
        self.nodes: dict[int, subprocess.Popen[str]] = {}

    def form(self) -> None:
        for site in self.sites:
            self.start(site)
        eventually("a write from each site", lambda: all(map(self.can_write_soon, self.sites)))

    def start(self, site: int) -> None:
        peers = {other: f"http://{host(other)}:{ETCD_PORT + 1}" for other in self.sites}
        url = f"http://{host(site)}:{ETCD_PORT}"
        words = [f"--name=site{site}", f"--data-dir={self.bed.folder}/data{site}", "--log-level=warn"]
        words += [f"--listen-client-urls={url},http://127.0.0.1:{ETCD_PORT}", f"--advertise-client-urls={url}"]
        words += [f"--listen-peer-urls={peers[site]}", f"--initial-advertise-peer-urls={peers[site]}"]
        words += ["--initial-cluster=" + ",".join(f"site{other}={peer}" for other, peer in peers.items())]
        if self.has_short_log:
            words += ["--snapshot-count=50", "--snapshot-catchup-entries=10"]
        self.nodes[site] = self.bed.serve(site, self.program, *words)

    def spawn_client(self, site: int, line: str) -> subprocess.Popen[str]:
        member = site if site in self.sites else self.roles()[0]
        return self.bed.spawn(site, ETCD_CLIENT, f"{host(member)}:{ETCD_PORT}", *line.split())

    def transfer(self, site: int, kind: str, rows: int) -> float:
        process = self.spawn_client(site, f"{kind} --rows {rows} --value-bytes {ROW_BYTES} --deadline 60s")
        began = time.monotonic()
        done = finish(process)
        if done.returncode != 0:
            raise Failure(done.stderr)
        return time.monotonic() - began

    def roles(self) -> list[int]:
        leads = partial(self.bed.metric, port=ETCD_PORT, name="etcd_server_is_leader")
        leader = eventually("an election", lambda: next(filter(leads, self.sites), None))
        return [leader, *(site for site in self.sites if site != leader)]

    def term(self, asked: int) -> int:
        return int(self.bed.metric(asked, ETCD_PORT, "etcd_server_leader_changes_seen_total"))

    def has_installed_snapshot(self, site: int) -> bool:
        return self.bed.metric(site, ETCD_PORT, "etcd_network_snapshot_receive_success") > 0


Store = Meridian | Etcd
# What a row has measured, by names that end in their unit. `None` is something that did not happen in time.
Figures = dict[str, float | None]
