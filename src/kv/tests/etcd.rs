//! The store of etcd's API: what depends on steps, limits and snapshots. `tests/embedded/etcd` compares its replies with etcd's.

#[path = "etcd_file.rs"]
mod etcd_file;

use super::*;
use crate::{EventBudget, EventFilter};
use etcd_file::EtcdFile;
use meridian_base::key::hex;
use meridian_etcd::{
    Action as Etcd, Candidacy, Fault, Reply as EtcdReply, Revoke,
    pb::{self, request_op::Request},
};

fn op_of(action: Etcd) -> Op {
    Op::Etcd(Box::new(action.into()))
}

fn put_of(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn all_keys(revision: i64, limit: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, limit, ..Default::default() }
}

fn txn_of(ops: impl IntoIterator<Item = Request>) -> Etcd {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    Etcd::Txn(pb::TxnRequest { success, ..Default::default() })
}

impl Log {
    fn etcd(&mut self, action: Etcd) -> Result<EtcdReply, Fault> {
        let Ok(Effect::Etcd(reply)) = self.op(op_of(action)) else { panic!("no reply of etcd's API") };
        *reply
    }

    /// Puts the key with this number, or deletes it and its successors.
    fn change(&mut self, (key, is_put): (u8, bool)) {
        let delete = pb::DeleteRangeRequest { key: vec![key].into(), range_end: vec![key + 3].into(), prev_kv: false };
        self.etcd(if is_put { Etcd::Put(put_of(vec![key], "v")) } else { Etcd::Delete(delete) }).unwrap();
    }

    fn revision(&self) -> i64 {
        self.store.etcd().unwrap().revision()
    }

    /// Reads a range, and calls `between` after each step.
    fn list(
        &mut self,
        range: &pb::RangeRequest,
        mut between: impl FnMut(&mut Self),
    ) -> Result<pb::RangeResponse, Fault> {
        let mut read = self.store.etcd().unwrap().range(range)?;
        while !read.step(self.store.etcd().unwrap())? {
            between(self);
        }
        let EtcdReply::Range(reply) = read.finish() else { panic!("no range") };
        Ok(reply)
    }

    /// Makes a snapshot file, and calls `between` before each step.
    fn export(&mut self, window_bytes: u64, mut between: impl FnMut(&mut Self)) -> Result<EtcdFile, Fault> {
        let mut export = self.store.etcd().unwrap().export(window_bytes, None);
        let mut file = Vec::new();
        loop {
            between(self);
            export.sort();
            let Some(piece) = export.step(self.store.etcd().unwrap())? else { continue };
            file.extend(piece.blob);
            if piece.remaining_bytes == 0 {
                return Ok(EtcdFile::read(&file));
            }
        }
    }
}

#[test]
fn an_export_fails_when_its_moment_is_forgotten() {
    let mut log = Log::all();
    log.change((1, true));
    let failed = log.export(1_000, |log| {
        log.change((1, true));
        log.store.shrink_history(0);
    });
    assert!(failed.unwrap_err().message.contains("history.bytes_max"));
}

