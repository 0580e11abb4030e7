"""What a cluster must do with slow links and slow disks.

Each case gets a healthy cluster whose sites are 2 ms apart. Cases check outcomes, with limits that a busy machine
keeps. `benches/networks.py` measures speed.
"""

import time
from collections.abc import Callable

from bed import HANGS, Failure, eventually, kill
from cluster import SHORT_LOG, Cluster, Setup, names_disk
from relay import Shape

THIN = Shape(rtt_ms=30, mbit=10)
VERY_THIN = Shape(rtt_ms=30, mbit=4)
# A busy machine can cause an election, and the preferred leader then returns with a second one.
ELECTIONS_MAX = 2
DEADLINE = "--deadline 20s"


def expect(holds: bool, what: str) -> None:
    if not holds:
        raise Failure(f"expected {what}")


def expect_bytes(sent: int, needed: int) -> None:
    print(f"{sent / 1e6:.1f} MB sent, {needed / 1e6:.1f} MB needed")
    expect(sent < 2 * needed, "less than twice the bytes needed")


def expect_answers(cluster: Cluster, site: int, kind: str, flags: str) -> None:
    calls = cluster.load(site, kind, f"{flags} {DEADLINE}").result()
    print(f"{kind}s: {calls}")
    expect(calls.answered > 0 and not calls.errors, f"an answer to each {kind}")


def expect_few_elections(cluster: Cluster, site: int, term_before: int) -> None:
    elections = cluster.term(site) - term_before
    print(f"{elections} elections")
    expect(elections <= ELECTIONS_MAX, f"at most {ELECTIONS_MAX} elections")


def diagnose(cluster: Cluster, site: int) -> str:
    """Asks the doctor. No case loses data, so the doctor must never advise a recovery."""
    diagnosis = cluster.doctor(site)
    advises_recovery = "partition recover" in diagnosis or "cluster recover" in diagnosis
    expect(not advises_recovery, f"no advice to recover, but the doctor says:\n{diagnosis}")
    return diagnosis


def wait(what: str, look: Callable[[], object], seconds: float = 60) -> None:
    """Waits for a condition, and prints how long that took."""
    began = time.monotonic()
    eventually(what, look, seconds)
    print(f"{what}: {time.monotonic() - began:.1f} s")


def thin_link(cluster: Cluster) -> None:
    """One large value and many small ones cross links of 10 Mbit/s once."""
    bed = cluster.bed
    leader, *followers = cluster.roles()
    term = cluster.term(leader)
    bed.shape_all(THIN)
    before = sum(map(bed.sent, cluster.sites))
    cluster.must(leader, f"kv load {DEADLINE}", cluster.rows(1, 1_000_000))
    cluster.must(leader, f"kv load {DEADLINE}", cluster.rows(500, 10_000))
    cluster.wait_for_writes()
    expect_bytes(sum(map(bed.sent, cluster.sites)) - before, 6_000_000 * len(followers))
    expect_few_elections(cluster, leader, term)


def long_link(cluster: Cluster) -> None:
    """The leader stays with round trips of 300 ms. Gets come first, because steady puts would replace heartbeats."""
    leader = cluster.roles()[0]
    term = cluster.term(leader)
    cluster.bed.shape_all(Shape(rtt_ms=300))
    expect_answers(cluster, leader, "get", "--rate 5 --seconds 12")
    expect_answers(cluster, leader, "put", "--rate 5 --seconds 3")
    expect_few_elections(cluster, leader, term)


def lossy_link(cluster: Cluster) -> None:
    """Large puts succeed although 2 % of the packets are lost."""
    leader = cluster.roles()[0]
    cluster.bed.shape_all(Shape(rtt_ms=30, loss=0.02))
    expect_answers(cluster, leader, "put", "--clients 4 --value-bytes 262144 --seconds 10")


def slow_disks(cluster: Cluster) -> None:
    """Puts succeed although each sync of each node takes 700 ms."""
    leader = cluster.roles()[0]
    term = cluster.term(leader)
    cluster.bed.set_syncs(700, *cluster.sites)
    expect_answers(cluster, leader, "put", "--rate 5 --seconds 12")
    expect_few_elections(cluster, leader, term)


