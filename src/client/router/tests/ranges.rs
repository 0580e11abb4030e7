//! Scans, counts and range deletes while the partitions change.

use super::{Instant, TestRouter, fake_scans::name_of, in_5_s, ordered, run};
use crate::{
    query,
    router::{
        Router,
        tests::fake_cluster::{FakeCluster, Fault},
    },
};
use bytes::Bytes;
use futures_util::StreamExt as _;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, Span, position, position_of_token, token},
};
use meridian_proto::{
    rows,
    v1::{self, reply, request},
};
use proptest::prelude::*;
use std::{sync::Arc, time::Duration};

async fn page(router: &TestRouter, scan: v1::ScanRequest) -> Result<v1::ScanReply, Error> {
    match run(router, request::Op::Scan(scan)).await? {
        reply::Result::Scan(reply) => Ok(reply),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn packed_pages_have_the_rows_of_nodes_that_send_them_as_messages() {
    for split_at in [&[][..], &["m"]] {
        let (router, fake) = ordered(split_at);
        for key in ["a", "b", "x"] {
            fake.state.lock().put(key, "1");
        }
        let answer = page(&router, v1::ScanRequest { packed: true, ..Default::default() }).await.unwrap();
        let rows = rows::unpack(&answer.packed_rows).unwrap();
        assert!(answer.rows.is_empty());
        assert_eq!(rows.iter().map(|row| row.key.as_ref()).collect::<Vec<_>>(), [b"a", b"b", b"x"]);
    }
}

/// A change of the cluster between two pages, or while one is read.
#[derive(Clone, Debug)]
enum Event {
    Split(Bytes, bool),
    Merge(usize),
    Lead(usize, Option<u64>),
    Down(u64),
    AllUp,
    Fault(Fault),
    RowsMax(usize),
}

fn happen(fake: &FakeCluster, event: &Event) {
    let mut state = fake.state.lock();
    match event {
        Event::Split(key, fresh) => {
            let at = position(state.layout.unwrap(), key);
            state.split(&at, *fresh);
        }
        Event::Merge(index) => state.merge(*index),
        Event::Lead(index, node) => state.lead(*index, *node),
        Event::Down(node) => state.down = [*node].into(),
        Event::AllUp => state.down.clear(),
        Event::Fault(fault) => state.faults.push(*fault),
        Event::RowsMax(rows) => state.rows_max = *rows,
    }
}

fn key() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(prop_oneof![Just(0_u8), Just(b'a'), Just(b'b'), Just(0xFF)], 0..5).prop_map(Bytes::from)
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (key(), any::<bool>()).prop_map(|(key, fresh)| Event::Split(key, fresh)),
        2 => any::<usize>().prop_map(Event::Merge),
        // These scans are linearizable, so each partition always has a leader.
        2 => (any::<usize>(), 1..4_u64).prop_map(|(index, node)| Event::Lead(index, Some(node))),
        1 => (1..4_u64).prop_map(Event::Down),
        1 => Just(Event::AllUp),
        1 => prop_oneof![
            Just(Fault::AnswerLost),
            Just(Fault::Refused(ErrorKind::LeaderUnknown)),
            Just(Fault::Refused(ErrorKind::Overloaded)),
        ].prop_map(Event::Fault),
        1 => (1..6_usize).prop_map(Event::RowsMax),
    ]
}

#[derive(Clone, Debug)]
struct Case {
    hashed: bool,
    split_at: Vec<Bytes>,
    rows: Vec<Bytes>,
    range: v1::KeyRange,
    reverse: bool,
    limit: Option<u64>,
    pages: Vec<u32>,
    events: Vec<(Event, Event)>,
    /// Whether to read one stream of pages, instead of one request for each page.
    stream: bool,
    /// The other fields of the request.
    more: v1::ScanRequest,
}

fn bound() -> impl Strategy<Value = Option<v1::Bound>> {
    proptest::option::of((key(), any::<bool>()).prop_map(|(key, inclusive)| v1::Bound { key, inclusive }))
}

