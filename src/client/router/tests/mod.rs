//! The router with a [`FakeCluster`], in virtual time.

use self::fake_cluster::{FakeCluster, Fault};
use super::Router;
use crate::token::SessionToken;
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyKind, Layout, NodeId, integer_key, position_of_token},
};
use meridian_proto::v1::{self, batch_item, batch_item_reply, reply, request};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

mod bundles;
mod failover;
mod fake_cluster;
mod fake_scans;
mod nearest;
mod ranges;
mod sites;
mod slow;
mod watch;

type TestRouter = Router<Arc<FakeCluster>>;

fn ordered(split_at: &[&'static str]) -> (TestRouter, Arc<FakeCluster>) {
    let split_at: Vec<Bytes> = split_at.iter().map(|key| Bytes::from(*key)).collect();
    let fake = FakeCluster::new(Layout::Ordered, &split_at);
    (Router::new(Arc::clone(&fake)), fake)
}

fn in_5_s() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

async fn run(router: &TestRouter, op: request::Op) -> Result<reply::Result, Error> {
    let request = v1::Request { op: Some(op), ..Default::default() };
    router.execute(request, in_5_s()).await
}

fn put_of(key: &'static str) -> request::Op {
    request::Op::Put(v1::PutRequest { key: key.into(), value: "v".into(), ..Default::default() })
}

async fn put(router: &TestRouter, key: &'static str) -> Result<v1::WriteReply, Error> {
    match run(router, put_of(key)).await? {
        reply::Result::Write(reply) => Ok(reply),
        other => panic!("{other:?}"),
    }
}

async fn get(router: &TestRouter, key: &'static str, level: v1::Consistency) -> Result<v1::GetReply, Error> {
    get_with(router, key, v1::ReadOptions { consistency: level as i32, max_staleness_ms: 1, ..Default::default() })
        .await
}

async fn get_with(router: &TestRouter, key: &'static str, options: v1::ReadOptions) -> Result<v1::GetReply, Error> {
    let get = v1::GetRequest { key: key.into(), options: Some(options), ..Default::default() };
    match run(router, request::Op::Get(get)).await? {
        reply::Result::Get(reply) => Ok(reply),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_is_learned_from_a_refusal_and_kept() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().lead(0, Some(3));
    put(&router, "a").await.unwrap();
    put(&router, "b").await.unwrap();
    assert_eq!(fake.state.lock().calls, [(1, "write"), (3, "write"), (3, "write")]);
}

#[tokio::test(start_paused = true)]
async fn an_election_is_waited_out() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().lead(0, None);
    let began = Instant::now();
    let (written, ()) = tokio::join!(put(&router, "a"), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        fake.state.lock().lead(0, Some(2));
    });
    assert!(written.unwrap().applied);
    assert!(began.elapsed() < Duration::from_millis(2_300), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_does_not_apply_a_write_twice() {
    for fault in [Fault::AnswerLost, Fault::AnswerHangs, Fault::RequestLost] {
        let (router, fake) = ordered(&[]);
        fake.state.lock().faults = vec![fault, fault];
        assert!(put(&router, "a").await.unwrap().applied, "{fault:?}");
        assert_eq!(fake.state.lock().applied[b"a".as_ref()], 1, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_may_have_been_proposed_is_never_reported_as_not_applied() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().faults = vec![Fault::Refused(ErrorKind::Unreachable); 200];
    fake.state.lock().faults[0] = Fault::AnswerLost;
    let error = put(&router, "a").await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::OutcomeUnknown, Some(Outcome::Unknown)));
    assert_eq!(fake.state.lock().applied[b"a".as_ref()], 1);

    fake.state.lock().down = [1, 2, 3].into();
    let error = put(&router, "b").await.unwrap_err();
    assert_eq!(error.outcome, Some(Outcome::NotApplied), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_error_from_the_log_means_that_no_earlier_attempt_was_applied() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().faults = vec![Fault::RequestLost];
    let delete = v1::DeleteRequest { key: "a".into(), must_exist: true, ..Default::default() };
    let error = run(&router, request::Op::Delete(delete)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::NotFound, Some(Outcome::NotApplied)));
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_a_request_fails_within_a_second_and_names_what_still_works() {
    let (router, fake) = ordered(&[]);
    {
        let mut state = fake.state.lock();
        state.no_quorum.insert(1);
        state.down.insert(3);
        state.put("a", "1");
    }
    let began = Instant::now();
    let error = put(&router, "a").await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::NoQuorum, Some(Outcome::NotApplied)));
    let fact = |name| error.metadata.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str());
    let asked = fact("asked").unwrap();
    assert!(asked.contains("n1: NO_QUORUM") && asked.contains("n3: UNREACHABLE"), "{error:?}");
    assert_eq!(fact("still_possible"), Some("EVENTUAL reads"));
    let took = began.elapsed();
    assert!(took >= Duration::from_millis(500) && took < Duration::from_millis(1_000), "{took:?}");
    assert!(get(&router, "a", v1::Consistency::Eventual).await.unwrap().found);
}

