//! Upkeep in a running cluster: its longest step does not grow with the rows, and it ends in time.

use crate::{
    client::ask,
    world::{PATIENCE, Settings, World, eventually, simulate},
};
use meridian_base::effort::{self, QUOTA_BYTES};
use meridian_node::{Gauges, SplitAt, split_partition};
use meridian_placement::Command;
use meridian_proto::{op::Op, v1};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

crate::scenarios! {
    the_longest_step_is_the_same_with_eight_times_the_rows,
}

const FEW: u64 = 12_000;
const BATCH_ROWS: u64 = 500;
const TTL: Duration = Duration::from_secs(20);
const HISTORY: Duration = Duration::from_secs(30);
/// A backlog of expired rows shrinks at least this fast, in virtual time.
const EXPIRED_PER_SECOND_MIN: u64 = 100_000;

fn key(row: u64) -> String {
    format!("{row:08}")
}

/// Stores rows that all expire at about `end`.
async fn load(world: &World, rows: u64, end: Instant) {
    for first in (0..rows).step_by(BATCH_ROWS as usize) {
        let ttl_ms = (end - Instant::now()).as_millis() as u64;
        let item = |row| {
            let put = v1::PutRequest { key: key(row).into(), value: "v".into(), ttl_ms, ..Default::default() };
            v1::BatchItem { op: Some(v1::batch_item::Op::Put(put)) }
        };
        let items = (first..first + BATCH_ROWS).map(item).collect();
        let batch = v1::BatchRequest { keyspace: "default".into(), items, atomic: true, ..Default::default() };
        ask(world, 1, Op::Write(batch), PATIENCE).await.unwrap();
    }
}

/// Waits until a figure is 0 on all replicas.
async fn until_none(world: &World, what: &str, figure: fn(&Gauges) -> u64) {
    eventually(what, || {
        let replicas = world.all().into_iter().flat_map(|n| world.node(n).partitions());
        let left: u64 = replicas.map(|here| figure(&here.gauges())).sum();
        (left == 0).then_some(()).ok_or_else(|| format!("{left} are left"))
    })
    .await;
}

/// The longest steps of a split, of the expiry of all rows, and of the end of their history.
fn longest_steps(rows: u64) -> [u64; 3] {
    simulate(1, Settings::default(), async |world| {
        world.form(3).await;
        let keyspace = world.map().unwrap().keyspace_by_name("default").unwrap().id;
        world.drive(1, Command::SetHistory { keyspace, history_ms: HISTORY.as_millis() as u64 }).await;
        sleep(Duration::from_secs(2)).await;
        let end = Instant::now() + TTL;
        load(&world, rows, end).await;
        sleep(Duration::from_secs(1)).await;

        let _of_the_load = effort::take_longest_step();
        let node = world.node(1);
        let at = SplitAt::Position(key(rows / 2).into());
        let split = split_partition(&node, world.partition_of("default"), at, Instant::now() + PATIENCE);
        world.on(1, split).await.unwrap();
        sleep_until(end - Duration::from_secs(1)).await;
        let of_split = effort::take_longest_step();

        until_none(&world, "the rows expire", |gauges| gauges.rows).await;
        let limit = Duration::from_millis(1_000 + 1_000 * rows / EXPIRED_PER_SECOND_MIN);
        assert!(end.elapsed() < limit, "{rows} rows took {:?}", end.elapsed());
        let of_expiry = effort::take_longest_step();

        sleep(HISTORY + Duration::from_secs(60)).await;
        until_none(&world, "the history ends", |gauges| gauges.history_bytes).await;
        [of_split, of_expiry, effort::take_longest_step()]
    })
}

fn the_longest_step_is_the_same_with_eight_times_the_rows() {
    let few = longest_steps(FEW);
    let many = longest_steps(8 * FEW);

    // The larger partition has larger blocks, and a replica can apply a few entries under one lock.
    let is_bounded = |(few, many): (u64, u64)| many <= few + 4 * QUOTA_BYTES && many <= 8 * QUOTA_BYTES;
    assert!(few.into_iter().zip(many).all(is_bounded), "{few:?} and {many:?}");
    assert!(!cfg!(debug_assertions) || many.iter().all(|bytes| *bytes >= QUOTA_BYTES), "{many:?}");
}
