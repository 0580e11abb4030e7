//! How soon a write reaches the successor of a crashed leader.

use super::{in_5_s, put_of, sites::Sites};
use crate::router::Router;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A router with a session, whose leader has just crashed.
async fn after_crash(delays_ms: [u64; 3]) -> Router<Sites> {
    let router = Sites::router(delays_ms);
    put(&router).await;
    let mut state = router.caller().fake.state.lock();
    state.down.insert(1);
    state.lead(0, None);
    state.calls.clear();
    drop(state);
    router
}

async fn put(router: &Router<Sites>) {
    router.execute_op(&mut put_of("a").into(), in_5_s()).await.unwrap();
}

/// Makes a put while node 2 is elected after this time. Returns how much longer the put takes.
async fn delay_after_election(router: &Router<Sites>, election_ms: u64) -> Duration {
    let elect = async {
        sleep(Duration::from_millis(election_ms)).await;
        router.caller().fake.state.lock().lead(0, Some(2));
        Instant::now()
    };
    tokio::join!(put(router), elect).1.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_is_asked_at_once_although_it_has_refused_in_this_round() {
    // Node 3 holds the request for 100 ms, and then names node 2.
    let router = after_crash([0, 0, 100]).await;
    let delay = delay_after_election(&router, 100).await;
    assert!(delay <= Duration::from_millis(4), "{delay:?}");
    assert_eq!(router.caller().fake.state.lock().calls, [(2, "write"), (3, "write"), (2, "write")]);
    assert_eq!(*router.caller().prepared.lock(), [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn pauses_are_short_at_the_beginning_of_an_election() {
    for election_ms in (10..500).step_by(10) {
        let delay = delay_after_election(&after_crash([0; 3]).await, election_ms).await;
        assert!(delay <= Duration::from_millis(25), "{delay:?} after {election_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn pauses_grow_during_a_long_election() {
    let router = after_crash([0; 3]).await;
    delay_after_election(&router, 4_000).await;
    let rounds = router.caller().fake.state.lock().calls.len() / 2;
    assert!(rounds <= 50 + 40, "{rounds}");
}
