//! A keyspace whose history is larger than a merge can take along, and whose rows are all deleted.

use super::{PAUSE, any_node, ask_any, create_keyspace, delete_all, drive, put, set_history};
use crate::{
    client::DEADLINE,
    verdict::{Failure, Failures},
    world::{Settings, World, simulate},
};
use bytes::Bytes;
use meridian_base::error::ErrorKind;
use meridian_env::spawn;
use meridian_node::{Budgets, SplitAt, merge_partitions, split_partition};
use meridian_placement::Command;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

crate::scenarios! {
    a_merge_that_has_begun_shortens_a_history_only_for_an_operator,
    a_merge_does_not_give_the_short_history_of_one_replica_to_all,
}

const KEYSPACE: &str = "past";
/// The id of the hold for the history of a keyspace, as the log stores it.
const KEYSPACE_HOLD: u64 = 2;
/// It lies in the right partition.
const KEY: &str = "kz";
const FIRST: &str = "before the mistake";
/// Together more than the 4 MiB that a merge takes along.
const LARGE: (u32, usize) = (5, 900 << 10);
/// Time for the reports of the leaders, and for a merge.
const MERGED_WITHIN: Duration = Duration::from_secs(6);
/// How often the row is read before its absence counts.
const READS_MAX: u32 = 50;

/// Returns the version of the first write. `None` if the disks have no room for the writes.
pub(super) async fn write_and_delete(world: World) -> Option<u64> {
    create_keyspace(&world, KEYSPACE).await;
    set_history(&world, KEYSPACE).await;
    while !is_split_with_history(&world).await {
        sleep(PAUSE).await;
    }
    let mut version = write(&world, FIRST.into()).await;
    for _ in 0..LARGE.0 {
        version = write(&world, vec![9; LARGE.1].into()).await.and(version);
    }
    delete_all(&world, KEYSPACE).await;
    version
}

/// Whether the keyspace has a history and two partitions. Only partitions that were split are merged.
async fn is_split_with_history(world: &World) -> bool {
    let Some(life) = any_node(world).and_then(|n| world.life(n)) else { return false };
    let map = life.node.routing().map();
    let Some(partition) = map.keyspace_by_name(KEYSPACE).and_then(|keyspace| map.locate(keyspace.id, KEY.as_bytes()))
    else {
        return false;
    };
    let id = partition.id;
    if partition.span.start.is_empty() {
        let node = life.node.clone();
        let split =
            async move { split_partition(&node, id, SplitAt::Position("km".into()), Instant::now() + DEADLINE).await };
        let _perhaps = timeout(DEADLINE, life.scope.enter(|| spawn(split))).await;
        return false;
    }
    // A backup has a hold, too, but only for seconds.
    life.node
        .partition(id)
        .is_some_and(|here| here.group().read(|machine, _| machine.store().hold(KEYSPACE_HOLD).is_some()))
}

async fn write(world: &World, value: Bytes) -> Option<u64> {
    loop {
        match ask_any(world, put(KEYSPACE, KEY, value.clone())).await {
            Ok(Answer::Write(written)) => return Some(written.version),
            Err(error) if error.kind() == ErrorKind::DiskFull => return None,
            _ => sleep(PAUSE).await,
        }
    }
}

/// Checks that the first value can be read. On small disks or with scarce memory, the history `may_give_way`.
pub(super) async fn check(world: &World, at: u64, may_give_way: bool, failures: &Failures) {
    let merge_after = world.settings().sizing.map_or(0, |sizing| sizing.merge_after_ms);
    sleep(Duration::from_millis(merge_after) + MERGED_WITHIN).await;
    let options = Some(v1::ReadOptions { at, ..Default::default() });
    let get = Op::Get(v1::GetRequest { keyspace: KEYSPACE.into(), key: KEY.into(), options });
    let mut why = String::new();
    for _ in 0..READS_MAX {
        match ask_any(world, get.clone()).await {
            Ok(Answer::Get(read)) if read.row.as_ref().is_some_and(|row| row.value == FIRST) => {
                return world.count("past/read");
            }
            Ok(_) => {
                return failures.add(Failure::new("wrong-past", "a read at a time has another row than was there"));
            }
            Err(error) if error.kind() == ErrorKind::HistoryCompacted && may_give_way => return,
            Err(error) => why = error.to_string(),
        }
        sleep(PAUSE).await;
    }
    failures.add(Failure::new("past-is-lost", why));
}

fn a_merge_that_has_begun_shortens_a_history_only_for_an_operator() {
    simulate(1, Settings::default(), async |world| {
        world.form(3).await;
        write_and_delete(world.clone()).await.unwrap();
        check_merged_only_for_an_operator(&world).await;
    });
}

fn a_merge_does_not_give_the_short_history_of_one_replica_to_all() {
    simulate(1, Settings::default(), async |world| {
        world.form(3).await;
        write_and_delete(world.clone()).await.unwrap();

        // What the leader keeps is small enough for a merge.
        let right = *world.map().unwrap().partition_table().keys().last().unwrap();
        world
            .node(world.leader_of(right).unwrap())
            .resize_memory(&Budgets { history_bytes_max: 0, ..Budgets::default() });
        sleep(Duration::from_secs(1)).await;
        write(&world, "shortens it".into()).await.unwrap();
        check_merged_only_for_an_operator(&world).await;
    });
}

async fn check_merged_only_for_an_operator(world: &World) {
    let partitions = || {
        let map = world.map().unwrap();
        let found = map.partitions_of(map.keyspace_by_name(KEYSPACE).unwrap().id);
        found.map(|partition| (partition.id, partition.epoch.bounds)).collect::<Vec<_>>()
    };
    let [(left, left_bounds), (right, right_bounds)] = partitions()[..] else { panic!("{:?}", partitions()) };
    // As if the planner had looked at the history before it grew.
    drive(world, Command::StartMerge { pair: [left, right], bounds: [left_bounds, right_bounds] }).await;
    sleep(MERGED_WITHIN).await;
    assert_eq!(partitions().len(), 2, "the merge is cancelled");

    let node = world.node(1);
    world.on(1, async move { merge_partitions(&node, left, None, Instant::now() + DEADLINE).await }).await.unwrap();
}
