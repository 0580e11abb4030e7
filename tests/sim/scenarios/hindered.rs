//! Three idle nodes whose disks hang or whose links fail.

use crate::{
    faults::{Way, slow::terms},
    world::{Settings, World, simulate},
};
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_node::{check_progress, check_serving, diagnose};
use meridian_transport::memory::Shape;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::sleep;

crate::scenarios! {
    leaders_leave_a_hung_disk_and_the_node_fails_its_checks,
    leaders_go_to_the_node_that_reaches_all,
    leaders_stay_when_all_disks_hang,
    a_node_without_a_quorum_is_live_and_moves_no_leader,
    a_quorum_is_too_far_at_600_ms_but_not_at_400,
}

const SECOND: Duration = Duration::from_secs(1);

/// Runs a test on a cluster in which n1 leads the placement driver.
fn with_cluster(test: impl AsyncFnOnce(&World)) {
    simulate(1, Settings::default(), async |world| {
        world.form(3).await;
        sleep(60 * SECOND).await;
        assert_eq!(world.leader_of(DRIVER), Some(1));
        test(&world).await;
    });
}

/// The leader and the term of each group.
fn leaders(world: &World) -> BTreeMap<PartitionId, (Option<u64>, u64)> {
    terms(world).into_iter().map(|(id, (term, _))| (id, (world.leader_of(id), term))).collect()
}

fn check_headline(world: &World, expected: &str) {
    let headline = diagnose(&world.node(3), &BTreeSet::new()).headline().1;
    assert!(headline.contains(expected), "{headline}");
}

/// Checks that n1 leads nothing after five seconds, and that the new leaders stay.
async fn check_evacuated(world: &World, cause: &str) {
    sleep(5 * SECOND).await;
    let led = leaders(world);
    assert!(led.values().all(|(leader, _)| leader.is_some_and(|n| n != 1)), "{led:?}");
    check_headline(world, cause);
    assert_eq!(check_serving(&world.node(1)), Ok(()));
    sleep(90 * SECOND).await;
    assert_eq!(leaders(world), led);
}

fn leaders_leave_a_hung_disk_and_the_node_fails_its_checks() {
    with_cluster(async |world| {
        world.disk(1).stall(100 * SECOND);
        check_evacuated(world, "disk of n1 hangs").await;
        let node = &world.node(1);
        assert!(node.partitions().iter().all(|partition| node.is_left_behind(partition)));
        assert!(check_serving(node).is_err() && check_progress(node).is_err());
        sleep(30 * SECOND).await;
        assert_eq!([check_serving(node), check_progress(node)], [Ok(()), Ok(())]);
        assert_eq!(diagnose(node, &BTreeSet::new()).findings, []);
    });
}

fn leaders_go_to_the_node_that_reaches_all() {
    with_cluster(async |world| {
        world.network().block(NodeId(1), NodeId(2));
        world.network().block(NodeId(2), NodeId(1));
        check_evacuated(world, "do not reach each other").await;
    });
}

fn leaders_stay_when_all_disks_hang() {
    with_cluster(async |world| {
        let led = leaders(world);
        world.all().into_iter().for_each(|n| world.disk(n).stall(30 * SECOND));
        sleep(5 * SECOND).await;
        check_headline(world, "disks of n1, n2 and n3 hang");
        sleep(40 * SECOND).await;
        assert_eq!(leaders(world), led);
    });
}

fn a_node_without_a_quorum_is_live_and_moves_no_leader() {
    with_cluster(async |world| {
        let mut led = leaders(world);
        led.retain(|_, (leader, _)| *leader == Some(1));
        world.isolate(3, Way::Both);
        sleep(100 * SECOND).await;
        assert_eq!(check_progress(&world.node(3)), Ok(()));
        assert!(led.iter().all(|(id, before)| leaders(world)[id] == *before));
    });
}

fn a_quorum_is_too_far_at_600_ms_but_not_at_400() {
    with_cluster(async |world| {
        for (delay_ms, expected) in [(200, "All is well"), (300, "too far")] {
            world.network().shape_all(Shape::delay(Duration::from_millis(delay_ms)));
            sleep(30 * SECOND).await;
            check_headline(world, expected);
        }
    });
}
