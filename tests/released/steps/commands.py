"""The commands whose exit codes and output are recorded, and the options of all commands."""

import re
import subprocess

from support import PATIENCE_S

# Commands that only read the recorded data, or are refused. Their output and exit codes are kept.
COMMANDS = """
kv scan --keyspace names -o json
kv scan --keyspace names -o plain --reverse --limit 5
kv scan --keyspace ids -o json
kv scan --keyspace events -o json
kv scan --keyspace pairs -o json
kv scan --keyspace names --from g --to p --keys-only -o json
kv count --keyspace names -o json
kv count --keyspace names -o plain
kv get harry --keyspace names -o json
kv get harry --keyspace names -o plain
kv get nobody --keyspace names -o json
kv get harry --keyspace nowhere
kv get 1000 --keyspace ids
kv get harry --consistency strong
kv put harry x --keyspace names --if-absent -o json
kv cas harry x --keyspace names --if-value y -o json
kv del nobody --keyspace names --must-exist
kv scan --from z --to a --keyspace names
cluster status -o json
cluster doctor -o json
node list -o json
node drain n9
keyspace list -o json
keyspace show names -o json
keyspace show nowhere
partition list --keyspace names -o json
partition show harry --keyspace names -o json
partition why p1 -o json
keyspace list --dropped -o json
keyspace show limited -o json
keyspace show past -o json
kv scan --keyspace past -o json
kv scan --keyspace limited -o json
user quota -o json
kv scan --keyspace batches -o json
kv scan --keyspace grown -o json
kv scan --keyspace shrunk -o json
keyspace show _etcd.t1 -o json
kv scan --keyspace counters -o json
keyspace show led -o json
user list -o json
etcd list -o json
kv scan --keyspace folders --offset 5 --limit 3 -o json
kv scan --keyspace folders --offset 2 --reverse -o plain
kv scan --keyspace folders --delimiter / -o json
kv scan --keyspace folders --prefix c/ --delimiter / --keys-only -o plain
kv count --keyspace folders --prefix c/ --from c/e -o plain
etcd access --store t1 -o json
kv scan --keyspace contended -o json
kv scan --keyspace expired -o json
""".strip().splitlines()
# Commands in the order in which they run against one new node. Their exit codes are kept, and the fields that they print.
# A command that begins with `&` waits for writes: w1 and w2 are written until it has ended.
TOUR = """
init --replicas 1 -o json
keyspace create k -o json
keyspace create k --partitions 1 -o json
keyspace create numbers --keys integer --max 100 -o json
kv put a 1 -o json
kv put a 2 --return-previous -o json
kv put a 3 --if-absent -o json
kv put b 1 --ttl 1h -o json
kv put a 4 --if-version 7 -o json
kv put 5 five --keyspace numbers -o json
kv put 100 x --keyspace numbers -o json
kv get a -o json
kv get a -o plain
kv get nobody -o json
kv incr n 5 --return-previous -o json
kv incr a --keyspace nowhere -o json
kv cas a 5 --if-value 2 --return-previous -o json
kv cas a --delete --if-value 2 -o json
kv transact --if-present a --put x=1 --put y=2 --del z -o json
kv transact --if-absent a --put x=3 -o json
kv scan -o json
kv scan --prefix x --reverse --keys-only -o json
kv count -o json
kv dump - --format jsonl --prefix a
kv dump - --format tsv --prefix a
kv del x -o json
kv del nobody --must-exist -o json
kv del --prefix y -o json
lock job --ttl 5s --wait-max 0s -- printenv LOCK_VERSION
lock job --ttl 5s -- false
lease run --ttl 5s --put web/1=here -- true
& watch --prefix w -o json --limit 2
& watch w2 -o plain --limit 1
watch --from ff -o json
user add shop --read k --write default/s -o json
user add shop --read k -o json
user add cook --like shop --expires 90d -o json
user set shop --read * -o json
user token shop -o json
user list -o json
user revoke shop -o json
user revoke nobody -o json
node list -o json
node drain n1 --dry-run -o json
node decommission n1 --dry-run -o json
node resume n1 -o json
partition split --at m --keyspace k -o json
partition list --keyspace k -o json
partition why p1 -o json
partition why p99 -o json
partition show a --keyspace k -o json
partition merge p2 -o json
partition recover p1 -o json
keyspace list -o json
keyspace show k -o json
keyspace drop k -o json
keyspace drop nowhere -o json
cluster status -o json
cluster doctor -o json
cluster doctor --if-lost n1 -o json
cluster upgrade --dry-run -o json
cluster upgrade -o json
bench put --seconds 1 --warmup 0 --keys 10 --clients 2 -o json
bench get --seconds 1 --warmup 0 --keys 10 --clients 2 -o json
version -o json
kv get
kv get a --consistency strong
keyspace alter default --history 10m -o json
keyspace quota numbers --bytes 1MiB --rows 100 --requests-per-s 5000 -o json
keyspace quota numbers --rows none -o json
keyspace quota nowhere -o json
user quota cook --requests-per-s 100 -o json
user quota -o json
keyspace list --dropped -o json
keyspace restore k --as again -o json
keyspace restore nowhere -o json
keyspace drop again --now -o json
keyspace create two --split-at m -o json
kv transact --put a=1 --put z=1 --keyspace two -o json
kv scan --snapshot --keyspace two -o json
kv count --snapshot --keyspace two -o json
& watch --prefix w --ordered -o json --limit 1
backup create saved --keyspace two,numbers -o json
kv del a --keyspace two -o json
backup create saved --keyspace two,numbers --keep 30d -o json
backup list saved --max-age 26h -o json
backup list nothing --max-age 1h -o json
backup verify saved -o json
backup restore saved --keyspace two -o json
backup restore saved --keyspace two --missing -o json
backup restore saved --as old-{} -o json
cluster recover --dry-run -o json
etcd advance --revision 500 -o json
keyspace create _etcd.t1 -o json
user add 1st --etcd-store t1 -o json
user set cook --etcd-store t1 -o json
etcd advance --revision 700 --store t1 -o json
etcd list -o json
keyspace alter two --replicas 1 -o json
keyspace quota two --bytes 512Mi -o json
kv put later 1 --ttl 1h30m --keyspace two -o json
kv dump - --format jsonl --parallel 2 --keyspace two
backup create saved --keyspace two,numbers --parallel 2 -o json
backup create saved --keep 6M
backup restore saved --keyspace two --as part --from m --to zz --parallel 2 -o json
backup prune saved --keep 30d -o json
keyspace drop part -o json
keyspace drop part --dropped -o json
keyspace create led --leaders-in b -o json
keyspace create astray --leaders-in nowhere -o json
keyspace alter led --leaders-anywhere -o json
keyspace alter led --leaders-in b -o json
keyspace accept-loss led -o json
kv get a --cluster-id 00000000-0000-0000-0000-000000000000 -o json
user add api --etcd-store t1 --common-name system:api -o json
user set api --no-common-names -o json
backup create scheduled --keyspace led --schedule 6h -o json
backup schedule scheduled --every 1d -o json
cluster status -o json
backup schedule scheduled --off -o json
backup restore scheduled --as copy-{} -o json
kv scan --offset 1 --delimiter / -o json
kv del --prefix w --from w2 -o json
cluster verify -o json
cluster verify --repair -o json
etcd access --store t1 -o json
docs -o json
docs unclean_starts -o json
kv scan --delimiter / --continue-after a -o json
backup restore saved --keyspace two --as jumped --revision-jump 1000 -o json
kv dump - --snapshot --format jsonl --keyspace two
kv scan --snapshot --limit 1 --keyspace two -o json
""".strip().splitlines()


