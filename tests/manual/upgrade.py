#!/usr/bin/env python3
"""Takes a real cluster of the last release to this build, back, and up again under load, and checks that it loses nothing.

Three encrypted nodes have users, two of etcd's stores with roles and leases, and a backup. The old program writes rows with a
token, and two logins write keys at etcd's port. After each stage, every acknowledged write must be there, and the replicas must
have equal digests while rows expire. At the end the feature level is raised, all nodes are killed, and the backups of both releases
are restored into new clusters.

With `--feature-level 7`, the cluster is one in which nobody has run `cluster upgrade` after installing the last release. The first
node of this build must then raise the level by itself, and the way back must stay open.

Everything runs on loopback, in a folder that is removed unless something fails.
"""

import argparse
import base64
import http.client
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

Json = dict[str, Any]

NODES = 3
STORES = ("a", "b")
SEEDED_ROWS = 20_000
# On a busy machine, loading the rows can take longer than their TTL. Then they get the next one.
EXPIRING_TTLS_S = (5, 15, 45)
PATIENCE_S = 120
# The level of the last release. No node of this build serves below it.
LEVEL_OLDEST = 8
# Each writer must make this many writes after each restart, and ends by itself after the second number.
WRITES_PER_STEP = 10
WRITES_MAX = 100_000
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("MERIDIAN_")}


class Failure(Exception):
    """Something is lost or refused."""


def require(holds: bool, what: str) -> None:
    if not holds:
        raise Failure(what)


