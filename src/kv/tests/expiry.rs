//! Rows that end by themselves.

use super::*;

/// The rows that an entry removes if it states no quota.
const ENDED_ROWS_MAX: usize = 4_096;

fn put_for(key: impl Into<Bytes>, ms: u64, lease: u64) -> Item {
    item(key, Action::PutFor { value: "v".into(), lifetime: Lifetime { ms, lease } })
}

fn touch(key: &'static str, ms: u64) -> Item {
    item(key, Action::Touch { lifetime: Lifetime { ms, lease: 0 } })
}

fn keys(log: &Log) -> Vec<Bytes> {
    rows(&log.store).into_iter().map(|(key, _)| key).collect()
}

#[test]
fn a_row_ends_with_the_first_entry_that_is_not_before_its_end() {
    let mut log = Log::all();
    log.single(put("stays", "v"));
    log.single(put_for("ends", 10, 0));
    assert_eq!(log.store.next_end_ms(), Some(START_MS + 10));
    log.now_ms += 9;
    log.command(Vec::new());
    assert_eq!(keys(&log), ["ends", "stays"]);
    log.now_ms += 1;
    // The row is removed before the writes of the entry.
    let written = log.single(put("ends", "again").when(Condition::Absent));
    assert!(written.applied);
    assert!(written.version > version_at(log.now_ms), "the removal has a version of its own");
    log.now_ms += 100;
    log.command(Vec::new());
    assert_eq!((keys(&log), log.store.next_end_ms()), (vec!["ends".into(), "stays".into()], None));
}

#[test]
fn a_later_write_decides_how_long_the_row_stays() {
    let mut log = Log::all();
    for key in ["put", "count", "touched", "cas"] {
        log.single(item(key, Action::PutFor { value: "1".into(), lifetime: Lifetime { ms: 10, lease: 0 } }));
    }
    let before = log.store.get(&"touched".into()).unwrap().unwrap();
    log.single(put("put", "2"));
    log.single(put("cas", "2").when(Condition::Value("1".into())));
    log.single(increment("count", 1));
    let touched = log.single(touch("touched", 20));
    assert_eq!((touched.applied, touched.version), (true, before.version), "a touch changes neither value nor version");
    assert!(!log.single(touch("missing", 20)).applied);
    log.now_ms += 10;
    log.command(Vec::new());
    assert_eq!(keys(&log), ["cas", "put", "touched"], "an increment keeps the end of a row, a put does not");
    log.now_ms += 10;
    log.command(Vec::new());
    assert_eq!(keys(&log), ["cas", "put"]);
}

#[test]
fn only_the_first_increment_starts_the_time_of_a_counter() {
    let count =
        |key: &'static str| item(key, Action::IncrementFor { delta: 1, lifetime: Lifetime { ms: 10, lease: 0 } });
    let mut log = Log::all();
    log.single(put("old", "7"));
    assert_eq!(log.single(count("new")).number, Some(1));
    log.now_ms += 9;
    assert_eq!(log.single(count("new")).number, Some(2));
    assert_eq!(log.single(count("old")).number, Some(8));
    log.now_ms += 1;
    assert_eq!(log.single(count("new")).number, Some(1), "it has expired, and begins again");
    log.now_ms += 9;
    log.command(Vec::new());
    assert_eq!(keys(&log), ["new"]);
}

#[test]
fn an_increment_with_a_lifetime_has_these_bytes() {
    let mut bytes = Vec::new();
    item("k", Action::IncrementFor { delta: 2, lifetime: Lifetime { ms: 10, lease: 0 } }).encode(&mut bytes);
    assert_eq!(meridian_base::key::hex(&bytes), "030004016b02000000000000000a0000000000000000");
}

#[test]
fn one_entry_removes_a_limited_number_of_rows_in_key_order() {
    let mut log = Log::all();
    let more = 10;
    for n in 0..ENDED_ROWS_MAX + more {
        log.single(put_for(format!("{n:05}"), 1_000, 0));
    }
    log.now_ms += 1_000;
    log.command(Vec::new());
    let left = keys(&log);
    assert_eq!((left.len(), &left[0][..]), (more, format!("{ENDED_ROWS_MAX:05}").as_bytes()));
    assert_eq!(log.store.next_end_ms(), Some(log.now_ms));
    log.command(Vec::new());
    assert_eq!((log.store.rows(), log.store.next_end_ms()), (0, None));
}

#[test]
fn a_row_with_a_lease_ends_only_when_its_leader_says_so() {
    let mut log = Log::all();
    log.single(put_for("a", 10, 7));
    log.single(put_for("b", 5, 8));
    log.now_ms += 100;
    log.command(Vec::new());
    let leased: Vec<_> = log.store.leased().map(|(key, expiry)| (key.to_vec(), expiry)).collect();
    let (a, b) = (Expiry { at_ms: START_MS + 10, lease: 7 }, Expiry { at_ms: START_MS + 5, lease: 8 });
    assert_eq!(leased, [(b"b".to_vec(), b), (b"a".to_vec(), a)]);
    assert_eq!(log.store.of_lease(7).collect::<Vec<_>>(), [(&b"a"[..], a)]);
    // The lease of `a` was renewed before the leader's entry came.
    log.single(item("a", Action::Touch { lifetime: Lifetime { ms: 50, lease: 7 } }).when(Condition::Ends(a)));
    assert!(!log.single(delete("a").when(Condition::Ends(a))).applied);
    assert!(log.single(delete("b").when(Condition::Ends(b))).applied);
    assert_eq!((keys(&log), log.store.leased().count()), (vec!["a".into()], 1));
    assert_eq!((log.store.of_lease(7).count(), log.store.of_lease(8).count()), (1, 0));
}

