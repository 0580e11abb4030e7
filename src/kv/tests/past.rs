//! Reads at a time and differences, compared with copies of all rows that were made at those times.

use super::*;
use meridian_base::{
    grouping::Grouping,
    key::{Version, token},
};
use std::collections::BTreeMap;

type Rows = BTreeMap<Bytes, Row>;

/// All pages at a time: their rows, the listed spans, and whether all had exactly that time.
pub(super) fn read(
    store: &Store,
    (at, since): (Version, Version),
    rows_max: u64,
    reverse: bool,
) -> (Rows, Vec<Span>, bool) {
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

/// A partition with these rows, whose history forgets each change at once, and in which a scan holds all rows. Returns their time.
fn held(layout: Layout, ops: Vec<Op>, reverse: bool) -> (Log, Version, Rows) {
    let mut log = Log::new(layout, Span::all());
    states(&mut log, ops, usize::MAX);
    log.op(Op::Hold { id: 1, hold: Hold { window_ms: 0 } }).unwrap();

    let at = log.store.last_version();
    let hold = RangeHold { owner: 7, at, keys: Span::all(), reverse, until: version_at(START_MS + 1_000) };
    log.op(Op::HoldRange(Box::new(hold))).unwrap();
    let rows = rows(&log.store).into_iter().collect();
    (log, at, rows)
}

pub(super) fn resumed(store: Store) -> Log {
    Log { index: store.applied(), store, now_ms: START_MS }
}

proptest! {
    #[test]
    fn held_rows_outlast_the_history_a_split_a_merge_and_a_snapshot(
        (layout, _) in any_partition(),
        phases in prop::array::uniform5(prop::collection::vec(any_op(), 0..15)),
        (middle, rows_max, reverse, key) in (1..u64::MAX, 1..6_u64, any::<bool>(), any_key()),
    ) {
        let [before, first, left_ops, right_ops, during] = phases;
        let (mut left, at, want) = held(layout, before, reverse);
        states(&mut left, first, usize::MAX);

        let middle = if layout == Layout::Ordered { "a".into() } else { position_of_token(middle) };
        let mut right = resumed(history::split(&mut left.store, middle).unwrap());
        let mut left = resumed(left.store);
        states(&mut left, left_ops, usize::MAX);
        states(&mut right, right_ops, usize::MAX);
        history::reshape(&mut right.store, Change::Seal { map_version: 8 });
        history::reshape(&mut left.store, Change::Absorb { state: right.store.export_with_history(u64::MAX) });

        // Writes go on during the snapshot, and the restored replica gets them from the log.
        let mut log = resumed(left.store);
        log.store.freeze_with_history();
        let mut frames = Vec::new();
        for op in during.clone() {
            frames.extend(log.store.freeze_next(30));
            states(&mut log, vec![op], usize::MAX);
        }
        frames.extend(chunks(&mut log.store, 30));
        let mut restored = resumed(restore(&frames).unwrap());
        states(&mut restored, during, usize::MAX);

        for store in [&log.store, &restored.store] {
            let (got, _, is_exact) = read(store, (at, 0), rows_max, reverse);
            prop_assert!(is_exact && without_ends(&got) == without_ends(&want), "{:?} {:?}", got, want);
            let row = store.get_within(&key, Some(at), u64::MAX).unwrap().unwrap();
            prop_assert_eq!(row.map(|row| row.version), want.get(&key).map(|row| row.version));

            let spec = ScanSpec { rows_max, ..everything(Span::all()) };
            let mut keys: Vec<_> = want.iter().map(|(key, row)| (key.clone(), row.version)).collect();
            prop_assert_eq!(&select(store, &spec, Some(at), 1, None).unwrap().0[..], keys.get(1..).unwrap_or_default());
            keys.dedup_by_key(|(key, _)| key.split_inclusive(|byte| *byte == b'a').next().map(<[u8]>::to_vec));
            prop_assert_eq!(select(store, &spec, Some(at), 0, Grouping::new(b"", &"a".into()).as_ref()).unwrap().0, keys);
        }
    }

    #[test]
    fn a_narrowed_hold_has_the_rows_of_its_time_or_says_that_it_does_not(
        (layout, _) in any_partition(),
        phases in prop::array::uniform3(prop::collection::vec(any_op(), 0..20)),
        (bytes_max, span, reverse) in (0..1_000_u64, any_span(), any::<bool>()),
    ) {
        let [before, first, second] = phases;
        let (mut log, at, want) = held(layout, before, reverse);
        states(&mut log, first, usize::MAX);
        log.store.shrink_history(bytes_max);
        prop_assert!(log.store.history_bytes() <= bytes_max);
        states(&mut log, second, usize::MAX);

        let in_span = want.iter().filter(|(key, _)| span.contains(key)).map(|(key, row)| (key.clone(), row.version));
        match select(&log.store, &everything(span.clone()), Some(at), 0, None) {
            Ok((got, _)) => prop_assert_eq!(got, in_span.collect::<Vec<_>>()),
            Err(none) => prop_assert_eq!(none, NoRows::Forgotten),
        }
    }
}

#[test]
fn a_hold_keeps_each_row_once_gives_up_the_first_rows_first_and_ends_unless_it_is_renewed() {
    let key = |number: usize| Bytes::from(format!("{number:02}"));
    let put_all = |value: &'static str| (0..100).map(|number| Op::Single(put(key(number), value))).collect();

    for reverse in [false, true] {
        let (mut log, at, _) = held(Layout::Ordered, put_all("old"), reverse);
        states(&mut log, put_all("new"), usize::MAX);
        let bytes = log.store.history_bytes();
        states(&mut log, put_all("newer"), usize::MAX);
        assert!(bytes > 0 && log.store.history_bytes() == bytes);

        log.store.shrink_history(bytes / 2);
        let has = |log: &Log, number| log.store.get_within(&key(number), Some(at), u64::MAX).is_ok();
        assert_eq!([0, 49, 50, 99].map(|number| has(&log, number) == reverse), [true, true, false, false]);

        let renewal = RangeHold { owner: 7, at, keys: Span::all(), reverse, until: version_at(START_MS + 5_000) };
        log.op(Op::HoldRange(Box::new(renewal))).unwrap();
        for (after_ms, is_held) in [(4_000, true), (6_000, false)] {
            log.now_ms = START_MS + after_ms;
            log.command(Vec::new());
            assert_eq!((has(&log, 0) || has(&log, 99), log.store.history_bytes() > 0), (is_held, is_held));
        }
    }
}
