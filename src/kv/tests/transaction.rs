//! Transactions: a transaction is applied exactly if all that it has read is as it was then.

use super::*;

/// What a transaction has read: the content, and the checks that stand for it.
#[derive(Clone, Debug, Default)]
struct Reads {
    rows: Vec<(Bytes, Option<Row>)>,
    ranges: Vec<(Span, Vec<(Bytes, Row)>)>,
    checks: Checks,
}

/// A row without its end. A renewal changes the end and not the version, and no transaction depends on it.
fn lasting(row: Row) -> Row {
    Row { expiry: Expiry::NEVER, ..row }
}

fn row_of(store: &Store, key: &Bytes) -> Option<Row> {
    store.get(key).unwrap().map(lasting)
}

fn rows_in(store: &Store, span: &Span) -> Vec<(Bytes, Row)> {
    let rows = scan(store, &everything(span.clone())).unwrap().rows.into_iter();
    rows.map(|(key, row)| (key, lasting(row))).collect()
}

fn read(store: &Store, keys: &[Bytes], spans: &[Span]) -> Reads {
    let mut reads = Reads::default();
    let read_at = store.last_version();
    for key in keys {
        let row = row_of(store, key);
        let condition = row.as_ref().map_or(Condition::Absent, |row| Condition::Version(row.version));
        reads.checks.rows.push(RowCheck { key: key.clone(), condition, read_at });
        reads.rows.push((key.clone(), row));
    }
    for span in spans {
        let rows = rows_in(store, span);
        let count = rows.len() as u64;
        reads.checks.ranges.push(RangeCheck { span: span.clone(), tokens: None, rows: count, read_at });
        reads.ranges.push((span.clone(), rows));
    }
    reads
}

/// The positions of the rows and ranges that are not as they were read.
fn changed(store: &Store, reads: &Reads) -> (Vec<u32>, Vec<u32>) {
    let rows = (0..).zip(&reads.rows).filter(|(_, (key, row))| row_of(store, key) != *row);
    let ranges = (0..).zip(&reads.ranges).filter(|(_, (span, rows))| rows_in(store, span) != *rows);
    (rows.map(|(at, _)| at).collect(), ranges.map(|(at, _)| at).collect())
}

fn transaction(checks: &Checks, items: Vec<Item>) -> Op {
    // Log entries do not contain when absent rows were read.
    let rows = checks.rows.iter().map(|row| RowCheck { read_at: 0, ..row.clone() }).collect();
    let checks = Checks { rows, ranges: checks.ranges.clone() };
    Op::Transaction(Box::new(Transaction { fingerprint: 7, checks, items }))
}

