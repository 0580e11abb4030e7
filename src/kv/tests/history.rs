//! What changed lately, compared with the rows before and after each write.

use super::*;
use meridian_base::key::{NodeId, PartitionId, Replica, ReplicaId, Tokens, Version, position, token};

const HOLD: u64 = 7;
const TERM: u64 = 3;

/// A change with copies of its rows, without their lifetimes: a change of these alone is no event.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Seen {
    version: Version,
    key: Bytes,
    row: Option<Row>,
    before: Option<Row>,
}

fn hold(window_ms: u64) -> Op {
    Op::Hold { id: HOLD, hold: Hold { window_ms } }
}

/// A log whose store remembers changes.
fn held(layout: Layout, span: Span) -> Log {
    let mut log = Log::new(layout, span);
    assert_eq!(log.op(hold(60_000)), Ok(Effect::Done));
    log
}

fn spec(span: Span, after: Position, count_max: usize) -> ChangesSpec {
    ChangesSpec { span, tokens: None, after, count_max, bytes_max: u64::MAX }
}

fn without_expiry(row: &Row) -> Row {
    Row { expiry: Expiry::NEVER, ..row.clone() }
}

fn page(store: &Store, spec: &ChangesSpec) -> Result<(Vec<Seen>, Changes), NoChanges> {
    let mut seen = Vec::new();
    let copy = |row: Option<RowRef<'_>>| row.as_ref().map(|row| without_expiry(&row.to_row()));
    let page = store.changes(spec, |change| {
        let (version, key) = (change.version, Bytes::copy_from_slice(change.key));
        seen.push(Seen { version, key, row: copy(change.row), before: copy(change.before) });
    })?;
    assert_eq!(page.count, seen.len());
    Ok((seen, page))
}

/// Every change after a position, read page by page.
fn changes(store: &Store, span: &Span, mut after: Position, count_max: usize) -> Result<Vec<Seen>, NoChanges> {
    let mut all = Vec::new();
    loop {
        let (seen, page) = page(store, &spec(span.clone(), after, count_max))?;
        all.extend(seen);
        after = page.position;
        if !page.more {
            assert_eq!(after, Position::after(store.last_version()));
            return Ok(all);
        }
    }
}

/// What a write has changed: the difference between all rows before and after it.
fn difference(before: &[(Bytes, Row)], after: &[(Bytes, Row)], version: Version) -> Vec<Seen> {
    let find = |rows: &[(Bytes, Row)], key: &Bytes| {
        rows.iter().find(|(other, _)| other == key).map(|(_, row)| without_expiry(row))
    };
    let mut keys: Vec<&Bytes> = before.iter().chain(after).map(|(key, _)| key).collect();
    keys.sort_unstable();
    keys.dedup();
    let all = keys.into_iter().map(|key| Seen {
        version,
        key: key.clone(),
        row: find(after, key),
        before: find(before, key),
    });
    all.filter(|seen| seen.row != seen.before).collect()
}

/// Applies these writes one by one, and returns all that they have changed.
fn write_all(log: &mut Log, writes: Vec<Write>) -> Vec<Seen> {
    let mut expected = Vec::new();
    for write in writes {
        log.now_ms += 1;
        // The first entry only removes the rows whose time has come.
        for writes in [vec![], vec![write]] {
            let before = rows(&log.store);
            log.command(writes);
            expected.extend(difference(&before, &rows(&log.store), log.store.last_version()));
        }
    }
    expected
}

pub(super) fn reshape(store: &mut Store, change: Change) -> Option<Store> {
    let (index, epoch) = (store.applied() + 1, store.epoch());
    store.reshape(index, TERM, &Reshape { epoch, term: TERM, change }).map(|child| child.store)
}

pub(super) fn split(store: &mut Store, at: Bytes) -> Option<Store> {
    let member = Replica { id: ReplicaId(1), node: NodeId(1) };
    let split = Split { at, child: PartitionId(9), members: vec![member], leader: ReplicaId(1), map_version: 7 };
    reshape(store, Change::Split(Box::new(split)))
}

/// The store as it is after a restart from a snapshot.
fn restarted(store: &mut Store) -> Store {
    store.freeze_with_history();
    restore(&chunks(store, 100)).unwrap()
}

