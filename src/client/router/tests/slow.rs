//! Slow nodes, long links and links that are down.

use super::{FakeCluster, Fault, in_5_s, ordered, put, put_of};
use crate::{
    router::{Caller, Outgoing, Question, Reach, ReadAhead, Router},
    routing::Routing,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{Layout, NodeId},
};
use meridian_map::MapDelta;
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// The way to a cluster with one partition, which node 1 leads.
struct Way {
    fake: Arc<FakeCluster>,
    /// Added to each answer.
    delay: Duration,
    /// Added to the answers of node 1 to writes.
    commit_time: Duration,
    /// What the client has measured.
    round_trip: Duration,
    /// Whether only other nodes reach node 1.
    is_leader_hidden: bool,
}

impl Way {
    fn new() -> Self {
        let fake = FakeCluster::new(Layout::Ordered, &[]);
        let zero = Duration::ZERO;
        Self { fake, delay: zero, commit_time: zero, round_trip: zero, is_leader_hidden: false }
    }

    /// Makes a put. Returns the nodes that have got it.
    async fn put(self) -> Vec<u64> {
        let router = Router::new(self);
        router.execute_op(&mut put_of("a").into(), in_5_s()).await.unwrap();
        let state = router.caller().fake.state.lock();
        assert_eq!(state.applied[b"a".as_ref()], 1);
        state.calls.iter().map(|(node, _)| *node).collect()
    }
}

