//! Damage to files and rows is found and repaired, with the default settings.

use crate::{
    client::{DEADLINE, Level, Writer, get, scan},
    faults::Way,
    world::{Settings, World, eventually, simulate},
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, Layout, NodeId, PartitionId, Replica, position};
use meridian_env::spawn;
use meridian_log::memory::Lose;
use meridian_node::{
    DriverMachine, Verified, config::VerifySettings, diagnose, recover_partition, survey_partition, verify_cluster,
};
use meridian_placement::{
    SplitPoints, State,
    diagnosis::{Finding, Kind},
};

use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_busy_leader_that_differs_is_made_again_among_three_nodes,
    a_replica_that_still_differs_after_a_start_is_found_within_seconds,
    a_replica_of_the_driver_that_differs_is_made_again,
    two_of_five_replicas_that_differ_are_made_again_one_at_a_time,
    bad_memory_is_not_written_over_a_good_file,
    the_files_of_all_nodes_are_repaired_and_a_restart_loses_nothing,
    a_transfer_that_meets_damage_has_it_repaired,
    a_replica_that_cannot_open_is_made_again,
    a_replica_with_bad_memory_and_a_damaged_log_is_made_again,
    without_a_sound_majority_nothing_is_deleted_and_the_operator_chooses,
    two_replicas_that_differ_answer_nothing_until_the_third_decides,
    a_replica_that_was_found_to_differ_answers_nothing_after_a_restart,
    with_repairs_off_a_wrong_replica_stops_and_waits_for_an_order,
    a_replica_with_sound_files_is_never_given_up_for_an_empty_one,
    checks_wake_no_sleeping_group,
    repeated_damage_names_the_machine_also_after_a_restart,
}

const KEYSPACE: &str = "rows";
const ROWS: usize = 20;
/// Each check has run once after this time.
const ONE_ROUND: Duration = Duration::from_secs(66);

/// Flips a bit of a row in the memory of a node. Returns whether the node has that row.
pub(crate) fn change_row(world: &World, n: u64, keyspace: &str, key: &Bytes, is_in_sums: bool) -> bool {
    let Some(life) = world.life(n) else { return false };
    let map = life.node.routing().map();
    let owner = map.keyspace_by_name(keyspace).and_then(|space| map.locate(space.id, &position(space.layout, key)));
    let Some(here) = owner.and_then(|owner| life.node.partition(owner.id)) else { return false };
    let mut is_changed = false;
    here.group().change_local(|machine| is_changed = machine.flip_bit(key, is_in_sums));
    is_changed
}

fn finding(world: &World, n: u64, kinds: &[Kind]) -> Option<Finding> {
    diagnose(&world.node(n), &BTreeSet::new()).findings.into_iter().find(|found| kinds.contains(&found.kind))
}

/// Checks that no node knows of damage, and that all partitions have their replicas.
pub(crate) fn check_repaired(world: &World) -> Result<(), String> {
    let kinds = [Kind::FileDamaged, Kind::ReplicaDamaged, Kind::ReplicasDiffer];
    match world.running().into_iter().find_map(|n| finding(world, n, &kinds)) {
        Some(found) => Err(found.what),
        None => world.check_healthy().map(drop),
    }
}

async fn filled(world: &World, nodes: u64) -> PartitionId {
    world.form(nodes).await;
    world.create_keyspace(1, KEYSPACE, Layout::Ordered, SplitPoints::Even(1)).await;
    fill(world).await;
    world.until_stable().await;
    world.partition_of(KEYSPACE)
}

async fn fill(world: &World) {
    let mut writer = Writer::open(world, "filler").await;
    for row in 0..ROWS {
        writer.put(KEYSPACE, &row.to_string(), "right").await;
    }
}

fn make_differ(world: &World, n: u64) {
    assert!(change_row(world, n, KEYSPACE, &n.to_string().into(), true));
}

fn members(world: &World, id: PartitionId) -> Vec<Replica> {
    world.map().unwrap().partition(id).unwrap().members.clone()
}

