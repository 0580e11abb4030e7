//! Which replica gets a read.

use super::{in_5_s, sites::Sites};
use crate::router::Router;
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, Consistency},
};
use std::time::Duration;
use tokio::time::sleep;

fn at_level(level: Consistency) -> v1::ReadOptions {
    v1::ReadOptions {
        consistency: level as i32,
        max_staleness_ms: 1_000,
        confirm_absent: Some(false),
        ..Default::default()
    }
}

/// Makes reads, 100 ms apart. Returns how many each node has served.
async fn served_with(router: &Router<Sites>, options: v1::ReadOptions, reads: usize) -> [usize; 3] {
    let mut served = [0; 3];
    for _ in 0..reads {
        let mut get = Op::Get(v1::GetRequest { key: "a".into(), options: Some(options.clone()), ..Default::default() });
        let Answer::Get(reply) = router.execute_op(&mut get, in_5_s()).await.unwrap() else { panic!() };
        served[reply.read.unwrap().node as usize - 1] += 1;
        sleep(Duration::from_millis(100)).await;
    }
    served
}

async fn served(router: &Router<Sites>, level: Consistency, reads: usize) -> [usize; 3] {
    served_with(router, at_level(level), reads).await
}

#[tokio::test(start_paused = true)]
async fn weak_reads_go_to_the_nearest_replicas_from_the_second_on() {
    for level in [Consistency::Eventual, Consistency::Bounded, Consistency::Session] {
        for (delays_ms, expected) in [([70, 30, 0], [0, 0, 12]), ([2, 0, 0], [0, 6, 6]), ([0, 0, 0], [4, 4, 4])] {
            let router = Sites::router(delays_ms);
            served(&router, level, 1).await;
            assert_eq!(served(&router, level, 12).await, expected, "{level:?} {delays_ms:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_chooses_by_the_round_trips_that_it_knows() {
    let router = Router::new(Sites { knows_round_trips: true, ..Sites::new([70, 30, 0], &[]) });
    assert_eq!(served(&router, Consistency::Eventual, 10).await, [0, 0, 10]);
    assert_eq!(served(&router, Consistency::Linearizable, 10).await, [0, 0, 10]);
    assert!(router.caller().pings.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn reads_take_the_next_replica_during_a_failure_and_return_soon_after_it() {
    let router = Sites::router([70, 30, 0]);
    served(&router, Consistency::Eventual, 10).await;
    router.caller().fake.state.lock().down.insert(3);
    assert_eq!(served(&router, Consistency::Eventual, 300).await, [0, 300, 0]);
    router.caller().fake.state.lock().down.clear();
    served(&router, Consistency::Eventual, 10).await;
    assert_eq!(served(&router, Consistency::Eventual, 10).await, [0, 0, 10]);
}

#[tokio::test(start_paused = true)]
async fn a_linearizable_read_goes_to_a_follower_only_if_that_is_much_nearer() {
    for (delays_ms, expected) in
        [([70, 90, 0], [0, 0, 9]), ([3, 0, 3], [0, 9, 0]), ([0, 0, 0], [9, 0, 0]), ([65, 90, 60], [9, 0, 0])]
    {
        let router = Sites::router(delays_ms);
        served(&router, Consistency::Linearizable, 5).await;
        assert_eq!(served(&router, Consistency::Linearizable, 9).await, expected, "{delays_ms:?}");
        assert_eq!(served(&router, Consistency::Lease, 3).await, [3, 0, 0]);
        for queued in [
            v1::ReadOptions { reserve_for: 7, ..Default::default() },
            v1::ReadOptions { lock_waiter: 7, ..Default::default() },
        ] {
            assert_eq!(served_with(&router, queued, 3).await, [3, 0, 0], "only the leader has the queues");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn linearizable_reads_stay_with_the_leader_while_transactions_reserve_rows() {
    let router = Sites::router([70, 90, 0]);
    served(&router, Consistency::Linearizable, 5).await;
    served_with(&router, v1::ReadOptions { reserve_for: 7, ..Default::default() }, 1).await;
    assert_eq!(served(&router, Consistency::Linearizable, 9).await, [9, 0, 0]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(served(&router, Consistency::Linearizable, 9).await, [0, 0, 9]);
}

#[tokio::test(start_paused = true)]
async fn a_near_follower_without_a_quorum_delays_few_linearizable_reads_and_still_serves_eventual_ones() {
    let router = Sites::router([70, 90, 0]);
    served(&router, Consistency::Linearizable, 5).await;
    *router.caller().isolated.lock() = Some(3);
    assert_eq!(served(&router, Consistency::Linearizable, 100).await, [100, 0, 0]);
    let refused = router.caller().fake.state.lock().calls.iter().filter(|(_, what)| *what == "refused").count();
    assert_eq!(refused, 5, "at once, and after 1, 2, 4 and 8 s");
    assert_eq!(served(&router, Consistency::Eventual, 5).await, [0, 0, 5]);
    *router.caller().isolated.lock() = None;
    sleep(Duration::from_secs(8)).await;
    assert_eq!(served(&router, Consistency::Linearizable, 5).await, [0, 0, 5]);
}

#[tokio::test(start_paused = true)]
async fn pings_are_few_and_only_reads_cause_them() {
    let router = Sites::router([0, 0, 0]);
    let take_pings = || std::mem::take(&mut *router.caller().pings.lock());
    served(&router, Consistency::Linearizable, 1).await;
    assert!(take_pings().is_empty());
    served(&router, Consistency::Linearizable, 10).await;
    assert_eq!(take_pings(), [1; 9], "no follower can be much nearer than this leader");
    served(&router, Consistency::Eventual, 10).await;
    take_pings();
    served(&router, Consistency::Eventual, 400).await;
    assert!(take_pings().len() <= 3 * 11, "one for each node in 4 s");
    sleep(Duration::from_secs(60)).await;
    assert!(take_pings().is_empty());
}