proptest! {
    #[test]
    fn an_export_is_one_moment_whatever_is_written_and_compacted_meanwhile(
        changes in prop::collection::vec((1..40_u8, prop::bool::weighted(0.8)), 40..120),
        window_bytes in 0..2_000_u64,
        ends_with_deletion: bool,
    ) {
        let mut log = Log::all();
        let mut changes = changes.into_iter();
        changes.by_ref().take(30).for_each(|change| log.change(change));
        log.etcd(Etcd::Grant(pb::LeaseGrantRequest { ttl: 9, id: 7 })).unwrap();
        let leased = |key| Request::RequestPut(pb::PutRequest { lease: 7, ..put_of(key, vec![1; 70_000]) });
        log.etcd(txn_of(["x", "b", "y", "z"].map(leased))).unwrap();
        log.change((b'b', !ends_with_deletion));
        let keys = log.list(&all_keys(0, 0), |_| {}).unwrap().kvs;
        let expected = EtcdFile { revision: log.revision() + i64::from(ends_with_deletion), keys, leases: vec![7] };

        let exported = log.export(window_bytes, |log| {
            let _only_once = log.etcd(Etcd::Revoke(Revoke { id: 7, ends_ms: 0 }));
            changes.next().into_iter().for_each(|change| log.change(change));
            let _if_changed = log.etcd(Etcd::Compact(log.revision()));
        });
        prop_assert!(exported == Ok(expected));

        let kept = log.store.history_bytes();
        log.etcd(Etcd::Advance(0)).unwrap();
        prop_assert!(log.store.history_bytes() < kept, "the compaction takes effect afterwards");
    }

    #[test]
    fn a_list_shows_its_revision_whatever_is_written_between_its_steps(
        changes in prop::collection::vec((1..40_u8, prop::bool::weighted(0.8)), 40..120),
        limit in 0..12_i64,
        sort_order in 0..3,
    ) {
        let (mut log, mut changes) = (Log::all(), changes.into_iter());
        changes.by_ref().take(30).for_each(|change| log.change(change));
        let (revision, mut all) = (log.revision(), log.list(&all_keys(0, 0), |_| {}).unwrap().kvs);
        prop_assert_eq!(all.len() as u64, log.store.rows());
        changes.by_ref().take(10).for_each(|change| log.change(change));
        let range = pb::RangeRequest { sort_order, ..all_keys(revision, limit) };
        let listed = log.list(&range, |log| changes.next().into_iter().for_each(|change| log.change(change))).unwrap();
        prop_assert_eq!((listed.count, listed.more), (all.len() as i64, limit > 0 && all.len() as i64 > limit));
        if sort_order == 2 {
            all.reverse();
        }
        all.truncate(if limit > 0 { limit as usize } else { usize::MAX });
        prop_assert_eq!(listed.kvs, all);
    }
}

#[test]
fn changes_that_their_own_entry_compacts_are_still_reported() {
    let mut log = Log::all();
    log.change((1, true));
    let before = log.store.last_version();
    let actions = [Etcd::Put(put_of("a", "")), Etcd::Put(put_of("b", "")), Etcd::Compact(4)];
    log.command(actions.map(|action| Write { session: None, op: op_of(action) }).into());
    assert_eq!(log.store.etcd().unwrap().compacted(), 4);
    assert_eq!(log.store.changed_after(before).map(|(_, key)| key).collect::<Vec<_>>(), [b"a", b"b"]);
}

#[test]
fn a_compaction_frees_its_changes_entry_by_entry_and_keeps_the_events_of_its_revision() {
    let mut log = Log::all();
    (0..20).for_each(|_| log.change((1, true)));
    log.etcd(Etcd::Compact(21)).unwrap();
    let at_once = log.store.history_bytes();
    (0..4).for_each(|_| drop(log.command(Vec::new())));
    assert!(log.store.history_bytes() * 10 < at_once);
    let (view, mut budget) = (log.store.etcd().unwrap(), EventBudget { changes: 1, bytes: 1 });
    let filter = EventFilter { span: Span::all(), puts: true, deletions: true, with_previous: true };
    let (events, next) = view.events(&filter, view.first_watchable(), &mut budget);
    assert_eq!((events[0].prev_kv.as_ref().unwrap().mod_revision, next), (20, 22));
}

#[test]
fn replicas_that_remember_less_apply_the_same_writes() {
    let (mut whole, mut short) = (Log::all(), Log::all());
    for log in [&mut whole, &mut short] {
        (1..5).for_each(|key| log.change((key, true)));
    }
    short.store.shrink_history(0);
    assert_eq!(short.list(&all_keys(2, 0), |_| {}), Err(Fault::COMPACTED));
    assert_eq!(short.store.etcd().unwrap().first_watchable(), 6);
    let txn = txn_of([Request::RequestPut(put_of("a", "")), Request::RequestRange(all_keys(2, 0))]);
    let Etcd::Txn(request) = &txn else { unreachable!() };
    assert_eq!(short.store.etcd().unwrap().check_remembered(request), Err(Fault::COMPACTED));
    assert!(whole.etcd(txn.clone()).is_ok());
    assert_eq!(short.etcd(txn), Err(Fault::TIMED_OUT), "the outcome is unknown to the client");
    assert_eq!(whole.store.digest(), short.store.digest());
}