/// The nodes whose replicas have left the group.
fn replaced(world: &World, id: PartitionId, before: &[Replica]) -> Vec<u64> {
    before.iter().filter(|old| !members(world, id).contains(old)).map(|old| old.node.0).collect()
}

async fn snapshot(world: &World, n: u64, id: PartitionId) -> Option<u64> {
    let here = world.node(n).partition(id).unwrap();
    world.on(n, async move { here.group().snapshot_now(Instant::now() + DEADLINE).await }).await
}

async fn restart(world: &World, n: u64) {
    world.crash(n, Lose::All).await;
    world.restart(n);
}

async fn assert_whole(world: &World) {
    eventually("all damage is repaired", || check_repaired(world)).await;
    world.until_stable().await;
    let rows = scan(world, 1, KEYSPACE, 100).await.unwrap();
    assert_eq!(rows.iter().filter(|row| row.value == "right").count(), ROWS, "{rows:?}");
}

/// What `meridian cluster verify` does.
async fn verify(world: &World, run: u64, orders_repair: bool) -> Vec<Verified> {
    for _ in 0..100 {
        let answers = world.on(1, verify_cluster(&world.node(1), run, orders_repair)).await;
        if answers.iter().all(|(_, answer)| answer.is_done) {
            return answers.into_iter().map(|(_, answer)| answer).collect();
        }
        sleep(Duration::from_millis(200)).await;
    }
    panic!("the checks do not end");
}

fn a_busy_leader_that_differs_is_made_again_among_three_nodes() {
    simulate(1, Settings::default(), async |world| {
        let id = filled(&world, 3).await;
        let before = members(&world, id);
        sleep(Duration::from_secs(45)).await;
        let leader = world.leader_of(id).unwrap();
        make_differ(&world, leader);
        let mut writer = Writer::open(&world, "counter").await;
        let until = Instant::now() + Duration::from_secs(25);
        let mut count = 0;
        while Instant::now() < until {
            writer.put(KEYSPACE, &format!("more {count}"), "").await;
            count += 1;
        }
        assert_eq!(replaced(&world, id, &before), [leader]);
        assert_whole(&world).await;
        assert_eq!(scan(&world, leader, KEYSPACE, 1_000).await.unwrap().len(), ROWS + count);
    });
}

fn a_replica_that_still_differs_after_a_start_is_found_within_seconds() {
    simulate(1, Settings::default(), async |world| {
        let id = filled(&world, 3).await;
        let before = members(&world, id);
        make_differ(&world, 2);
        snapshot(&world, 2, id).await.unwrap();
        restart(&world, 2).await;
        sleep(Duration::from_secs(7)).await;
        assert_eq!(world.node(2).damage_found(), 1);
        assert_whole(&world).await;
        assert_eq!(replaced(&world, id, &before), [2]);
    });
}

/// A state that differs in something other than its map.
fn with_flipped_bit(state: &State) -> State {
    let right = state.encode();
    let flipped = |at: usize| {
        let mut bytes = right.to_vec();
        bytes[at] ^= 32;
        State::decode(&bytes).ok()
    };
    let mut all = (0..right.len()).rev().filter_map(flipped);
    all.find(|other| other.encode() != right && other.map().encode() == state.map().encode()).unwrap()
}

fn a_replica_of_the_driver_that_differs_is_made_again() {
    simulate(1, Settings::default(), async |world| {
        filled(&world, 3).await;
        let before = members(&world, DRIVER);
        let n = world.leader_of(DRIVER).unwrap() % 3 + 1;
        let group = world.node(n).driver_group().unwrap();
        group.change_local(|machine| *machine = DriverMachine::of(with_flipped_bit(machine.state())));
        drop(group);
        sleep(ONE_ROUND).await;
        assert_whole(&world).await;
        assert_eq!(replaced(&world, DRIVER, &before), [n]);
    });
}