#[tokio::test(start_paused = true)]
async fn the_answer_of_a_former_member_does_not_hide_that_of_the_new_one() {
    let (router, fake) = ordered(&[]);
    put(&router, "a").await.unwrap();
    {
        let mut state = fake.state.lock();
        state.partitions[0].members = vec![3];
        state.partitions[0].leader = None;
        state.no_quorum.insert(1);
        state.version += 1;
    }

    let error = get(&router, "a", v1::Consistency::Linearizable).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoQuorum, "{error}");
    assert!(format!("{error:?}").contains("n1: WRONG_PARTITION"), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_costs_one_attempt_and_is_then_asked_last() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().put("a", "1");
    fake.state.lock().silent.insert(1);
    fake.state.lock().lead(0, Some(2));
    let began = Instant::now();
    assert!(get(&router, "a", v1::Consistency::Linearizable).await.unwrap().found);
    assert!(began.elapsed() <= Duration::from_millis(1_300), "{:?}", began.elapsed());
    let began = Instant::now();
    assert!(get(&router, "a", v1::Consistency::Linearizable).await.unwrap().found);
    assert!(began.elapsed() < Duration::from_millis(10), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_read_that_any_replica_can_answer_waits_half_a_second_for_a_silent_node() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().put("a", "1");
    fake.state.lock().silent = [1, 2].into();
    // Some of these six reads begin with a silent node.
    for _ in 0..6 {
        let began = Instant::now();
        assert!(get(&router, "a", v1::Consistency::Eventual).await.unwrap().found);
        assert!(began.elapsed() <= Duration::from_millis(1_100), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_until_its_deadline_for_replicas_that_are_all_silent() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().put("a", "1");
    fake.state.lock().silent = [1, 2, 3].into();
    let elect = async {
        tokio::time::sleep(Duration::from_millis(3_200)).await;
        fake.state.lock().silent.clear();
    };
    assert!(tokio::join!(get(&router, "a", v1::Consistency::Linearizable), elect).0.unwrap().found);
}

#[tokio::test(start_paused = true)]
async fn the_deadline_holds_when_nobody_answers() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().silent = [1, 2, 3].into();
    let began = Instant::now();
    let error = get(&router, "a", v1::Consistency::Linearizable).await.unwrap_err();
    assert!(began.elapsed() <= Duration::from_secs(5), "{:?}", began.elapsed());
    assert_eq!((error.kind(), error.outcome), (ErrorKind::DeadlineExceeded, None));
    // A write opens a session first, and no node answers that either. So nothing was proposed.
    let error = put(&router, "a").await.unwrap_err();
    assert_eq!(error.outcome, Some(Outcome::NotApplied), "{error}");
}

#[tokio::test(start_paused = true)]
async fn reads_that_any_replica_can_answer_are_spread_or_go_to_the_nearest_node() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().put("a", "1");
    for _ in 0..6 {
        get(&router, "a", v1::Consistency::Bounded).await.unwrap();
    }
    let mut nodes: Vec<u64> = fake.state.lock().calls.iter().map(|(node, _)| *node).collect();
    nodes.sort_unstable();
    assert_eq!(nodes, [1, 1, 2, 2, 3, 3]);

    let near = Arc::new(FakeCluster {
        prefer: Some(NodeId(2)),
        ..Arc::into_inner(FakeCluster::new(Layout::Ordered, &[])).unwrap()
    });
    let router = Router::new(Arc::clone(&near));
    for _ in 0..3 {
        get(&router, "a", v1::Consistency::Bounded).await.unwrap();
    }
    assert_eq!(near.state.lock().calls, [(2, "get"); 3]);
}

#[tokio::test(start_paused = true)]
async fn an_eventual_read_asks_other_replicas_before_it_says_that_a_row_is_absent() {
    let (router, fake) = ordered(&[]);
    {
        let mut state = fake.state.lock();
        state.put("a", "1");
        state.missing = [(2, "a".into()), (3, "a".into())].into();
    }
    for _ in 0..3 {
        assert!(get(&router, "a", v1::Consistency::Eventual).await.unwrap().found, "the leader has it");
    }
    // Without a leader the other members are asked; only node 1 has the row.
    fake.state.lock().no_quorum.insert(1);
    for _ in 0..3 {
        assert!(get(&router, "a", v1::Consistency::Eventual).await.unwrap().found, "a member has it");
    }
    fake.state.lock().down.insert(1);
    assert!(!get(&router, "a", v1::Consistency::Eventual).await.unwrap().found, "no running member has it");
    fake.state.lock().down.clear();
    // After this time node 1 is no longer suspected of being down.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let only_here = v1::ReadOptions {
        consistency: v1::Consistency::Eventual as i32,
        confirm_absent: Some(false),
        ..Default::default()
    };
    let mut found = 0;
    for _ in 0..3 {
        found += u32::from(get_with(&router, "a", only_here.clone()).await.unwrap().found);
    }
    assert_eq!(found, 1);
}

