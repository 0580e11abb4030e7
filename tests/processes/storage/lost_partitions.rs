//! A partition without a sound majority comes back by the doctor's advice, and never looks empty meanwhile.

use super::{
    backups::{json, ok},
    damage::{IN_LOG, IN_SNAPSHOT, assert_whole, filled, flip_in, place_of, until_doctor_says, verify},
    fleet::{Fleet, PATIENCE, eventually},
    host::{page, run, shows},
    rescue::replicated,
};
use crate::processes::{advice::command_in, membership::identity::ids};
use std::fs;

/// Damages the snapshots that have this text on these nodes, while they are stopped.
async fn damage(fleet: &mut Fleet, nodes: std::ops::Range<usize>, text: &str) {
    fleet.kill(nodes.clone());
    for index in nodes {
        flip_in(text, &fleet.data(index).join("snapshots")).await;
    }
    fleet.start_all();
}

/// A check waits for the repairs that are under way, and lists them.
async fn assert_repaired(fleet: &Fleet) {
    let (_, report) = verify(fleet, &[]);
    assert_eq!(report["damaged"], report["repaired"]);
    assert_whole(fleet).await;
}

fn assert_closed(fleet: &Fleet, line: &str) {
    let said = run(fleet, &format!("{line} --deadline 30s")).unwrap_err();
    assert!(said.contains("lacks rows"), "{line}: {said}");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn damaged_replicas_are_recovered_from_the_sound_one_or_else_from_a_backup() {
    let mut fleet = filled(&[]).await;
    damage(&mut fleet, 0..2, IN_SNAPSHOT).await;
    fleet.follow_recovery(&fleet.advice("replica_damaged", "partition recover").await);
    assert_repaired(&fleet).await;

    ok(&fleet, &format!("backup create {}", fleet.data(9).display()));
    (0..2).for_each(|index| fs::remove_dir_all(fleet.data(index).join("snapshots/damaged")).unwrap_or_default());
    damage(&mut fleet, 0..3, IN_SNAPSHOT).await;
    until_doctor_says(&fleet, "begin p1 empty").await;
    let recovered = fleet.follow_recovery(&fleet.advice("replica_damaged", "partition recover").await);
    assert!(recovered.contains("ALL rows of p1 are lost"), "{recovered}");
    assert_closed(&fleet, "kv get a");

    fleet.follow(&command_in(&recovered, "backup restore"));
    assert_repaired(&fleet).await;
    for index in 0..3 {
        shows("200 OK", || page(&fleet, index, "/readyz")).await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_damaged_placement_driver_is_recovered_from_its_sound_replica() {
    const NAME: &str = "known-to-the-driver";
    let mut fleet = Fleet::start(3, &["--set", "raft.snapshot_bytes=4KiB"]).await;
    ok(&fleet, "kv put k v");
    for number in 0..30 {
        ok(&fleet, &format!("user add {NAME}{number} --read default"));
    }
    for index in 0..2 {
        place_of(NAME, &fleet.data(index).join("snapshots")).await;
    }
    damage(&mut fleet, 0..2, NAME).await;
    let recover = fleet.advice("replica_damaged", "cluster recover").await;

    fleet.kill(0..2);
    fleet.follow_recovery(&recover);
    (0..2).for_each(|index| fs::remove_dir_all(fleet.data(index)).unwrap());
    fleet.start_all();
    fleet.is_rid_of("replica_damaged").await;
    assert_eq!(ok(&fleet, "kv get k --raw"), "v");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_cluster_continues_from_a_survivor_whose_files_are_damaged() {
    let mut fleet = filled(&[]).await;
    replicated(&fleet).await;
    fleet.kill(0..2);
    flip_in(IN_SNAPSHOT, &fleet.data(2).join("snapshots")).await;
    flip_in(IN_LOG, &fleet.data(2).join("log")).await;

    ok(&fleet, "cluster recover --accept-data-loss");

    assert_eq!(ok(&fleet, "kv get a --raw"), IN_SNAPSHOT);
    assert_eq!(ok(&fleet, "kv get c --raw"), IN_LOG);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn no_recovery_stops_a_survivor_that_has_lost_files_and_its_advice_saves_the_rows() {
    let mut fleet = Fleet::start(3, &[]).await;
    ok(&fleet, "keyspace create rows --replicas 1");
    ok(&fleet, "kv put k v --keyspace rows --deadline 60s");
    let (id, hosts) = partition_at(&fleet, "rows", 0).await;
    let survivor = hosts[0];
    fs::remove_file(fleet.data(survivor).join("identity.json")).unwrap();

    let refusal = |fleet: &Fleet, line: &str| run(fleet, line).unwrap_err();
    shows("has lost files", || refusal(&fleet, &format!("partition recover p{id} --accept-data-loss"))).await;
    fleet.kill((0..3).filter(|index| *index != survivor));
    shows("has lost files", || refusal(&fleet, "cluster recover --accept-data-loss")).await;

    let advice = refusal(&fleet, "cluster recover --dry-run");
    let save = advice.split('`').find_map(|part| part.strip_prefix("meridian ")).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let target = folder.path().to_str().unwrap();
    ok(&fleet, &save.replace("TARGET", target));
    drop(fleet);

    let fleet = Fleet::start(1, &[]).await;
    ok(&fleet, &format!("backup restore {target} --keyspace rows"));
    assert_eq!(ok(&fleet, "kv get k --keyspace rows --raw"), "v");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_directory_gives_the_rows_of_a_replica_that_a_missed_merge_has_removed() {
    let mut fleet = Fleet::start(5, &[]).await;
    ok(&fleet, "kv put a 1 --deadline 60s");
    ok(&fleet, "kv put z in-the-right-half --deadline 60s");
    fleet.healthy().await;

    // The balancer must leave both halves on the same nodes.
    let (id, hosts) = partition_at(&fleet, "default", 0).await;
    let others = || (0..5).filter(|index| !hosts.contains(index));
    for index in others() {
        ok(&fleet, &format!("node drain {} --deadline 60s", fleet.address(index)));
    }
    ok(&fleet, &format!("partition split p{id} --at m --deadline 60s"));
    place_of("in-the-right-half", &fleet.data(hosts[0]).join("snapshots")).await;

    fleet.terminate(hosts[0]).await;
    ok(&fleet, &format!("partition merge p{id} --deadline 60s"));
    fleet.kill(hosts[1..].iter().copied());
    fleet.start_node(hosts[0]);
    shows("its files stay while a recovery may need them", || fleet.log_of(hosts[0])).await;
    fleet.kill(others());

    shows("the cluster runs again", || run(&fleet, "cluster recover --accept-data-loss").unwrap_or_else(|said| said))
        .await;
    assert_eq!(ok(&fleet, "kv dump"), "a\t1\nz\tin-the-right-half\n");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_partition_continues_from_the_old_copy_of_a_former_member() {
    let mut fleet = Fleet::start(3, &[]).await;
    ok(&fleet, "kv put early 1 --deadline 60s");
    replicated(&fleet).await;
    fleet.terminate(0).await;

    ok(&fleet, "keyspace alter default --replicas 1 --deadline 60s");
    shows("it is destroyed", || fleet.log_of(1) + &fleet.log_of(2)).await;
    ok(&fleet, "kv put late 2 --deadline 60s");
    let last = if fleet.log_of(1).contains("it is destroyed") { 2 } else { 1 };
    fleet.kill([last]);
    fleet.start_node(0);

    let recovered = fleet.follow_recovery(&fleet.advice("no_quorum", "partition recover").await);
    assert!(recovered.contains("an old copy"), "{recovered}");
    fleet.follow(&fleet.advice("keyspace_incomplete", "keyspace accept-loss").await);
    assert_eq!(ok(&fleet, "kv dump"), "early\t1\n");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_halves_of_a_missed_merge_come_back_from_two_nodes() {
    let mut fleet = Fleet::start(5, &[]).await;
    let away = stop_a_host_of_each_half(&mut fleet).await;
    let rows = ok(&fleet, "kv dump --keyspace rows --deadline 60s");
    assert_eq!(rows.lines().count(), 2);

    let (id, left) = partition_at(&fleet, "rows", 0).await;
    ok(&fleet, &format!("partition merge p{id} --deadline 60s"));
    fleet.kill(left.into_iter().filter(|host| *host != away[0]));
    away.into_iter().for_each(|host| fleet.start_node(host));

    let recover = format!("partition recover p{id} --accept-data-loss --deadline 60s");
    let said = eventually(PATIENCE, "the recovery", || async { run(&fleet, &recover) }).await;
    assert!(said.contains("the rows from \"m\" to the end become a new partition, from an old copy"), "{said}");
    fleet.follow(&fleet.advice("keyspace_incomplete", "keyspace accept-loss").await);
    assert_eq!(ok(&fleet, "kv dump --keyspace rows"), rows);
}

/// Creates the keyspace `rows` with a row in each of two partitions. For each, stops a node that has only this one.
async fn stop_a_host_of_each_half(fleet: &mut Fleet) -> [usize; 2] {
    let hosts = async |fleet: &Fleet| [partition_at(fleet, "rows", 0).await.1, partition_at(fleet, "rows", 1).await.1];
    let only_in = |one: &[usize], other: &[usize]| one.iter().copied().find(|host| !other.contains(host));

    // The ring may put both on the same nodes, and the balancer may move them while all their members run.
    for attempt in 0..30 {
        ok(fleet, "keyspace create rows --split-at m --deadline 60s");
        fleet.healthy().await;
        let texts = ["a", "z"].map(|key| {
            let text = format!("row-{key}-of-attempt-{attempt}");
            ok(fleet, &format!("kv put {key} {text} --keyspace rows --deadline 60s"));
            text
        });

        let [left, right] = hosts(fleet).await;
        if let (Some(of_left), Some(of_right)) = (only_in(&left, &right), only_in(&right, &left)) {
            let away = [of_left, of_right];
            for (host, text) in away.into_iter().zip(texts) {
                place_of(&text, &fleet.data(host).join("log")).await;
                fleet.terminate(host).await;
            }
            if left.len() == 3 && right.len() == 3 && hosts(fleet).await == [left, right] {
                return away;
            }
            away.into_iter().for_each(|host| fleet.start_node(host));
        }
        ok(fleet, "keyspace drop rows --now --deadline 60s");
    }
    panic!("the halves never stayed on different nodes");
}

/// The id of a partition of a keyspace, and the indexes of its nodes.
async fn partition_at(fleet: &Fleet, keyspace: &str, position: usize) -> (u64, Vec<usize>) {
    let admin = fleet.client().await.admin();
    let found = admin.partitions(keyspace).await.unwrap().partitions.remove(position);
    let nodes = ids(fleet).await;
    let index_of = |node| {
        let (address, ..) = nodes.iter().find(|(_, id, _)| *id == node).unwrap();
        fleet.addresses().iter().position(|other| other == address).unwrap()
    };
    (found.id, found.replicas.iter().map(|replica| index_of(replica.node)).collect())
}

/// Kills the node with the only replica of the first partition of `rows`, and begins its partitions empty.
async fn lose_first_partition(fleet: &mut Fleet) {
    let partitions = fleet.client().await.admin().partitions("rows").await.unwrap().partitions;
    let node = partitions[0].replicas[0].node;
    assert!(partitions[1..].iter().all(|other| other.replicas[0].node != node), "{partitions:?}");
    let (address, ..) = ids(fleet).await.into_iter().find(|(_, id, _)| *id == node).unwrap();
    let index = fleet.addresses().iter().position(|other| *other == address).unwrap();
    fleet.kill([index]);

    fleet.follow_recovery(&fleet.advice("no_quorum", "partition recover").await);
    // The old replica must not come back to life.
    fleet.start_all();
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_partition_without_any_replica_refuses_calls_until_it_is_restored_beside_newer_rows() {
    let mut fleet = Fleet::start(3, &[]).await;
    let target = fleet.data(9).display().to_string();
    ok(&fleet, "keyspace create rows --replicas 1 --split-at m");
    ok(&fleet, "keyspace alter rows --history 1h");
    let rows = fleet.client().await.keyspace("rows");
    for key in ["a", "b", "x", "y"] {
        rows.put(key, "1").deadline(PATIENCE).await.unwrap();
    }
    ok(&fleet, &format!("backup create {target}"));
    let before = json(&fleet, "kv put x 2 --keyspace rows").1["version"].as_str().unwrap().to_owned();
    ok(&fleet, "kv del y --keyspace rows");
    lose_first_partition(&mut fleet).await;

    for line in ["get a", "get a --consistency eventual", "count", "scan", "put a 2 --if-absent", "incr a", "del a"] {
        assert_closed(&fleet, &format!("kv {line} --keyspace rows"));
    }
    for [one, other] in [["a", "b"], ["x", "a"]] {
        rows.batch().put(one, "3").put(other, "3").atomic().await.unwrap_err();
    }
    let first = ok(&fleet, "partition list --keyspace rows -o plain").lines().next().unwrap().to_owned();
    assert!(run(&fleet, &format!("partition merge {first}")).unwrap_err().contains("waits for their restore"));
    assert_eq!(ok(&fleet, "kv get x --raw --keyspace rows"), "2");
    assert_eq!(json(&fleet, &format!("backup create {target} --patience 2s")).0, Some(8));

    fleet.follow(&fleet.advice("keyspace_incomplete", "backup restore").await);
    fleet.is_rid_of("keyspace_incomplete").await;
    assert_eq!(ok(&fleet, "kv dump --keyspace rows"), "a\t1\nb\t1\nx\t2\n");
    let past = run(&fleet, &format!("kv get a --at {before} --keyspace rows")).unwrap_err();
    assert!(past.contains("HISTORY_COMPACTED"), "{past}");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn without_a_backup_the_operator_accepts_the_loss() {
    let mut fleet = Fleet::start(3, &[]).await;
    ok(&fleet, "keyspace create rows --replicas 1 --layout hashed --partitions 1");
    ok(&fleet, "kv put a 1 --keyspace rows");
    lose_first_partition(&mut fleet).await;
    assert_closed(&fleet, "kv count --keyspace rows");

    fleet.follow(&fleet.advice("keyspace_incomplete", "keyspace accept-loss").await);
    fleet.is_rid_of("keyspace_incomplete").await;
    assert_eq!(ok(&fleet, "kv count --keyspace rows -o plain"), "0\n");
}