fn two_of_five_replicas_that_differ_are_made_again_one_at_a_time() {
    simulate(1, Settings { replicas: 5, ..Settings::default() }, async |world| {
        let id = filled(&world, 5).await;
        let before = members(&world, id);
        make_differ(&world, 2);
        make_differ(&world, 4);
        let observed = world.clone();
        let observer = spawn(async move {
            loop {
                assert!(members(&observed, id).len() >= 4);
                sleep(Duration::from_millis(5)).await;
            }
        });
        verify(&world, 1, false).await;
        sleep(Duration::from_secs(2)).await;
        assert_whole(&world).await;
        observer.abort();
        assert_eq!(BTreeSet::from_iter(replaced(&world, id, &before)), [2, 4].into());
    });
}

fn bad_memory_is_not_written_over_a_good_file() {
    for (nodes, takes_snapshot) in [(1, true), (1, false), (3, true), (3, false)] {
        simulate(1, Settings::default(), async |world| {
            let id = filled(&world, nodes).await;
            let before = members(&world, id);
            let n = world.leader_of(id).unwrap();
            assert!(change_row(&world, n, KEYSPACE, &"7".into(), false));
            if takes_snapshot {
                assert_eq!(snapshot(&world, n, id).await, None);
            }
            sleep(if takes_snapshot { Duration::from_secs(3) } else { ONE_ROUND }).await;
            assert_eq!(world.node(n).damage_found(), 1);
            assert_whole(&world).await;
            assert_eq!(
                get(&world, n, KEYSPACE, "7", &Level::Eventual, DEADLINE).await.unwrap().row.unwrap().value,
                "right"
            );
            assert_eq!(members(&world, id), before, "its own files were enough");
        });
    }
}

fn the_files_of_all_nodes_are_repaired_and_a_restart_loses_nothing() {
    for seed in 1..=4 {
        simulate(seed, Settings::default(), async |world| {
            let id = filled(&world, 3).await;
            let before = members(&world, id);
            for n in 1..=3 {
                snapshot(&world, n, id).await.unwrap();
                world.snapshots(n).inject_bit_rot(seed * n).unwrap();
                world.disk(n).inject_bit_rot(seed * n).unwrap();
            }
            sleep(ONE_ROUND).await;
            for n in 1..=3 {
                assert!(!world.disk(n).remove_bit_rot(), "the log of node {n} is still damaged");
                restart(&world, n).await;
            }
            assert_whole(&world).await;
            assert_eq!(members(&world, id), before);
        });
    }
}

fn a_transfer_that_meets_damage_has_it_repaired() {
    let mut settings =
        Settings { verify: VerifySettings { every_ms: 3_600_000, ..VerifySettings::default() }, ..Settings::default() };
    settings.raft.log_keep_bytes = 0;
    simulate(1, settings, async |world| {
        let id = filled(&world, 1).await;
        snapshot(&world, 1, id).await.unwrap();
        // Some seeds hit the metadata, which a transfer takes from memory.
        (0..100_000).find(|seed| world.snapshots(1).inject_bit_rot(*seed).unwrap().starts_with("offset 0 ")).unwrap();
        sleep(Duration::from_secs(5)).await;
        world.join().await;
        world.join().await;
        assert_whole(&world).await;
        assert_eq!(world.node(1).damage_found(), 1);
    });
}

fn a_replica_that_cannot_open_is_made_again() {
    for seed in 1..=6 {
        simulate(seed, Settings::default(), async |world| {
            let id = filled(&world, 3).await;
            let id = if seed % 2 == 0 { id } else { DRIVER };
            let before = members(&world, id);
            if id == DRIVER {
                let group = world.node(2).driver_group().unwrap();
                world.on(2, group.snapshot_now(Instant::now() + DEADLINE)).await.unwrap();
            } else {
                snapshot(&world, 2, id).await.unwrap();
            }
            world.snapshots(2).inject_bit_rot(seed).unwrap();
            restart(&world, 2).await;
            sleep(Duration::from_secs(3)).await;
            assert_eq!(finding(&world, 1, &[Kind::ReplicaDamaged]).unwrap().nodes, [NodeId(2)]);
            for _ in 0..2_000 {
                let is_healthy = diagnose(&world.node(1), &BTreeSet::new()).is_healthy();
                assert!(
                    !is_healthy || (members(&world, id).len() == 3 && replaced(&world, id, &before) == [2]),
                    "{id}"
                );
                sleep(Duration::from_millis(5)).await;
            }
            assert_whole(&world).await;
            assert_eq!(replaced(&world, id, &before), [2]);
        });
    }
}