fn a_write() -> impl Strategy<Value = Write> {
    let range = any_span().prop_map(|span| Item::delete_range(RowRange { span, tokens: None }));
    let with_ranges = prop::collection::vec(prop_oneof![any_item(), range], 1..5)
        .prop_map(|items| Op::Transaction(Box::new(Transaction { fingerprint: 7, checks: Checks::default(), items })));
    prop_oneof![6 => any_op(), 1 => with_ranges].prop_map(|op| Write { session: None, op })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn every_change_comes_once_in_order_with_its_rows(
        (layout, owned) in any_partition(),
        before in prop::collection::vec(a_write(), 0..10),
        writes in prop::collection::vec(a_write(), 0..40),
        watched in any_span(),
        from in any::<prop::sample::Index>(),
        count_max in 1..5usize,
    ) {
        let mut log = Log::new(layout, owned.clone());
        before.into_iter().for_each(|write| drop(log.command(vec![write])));
        log.op(hold(60_000)).unwrap();
        let start = Position::after(log.store.last_version());
        let expected = write_all(&mut log, writes);
        let all = if layout == Layout::Ordered { owned.clone() } else { Span::all() };
        prop_assert_eq!(changes(&log.store, &all, start.clone(), count_max).unwrap(), expected.clone());
        // From any change on, and only some keys.
        let watched = if layout == Layout::Ordered { watched.intersect(&owned) } else { watched };
        let (skipped, after) = match expected.len() {
            0 => (0, start),
            count => {
                let seen = &expected[from.index(count)];
                let skipped = expected.iter().position(|other| other == seen).unwrap() + 1;
                (skipped, Position { version: seen.version, key: Some(seen.key.clone()) })
            }
        };
        let wanted: Vec<Seen> =
            expected.into_iter().skip(skipped).filter(|seen| watched.contains(&seen.key)).collect();
        prop_assert_eq!(changes(&log.store, &watched, after, count_max).unwrap(), wanted);
    }

    #[test]
    fn changes_survive_a_split_and_a_merge(
        layout in prop::sample::select(vec![Layout::Ordered, Layout::Hashed]),
        writes in prop::collection::vec(a_write(), 0..30),
        later in prop::collection::vec(a_write(), 0..10),
        is_latest in any::<bool>(),
        at in any_key().prop_filter("a partition does not begin with the empty key", |key| !key.is_empty()),
    ) {
        let mut left = held(layout, Span::all());
        let start = Position::after(left.store.last_version());
        let mut expected = write_all(&mut left, writes);
        let at = position(layout, &at);
        let mut right = Log { store: split(&mut left.store, at.clone()).unwrap(), index: 1, now_ms: left.now_ms };
        left.index = left.store.applied();
        if is_latest {
            left.store = restarted(&mut left.store);
            right.store = restarted(&mut right.store);
        }
        let is_right = |seen: &&Seen| position(layout, &seen.key) >= at;
        let halves = [Span { start: Bytes::new(), end: Some(at.clone()) }, Span { start: at.clone(), end: None }];
        let [left_keys, right_keys] = if layout == Layout::Ordered { halves } else { [Span::all(), Span::all()] };
        let all_right: Vec<Seen> = expected.iter().filter(is_right).cloned().collect();
        let all_left: Vec<Seen> = expected.iter().filter(|seen| !is_right(seen)).cloned().collect();
        prop_assert_eq!(changes(&left.store, &left_keys, start.clone(), 9).unwrap(), all_left);
        prop_assert_eq!(changes(&right.store, &right_keys, start.clone(), 9).unwrap(), all_right);
        expected.extend(write_all(&mut right, later));
        reshape(&mut right.store, Change::Seal { map_version: 8 });
        let state = if is_latest { right.store.export_with_history(u64::MAX) } else { right.store.export() };
        reshape(&mut left.store, Change::Absorb { state });
        expected.sort_by_key(|seen| (seen.version, seen.key.clone()));
        prop_assert_eq!(changes(&left.store, &Span::all(), start, 9).unwrap(), expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_snapshot_has_the_changes_before_it_whatever_is_applied_meanwhile(
        layout in prop::sample::select(vec![Layout::Ordered, Layout::Hashed]),
        before in prop::collection::vec(a_write(), 0..30),
        meanwhile in prop::collection::vec(a_write(), 0..30),
        kept_bytes in prop::option::of(0..2_000_u64),
        bytes_max in 1..200_usize,
    ) {
        let mut log = held(layout, Span::all());
        let start = Position::after(log.store.last_version());
        let expected = write_all(&mut log, before);
        log.store.freeze_with_history();
        let mut taken = Vec::new();
        for write in meanwhile {
            write_all(&mut log, vec![write]);
            taken.extend(log.store.freeze_next(bytes_max));
            // The oldest changes can be forgotten before they are written.
            kept_bytes.into_iter().for_each(|bytes| log.store.shrink_history(bytes));
        }
        taken.extend(chunks(&mut log.store, bytes_max));
        let restored = restore(&taken).unwrap();
        match changes(&restored, &Span::all(), start, 9) {
            Ok(seen) => prop_assert_eq!(seen, expected),
            Err(NoChanges::Forgotten { horizon }) => {
                prop_assert!(kept_bytes.is_some());
                let later: Vec<Seen> = expected.into_iter().filter(|seen| seen.version > horizon).collect();
                prop_assert_eq!(changes(&restored, &Span::all(), Position::after(horizon), 9).unwrap(), later);
            }
            Err(other) => prop_assert!(false, "{other:?}"),
        }
    }
}

/// The rows from `m` on are quiet, and those below are busy and were watched later.
#[test]
fn quiet_rows_keep_their_position_while_partitions_are_merged_and_split() {
    let mut left = Log::new(Layout::Ordered, span("", Some("m")));
    let mut right = Log::new(Layout::Ordered, span("m", None));
    right.op(hold(60_000)).unwrap();
    let seen = Position::after(right.store.last_version());
    left.now_ms += 5_000;
    left.single(put("b", "1"));
    left.op(hold(60_000)).unwrap();
    let quiet = span("m", None);
    reshape(&mut right.store, Change::Seal { map_version: 8 });
    reshape(&mut left.store, Change::Absorb { state: right.store.export_with_history(u64::MAX) });
    assert_eq!(changes(&left.store, &quiet, seen.clone(), 9), Ok(Vec::new()));
    // The new partition has some of the busy rows, too.
    let mut both = split(&mut left.store, "a".into()).unwrap();
    assert_eq!(changes(&both, &quiet, seen.clone(), 9), Ok(Vec::new()));
    let mut both = restarted(&mut both);
    reshape(&mut both, Change::Seal { map_version: 9 });
    reshape(&mut left.store, Change::Absorb { state: both.export_with_history(u64::MAX) });
    assert_eq!(changes(&left.store, &quiet, seen.clone(), 9), Ok(Vec::new()));
    assert!(changes(&left.store, &span("b", None), seen, 9).is_err(), "these changes are not known");
}

#[test]
fn a_position_that_is_too_old_is_refused_and_the_error_names_the_oldest_that_is_not() {
    let mut log = held(Layout::Ordered, Span::all());
    let begin = log.store.last_version();
    let versions: Vec<Version> = ["a", "b", "c"]
        .into_iter()
        .map(|key| {
            log.now_ms += 40_000;
            log.single(put(key, "1")).version
        })
        .collect();
    let read = |log: &Log, after| changes(&log.store, &Span::all(), after, 9).map(|seen| seen.len());
    // The hold has a window of a minute, so `a` is forgotten.
    assert_eq!(read(&log, Position::after(begin)), Err(NoChanges::Forgotten { horizon: versions[0] }));
    assert_eq!(
        read(&log, Position { version: versions[0], key: Some("A".into()) }),
        Err(NoChanges::Forgotten { horizon: versions[0] })
    );
    assert_eq!(read(&log, Position::after(versions[0])), Ok(2));
    log.store.shrink_history(0);
    assert_eq!((log.store.history_bytes(), read(&log, Position::after(versions[2]))), (0, Ok(0)));
    assert_eq!(read(&log, Position::after(versions[1])), Err(NoChanges::Forgotten { horizon: versions[2] }));
}

#[test]
fn nothing_is_remembered_without_a_hold() {
    let mut log = Log::all();
    log.single(put("a", "1"));
    let after = Position::after(log.store.last_version());
    let read = |log: &Log| changes(&log.store, &Span::all(), after.clone(), 9).map(|seen| seen.len());
    assert_eq!((read(&log), log.store.hold(HOLD).is_some()), (Err(NoChanges::NotHeld), false));
    log.op(hold(60_000)).unwrap();
    log.single(put("a", "2"));
    assert_eq!((read(&log), log.store.hold(HOLD).is_some()), (Ok(1), true));
    log.op(Op::Hold { id: 8, hold: Hold { window_ms: 1 } }).unwrap();
    log.op(Op::Release { id: HOLD }).unwrap();
    assert_eq!(read(&log), Ok(1), "there is another hold");
    log.op(Op::Release { id: 8 }).unwrap();
    assert_eq!(read(&log), Err(NoChanges::NotHeld));
}

#[test]
fn a_replica_that_starts_from_a_snapshot_serves_those_who_have_seen_every_change() {
    let mut log = held(Layout::Ordered, Span::all());
    let first = log.single(put("a", "1")).version;
    let last = log.single(put("a", "2")).version;
    log.now_ms += 5_000;
    log.command(Vec::new());
    log.store.freeze();
    let restored = restore(&chunks(&mut log.store, 1 << 20)).unwrap();
    assert_eq!(restored.digest(), log.store.digest());
    let read = |after| changes(&restored, &Span::all(), Position::after(after), 9);
    assert_eq!(read(first), Err(NoChanges::Forgotten { horizon: last }));
    assert_eq!(read(last), Ok(Vec::new()));
}

#[test]
fn a_merge_keeps_those_who_have_seen_every_change_of_their_side() {
    for right_is_held in [false, true] {
        let mut left = Log::new(Layout::Ordered, span("", Some("m")));
        let mut right = Log::new(Layout::Ordered, span("m", None));
        let watched = if right_is_held { &mut right } else { &mut left };
        watched.op(hold(60_000)).unwrap();
        watched.single(put(if right_is_held { "x" } else { "b" }, "1"));
        let seen = Position::after(watched.store.last_version());
        // The other side has a later time, and nobody watches it.
        let other = if right_is_held { &mut left } else { &mut right };
        other.now_ms += 5_000;
        other.single(put(if right_is_held { "b" } else { "x" }, "2"));
        let other_time = other.store.last_version();
        reshape(&mut right.store, Change::Seal { map_version: 8 });
        reshape(&mut left.store, Change::Absorb { state: right.store.export() });
        let (same, others) = if right_is_held { ("m", "") } else { ("", "m") };
        let side = |start: &'static str| span(start, if start.is_empty() { Some("m") } else { None });
        assert_eq!(changes(&left.store, &side(same), seen.clone(), 9), Ok(Vec::new()), "{right_is_held}");
        assert_eq!(changes(&left.store, &side(others), seen, 9), Err(NoChanges::Forgotten { horizon: other_time }));
    }
}

#[test]
fn a_deletion_of_a_range_from_before_the_upgrade_takes_a_version_if_somebody_watches() {
    for watched in [false, true] {
        let mut log = if watched { held(Layout::Ordered, Span::all()) } else { Log::all() };
        let last = log.single(put("a", "1")).version;
        log.op(Op::DeleteRange { span: Span::all(), tokens: None, versioned: false }).unwrap();
        assert_eq!(log.store.last_version() - last, u64::from(watched));
    }
}

#[test]
fn a_page_of_a_hashed_partition_has_only_the_requested_tokens() {
    let mut log = held(Layout::Hashed, Span::all());
    let start = Position::after(log.store.last_version());
    for key in ["a", "b", "c", "d"] {
        log.single(put(key, ""));
    }
    let middle = token(b"b");
    let tokens = Some(Tokens { first: 0, last: middle });
    let (seen, page) = page(&log.store, &ChangesSpec { tokens, ..spec(Span::all(), start, 9) }).unwrap();
    let keys: Vec<&[u8]> = seen.iter().map(|seen| seen.key.as_ref()).collect();
    let expected: Vec<&[u8]> = [&b"a"[..], b"b", b"c", b"d"].into_iter().filter(|key| token(key) <= middle).collect();
    assert_eq!((keys, page.covered_tokens), (expected, tokens));
}

#[test]
fn a_page_of_changes_ends_at_its_limit_of_bytes() {
    let mut log = held(Layout::Ordered, Span::all());
    let start = Position::after(log.store.last_version());
    for key in ["a", "b", "c"] {
        log.single(put(key, "123456789"));
    }

    for (bytes_max, count) in [(1, 1), (19, 1), (20, 2), (30, 3)] {
        let (_, page) = page(&log.store, &ChangesSpec { bytes_max, ..spec(Span::all(), start.clone(), 9) }).unwrap();
        assert_eq!((page.count, page.more), (count, count < 3), "{bytes_max} bytes");
    }
}

#[test]
fn the_bytes_of_a_history_include_the_replaced_rows() {
    let mut log = held(Layout::Ordered, Span::all());
    log.single(put("a", vec![0; 5_000]));
    log.single(delete("a"));
    assert!(log.store.history_bytes() > 5_000);
}

const NUMBERED_ROWS: usize = 60;

fn numbered(number: usize) -> Bytes {
    format!("{number:02}").into()
}

fn numbered_span(first: usize, count: usize) -> Span {
    Span::new(numbered(first), Some(numbered((first + count).min(99))))
}

fn clear(span: Span) -> Write {
    Write { session: None, op: Op::DeleteRange { span, tokens: None, versioned: true } }
}

fn fill(first: usize, count: usize) -> Vec<Write> {
    let numbers = first..NUMBERED_ROWS.min(first + count);
    numbers.map(|number| Write { session: None, op: Op::Single(put(numbered(number), "v")) }).collect()
}

/// What happens to a partition between deletions of many rows.
#[derive(Clone, Debug)]
enum Event {
    Fill(usize, usize),
    Clear(usize, usize),
    Shrink(u64),
    /// A split at this share of the positions, and then a merge with a history of this many bytes.
    Reshape(u8, u64),
    /// The history forgets by age.
    Wait,
    /// These rows are deleted while the snapshot is taken.
    Restart(usize, usize),
}

fn any_event() -> impl Strategy<Value = Event> {
    let rows = || (0..NUMBERED_ROWS, 1..NUMBERED_ROWS);
    prop_oneof![
        5 => rows().prop_map(|(first, count)| Event::Fill(first, count)),
        6 => rows().prop_map(|(first, count)| Event::Clear(first, count)),
        1 => (0..40_000_u64).prop_map(Event::Shrink),
        1 => (1..u8::MAX, prop_oneof![Just(u64::MAX), 0..20_000_u64]).prop_map(|(at, most)| Event::Reshape(at, most)),
        1 => Just(Event::Wait),
        1 => rows().prop_map(|(first, count)| Event::Restart(first, count)),
    ]
}

/// Checks that the changes of a span and its earlier rows are right, or refused. Returns whether the changes are known.
fn check_since(store: &Store, span: &Span, (at, rows): &(Version, Vec<(Bytes, Row)>), all: &[Seen]) -> bool {
    let is_here = |key: &Bytes| span.contains(key) && store.span().contains(&position(store.layout(), key));
    let want: Vec<_> =
        rows.iter().filter(|(key, _)| is_here(key)).map(|(key, row)| (key.clone(), row.version)).collect();
    for reverse in [false, true] {
        let spec = ScanSpec { reverse, ..everything(span.clone()) };
        let mut got = Vec::new();
        let take = |row: ScannedRow<'_>| got.push((Bytes::copy_from_slice(row.parts().0), row.parts().1.version));
        if store.scan_exactly(&spec, Some(*at), take).is_ok() {
            assert!(if reverse { got.iter().rev().eq(&want) } else { got == want }, "at {at}: {got:?} {want:?}");
        }
    }
    let counted = store.scan_exactly(&ScanSpec { count_only: true, ..everything(span.clone()) }, Some(*at), |_| {});
    assert!(counted.ok().is_none_or(|page| page.count == want.len() as u64));

    let Ok(got) = changes(store, span, Position::after(*at), 7) else { return false };
    assert!(got.iter().eq(all.iter().filter(|seen| seen.version > *at && is_here(&seen.key))), "after {at}: {got:?}");
    true
}

proptest! {
    #[test]
    fn deletions_of_many_rows_are_read_as_single_changes_or_refused(
        (layout, _) in any_partition(),
        events in prop::collection::vec(any_event(), 1..14),
        (first, count, is_scanned, reverse) in (0..NUMBERED_ROWS, 1..NUMBERED_ROWS, any::<bool>(), any::<bool>()),
    ) {
        let mut log = held(layout, Span::all());
        write_all(&mut log, fill(0, NUMBERED_ROWS));
        let mut states = vec![(log.store.last_version(), rows(&log.store))];
        if is_scanned {
            let hold = RangeHold { owner: 1, at: states[0].0, keys: Span::all(), reverse, until: Version::MAX };
            log.op(Op::HoldRange(Box::new(hold))).unwrap();
        }

        let mut all = Vec::new();
        let mut is_shortened = false;
        let mut is_aged = false;
        for event in events {
            match event {
                Event::Fill(first, count) => all.extend(write_all(&mut log, fill(first, count))),
                Event::Clear(first, count) => all.extend(write_all(&mut log, vec![clear(numbered_span(first, count))])),
                Event::Shrink(bytes_max) => {
                    is_shortened = true;
                    log.store.shrink_history(bytes_max);
                }
                Event::Wait => {
                    is_aged = true;
                    log.now_ms += 100_000;
                    log.command(Vec::new());
                }
                Event::Reshape(share, bytes_max) => {
                    let at = match layout {
                        Layout::Ordered => numbered(usize::from(share) * NUMBERED_ROWS / 256),
                        Layout::Hashed => position_of_token(u64::from(share) << 56),
                    };
                    let mut right = split(&mut log.store, at).unwrap();
                    for half in [&log.store, &right] {
                        let own = if layout == Layout::Ordered { half.span().clone() } else { Span::all() };
                        prop_assert!(check_since(half, &own, &states[0], &all) || is_shortened || is_aged);
                    }

                    is_shortened |= bytes_max != u64::MAX;
                    reshape(&mut right, Change::Seal { map_version: 8 });
                    reshape(&mut log.store, Change::Absorb { state: right.export_with_history(bytes_max) });
                    log.index = log.store.applied();
                }
                Event::Restart(first, count) => {
                    let now_ms = log.now_ms;
                    log.store.freeze_with_history();
                    let mut frames = Vec::from_iter((0..count / 4).filter_map(|_| log.store.freeze_next(100)));
                    all.extend(write_all(&mut log, vec![clear(numbered_span(first, count))]));
                    frames.extend(chunks(&mut log.store, 100));

                    let mut replay = Log { now_ms, ..past::resumed(restore(&frames).unwrap()) };
                    write_all(&mut replay, vec![clear(numbered_span(first, count))]);
                    prop_assert_eq!(replay.store.digest(), log.store.digest());
                    log = replay;
                }
            }
            drop(log.store.take_garbage());
            states.push((log.store.last_version(), rows(&log.store)));
        }

        for (state, span) in states.iter().flat_map(|state| [(state, Span::all()), (state, numbered_span(first, count))]) {
            prop_assert!(check_since(&log.store, &span, state, &all) || is_shortened || is_aged);
        }
        let (_, _, is_exact) = past::read(&log.store, (states[0].0, 0), 5, reverse);
        prop_assert!(is_exact || is_shortened || is_aged && !is_scanned);
    }
}

#[test]
fn a_deletion_that_does_not_fit_is_lost_only_for_its_own_keys() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        let mut log = Log::new(layout, Span::all());
        write_all(&mut log, fill(0, NUMBERED_ROWS));
        log.op(hold(60_000)).unwrap();
        let before = Position::after(log.store.last_version());
        let others = write_all(&mut log, fill(58, 2));
        write_all(&mut log, vec![clear(numbered_span(0, 50))]);
        assert_eq!(log.store.changed_after(before.version).count(), 2, "no row is copied");
        assert_eq!(changes(&log.store, &numbered_span(0, 50), before.clone(), 7).unwrap().len(), 50);

        log.store.shrink_history(HISTORY_BYTES_MIN);
        assert_eq!(changes(&log.store, &numbered_span(50, 10), before.clone(), 7), Ok(others.clone()));
        let horizon = log.store.last_version();
        assert_eq!(
            changes(&log.store, &numbered_span(49, 10), before.clone(), 7),
            Err(NoChanges::Forgotten { horizon })
        );
        assert_eq!(log.store.cleared_after(before.version).count(), 1, "its watchers are still woken");

        let after_restart = changes(&restarted(&mut log.store), &numbered_span(50, 10), before, 7);
        assert_eq!(after_restart.ok(), (layout == Layout::Ordered).then_some(others));
    }
}