def eventually(what: str, holds: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE_S
    while not holds():
        require(time.monotonic() < end, f"not within {PATIENCE_S} s: {what}")
        time.sleep(0.1)


def free_ports(count: int) -> list[int]:
    with ExitStack() as held:
        return [held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Cluster:
    """Nodes on loopback. `program` runs the commands of the operator. Without `level`, the cluster has its newest."""

    def __init__(self, stack: ExitStack, name: str, program: Path, level: int | None = None) -> None:
        self.name = name
        self.program = program
        ports = free_ports(3 * NODES)
        self.addresses = [f"127.0.0.1:{port}" for port in ports[0::3]]
        self.http_ports = ports[1::3]
        self.etcd_ports = ports[2::3]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        stack.callback(self.kill)
        for node in range(NODES):
            self.start(node, program)
        init = "init" if level is None else f"init --feature-level {level}"
        eventually("the cluster is formed", lambda: self.run(init).returncode == 0)
        self.await_health()

    def start(self, node: int, program: Path) -> None:
        line = f"""start --data {self.name}{node} --listen {self.addresses[node]} --join {",".join(self.addresses)}
            --http 127.0.0.1:{self.http_ports[node]} --etcd-listen 127.0.0.1:{self.etcd_ports[node]} --tls certs/node"""
        with Path(f"{self.name}{node}.log").open("ab") as log:
            self.processes[node] = subprocess.Popen([program, *line.split()], stdout=log, stderr=log, env=ENVIRONMENT)

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def run(self, line: str, proof: str = "--tls certs/node", program: Path | None = None) -> "subprocess.CompletedProcess[str]":
        words = f"{line} {proof} --endpoints {','.join(self.addresses)} --deadline 30s".split()
        command = [str(program or self.program), *words]
        return subprocess.run(command, capture_output=True, text=True, env=ENVIRONMENT, timeout=PATIENCE_S, check=False)

    def must(self, line: str, proof: str = "--tls certs/node") -> str:
        done = self.run(line, proof)
        require(done.returncode == 0, f"{line}: {done.stderr}")
        return done.stdout

    def listed(self, line: str) -> list[Json]:
        return [json.loads(one) for one in self.must(f"{line} -o json").splitlines()]

    def level(self) -> int:
        return int(self.listed("cluster status")[0]["feature_level"])

    def is_ready(self, node: int) -> bool:
        require(self.processes[node].poll() is None, f"a node has ended; see {self.name}{node}.log")
        link = http.client.HTTPConnection("127.0.0.1", self.http_ports[node], timeout=10)
        try:
            link.request("GET", "/readyz")
            return link.getresponse().status == http.HTTPStatus.OK
        except (OSError, http.client.HTTPException):
            return False
        finally:
            link.close()

    def await_health(self) -> None:
        eventually("all nodes are ready", lambda: all(map(self.is_ready, range(NODES))))
        eventually("the cluster is healthy", lambda: '"healthy":true' in self.run("cluster status -o json").stdout)

    def etcd(self, path: str, body: Json, token: str | None, node: int = 0) -> Json:
        """Calls etcd's API. Without a token, it shows the certificate of a node. An answer without a header is an error."""
        tls = ssl.create_default_context(cafile="certs/node/ca.crt")
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if token is None:
            tls.load_cert_chain("certs/node/tls.crt", "certs/node/tls.key")
        link = http.client.HTTPSConnection("127.0.0.1", self.etcd_ports[node], timeout=30, context=tls)
        try:
            link.request("POST", f"/v3/{path}", json.dumps(body), {"Authorization": token} if token else {})
            answer: Json = json.loads(link.getresponse().read())
            return answer
        except (OSError, ValueError, http.client.HTTPException) as error:
            return {"message": str(error)}
        finally:
            link.close()

    def must_etcd(self, path: str, body: Json, token: str | None) -> Json:
        answer = self.etcd(path, body, token)
        require("header" in answer, f"{path}: {answer}")
        return answer

    def log_in(self, store: str) -> str:
        return str(self.must_etcd("auth/authenticate", {"name": f"app-{store}", "password": store}, "")["token"])

    def keys(self, store: str) -> dict[str, Json]:
        answer = self.must_etcd("kv/range", {"key": encoded("/app/"), "range_end": encoded("/app0")}, self.log_in(store))
        return {key["key"]: key for key in answer.get("kvs", [])}

    def rows(self) -> dict[str, Json]:
        return {row["key"]: row for row in self.listed("kv scan --keyspace orders")}


def fill(cluster: Cluster) -> None:
    Path("rows.tsv").write_text("".join(f"seed{number:05}\t{number}\n" for number in range(SEEDED_ROWS)))
    cluster.must("keyspace create orders --split-at seed10000,w")
    cluster.must("kv load rows.tsv --keyspace orders")
    cluster.must("keyspace create expiring --split-at seed10000")
    cluster.must("kv put lasting 1 --ttl 24h --keyspace orders")
    cluster.must("user add shop --write orders --save shop.token")
    for store in STORES:
        cluster.must(f"keyspace create _etcd.{store}")
        admin = cluster.must(f"user add admin-{store} --etcd-store {store} --admin *").strip()
        permission = {"permType": "READWRITE", "key": encoded("/app/"), "range_end": encoded("/app0")}
        cluster.must_etcd("auth/role/add", {"name": "app"}, admin)
        cluster.must_etcd("auth/role/grant", {"name": "app", "perm": permission}, admin)
        cluster.must_etcd("auth/user/add", {"name": f"app-{store}", "password": store}, admin)
        cluster.must_etcd("auth/user/grant", {"user": f"app-{store}", "role": "app"}, admin)
        cluster.must_etcd("lease/grant", {"ID": 7, "TTL": 86_400}, admin)
        cluster.must_etcd("kv/put", {"key": encoded("/app/leased"), "lease": 7}, admin)
        cluster.must_etcd("kv/put", {"key": encoded("/app/seed"), "value": encoded(store)}, admin)


class Load:
    """Writers that remember what was acknowledged: the version of each row, and the revision of each key."""

    def __init__(self, stack: ExitStack, cluster: Cluster, old: Path) -> None:
        self.cluster = cluster
        self.old = old
        self.acknowledged: dict[str, dict[str, int]] = {name: {} for name in ("orders", *STORES)}
        self.failures: list[str] = []
        self.tokens = {store: cluster.log_in(store) for store in STORES}
        self.ended = threading.Event()
        self.threads = [threading.Thread(target=self.write, args=[name]) for name in self.acknowledged]
        stack.callback(self.end)
        for thread in self.threads:
            thread.start()

    def write(self, name: str) -> None:
        for number in range(WRITES_MAX):
            if self.ended.is_set():
                return
            if name in STORES:
                self.put_key(name, number)
            else:
                self.put_row(number)

    def put_row(self, number: int) -> None:
        key = f"{'aw'[number % 2]}{number}"
        done = self.cluster.run(f"kv put {key} {key} --keyspace orders -o json", "--token-file shop.token", self.old)
        if done.returncode == 0:
            self.acknowledged["orders"][key] = int(json.loads(done.stdout)["version"])
        else:
            self.failures.append(done.stderr)

    def put_key(self, store: str, number: int) -> None:
        """A call to a node that restarts fails, because this client does not retry."""
        key = encoded(f"/app/{number}")
        answer = self.cluster.etcd("kv/put", {"key": key, "value": key}, self.tokens[store], number % NODES)
        if "header" in answer:
            self.acknowledged[store][key] = int(answer["header"]["revision"])

    def await_progress(self) -> None:
        goals = {name: len(written) + WRITES_PER_STEP for name, written in self.acknowledged.items()}
        eventually("all writers go on", lambda: all(len(self.acknowledged[name]) >= goals[name] for name in goals))

    def end(self) -> None:
        self.ended.set()
        for thread in self.threads:
            thread.join()


class Expected:
    """All that a cluster has at one time, and must keep."""

    def __init__(self, cluster: Cluster) -> None:
        self.rows = cluster.rows()
        self.keys = {store: cluster.keys(store) for store in STORES}
        self.users = cluster.listed("user list")

    def check(self, cluster: Cluster, is_restored: bool = False) -> None:
        rows = cluster.rows()
        fields = ["value"] if is_restored else ["value", "version"]
        changed = [key for key, row in self.rows.items() if any(rows.get(key, {}).get(name) != row[name] for name in fields)]
        require(not changed, f"rows are lost or changed: {changed[:10]}")
        cluster.must("kv get seed00001 --keyspace orders", "--token-file shop.token")
        refusal = cluster.run("kv put k v", "--token-file shop.token").stderr
        # A user does not learn of a keyspace on which it has no right.
        require("PERMISSION_DENIED" in refusal or "KEYSPACE_UNKNOWN" in refusal, f"a user has gained a right: {refusal}")
        for store, before in self.keys.items():
            now = cluster.keys(store)
            # A restore leaves out the keys of leases.
            changed = [name for name, key in before.items() if now.get(name) != key and not (is_restored and "lease" in key)]
            require(not changed, f"keys of the store {store} are lost or changed: {changed[:10]}")
            outside = cluster.etcd("kv/put", {"key": encoded("/other")}, cluster.log_in(store))
            require("permission denied" in outside.get("message", ""), f"a role has gained a right: {outside}")
        if not is_restored:
            require(cluster.listed("user list") == self.users, "the users have changed")


def check_stage(stage: str, cluster: Cluster, expected: Expected, load: Load) -> None:
    acknowledged = {name: dict(written) for name, written in load.acknowledged.items()}
    expected.check(cluster)
    rows = cluster.rows()
    found = {"orders": {key: int(row["version"]) for key, row in rows.items()}}
    for store in STORES:
        found[store] = {name: int(key["mod_revision"]) for name, key in cluster.keys(store).items()}
    for name, written in acknowledged.items():
        lost = [key for key, version in written.items() if found[name].get(key) != version]
        require(not lost, f"{stage}: acknowledged writes of {name} are lost: {lost[:10]}")
    require(not load.failures, f"{stage}: writes of the old program have failed: {load.failures[:3]}")
    print(f"{stage}: all {sum(map(len, acknowledged.values()))} acknowledged writes are there", flush=True)


def verify_while_rows_expire(cluster: Cluster) -> None:
    """Both programs must remove the same rows with each entry, and compute the same digests."""

    def count() -> int:
        return int(cluster.must("kv count --keyspace expiring"))

    def outlast_their_load(ttl_s: int) -> bool:
        end = (datetime.now(UTC) + timedelta(seconds=ttl_s)).isoformat()
        lines = [f"seed{number:05},{number},{end}\n" for number in range(SEEDED_ROWS)]
        Path("expiring.csv").write_text("key,value,expires\n" + "".join(lines))
        cluster.must("kv load expiring.csv --keyspace expiring")
        return count() > 0

    def are_gone() -> bool:
        cluster.must("cluster verify")
        return count() == 0

    require(any(map(outlast_their_load, EXPIRING_TTLS_S)), "the rows have expired before they could be compared")
    eventually("the rows have expired", are_gone)
    cluster.must("cluster verify")


def roll(cluster: Cluster, program: Path, after_each: Callable[[str], None]) -> None:
    version = subprocess.check_output([program, "version"], text=True).split()[-1]
    for node in range(NODES):
        cluster.processes[node].terminate()
        cluster.processes[node].wait(PATIENCE_S)
        cluster.start(node, program)
        cluster.await_health()
        after_each(f"{node + 1} of {NODES} nodes run {version}")
    releases = [node["release"] for node in cluster.listed("node list")]
    require(all(version.startswith(release) for release in releases), f"the nodes say that they run {releases}")


def check_restore(name: str, new: Path, expected: Expected) -> None:
    with ExitStack() as stack:
        cluster = Cluster(stack, f"from-{name}", new)
        cluster.must(f"backup restore {name} --users")
        expected.check(cluster, is_restored=True)
    print(f"{name} is restored with {len(expected.rows)} rows, its stores and its users", flush=True)


def upgrade(old: Path, new: Path, level: int) -> None:
    subprocess.run([old, "cert", "new", "certs", "127.0.0.1"], check=True, capture_output=True)
    with ExitStack() as stack:
        cluster = Cluster(stack, "node", old, level)
        fill(cluster)
        first = Expected(cluster)
        require(len(first.rows) == SEEDED_ROWS + 1, "the rows are loaded")
        cluster.must("backup create old-backup --users")
        shutil.copytree("old-backup", "continued-backup")
        require(cluster.level() == level, f"the cluster begins at feature level {cluster.level()}")
        load = Load(stack, cluster, old)

        def check(stage: str) -> None:
            load.await_progress()
            check_stage(stage, cluster, first, load)
            verify_while_rows_expire(cluster)

        def check_after_restart(stage: str) -> None:
            # A higher level would end the way back.
            eventually(f"{stage}: the feature level is {LEVEL_OLDEST}", lambda: cluster.level() == LEVEL_OLDEST)
            check(stage)

        for program in (new, old, new):
            roll(cluster, program, check_after_restart)

        cluster.program = new
        cluster.must("cluster upgrade")
        check(f"feature level {level} has become {cluster.level()}")
        load.end()
        cluster.kill()
        for node in range(NODES):
            cluster.start(node, new)
        cluster.await_health()
        cluster.program = old
        check_stage("all nodes were killed", cluster, first, load)
        cluster.program = new
        cluster.must("cluster verify")
        last = Expected(cluster)
        cluster.must("backup create continued-backup --users")
    check_restore("old-backup", new, first)
    check_restore("continued-backup", new, last)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="the program of the last release: tests/manual/released.sh builds it")
    parser.add_argument("new", type=Path, help="the program of this build")
    levels = range(LEVEL_OLDEST - 1, LEVEL_OLDEST + 1)
    parser.add_argument("--feature-level", type=int, choices=levels, default=LEVEL_OLDEST, help="of the cluster at first")
    options = parser.parse_args()
    programs = [options.old.resolve(), options.new.resolve()]
    if not all(os.access(program, os.X_OK) and program.is_file() for program in programs):
        parser.error("both arguments must be programs")
    folder = tempfile.mkdtemp(prefix="meridian-upgrade-")
    os.chdir(folder)
    try:
        upgrade(programs[0], programs[1], options.feature_level)
    except (Failure, subprocess.SubprocessError) as error:
        print(f"FAILED: {error}\nThe logs are in {folder}.", file=sys.stderr)
        return 1
    shutil.rmtree(folder)
    print("nothing was lost")
    return 0


if __name__ == "__main__":
    sys.exit(main())