impl Caller for Way {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        question.send_by(self, to, deadline).await
    }

    async fn send(&self, to: NodeId, request: Outgoing<'_>, deadline: Instant) -> Result<op::Reply, Error> {
        if self.is_leader_hidden && to == NodeId(1) {
            return Err(Error::new(ErrorKind::Unreachable, "no route").outcome(Outcome::NotApplied));
        }
        let is_put = matches!(request.op, Op::Put(_));
        if is_put && request.route.is_none() {
            let route = Some(v1::Route { partition: 1, tokens: None });
            return self.fake.send(NodeId(1), Outgoing { route, ..request }, deadline).await;
        }
        let reply = self.fake.send(to, request, deadline).await;
        let time = if is_put && to == NodeId(1) { self.delay + self.commit_time } else { self.delay };
        let late = |_| Error::new(ErrorKind::DeadlineExceeded, "late").outcome(Outcome::Unknown);
        timeout_at(deadline, sleep(time)).await.map_err(late)?;
        reply
    }

    fn routing(&self) -> &Routing {
        &self.fake.routing
    }

    async fn refresh(&self, _than: u64) {}

    fn prefer(&self) -> Option<NodeId> {
        None
    }

    fn round_trip(&self) -> Duration {
        self.round_trip
    }

    fn may_omit_route(&self) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_gets_a_write_once_and_has_the_whole_deadline() {
    assert_eq!(Way { commit_time: Duration::from_millis(4_800), ..Way::new() }.put().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn late_answers_count_for_a_session_and_a_write() {
    assert_eq!(Way { delay: Duration::from_secs(2), ..Way::new() }.put().await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_far_client_sends_a_write_once() {
    let round_trip = Duration::from_millis(600);
    assert_eq!(Way { delay: 3 * round_trip, round_trip, ..Way::new() }.put().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_write_follows_the_successor_of_a_frozen_or_a_live_leader() {
    for is_frozen in [true, false] {
        let way = Way { commit_time: Duration::from_secs(60), ..Way::new() };
        let fake = Arc::clone(&way.fake);
        let began = Instant::now();
        let elect = async {
            sleep(Duration::from_millis(100)).await;
            fake.state.lock().silent.extend(is_frozen.then_some(1));
            sleep(Duration::from_millis(800)).await;
            fake.state.lock().lead(0, Some(3));
        };
        assert_eq!(tokio::join!(way.put(), elect).0, [1, 3]);
        assert!(began.elapsed() <= Duration::from_millis(1_250), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_wait_for_a_live_leader_that_has_lost_its_quorum() {
    let router = Router::new(Way { commit_time: Duration::from_secs(60), ..Way::new() });
    router.caller().fake.state.lock().no_quorum.insert(1);
    router.caller().fake.state.lock().down = [2, 3].into();
    let began = Instant::now();
    let error = router.execute_op(&mut put_of("a").into(), in_5_s()).await.unwrap_err();
    assert_eq!(error.outcome, Some(Outcome::Unknown), "its attempt is still open");
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_follower_forwards_a_write_to_a_leader_that_the_client_cannot_reach() {
    assert_eq!(Way { is_leader_hidden: true, ..Way::new() }.put().await.last(), Some(&1));
}

#[tokio::test(start_paused = true)]
async fn a_scan_over_a_long_link_reads_several_pages_of_a_partition_at_once() {
    let round_trip = Duration::from_millis(70);
    let router = Router::new(Way { delay: round_trip, round_trip, ..Way::new() });
    let state = &router.caller().fake.state;
    (0..12_000).for_each(|n| state.lock().put(format!("{n:05}"), ""));
    for (order, prefix) in [(v1::Order::Ascending, "07000a"), (v1::Order::Descending, "03000a")] {
        let began = Instant::now();
        let scan = v1::ScanRequest { page_rows: 100, order: order as i32, ..Default::default() };
        let mut pages = std::pin::pin!(router.scan_pages(scan, Duration::from_secs(5)).enumerate());
        let mut keys: Vec<Bytes> = Vec::new();
        while let Some((number, page)) = pages.next().await {
            keys.extend(page.unwrap().rows.into_iter().map(|row| row.key));
            if number == 10 {
                // The keys of this part were sampled already.
                (0..300).for_each(|n| state.lock().put(format!("{prefix}{n}"), ""));
                state.lock().split(&prefix.into(), false);
                router.caller().fake.publish();
            }
        }
        if order == v1::Order::Descending {
            keys.reverse();
        }
        assert!(keys.iter().eq(state.lock().rows.keys()));
        assert!(began.elapsed() < 40 * round_trip, "{:?} for 120 pages", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_fails_soon_if_the_leader_and_a_follower_are_slow_to_say_that_they_have_no_quorum() {
    let router = Router::new(Way { delay: Duration::from_millis(200), ..Way::new() });
    router.caller().fake.state.lock().no_quorum.extend([1, 2, 3]);
    let began = Instant::now();
    let mut get = Op::Get(v1::GetRequest { key: "a".into(), ..Default::default() });
    assert_eq!(router.execute_op(&mut get, in_5_s()).await.unwrap_err().kind(), ErrorKind::NoQuorum);
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn short_weak_reads_avoid_a_frozen_node_until_it_answers_a_ping() {
    let (router, fake) = ordered(&[]);
    put(&router, "a").await.unwrap();
    let options = Some(v1::ReadOptions { consistency: v1::Consistency::Eventual as i32, ..Default::default() });
    let get = Op::Get(v1::GetRequest { key: "a".into(), options, ..Default::default() });
    let failures_in_40_s = async || {
        let mut failures = 0;
        for _ in 0..400 {
            let read = router.execute_op(&mut get.clone(), Instant::now() + Duration::from_millis(300)).await;
            failures += u32::from(read.is_err());
            sleep(Duration::from_millis(100)).await;
        }
        failures
    };
    fake.state.lock().silent.insert(2);
    assert_eq!(failures_in_40_s().await, 1);
    fake.state.lock().silent.clear();
    assert_eq!(failures_in_40_s().await, 0);
    assert!(fake.state.lock().calls.iter().rev().take(3).any(|(node, _)| *node == 2));
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_is_sent_again_when_all_connections_break() {
    let way = Way::new();
    way.fake.state.lock().faults = vec![Fault::AnswerHangs, Fault::RequestLost, Fault::RequestLost];
    assert_eq!(way.put().await, [1, 2, 3, 1]);
}

/// A client whose maps arrive late. The second one that it waits for has the keyspace.
struct LateMaps {
    fake: Arc<FakeCluster>,
    routing: Routing,
}

impl Caller for LateMaps {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        question.send_by(self, to, deadline).await
    }

    async fn send(&self, to: NodeId, request: Outgoing<'_>, deadline: Instant) -> Result<op::Reply, Error> {
        self.fake.send(to, request, deadline).await
    }

    fn routing(&self) -> &Routing {
        &self.routing
    }

    async fn refresh(&self, than: u64) {
        let mut delta = MapDelta::decode(&self.fake.routing.map().encode()).unwrap();
        delta.to_version = than + 1;
        if than == 0 {
            delta.keyspaces.clear();
            delta.partitions.clear();
        }
        let _result = self.routing.apply(delta);
    }

    fn prefer(&self) -> Option<NodeId> {
        None
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_a_new_keyspace_although_an_earlier_map_comes_first() {
    let router = Router::new(LateMaps { fake: FakeCluster::new(Layout::Ordered, &[]), routing: Routing::new() });
    router.execute_op(&mut put_of("a").into(), in_5_s()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_scan_that_is_known_to_be_long_asks_for_its_first_full_pages_at_once() {
    let round_trip = Duration::from_millis(70);
    let router = &Router::new(Way { delay: round_trip, round_trip, ..Way::new() });
    let state = &router.caller().fake.state;
    (0..6_000).for_each(|n| state.lock().put(format!("{n:05}"), ""));
    let full_pages = Mutex::new(Vec::new());
    let read = |scan: v1::ScanRequest, _is_awaited| -> BoxFuture<'_, _> {
        full_pages.lock().extend((scan.page_rows == 100).then(Instant::now));
        Box::pin(async move {
            let Answer::Scan(page) = router.execute_op(&mut Op::Scan(scan), in_5_s()).await? else { panic!("no page") };
            Ok(page)
        })
    };
    let scan = v1::ScanRequest { page_rows: 100, ..Default::default() };
    let mut pages = ReadAhead::new(scan, Reach::default()).over(round_trip).expecting(6_000);
    let mut keys: Vec<Bytes> = Vec::new();
    loop {
        let page = pages.next(&router.routing().map(), read).await.unwrap();
        keys.extend(page.rows.into_iter().map(|row| row.key));
        if page.next_page_token.is_empty() {
            break;
        }
    }
    assert!(keys.iter().eq(state.lock().rows.keys()));
    let asked = full_pages.lock();
    assert!(asked[0] == asked[2] && asked[2] < asked[3], "{asked:?}");
}
