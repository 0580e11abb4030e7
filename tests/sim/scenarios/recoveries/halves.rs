//! A recovery keeps the newest rows of each half of a merge, on whichever node they are.

use super::{
    SETTLED_AFTER, assert_waits_for, crash_members, fill, has_all, hosts_beside_driver, members, middle, move_and_lose,
    move_to, other_node, recover_soon, split,
};
use crate::{
    client::{DEADLINE, Level, Writer, get},
    faults::{Way, absences::Updates, points::Hooked},
    world::{Settings, World, simulate},
};
use futures_util::future::join;
use meridian_base::{
    key::{PartitionId, Span},
    points::Point,
};
use meridian_log::memory::Lose;
use meridian_node::{SplitAt, merge_partitions, split_partition, survey_partition};
use std::time::Duration;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

crate::scenarios! {
    the_halves_of_a_missed_merge_are_recovered_from_two_nodes,
    a_merge_that_the_survivor_has_not_applied_beats_an_old_copy,
    a_removed_replica_is_kept_for_a_merge_that_it_has_not_applied,
    old_copies_of_two_halves_are_recovered_from_two_nodes,
    a_newer_half_on_another_node_beats_the_rows_of_the_survivor,
    a_child_in_the_log_of_the_survivor_is_recovered_after_it_was_merged_back,
}

fn the_halves_of_a_missed_merge_are_recovered_from_two_nodes() {
    for is_right_lost in [false, true] {
        simulate(1, Settings::default(), async |world| {
            let halves = Halves::apart(&world).await;
            world.crash(halves.left_host, Lose::All).await;
            world.crash(halves.right_host, Lose::All).await;
            halves.merge_and_lose(&world).await;

            world.restart(halves.left_host);
            if is_right_lost {
                sleep(SETTLED_AFTER).await;
                let node = world.node(halves.left_host);
                let survey = world.on(halves.left_host, survey_partition(&node, halves.left, None)).await.unwrap();
                return assert_eq!(survey.gaps, [Span::new(middle(), None)]);
            }
            world.restart(halves.right_host);
            sleep(2 * SETTLED_AFTER).await;
            assert_waits_for(&world, halves.left, halves.right_host).await;

            recover_soon(&world, halves.left).await;
            has_all(&world, halves.left_host).await.unwrap();
            assert!(world.map().unwrap().policies().incomplete().any(|(name, _)| name == "rows"));
        });
    }
}

fn a_merge_that_the_survivor_has_not_applied_beats_an_old_copy() {
    simulate(1, Settings::default(), async |world| {
        let halves = Halves::apart(&world).await;
        world.crash(halves.right_host, Lose::All).await;
        Writer::open(&world, "other").await.put("rows", "late", "kept").await;

        let survivor = halves.left_host;
        leave_unapplied(&world, halves.left, survivor, Point::MergeStateReceived, halves.merge(&world)).await;
        sleep(SETTLED_AFTER).await;
        crash_members(&world, halves.left, survivor).await;
        world.heal();
        world.restart(halves.right_host);

        recover_soon(&world, halves.left).await;
        has_all(&world, survivor).await.unwrap();
        assert_has_late_row(&world, survivor).await;
        assert_eq!(world.map().unwrap().policies().incomplete().count(), 0);
    });
}

fn a_removed_replica_is_kept_for_a_merge_that_it_has_not_applied() {
    simulate(1, Settings::default(), async |world| {
        let halves = Halves::apart(&world).await;
        let Halves { left, left_host: former, .. } = halves;
        leave_unapplied(&world, left, former, Point::MergeStateReceived, halves.merge(&world)).await;
        sleep(SETTLED_AFTER).await;

        // The owner of its applied rows has a quorum. The owner of the merged ones is lost.
        let right = split(&world, left, former).await;
        let mut hosts = hosts_beside_driver(&world);
        hosts.retain(|n| *n != former);
        let (lost, staying) = hosts.split_at(3);
        move_to(&world, &[(left, staying.to_vec()), (right, lost.to_vec())], former).await;
        sleep(Duration::from_millis(50)).await;
        crash_members(&world, right, former).await;
        world.heal();

        recover_soon(&world, right).await;
        has_all(&world, former).await.unwrap();
    });
}

fn old_copies_of_two_halves_are_recovered_from_two_nodes() {
    simulate(1, Settings::default(), async |world| {
        let halves = Halves::apart(&world).await;
        world.crash(halves.left_host, Lose::All).await;
        world.crash(halves.right_host, Lose::All).await;
        sleep(SETTLED_AFTER).await;
        halves.merge(&world).await;
        move_and_lose(&world, &[halves.left], halves.left_host).await;

        world.restart(halves.left_host);
        world.restart(halves.right_host);
        recover_soon(&world, halves.left).await;
        has_all(&world, halves.left_host).await.unwrap();
    });
}

