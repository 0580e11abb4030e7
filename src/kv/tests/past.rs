//! Reads at a time and differences, compared with copies of all rows that were made at those times.

use super::*;
use meridian_base::{
    grouping::Grouping,
    key::{Version, token},
};
use std::collections::BTreeMap;

type Rows = BTreeMap<Bytes, Row>;

/// All pages at a time: their rows, the listed spans, and whether all had exactly that time.
fn read(store: &Store, (at, since): (Version, Version), rows_max: u64, reverse: bool) -> (Rows, Vec<Span>, bool) {
    let (mut rows, mut listed, mut is_exact) = (Rows::new(), Vec::new(), true);
    let mut spec = ScanSpec { rows_max, reverse, ..everything(Span::all()) };
    loop {
        let past = store.scan_at(&spec, at, since, |found| {
            let (key, row) = found.parts();
            assert_eq!(rows.insert(Bytes::copy_from_slice(key), row.to_row()), None, "each key comes once");
        });
        let past = past.unwrap();
        is_exact &= past.at == at;
        listed.extend(past.listed);
        match (past.page.more, reverse) {
            (false, _) => return (rows, listed, is_exact),
            (true, true) => spec.span.end = Some(past.page.covered.start),
            (true, false) => spec.span.start = past.page.covered.end.unwrap(),
        }
    }
}

/// A new end is no change, so the past can have it.
fn without_ends(rows: &Rows) -> Vec<(&Bytes, &Bytes, Version)> {
    rows.iter().map(|(key, row)| (key, &row.value, row.version)).collect()
}

/// Applies the operations, with a hold from the one at `hold_at` on. Returns the rows after each, with their time.
fn states(log: &mut Log, ops: Vec<Op>, hold_at: usize) -> Vec<(Version, Rows)> {
    let apply = |(index, mut op)| {
        if index == hold_at {
            log.op(Op::Hold { id: 1, hold: Hold { window_ms: 60_000 } }).unwrap();
        }
        if let Op::DeleteRange { versioned, .. } = &mut op {
            *versioned = true;
        }
        let _maybe_refused = log.op(op);
        (log.store.last_version(), rows(&log.store).into_iter().collect())
    };
    ops.into_iter().enumerate().map(apply).collect()
}

proptest! {
    #[test]
    fn a_read_at_a_time_has_the_rows_of_that_time_or_says_that_it_does_not(
        (layout, _) in any_partition(),
        ops in prop::collection::vec(any_op(), 1..40),
        (hold_at, rows_max, reverse, key) in (0..50_usize, 1..6_u64, any::<bool>(), any_key()),
    ) {
        let mut log = Log::new(layout, Span::all());
        for (index, (at, want)) in states(&mut log, ops, hold_at).iter().enumerate() {
            let (got, _, is_exact) = read(&log.store, (*at, 0), rows_max, reverse);
            prop_assert!(is_exact || index < hold_at);
            prop_assert!(!is_exact || without_ends(&got) == without_ends(want), "{:?} {:?}", got, want);
            match log.store.get_within(&key, Some(*at), u64::MAX) {
                Ok(row) => prop_assert_eq!(row.unwrap().map(|row| row.version), want.get(&key).map(|row| row.version)),
                Err(none) => prop_assert!(none == NoRows::Forgotten && index < hold_at),
            }
        }
    }

    #[test]
    fn a_count_at_a_time_has_the_rows_of_that_time_or_says_that_it_does_not(
        (layout, _) in any_partition(),
        ops in prop::collection::vec(any_op(), 1..40),
        (hold_at, span, tokens) in (0..50_usize, any_span(), any_tokens()),
    ) {
        let mut log = Log::new(layout, Span::all());
        let spec = ScanSpec { count_only: true, tokens, ..everything(span) };
        let has_token = |key: &Bytes| layout == Layout::Ordered || tokens.is_none_or(|asked| asked.contains(token(key)));
        for (index, (at, rows)) in states(&mut log, ops, hold_at).iter().enumerate() {
            let past = log.store.scan_at(&spec, *at, 0, |_| panic!("a count returns no rows")).unwrap();
            let want = rows.keys().filter(|key| spec.span.contains(key) && has_token(key)).count() as u64;
            prop_assert!(past.at == *at || index < hold_at);
            prop_assert!(past.at != *at || past.page.count == want, "{:?} {:?}", past, rows);
        }
    }

    #[test]
    fn old_rows_and_the_difference_since_give_the_current_rows_with_their_ends(
        (layout, _) in any_partition(),
        ops in prop::collection::vec(any_op(), 1..40),
        (hold_at, rows_max) in (0..80_usize, 1..6_u64),
    ) {
        let mut log = Log::new(layout, Span::all());
        let states = states(&mut log, ops, hold_at);
        let (now, want) = states.last().unwrap();
        for (since, old) in &states {
            let (difference, listed, _) = read(&log.store, (*now, *since), rows_max, false);
            let mut got = old.clone();
            got.retain(|key, _| !listed.iter().any(|span| span.contains(key)));
            for (key, row) in difference {
                prop_assert!(row.version > *since || row.value.is_empty());
                let value = if row.version > *since { row.value } else { old[&key].value.clone() };
                got.insert(key, Row { value, ..row });
            }
            prop_assert_eq!(&got, want);
        }
    }
}

