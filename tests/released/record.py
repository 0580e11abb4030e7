#!/usr/bin/env python3
"""Records the files of the latest release, from its binary:

    pip install grpcio grpcio-tools
    tests/released/record.py path/to/meridian tests/released/0.8 path/to/checkout [PART...]

The checkout is that of the release. Its messages are used, and its names of metrics. `PARTS` below names the parts; without a name,
all are recorded. To record an earlier release, use the script in its checkout.

Three nodes talk to each other through taps that keep every frame (the hidden flag --dial). The cluster goes through
splits, merges, snapshots, elections and a recovery. Then it is stopped, and its data directories are kept. What a release
has written never changes, so this runs once per release. The folder `steps` has the steps by subject.
"""
import contextlib, json, os, pathlib, shutil, signal, subprocess, sys, tempfile, time

sys.dont_write_bytecode = True
sys.path.insert(0, str(pathlib.Path(__file__).resolve().with_name("steps")))
import backups, commands, frames, hosts, keyspaces, losses, names, repairs, stores, transactions  # noqa: E402
from support import PATIENCE_S, ZONES  # noqa: E402
from taps import Tap, write_frames  # noqa: E402

if len(sys.argv) < 4:
    sys.exit(__doc__)
ROOT = pathlib.Path(sys.argv[3]).resolve()
NODES = 3
FIRST_PORT = 27171  # The addresses stand in the recorded data.
FIRST_ETCD_PORT = 27181
# Small, so that a few rows are enough for snapshots, and for followers that need one.
SETTINGS = ["raft.snapshot_bytes=16KiB", "raft.log_node_bytes=0", "raft.log_keep_bytes=0", "raft.log_bytes_max=16KiB",
            "raft.sleep_after_ms=700"]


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
    def __init__(self, binary, size=NODES):
        self.size = size
        self.settings = list(SETTINGS)
        self.unlisted = 0  # replicas of dropped keyspaces
        self.binary, self.dir = binary, pathlib.Path(tempfile.mkdtemp())
        self.nodes = [None] * self.size
        pairs = [(a, b) for a in range(self.size) for b in range(self.size) if a != b]
        self.taps = {(a, b): Tap(FIRST_PORT + b) for a, b in pairs}

    @staticmethod
    def address(index):
        return f"127.0.0.1:{FIRST_PORT + index}"

    def etcd_addresses(self):
        return [f"127.0.0.1:{FIRST_ETCD_PORT + index}" for index in range(self.size)]

    def start(self, index):
        others = [other for other in range(self.size) if other != index]
        words = [self.binary, "start", "--data", self.dir / f"node{index + 1}", "--listen", self.address(index),
                 "--http", "127.0.0.1:0"]
        # The first node forms the cluster alone.
        if index > 0 or (self.dir / "node1").exists():
            words += ["--join", ",".join(map(self.address, others))]
        for other in others:
            words += ["--dial", f"{self.address(other)}={self.taps[index, other].address}"]
        # The first node writes no snapshots, so it keeps its whole log.
        for setting in (one for one in self.settings if not (index == 0 and one.startswith(("raft.log_", "raft.snapshot_")))):
            words += ["--set", setting]
        words += ["--etcd-listen", self.etcd_addresses()[index], "--zone", ZONES[index % len(ZONES)]]
        log = open(self.dir / f"node{index + 1}.log", "a")
        self.nodes[index] = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=log)

    def form(self):
        # One after the other, so that n1 is in node1.
        for index in range(self.size):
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
        """The fields of `Summary` in `nodes.rs`."""
        wall_ms = int(time.time() * 1_000)
        addresses = [self.address(index) for index in range(self.size)]
        return dict(wall_ms=wall_ms, addresses=addresses, digests={str(key): digests[key] for key in sorted(digests)})

    def keep_data(self, to):
        shutil.rmtree(to, ignore_errors=True)
        for index in range(self.size):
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
        at = next(index for index in range(self.size) if self.nodes[index])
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
        running = [index for index in range(self.size) if self.nodes[index]]
        held = {}
        for index in running:
            status = self.run(index, "cluster status -o json")
            status = json.loads(status["stdout"] or "{}")
            if not status.get("healthy") or status["nodes_alive"] < self.size:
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
        # The open transactions of `accounts` end when the nodes start again, the leases of `_etcd` are prolonged, and the
        # hold of the snapshot of `paged` ends.
        names = [space["keyspace"] for space in spaces if not space["keyspace"].startswith(("accounts", "_etcd", "paged"))]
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


def write_lines(file, values):
    file.write_text("".join(json.dumps(value) + "\n" for value in values))


def write_answers(file, answers):
    """Writes each request and its reply, each after its length."""
    with open(file, "wb") as opened:
        for message in (message for answer in answers for message in answer):
            body = message.SerializeToString(deterministic=True)
            length = len(body)
            while length >= 128:
                opened.write(bytes([length & 127 | 128]))
                length >>= 7
            opened.write(bytes([length]) + body)


