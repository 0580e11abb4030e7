//! Batches that are not atomic.

use super::{Fault, in_5_s, sites::Sites};
use crate::router::Router;
use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item, batch_item_reply},
};
use std::time::Duration;
use tokio::time::Instant;

const KEYS: [&str; 6] = ["x", "a", "y", "b", "c", "z"];

fn two_partitions() -> Router<Sites> {
    Router::new(Sites::new([0; 3], &["m".into()]))
}

fn increment(key: impl Into<Bytes>, delta: i64) -> batch_item::Op {
    batch_item::Op::Increment(v1::IncrementRequest { key: key.into(), delta, ..Default::default() })
}

/// Returns the new number of each item.
async fn write(router: &Router<Sites>, items: Vec<batch_item::Op>) -> Vec<Result<Option<i64>, Error>> {
    let items = items.into_iter().map(|op| v1::BatchItem { op: Some(op) }).collect();
    let mut batch = Op::Write(v1::BatchRequest { items, ..Default::default() });
    let Answer::Batch(reply) = router.execute_op(&mut batch, in_5_s()).await.unwrap() else { panic!() };
    let result_of = |item: v1::BatchItemReply| match item.result.unwrap() {
        batch_item_reply::Result::Write(reply) => Ok(reply.number),
        batch_item_reply::Result::Error(error) => Err(error.into()),
    };
    reply.items.into_iter().map(result_of).collect()
}

/// Adds another number to each key. Checks that each item is applied once and gets its own answer.
async fn check_applied_once(router: &Router<Sites>) {
    let items = KEYS.into_iter().zip(1..).map(|(key, delta)| increment(key, delta)).collect();
    assert_eq!(write(router, items).await, [1, 2, 3, 4, 5, 6].map(|number| Ok(Some(number))));
    let state = router.caller().fake.state.lock();
    assert_eq!(KEYS.map(|key| state.applied[key.as_bytes()]), [1; 6]);
}

#[tokio::test(start_paused = true)]
async fn each_partition_gets_one_bundle() {
    let router = two_partitions();
    check_applied_once(&router).await;
    assert_eq!(*router.caller().bundles.lock(), [(1, 3), (2, 3)]);
    assert_eq!(router.caller().fake.state.lock().calls.len(), 6);
}

#[tokio::test(start_paused = true)]
async fn rows_whose_answers_are_lost_are_applied_once_also_after_a_split_a_merge_or_an_election() {
    for fault in [Fault::AnswerLost, Fault::AnswerHangs, Fault::RequestLost, Fault::Refused(ErrorKind::Overloaded)] {
        for change in ["none", "split", "merge", "election"] {
            let router = two_partitions();
            let state = &router.caller().fake.state;
            state.lock().faults = vec![fault; 4];
            let changing = async {
                while state.lock().calls.is_empty() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                match change {
                    "split" => state.lock().split(&"b".into(), true),
                    "merge" => state.lock().merge(0),
                    "election" => state.lock().lead(0, Some(3)),
                    _ => {}
                }
            };
            tokio::join!(check_applied_once(&router), changing);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_rows_of_a_bundle_leave_a_frozen_leader() {
    let router = two_partitions();
    write(&router, vec![increment("opens the session", 1)]).await;
    let state = &router.caller().fake.state;
    state.lock().silent.insert(1);
    (0..2).for_each(|index| state.lock().lead(index, Some(2)));
    let began = Instant::now();
    check_applied_once(&router).await;
    assert!(began.elapsed() <= Duration::from_millis(1_000), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn each_row_of_a_bundle_has_its_own_error() {
    let router = two_partitions();
    let missing = batch_item::Op::Delete(v1::DeleteRequest { key: "b".into(), must_exist: true, ..Default::default() });
    let results = write(&router, vec![increment("a", 1), missing, increment("c", 0), increment("d", 4)]).await;
    let results: Vec<_> =
        results.into_iter().map(|result| result.map_err(|error| (error.kind(), error.outcome))).collect();
    let refused = |kind| Err((kind, Some(Outcome::NotApplied)));
    assert_eq!(results, [Ok(Some(1)), refused(ErrorKind::NotFound), refused(ErrorKind::InvalidField), Ok(Some(4))]);
}

#[tokio::test(start_paused = true)]
async fn rows_change_a_forgotten_session_only_if_they_cannot_have_been_applied() {
    let router = two_partitions();
    write(&router, vec![increment("opens the session", 1)]).await;
    let state = &router.caller().fake.state;
    state.lock().forgotten = 1;
    check_applied_once(&router).await;
    state.lock().forgotten = 2;
    state.lock().faults = vec![Fault::RequestLost];
    let results = write(&router, vec![increment("d", 1), increment("e", 1)]).await;
    assert_eq!(results[0].as_ref().unwrap_err().outcome, Some(Outcome::Unknown));
    assert_eq!(results[1], Ok(Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_large_batch_is_sent_in_several_bundles() {
    let router = two_partitions();
    let results = write(&router, (1..=2_500).map(|n| increment(n.to_string(), n)).collect()).await;
    assert!(results.into_iter().eq((1..=2_500).map(|n| Ok(Some(n)))));
    assert_eq!(*router.caller().bundles.lock(), [(1, 1_000), (1, 1_000), (1, 500)]);
}