#[test]
fn a_difference_has_only_the_surroundings_of_a_removal() {
    let mut log = Log::all();
    (0..1_000).for_each(|n| drop(log.single(put(format!("{n:04}"), "v"))));
    let since = log.store.last_version();
    log.single(delete("0500"));
    log.single(put("0900", "new"));
    let (rows, listed, _) = read(&log.store, (log.store.last_version(), since), 100, false);
    assert_eq!((rows.len(), listed.len()), (4, 1), "{rows:?}");
}

#[test]
fn closing_a_time_raises_later_versions_and_ends_no_row() {
    let mut log = Log::all();
    log.single(item("code", Action::PutFor { value: "1".into(), lifetime: Lifetime { ms: 500, lease: 0 } }));
    let until = version_at(START_MS + 900);
    assert_eq!(log.op(Op::Close { until }), Ok(Effect::Done));
    assert_eq!(log.op(Op::Close { until: 1 }), Ok(Effect::Done));
    assert_eq!(log.single(put("a", "1")).version, until + 1);
    assert_eq!(log.value("code"), Some("1".into()));
    let command = Command { stamp: 0, writes: vec![Write { session: None, op: Op::Close { until: 0x0102 } }] };
    assert!(command.encode().ends_with(&[8, 2, 1, 0, 0, 0, 0, 0, 0]));
}

/// The keys and versions of all pages with an offset or with groups, read as a router does.
fn select(
    store: &Store,
    spec: &ScanSpec,
    at: Option<Version>,
    mut offset: u64,
    grouping: Option<&Grouping>,
) -> Result<(Vec<(Bytes, Version)>, u64), NoRows> {
    let mut spec = spec.clone();
    let mut rows = Vec::new();
    while !spec.span.is_empty() {
        let rows_before = rows.len();
        let take =
            |found: ScannedRow<'_>| rows.push((Bytes::copy_from_slice(found.parts().0), found.parts().1.version));
        let (page, skipped) = match grouping {
            Some(grouping) => (store.scan_groups(&spec, grouping, at, take)?, 0),
            None => store.scan_from(&spec, offset, at, take)?,
        };
        assert!(!page.covered.is_empty() && spec.span.before(&page.covered, spec.reverse).is_empty(), "{page:?}");
        assert_eq!(page.count, (rows.len() - rows_before) as u64, "a page does not count the rows that it skips");
        assert!(page.count > 0 || page.bytes == 0, "{page:?}");
        offset -= skipped;
        spec.span = spec.span.after(&page.covered, spec.reverse);
    }
    Ok((rows, offset))
}

