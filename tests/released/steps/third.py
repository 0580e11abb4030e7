"""The steps of `record.py` for what the third release has added: histories, quotas, dropped keyspaces, etcd's API,
transactions over several partitions, and backups.
"""

import base64
import json
import shutil
import signal
import subprocess
import time
import urllib.error
import urllib.request

PATIENCE_S = 60
STEP = 23  # The kind of the frames that carry the steps of transactions.
# Read-only commands on the recorded data.
COMMANDS = """
keyspace list --dropped -o json
keyspace show limited -o json
keyspace show past -o json
kv scan --keyspace past -o json
kv scan --keyspace limited -o json
user quota -o json
""".strip().splitlines()
# Commands that follow the tour of the second release.
TOUR = """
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
""".strip().splitlines()
BACKUP_KEY = "0123456789abcdef" * 4
# The keyspaces in the backups.
BACKED_UP = {"names": "--split-at m", "ids": "--keys integer --max 1000", "events": "--layout hashed --partitions 2"}


def wait_until(what, is_done):
    until = time.time() + PATIENCE_S
    while not is_done():
        assert time.time() < until, what
        time.sleep(0.02)


def text(plain):
    """Bytes as etcd's JSON has them."""
    return base64.b64encode(plain.encode()).decode()


def etcd(address, method, **request):
    """Calls etcd's API."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/v3/{method}", json.dumps(request).encode(), PATIENCE_S) as response:
        return json.load(response)


EVERY_KEY = {"key": text("\0"), "range_end": text("\0")}


def fill_etcd(addresses):
    """Writes of every kind, through each node, so that some are passed on. -> reads, with their replies"""
    for number, address in enumerate(addresses):
        key = text(f"key/{number}")
        etcd(address, "lease/grant", ID=number + 1, TTL=86_400)
        etcd(address, "lease/keepalive", ID=number + 1)
        etcd(address, "kv/put", key=text(f"leased/{number}"), value=text("1"), lease=number + 1)
        for value in ("old", "new"):
            etcd(address, "kv/put", key=key, value=text(value), prev_kv=True)
        compare = {"key": key, "target": "VALUE", "value": text("new")}
        put = {"request_put": {"key": text("shared"), "value": text(str(number))}}
        etcd(address, "kv/txn", compare=[compare], success=[put])
        try:
            etcd(address, "kv/put", key=key, lease=99)
        except urllib.error.HTTPError:
            continue
        raise AssertionError("there is no such lease")
    etcd(addresses[0], "lease/revoke", ID=2)
    etcd(addresses[1], "kv/deleterange", key=text("key/0"))
    etcd(addresses[2], "kv/compaction", revision=3)
    reads = [("kv/range", dict(EVERY_KEY, revision=revision)) for revision in (0, 3, 8)] + [("lease/leases", {})]
    return [{"method": name, "request": asked, "reply": etcd(addresses[0], name, **asked)} for name, asked in reads]


def fill(cluster):
    """Adds a history, quotas, a dropped keyspace and etcd's store. -> commands that read them, and facts for the summary"""
    for name in ("past", "limited", "dropped"):
        cluster.ok(0, f"keyspace create {name} --partitions 1")
    cluster.ok(0, "keyspace create accounts --split-at g,n")
    cluster.ok(1, "keyspace alter past --history 24h")
    cluster.ok(0, "kv scan --keyspace past --snapshot")
    commands = list(COMMANDS)
    # The large values make the partition write a snapshot, so that a part of the history is only there.
    large = [f"put large {number:0800}" for number in range(25)]
    for write in ["put a 1", "put b 1", "put a 2", "del b", *large, "del large", "put a 3", "put a 4"]:
        written = json.loads(cluster.ok(0, f"kv {write} --keyspace past -o json"))
        if write.startswith("put") and write not in large:
            commands.append(f"kv scan --keyspace past --at {written['version']} -o plain")
    for name in ("limited", "dropped"):
        for key in "abc":
            cluster.ok(0, f"kv put {key} {name} --keyspace {name}")
    cluster.ok(1, "keyspace quota limited --bytes 1MiB --rows 2 --requests-per-s 5000")
    cluster.ok(2, "user add loud --read limited")
    cluster.ok(2, "user quota loud --requests-per-s 7")
    rows = [json.loads(line) for line in cluster.ok(0, "kv scan --keyspace dropped -o json").splitlines()]
    cluster.ok(1, "keyspace drop dropped")
    cluster.unlisted += len(cluster.nodes)
    return commands, {"dropped": rows, "etcd": fill_etcd(cluster.etcd_addresses())}


