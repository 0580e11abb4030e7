#!/usr/bin/env python3
"""Runs Kubernetes' API server and controllers on three nodes of Meridian, then on etcd, and compares the objects.

On Meridian, the leader of the store is killed while objects are created, all nodes are killed and restarted, and at the end a
backup is restored into a new cluster. Everything runs on loopback, in a folder that is removed unless something fails.

Needs kube-apiserver, kube-controller-manager (conda-forge: kubernetes-server), etcd and openssl on the path. The program of
Meridian is $MERIDIAN_BIN, else target/release/meridian.
"""

import argparse
import http.client
import json
import os
import secrets
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, TypeVar

sys.path.insert(0, str(Path(__file__).parents[2] / "clients/conformance"))
from runner import nodes as conformance  # noqa: E402

MERIDIAN = str(Path(os.environ.get("MERIDIAN_BIN", Path(__file__).parents[2] / "target/release/meridian")).resolve())
os.environ["MERIDIAN_PROGRAM"] = MERIDIAN
PATIENCE_S = 180
MAPS = "/api/v1/namespaces/trial/configmaps"
DEPLOYMENTS, PODS_EACH = 20, 5
Objects = dict[str, Any]
Found = TypeVar("Found")


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def require(holds: bool, what: str) -> None:
    if not holds:
        sys.exit(f"error: this does not hold: {what}")


def eventually(what: str, look: Callable[[], Found]) -> Found:
    until = time.monotonic() + PATIENCE_S
    while not (found := look()):
        require(time.monotonic() < until, what)
        time.sleep(0.2)
    return found


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def start(stack: ExitStack, name: str, line: str) -> subprocess.Popen[bytes]:
    """Starts a process that ends with the stack. In `line`, the word `meridian` stands for the program."""
    words = [MERIDIAN if word == "meridian" else word for word in line.split()]
    with open(f"{name}.log", "ab") as log:
        process = subprocess.Popen(words, stdout=log, stderr=log)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def meridian(line: str) -> str:
    """Returns the output of a command, and nothing if it fails."""
    with open("commands.log", "a") as log:
        done = subprocess.run([MERIDIAN, *line.split()], stdout=subprocess.PIPE, stderr=log, text=True, check=False)
    return done.stdout if done.returncode == 0 else ""


def make_keys() -> None:
    """Writes the certificates and the signing key of service accounts into the current folder."""
    require(bool(meridian("cert new certs 127.0.0.1") and meridian("cert user certs kube-apiserver")), "certificates are made")
    subprocess.run(["openssl", "genrsa", "-out", "accounts.key", "2048"], check=True, capture_output=True)


class Nodes:
    """An encrypted cluster of Meridian, in which the user of the API server may write the store."""

    def __init__(self, stack: ExitStack, name: str) -> None:
        Path(name).mkdir()
        self.cluster = conformance.Nodes(Path(name), tls=Path("certs/node"))
        self.addresses = self.cluster.addresses
        self.ports = [self.cluster.reserve_address() for _ in self.addresses]
        self.cluster.flags = [["--etcd-listen", port] for port in self.ports]
        stack.enter_context(self.cluster).run("user", "add", "kube-apiserver", "--write", "_etcd")
        user = "certs/users/kube-apiserver"
        self.flags = "--etcd-servers=" + ",".join(f"https://{port}" for port in self.ports)
        self.flags += f" --etcd-cafile={user}/ca.crt --etcd-certfile={user}/tls.crt --etcd-keyfile={user}/tls.key"

    def run(self, line: str) -> str:
        return meridian(f"{line} --tls certs/node --endpoints {','.join(self.addresses)}")

    def leader(self) -> int:
        leader = json.loads(self.run("partition list --keyspace _etcd -o json"))["leader"]
        nodes = map(json.loads, self.run("node list -o json").splitlines())
        return self.addresses.index(next(node["address"] for node in nodes if node["id"] == leader))

    def kill_and_restart(self, indices: list[int]) -> None:
        with self.cluster.down(*indices):
            time.sleep(5)


