"""The measurements of benches/run.py. Each step runs other programs, and returns the medians that they have found."""

import json
import os
import statistics
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from figures import large, programs
from figures.programs import CLIENTS, COMPARE, ETCD, ETCD_CLIENT, MERIDIAN, PYTHON, ROOT, VALKEY, WORK, Failure, run

Json = dict[str, Any]

ROUNDS = 3
WORKLOADS = "put,get,get-eventual,one-put,transfer,scan-1000,scan-100000"
SHORT_RANGES = ("get", "scan-10", "rank", "near-page", "far-page")
SHORT_RANGE_WAYS = ("meridian", "meridian-unary", "etcd", "valkey-pipelined", "valkey")
SEPARATE = ("separate-put", "separate-get", "separate-lease", "separate-eventual")
SEPARATE_WAYS = ("meridian", "meridian-unary", "etcd", "valkey")
FAILOVER_FLAGS = "--client rust --client etcd --jobs 3"
# The programs of benches/clients use these rows of the keyspace `rates`.
CLIENT_ROWS = 100_000
CLIENT_VALUE = "v" * 256
CLIENT_PORT = 17_470


def compare_command(client: Path | None) -> tuple[str, ...]:
    return (str(client), "--bench") if client else (*COMPARE, "--")


def compare(flags: str, *paths: Path, seconds: int = 2, program: Path = MERIDIAN, client: Path | None = None) -> Json:
    folder = WORK / "compare"
    command = compare_command(client)
    run(*command, "--seconds", str(seconds), *flags.split(), *paths, "--binary", program, "--dir", folder)
    report: Json = json.loads((folder / "results.json").read_text())
    return report


def medians_of(report: Json) -> Json:
    """By client, and then by workload."""
    found: Json = {}
    for result in report["results"]:
        rounds = result["rounds"]
        errors = [one["first_error"] for one in rounds if one["errors"]]
        if errors:
            raise Failure(f"{result['way']}, {result['workload']}: {errors[0]}")
        names = ("per_second", "p50_ms", "servers_cpu_us", "taken_by_others")
        medians = {name: statistics.median(one[name] for one in rounds) for name in names}
        found.setdefault(result["way"], {})[result["workload"]] = medians
    return found


def short_ranges(program: Path = MERIDIAN, client: Path | None = None) -> Json:
    """This step can run alone, so it has facts of its own."""
    flags = f"--rounds {ROUNDS} --only {','.join(SHORT_RANGE_WAYS)} --workloads {','.join(SHORT_RANGES)}"
    is_optimized = programs.is_optimized(program)
    report = compare(flags, seconds=1, program=program, client=client)
    found = medians_of(report)
    for way, each in found.items():
        if not all(figures["per_second"] for figures in each.values()):
            raise Failure(f"{way} has answered nothing in most rounds of a workload; the machine is too busy")
        # `compare` counts the rows of scans, and these tables count requests.
        each["scan-10"]["per_second"] /= 10
        each["scan-10"]["servers_cpu_us"] *= 10
    is_release = is_optimized and not report["settings"]["debug_build"]
    return {"facts": programs.facts(program), "is_release": is_release, "rates": found}


def floor(client: Path | None) -> Json:
    rounds = json.loads(run(*compare_command(client), "--floor", "--rounds", str(ROUNDS), "--seconds", "2"))
    return {name: statistics.median(one[name] for one in rounds) for name in rounds[0]}


def throughput(program: Path = MERIDIAN, client: Path | None = None) -> Json:
    """This step can run alone, so it has facts of its own."""

    def rates(flags: str, *paths: Path) -> Json:
        report = compare(f"--rounds {ROUNDS} {flags}", *paths, program=program, client=client)
        if report["settings"]["debug_build"]:
            raise Failure(f"{client} is not optimized")
        return medians_of(report)

    with tempfile.TemporaryDirectory() as folder:
        run(program, "cert", "new", Path(folder, "certs"), "localhost")
        tls = rates("--only meridian --workloads put,get,get-eventual,one-put --tls", Path(folder, "certs/node"))
    partitioned = "--only meridian --workloads put,get,transfer,scan-1000 --partitions"
    return {
        "facts": programs.facts(program),
        "tls": tls,
        "floor": floor(client),
        "separate": rates(f"--only {','.join(SEPARATE_WAYS)} --workloads {','.join(SEPARATE)}"),
        "partitions": {count: rates(f"{partitioned} {count}")["meridian"] for count in ("2", "10", "64")},
        "rates": rates(f"--workloads {WORKLOADS}"),
    }


