"""The step of `record.py` for `meridian deploy`. The binary sets up three hosts, which `ssh.sh` plays, and fails half-way
through a `roll`. So every field of `hosts.json` has a value.
"""

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

# Has every key that a file of hosts can have.
DESCRIPTION = """\
replicas = 2
port = 7180
etcd_port = 2379
hosts = [
  "h1",
  { ssh = "admin@h2", zone = "b" },
  { ssh = "h3", zone = "c", address = "third.test", settings = { weight = 2 } },
]

[settings]
split_bytes = "32MiB"
log.format = "json"

[backup]
target = "/mnt/backups/meridian"
host = "h2"
keep = "14d"
follow = true
key_file = "backup.key"
env_file = "backup.env"
"""
ADDRESSES = ["h1.test", "h2.test", "third.test"]
# The folder of a release, with a package for each processor.
PACKAGES = "packages"


def write_inputs(folder, release):
    nodes = []
    for number, address in enumerate(ADDRESSES, 1):
        facts = f"processor x86_64\nmachine {number}\nmemory_kib 4194304\ndisk_kib 4194304\ndpkg yes\n"
        (folder / f"h{number}.facts").write_text(facts)
        nodes.append({"id": number, "address": f"{address}:7180", "alive": True, "standing": "active"})
    (folder / "release").write_text(f"meridian {release['version']}\n")
    status = {"healthy": True, "cluster_id": "recorded", "feature_level": int(release["version"].split(".")[1]), "nodes": nodes}
    (folder / "status.json").write_text(json.dumps(status) + "\n")
    (folder / "hosts.toml").write_text(DESCRIPTION)
    (folder / "backup.key").write_text("0123456789abcdef" * 4 + "\n")
    (folder / "backup.env").write_text("AWS_REGION=recorded\n")
    (folder / "ssh_config").write_text("# Empty.\n")
    (folder / "ssh").symlink_to(Path(__file__).resolve().parents[1] / "ssh.sh")


def add_a_processor(folder):
    """Makes h3 an ARM machine, and writes a folder with a package for each processor."""
    facts = folder / "h3.facts"
    facts.write_text(facts.read_text().replace("x86_64", "aarch64"))

    (folder / PACKAGES).mkdir()
    sums = ""
    for processor in ("amd64", "arm64"):
        name = f"meridian_{processor}.deb"
        content = f"!<arch>\ndebian-binary for {processor}\n".encode()
        (folder / PACKAGES / name).write_bytes(content)
        sums += f"{hashlib.sha256(content).hexdigest()}  {name}\n"
    (folder / PACKAGES / "SHA256SUMS").write_text(sums)


def record(binary, to):
    """Keeps the inputs, the state of the hosts, and `hosts.json`. FOLDER replaces the path of the inputs."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name).resolve()
        write_inputs(folder, json.loads(subprocess.check_output([binary, "version", "-o", "json"])))
        add_a_processor(folder)

        def deploy(words, code=0):
            command = [binary, "deploy", *words.split(" "), "-o", "json"]
            environment = os.environ | {"PATH": f"{folder}:{os.environ['PATH']}"}
            done = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False)
            assert done.returncode == code, words
            return json.loads(done.stdout or "null")

        printed = {"up": deploy(f"up --file hosts.toml --package {PACKAGES} --ssh-config ssh_config")}
        (folder / "h2.broken").touch()
        deploy("roll", code=1)
        printed["status"] = deploy("status")
        printed["roll"] = deploy("roll --dry-run")
        shutil.rmtree(to, ignore_errors=True)
        left_out = shutil.ignore_patterns("meridian-cluster", "ssh", "commands", "*.broken", PACKAGES)
        shutil.copytree(folder, to, ignore=left_out)
        for kept in folder.glob("meridian-cluster/release-*"):
            shutil.copytree(kept, to / "meridian-cluster" / kept.name)
        state = (folder / "meridian-cluster/hosts.json").read_text()
        (to / "hosts.json").write_text(state.replace(str(folder), "FOLDER"))
        for facts in to.glob("*.facts"):
            facts.write_text(facts.read_text().replace(str(folder), "FOLDER"))
        (to / "printed.json").write_text(json.dumps(printed, indent=1).replace(str(folder), "FOLDER") + "\n")
