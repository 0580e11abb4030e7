#!/usr/bin/env python3
"""Makes the files of a release again, from its binary:

    pip install grpcio grpcio-tools
    tests/released/record.py path/to/meridian tests/released/0.7 path/to/checkout

The checkout is that of the release, by default this one. Its messages are used, and its names of metrics.

Three nodes talk to each other through taps that keep every frame (the hidden flag --dial). The cluster goes through
splits, merges, snapshots, elections and a recovery. Then it is stopped, and its data directories are kept. What a release
has written never changes, so this runs once per release.

The first release has neither leases nor watches, transactions or users, so these steps are left out for it. The folder
`steps` has those for what the third and later releases have added.
"""
import contextlib, json, os, pathlib, re, shutil, signal, subprocess, sys, tempfile, time

sys.dont_write_bytecode = True
sys.path.insert(0, str(pathlib.Path(__file__).resolve().with_name("steps")))
import fifth  # noqa: E402
import fourth  # noqa: E402
import hosts  # noqa: E402
import seventh  # noqa: E402
import sixth  # noqa: E402
import third  # noqa: E402
from taps import Tap, write_frames  # noqa: E402

ROOT = pathlib.Path(sys.argv[3]).resolve() if len(sys.argv) > 3 else pathlib.Path(__file__).resolve().parents[2]
NODES = 3
FIRST_PORT = 27171  # The addresses stand in the recorded data.
FIRST_ETCD_PORT = 27181
PATIENCE_S = 60
# Small, so that a few rows are enough for snapshots, and for followers that need one.
SETTINGS = ["raft.snapshot_bytes=16KiB", "raft.log_node_bytes=0", "raft.log_keep_bytes=0", "raft.log_bytes_max=16KiB",
            "raft.sleep_after_ms=700"]