#[test]
fn a_sealed_partition_removes_nothing() {
    let mut log = Log::all();
    log.single(put_for("a", 10, 0));
    let reshape = |log: &mut Log, change| {
        log.index += 1;
        log.store.reshape(log.index, 1, &Reshape { epoch: log.store.epoch(), term: 1, change });
    };
    reshape(&mut log, Change::Seal { map_version: 5 });
    log.now_ms += 10;
    let (digest, now) = (log.store.table_digest(), log.store.next_end_ms());
    log.command(Vec::new());
    assert_eq!((log.store.table_digest(), now), (digest, None));
    reshape(&mut log, Change::Unseal { map_version: 6 });
    log.command(Vec::new());
    assert_eq!(log.store.rows(), 0);
}

#[test]
fn rows_keep_their_end_in_snapshots_splits_and_merges() {
    let mut log = Log::all();
    log.single(put("b", "v"));
    assert_eq!(format(&mut log), 2, "a state without new rows has the format of the first release");
    log.single(put_for("a", 10, 0));
    log.single(put_for("y", 20, 0));
    log.single(put_for("z", 30, 9).with_previous());
    log.write(Some(session(1, 1)), Op::Single(put_for("z", 30, 9).with_previous()));
    assert_eq!(format(&mut log), 3);
    log.store.freeze();
    let restored = restore(&chunks(&mut log.store, 1 << 20)).unwrap();
    assert_eq!((rows(&restored), restored.digest()), (rows(&log.store), log.store.digest()));
    assert_eq!(restored.next_row_end_ms(), Some(START_MS + 10));
    assert_eq!(restored.leased().count(), 1);

    let split = Split {
        at: "m".into(),
        child: meridian_base::key::PartitionId(2),
        members: Vec::new(),
        leader: meridian_base::key::ReplicaId(1),
        map_version: 1,
    };
    log.index += 1;
    let change = Change::Split(Box::new(split));
    let child = log.store.reshape(log.index, 1, &Reshape { epoch: 1, term: 1, change }).unwrap().store;
    assert_eq!((log.store.leased().count(), child.leased().count()), (0, 1));
    assert_eq!((log.store.of_lease(9).count(), child.of_lease(9).count()), (0, 1));
    assert_eq!(child.next_end_ms(), Some(START_MS + 20));
    log.index += 1;
    let change = Change::Absorb { state: child.export() };
    log.store.reshape(log.index, 1, &Reshape { epoch: log.store.epoch(), term: 1, change });
    assert_eq!(rows(&restored), rows(&log.store));
    log.now_ms += 20;
    log.command(Vec::new());
    assert_eq!(keys(&log), ["b", "z"]);
    log.single(delete("z"));
    assert_eq!(format(&mut log), 2, "no row ends any more");
}

/// The format of a snapshot of the state.
fn format(log: &mut Log) -> u8 {
    log.store.freeze();
    let header = log.store.freeze_next(1 << 20).unwrap();
    log.store.thaw();
    header[4 + 1 + "MERIDIAN-KV".len()]
}

/// Writes an empty entry whenever one is due, until none is needed. Returns their number.
fn write_due_entries(log: &mut Log) -> usize {
    let mut entries = 0;
    while let Some(due_ms) = log.store.next_end_ms() {
        log.now_ms = log.now_ms.max(due_ms);
        log.command(Vec::new());
        entries += 1;
        assert!(entries < 100, "an entry that is due removes something");
    }
    entries
}

#[test]
fn the_sessions_of_an_hour_end_with_twelve_entries() {
    let mut log = Log::all();
    for client in 1..=3_600 {
        let session = WriteId { opened: version_at(log.now_ms), ..session(client, 1) };
        log.write(Some(session), Op::Single(put("a", "v")));
        log.now_ms += 1_000;
    }
    assert_eq!(log.store.next_end_ms(), Some(START_MS + 65 * 60_000));
    assert_eq!(write_due_entries(&mut log), 12);
    assert_eq!((log.store.sessions(), log.store.session_bytes()), (0, 0));
}

#[test]
fn a_history_ends_with_one_entry_a_minute() {
    let mut log = Log::all();
    log.op(Op::Hold { id: 1, hold: Hold { window_ms: 300_000 } }).unwrap();
    assert_eq!(log.store.next_end_ms(), None, "a hold alone needs no entry");
    for _ in 0..300 {
        log.single(put("a", "v"));
        log.now_ms += 1_000;
    }
    assert_eq!(log.store.next_end_ms(), Some(START_MS + 360_000));
    assert!(write_due_entries(&mut log) <= 6);
    assert_eq!(log.store.history_bytes(), 0);
}