prop_compose! {
    fn case()(
        hashed in any::<bool>(),
        split_at in proptest::collection::btree_set(key(), 0..5),
        tokens in proptest::collection::btree_set(1..u64::MAX, 0..5),
        rows in proptest::collection::btree_set(key(), 0..60),
        bounds in (bound(), bound()),
        reverse in any::<bool>(),
        limit in proptest::option::of(1..40_u64),
        pages in proptest::collection::vec(1..8_u32, 1..4),
        events in proptest::collection::vec((event(), event()), 0..12),
        stream in any::<bool>(),
    ) -> Case {
        let (lower, upper) = match bounds {
            (Some(low), Some(high)) if low.key > high.key => (Some(high), Some(low)),
            bounds => bounds,
        };
        let split_at = if hashed {
            tokens.into_iter().map(position_of_token).collect()
        } else {
            split_at.into_iter().filter(|key| !key.is_empty()).collect()
        };
        let rows = rows.into_iter().collect();
        let range = v1::KeyRange { lower, upper };
        Case { hashed, split_at, rows, range, reverse, limit, pages, events, stream, more: Default::default() }
    }
}

impl Case {
    fn expected(&self) -> Vec<Bytes> {
        let span = query::span_of_range(&self.range);
        let mut keys: Vec<Bytes> = self.rows.iter().filter(|key| span.contains(key)).cloned().collect();
        if self.reverse {
            keys.reverse();
        }
        keys.retain(|key| key.starts_with(&self.more.prefix));
        keys.dedup_by_key(|key| name_of(key, &self.more));
        keys.drain(..keys.len().min(self.more.offset as usize));
        if self.more.keys_only {
            keys = keys.iter().map(|key| name_of(key, &self.more)).collect();
        }
        keys.truncate(self.limit.map_or(usize::MAX, |limit| limit as usize));
        keys
    }

    fn scan(&self) -> v1::ScanRequest {
        let order = if self.reverse { v1::Order::Descending } else { v1::Order::Ascending };
        v1::ScanRequest {
            range: Some(self.range.clone()),
            order: order as i32,
            limit: self.limit,
            page_rows: self.pages[0],
            ..self.more.clone()
        }
    }

    fn fake(&self) -> (TestRouter, Arc<FakeCluster>) {
        let fake = FakeCluster::new(if self.hashed { Layout::Hashed } else { Layout::Ordered }, &self.split_at);
        for key in &self.rows {
            fake.state.lock().put(key.clone(), key.clone());
        }
        (Router::new(Arc::clone(&fake)), fake)
    }

    /// Reads all keys, and their checks. One event happens before each page, and one while it is read.
    async fn read(&self) -> Result<(Vec<Bytes>, Vec<v1::RangeCheck>), Error> {
        let (router, fake) = self.fake();
        let mut events = self.events.iter();
        let mut keys = Vec::new();
        let mut checks = Vec::new();
        let mut scan = self.scan();
        let mut stream = std::pin::pin!(router.scan_pages(scan.clone(), Duration::from_secs(5)));
        for turn in 0.. {
            scan.page_rows = self.pages[turn % self.pages.len()];
            let during = events.next().map(|(before, during)| {
                happen(&fake, before);
                during
            });
            let reading = async {
                if self.stream {
                    return stream.next().await.expect("a stream ends after the last page");
                }
                page(&router, scan.clone()).await
            };
            let happening = async {
                tokio::time::sleep(Duration::from_millis(2)).await;
                during.inspect(|event| happen(&fake, event));
            };
            let (page, ()) = tokio::join!(reading, happening);
            let page = page?;
            let rows_max = if self.stream { self.pages[0] } else { scan.page_rows };
            assert!(page.rows.len() <= rows_max as usize, "{} rows in a page of {rows_max}", page.rows.len());
            let checked: u64 = page.checks.iter().map(|check| check.rows).sum();
            assert!(!scan.with_checks || checked == page.rows.len() as u64, "{page:?}");
            page.checks.into_iter().for_each(|check| crate::router::add_check(&mut checks, check));
            keys.extend(page.rows.into_iter().map(|row| row.key));
            if page.next_page_token.is_empty() {
                return Ok((keys, checks));
            }
            scan.page_token = page.next_page_token;
            assert!(turn < 500, "the scan does not end");
        }
        unreachable!("the loop has no end");
    }
}