fn committed(answer: Answer) -> Result<Committed, Failed> {
    match answer {
        Ok(Effect::Transaction(result)) => *result,
        other => panic!("{other:?}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn a_transaction_is_applied_exactly_if_what_it_has_read_is_unchanged(
        is_hashed in any::<bool>(),
        before in prop::collection::vec(any_op(), 0..20),
        keys in prop::collection::vec(any_key(), 0..4),
        spans in prop::collection::vec(any_span(), 0..3),
        meanwhile in prop::collection::vec(any_op(), 0..3),
        snapshot in any::<bool>(),
    ) {
        let mut log = Log::new(if is_hashed { Layout::Hashed } else { Layout::Ordered }, Span::all());
        log.command(before.into_iter().map(|op| Write { session: None, op }).collect());
        let spans: Vec<Span> = spans.into_iter().filter(|span| !span.is_empty()).collect();
        let reads = read(&log.store, &keys, &spans);
        let writes: Vec<Write> = meanwhile.into_iter().map(|op| Write { session: None, op }).collect();
        log.command(writes);
        if snapshot {
            log.store.freeze();
            let chunks = chunks(&mut log.store, 100);
            log.store = restore(&chunks).unwrap();
        }
        let (rows, ranges) = changed(&log.store, &reads);
        // A check that only reads may be too strict, but it must notice every change.
        let verified = log.store.verify(&reads.checks).unwrap();
        prop_assert!(rows.iter().all(|at| verified.rows.contains(at)), "{verified:?} {rows:?}");
        prop_assert!(ranges.iter().all(|at| verified.ranges.contains(at)), "{verified:?} {ranges:?}");

        let digest = log.store.digest();
        let answer = committed(log.op(transaction(&reads.checks, vec![put("new", "1")])));
        if rows.is_empty() && ranges.is_empty() {
            let version = answer.unwrap().version;
            prop_assert_eq!(log.store.get(&"new".into()).unwrap().unwrap().version, version);
        } else {
            prop_assert_eq!(answer, Err(Failed { rows, ranges, items: vec![] }));
            prop_assert_eq!(log.store.get(&"new".into()).unwrap(), None);
            prop_assert!(log.store.digest() != digest || log.store.last_version() > 0);
        }
    }
}

#[test]
fn a_row_that_came_and_went_spoils_a_check_over_several_partitions_only() {
    let mut log = Log::all();
    log.single(put("a", "1"));
    let reads = read(&log.store, &["b".into()], &[span("c", Some("d"))]);
    assert!(log.store.verify(&reads.checks).unwrap().is_empty());
    log.single(put("b", "1"));
    log.single(put("cc", "1"));
    assert_eq!(log.store.verify(&reads.checks).unwrap(), Failed { rows: vec![0], ranges: vec![0], items: vec![] });
    log.single(delete("b"));
    log.single(delete("cc"));
    // They may have existed when another partition was read.
    assert_eq!(log.store.verify(&reads.checks).unwrap(), Failed { rows: vec![0], ranges: vec![0], items: vec![] });
    // A log entry compares everything with one state.
    assert!(committed(log.op(transaction(&reads.checks, vec![put("b", "2")]))).is_ok());
}

#[test]
fn rows_that_come_and_go_beside_a_range_spoil_no_check() {
    let mut log = Log::all();
    log.single(put("a1", "1"));
    log.single(put("b", "1"));
    let reads = read(&log.store, &["a2".into()], &[span("a", Some("a2"))]);
    log.single(delete("b"));
    assert_eq!(log.store.verify(&reads.checks).unwrap(), Failed::default());
    // Nor does a row of other tokens.
    let mut log = Log::new(Layout::Hashed, Span::all());
    log.single(put("b", "1"));
    let (below, above) = (meridian_base::key::token(b"b") - 1, meridian_base::key::token(b"b"));
    let check = |first, last| {
        let (tokens, read_at) = (Some(meridian_base::key::Tokens { first, last }), log.store.last_version());
        Checks { ranges: vec![RangeCheck { span: Span::all(), tokens, rows: 0, read_at }], rows: vec![] }
    };
    let (other, own) = (check(0, below), check(above, u64::MAX));
    log.single(delete("b"));
    assert_eq!(log.store.verify(&other).unwrap(), Failed::default());
    assert_eq!(log.store.verify(&own).unwrap().ranges, [0]);
}

#[test]
fn a_transaction_has_conditions_and_refusals_of_its_own() {
    let mut log = Log::all();
    log.single(put("text", "no number"));
    let unmet = vec![put("x", "1"), put("text", "2").when(Condition::Absent)];
    assert_eq!(committed(log.op(transaction(&Checks::default(), unmet))).unwrap_err().items, [1]);
    assert_eq!(log.value("x"), None);
    let refused = log.op(transaction(&Checks::default(), vec![put("x", "1"), increment("text", 1)]));
    assert_eq!(refused, Err(Refusal::NotANumber { key: "text".into() }));
    let twice = log.op(transaction(&Checks::default(), vec![put("x", "1"), delete("x")]));
    assert_eq!(twice, Err(Refusal::KeyRepeated { key: "x".into() }));
    assert_eq!(log.value("x"), None);
}

#[test]
fn a_partition_refuses_a_transaction_that_has_read_elsewhere() {
    let mut log = Log::new(Layout::Ordered, span("b", Some("m")));
    let refused = |answer: Answer| matches!(answer, Err(Refusal::NotOwned(_)));
    let range = |start, end| Checks {
        ranges: vec![RangeCheck { span: span(start, end), tokens: None, rows: 0, read_at: 0 }],
        rows: vec![],
    };
    assert!(refused(log.op(transaction(&range("c", Some("n")), vec![put("c", "1")]))));
    assert!(refused(log.op(transaction(&range("a", Some("c")), vec![put("c", "1")]))));
    assert!(refused(log.op(transaction(&range("c", Some("d")), vec![put("n", "1")]))));
    let key =
        Checks { rows: vec![RowCheck { key: "z".into(), condition: Condition::Absent, read_at: 0 }], ranges: vec![] };
    assert!(refused(log.op(transaction(&key, vec![put("c", "1")]))));
    assert!(committed(log.op(transaction(&range("c", Some("m")), vec![put("c", "1")]))).is_ok());
}

#[test]
fn a_repeated_transaction_gets_its_first_answer_also_from_a_snapshot() {
    let mut log = Log::all();
    let reads = read(&log.store, &["a".into()], &[]);
    let op = transaction(&reads.checks, vec![put("a", "1").with_previous(), put("b", "1")]);
    let first = log.write(Some(session(1, 1)), op.clone());
    assert!(committed(first.answer.clone()).is_ok());
    let spoiled = log.write(Some(session(1, 2)), op.clone());
    assert_eq!(committed(spoiled.answer.clone()).unwrap_err().rows, [0]);
    log.store.freeze();
    let chunks = chunks(&mut log.store, 1_000);
    log.store = restore(&chunks).unwrap();
    log.single(delete("a"));
    for (sequence, earlier) in [(1, first), (2, spoiled)] {
        let again = log.write(Some(session(1, sequence)), op.clone());
        assert_eq!((again.answer, again.replayed), (earlier.answer, true));
    }
    let Op::Transaction(mut other) = op else { unreachable!() };
    other.fingerprint += 1;
    let reused = log.write(Some(session(1, 1)), Op::Transaction(other));
    assert_eq!(reused.answer, Err(Refusal::SequenceReused { sequence: 1 }));
}

#[test]
fn a_check_of_a_value_fails_only_if_the_row_was_written_after_its_read() {
    let holds = |log: &Log, read_at| {
        let row = RowCheck { key: "a".into(), condition: Condition::Value("1".into()), read_at };
        log.store.verify(&Checks { rows: vec![row], ranges: Vec::new() }).unwrap().is_empty()
    };
    let mut log = Log::all();
    let read_at = log.single(put("a", "1")).version;
    assert!(holds(&log, read_at));

    log.single(put("a", "2"));
    log.single(put("a", "1"));
    assert!(!holds(&log, read_at));
    assert!(holds(&log, 0), "a check without a time looks only at the present");
}