def save(cluster, answers, to):
    """Adds the other keyspaces and the stores. Then stops the cluster, and keeps what it has written, said and sent."""
    client = Client(cluster.address(0))
    reads_of_the_past, dropped = keyspaces.fill_history_and_quotas(cluster)
    cluster.ok(0, "keyspace create accounts --split-at g,n")
    keyspaces.expire_rows(cluster, client)
    answers += transactions.contend(cluster, client, kv_pb2)
    facts = dict(dropped=dropped, etcd=stores.fill_default(cluster.etcd_addresses()), stores=stores.fill_tenant(cluster))

    keyspaces.change_replicas(cluster)
    answers += keyspaces.write_batches(cluster, client, kv_pb2)
    frames.send_bundles(client, kv_pb2)
    answers += keyspaces.increment_with_ttl(cluster, client, kv_pb2)
    reports = keyspaces.report_zones_and_backups(cluster, admin_at(cluster.address(0)), admin_pb2)
    facts["reports_and_imports"] = reports | stores.fill_import(cluster)
    facts["folders"] = keyspaces.fill_folders(cluster, client)
    # A snapshot lasts five minutes, so it begins late.
    facts["snapshot_token"] = keyspaces.begin_snapshot_scan(cluster, client)

    cluster.healthy()
    ran = [cluster.run(0, words) for words in commands.COMMANDS + reads_of_the_past]
    facts["token"] = cluster.ok(0, "user add shop --read names/h --expires 3650d").strip()
    digests = cluster.healthy()
    transactions.leave_transactions_open(cluster, client, Tap)

    (to / "summary.json").write_text(json.dumps(cluster.summary(digests) | facts, indent=2) + "\n")
    write_lines(to / "commands.jsonl", ran)
    write_answers(to / "answers.bin", answers)
    write_frames(to)
    cluster.keep_data(to / "data")


def live(cluster, to):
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
    watch(clients[1])
    answers = write_under_a_session(clients[0])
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


def append_frames(to, rare):
    with open(to / "frames.bin", "ab") as file:
        file.write(rare)


def record_data(binary, to):
    """Begins `frames.bin` anew, so the parts `frames` and `emptied` must follow."""
    cluster = Cluster(binary)
    try:
        live(cluster, to)
    finally:
        cluster.kill()
        print(f"logs of the nodes: {cluster.dir}")
    append_frames(to, frames.heard_so_far())


def record_frames(binary, to):
    rare = frames.of_a_large_cluster(binary) + frames.of_a_conflict(Cluster(binary))
    Tap.all.clear()
    append_frames(to, rare + frames.of_a_busy_cluster(Cluster(binary), Client, kv_pb2))


def record_emptied(binary, to):
    append_frames(to, losses.lose_partitions(Cluster(binary), Cluster(binary), to / "emptied"))


def record_old_copies(binary, to):
    losses.keep_old_copies(Cluster(binary), to / "old-copies")
    losses.keep_old_halves(Cluster(binary, size=5), to / "old-halves")


def record_repaired(binary, to):
    cluster = Cluster(binary)
    summary = repairs.repair(cluster)
    cluster.keep_data(to / "repaired")
    (to / "repaired/summary.json").write_text(json.dumps(summary, indent=2) + "\n")


def record_backups(binary, to):
    etcd_address = f"127.0.0.1:{FIRST_ETCD_PORT}"
    with new_node(binary, "--etcd-listen", etcd_address) as (address, _folder):
        backups.of_moments(binary, address, etcd_address, to / "backups")
    backups.of_stores(Cluster(binary), to / "backups")
    with new_node(binary, "--zone", ZONES[1]) as (address, _folder):
        backups.of_zones(binary, address, admin_at(address), admin_pb2, to / "backups")


def record_hosts(binary, to):
    hosts.record(binary, to / "hosts")


def record_commands(binary, to):
    (to / "flags.txt").write_text(commands.flags(binary))
    with new_node(binary, "--zone", ZONES[1]) as (address, folder):
        write_lines(to / "tour.jsonl", commands.tour(binary, address, folder))


def record_names(binary, to):
    http = f"127.0.0.1:{FIRST_PORT + NODES + 1}"
    with new_node(binary, http=http) as (address, _folder):
        source = (ROOT / "src/telemetry/lib.rs").read_text()
        (to / "metrics.txt").write_text(names.metrics(binary, address, http, source))
    names.list_names(ROOT, to)
    shutil.copy(ROOT / "clients/conformance/keys.json", to)


PARTS = {
    "data": record_data,
    "frames": record_frames,
    "emptied": record_emptied,
    "old-copies": record_old_copies,
    "repaired": record_repaired,
    "backups": record_backups,
    "hosts": record_hosts,
    "commands": record_commands,
    "names": record_names,
}


def main():
    binary, to = os.path.abspath(sys.argv[1]), pathlib.Path(sys.argv[2]).resolve()
    parts = [PARTS[name] for name in sys.argv[4:] or PARTS]
    to.mkdir(exist_ok=True)
    for record in parts:
        # A search is quicker without the frames of the earlier clusters.
        Tap.all.clear()
        record(binary, to)


if __name__ == "__main__":
    main()