#[tokio::test(start_paused = true)]
async fn a_read_degrades_only_when_asked_and_says_so() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().put("a", "1");
    fake.state.lock().lead(0, None);
    fake.state.lock().no_quorum.insert(1);
    let error = get(&router, "a", v1::Consistency::Linearizable).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoQuorum);
    let degrade = v1::ReadOptions { on_unavailable: v1::OnUnavailable::Degrade as i32, ..Default::default() };
    let reply = get_with(&router, "a", degrade.clone()).await.unwrap();
    assert!(reply.found && reply.read.unwrap().degraded);
    // A degraded read also finds a row that only one member has.
    fake.state.lock().missing = [(1, "a".into()), (3, "a".into())].into();
    for _ in 0..3 {
        let reply = get_with(&router, "a", degrade.clone()).await.unwrap();
        assert!(reply.found && reply.read.unwrap().degraded);
    }
    fake.state.lock().no_quorum.clear();
    fake.state.lock().lead(0, Some(1));
    assert!(!get_with(&router, "a", degrade).await.unwrap().read.unwrap().degraded);
}

#[tokio::test(start_paused = true)]
async fn another_replica_is_asked_if_one_is_too_stale() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().put("a", "1");
    fake.state.lock().faults = vec![Fault::Refused(ErrorKind::TooStale); 2];
    assert!(get(&router, "a", v1::Consistency::Bounded).await.unwrap().found);
    fake.state.lock().faults = vec![Fault::Refused(ErrorKind::TooStale); 200];
    let error = get(&router, "a", v1::Consistency::Bounded).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooStale);
}