fn without_a_sound_majority_nothing_is_deleted_and_the_operator_chooses() {
    for kind in [Kind::ReplicasDiffer, Kind::ReplicaDamaged] {
        simulate(1, Settings::default(), async |world| {
            let id = filled(&world, 3).await;
            let before = members(&world, id);
            for n in [1, 2] {
                if kind == Kind::ReplicasDiffer {
                    make_differ(&world, n);
                } else {
                    snapshot(&world, n, id).await.unwrap();
                    world.snapshots(n).inject_bit_rot(n).unwrap();
                    restart(&world, n).await;
                }
            }
            sleep(2 * ONE_ROUND).await;
            assert_eq!(world.map().unwrap().partition(id).unwrap().target, before);
            let action = finding(&world, 3, &[kind]).unwrap().action;
            assert!(action.contains(&format!("meridian partition recover {id}")), "{action}");
            let node = world.node(1);
            let from = (kind == Kind::ReplicasDiffer).then_some(NodeId(3));
            let survey = world.on(1, survey_partition(&node, id, from)).await.unwrap();
            world.on(1, recover_partition(&node, &survey, Instant::now() + 5 * DEADLINE)).await.unwrap();
            assert_whole(&world).await;
        });
    }
}

/// Checks that no read through this node gives a row.
async fn assert_silent(world: &World, n: u64) {
    for level in [Level::Eventual, Level::Linearizable] {
        let read = get(world, n, KEYSPACE, "2", &level, Duration::from_millis(500)).await;
        assert!(read.is_err(), "n{n} answers {read:?}");
    }
}

fn two_replicas_that_differ_answer_nothing_until_the_third_decides() {
    let settings = Settings { down_after: Duration::from_secs(3_600), ..Settings::default() };
    simulate(1, settings, async |world| {
        let id = filled(&world, 3).await;
        let before = members(&world, id);
        world.crash(3, Lose::All).await;
        make_differ(&world, 2);
        sleep(ONE_ROUND).await;
        for n in [1, 2] {
            assert_silent(&world, n).await;
        }
        let refused = get(&world, 1, KEYSPACE, "2", &Level::Linearizable, DEADLINE).await.unwrap_err();
        assert!(refused.message.contains("differs from another one"), "{refused}");
        assert_eq!(finding(&world, 1, &[Kind::ReplicasDiffer]).unwrap().action, "Start n3");

        // A replica that is left alone agrees with all that it hears.
        world.isolate(1, Way::Both);
        sleep(ONE_ROUND).await;
        assert_silent(&world, 2).await;

        world.heal();
        world.restart(3);
        assert_whole(&world).await;
        assert_eq!(replaced(&world, id, &before), [2]);
    });
}

fn a_replica_that_was_found_to_differ_answers_nothing_after_a_restart() {
    let settings =
        Settings { verify: VerifySettings { repair: false, ..VerifySettings::default() }, ..Settings::default() };
    simulate(1, settings, async |world| {
        let id = filled(&world, 3).await;
        make_differ(&world, 2);
        snapshot(&world, 2, id).await.unwrap();
        sleep(ONE_ROUND).await;

        world.isolate(2, Way::Both);
        restart(&world, 2).await;
        sleep(Duration::from_secs(10)).await;
        assert!(world.node(2).partition(id).is_some(), "it has opened its files");
        assert_silent(&world, 2).await;
    });
}