#[test]
fn the_replies_of_a_transaction_are_limited() {
    let mut log = Log::all();
    log.etcd(Etcd::Put(put_of("large", vec![0; 600 << 10]))).unwrap();
    let reads = |count| {
        txn_of(
            std::iter::repeat_n(Request::RequestRange(all_keys(0, 0)), count)
                .chain([Request::RequestPut(put_of("a", ""))]),
        )
    };
    assert!(log.etcd(reads(2)).unwrap_err().message.contains("was applied"));
    (0..600).for_each(|key| drop(log.etcd(Etcd::Put(put_of(key.to_string(), "")))));
    let before = log.revision();
    assert!(log.etcd(reads(127)).unwrap_err().message.contains("at most 65536 keys"));
    assert_eq!((before, log.revision()), (603, 603));
}

#[test]
fn the_keys_that_compares_cover_are_limited_also_in_nested_and_reading_transactions() {
    let mut log = Log::all();
    (0..1_024).for_each(|key| drop(log.etcd(Etcd::Put(put_of(key.to_string(), "")))));
    let around = |compares, op| pb::TxnRequest {
        compare: vec![pb::Compare { key: "\0".into(), range_end: "\0".into(), ..Default::default() }; compares],
        // The compares ask for version 0, which no key has.
        failure: vec![pb::RequestOp { request: Some(op) }],
        ..Default::default()
    };
    let nested = |inner, op| around(32, Request::RequestTxn(around(inner, op)));
    let (put, read) = (|| Request::RequestPut(put_of("0", "")), || Request::RequestRange(all_keys(0, 0)));
    assert!(log.etcd(Etcd::Txn(nested(33, put()))).unwrap_err().message.contains("at most 65536 keys"));
    assert_eq!(log.revision(), 1_025);
    assert!(log.etcd(Etcd::Txn(nested(32, put()))).is_ok() && log.revision() == 1_026);
    let view = log.store.etcd().unwrap();
    assert!(view.read(&nested(32, read())).is_ok() && view.read(&nested(33, read())).is_err());
}

#[test]
fn the_end_of_a_lease_does_nothing_if_it_was_renewed_meanwhile() {
    let mut log = Log::all();
    log.etcd(Etcd::Grant(pb::LeaseGrantRequest { ttl: 5, id: 7 })).unwrap();
    log.etcd(Etcd::Put(pb::PutRequest { lease: 7, ..put_of("a", "") })).unwrap();
    let end = |log: &Log| {
        Etcd::Revoke(Revoke { id: 7, ends_ms: log.store.etcd().unwrap().leases().next().unwrap().1.ends_ms })
    };
    let outdated = end(&log);
    log.etcd(Etcd::Renew(7)).unwrap();
    assert_eq!(log.etcd(outdated), Ok(EtcdReply::done(2)));
    assert_eq!((log.etcd(end(&log)), log.store.rows()), (Ok(EtcdReply::done(3)), 0));
}

#[test]
fn a_recovered_store_jumps_over_the_revisions_that_may_be_lost() {
    let mut log = Log::all();
    log.change((1, true));
    log.store.reset_bounds(100, Span::all(), 2);
    assert_eq!((log.revision(), log.store.split_point()), (1_000_000_002, None));
    assert_eq!(log.store.etcd().unwrap().first_watchable(), 1_000_000_002);
    assert_eq!(log.list(&all_keys(2, 0), |_| {}), Err(Fault::COMPACTED));
    assert_eq!(log.list(&all_keys(0, 0), |_| {}).unwrap().kvs[0].mod_revision, 2);
}