#[tokio::test(start_paused = true)]
async fn writes_find_their_partitions_after_a_split_and_a_merge() {
    let (router, fake) = ordered(&[]);
    put(&router, "a").await.unwrap();
    fake.state.lock().split(&"m".into(), true);
    put(&router, "a").await.unwrap();
    put(&router, "z").await.unwrap();
    fake.state.lock().merge(0);
    put(&router, "z").await.unwrap();
    assert_eq!(fake.state.lock().applied[b"z".as_ref()], 2);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_after_a_split_is_not_blamed_on_the_former_partition() {
    let (router, fake) = ordered(&[]);
    put(&router, "z").await.unwrap();
    {
        let mut state = fake.state.lock();
        state.split(&"m".into(), false);
        state.partitions[1].members = vec![2];
        state.partitions[1].leader = Some(2);
        state.silent = [2].into();
    }

    let error = get(&router, "z", v1::Consistency::Linearizable).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_session_that_has_seen_a_newer_map_waits_for_that_map() {
    for (seen, asked) in [(0, 2), (2, 1)] {
        let (router, fake) = ordered(&[]);
        fake.state.lock().put("z", "v");
        fake.state.lock().split(&"m".into(), false);
        let session_token = SessionToken::of_map(seen).encode();
        let consistency = v1::Consistency::Session as i32;
        let options = v1::ReadOptions { consistency, session_token, ..Default::default() };
        assert!(get_with(&router, "z", options).await.unwrap().found);
        assert_eq!(
            fake.state.lock().calls.len(),
            asked,
            "the map of the test is older: by it, the wrong partition is asked first"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_session_is_replaced_only_if_no_attempt_may_have_been_applied() {
    let (router, fake) = ordered(&[]);
    put(&router, "a").await.unwrap();
    fake.state.lock().forgotten = 1;
    put(&router, "b").await.unwrap();
    assert_eq!(fake.state.lock().sessions, 2);

    {
        let mut state = fake.state.lock();
        state.forgotten = 2;
        state.faults = vec![Fault::RequestLost];
    }
    let error = put(&router, "c").await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::OutcomeUnknown, Some(Outcome::Unknown)));
    assert_eq!(fake.state.lock().sessions, 2, "a write that may have been proposed does not go into a second session");
}

#[tokio::test(start_paused = true)]
async fn a_session_of_a_node_whose_clock_is_ahead_is_replaced_by_one_of_another() {
    let (router, fake) = ordered(&[]);
    let nodes: Vec<u64> = router.routing().look().nodes().keys().map(|node| node.0).collect();
    fake.state.lock().ahead = nodes.iter().copied().take(nodes.len() - 1).collect();
    put(&router, "a").await.unwrap();
    put(&router, "b").await.unwrap();
    assert!(fake.state.lock().sessions <= nodes.len() as u64, "a session that was accepted is kept");

    fake.state.lock().ahead = nodes.into_iter().collect();
    fake.state.lock().forgotten = 100;
    let error = put(&router, "c").await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::SessionAhead, Some(Outcome::NotApplied)));
}

#[tokio::test(start_paused = true)]
async fn a_node_with_an_unchecked_clock_tells_the_time_only_if_no_other_does() {
    let (router, fake) = ordered(&[]);
    let nodes: Vec<u64> = router.routing().look().nodes().keys().map(|node| node.0).collect();
    let is_unchecked = async || match run(&router, request::Op::OpenSession(v1::OpenSessionRequest {})).await {
        Ok(reply::Result::OpenSession(reply)) => reply.clock_unchecked,
        other => panic!("{other:?}"),
    };
    for checked in &nodes {
        fake.state.lock().unchecked = nodes.iter().copied().filter(|node| node != checked).collect();
        assert!(!is_unchecked().await, "{checked}");
    }
    fake.state.lock().down.extend(nodes.last());
    assert!(is_unchecked().await);
}

#[tokio::test(start_paused = true)]
async fn if_the_session_of_a_caller_was_forgotten_the_outcome_is_unknown() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().forgotten = 7;
    let session =
        v1::WriteSession { client_id: Bytes::from_static(&[9; 16]), opened: 7, sequence: 1, acknowledged_below: 1 };
    for (faults, is_attempt_known) in [(vec![], true), (vec![Fault::RequestLost], false)] {
        fake.state.lock().faults = faults;
        let put = v1::PutRequest { key: "a".into(), session: Some(session.clone()), ..Default::default() };
        let error = run(&router, request::Op::Put(put)).await.unwrap_err();
        assert_eq!((error.kind(), error.outcome), (ErrorKind::SessionExpired, Some(Outcome::Unknown)));
        assert_eq!(error.metadata.iter().any(|(name, _)| name == "this_attempt"), is_attempt_known);
    }
}