fn with_repairs_off_a_wrong_replica_stops_and_waits_for_an_order() {
    let settings =
        Settings { verify: VerifySettings { repair: false, ..VerifySettings::default() }, ..Settings::default() };
    simulate(1, settings, async |world| {
        let id = filled(&world, 3).await;
        let before = members(&world, id);
        make_differ(&world, 2);
        world.disk(3).inject_bit_rot(1).unwrap();
        sleep(2 * ONE_ROUND).await;
        assert_eq!(members(&world, id), before);
        assert_eq!(
            get(&world, 2, KEYSPACE, "2", &Level::Eventual, DEADLINE).await.unwrap().row.unwrap().value,
            "right"
        );
        for kind in [Kind::ReplicaDamaged, Kind::FileDamaged] {
            assert_eq!(finding(&world, 1, &[kind]).unwrap().action, "Run `meridian cluster verify --repair`");
        }
        let found = verify(&world, 1, true).await;
        assert_eq!(Vec::from_iter(found.iter().map(|node| node.incidents.len())), [0, 1, 1]);
        assert_whole(&world).await;
        assert_eq!(replaced(&world, id, &before), [2]);
    });
}

fn a_replica_with_sound_files_is_never_given_up_for_an_empty_one() {
    let verify_settings = VerifySettings { repair: false, ..VerifySettings::default() };
    simulate(1, Settings { verify: verify_settings, ..Settings::default() }, async |world| {
        let id = filled(&world, 3).await;
        (1..=3).for_each(|n| assert!(change_row(&world, n, KEYSPACE, &"1".into(), false)));
        sleep(2 * ONE_ROUND).await;
        world.on(1, survey_partition(&world.node(1), id, None)).await.unwrap_err();

        let action = finding(&world, 1, &[Kind::ReplicaDamaged]).unwrap().action;
        assert!(action.ends_with("`meridian cluster verify --repair`"), "{action}");
        verify(&world, 1, true).await;
        assert_whole(&world).await;
    });
}

fn checks_wake_no_sleeping_group() {
    simulate(1, Settings::default(), async |world| {
        let id = filled(&world, 3).await;
        let sleeps = || (1..=3).all(|n| world.node(n).partition(id).unwrap().group().is_asleep());
        eventually("the group sleeps", || sleeps().then_some(()).ok_or_else(String::new)).await;
        let found = verify(&world, 1, false).await;
        assert!(
            found.iter().all(|node| node.replicas >= 2 && node.incidents.is_empty() && node.unchecked.is_empty()),
            "{found:?}"
        );
        for _ in 0..10 * ONE_ROUND.as_secs() {
            assert!(sleeps());
            sleep(Duration::from_millis(100)).await;
        }
        assert!(diagnose(&world.node(1), &BTreeSet::new()).checks.age_ms.unwrap() < 10_000);
    });
}

fn a_replica_with_bad_memory_and_a_damaged_log_is_made_again() {
    simulate(1, Settings::default(), async |world| {
        let id = filled(&world, 3).await;
        let before = members(&world, id);

        // No snapshot covers the entry, so the replica cannot be opened from its files.
        let hits_partition = |seed| {
            world.disk(2).remove_bit_rot();
            world.disk(2).inject_bit_rot(seed).is_some_and(|place| place.contains(&format!(" of {id} ")))
        };
        assert!((0..100).any(hits_partition));
        assert!(change_row(&world, 2, KEYSPACE, &"2".into(), false));

        sleep(ONE_ROUND).await;
        assert_whole(&world).await;
        assert_eq!(replaced(&world, id, &before), [2]);
    });
}

fn repeated_damage_names_the_machine_also_after_a_restart() {
    simulate(1, Settings::default(), async |world| {
        let id = filled(&world, 3).await;
        snapshot(&world, 2, id).await.unwrap();
        for run in 1..=3 {
            assert!(finding(&world, 1, &[Kind::RepeatedDamage]).is_none());
            world.snapshots(2).inject_bit_rot(run).unwrap();
            verify(&world, run, false).await;
            sleep(Duration::from_secs(5)).await;
            restart(&world, 2).await;
            sleep(Duration::from_secs(5)).await;
        }
        let found = finding(&world, 1, &[Kind::RepeatedDamage]).unwrap();
        assert!(found.what.contains(&world.addresses().of(2)), "{found:?}");
    });
}
