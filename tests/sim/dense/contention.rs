//! Many transactions over partitions write one row: what that costs, and that none of them fails or starves.

use crate::{
    client::{Level, Writer, ask, get},
    world::{Settings, World, simulate},
};
use futures_util::future::join_all;
use meridian_base::key::Layout;
use meridian_log::memory::Lose;
use meridian_node::{SplitAt, split_partition};
use meridian_placement::SplitPoints;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    orders_that_write_their_total_first_share_log_entries,
    orders_that_wait_for_their_total_log_nothing_meanwhile,
    transactions_that_want_busy_rows_in_any_order_all_commit,
    each_order_counts_once_beside_a_split_and_a_lost_coordinator,
}

const KEYSPACE: &str = "shop";
const DEADLINE: Duration = Duration::from_secs(10);

/// Makes three partitions: one for the orders, one for `stock` and one for `total`.
async fn form(world: &World) {
    world.form(3).await;
    world.create_keyspace(1, KEYSPACE, Layout::Ordered, SplitPoints::At(vec!["p".into(), "t".into()])).await;
    world.until_stable().await;
}

/// Each worker makes its orders one after the other. An order increments the keys that `keys` returns for its worker, in that order.
async fn order(world: &World, workers: usize, orders: usize, keys: impl Fn(usize) -> Vec<String>) {
    let work = async |worker: usize| {
        let mut writer = Writer::open(world, &format!("worker {worker}")).await;
        for _ in 0..orders {
            let increment = |key: String| v1::IncrementRequest { key: key.into(), delta: 1, ..Default::default() };
            let item = |key| v1::BatchItem { op: Some(v1::batch_item::Op::Increment(increment(key))) };
            let items = keys(worker).into_iter().map(item).collect();
            let session = Some(writer.next());
            let batch =
                v1::BatchRequest { keyspace: KEYSPACE.into(), items, atomic: true, session, ..Default::default() };

            // A node that crashes loses the answer. The repetition goes through another one.
            let first = worker as u64 % 3 + 1;
            let mut answer = ask(world, first, Op::Write(batch.clone()), DEADLINE).await;
            if answer.is_err() && world.life(first).is_none() {
                answer = ask(world, first % 3 + 1, Op::Write(batch), DEADLINE).await;
            }
            assert!(matches!(answer, Ok(Answer::Batch(_))), "{answer:?}");
        }
    };
    join_all((0..workers).map(work)).await;
}

async fn number(world: &World, key: &str) -> usize {
    let reply = get(world, world.running()[0], KEYSPACE, key, &Level::Linearizable, DEADLINE).await.expect("get");
    String::from_utf8_lossy(&reply.row.expect("it is there").value).parse().expect("a number")
}

/// The last log index of the partition with `total`.
fn entries_of_total(world: &World) -> u64 {
    let map = world.map().expect("formed");
    let id = map.locate(map.keyspace_by_name(KEYSPACE).expect("created").id, b"total").expect("covered").id;
    world.node(world.leader_of(id).expect("led")).partition(id).expect("led here").group().status().applied.index
}

fn orders_that_write_their_total_first_share_log_entries() {
    simulate(1, Settings::default(), async |world| {
        form(&world).await;
        order(&world, 40, 10, |worker| vec!["total".into(), format!("order/{worker}")]).await;
        assert_eq!(number(&world, "total").await, 400);

        // A lock on the total would take two entries for each order.
        let entries = entries_of_total(&world);
        assert!(entries < 300, "{entries}");
    });
}

fn orders_that_wait_for_their_total_log_nothing_meanwhile() {
    simulate(2, Settings::default(), async |world| {
        form(&world).await;
        order(&world, 30, 4, |worker| vec![format!("order/{worker}"), "total".into()]).await;
        assert_eq!(number(&world, "total").await, 120);

        // Each order needs a `Prepare` and a `Finish`.
        let entries = entries_of_total(&world);
        assert!(entries < 120 * 2 + 20, "{entries}");
    });
}

fn transactions_that_want_busy_rows_in_any_order_all_commit() {
    simulate(3, Settings::default(), async |world| {
        form(&world).await;
        let keys = |worker: usize| {
            let mut keys = ["count", "stock", "total"].map(String::from);
            keys.rotate_left(worker % 3);
            keys.to_vec()
        };
        order(&world, 18, 5, keys).await;
        for key in keys(0) {
            assert_eq!(number(&world, &key).await, 90);
        }
    });
}

fn each_order_counts_once_beside_a_split_and_a_lost_coordinator() {
    for seed in 4..7 {
        simulate(seed, Settings::default(), async |world| {
            form(&world).await;
            let map = world.map().expect("formed");
            let id = map.locate(map.keyspace_by_name(KEYSPACE).expect("created").id, b"total").expect("covered").id;
            let leader = world.leader_of(id).expect("led");

            let faults = async {
                sleep(Duration::from_millis(30 * seed)).await;
                let at = SplitAt::Position("to".into());
                split_partition(&world.node(leader), id, at, Instant::now() + DEADLINE).await.expect("split");
                world.crash(leader, Lose::All).await;
            };
            let orders = order(&world, 12, 30, |worker| vec!["total".into(), format!("order/{worker}")]);
            tokio::join!(biased; faults, orders);

            assert_eq!(number(&world, "total").await, 360);
            for worker in 0..12 {
                assert_eq!(number(&world, &format!("order/{worker}")).await, 30);
            }
        });
    }
}
