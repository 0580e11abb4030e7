//! Pages of a scan. Together, the pages of a range cover exactly that range.

use super::*;
use meridian_base::key::{Tokens, token};

fn four_rows() -> Log {
    let mut log = Log::new(Layout::Ordered, span("a", Some("m")));
    for key in ["a", "b", "c", "d"] {
        log.single(put(key, "12345"));
    }
    log
}

fn keys(seen: &ScannedPage) -> Vec<&str> {
    seen.rows.iter().map(|(key, _)| std::str::from_utf8(key).unwrap()).collect()
}

#[test]
fn a_page_covers_the_range_up_to_its_last_row() {
    let log = four_rows();
    let seen = scan(&log.store, &ScanSpec { rows_max: 2, ..everything(span("a", None)) }).unwrap();
    assert_eq!(keys(&seen), ["a", "b"]);
    assert!(seen.page.more);
    assert_eq!(seen.page.covered, Span::new("a".into(), Some("b\0".into())));
    let seen = scan(&log.store, &ScanSpec { rows_max: 2, reverse: true, ..everything(span("a", Some("d"))) }).unwrap();
    assert_eq!(keys(&seen), ["c", "b"]);
    assert!(seen.page.more);
    assert_eq!(seen.page.covered, span("b", Some("d")));
}

#[test]
fn the_last_page_covers_the_range_up_to_the_end_of_the_partition() {
    let log = four_rows();
    let seen = scan(&log.store, &ScanSpec { rows_max: 4, ..everything(span("a", None)) }).unwrap();
    assert_eq!((seen.page.more, seen.page.count), (false, 4));
    assert_eq!(seen.page.covered, span("a", Some("m")));
    let seen = scan(&log.store, &ScanSpec { reverse: true, ..everything(span("", Some("m"))) }).unwrap();
    assert_eq!(keys(&seen), ["d", "c", "b", "a"]);
    assert_eq!(seen.page.covered, span("a", Some("m")));
}

#[test]
fn a_page_stops_at_its_byte_limit_but_has_at_least_one_row() {
    let log = four_rows();
    let keys_at = |bytes_max, keys_only| {
        scan(&log.store, &ScanSpec { bytes_max, keys_only, ..everything(span("a", None)) }).unwrap().rows.len()
    };
    assert_eq!(keys_at(12, false), 2);
    assert_eq!(keys_at(11, false), 1);
    assert_eq!(keys_at(0, false), 1);
    assert_eq!(keys_at(3, true), 3);
}

#[test]
fn a_leading_edge_in_another_partition_is_refused() {
    let log = four_rows();
    let scan = |span, reverse| scan(&log.store, &ScanSpec { reverse, ..everything(span) });
    assert!(scan(span("", None), false).is_err());
    assert!(scan(span("m", None), false).is_err());
    assert!(scan(span("b", None), true).is_err());
    assert!(scan(span("b", Some("n")), true).is_err());
    assert!(scan(span("", Some("a")), true).is_err());
    assert!(scan(span("", Some("a\0")), true).is_ok());
    assert!(scan(span("l", Some("z")), false).is_ok());
    let empty = scan(span("z", Some("z")), false).unwrap();
    assert!(empty.rows.is_empty() && !empty.page.more && empty.page.covered == span("z", Some("z")));
    let inverted = scan(Span { start: "c".into(), end: Some("b".into()) }, true).unwrap();
    assert!(inverted.rows.is_empty());
}

#[test]
fn a_count_returns_no_rows() {
    let log = four_rows();
    let count = |span| scan(&log.store, &ScanSpec { count_only: true, ..everything(span) }).unwrap();
    let whole = count(span("a", None));
    assert_eq!((whole.page.count, whole.rows.len(), whole.page.more), (4, 0, false));
    assert_eq!(whole.page.covered, span("a", Some("m")));
    assert_eq!(count(span("b", Some("d"))).page.count, 2);
}

#[test]
fn a_count_of_more_rows_than_a_page_looks_at_is_one_answer_and_reads_few() {
    const ROWS: u64 = SCAN_EXAMINED_MAX + 100;
    let key = |n: u64| Bytes::copy_from_slice(&n.to_be_bytes());
    for layout in [Layout::Ordered, Layout::Hashed] {
        let mut log = Log::new(layout, Span::all());
        log.command((0..ROWS).map(|n| Write { session: None, op: Op::Single(put(key(n), "")) }).collect());
        let spec = ScanSpec { count_only: true, ..everything(Span::new(key(3), Some(key(ROWS - 4)))) };
        let check = |page: Page, count| {
            assert_eq!((page.count, page.more, &page.covered), (count, false, &spec.span));
            assert!(page.examined < 100, "{page:?}");
        };
        let count_at = |log: &Log, at| log.store.scan_at(&spec, at, 0, |_| {}).unwrap().page;
        check(scan(&log.store, &spec).unwrap().page, ROWS - 7);
        check(count_at(&log, log.store.last_version()), ROWS - 7);
        log.op(Op::Hold { id: 1, hold: Hold { window_ms: 60_000 } }).unwrap();
        let at = log.store.last_version();
        for change in [delete(key(1)), delete(key(5)), delete(key(6)), put(key(6), "again"), put(key(7), "new")] {
            log.single(change);
        }
        check(scan(&log.store, &spec).unwrap().page, ROWS - 8);
        check(count_at(&log, at), ROWS - 7);
    }
}