fn paused() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn a_scan_over_changing_partitions_equals_the_model(case in case()) {
        prop_assert_eq!(paused().block_on(case.read()).unwrap().0, case.expected());
    }

    #[test]
    fn an_offset_over_changing_partitions_equals_the_model(mut case in case(), offset in 1..25_u64) {
        case.more.offset = offset;
        prop_assert_eq!(paused().block_on(case.read()).unwrap().0, case.expected());
    }

    #[test]
    fn groups_over_changing_partitions_equal_the_model(
        mut case in case(),
        prefix in prop::sample::select(vec!["", "", "a"]),
        delimiter in prop::sample::select(vec![&b"a"[..], b"\0", b"\xFF", b"aa"]),
        keys_only in any::<bool>(),
    ) {
        case.more = v1::ScanRequest { prefix: prefix.into(), delimiter: delimiter.into(), keys_only, ..case.more };
        prop_assert_eq!(paused().block_on(case.read()).unwrap().0, case.expected());
    }

    #[test]
    fn the_checks_of_a_scan_cover_each_key_once_and_end_at_its_limit(
        mut case in case(),
        absent in prop::collection::vec(key(), 60),
    ) {
        case.more.with_checks = true;
        let (keys, checks) = paused().block_on(case.read()).unwrap();
        let covers = |check: &v1::RangeCheck, key: &Bytes| {
            let part = query::coverage_of_pb(check.part.as_ref()).unwrap();
            part.span.contains(key) && part.tokens.contains(token(key))
        };
        for check in &checks {
            prop_assert_eq!(case.rows.iter().filter(|key| covers(check, key)).count() as u64, check.rows);
        }
        let last = keys.last().filter(|_| case.limit == Some(keys.len() as u64));
        for key in case.rows.iter().chain(&absent) {
            let is_reached = last.is_none_or(|last| if case.reverse { key >= last } else { key <= last });
            let is_read = is_reached && query::span_of_range(&case.range).contains(key);
            prop_assert_eq!(checks.iter().filter(|check| covers(check, key)).count(), usize::from(is_read), "{:?}", key);
        }
    }

    #[test]
    fn a_count_and_a_range_delete_over_changing_partitions_equal_the_model(case in case()) {
        let span: Span = query::span_of_range(&case.range);
        let inside = case.rows.iter().filter(|key| span.contains(key)).count() as u64;
        let (count, deleted, left) = paused().block_on(async {
            let (router, fake) = case.fake();
            let mut events = case.events.iter();
            let mut disturb = || events.by_ref().take(4).for_each(|(event, _)| happen(&fake, event));
            disturb();
            fake.state.lock().down.clear();
            let range = Some(case.range.clone());
            let count = request::Op::Count(v1::CountRequest { range: range.clone(), ..Default::default() });
            let count = run(&router, count).await.unwrap();
            disturb();
            fake.state.lock().down.clear();
            let delete = request::Op::DeleteRange(v1::DeleteRangeRequest { range, ..in_each_partition() });
            let deleted = run(&router, delete).await.unwrap();
            let left = fake.state.lock().rows.len();
            (count, deleted, left)
        });
        let reply::Result::Count(count) = count else { panic!() };
        let reply::Result::DeleteRange(deleted) = deleted else { panic!() };
        prop_assert_eq!((count.count, deleted.deleted), (inside, inside));
        prop_assert_eq!(left as u64, case.rows.len() as u64 - inside);
    }
}

fn in_each_partition() -> v1::DeleteRangeRequest {
    v1::DeleteRangeRequest { all: true, each_partition: true, ..Default::default() }
}

