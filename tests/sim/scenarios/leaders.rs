//! Where leaderships go, when they go, and how many elections that takes.

use crate::{
    faults::{
        lasting::{set_full, set_standing, until_terms_rest},
        nemesis::split_points,
        slow::terms,
    },
    world::{Settings, World, eventually, simulate},
};
use meridian_base::key::{KeyKind, Layout, NodeId, PartitionId};
use meridian_log::memory::SyncTime;
use meridian_node::{diagnose, hand_over_all};
use meridian_placement::{Command, CreateKeyspace, Standing, Step};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

crate::scenarios! {
    a_full_leader_passes_over_a_drained_node,
    a_drained_node_keeps_what_a_stopping_node_gave_it,
    a_leader_that_is_removed_passes_over_a_drained_node,
    no_leadership_returns_while_syncs_are_slow,
    frequent_hand_overs_are_frequent_elections,
}

const SECOND: Duration = Duration::from_secs(1);

/// Runs a test on three nodes. It gets the partitions of a keyspace that prefers n1, and then n2. n1 leads them.
fn with_partitions(seed: u64, count: u32, test: impl AsyncFnOnce(&World, &[PartitionId])) {
    simulate(seed, Settings { zones: 3, ..Settings::default() }, async |world| {
        world.form(3).await;
        let create = CreateKeyspace {
            name: "rows".to_owned(),
            kind: KeyKind::Bytes,
            layout: Layout::Hashed,
            replicas: 0,
            split_points: split_points(true, count),
            avoid: BTreeSet::new(),
        };
        world.drive(1, Command::CreateWithLeaderZones { create, zones: vec!["z1".into(), "z2".into()] }).await;
        world.until_stable().await;
        let map = world.map().unwrap();
        let ids: Vec<_> = map.partitions_of(map.keyspace_by_name("rows").unwrap().id).map(|one| one.id).collect();
        until_led_by(&world, &ids, 1).await;
        test(&world, &ids).await;
    });
}

async fn until_led_by(world: &World, ids: &[PartitionId], n: u64) {
    let elsewhere = || ids.iter().find(|id| world.leader_of(**id) != Some(n));
    let check = || elsewhere().map_or(Ok(()), |id| Err(format!("{id} is led by {:?}", world.leader_of(*id))));
    eventually(&format!("n{n} leads"), check).await;
}

/// Checks that a change brings each partition to node `n` with one election, and that it stays there.
async fn check_one_election(world: &World, ids: &[PartitionId], n: u64, change: impl Future<Output = ()>) {
    let before = terms(world);
    change.await;
    until_terms_rest(world).await.unwrap();
    let after = terms(world);
    for id in ids {
        assert_eq!((world.leader_of(*id), after[id].0 - before[id].0), (Some(n), 1), "leader and elections of {id}");
    }
}

fn a_full_leader_passes_over_a_drained_node() {
    with_partitions(1, 8, async |world, ids| {
        set_standing(world, 2, Standing::Draining).await;
        check_one_election(world, ids, 3, async { set_full(world, 1, true) }).await;
        check_one_election(world, ids, 1, async { set_full(world, 1, false) }).await;
    });
}

fn a_drained_node_keeps_what_a_stopping_node_gave_it() {
    with_partitions(1, 4, async |world, ids| {
        set_standing(world, 2, Standing::Draining).await;
        set_standing(world, 3, Standing::Draining).await;
        let node = world.node(1);
        check_one_election(world, ids, 2, world.on(1, async move { hand_over_all(&node).await })).await;
    });
}

fn a_leader_that_is_removed_passes_over_a_drained_node() {
    for at in [1, 2] {
        simulate(1, Settings::default(), async |world| {
            world.form(4).await;
            world.create_keyspace(1, "rows", Layout::Ordered, split_points(false, 1)).await;
            world.until_stable().await;
            let id = world.partition_of("rows");
            let partition = || world.map().unwrap().partition(id).unwrap().clone();
            let [leader, drained, well] = [0, at, 3 - at].map(|at| partition().target[at].node);
            until_led_by(&world, &[id], leader.0).await;
            set_standing(&world, drained.0, Standing::Draining).await;
            world.until_stable().await;
            let term = terms(&world)[&id].0;
            let spare = (1..=4).map(NodeId).find(|node| partition().replica_on(*node).is_none()).unwrap();
            let step = Step::SetTarget { partition: id, epoch: partition().epoch, nodes: vec![drained, well, spare] };
            world.drive(1, Command::Step(step)).await;
            until_led_by(&world, &[id], well.0).await;
            assert_eq!(terms(&world)[&id].0, term + 1);
        });
    }
}

/// The disks become slow while the cluster is idle, shortly before a return is due. The election would take longer than
/// clients wait. Seed 80091 once found this.
fn no_leadership_returns_while_syncs_are_slow() {
    for slow in [&[1, 2, 3][..], &[1], &[2]] {
        with_partitions(1, 1, async |world, ids| {
            set_standing(world, 1, Standing::Draining).await;
            until_led_by(world, ids, 2).await;
            set_standing(world, 1, Standing::Active).await;
            sleep(8 * SECOND).await;
            let term = terms(world)[&ids[0]].0;
            let pace = SyncTime { min: SECOND, max: SECOND, slow_share: 0.0, slow_max: SECOND };
            slow.iter().for_each(|n| world.set_pace(*n, pace));
            sleep(20 * SECOND).await;
            assert_eq!(terms(world)[&ids[0]].0, term, "an election while the disks of {slow:?} are slow");
            slow.iter().for_each(|n| world.set_pace(*n, SyncTime::default()));
            until_led_by(world, ids, 1).await;
        });
    }
}

fn frequent_hand_overs_are_frequent_elections() {
    with_partitions(1, 1, async |world, ids| {
        let warnings = || format!("{:?}", diagnose(&world.node(3), &BTreeSet::new()).findings);
        for _ in 0..4 {
            assert!(!warnings().contains("elections are frequent"), "{}", warnings());
            set_standing(world, 1, Standing::Draining).await;
            until_led_by(world, ids, 2).await;
            set_standing(world, 1, Standing::Active).await;
            until_led_by(world, ids, 1).await;
        }
        assert!(warnings().contains(&format!("elections are frequent: {}", NodeId(1))), "{}", warnings());
    });
}