#[test]
fn a_store_that_goes_on_from_one_copy_twice_gives_out_no_revision_twice() {
    const YEAR_2030_MS: u64 = 1_893_456_000_000;
    let resumed = |is_lost: bool, now_ms, jump, reached| {
        let mut log = Log::all();
        if !is_lost {
            log.change((1, true));
        }
        log.store.reset_bounds(100, Span::all(), 2);
        log.store.resume_etcd(now_ms, jump, reached);
        assert_eq!(log.store.etcd().unwrap().first_watchable(), log.revision());
        log.revision()
    };
    for is_lost in [false, true] {
        assert_eq!(resumed(is_lost, YEAR_2030_MS + 1, None, 0) - resumed(is_lost, YEAR_2030_MS, None, 0), 50);
        assert!(resumed(is_lost, YEAR_2030_MS, None, 1 << 52) > 1 << 52);
    }
    assert_eq!(resumed(false, YEAR_2030_MS, Some(1_000), 1 << 52), 1_002);

    let after = |newest, later_ms| etcd_revision_after_copy(newest, YEAR_2030_MS, YEAR_2030_MS + later_ms);
    assert_eq!([after(7, 0), after(7, 2)], [6_311_520_000_000, 6_311_520_000_100]);
    assert!(after(7, 58 * 366 * 86_400_000) < ETCD_REVISION_ROUNDED);
    assert_eq!(after(200_000_000_000_000, 0), 315_619_200_000_000, "release 0.6 has restored this store before");
    // A copy of a store that was just restored is ahead of the clock after its jump.
    assert_eq!([0, 2].map(|ms| after(315_619_200_000_000, ms)), [315_620_200_000_000, 315_620_200_002_000]);
    assert_eq!(after(7, u64::MAX / 2), ETCD_REVISION_MAX - 1);
}

#[test]
fn a_watch_can_begin_at_a_jump_but_not_at_restored_rows() {
    let mut log = Log::all();
    log.change((1, true));
    log.op(Op::Close { until: log.store.last_version() + 1 }).unwrap();
    log.etcd(Etcd::Advance(1 << 40)).unwrap();
    log.change((2, true));
    let filter = EventFilter { span: Span::all(), puts: true, deletions: true, with_previous: false };
    let (view, mut budget) = (log.store.etcd().unwrap(), EventBudget { changes: 9, bytes: 999 });
    let (events, _) = view.events(&filter, 1 << 40, &mut budget);
    assert_eq!((view.first_watchable(), events.len()), (1 << 40, 1));
    assert_eq!(events[0].kv.as_ref().unwrap().mod_revision, (1 << 40) + 1);
    // More changes than one entry forgets, so the history has the restored row at first.
    (0..12).for_each(|_| log.change((2, true)));
    let action = Action::Put { value: Bytes::from_static(b"\xfe\x02\x00\x01v") };
    log.op(Op::Single(Item { key: "restored".into(), condition: Condition::Absent, action, return_previous: false }))
        .unwrap();
    for _ in 0..4 {
        assert_eq!(log.store.etcd().unwrap().first_watchable(), log.revision() + 1);
        log.command(Vec::new());
    }
}

fn candidacy(lease: i64, ticket: u32) -> Candidacy {
    Candidacy { name: "job".into(), lease, ticket, ..Default::default() }
}

impl Log {
    fn with_leases() -> Self {
        let mut log = Self::all();
        for id in [1, 2] {
            log.etcd(Etcd::Grant(pb::LeaseGrantRequest { ttl: 60, id })).unwrap();
        }
        log
    }

    /// Returns whether the call has won.
    fn enter(&mut self, lease: i64, ticket: u32) -> bool {
        let Ok(EtcdReply::Range(found)) = self.etcd(Etcd::Enter(candidacy(lease, ticket))) else { panic!("no range") };
        !found.more
    }

    /// Returns the number of keys afterwards.
    fn leave(&mut self, lease: i64, ticket: u32) -> u64 {
        self.etcd(Etcd::Leave(candidacy(lease, ticket))).unwrap();
        self.store.rows()
    }
}

#[test]
fn no_call_removes_a_key_with_which_another_may_have_won() {
    let mut log = Log::with_leases();
    assert!(log.enter(1, 10));
    let revision = log.revision();
    assert!(log.enter(1, 11));
    assert_eq!([log.leave(1, 11), log.leave(1, 10)], [1, 1]);
    assert_eq!(log.revision(), revision, "a repeated call changes nothing that clients see");
    assert!(!log.enter(2, 20) && !log.enter(2, 21));
    assert_eq!([log.leave(2, 20), log.leave(2, 21)], [2, 1], "the later call has taken the place over");
}

#[test]
fn a_ticket_outlasts_a_snapshot_and_a_key_that_is_gone_is_not_made_again() {
    let mut log = Log::with_leases();
    assert!(log.enter(1, 10) && log.enter(1, 10));
    log.store.freeze_with_history();
    let mut log = Log { store: restore(&chunks(&mut log.store, 1 << 20)).unwrap(), ..log };
    let waited = Candidacy { created: log.revision(), ..candidacy(1, 10) };
    assert_eq!(log.leave(1, 10), 0);
    assert!(matches!(log.etcd(Etcd::Enter(waited)), Ok(EtcdReply::Range(found)) if found.kvs.is_empty()));
    assert_eq!(log.etcd(Etcd::Enter(candidacy(3, 30))), Err(Fault::LEASE_NOT_FOUND));
    assert_eq!(log.store.rows(), 0);
}

