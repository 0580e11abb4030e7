"""Builds and installs the programs that benches/run.py measures, and says which they are."""

import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WORK = ROOT / "target/figures"
MERIDIAN = WORK / "meridian"
ETCD = WORK / "etcd/etcd"
VALKEY = WORK / "valkey/bin/valkey-server"
ETCD_CLIENT = WORK / "etcd-client"
CLIENTS = WORK / "clients"
PYTHON = WORK / "python/bin/python"
# With the profile of the nodes, so that the clients are built as a user builds them.
COMPARE = ("cargo", "bench", "--quiet", "--profile", "release", "--bench", "compare")

# The programs find etcd and Valkey on the path. No setting of the caller reaches a node.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("MERIDIAN_")} | {
    "PATH": f"{ETCD.parent}:{os.environ['PATH']}:{ROOT}/target/clients/toolchains/bin",
    "CGO_ENABLED": "0",
    "INSTALLED_CLIENTS": str(CLIENTS),
    "MERIDIAN_PROGRAM": str(MERIDIAN),
    "MERIDIAN_BIN": str(MERIDIAN),
}


class Failure(Exception):
    """A program is missing, or a measurement is not valid."""


def run(*words: str | Path, cwd: Path = ROOT, is_quiet: bool = True) -> str:
    """Returns the output of a command, unless it is shown."""
    output = subprocess.PIPE if is_quiet else None
    return subprocess.run(words, cwd=cwd, env=ENVIRONMENT, check=True, stdout=output, text=True).stdout


def build_etcd() -> None:
    server = "go.etcd.io/etcd/server/v3"
    ETCD.parent.mkdir(exist_ok=True)
    (ETCD.parent / "go.mod").write_text("module etcd\n")
    run("go", "get", "-tool", f"{server}@latest", cwd=ETCD.parent)
    run("go", "build", "-o", ETCD, server, cwd=ETCD.parent)


def install_valkey() -> None:
    prefix = VALKEY.parents[1]
    run("micromamba", "create", "--yes", "--quiet", "--prefix", prefix, "--channel", "conda-forge", "valkey-server")


def version_of(program: Path) -> str:
    return str(re.findall(r"\d+\.\d+\.\d+", run(program, "--version"))[0])


def processor() -> str:
    names = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return names[0].replace("(R)", "") if names else platform.machine()


def require(*tools: str) -> None:
    for tool in tools:
        if not shutil.which(tool):
            raise Failure(f"install {tool}")


def prepare_peers() -> None:
    require("go", "micromamba")
    WORK.mkdir(parents=True, exist_ok=True)
    if not ETCD.exists():
        build_etcd()
    if not VALKEY.exists():
        install_valkey()
    # The other programs of that prefix must not hide those of the machine.
    link = ETCD.parent / VALKEY.name
    link.unlink(missing_ok=True)
    link.symlink_to(VALKEY)


def prepare() -> dict[str, str | int]:
    """Returns the facts that all figures on the page have in common."""
    require("cargo", "ip")
    prepare_peers()
    run("cargo", "build", "--release")
    # `cargo bench` may replace this file with one that has the features of the tests.
    shutil.copy(ROOT / "target/release/meridian", MERIDIAN)
    run(*COMPARE, "--no-run")
    run("go", "-C", "benches/etcd", "build", "-o", ETCD_CLIENT)
    run(ROOT / "clients/test.sh", "go", "typescript", "java", "--collect-only")
    if not list(PYTHON.parents[1].glob("lib/*/site-packages/meridian_kv")):
        run(sys.executable, "-m", "venv", PYTHON.parents[1])
        run(PYTHON, "-m", "pip", "install", "--quiet", ROOT / "clients/python")
    return facts(MERIDIAN)


def is_optimized(program: Path) -> bool:
    return "not optimized" not in run(program, "dev", "--demo")


def facts(program: Path) -> dict[str, str | int]:
    return {
        "meridian": version_of(program),
        "sha256": hashlib.sha256(program.read_bytes()).hexdigest(),
        "etcd": version_of(ETCD),
        "valkey": version_of(VALKEY),
        "processor": processor(),
        "cores": len(os.sched_getaffinity(0)),
    }