#[test]
fn a_page_without_rows_still_makes_progress() {
    let mut log = Log::new(Layout::Hashed, Span::all());
    let write = |n: u64| Write { session: None, op: Op::Single(put(n.to_be_bytes().to_vec(), "")) };
    log.command((0..SCAN_EXAMINED_MAX + 10).map(write).collect());
    let only = Tokens { first: 5, last: 5 };
    let mut spec = ScanSpec { tokens: Some(only), ..everything(Span::all()) };
    let seen = scan(&log.store, &spec).unwrap();
    assert!(seen.rows.is_empty() && seen.page.more);
    spec.span.start = seen.page.covered.end.unwrap();
    assert!(!scan(&log.store, &spec).unwrap().page.more);
}

/// All partitions of a keyspace that was split at these positions.
fn partitions(layout: Layout, mut splits: Vec<Bytes>) -> Vec<Log> {
    splits.retain(|at| !at.is_empty());
    splits.sort();
    splits.dedup();
    let starts = std::iter::once(Bytes::new()).chain(splits.clone());
    let ends = splits.into_iter().map(Some).chain([None]);
    starts.zip(ends).map(|(start, end)| Log::new(layout, Span::new(start, end))).collect()
}

fn fill(partitions: &mut [Log], keys: &[Bytes]) -> std::collections::BTreeSet<Bytes> {
    for key in keys {
        let owners = partitions.iter_mut().filter_map(|log| log.op(Op::Single(put(key.clone(), key.clone()))).ok());
        assert_eq!(owners.count(), 1, "{key:?} has one owner");
    }
    keys.iter().cloned().collect()
}

/// Reads `span` page by page, each beginning where the one before ended.
fn read_all_pages(mut next: impl FnMut(&Span) -> ScannedPage, span: &Span, reverse: bool) -> Vec<Bytes> {
    let (mut found, mut left) = (Vec::new(), span.clone());
    while !left.is_empty() {
        let seen = next(&left);
        assert!(left.contains_span(&seen.page.covered) && !seen.page.covered.is_empty(), "{left:?} {seen:?}");
        assert!(seen.rows.iter().all(|(key, row)| seen.page.covered.contains(key) && row.value == *key));
        found.extend(seen.rows.into_iter().map(|(key, _)| key));
        if reverse {
            assert_eq!(seen.page.covered.end, left.end);
            left = Span::new(left.start, Some(seen.page.covered.start));
        } else {
            assert_eq!(seen.page.covered.start, left.start);
            match seen.page.covered.end {
                Some(end) => left = Span::new(end, left.end),
                None => break,
            }
        }
    }
    found
}

fn any_keys() -> impl Strategy<Value = Vec<Bytes>> {
    prop::collection::vec(prop::collection::vec(prop::sample::select(vec![0u8, 1, b'a', 0xFF]), 0..4), 0..60)
        .prop_map(|keys| keys.into_iter().map(Bytes::from).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn ordered_pages_together_cover_the_range(
        keys in any_keys(),
        splits in prop::collection::vec(any_key(), 0..4),
        span in any_span(),
        reverse in any::<bool>(),
        rows_max in 0..5u64,
        bytes_max in 0..20u64,
    ) {
        let mut partitions = partitions(Layout::Ordered, splits);
        let model = fill(&mut partitions, &keys);
        let page = |left: &Span| {
            let spec = ScanSpec { reverse, rows_max, bytes_max, ..everything(left.clone()) };
            let mut pages = partitions.iter().filter_map(|log| scan(&log.store, &spec).ok());
            let seen = pages.next().expect("a partition owns the leading edge");
            assert!(pages.next().is_none(), "only one does");
            seen
        };
        let found = read_all_pages(page, &span, reverse);
        let mut expected: Vec<_> = model.into_iter().filter(|key| span.contains(key)).collect();
        if reverse {
            expected.reverse();
        }
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn hashed_pages_of_all_partitions_together_cover_the_range(
        keys in any_keys(),
        splits in prop::collection::vec(any::<u64>(), 0..4),
        span in any_span(),
        tokens in any_tokens(),
        reverse in any::<bool>(),
        rows_max in 0..5u64,
        bytes_max in 0..20u64,
    ) {
        let mut partitions = partitions(Layout::Hashed, splits.into_iter().map(position_of_token).collect());
        let model = fill(&mut partitions, &keys);
        let asked = tokens.unwrap_or(Tokens::ALL);
        let (mut found, mut tokens_covered) = (Vec::new(), 0u128);
        for log in &partitions {
            let owned = Tokens::of_span(log.store.span()).unwrap();
            let spec = ScanSpec { reverse, rows_max, bytes_max, tokens, ..everything(span.clone()) };
            let Some(both) = owned.intersect(&asked) else {
                prop_assert!(scan(&log.store, &spec).is_err());
                continue;
            };
            tokens_covered += u128::from(both.last - both.first) + 1;
            let page = |left: &Span| {
                let seen = scan(&log.store, &ScanSpec { span: left.clone(), ..spec.clone() }).unwrap();
                assert_eq!(seen.page.covered_tokens, Some(both));
                seen
            };
            let part = read_all_pages(page, &span, reverse);
            let in_order = if reverse { part.iter().rev().is_sorted() } else { part.is_sorted() };
            prop_assert!(in_order);
            found.extend(part);
        }
        prop_assert_eq!(tokens_covered, u128::from(asked.last - asked.first) + 1);
        found.sort();
        let expected: Vec<_> =
            model.into_iter().filter(|key| span.contains(key) && asked.contains(token(key))).collect();
        prop_assert_eq!(found, expected);
    }
}