#[tokio::test(start_paused = true)]
async fn the_session_of_a_caller_is_sent_unchanged() {
    let (router, fake) = ordered(&[]);
    let session =
        v1::WriteSession { client_id: Bytes::from_static(&[9; 16]), opened: 7, sequence: 1, acknowledged_below: 1 };
    for _ in 0..2 {
        let put = v1::PutRequest { key: "a".into(), session: Some(session.clone()), ..Default::default() };
        run(&router, request::Op::Put(put)).await.unwrap();
    }
    let state = fake.state.lock();
    assert_eq!((state.applied[b"a".as_ref()], state.sessions), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_leader_is_asked_again_after_a_pause_and_no_other_node_is() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().faults = vec![Fault::Refused(ErrorKind::Overloaded); 5];
    let began = Instant::now();
    assert!(put(&router, "a").await.unwrap().applied);
    assert_eq!(fake.state.lock().calls, [(1, "write"); 6], "no other node is asked");
    let waited = began.elapsed().as_millis();
    assert!((5 * 50..=5 * 75 + 50).contains(&waited), "{waited} ms: as long as the node says, and up to half more");
}

#[tokio::test(start_paused = true)]
async fn retries_are_few_while_a_node_stays_overloaded() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().faults = vec![Fault::Refused(ErrorKind::Overloaded); 100_000];
    let requests = 2_000;
    for _ in 0..requests {
        let error = put(&router, "a").await.unwrap_err();
        assert_eq!((error.kind(), error.outcome), (ErrorKind::Overloaded, Some(Outcome::NotApplied)));
        assert!(error.retry_after_ms > 0);
    }
    let repeated = fake.state.lock().calls.len() - requests;
    assert!((512..=512 + requests / 5).contains(&repeated), "{repeated} repetitions of {requests} requests");
    fake.state.lock().faults.clear();
    assert!(put(&router, "a").await.unwrap().applied);
}