fn a_newer_half_on_another_node_beats_the_rows_of_the_survivor() {
    simulate(1, Settings::default(), async |world| {
        let left = fill(&world, 7).await;
        let [first, second, left_host, right_host, ..] = hosts_beside_driver(&world)[..] else { unreachable!() };
        move_to(&world, &[(left, vec![first, second, left_host])], 0).await;
        world.crash(left_host, Lose::All).await;

        let right = split(&world, left, left_host).await;
        move_to(&world, &[(right, vec![first, second, right_host])], left_host).await;
        Writer::open(&world, "other").await.put("rows", "late", "kept").await;
        sleep(Duration::from_millis(500)).await;
        world.crash(right_host, Lose::All).await;
        Halves { left, left_host, right_host }.merge_and_lose(&world).await;

        world.restart(left_host);
        world.restart(right_host);
        recover_soon(&world, left).await;
        has_all(&world, left_host).await.unwrap();
        assert_has_late_row(&world, left_host).await;
    });
}

fn a_child_in_the_log_of_the_survivor_is_recovered_after_it_was_merged_back() {
    simulate(1, Settings::default(), async |world| {
        let id = fill(&world, 5).await;
        let leader = world.leader_of(id).unwrap();
        let survivor = members(&world, id).into_iter().find(|n| *n != leader).unwrap();
        let (via, node) = other_node(&world, survivor);

        let deadline = Instant::now() + 5 * DEADLINE;
        let splitting =
            async { split_partition(&node, id, SplitAt::Position(middle()), deadline).await.map(drop).unwrap() };
        leave_unapplied(&world, id, survivor, Point::SplitProposing, world.on(via, splitting)).await;
        sleep(SETTLED_AFTER).await;
        world.on(via, merge_partitions(&node, id, None, Instant::now() + 5 * DEADLINE)).await.unwrap();

        crash_members(&world, id, survivor).await;
        world.heal();
        recover_soon(&world, id).await;
        has_all(&world, survivor).await.unwrap();
    });
}

/// Two neighbours that have two nodes in common.
struct Halves {
    left: PartitionId,
    /// The third node of each.
    left_host: u64,
    right_host: u64,
}

impl Halves {
    async fn apart(world: &World) -> Self {
        let left = fill(world, 7).await;
        let right = split(world, left, 0).await;
        let [first, second, left_host, right_host, ..] = hosts_beside_driver(world)[..] else { unreachable!() };
        move_to(world, &[(left, vec![first, second, left_host]), (right, vec![first, second, right_host])], 0).await;

        // The new members apply the change.
        sleep(Duration::from_millis(200)).await;
        Self { left, left_host, right_host }
    }

    async fn merge(&self, world: &World) {
        let (via, node) = other_node(world, self.left_host);
        world.on(via, merge_partitions(&node, self.left, None, Instant::now() + 5 * DEADLINE)).await.unwrap();
    }

    async fn merge_and_lose(&self, world: &World) {
        sleep(SETTLED_AFTER).await;
        self.merge(world).await;
        sleep(SETTLED_AFTER).await;
        crash_members(world, self.left, self.left_host).await;
    }
}

/// Runs a change whose entry is proposed after `point`. The `survivor` stores the entry, and is disconnected before it is committed.
async fn leave_unapplied(
    world: &World,
    id: PartitionId,
    survivor: u64,
    point: Point,
    change: impl Future<Output = ()>,
) {
    let _hooked = Hooked::new(world);
    let (sender, mut hits) = mpsc::unbounded_channel();
    world.points().arm(0, point, 0, &sender);
    let group = world.node(survivor).partition(id).unwrap().group().clone();

    let disconnect = async {
        let hit = timeout(DEADLINE, hits.recv()).await.unwrap().unwrap();
        assert_ne!(hit.node, survivor);
        let third = members(world, id).into_iter().find(|n| ![hit.node, survivor].contains(n)).unwrap();
        world.withheld().begin(third, Updates::Logs);
        world.isolate(survivor, Way::From);

        drop(hit);
        sleep(Duration::from_millis(100)).await;
        world.isolate(survivor, Way::Both);
        world.withheld().end(third, Updates::Logs);
    };
    join(change, disconnect).await;
    assert!(group.last_log().index > group.applied().index);
}

async fn assert_has_late_row(world: &World, via: u64) {
    assert!(get(world, via, "rows", "late", &Level::Linearizable, DEADLINE).await.unwrap().found);
}