#[test]
fn a_key_counts_as_guarded_only_if_no_call_without_a_ticket_can_have_created_it() {
    let is_guarded = |log: &mut Log, lease| {
        let Ok(EtcdReply::Range(found)) = log.etcd(Etcd::Enter(candidacy(lease, 10))) else { panic!("no range") };
        found.count == Candidacy::COUNT_IF_GUARDED
    };
    let mut log = Log::with_leases();
    log.etcd(Etcd::Put(pb::PutRequest { prev_kv: true, ..candidacy(1, 0).put() })).unwrap();
    assert!(!is_guarded(&mut log, 1));
    assert!(is_guarded(&mut log, 2) && is_guarded(&mut log, 2));

    log.store.freeze_with_history();
    let mut log = Log { store: restore(&chunks(&mut log.store, 1 << 20)).unwrap(), ..log };
    assert!(!is_guarded(&mut log, 1), "a snapshot does not say which call has created a key");
    assert_eq!(log.leave(2, 10), 1);
    assert!(is_guarded(&mut log, 2));
}

#[test]
fn the_calls_of_a_lock_keep_their_bytes() {
    let asked = Candidacy { value: Some("v".into()), created: 5, ..candidacy(1, 10) };
    let bytes = |action| hex(&prost::Message::encode_to_vec(&meridian_etcd::Command::from(action)));
    assert_eq!(bytes(Etcd::Enter(asked)), "5a0e0a036a6f621001180a2201762805");
    assert_eq!(bytes(Etcd::Leave(candidacy(1, 10))), "62090a036a6f621001180a");
    let mut log = Log::with_leases();
    log.enter(1, 10);
    assert_eq!(log.store.expiry_of(&"job/1".into()), Some(Expiry { at_ms: 253_402_300_798_990, lease: 1 }));
}

#[test]
fn long_writes_are_known_before_they_are_applied() {
    let mut log = Log::with_leases();
    for key in 0..100_u8 {
        log.etcd(Etcd::Put(pb::PutRequest { lease: 1, ..put_of(vec![1, key], "v") })).unwrap();
    }
    let estimate = |log: &Log, op, history_bytes_max| {
        let command = Command { stamp: 0, writes: vec![Write { session: None, op }] };
        log.store.rows_to_visit(&entry(&command), history_bytes_max, 1_000)
    };
    let delete = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
    let old_range = op_of(txn_of([Request::RequestRange(all_keys(log.revision(), 1))]));
    let put = op_of(Etcd::Put(put_of("k", "v")));
    for (op, rows) in [
        (op_of(Etcd::Delete(delete.clone())), 100),
        (op_of(txn_of([Request::RequestDeleteRange(delete.clone())])), 100),
        (op_of(Etcd::Revoke(Revoke { id: 1, ends_ms: 0 })), 100),
        (Op::DeleteRange { span: Span::all(), tokens: None, versioned: true }, 100),
        (put.clone(), 0),
    ] {
        assert_eq!(estimate(&log, op, u64::MAX), rows);
    }
    log.etcd(Etcd::Delete(delete)).unwrap();
    assert_eq!(estimate(&log, old_range, u64::MAX), 200, "the keys are gone, but their changes are read");
    assert_eq!(estimate(&log, put, 0), 200, "the history is shrunk after the entry");
}

#[test]
fn a_sorted_range_counts_the_keys_that_it_reads_and_the_bytes_that_it_keeps() {
    let mut log = Log::all();
    for key in 0..100_u8 {
        log.etcd(Etcd::Put(put_of(vec![1, key], vec![0; 1_000]))).unwrap();
    }
    let view = log.store.etcd().unwrap();
    let mut read = view.range(&pb::RangeRequest { sort_order: 2, ..all_keys(0, 1) }).unwrap();
    while !read.step(view).unwrap() {}
    assert!(read.visited() == 100 && read.bytes() < 10_000, "{} {}", read.visited(), read.bytes());
    assert!(matches!(read.finish(), EtcdReply::Range(found) if found.kvs[0].key[..] == [1, 99]));
}