def hung_disk(cluster: Cluster) -> None:
    """A sync of the leader never returns."""
    leader, other, *_ = cluster.roles()
    cluster.load(other, "put", "--rate 5 --seconds 300")
    cluster.bed.set_syncs(HANGS, leader)
    # A node ends itself when a sync has hung for a minute. These limits are shorter, so that this end does not count.
    wait("the doctor names the disk", lambda: names_disk(diagnose(cluster, other), leader), 30)
    wait("another node leads", lambda: cluster.leader(other) not in (None, leader), 20)
    cluster.wait_for_writes()
    cluster.nodes[leader].terminate()
    wait("SIGTERM ends the node", lambda: cluster.nodes[leader].poll() is not None, 45)


def all_disks_hung(cluster: Cluster) -> None:
    """All disks hang for 1,000 heartbeats, whose ticks would fill a bounded queue of Raft. Then they work again."""
    load = cluster.load(1, "put", "--rate 1 --seconds 50 --deadline 2s")
    cluster.bed.set_syncs(HANGS, *cluster.sites)
    print(f"puts while the disks hang: {load.result()}")
    cluster.bed.set_syncs(0, *cluster.sites)

    def supervise_and_write() -> bool:
        for site in cluster.sites:
            if cluster.nodes[site].poll() is not None:
                print(f"site {site} has ended, and is restarted")
                cluster.start(site)
        return all(map(cluster.can_write, cluster.sites))

    wait("each site writes again", supervise_and_write)


def all_disks_named(cluster: Cluster) -> None:
    """All disks hang, so no partition has a quorum. The doctor blames a disk, and advises no recovery."""
    load = cluster.load(1, "put", "--rate 1 --seconds 8 --deadline 2s")
    cluster.bed.set_syncs(HANGS, *cluster.sites)
    load.result()
    wait("the doctor names a disk", lambda: any(names_disk(diagnose(cluster, 1), site) for site in cluster.sites), 30)


def cut_link(cluster: Cluster) -> None:
    """The leader is disconnected from one follower, while the other nodes reach both."""
    leader, other, *_ = cluster.roles()
    cluster.load(leader, "put", "--rate 5 --seconds 300")
    cluster.bed.shape(leader, other, Shape(loss=1))
    wait("each site writes again", lambda: all(map(cluster.can_write, cluster.sites)))
    diagnose(cluster, leader)


def thin_client(cluster: Cluster) -> None:
    """A client with the default deadline loads 10 MB over 10 Mbit/s, and sends them once."""
    client = cluster.client_site
    cluster.bed.shape_site(client, THIN)
    cluster.must(client, "kv load", cluster.rows(10_000, 1_000))
    expect_bytes(cluster.bed.sent(client), 10_000_000)


def snapshot(cluster: Cluster, link: Shape = VERY_THIN) -> None:
    """A follower has missed more log than the leader keeps. It catches up over a slow link."""
    bed = cluster.bed
    leader, late, other = cluster.roles()
    kill(cluster.nodes[late])
    rows = cluster.rows(300, 10_000)
    for _ in range(5):
        cluster.must(leader, "kv load", rows)
    cluster.must(leader, f"kv put last v {DEADLINE}")
    count = int(cluster.must(leader, f"kv count {DEADLINE}"))
    bed.shape_site(late, link)
    before = bed.received(late)
    cluster.start(late)
    wait("the follower installs a snapshot", lambda: cluster.has_installed_snapshot(late))
    wait("the follower catches up", lambda: cluster.rows_at(late) >= count, 90)
    kill(cluster.nodes[other])
    wait("the follower completes a quorum", lambda: cluster.can_write(leader))
    # The leader may send an older snapshot first, and the log after a snapshot can be as large as the rows.
    expect_bytes(bed.received(late) - before, 3 * 3_000_000)