def memory() -> Json:
    flags = "--rounds 3 --only meridian,meridian-etcd,etcd,valkey --workloads memory,put-beside-scan"
    of_rows, beside_scans = compare(flags)["tables"]
    return {
        "rows": {row.pop("System"): row for row in of_rows["rows"]},
        "beside scans": {row.pop("Way"): row for row in beside_scans["rows"]},
    }


def large_node(program: Path = MERIDIAN) -> Json:
    """This step can run alone, so it has facts of its own."""
    return {"facts": programs.facts(program), **large.measure(program, VALKEY, large.ROWS)}


def library(*command: str | Path) -> Json:
    """Runs a program of benches/clients against a new cluster, with as many rows and partitions as `compare` has."""
    addresses = ",".join(f"127.0.0.1:{CLIENT_PORT + node}" for node in range(3))
    with tempfile.TemporaryDirectory(dir=WORK) as folder:
        rows = Path(folder, "rows.tsv")
        rows.write_text("".join(f"k{number}\t{CLIENT_VALUE}\n" for number in range(CLIENT_ROWS)))
        cluster = partial(run, ROOT / "deploy/cluster.sh")
        place = ("--dir", Path(folder, "cluster"))
        try:
            cluster("up", "--nodes", "3", "--base-port", str(CLIENT_PORT), *place)
            run(MERIDIAN, "keyspace", "create", "rates", "--endpoints", addresses)
            run(MERIDIAN, "kv", "load", rows, "--keyspace", "rates", "--endpoints", addresses)
            found: Json = json.loads(run(*command, addresses))
        finally:
            cluster("wipe", *place)
    print(found, flush=True)
    return found


def libraries() -> Json:
    found = {language: library(CLIENTS / language / "rates") for language in ("go", "java", "typescript")}
    return found | {"python": library(PYTHON, ROOT / "benches/clients/rates.py")}


def etcd_client() -> Json:
    found: Json = json.loads(run(ETCD_CLIENT, f"-meridian={MERIDIAN}", "-round=2s", cwd=ROOT / "benches/etcd"))
    return found


def networks(flags: str, program: Path = MERIDIAN) -> Json:
    """By row, and then by store and client."""
    file = WORK / "networks.json"
    as_root = [] if os.geteuid() == 0 else ["sudo", f"PATH={os.environ['PATH']}"]
    stores = ("--meridian", program, "--etcd", ETCD)
    run(*as_root, ROOT / "benches/networks.py", *flags.split(), *stores, "--json", file, is_quiet=False)
    names = {f"{program} with rust": "meridian", f"{program} with etcd": "meridian-etcd", str(ETCD): "etcd"}
    rows = json.loads(file.read_text())
    return {row: {names.get(label, label): found for label, found in rows[row].items()} for row in rows}


def transfers(program: Path) -> Json:
    """These rows last only seconds, and TCP's start differs from run to run. So they are medians."""
    rounds = [networks("snapshot transfers --tcp", program) for _ in range(ROUNDS)]
    found: Json = {}
    for row, stores in rounds[0].items():
        for store, figures in stores.items():
            medians = {name: statistics.median(one[row][store][name] for one in rounds) for name in figures}
            found.setdefault(row, {})[store] = medians
    return found


def freeze_and_transfers(program: Path = MERIDIAN) -> Json:
    """This step can run alone, so it has facts of its own."""
    return {"facts": programs.facts(program), **networks(f"freeze {FAILOVER_FLAGS}", program), **transfers(program)}


STEPS: dict[str, Callable[[], Json]] = {
    "throughput": throughput,
    "short-ranges": short_ranges,
    "memory": memory,
    "large": large_node,
    "libraries": libraries,
    "etcd-client": etcd_client,
    "failover": partial(networks, f"kill kill-regions {FAILOVER_FLAGS}"),
    "regions": partial(networks, "latency"),
    "links": partial(networks, "10-mbit 100-mbit loss 300-ms slow-syncs hung-disk cut-link --tcp"),
    "freeze-and-transfers": freeze_and_transfers,
}