/// An entry with each kind of write, and the snapshot after it, as feature level 3 has first written them.
#[test]
fn the_formats_stay() {
    let grant = |id| Etcd::Grant(pb::LeaseGrantRequest { ttl: 60, id });
    let actions = [
        Etcd::Advance(10),
        grant(-7),
        grant(8),
        Etcd::Put(pb::PutRequest { lease: -7, ..put_of("a", "1") }),
        txn_of([Request::RequestPut(put_of("b", "2")), Request::RequestPut(put_of("c", "3"))]),
        Etcd::Delete(pb::DeleteRangeRequest { key: "c".into(), ..Default::default() }),
        Etcd::Compact(12),
        Etcd::Renew(-7),
        Etcd::Revoke(Revoke { id: 8, ends_ms: 0 }),
    ];
    let command =
        Command { stamp: 1 << 40, writes: actions.map(|action| Write { session: None, op: op_of(action) }).into() };
    let mut store = Log::all().store;
    store.apply(1, &entry(&command));
    store.freeze_with_history();
    // In the recording, the compacted change is forgotten already. The store does that with its next entry.
    let mut copy = Restore::new();
    copy.feed(&chunks(&mut store, 1 << 20).concat()).unwrap();
    let mut state = copy.into_state().unwrap();
    state.trim_history(u64::MAX);
    let mut running = crate::snapshot::RunningSnapshot::begin(&mut state, true);
    let snapshot: Vec<u8> = std::iter::from_fn(|| running.next(&mut state.table, 1 << 20)).flatten().collect();
    let recorded: Vec<&str> = include_str!("etcd.hex").lines().collect();
    assert_eq!([hex(&command.encode()), hex(&snapshot)], recorded[..]);
    let mut restored = Log { store: restore(&[snapshot.into()]).unwrap(), ..Log::all() };
    let listed = restored.list(&all_keys(12, 0), |_| {}).unwrap();
    assert_eq!((listed.count, listed.kvs[0].lease, restored.revision()), (3, -7, 13));
}

#[test]
fn a_sealed_partition_refuses_writes_that_name_no_row() {
    let mut log = Log::all();
    log.index += 1;
    let seal = Reshape { epoch: log.store.epoch(), term: 1, change: Change::Seal { map_version: 1 } };
    log.store.reshape(log.index, 1, &seal);

    let hold = Op::Hold { id: 1, hold: Hold { window_ms: 1 } };
    for op in [op_of(Etcd::Put(put_of("a", "1"))), hold, Op::Forget(Vec::new())] {
        assert!(matches!(log.op(op.clone()), Err(Refusal::NotOwned(_))), "{op:?}");
    }
}

#[test]
fn an_ordinary_write_that_is_not_applied_keeps_the_revision() {
    let mut log = Log::all();
    log.change((1, true));
    let revision = log.revision();

    assert!(!log.single(put("missing", "1").when(Condition::Present)).applied);
    assert_eq!(log.revision(), revision);
}

#[test]
fn a_filtered_range_in_a_transaction_counts_all_its_keys_despite_a_limit() {
    let mut log = Log::all();
    for batch in 0..=512_u32 {
        let puts = (0..128).map(|number| Request::RequestPut(put_of(format!("{batch:03}/{number:03}"), "")));
        log.etcd(txn_of(puts)).unwrap();
    }

    let mut write_and_read =
        |range| log.etcd(txn_of([Request::RequestPut(put_of("a", "")), Request::RequestRange(range)]));
    assert!(write_and_read(all_keys(0, 1)).is_ok());
    let filtered = pb::RangeRequest { min_mod_revision: 7, max_mod_revision: 7, ..all_keys(0, 1) };
    assert!(write_and_read(filtered).unwrap_err().message.contains("at most 65536 keys"));
}

#[test]
fn the_count_of_leases_follows_the_grants() {
    let mut log = Log::all();
    for id in 1..=3 {
        log.etcd(Etcd::Grant(pb::LeaseGrantRequest { ttl: 60, id })).unwrap();
        assert_eq!(log.store.etcd().unwrap().lease_count(), id as usize);
    }
}