def wrong_leader(cluster: Cluster) -> None:
    """After a failover under writes, nodes name the same leaders. 16 partitions get three chances for a race."""
    cluster.must(1, f"keyspace create many --layout hashed --partitions 16 {DEADLINE}")
    for one, other, rtt_ms in ((1, 2, 30), (1, 3, 70), (2, 3, 90)):
        cluster.bed.shape(one, other, Shape(rtt_ms))
    for _ in range(3):
        eventually("a healthy cluster", cluster.is_whole)
        fail_over(cluster, max(cluster.sites, key=cluster.leaders(1, "many").count))


def fail_over(cluster: Cluster, victim: int) -> None:
    others = [site for site in cluster.sites if site != victim]
    loads = [cluster.load(site, "put", "--unary --rate 200 --seconds 4", "many") for site in others]
    time.sleep(1)
    kill(cluster.nodes[victim])
    for load in loads:
        load.result()

    def agree() -> bool:
        one, other = (cluster.leaders(site, "many") for site in others)
        return one == other and bool(one) and set(one) <= set(others)

    # The victim stays down meanwhile, because an election after its return would correct a wrong name.
    try:
        wait(f"sites {others} name the same leaders", agree, 30)
    except Failure:
        for site in others:
            print(f"site {site} names the leaders {cluster.leaders(site, 'many')}")
        raise
    cluster.start(victim)


def far_node_joins(cluster: Cluster) -> None:
    """Only a quorum must be near. The call back to this node takes more than two seconds."""
    site = cluster.client_site
    cluster.bed.shape_site(site, Shape(rtt_ms=700))
    cluster.start(site)
    eventually("a further node", lambda: len(cluster.json(1, "node list")) > cluster.setup.nodes)


def stranger(cluster: Cluster) -> None:
    """An open cluster gets certificates instead of `--insecure`. Other machines then need a grant."""
    outside = cluster.client_site
    expect(cluster.can_write(outside), "that --insecure serves other machines")

    kill(cluster.nodes[1])
    cluster.make_certificates()
    cluster.start(1)
    cluster.wait_for_writes()
    refused = cluster.run_plain(outside, "kv get k")
    expect("other machines need a token" in refused.stderr, f"a refusal, but got {refused}")

    cluster.must(1, "user set anonymous --admin *")
    expect(cluster.run_plain(outside, "kv get k").returncode == 0, "that a grant by name holds everywhere")


# The longest cases come first.
CASES: dict[str, tuple[Callable[[Cluster], None], Setup]] = {
    "all-disks-hung": (all_disks_hung, Setup(settings=("raft.heartbeat_ms=50",))),
    "hung-disk": (hung_disk, Setup()),
    "long-link": (long_link, Setup()),
    "long-link-tls": (long_link, Setup(tls=True)),
    "long-link-five": (long_link, Setup(nodes=5)),
    "slow-disks": (slow_disks, Setup()),
    "lossy-link": (lossy_link, Setup()),
    "thin-link": (thin_link, Setup()),
    "thin-link-tls": (thin_link, Setup(tls=True)),
    "thin-link-five": (thin_link, Setup(nodes=5)),
    "thin-client": (thin_client, Setup()),
    "snapshot": (snapshot, Setup(settings=SHORT_LOG)),
    "all-disks-named": (all_disks_named, Setup()),
    "cut-link": (cut_link, Setup()),
    "cut-link-five": (cut_link, Setup(nodes=5)),
    # It needs the most CPU time, so it runs beside cases that count no elections.
    "wrong-leader": (wrong_leader, Setup()),
    # Beside release 0.8. A drained node only follows, so each case knows which release leads.
    "older-thin-link": (thin_link, Setup(older=(1,), drained=1)),
    "older-long-link": (long_link, Setup(older=(1,), drained=1)),
    "older-gets-snapshot": (snapshot, Setup(settings=SHORT_LOG, older=(1,), drained=1)),
    "older-sends-snapshot": (
        lambda cluster: snapshot(cluster, Shape(rtt_ms=30)),
        Setup(settings=SHORT_LOG, older=(2, 3), drained=1),
    ),
    "far-node-joins": (far_node_joins, Setup(tls=True)),
    "stranger": (stranger, Setup(nodes=1)),
}
