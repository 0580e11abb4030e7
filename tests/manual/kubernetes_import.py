#!/usr/bin/env python3
"""Moves the objects of a Kubernetes API server from etcd to Meridian and back, by the steps in docs/use/etcd-import.md.

The import follows while objects are created and changed. On Meridian, each object must be the same as before, with its
`resourceVersion`. Everything runs on loopback, in a folder that is removed unless something fails.

Needs the same programs as kubernetes.py, etcdctl, and from etcd 3.5 on etcdutl.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from kubernetes import (
    MAPS,
    MERIDIAN,
    Kubernetes,
    Nodes,
    Objects,
    eventually,
    free_address,
    meridian,
    require,
    say,
    start,
    work,
)

# The etcd has a CA of its own.
OLD = "old/users/system"
ETCDCTL_TLS = f"--cacert {OLD}/ca.crt --cert {OLD}/tls.crt --key {OLD}/tls.key"


def start_etcd(stack: ExitStack, name: str) -> str:
    """Starts an etcd that requires client certificates, and returns its URL."""
    url = f"https://{free_address()}"
    start(stack, name, f"""etcd --data-dir {name} --listen-client-urls {url} --advertise-client-urls {url}
        --listen-peer-urls http://127.0.0.1:0 --cert-file old/node/tls.crt --key-file old/node/tls.key
        --client-cert-auth --trusted-ca-file old/node/ca.crt""")  # fmt: skip
    eventually("etcd answers", lambda: etcdctl(f"--endpoints {url} {ETCDCTL_TLS} get ready -w json"))
    return url


def flags_for(url: str) -> str:
    return f"--etcd-servers={url} --etcd-cafile={OLD}/ca.crt --etcd-certfile={OLD}/tls.crt --etcd-keyfile={OLD}/tls.key"


def etcdctl(line: str) -> str:
    """Returns the output of a command, and nothing if it fails."""
    return subprocess.run(["etcdctl", *line.split()], capture_output=True, text=True, check=False).stdout


def all_objects(cluster: Kubernetes) -> Objects:
    """Each object of each kind that the API server stores, by its path."""
    groups = json.loads(cluster.call("GET", "/apis"))["groups"]
    found: Objects = {}
    for base in ["/api/v1", *(f"/apis/{group['preferredVersion']['groupVersion']}" for group in groups)]:
        for kind in json.loads(cluster.call("GET", base))["resources"]:
            # A running API server renews its leases, and events expire.
            if "watch" in kind["verbs"] and kind["name"] not in ["leases", "events"]:
                for item in cluster.items(f"{base}/{kind['name']}"):
                    found[f"{base}/{kind['name']}/{item['metadata'].get('namespace', '')}/{item['metadata']['name']}"] = item
    return found


def to_meridian(stack: ExitStack, count: int) -> tuple[Nodes, Objects]:
    """Fills an etcd while the import follows, stops its clients, and finishes the import."""
    url = start_etcd(stack, "first-etcd")
    nodes = Nodes(stack, "node")
    line = f"etcd import {url} {ETCDCTL_TLS.replace('--', '--source-')}"
    follower = start(stack, "follow", f"meridian {line} --follow --tls certs/node --endpoints {','.join(nodes.addresses)}")
    eventually("the import follows", lambda: "is current" in Path("follow.log").read_text())
    with ExitStack() as clients:
        cluster = Kubernetes(clients, flags_for(url))
        work(cluster, count, [lambda: nodes.kill_and_restart([nodes.leader()])])
        require(follower.poll() is None, "the import has followed all the time")
        follower.send_signal(signal.SIGINT)
        follower.wait()
        require(not nodes.run(line), "the import refuses the switch while the API server runs")
        require("not safe to switch" in Path("commands.log").read_text(), "the import says why")
        before = all_objects(cluster)
    result = json.loads(nodes.run(f"{line} -o json") or "{}")
    require(result.get("safe_to_switch", False), "the import finishes")
    require(result["revision"] == result["source_revision"], "the store has the revision of the etcd")
    say(f"imported {result['keys']} keys at revision {result['revision']}; the last run wrote {result['written']}")
    return nodes, before


def on_meridian(nodes: Nodes, before: Objects) -> Objects:
    """Compares the objects, and changes one with the `resourceVersion` that it had in etcd."""
    Path("apiserver.log").rename("apiserver-on-etcd.log")
    with ExitStack() as clients:
        cluster = Kubernetes(clients, nodes.flags)
        after = all_objects(cluster)
        changed = [path for path in before.keys() | after.keys() if before.get(path) != after.get(path)]
        require(not changed, f"each object is the same, with its resourceVersion: {changed[:10]}")
        say(f"all {len(after)} objects are the same on Meridian, with their resourceVersion")
        old = before["/api/v1/configmaps/trial/m0"]
        new = json.loads(cluster.call("PUT", f"{MAPS}/m0", {**old, "data": {"moved": "yes"}}))
        newest = max(int(item["metadata"]["resourceVersion"]) for item in before.values())
        require(int(new["metadata"]["resourceVersion"]) > newest, "revisions go on behind those of etcd")
        require("Too large resource version" not in Path("apiserver.log").read_text(), "no revision went back")
        cluster.call("DELETE", f"{MAPS}/m2")
        cluster.call("POST", MAPS, {"metadata": {"name": "born-on-meridian"}})
        return all_objects(cluster)


def back_to_etcd(stack: ExitStack, nodes: Nodes, objects: Objects) -> None:
    require(bool(meridian("cert user certs backup") and nodes.run("user add backup --admin _etcd")), "the job has a user")
    user = "certs/users/backup"
    flags = f"--endpoints https://{nodes.ports[0]} --cacert {user}/ca.crt --cert {user}/tls.crt --key {user}/tls.key"
    require(bool(etcdctl(f"{flags} snapshot save saved.db")), "the snapshot is saved")
    restore = ["snapshot", "restore", "saved.db", "--data-dir", "second-etcd"]
    subprocess.run([shutil.which("etcdutl") or "etcdctl", *restore], check=True, capture_output=True)

    cluster = Kubernetes(stack, flags_for(start_etcd(stack, "second-etcd")))
    require(all_objects(cluster) == objects, "the new etcd has the same objects")
    cluster.call("PUT", f"{MAPS}/m0", {**objects["/api/v1/configmaps/trial/m0"], "data": {"moved": "back"}})
    say(f"back on etcd, all {len(objects)} objects are the same, with their resourceVersion")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--thousands", type=int, default=10, help="thousands of objects to create (default: 10)")
    count = 1000 * parser.parse_args().thousands
    for program in [MERIDIAN, "kube-apiserver", "kube-controller-manager", "etcd", "etcdctl", "openssl"]:
        require(shutil.which(program) is not None, f"{program} is installed")
    folder = tempfile.mkdtemp(prefix="meridian-kubernetes-import-")
    os.chdir(folder)
    say(f"logs are in {folder}")
    for made in ["new certs 127.0.0.1", "user certs kube-apiserver", "new old 127.0.0.1", "user old system"]:
        require(bool(meridian(f"cert {made}")), "certificates are made")
    subprocess.run(["openssl", "genrsa", "-out", "accounts.key", "2048"], check=True, capture_output=True)
    with ExitStack() as stack:
        nodes, before = to_meridian(stack, count)
        back_to_etcd(stack, nodes, on_meridian(nodes, before))
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