def flags(binary):
    """The options of each command, a line each, as the completions for bash list them."""
    script = subprocess.run([binary, "completions", "bash"], capture_output=True, text=True, check=True).stdout
    name, lines = None, []
    # The labels write the hyphen in a name like the space between two commands.
    hyphenated = set(re.findall(r",(\w+-[\w-]+)\)$", script, re.MULTILINE))
    for line in map(str.strip, script.splitlines()):
        if line.startswith("meridian") and line.endswith(")") and "," not in line:
            name = line[:-1].replace("__subcmd__", " ").replace("__", " ")
            for word in hyphenated:
                name = name.replace(word.replace("-", " "), word)
        elif line.startswith('opts="') and name and " help" not in name:
            words = [word for word in line[6:-1].split() if word.startswith("--")]
            lines.append(" ".join([name, *sorted(set(words))]) + "\n")
            name = None
    assert len(lines) > 20, lines
    return "".join(sorted(lines))


def launch(binary, words, address, folder):
    """Starts a command. What follows `--` belongs to another program."""
    command = [binary, "--endpoints", address, *words.split(" ")]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen(command, text=True, cwd=folder, **pipes)


def tour(binary, address, folder):
    """Runs `TOUR` against a new node. Returns what the commands have printed."""
    kept = []
    for line in TOUR:
        command = launch(binary, line.removeprefix("& "), address, folder)
        while line.startswith("&") and command.poll() is None:
            for key in ("w1", "w2"):
                launch(binary, f"kv put {key} 1", address, folder).communicate(timeout=PATIENCE_S)
        stdout, stderr = command.communicate(timeout=PATIENCE_S)
        print(f"{line}: {command.returncode} {stderr.strip()[:200]}")
        kept.append({"command": line, "code": command.returncode, "stdout": stdout.replace(str(folder), "FOLDER")})
    return kept