#[tokio::test(start_paused = true)]
async fn a_write_is_not_repeated_while_memory_is_full() {
    let (router, fake) = ordered(&[]);
    fake.state.lock().faults = vec![Fault::Refused(ErrorKind::MemoryFull)];
    let error = put(&router, "a").await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::MemoryFull, Some(Outcome::NotApplied)));
    assert_eq!(fake.state.lock().calls.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_request_is_refused_without_a_call() {
    let (router, fake) = ordered(&[]);
    let wrong = [
        request::Op::Increment(v1::IncrementRequest { key: "a".into(), ..Default::default() }),
        request::Op::CompareAndSet(v1::CompareAndSetRequest { key: "a".into(), ..Default::default() }),
        request::Op::Write(v1::BatchRequest::default()),
        request::Op::Scan(v1::ScanRequest { limit: Some(0), ..Default::default() }),
        request::Op::Scan(v1::ScanRequest { page_rows: 10_001, ..Default::default() }),
        request::Op::Get(v1::GetRequest {
            options: Some(v1::ReadOptions { consistency: 99, ..Default::default() }),
            ..Default::default()
        }),
    ];
    for op in wrong {
        assert_eq!(run(&router, op).await.unwrap_err().kind(), ErrorKind::InvalidField);
    }
    let unknown = request::Op::Get(v1::GetRequest { keyspace: "nowhere".into(), ..Default::default() });
    assert_eq!(run(&router, unknown).await.unwrap_err().kind(), ErrorKind::KeyspaceUnknown);
    assert!(fake.state.lock().calls.is_empty());
}

#[tokio::test(start_paused = true)]
async fn integers_outside_of_the_keyspace_are_refused() {
    let fake = FakeCluster::new(Layout::Ordered, &[]);
    {
        let mut state = fake.state.lock();
        state.kind = Some(KeyKind::Integer { max: 10 });
        state.version += 1;
    }
    fake.publish();
    let router = Router::new(Arc::clone(&fake));
    let put = |n| request::Op::Put(v1::PutRequest { key: integer_key(n), ..Default::default() });
    assert!(run(&router, put(9)).await.is_ok());
    let error = run(&router, put(10)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::KeyOutOfDomain, Some(Outcome::NotApplied)));
}

fn item(key: &'static str) -> v1::BatchItem {
    v1::BatchItem { op: Some(batch_item::Op::Put(v1::PutRequest { key: key.into(), ..Default::default() })) }
}

#[tokio::test(start_paused = true)]
async fn an_atomic_batch_is_one_request_and_the_items_of_another_are_applied_once() {
    let (router, fake) = ordered(&["m"]);
    let batch = |keys: &[&'static str], atomic| {
        request::Op::Write(v1::BatchRequest {
            items: keys.iter().copied().map(item).collect(),
            atomic,
            ..Default::default()
        })
    };
    assert!(run(&router, batch(&["a", "z"], true)).await.is_ok());
    assert_eq!(fake.state.lock().calls.len(), 1, "the partition of the first key coordinates it");
    assert_eq!(run(&router, batch(&["a", "a"], false)).await.unwrap_err().kind(), ErrorKind::InvalidField);

    fake.state.lock().faults = vec![Fault::AnswerLost];
    fake.state.lock().split(&"f".into(), true);
    let reply::Result::Batch(reply) = run(&router, batch(&["a", "g", "z"], false)).await.unwrap() else { panic!() };
    assert!(reply.applied && reply.items.len() == 3);
    assert!(reply.items.iter().all(|item| matches!(item.result, Some(batch_item_reply::Result::Write(_)))));
    assert!(["a", "g", "z"].iter().all(|key| fake.state.lock().applied[key.as_bytes()] == 1));
}

#[tokio::test(start_paused = true)]
async fn a_batch_read_keeps_its_order_over_partitions_and_splits() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        let middle = if layout == Layout::Ordered { "m".into() } else { position_of_token(1 << 63) };
        let fake = FakeCluster::new(layout, &[middle]);
        let router = Router::new(Arc::clone(&fake));
        for key in ["a", "c", "e", "x"] {
            fake.state.lock().put(key, key);
        }
        let at = if layout == Layout::Ordered { "b".into() } else { position_of_token(1 << 62) };
        fake.state.lock().split(&at, false);
        let keys: Vec<Bytes> = ["x", "a", "no", "e", "a", "c"].map(Bytes::from).to_vec();
        let get = v1::BatchGetRequest { keys, ..Default::default() };
        let reply::Result::BatchGet(reply) = run(&router, request::Op::BatchGet(get)).await.unwrap() else { panic!() };
        let values: Vec<_> = reply.items.into_iter().map(|item| item.row.map(|row| row.value)).collect();
        let want = [Some("x"), Some("a"), None, Some("e"), Some("a"), Some("c")];
        assert_eq!(values, want.map(|value| value.map(Bytes::from)), "{layout:?}");
    }
}