proptest! {
    #[test]
    fn offsets_and_groups_select_the_rows_of_their_time_or_say_that_it_is_forgotten(
        (layout, _) in any_partition(),
        keys in prop::collection::vec(any_key(), 0..40),
        ops in prop::collection::vec(any_op(), 1..20),
        (hold_at, span, tokens) in (0..50_usize, prop_oneof![Just(Span::all()), any_span()], any_tokens()),
        (rows_max, reverse, delimiter) in (1..6_u64, any::<bool>(), prop::sample::select(vec![0, b'a', 0xFF])),
    ) {
        let mut log = Log::new(layout, Span::all());
        let spec = ScanSpec { rows_max, reverse, tokens, ..everything(span) };
        let has_token = |key: &Bytes| layout == Layout::Ordered || tokens.is_none_or(|asked| asked.contains(token(key)));
        let ops = keys.into_iter().map(|key| Op::Single(put(key, "1"))).chain(ops).collect();
        let states = states(&mut log, ops, hold_at);
        for (index, (at, rows)) in states.iter().enumerate() {
            let at = (index + 1 < states.len()).then_some(*at);
            let check = |offset, grouping, want| match select(&log.store, &spec, at, offset, grouping) {
                Ok(got) => assert_eq!(got, want, "offset {offset} in state {index}"),
                Err(none) => assert!(none == NoRows::Forgotten && at.is_some() && index < hold_at),
            };
            let mut want: Vec<_> = rows.iter().map(|(key, row)| (key.clone(), row.version)).collect();
            want.retain(|(key, _)| spec.span.contains(key) && has_token(key));
            if reverse {
                want.reverse();
            }
            for offset in (1..want.len() + 2).chain([usize::MAX]) {
                let skipped = offset.min(want.len());
                check(offset as u64, None, (want[skipped..].to_vec(), (offset - skipped) as u64));
            }
            want.dedup_by_key(|(key, _)| key.split_inclusive(|byte| *byte == delimiter).next().map(<[u8]>::to_vec));
            let grouping = Grouping::new(b"", &vec![delimiter].into());
            check(0, grouping.as_ref(), (want, 0));
        }
    }
}

#[test]
fn a_page_looks_at_no_skipped_rows_and_at_few_keys_that_were_deleted_before_its_time() {
    let mut log = Log::all();
    let key = |n: usize| format!("{}/{:02}", n / 100, n % 100);
    log.command((0..1_000).map(|n| Write { session: None, op: Op::Single(put(key(n), "v")) }).collect());
    log.op(Op::Hold { id: 1, hold: Hold { window_ms: 60_000 } }).unwrap();
    log.command((0..200).chain(800..1_000).map(|n| Write { session: None, op: Op::Single(delete(key(n))) }).collect());
    let then = log.store.last_version();
    for change in [delete("2/00"), put("4/new", "v"), delete("7/99")] {
        log.single(change);
    }
    let grouping = Grouping::new(b"", &"/".into()).unwrap();
    for (at, reverse) in [(None, false), (None, true), (Some(then), false), (Some(then), true)] {
        let spec = ScanSpec { rows_max: 5, reverse, ..everything(Span::all()) };
        let [near, far] = [0, 500].map(|offset| log.store.scan_from(&spec, offset, at, |_| {}).unwrap().0);
        for page in [near, far, log.store.scan_groups(&spec, &grouping, at, |_| {}).unwrap()] {
            assert!(page.count == 5 && page.examined <= 10, "{page:?}");
        }
    }
}

#[test]
fn an_offset_at_a_time_ignores_later_insertions_and_deletions() {
    let mut log = Log::all();
    log.op(Op::Hold { id: 1, hold: Hold { window_ms: 60_000 } }).unwrap();
    for number in 0..1_000 {
        log.single(put(format!("{number:03}"), "1"));
    }
    let then = log.store.last_version();

    // So few changes, compared with the offset, that the rows are skipped without reading them.
    log.single(delete("100"));
    log.single(put("900+", "1"));
    for (reverse, first) in [(false, "600"), (true, "399")] {
        let spec = ScanSpec { reverse, ..everything(Span::all()) };
        let (rows, _) = select(&log.store, &spec, Some(then), 600, None).unwrap();
        assert_eq!((rows.len(), &rows[0].0), (400, &Bytes::from(first)));
    }
}

#[test]
fn an_offset_that_skips_a_whole_range_announces_no_more_rows() {
    let mut log = Log::all();
    log.single(put("a", "1"));
    log.single(put("b", "1"));

    let spec = ScanSpec { reverse: true, ..everything(span("a", None)) };
    let (page, skipped) = log.store.scan_from(&spec, 2, None, |_| {}).unwrap();
    assert_eq!((skipped, page.count, page.more), (2, 0, false));
}