fn rows(fake: &FakeCluster, keys: &[&'static str]) {
    for key in keys {
        fake.state.lock().put(*key, *key);
    }
}

/// The number of rows, and of the answers that were added up.
async fn count_all(router: &TestRouter) -> (u64, usize) {
    match run(router, request::Op::Count(v1::CountRequest::default())).await.unwrap() {
        reply::Result::Count(reply) => (reply.count, reply.reads.len()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_count_is_one_answer_after_a_merge_that_the_router_did_not_know() {
    for (layout, split_at) in [(Layout::Ordered, Bytes::from("m")), (Layout::Hashed, position_of_token(1 << 63))] {
        let fake = FakeCluster::new(layout, &[split_at]);
        let router = Router::new(Arc::clone(&fake));
        rows(&fake, &["a", "b", "x"]);
        assert_eq!(count_all(&router).await, (3, 2));
        fake.state.lock().merge(0);
        assert_eq!(count_all(&router).await, (3, 1), "{layout:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_limit_does_not_ask_every_partition() {
    let (router, fake) = ordered(&["b", "c", "d", "e", "f", "g"]);
    rows(&fake, &["a1", "a2", "b1"]);
    let reply = page(&router, v1::ScanRequest { limit: Some(2), ..Default::default() }).await.unwrap();
    assert_eq!((reply.rows.len(), reply.next_page_token.len()), (2, 0));
    assert_eq!(fake.state.lock().calls.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_page_token_belongs_to_its_query() {
    let (router, fake) = ordered(&[]);
    rows(&fake, &["a", "b", "c"]);
    let scan = v1::ScanRequest { page_rows: 1, ..Default::default() };
    let token = page(&router, scan.clone()).await.unwrap().next_page_token;
    let other = v1::ScanRequest { page_token: token.clone(), keys_only: true, ..scan.clone() };
    assert_eq!(page(&router, other).await.unwrap_err().kind(), ErrorKind::PageTokenInvalid);
    let same = page(&router, v1::ScanRequest { page_token: token, ..scan }).await.unwrap();
    assert_eq!(same.rows[0].key, "b");
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_cannot_answer_fails_the_page_or_is_reported() {
    let (router, fake) = ordered(&["b", "c"]);
    rows(&fake, &["a1", "b1", "c1"]);
    fake.state.lock().no_quorum.insert(2);
    let error = page(&router, v1::ScanRequest::default()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoQuorum);
    let on_partition_failure = v1::OnPartitionFailure::Skip as i32;
    let reply = page(&router, v1::ScanRequest { on_partition_failure, ..Default::default() }).await.unwrap();
    let keys: Vec<_> = reply.rows.iter().map(|row| row.key.clone()).collect();
    assert_eq!(keys, ["a1", "c1"]);
    assert_eq!(reply.missing.len(), 1);
    let missing = query::span_of_range(reply.missing[0].range.as_ref().unwrap());
    assert_eq!((missing, reply.missing[0].partition), (Span::new("b".into(), Some("c".into())), 2));
    assert_eq!(reply.missing[0].error.as_ref().unwrap().reason, "NO_QUORUM");
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_scan_names_the_partition_that_does_not_answer() {
    let (router, fake) = ordered(&["b"]);
    rows(&fake, &["a1", "b1"]);
    fake.state.lock().down = [1, 2, 3].into();
    let lower = Some(v1::Bound { key: "b".into(), inclusive: true });
    let range = Some(v1::KeyRange { lower, upper: None });
    let error = page(&router, v1::ScanRequest { range, ..Default::default() }).await.unwrap_err();
    assert!(error.metadata.contains(&("partition".into(), "2".to_owned())), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_with_its_error() {
    let (router, fake) = ordered(&["b"]);
    rows(&fake, &["a1", "b1"]);
    fake.state.lock().no_quorum.insert(2);
    let scan = v1::ScanRequest { page_rows: 1, ..Default::default() };
    let pages: Vec<_> = router.scan_pages(scan, Duration::from_secs(5)).collect().await;
    assert_eq!(pages.len(), 2);
    assert_eq!(pages[0].as_ref().unwrap().rows[0].key, "a1");
    assert_eq!(pages[1].as_ref().unwrap_err().kind(), ErrorKind::NoQuorum);
}

#[tokio::test(start_paused = true)]
async fn pages_of_a_stream_are_small_and_a_page_size_above_the_limit_is_refused() {
    let (router, fake) = ordered(&[]);
    for number in 0..3_000 {
        fake.state.lock().put(format!("{number:04}"), "");
    }
    let lengths = async |page_rows| {
        let scan = v1::ScanRequest { page_rows, ..Default::default() };
        let pages: Vec<_> = router.scan_pages(scan, Duration::from_secs(5)).collect().await;
        pages.into_iter().map(|page| page.map(|page| page.rows.len()).map_err(|error| error.kind())).collect::<Vec<_>>()
    };
    assert_eq!(lengths(0).await, [Ok(1_000), Ok(1_000), Ok(1_000)]);
    assert_eq!(lengths(10_000).await, [Ok(2_500), Ok(500)]);
    assert!(lengths(10_001).await[0].is_err());
}

#[tokio::test(start_paused = true)]
async fn an_inverted_range_is_refused_and_an_empty_one_needs_no_request() {
    let (router, fake) = ordered(&[]);
    let range = |low: &'static str, high: &'static str| {
        let bound = |key: &'static str, inclusive| Some(v1::Bound { key: key.into(), inclusive });
        Some(v1::KeyRange { lower: bound(low, true), upper: bound(high, false) })
    };
    let scan = |range| v1::ScanRequest { range, ..Default::default() };
    assert_eq!(page(&router, scan(range("b", "a"))).await.unwrap_err().kind(), ErrorKind::RangeInverted);
    let empty = page(&router, scan(range("a", "a"))).await.unwrap();
    assert!(empty.rows.is_empty() && empty.next_page_token.is_empty());
    assert!(fake.state.lock().calls.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_range_delete_that_its_caller_repeats_after_a_split_is_applied_once() {
    for hashed in [false, true] {
        let at = |key: &'static str, token| if hashed { position_of_token(token) } else { Bytes::from(key) };
        let fake = FakeCluster::new(if hashed { Layout::Hashed } else { Layout::Ordered }, &[at("m", 1 << 63)]);
        rows(&fake, &["a1", "c1", "f1", "n1", "z1"]);
        let session =
            Some(v1::WriteSession { client_id: vec![9; 16].into(), opened: 7, sequence: 1, acknowledged_below: 1 });
        let delete = request::Op::DeleteRange(v1::DeleteRangeRequest { session, ..in_each_partition() });
        for _ in 0..2 {
            // A new router each time, as if the caller used another node.
            let router = Router::new(Arc::clone(&fake));
            let reply::Result::DeleteRange(reply) = run(&router, delete.clone()).await.unwrap() else { panic!() };
            assert_eq!(reply.deleted, 5, "hashed: {hashed}");
            fake.state.lock().split(&at("c", 1 << 62), true);
            fake.state.lock().split(&at("d", 3 << 62), false);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_range_delete_that_failed_in_one_partition_has_an_unknown_outcome() {
    let (router, fake) = ordered(&["b"]);
    rows(&fake, &["a1", "b1"]);
    fake.state.lock().no_quorum.insert(2);
    let error = run(&router, request::Op::DeleteRange(in_each_partition())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoQuorum);
    assert_eq!(error.outcome, Some(meridian_base::error::Outcome::Unknown));
    assert!(error.metadata.iter().any(|(name, value)| name == "deleted_at_least" && value == "1"), "{error:?}");
}

/// Eight partitions of 200 rows each. Returns the keys.
fn large_partitions() -> (TestRouter, Arc<FakeCluster>, Vec<Bytes>) {
    let (router, fake) = ordered(&["1", "2", "3", "4", "5", "6", "7"]);
    let keys: Vec<Bytes> = (0..1_600).map(|n| format!("{}.{:03}", n / 200, n % 200).into()).collect();
    keys.iter().for_each(|key| fake.state.lock().put(key.clone(), ""));
    (router, fake, keys)
}

async fn keys_of(router: &TestRouter, scan: v1::ScanRequest) -> Vec<Bytes> {
    let pages: Vec<_> = router.scan_pages(scan, Duration::from_secs(5)).collect().await;
    pages.into_iter().flat_map(|page| page.unwrap().rows).map(|row| row.key).collect()
}

#[tokio::test(start_paused = true)]
async fn large_partitions_are_read_at_the_same_time_unless_there_is_a_limit() {
    let (router, fake, keys) = large_partitions();
    let mut took = Vec::new();
    for limit in [Some(1_600), None] {
        let began = Instant::now();
        assert_eq!(keys_of(&router, v1::ScanRequest { page_rows: 10, limit, ..Default::default() }).await, keys);
        took.push(began.elapsed());
    }
    assert!(took[0] > 4 * took[1], "{took:?}");
    fake.state.lock().calls.clear();
    keys_of(&router, v1::ScanRequest { page_rows: 10, limit: Some(50), ..Default::default() }).await;
    assert_eq!(fake.state.lock().calls.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn each_token_of_a_scan_that_reads_ahead_continues_it() {
    for order in [v1::Order::Ascending, v1::Order::Descending] {
        let (router, _fake, mut keys) = large_partitions();
        if order == v1::Order::Descending {
            keys.reverse();
        }
        let scan = v1::ScanRequest { page_rows: 70, order: order as i32, ..Default::default() };
        let mut pages = std::pin::pin!(router.scan_pages(scan.clone(), Duration::from_secs(5)));
        while let Some(page) = pages.next().await {
            let v1::ScanReply { rows, next_page_token: page_token, .. } = page.unwrap();
            assert!(rows.iter().map(|row| row.key.clone()).eq(keys.drain(..rows.len())));
            if !page_token.is_empty() {
                assert_eq!(keys_of(&router, v1::ScanRequest { page_token, ..scan.clone() }).await, keys);
            }
        }
        assert!(keys.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn reading_ahead_keeps_its_budget_and_outlasts_a_partition_that_fails_before_its_turn() {
    let (router, fake, keys) = large_partitions();
    fake.state.lock().no_quorum.insert(5);
    let reach = crate::router::Reach { partitions: 8, bytes_max: 1 };
    let mut ahead = crate::router::ReadAhead::new(v1::ScanRequest { page_rows: 10, ..Default::default() }, reach);
    let (mut read, mut pages) = (Vec::new(), 0);
    while read.len() < keys.len() {
        let one = ahead.next(&fake.routing.map(), |scan, _| Box::pin(page(&router, scan))).await.unwrap();
        read.extend(one.rows.into_iter().map(|row| row.key));
        pages += 1;
        if pages == 20 {
            assert!(fake.state.lock().calls.len() < 20 + 8 + 20, "{}", fake.state.lock().calls.len());
            // The requests that are under way pass their deadlines.
            tokio::time::sleep(Duration::from_secs(60)).await;
        } else if pages == 40 {
            fake.state.lock().no_quorum.clear();
        }
    }
    assert_eq!(read, keys);
}

#[tokio::test(start_paused = true)]
async fn the_parts_of_a_scan_have_each_row_once() {
    let (router, _fake, keys) = large_partitions();
    let lower = Some(v1::Bound { key: keys[100].clone(), inclusive: true });
    let scan = v1::ScanRequest { range: Some(v1::KeyRange { lower, upper: None }), ..Default::default() };
    for (parts, sizes) in [(1, vec![1_500]), (3, vec![300, 600, 600]), (99, [vec![100], vec![200; 7]].concat())] {
        let mut read = Vec::new();
        for page_token in router.split_scan(scan.clone(), parts, in_5_s()).await.unwrap() {
            read.push(keys_of(&router, v1::ScanRequest { page_token, ..scan.clone() }).await);
        }
        assert_eq!((read.iter().map(Vec::len).collect::<Vec<_>>(), read.concat()), (sizes, keys[100..].to_vec()));
    }
    let limited = v1::ScanRequest { limit: Some(5), ..scan };
    assert_eq!(router.split_scan(limited, 2, in_5_s()).await.unwrap_err().kind(), ErrorKind::InvalidField);
}

#[tokio::test(start_paused = true)]
async fn an_offset_counts_the_partitions_before_its_page_and_needs_none_behind_it() {
    let (router, fake, keys) = large_partitions();
    let scan = v1::ScanRequest { offset: 1_050, limit: Some(3), ..Default::default() };
    fake.state.lock().no_quorum.insert(7);
    assert_eq!(keys_of(&router, scan.clone()).await, keys[1_050..1_053]);
    assert_eq!(fake.state.lock().calls.iter().filter(|(_, name)| *name == "scan").count(), 2);
    fake.state.lock().no_quorum.insert(3);
    assert_eq!(page(&router, scan).await.unwrap_err().kind(), ErrorKind::NoQuorum);
}

#[tokio::test(start_paused = true)]
async fn a_session_that_has_seen_a_split_reads_the_new_partition_although_a_replica_lags() {
    let session_token = crate::token::SessionToken::of_map(2).encode();
    let options =
        Some(v1::ReadOptions { consistency: v1::Consistency::Session as i32, session_token, ..Default::default() });
    let scan = request::Op::Scan(v1::ScanRequest { options: options.clone(), ..Default::default() });
    for op in [scan, request::Op::Count(v1::CountRequest { options, ..Default::default() })] {
        let (router, fake) = ordered(&[]);
        fake.state.lock().split(&"m".into(), false);
        fake.state.lock().has_missed_splits = true;
        run(&router, op.clone()).await.unwrap();
        assert_eq!(fake.state.lock().calls.len(), 2, "{op:?}");
    }
}