class Kubernetes:
    """The API server and the controllers."""

    def __init__(self, stack: ExitStack, store_flags: str, controller_flags: str = "") -> None:
        self.address, self.token, self.local = free_address(), secrets.token_hex(16), threading.local()
        Path("tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        start(stack, "apiserver", f"""kube-apiserver {store_flags} --bind-address=127.0.0.1 --advertise-address=127.0.0.1
            --secure-port={self.address.split(":")[1]} --endpoint-reconciler-type=none --token-auth-file=tokens.csv
            --tls-cert-file=certs/node/tls.crt --tls-private-key-file=certs/node/tls.key --service-cluster-ip-range=10.0.0.0/24
            --service-account-issuer=trial --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
            --etcd-compaction-interval=20s --event-ttl=30s""")  # fmt: skip
        self.call("GET", "/readyz")
        authority = str(Path("certs/node/ca.crt").resolve())
        Path("kubeconfig").write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "it",
            "clusters": [{"name": "it", "cluster": {"server": f"https://{self.address}", "certificate-authority": authority}}],
            "users": [{"name": "it", "user": {"token": self.token}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
        }))  # fmt: skip
        start(stack, "controllers", f"""kube-controller-manager {controller_flags} --kubeconfig=kubeconfig
            --secure-port=0 --leader-elect=false""")  # fmt: skip

    def send(self, method: str, path: str, body: Any = None) -> http.client.HTTPResponse:
        if not hasattr(self.local, "connection"):
            context = ssl.create_default_context(cafile="certs/node/ca.crt")
            self.local.connection = http.client.HTTPSConnection(self.address, context=context, timeout=PATIENCE_S)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"authorization": f"Bearer {self.token}", "content-type": kind}
        self.local.connection.request(method, path, body and json.dumps(body), headers)
        response: http.client.HTTPResponse = self.local.connection.getresponse()
        return response

    def call(self, method: str, path: str, body: Any = None) -> bytes:
        """Repeats a request until it has had its effect."""
        done = {"POST": 409, "DELETE": 404}.get(method)

        def attempt() -> bytes:
            try:
                response = self.send(method, path, body)
                content = response.read()
                return content if response.status < 300 or response.status == done else b""
            except (OSError, http.client.HTTPException):
                self.local.connection.close()
                return b""

        return eventually(f"{method} {path} succeeds", attempt)

    def items(self, path: str) -> Iterator[Any]:
        token = ""
        while True:
            page = json.loads(self.call("GET", f"{path}?limit=500&continue={token}"))
            yield from page["items"]
            if not (token := page["metadata"].get("continue")):
                return

    def maps(self) -> Objects:
        return {item["metadata"]["name"]: item["data"] for item in self.items(MAPS) if item["metadata"]["name"][0] == "m"}

    def follow(self, version: str, seen: Objects) -> None:
        """Applies the events of a watch to `seen`, until the object `end` comes."""
        while True:
            for line in self.send("GET", f"{MAPS}?watch=true&resourceVersion={version}"):
                event = json.loads(line)
                require(event["type"] != "ERROR", f"the watch goes on: {event}")
                name, version = (event["object"]["metadata"][field] for field in ["name", "resourceVersion"])
                if name == "end":
                    return
                if event["type"] == "DELETED":
                    del seen[name]
                elif name[0] == "m":
                    seen[name] = event["object"]["data"]

    def objects(self) -> Objects:
        """What must be equal on both stores. Names of pods have random parts, so only their number counts."""
        pods = [pod["metadata"]["labels"]["app"] for pod in self.items("/api/v1/namespaces/trial/pods")]
        sets = [item["metadata"]["name"] for item in self.items("/apis/apps/v1/namespaces/trial/replicasets")]
        return {"maps": self.maps(), "pods": sorted(pods), "replica sets": sorted(sets)}


def work(cluster: Kubernetes, count: int, faults: list[Callable[[], None]]) -> Objects:
    """Creates, changes and deletes objects. One fault comes during each of the first two."""
    cluster.call("POST", "/api/v1/namespaces", {"metadata": {"name": "trial"}})
    seen: Objects = {}
    version = json.loads(cluster.call("GET", MAPS))["metadata"]["resourceVersion"]
    watch = threading.Thread(target=cluster.follow, args=(version, seen), daemon=True)
    watch.start()
    for number in range(DEPLOYMENTS):
        labels = {"app": f"d{number}"}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "none"}]}}
        spec = {"replicas": PODS_EACH, "selector": {"matchLabels": labels}, "template": template}
        cluster.call("POST", "/apis/apps/v1/namespaces/trial/deployments", {"metadata": {"name": f"d{number}"}, "spec": spec})
    steps = [
        ("created", 1, lambda n: cluster.call("POST", MAPS, {"metadata": {"name": f"m{n}"}, "data": {"text": str(n) * 100}})),
        ("changed", 5, lambda n: cluster.call("PATCH", f"{MAPS}/m{n}", {"data": {"changed": "yes"}})),
        ("deleted", 10, lambda n: cluster.call("DELETE", f"{MAPS}/m{n + 1}")),
    ]
    for (done, each, step), fault in zip(steps, [*faults, None, None, None]):
        with ThreadPoolExecutor(16) as pool:
            results = pool.map(step, range(0, count, each))
            if fault:
                next(results)
                fault()
            list(results)
        say(f"{done} {count // each} objects")
    cluster.call("POST", MAPS, {"metadata": {"name": "end"}})
    watch.join(PATIENCE_S)
    pods = "/api/v1/namespaces/trial/pods"
    eventually("the controllers make all pods", lambda: len(list(cluster.items(pods))) == DEPLOYMENTS * PODS_EACH)
    objects = cluster.objects()
    require(seen == objects["maps"] and len(seen) == count - count // 10, "the watch and the list have all objects")
    eventually("events end with their leases", lambda: not list(cluster.items("/api/v1/namespaces/trial/events")))
    return objects


def on_meridian(count: int) -> Objects:
    with ExitStack() as stack:
        nodes = Nodes(stack, "first")
        faults = [lambda: nodes.kill_and_restart([nodes.leader()]), lambda: nodes.kill_and_restart([0, 1, 2])]
        objects = work(Kubernetes(stack, nodes.flags), count, faults)
        require(bool(nodes.run("backup create backups")), "a backup is made")
    with ExitStack() as stack:
        nodes = Nodes(stack, "second")
        require(bool(nodes.run("backup restore backups")), "the backup is restored")
        cluster = Kubernetes(stack, nodes.flags)
        require(cluster.objects() == objects, "the restored cluster has the same objects")
        cluster.call("POST", MAPS, {"metadata": {"name": "after"}})
        say("a new cluster has the same objects after a restore")
    require("Too large resource version" not in Path("apiserver.log").read_text(), "no revision went back")
    return objects


def on_etcd(count: int) -> Objects:
    with ExitStack() as stack:
        url, peer = f"http://{free_address()}", f"http://{free_address()}"
        start(stack, "etcd", f"""etcd --listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls {peer}
            --initial-advertise-peer-urls {peer} --initial-cluster default={peer}""")  # fmt: skip
        return work(Kubernetes(stack, f"--etcd-servers={url}"), count, [])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--thousands", type=int, default=10, help="thousands of objects to create (default: 10)")
    count = 1000 * parser.parse_args().thousands
    for program in [MERIDIAN, "kube-apiserver", "kube-controller-manager", "etcd", "openssl"]:
        require(shutil.which(program) is not None, f"{program} is installed")
    folder = tempfile.mkdtemp(prefix="meridian-kubernetes-")
    os.chdir(folder)
    say(f"logs are in {folder}")
    make_keys()
    say("on Meridian")
    ours = on_meridian(count)
    say("on etcd")
    require(ours == on_etcd(count), "both stores have the same objects")
    say("both stores have the same objects: " + ", ".join(f"{len(found)} {kind}" for kind, found in ours.items()))
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
