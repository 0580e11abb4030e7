"""What a cluster must do if name servers fail, and if names have several addresses."""

import shutil

from bed import eventually, finish, host, kill
from cases import expect
from cluster import PORT, Cluster, Setup
from relay import Shape


def restart(cluster: Cluster, site: int) -> None:
    kill(cluster.nodes[site])
    cluster.start(site)
    eventually("a write through the restarted node", lambda: cluster.can_write(site))
    eventually("a healthy cluster", cluster.is_whole)


def first_name_server_dead(cluster: Cluster) -> None:
    cluster.names.silent = {1}
    restart(cluster, 3)
    get = [cluster.program, "kv", "get", "k", "--endpoints", f"site1.test:{PORT}", "--deadline"]
    hurried = finish(cluster.bed.spawn(cluster.client_site, *get, "3s"))
    expect("DNS look-up" in hurried.stderr, f"an error that names the look-up: {hurried.stderr}")
    patient = finish(cluster.bed.spawn(cluster.client_site, *get, "40s"))
    expect(patient.returncode == 0, f"an answer after the slow look-up: {patient.stderr}")


def all_name_servers_dead(cluster: Cluster) -> None:
    """Connections that break are made again with the last good addresses."""
    cluster.names.silent = {1, 2}
    cluster.bed.shape_site(3, Shape(loss=1))
    log = cluster.bed.folder / "site3.log"
    eventually("a failed attempt to connect again", lambda: "last known address" in log.read_text())
    cluster.bed.shape_site(3, Shape(rtt_ms=2))
    eventually("a healthy cluster", cluster.is_whole)


def wrong_addresses_first(cluster: Cluster) -> None:
    """Each name begins with an address that is silent, and goes on with those of all nodes."""
    cluster.bed.shape_site(cluster.client_site, Shape(loss=1))
    for site in cluster.sites:
        cluster.names.records[f"site{site}.test"] = [host(cluster.client_site), *map(host, cluster.sites)]
    restart(cluster, 3)


def one_name_for_all(cluster: Cluster) -> None:
    """A node has lost its disk, and `init` runs again: first beside the others, then while they are down."""
    for down, refusal in (([1], "node replace"), (cluster.sites, "may have the rows of a cluster")):
        for site in down:
            kill(cluster.nodes[site])
        shutil.rmtree(cluster.bed.folder / "data1")
        cluster.start(1)

        def is_refused(refusal: str = refusal) -> bool:
            done = cluster.run(1, "init")
            expect(done.returncode != 0, f"no second cluster: {done.stdout}")
            return refusal in done.stderr

        eventually("a refusal with its reason", is_refused)


NAME_CASES = {
    "first-name-server-dead": (first_name_server_dead, Setup(names="each")),
    "all-name-servers-dead": (all_name_servers_dead, Setup(names="each")),
    "wrong-addresses-first": (wrong_addresses_first, Setup(names="each", tls=True)),
    "one-name-for-all": (one_name_for_all, Setup(names="shared")),
}
