#!/usr/bin/env python3
"""Runs Kubernetes' conformance tests of sig-api-machinery on etcd and on Meridian, and compares the results.

The control plane runs on loopback without a kubelet, so specs that need a running container are skipped.
The script fails if too few specs ran, or if a spec fails on Meridian and not in the run `etcd`.
Specs do not repeat a write that a kill interrupts, so runs with kills retry the spec and print each error.
Logs and reports are in a folder that is removed unless a spec fails its last attempt.

Needs the programs that kubernetes-build.sh makes, and etcd and openssl on the path.
The program of Meridian is $MERIDIAN_BIN, else target/release/meridian.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

from kubernetes import (
    MERIDIAN,
    Kubernetes,
    Nodes,
    eventually,
    free_address,
    make_keys,
    require,
    say,
    start,
)

FOCUS = r"\[sig-api-machinery\].*\[Conformance\]"
#: Patterns of the specs that need a running container, with the reason.
SKIPS = {
    "AdmissionWebhook": "the setup of each spec deploys a webhook",
    "CustomResourceConversionWebhook": "deploys a conversion webhook",
    "CustomResourceFieldSelectors": "deploys a conversion webhook",
    "Sample API Server": "deploys a second API server",
    "all pods are removed when a namespace is deleted": "waits until a pod runs",
    "namespace deletion should delete pod first": "waits until a pod runs",
}
#: The number of specs that remain in Kubernetes 1.37.
MIN_SPECS = 72
#: Errors of a write that a kill interrupts, on etcd too. Ginkgo's report has only their text.
FAILOVER_ERROR = re.compile("code = Unavailable|etcdserver: (request timed out|leader changed)")
DEFAULT_RUNS = ["etcd", "meridian", "meridian-kills"]
#: As long as a node of Meridian stays down in `Nodes.kill_and_restart`.
DOWNTIME_S = 5
#: `numberOfTotalResources` in Kubernetes' test/e2e/apimachinery/chunking.go.
CHUNKING_OBJECTS = 400


class Etcd:
    """A cluster of etcd, with the same methods for faults as `Nodes`."""

    def __init__(self, stack: ExitStack, members: int) -> None:
        self.stack = stack
        self.urls = [f"http://{free_address()}" for _ in range(members)]
        self.peers = [f"http://{free_address()}" for _ in range(members)]
        self.flags = "--etcd-servers=" + ",".join(self.urls)
        self.processes = [self.start(index) for index in range(members)]

    def start(self, index: int) -> subprocess.Popen[bytes]:
        cluster = ",".join(f"m{member}={peer}" for member, peer in enumerate(self.peers))
        command = f"""etcd --name m{index} --initial-cluster {cluster}
            --listen-client-urls {self.urls[index]} --advertise-client-urls {self.urls[index]}
            --listen-peer-urls {self.peers[index]} --initial-advertise-peer-urls {self.peers[index]}"""
        return start(self.stack, f"etcd{index}", command)

    def has_metric(self, index: int, line: str) -> bool:
        try:
            with build_opener(ProxyHandler({})).open(f"{self.urls[index]}/metrics", timeout=5) as response:
                return line in response.read().decode().splitlines()
        except OSError:
            return False

    def leader(self) -> int:
        def leaders() -> list[int]:
            return [index for index in range(len(self.urls)) if self.has_metric(index, "etcd_server_is_leader 1")]

        return eventually("etcd has a leader", leaders)[0]

    def kill_and_restart(self, indices: list[int]) -> None:
        for index in indices:
            self.processes[index].kill()
        time.sleep(DOWNTIME_S)

        for index in indices:
            self.processes[index] = self.start(index)
        eventually("the members rejoin", lambda: all(self.has_metric(i, "etcd_server_has_leader 1") for i in indices))


@dataclass
class Spec:
    name: str
    state: str
    error: str

    @classmethod
    def parse(cls, report: dict[str, Any]) -> "Spec":
        name = " ".join([*(report["ContainerHierarchyTexts"] or []), report["LeafNodeText"]])
        message = report.get("Failure", {}).get("Message", "")
        return cls(name, report["State"], " ".join(message.split()))

    @property
    def ran(self) -> bool:
        return self.state not in {"skipped", "pending"}

    @property
    def passed(self) -> bool:
        return self.state == "passed"


def start_control_plane(stack: ExitStack, store_flags: str) -> Kubernetes:
    """Starts Kubernetes with one Node object, because the test framework waits for a schedulable node."""
    # The lifecycle controller would taint a node without a kubelet. The higher rate limit shortens the run.
    controller_flags = "--controllers=*,-node-lifecycle-controller --kube-api-qps=200 --kube-api-burst=300"
    # One spec waits for a full resync of quotas, which by default comes every five minutes.
    controller_flags += " --resource-quota-sync-period=30s"
    cluster = Kubernetes(stack, store_flags, controller_flags)

    # No scheduler runs: without a kubelet, the deletion of a scheduled pod would never finish.
    status = {"conditions": [{"type": "Ready", "status": "True"}], "capacity": {"pods": "110"}}
    cluster.call("POST", "/api/v1/nodes", {"metadata": {"name": "stub"}, "status": status})
    cluster.call("PATCH", "/api/v1/nodes/stub", {"spec": {"taints": None}})
    cluster.call("GET", "/api/v1/namespaces/default/serviceaccounts/default")
    return cluster


def start_ginkgo(stack: ExitStack, options: argparse.Namespace, focus: str) -> subprocess.Popen[bytes]:
    here = Path.cwd()
    command = ["ginkgo", "--no-color", "--seed=1", "--timeout=20m", f"--procs={options.processes}"]
    command += [f"--focus={focus}", f"--skip={'|'.join(SKIPS)}", "--output-interceptor-mode=none"]
    command += [f"--output-dir={here}", "--json-report=report.json", str(options.programs / "e2e.test"), "--"]
    command += [f"--kubeconfig={here / 'kubeconfig'}", "--provider=skeleton", "--dump-logs-on-failure=false"]
    # By default, kubectl leaves its cache in the home folder.
    environment = {**os.environ, "KUBECACHEDIR": str(here / "cache")}
    with Path("ginkgo.log").open("wb") as log:
        process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)

    def kill_with_workers() -> None:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    stack.callback(kill_with_workers)
    return process


def is_in_chunking_setup(cluster: Kubernetes) -> bool:
    for namespace in cluster.items("/api/v1/namespaces"):
        name = namespace["metadata"]["name"]
        if name.startswith("chunking-") and namespace["status"]["phase"] == "Active":
            templates = list(cluster.items(f"/api/v1/namespaces/{name}/podtemplates"))
            if len(templates) < CHUNKING_OBJECTS:
                return True
    return False


def kill_leaders(store: Etcd | Nodes, cluster: Kubernetes, ginkgo: subprocess.Popen[bytes], pause_s: float) -> int:
    """Kills and restarts the current leader until ginkgo exits. Returns the number of kills."""
    kills = 0
    while True:
        with suppress(subprocess.TimeoutExpired):
            ginkgo.wait(pause_s)
            return kills

        leader = store.leader()
        # That setup panics if a create is applied but its reply is lost. Ginkgo then reports no spec at all.
        if is_in_chunking_setup(cluster):
            continue

        with Path("kills.log").open("a") as log:
            print(time.strftime("%H:%M:%S"), f"killing node {leader}", file=log)
        store.kill_and_restart([leader])
        kills += 1


def run_attempt(run: str, focus: str, options: argparse.Namespace) -> list[Spec]:
    """Runs specs on a new store in the current folder, and prints the counts and the errors."""
    started = time.monotonic()
    with_kills = run.endswith("-kills")
    make_keys()
    with ExitStack() as stack:
        store = Nodes(stack, "nodes") if run.startswith("meridian") else Etcd(stack, 3 if with_kills else 1)
        cluster = start_control_plane(stack, store.flags)
        ginkgo = start_ginkgo(stack, options, focus)
        kills = kill_leaders(store, cluster, ginkgo, options.pause) if with_kills else 0
        ginkgo.wait()

    report = Path("report.json")
    suites = json.loads(report.read_text()) if report.exists() else []
    require(bool(suites), "ginkgo writes a report (see ginkgo.log)")
    specs = [spec for spec in map(Spec.parse, suites[0]["SpecReports"] or []) if re.search(focus, spec.name)]
    ran = [spec for spec in specs if spec.ran]
    failed = [spec for spec in ran if not spec.passed]

    say(
        f"{Path.cwd().name}: {len(specs)} specs, {len(specs) - len(ran)} skipped, {len(ran) - len(failed)} passed, "
        f"{len(failed)} failed, {kills} kills, {time.monotonic() - started:.0f} s"
    )
    for spec in failed:
        say(f"  {spec.state}: {spec.name}: {spec.error}")

    if focus == FOCUS:
        require(len(ran) >= MIN_SPECS, f"at least {MIN_SPECS} specs run (see ginkgo.log)")
        require(kills > 0 or not with_kills, "a leader is killed")
    return specs


def run_suite(run: str, folder: Path, options: argparse.Namespace) -> list[Spec]:
    """Returns the last result of each spec. Retries only errors of a failover, so that no wrong answer is hidden.

    Each attempt gets a new store, because an interrupted spec can leave objects behind that make its retry fail.
    """
    results: dict[str, Spec] = {}
    focus = FOCUS
    retries = options.retries if run.endswith("-kills") else 0
    for name in [run, *(f"{run}-retry{number + 1}" for number in range(retries))]:
        (folder / name).mkdir()
        os.chdir(folder / name)
        for spec in run_attempt(run, focus, options):
            if spec.ran or spec.name not in results:
                results[spec.name] = spec

        interrupted = [spec.name for spec in results.values() if FAILOVER_ERROR.search(spec.error)]
        if not interrupted:
            break
        focus = "|".join(map(re.escape, interrupted))
    return list(results.values())


def compare(results: dict[str, list[Spec]]) -> None:
    """Fails if a spec fails only on Meridian. Without the run `etcd`, every spec must pass."""
    failed = {run: {spec.name for spec in specs if spec.ran and not spec.passed} for run, specs in results.items()}
    differences = 0
    for run, names in failed.items():
        if run.startswith("meridian"):
            for name in sorted(names - failed.get("etcd", set())):
                say(f"difference in {run}: {name}")
                differences += 1
    require(differences == 0, "no spec fails only on Meridian")

    # A broken control plane fails on both stores, which proves nothing.
    if "etcd" in results:
        require(sum(spec.passed for spec in results["etcd"]) >= MIN_SPECS, f"at least {MIN_SPECS} specs pass on etcd")
    say("no differences")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=lambda text: Path(text).resolve(), help="the folder of kubernetes-build.sh")
    parser.add_argument(
        "--runs",
        nargs="+",
        choices=[*DEFAULT_RUNS, "etcd-kills"],
        default=DEFAULT_RUNS,
        help="etcd has one node and the others three; *-kills kill the leader repeatedly (default: all but etcd-kills)",
    )
    parser.add_argument("--processes", type=int, default=10, help="parallel processes of ginkgo (default: 10)")
    parser.add_argument("--pause", type=float, default=5, help="seconds from a restart to the next kill (default: 5)")
    parser.add_argument("--retries", type=int, default=3, help="retries of a spec that a kill interrupts (default: 3)")
    parser.add_argument("--keep", action="store_true", help="keep the logs even if all specs pass")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    os.environ["PATH"] = f"{options.programs}{os.pathsep}{os.environ['PATH']}"
    built = ["kube-apiserver", "kube-controller-manager", "kubectl", "ginkgo", "e2e.test"]
    stores = [MERIDIAN if run.startswith("meridian") else "etcd" for run in options.runs]
    for program in [*(options.programs / name for name in built), MERIDIAN, *stores, "openssl"]:
        require(shutil.which(program) is not None, f"{program} is installed")
    for program in dict.fromkeys(["kube-apiserver", *stores]):
        say(subprocess.check_output([program, "--version"], text=True).splitlines()[0])

    # SIGTERM unwinds the stack as Ctrl-C does, which ends the child processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="meridian-kubernetes-conformance-"))
    say(f"logs are in {folder}")
    results = {run: run_suite(run, folder, options) for run in dict.fromkeys(options.runs)}

    for pattern, reason in SKIPS.items():
        count = sum(pattern in spec.name for spec in results[options.runs[0]])
        say(f'skipped {count} with "{pattern}": {reason}')
    compare(results)

    had_errors = any(spec.ran and not spec.passed for specs in results.values() for spec in specs)
    if not (had_errors or options.keep):
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