# Commands that only read, or are refused. Their output and exit codes are kept.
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
""".strip().splitlines()


def generated():
    """The messages of the API and of the nodes, made from proto/."""
    from grpc_tools import protoc
    out = tempfile.mkdtemp()
    files = [str(path) for path in (ROOT / "proto").rglob("*.proto")]
    assert protoc.main(["protoc", f"-I{ROOT / 'proto'}", f"--python_out={out}", f"--grpc_python_out={out}", *files]) == 0
    sys.path.insert(0, out)


generated()
import grpc  # noqa: E402
from meridian.internal.v1 import node_pb2, node_pb2_grpc  # noqa: E402
from meridian.v1 import admin_pb2, admin_pb2_grpc, kv_pb2, kv_pb2_grpc  # noqa: E402


class Cluster:
    def __init__(self, binary):
        commands = subprocess.run([binary, "help"], capture_output=True, text=True).stdout
        self.has_leases = "lease" in commands  # as every release after the first one
        self.has_backups = "backup" in commands  # as every release after the second one
        self.has_stores = "deploy" in commands  # as every release after the third one
        etcd_commands = subprocess.run([binary, "help", "etcd"], capture_output=True, text=True).stdout
        self.has_imports = "import" in etcd_commands  # as every release after the fourth one
        self.has_repairs = "access" in etcd_commands  # as every release after the fifth one
        restore_flags = subprocess.run([binary, "help", "backup", "restore"], capture_output=True, text=True).stdout
        self.has_revision_jumps = "--revision-jump" in restore_flags  # as every release after the sixth one
        self.settings = list(SETTINGS)
        self.unlisted = 0  # replicas of dropped keyspaces
        self.binary, self.dir = binary, pathlib.Path(tempfile.mkdtemp())
        self.nodes = [None] * NODES
        pairs = [(a, b) for a in range(NODES) for b in range(NODES) if a != b]
        self.taps = {(a, b): Tap(FIRST_PORT + b).address for a, b in pairs}

    @staticmethod
    def address(index):
        return f"127.0.0.1:{FIRST_PORT + index}"

    @staticmethod
    def etcd_addresses():
        return [f"127.0.0.1:{FIRST_ETCD_PORT + index}" for index in range(NODES)]

    def start(self, index):
        others = [other for other in range(NODES) if other != index]
        words = [self.binary, "start", "--data", self.dir / f"node{index + 1}", "--listen", self.address(index),
                 "--http", "127.0.0.1:0"]
        # The first node forms the cluster alone.
        if index > 0 or (self.dir / "node1").exists():
            words += ["--join", ",".join(map(self.address, others))]
        for other in others:
            words += ["--dial", f"{self.address(other)}={self.taps[index, other]}"]
        # The placement driver of the third release writes a snapshot, too. The first node keeps its whole log.
        keeps_logs = self.has_backups and index == 0
        # From the sixth release on, only a node without snapshots does so.
        defaults = ("raft.log_", "raft.snapshot_") if self.has_repairs else "raft.log_"
        for setting in (one for one in self.settings if not (keeps_logs and one.startswith(defaults))):
            words += ["--set", setting]
        if self.has_backups:
            words += ["--etcd-listen", self.etcd_addresses()[index]]
        if self.has_imports:
            words += ["--zone", fifth.ZONES[index]]
        log = open(self.dir / f"node{index + 1}.log", "a")
        self.nodes[index] = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=log)

    def form(self):
        # One after the other, so that n1 is in node1.
        for index in range(NODES):
            self.start(index)
            time.sleep(1)
            if index == 0:
                self.ok(0, "init --replicas 3")
            while json.loads(self.ok(0, "cluster status -o json"))["nodes_alive"] <= index:
                time.sleep(0.1)
        self.healthy()

    def end(self, how):
        """Sends a signal to each of these nodes, then waits for all."""
        for index, number in how.items():
            self.nodes[index].send_signal(number)
        for index in how:
            self.nodes[index].wait(PATIENCE_S)
            self.nodes[index] = None

    def kill(self):
        self.end({index: signal.SIGKILL for index, node in enumerate(self.nodes) if node})

    def summary(self, digests):
        """The fields of `Summary` in `data.rs` that every release has."""
        wall_ms = int(time.time() * 1_000)
        addresses = [self.address(index) for index in range(NODES)]
        return dict(wall_ms=wall_ms, addresses=addresses, digests={str(key): digests[key] for key in sorted(digests)})

    def keep_data(self, to):
        shutil.rmtree(to, ignore_errors=True)
        for index in range(NODES):
            keep(self.dir / f"node{index + 1}", to / f"node{index + 1}")

    def run(self, at, words):
        """Runs a command against one node."""
        command = [self.binary, *words.split(" "), "--endpoints", self.address(at)]
        done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)
        print(f"{words}: {done.returncode} {done.stderr.strip()}")
        return {"command": words, "code": done.returncode, "stdout": done.stdout}

    def ok(self, at, words):
        ran = self.run(at, words)
        assert ran["code"] == 0, words
        return ran["stdout"]

    def partitions(self, keyspace):
        at = next(index for index in range(NODES) if self.nodes[index])
        listed = self.ok(at, f"partition list --keyspace {keyspace} -o json").splitlines()
        return [json.loads(line) for line in listed]

    def healthy(self):
        """Waits until all is well and replicas are equal; the digest of each partition."""
        until = time.time() + PATIENCE_S
        while True:
            problem = self.look()
            if isinstance(problem, dict):
                return problem
            assert time.time() < until, problem
            time.sleep(0.1)

    def look(self):
        running = [index for index in range(NODES) if self.nodes[index]]
        held = {}
        for index in running:
            status = self.run(index, "cluster status -o json")
            status = json.loads(status["stdout"] or "{}")
            if not status.get("healthy") or status["nodes_alive"] < NODES:
                return f"node {index + 1}: {status}"
            with grpc.insecure_channel(self.address(index)) as channel:
                told = node_pb2_grpc.InternodeStub(channel).Digests(node_pb2.DigestsRequest())
            for replica in told.replicas:
                held.setdefault(replica.partition, []).append((replica.applied, replica.digest))
        listed = self.ok(running[0], "keyspace list -o json").splitlines()
        spaces = [json.loads(line) for line in listed]
        wanted = self.unlisted + sum(space["partitions"] * space["replicas"] for space in spaces)
        # The keyspace of leases is not listed. It has one partition as soon as there was a lease. A new leader prolongs
        # the leases, so its digest changes.
        if sum(map(len, held.values())) not in (wanted, wanted + NODES) or any(len(set(all)) > 1 for all in held.values()):
            return f"{wanted} replicas wanted: {held}"
        # The open transactions of `accounts` end when the nodes start again, and the leases of `_etcd` are prolonged.
        names = [space["keyspace"] for space in spaces if not space["keyspace"].startswith(("accounts", "_etcd"))]
        known = {partition["partition"] for name in names for partition in self.partitions(name)}
        return {partition: all[0][1] for partition, all in held.items() if partition in known}


class Client:
    """One stream of requests through one node."""

    def __init__(self, address):
        self.stub = kv_pb2_grpc.KvStub(grpc.insecure_channel(address))

    def ask(self, **op):
        request = kv_pb2.Request(id=1, deadline_ms=20_000, **op)
        replies = next(self.stub.Pipeline(iter([kv_pb2.PipelineRequest(requests=[request])]))).replies
        return replies[0]

    def write(self, **op):
        reply = self.ask(**op)
        assert reply.WhichOneof("result") != "error", (op, reply)

    def put(self, keyspace, key, value):
        self.write(put=dict(keyspace=keyspace, key=key, value=value))


def admin_at(address):
    return admin_pb2_grpc.AdminStub(grpc.insecure_channel(address))


def fill(client):
    """Rows of all kinds, deleted ones among them."""
    words = ["anna", "bob", "gina", "harry", "ida", "nora", "olga", "zoe", "", "\0", "äöü", "tab\tand \"quotes\""]
    for key in words:
        client.put("names", key.encode(), b"value of " + key.encode())
    client.put("names", b"\xff\xfe", b"\x80\0\1")
    client.write(delete=dict(keyspace="names", key=b"bob"))
    for n in range(0, 1_000, 50):
        client.put("ids", n.to_bytes(8, "big"), str(n).encode())
    bounds = [dict(key=n.to_bytes(8, "big"), inclusive=n == 300) for n in (300, 500)]
    client.write(delete_range=dict(keyspace="ids", range=dict(lower=bounds[0], upper=bounds[1])))
    for keyspace in ("events", "pairs"):
        for key in (b"a", b"c", b"m", b"n", b"x"):
            client.put(keyspace, key, b"1")
        client.write(delete=dict(keyspace=keyspace, key=b"c"))


def fill_a_log(client):
    """So many bytes for one partition that it is snapshotted, and its log purged."""
    for number in range(25):
        client.put("names", b"large", b"%0800d" % number)
    client.put("names", b"large", b"small again")


def write_under_a_session(client):
    """Writes of every kind, and their answers."""
    session = client.ask(open_session={}).open_session
    client.put("names", b"text", b"not a number")
    names = dict(keyspace="names", return_previous=True)
    put = lambda key, value, **more: dict(key=key, value=value, **names, **more)
    add = lambda key, delta: dict(key=key, delta=delta, **names)
    expect = lambda value: dict(condition=dict(value=value))
    items = [dict(put=put(b"ben", b"2")), dict(delete=dict(key=b"anna", **names)), dict(increment=add(b"count", 5))]
    ops = [
        dict(put=put(b"anna", b"1")),
        dict(put=put(b"anna", b"2", condition=dict(absent=True))),
        dict(compare_and_set=put(b"anna", b"3", **expect(b"1"))),
        dict(compare_and_set=dict(key=b"anna", **names, **expect(b"nothing like it"))),
        dict(increment=add(b"count", 7)),
        dict(increment=add(b"text", 1)),
        dict(write=dict(keyspace="names", items=items, atomic=True)),
        dict(delete=dict(key=b"ben", **names)),
        dict(delete=dict(key=b"nobody", must_exist=True, **names)),
        # In partitions that are split and merged afterwards.
        dict(put=put(b"harry", b"1")),
        dict(put=put(b"olga", b"1")),
        dict(put=put(b"zoe", b"1")),
    ]
    answers = []
    for sequence, op in enumerate(ops, 1):
        (kind, fields), = op.items()
        fields["session"] = dict(client_id=session.client_id, opened=session.opened, sequence=sequence)
        answers.append((kv_pb2.Request(**{kind: fields}), client.ask(**{kind: fields})))
    return answers


def write_what_ends(client):
    """Rows that end by themselves, in a day, and a transaction. -> the writes of a session, and their answers"""
    session = client.ask(open_session={}).open_session
    day = 86_400_000
    lease = client.stub.Lease(kv_pb2.LeaseRequest(ttl_ms=day)).id
    client.write(put=dict(keyspace="names", key=b"touched", value=b"1", ttl_ms=day // 2))
    revoked = client.stub.Lease(kv_pb2.LeaseRequest(ttl_ms=day)).id
    for keyspace, key in (("names", b"revoked"), ("events", b"revoked"), ("ids", (7).to_bytes(8, "big"))):
        client.write(put=dict(keyspace=keyspace, key=key, value=b"1", lease=revoked))
    client.stub.Lease(kv_pb2.LeaseRequest(id=revoked, revoke=True))
    row = lambda key, **more: dict(keyspace="names", key=key, value=b"1", return_previous=True, **more)
    check = dict(keyspace="names", key=b"harry", condition=dict(present=True))
    items = [dict(keyspace="names", item=dict(put=row(b"iris"))), dict(keyspace="names", item=dict(delete=dict(key=b"ina")))]
    missing = dict(check, condition=dict(absent=True))
    ops = [
        dict(put=row(b"hour", ttl_ms=day)),
        dict(put=row(b"leased", lease=lease)),
        dict(put=dict(keyspace="names", key=b"touched", touch=True, ttl_ms=day)),
        dict(put=dict(keyspace="names", key=b"nobody", touch=True, ttl_ms=day)),
        dict(write=dict(transaction=dict(checks=[check], writes=items))),
        dict(write=dict(transaction=dict(checks=[missing], writes=items))),
    ]
    answers = []
    for sequence, op in enumerate(ops, 1):
        (kind, fields), = op.items()
        numbered = dict(client_id=session.client_id, opened=session.opened, sequence=sequence)
        (fields["transaction"] if "transaction" in fields else fields)["session"] = numbered
        reply = client.ask(**{kind: fields})
        assert reply.WhichOneof("result") != "error", (op, reply)
        answers.append((kv_pb2.Request(**{kind: fields}), reply))
    return answers


def watch(client):
    """Begins to watch each keyspace, so that its partitions remember what changes."""
    for keyspace in ("names", "ids", "events"):
        changes = client.stub.WatchRows(kv_pb2.WatchRowsRequest(keyspace=keyspace), timeout=PATIENCE_S)
        assert next(changes).token
        changes.cancel()


def read_at_every_level(clients):
    clients[0].put("names", b"seen", b"1")
    for client in clients:
        for key in (b"seen", b"harry", b"zoe"):
            token = b""
            for level in (1, 2, 3, 5, 4):  # SESSION is 4, with the token of the read before it.
                options = dict(consistency=level, max_staleness_ms=int(level == 3))
                if level == 4:
                    options["session_token"] = token
                reply = client.ask(get=dict(keyspace="names", key=key, options=options))
                assert reply.WhichOneof("result") == "get", reply
                token = reply.get.read.session_token


def reshape(cluster):
    """Splits and merges, asked through every node, so that some have to ask others."""
    for at in range(NODES):
        first = cluster.partitions("names")[0]["partition"]
        cluster.ok(at, f"partition merge p{first}")
        cluster.ok(at, f"partition split p{first} --keyspace names")
        last = cluster.partitions("ids")[at]["partition"]
        cluster.ok(at, f"partition split p{last} --keyspace ids --at {100 + 100 * at}")
        cluster.ok(at, f"partition why p{last}")
    merge_apart(cluster)
    cluster.healthy()


def merge_apart(cluster):
    """Merges neighbours that are led by different nodes: the rows of one travel in a frame."""
    for keyspace in ("ids", "events", "names"):
        partitions = cluster.partitions(keyspace)
        for left, right in zip(partitions, partitions[1:]):
            if left["leader"] != right["leader"]:
                cluster.ok(0, f"partition merge p{left['partition']}")
                return
    raise AssertionError("one node leads all")


def recover(cluster, client):
    """One node dies; a partition that had half of its replicas there goes on from the other half."""
    nodes_of = lambda partition: [replica["node"] for replica in partition["replicas"]]
    pair = next(partition for partition in cluster.partitions("pairs") if 3 in nodes_of(partition))
    at = next(node for node in nodes_of(pair) if node != 3) - 1
    cluster.end({2: signal.SIGKILL})
    until = time.time() + PATIENCE_S
    while cluster.run(at, f"partition recover p{pair['partition']} --accept-data-loss")["code"] != 0:
        assert time.time() < until
        time.sleep(0.5)
    fill_a_log(client)
    cluster.start(2)
    cluster.healthy()


def keep(source, to):
    """Copies a data directory, without its reserve of room, and the zeros by which a log file grows ahead."""
    shutil.copytree(source, to, ignore=shutil.ignore_patterns("RESERVE*"))
    for file in to.rglob("*.segment"):
        written = file.read_bytes()
        # The last bytes of an entry may be zeros, too.
        file.write_bytes(written[:len(written.rstrip(b"\0")) + 64])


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
    pipes = dict(stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    return subprocess.Popen(command, text=True, cwd=folder, **pipes)


@contextlib.contextmanager
def new_node(binary, *options, http="127.0.0.1:0"):
    """Runs one node without data. -> its address, and a folder for files"""
    folder = pathlib.Path(tempfile.mkdtemp())
    address = f"127.0.0.1:{FIRST_PORT + NODES}"
    start = [binary, "start", "--data", folder / "data", "--listen", address, "--http", http, *options]
    node = subprocess.Popen(start, stdout=subprocess.DEVNULL, stderr=open(folder / "log", "w"))
    try:
        time.sleep(1)
        yield address, folder
    finally:
        node.kill()
        node.wait()


def tour(binary, lines, *options):
    """Runs commands against a new node. -> what they printed"""
    kept = []
    with new_node(binary, *options) as (address, folder):
        for line in lines:
            command = launch(binary, line.removeprefix("& "), address, folder)
            while line.startswith("&") and command.poll() is None:
                for key in ("w1", "w2"):
                    launch(binary, f"kv put {key} 1", address, folder).communicate(timeout=PATIENCE_S)
            stdout, stderr = command.communicate(timeout=PATIENCE_S)
            print(f"{line}: {command.returncode} {stderr.strip()[:200]}")
            kept.append({"command": line, "code": command.returncode, "stdout": stdout.replace(str(folder), "FOLDER")})
    return kept


def save(cluster, answers, to):
    """Stops the cluster and keeps what it has written, said and sent."""
    to.mkdir(exist_ok=True)
    more_commands, facts = third.fill(cluster) if cluster.has_backups else ([], {})
    if cluster.has_stores:
        more_commands += fourth.COMMANDS
        facts["stores"] = fourth.fill(cluster)
        answers += fourth.write_batches(cluster, Client(cluster.address(0)), kv_pb2)
        fourth.send_bundles(Client(cluster.address(0)), kv_pb2)
    if cluster.has_imports:
        more_commands += fifth.COMMANDS
        answers += fifth.increment_with_ttl(cluster, Client(cluster.address(0)), kv_pb2)
        facts["fifth"] = fifth.fill(cluster, admin_at(cluster.address(0)), admin_pb2)
    if cluster.has_repairs:
        more_commands += sixth.COMMANDS
        facts["sixth"] = sixth.fill(cluster, Client(cluster.address(0)))
    cluster.healthy()
    commands = [cluster.run(0, words) for words in COMMANDS + more_commands]
    token = cluster.ok(0, "user add shop --read names/h --expires 3650d").strip() if cluster.has_leases else None
    digests = cluster.healthy()
    if cluster.has_backups:
        third.leave_transactions_open(cluster, Client(cluster.address(0)), Tap)
    else:
        # Two are told to stop, one is not.
        cluster.end({0: signal.SIGTERM, 1: signal.SIGTERM, 2: signal.SIGKILL})
    summary = cluster.summary(digests)
    if token:
        summary["token"] = token
    (to / "summary.json").write_text(json.dumps(summary | facts, indent=2) + "\n")
    (to / "commands.jsonl").write_text("".join(json.dumps(ran) + "\n" for ran in commands))
    with open(to / "answers.bin", "wb") as file:
        for message in (message for answer in answers for message in answer):
            body = message.SerializeToString(deterministic=True)
            length = len(body)
            while length >= 128:
                file.write(bytes([length & 127 | 128]))
                length >>= 7
            file.write(bytes([length]) + body)
    write_frames(to)
    cluster.keep_data(to / "data")


def record_repairs(cluster, to):
    """Keeps a second cluster, whose nodes were damaged and repaired."""
    summary = sixth.repair(cluster)
    cluster.keep_data(to)
    (to / "summary.json").write_text(json.dumps(summary, indent=2) + "\n")


def record(cluster, to):
    cluster.form()
    cluster.ok(1, "keyspace create names --split-at g,n")
    cluster.ok(1, "keyspace create ids --keys integer --max 1000 --partitions 2")
    cluster.ok(2, "keyspace create events --layout hashed --partitions 2")
    cluster.ok(0, "node drain n2")
    cluster.ok(0, "node resume n2")
    cluster.ok(0, "keyspace create pairs --replicas 2 --split-at m")
    cluster.healthy()
    clients = [Client(cluster.address(index)) for index in range(NODES)]
    fill(clients[0])
    if cluster.has_leases:
        watch(clients[1])
    answers = write_under_a_session(clients[0])
    if cluster.has_leases:
        answers += write_what_ends(clients[0])
    read_at_every_level(clients)
    reshape(cluster)
    recover(cluster, clients[0])
    cluster.end({1: signal.SIGTERM})
    fill_a_log(clients[0])
    cluster.start(1)
    cluster.healthy()
    time.sleep(4)  # Long enough for groups to sleep; then they wake.
    fill_a_log(clients[0])
    read_at_every_level([clients[0]])
    save(cluster, answers, to)


def main():
    cluster, to = Cluster(os.path.abspath(sys.argv[1])), pathlib.Path(sys.argv[2]).resolve()
    try:
        record(cluster, to)
        if cluster.has_leases:
            (to / "flags.txt").write_text(flags(cluster.binary))
            later = (third.TOUR if cluster.has_backups else []) + (fourth.TOUR if cluster.has_stores else [])
            later += fifth.TOUR if cluster.has_imports else []
            later += sixth.TOUR if cluster.has_repairs else []
            later += seventh.TOUR if cluster.has_revision_jumps else []
            toured = tour(cluster.binary, TOUR + later, *(["--zone", fifth.ZONES[1]] if cluster.has_imports else []))
            (to / "tour.jsonl").write_text("".join(json.dumps(ran) + "\n" for ran in toured))
        if cluster.has_backups:
            etcd_address = cluster.etcd_addresses()[0]
            with new_node(cluster.binary, "--etcd-listen", etcd_address) as (address, _folder):
                third.backups(cluster.binary, address, etcd_address, to / "backups")
        if cluster.has_stores:
            fourth.backups(Cluster(cluster.binary), to / "backups")
            fourth.add_frames_of_a_large_cluster(cluster.binary, to / "frames.bin")
            hosts.record(cluster.binary, to / "hosts", has_two_processors=cluster.has_revision_jumps)
        if cluster.has_imports:
            fifth.add_rare_frames(Cluster(cluster.binary), to / "frames.bin")
            with new_node(cluster.binary, "--zone", fifth.ZONES[1]) as (address, _folder):
                fifth.backups(cluster.binary, address, admin_at(address), admin_pb2, to / "backups")
            http = f"127.0.0.1:{FIRST_PORT + NODES + 1}"
            with new_node(cluster.binary, http=http) as (address, _folder):
                source = (ROOT / "src/telemetry/lib.rs").read_text()
                (to / "metrics.txt").write_text(fifth.metrics(cluster.binary, address, http, source))
        if cluster.has_repairs:
            record_repairs(Cluster(cluster.binary), to / "repaired")
            sixth.add_rare_frames(Cluster(cluster.binary), Client, kv_pb2, to / "frames.bin")
            sixth.list_names(ROOT, to)
        if cluster.has_revision_jumps:
            frames = seventh.lose_partitions(Cluster(cluster.binary), Cluster(cluster.binary), to / "emptied")
            with open(to / "frames.bin", "ab") as file:
                file.write(frames)
            shutil.copy(ROOT / "clients/conformance/keys.json", to)
    finally:
        for node in filter(None, cluster.nodes):
            node.kill()
        print(f"logs of the nodes: {cluster.dir}")


if __name__ == "__main__":
    main()