def leave_transactions_open(cluster, client, taps):
    """Stops three transactions half-way, by losing their frames, and then kills all nodes. Each writes two rows of
    `accounts`, whose value is its name."""
    leaders = [partition["leader"] for partition in cluster.partitions("accounts")]
    assert len(set(leaders)) > 1, "one node leads all partitions of `accounts`: try again"
    other = next(at for at, leader in enumerate(leaders) if leader != leaders[0])
    participant = cluster.partitions("accounts")[other]["partition"]
    letters = ["a", "aho"[other]]

    def transact(name):
        puts = [word for letter in letters for word in ("--put", f"{letter}-{name}={name}")]
        words = [cluster.binary, "kv", "transact", *puts, "--keyspace", "accounts", "--endpoints", cluster.address(0)]
        return subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def is_stored(files, value, first=0):
        folders = [cluster.dir / f"node{index + 1}" for index in range(first, len(cluster.nodes))]
        return all(any(value in file.read_bytes() for file in folder.glob(files)) for folder in folders)

    assert transact("finished").wait() == 0
    time.sleep(2)
    # Only `Prepare` has the values. So the client is told, and the participant never learns the outcome.
    taps.loses = lambda kind, is_reply, body: kind == STEP and not is_reply and b"-acknowledged" not in body
    assert transact("acknowledged").wait() == 0
    for letter in letters:
        for number in range(25):
            client.put("accounts", letter.encode(), b"%0800d" % number)
        client.write(delete={"keyspace": "accounts", "key": letter.encode()})
    # The first node may write no snapshots.
    wait_until("a snapshot has the locks", lambda: is_stored(f"snapshots/{participant}-*.snapshot", b"-acknowledged", first=1))
    # The coordinator gets no votes. It waits three seconds for them.
    taps.loses = lambda kind, is_reply, body: kind == STEP and (is_reply or b"-prepared" not in body)
    began, running = time.time(), [transact("prepared"), transact("half")]
    keys = [f"{letters[0]}-half", *(f"{letter}-prepared" for letter in letters)]
    wait_until("the logs have the parts", lambda: all(is_stored("log/*.segment", key.encode()) for key in keys))
    time.sleep(0.3)
    cluster.end(dict.fromkeys(range(len(cluster.nodes)), signal.SIGKILL))
    assert time.time() - began < 2.8, "the coordinator may have given up: try again on a quieter machine"
    for command in running:
        command.kill()
    taps.loses = taps.loses_nothing


class Source:
    """A node of which backups are made, into two targets below a folder. One of them is encrypted."""

    def __init__(self, binary, address, etcd_address, folder):
        self.start = [binary, "--endpoints", address]
        self.etcd_address, self.folder = etcd_address, folder
        self.targets = ["plain", "encrypted --key key"]
        self.points = []

    def ok(self, words):
        command = [*self.start, *words.split(" ")]
        return subprocess.run(command, cwd=self.folder, stdout=subprocess.PIPE, text=True, check=True).stdout

    def write(self, number):
        """Changes, adds and deletes rows. -> the last version"""
        etcd(self.etcd_address, "kv/put", key=text("changed"), value=text(str(number)))
        etcd(self.etcd_address, "kv/put", key=text(f"added/{number}"), value=text("1"))
        etcd(self.etcd_address, "kv/deleterange", key=text(f"added/{number - 2}"))
        for name in BACKED_UP:
            self.ok(f"kv put {100 + number} added --keyspace {name}")
            self.ok(f"kv del {98 + number} --keyspace {name}")
            self.ok(f"kv put 7 changed-{number} --keyspace {name}")
        return json.loads(self.ok(f"kv transact --put a={number} --put z=ä{number} --keyspace names -o json"))["version"]

    def keep_point(self, restores):
        rows = {name: self.ok(f"kv scan --keyspace {name} -o plain") for name in BACKED_UP}
        self.points += [{"restore": restore, "rows": rows} for restore in restores]

    def create(self):
        made = {target: json.loads(self.ok(f"backup create {target} --users -o json")) for target in self.targets}
        self.keep_point(f"{target} --id {backup['id']}" for target, backup in made.items())

    def follow(self):
        """Follows two rounds of writes."""
        commands = [[*self.start, *f"backup follow {target} --every 1s -o json".split(" ")] for target in self.targets]
        followers = [subprocess.Popen(words, cwd=self.folder, stdout=subprocess.PIPE) for words in commands]
        try:
            for follower in followers:
                print(follower.stdout.readline())
            for number in (4, 5):
                version = self.write(number)
                self.keep_point(f"{target} --at {version}" for target in self.targets)
            time.sleep(4)
        finally:
            for follower in followers:
                follower.terminate()
                print(follower.communicate(timeout=PATIENCE_S)[0])


def backups(binary, address, etcd_address, to):
    """Makes a full and an incremental backup of a new node, and follows its changes. `expected.json` has the rows of
    each moment, as the node has shown them."""
    shutil.rmtree(to, ignore_errors=True)
    to.mkdir()
    (to / "key").write_text(BACKUP_KEY + "\n")
    source = Source(binary, address, etcd_address, to)
    source.ok("init --replicas 1")
    for name, options in BACKED_UP.items():
        source.ok(f"keyspace create {name} {options}")
    source.ok("keyspace create ending")
    source.ok("kv put row 1 --ttl 87600h --keyspace ending")
    token = source.ok("user add shop --read names").strip()
    source.write(1)
    source.write(2)
    source.create()
    source.write(3)
    source.create()
    source.follow()
    expected = {
        "points": source.points,
        "token": token,
        "ending": json.loads(source.ok("kv get row --keyspace ending -o json")),
        "etcd": etcd(etcd_address, "kv/range", **EVERY_KEY)["kvs"],
    }
    (to / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
