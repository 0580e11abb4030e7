//! `keyspace alter --replicas`, and `keyspace drop --dropped`.

use super::{Cluster, wait_until};

#[test]
fn replicas_are_altered_and_shown() {
    let cluster = Cluster::start();
    cluster.ok("keyspace create rows --split-at m --replicas 1");
    for wrong in ["", "--replicas 0", "--replicas 10", "--replicas 3 --tolerate 1", "--replicas 3 --history 2d"] {
        assert_eq!(cluster.error(&format!("keyspace alter rows {wrong}")).0, 2, "{wrong}");
    }
    let (_, said) = cluster.error("keyspace alter rows --replicas 5 --history 1h");
    assert!(said.contains("5 replicas need 5 nodes, and the cluster has 3"), "{said}");
    let shown = cluster.json("keyspace show rows");
    assert_eq!([&shown["replicas"], &shown["history_ms"], &shown["failures_tolerated_strong"]], [1, 0, 0]);
    let altered = cluster.json("keyspace alter rows --tolerate 1 --history 1m");
    assert_eq!([&altered["replicas"], &altered["history_ms"]], [3, 60_000]);
    wait_until("both partitions have three replicas", || {
        let shown = cluster.json("keyspace show rows");
        [&shown["replicas"], &shown["partitions_with_replicas"], &shown["failures_tolerated_strong"]] == [3, 2, 1]
    });
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_dropped_keyspace_is_deleted_and_the_live_one_stays() {
    let cluster = Cluster::start();
    // One node answers all commands, so that each sees the map of the one before.
    let at = format!("--endpoints {}", cluster.endpoints.split(',').next().unwrap());
    for line in ["create a", "drop a", "create a", "drop a", "create a", "create b", "drop b"] {
        cluster.ok(&format!("keyspace {line} {at}"));
    }
    cluster.ok("kv put k live --keyspace a");
    assert_eq!(cluster.error("keyspace drop a --dropped --now").0, 2);
    assert_eq!(cluster.json(&format!("keyspace drop a --dropped {at}"))["purged"], 2);
    assert_eq!(cluster.error(&format!("keyspace drop a --dropped {at}")).0, 3, "there is none left");
    assert_eq!(cluster.ok(&format!("keyspace list --dropped -o plain {at}")), "b\n");
    assert_eq!(cluster.ok("kv get k --keyspace a --raw"), "live");

    cluster.ok(&format!("keyspace create b {at}"));
    let (code, said) = cluster.error(&format!("keyspace drop b --now {at}"));
    assert!(code == 0 && said.contains("all rows of the keyspace b that was dropped earlier"), "{said}");
}
