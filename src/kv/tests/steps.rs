//! What the records of transactions over several partitions do to other writes, to watchers and to snapshots.

use super::*;
use meridian_base::key::{KeyspaceId, PartitionId, Version, hex};

const ID: TransactionId = TransactionId { session: 9, opened: version_at(START_MS), sequence: 1 };
const OTHER: TransactionId = TransactionId { sequence: 5, ..ID };

fn transaction(checks: Checks, items: Vec<Item>) -> Op {
    Op::Transaction(Box::new(Transaction { fingerprint: 3, checks, items }))
}

/// Divides a write among two partitions that meet at `m`.
fn plan(session: Option<WriteId>, op: Op) -> Plan {
    let homes = vec![Home { keyspace: KeyspaceId(1), layout: Layout::Ordered }; 8];
    let halves = [span("", Some("m")), span("m", None)];
    let locate = |_, at: &Bytes| (0..).map(PartitionId).zip(halves.clone()).find(|(_, half)| half.contains(at));
    Plan::new(&Write { session, op }, &Homes { rows: homes.clone(), ranges: homes.clone(), items: homes }, 1, locate)
        .unwrap()
}

fn reads(key: &'static str, condition: Condition) -> Checks {
    Checks { rows: vec![RowCheck { key: key.into(), condition, read_at: 0 }], ranges: Vec::new() }
}

fn reads_range(span: Span) -> Checks {
    Checks { rows: Vec::new(), ranges: vec![RangeCheck { span, tokens: None, rows: 0, read_at: 0 }] }
}

impl Log {
    fn step(&mut self, step: Step) -> Vote {
        match self.op(Op::Step(Box::new(step))) {
            Ok(Effect::Step(vote)) => *vote,
            other => panic!("{other:?}"),
        }
    }

    /// Prepares the second part of a transaction whose anchor lies elsewhere. Returns the time.
    fn participate(&mut self, id: TransactionId, checks: Checks, items: Vec<Item>) -> Version {
        let items = [vec![put("z", "anchor")], items].concat();
        match self.step(plan(None, transaction(checks, items)).prepare(id, 1, 0)) {
            Vote::Prepared { at, .. } => at,
            other => panic!("{other:?}"),
        }
    }

    fn finish(&mut self, id: TransactionId, commit: Option<Version>) {
        self.step(Step { id, position: Bytes::new(), phase: Phase::Finish { commit } });
    }

    fn is_locked(&mut self, op: Op) -> bool {
        matches!(self.op(op), Err(Refusal::Locked(_)))
    }

    /// The changes after a version, and the version up to which they are complete.
    fn changed(&self, after: Version) -> (Vec<(Bytes, Version)>, Version) {
        let (after, mut found) = (Position::after(after), Vec::new());
        let spec = ChangesSpec { span: Span::all(), tokens: None, after, count_max: 100, bytes_max: 1 << 20 };
        let page = self.store.changes(&spec, |change| found.push((Bytes::copy_from_slice(change.key), change.version)));
        (found, page.unwrap().position.version)
    }
}

#[test]
fn writes_meet_all_locks_and_checks_only_exclusive_ones() {
    let mut log = Log::all();
    log.single(put("b", "1"));
    let checks = Checks { ranges: reads_range(span("d", Some("f"))).ranges, ..reads("b", Condition::Present) };
    let at = log.participate(ID, checks, vec![put("a", "new")]);
    let range = |start, end| Op::DeleteRange { span: span(start, Some(end)), tokens: None, versioned: true };
    for op in [
        Op::Single(put("a", "x")),
        Op::Single(delete("b")),
        Op::Batch(vec![put("k", "x"), put("e", "x")]),
        range("c", "e"),
    ] {
        assert!(log.is_locked(op.clone()), "{op:?}");
    }
    assert!(log.is_locked(transaction(reads("a", Condition::Absent), vec![put("k", "x")])));
    assert!(log.is_locked(transaction(reads_range(span("", Some("b"))), vec![put("k", "x")])));
    assert!(!log.is_locked(transaction(reads("b", Condition::Present), vec![put("k", "x")])));
    assert!(!log.is_locked(range("f", "g")));
    assert!(!log.is_locked(Op::Single(item("b", Action::Touch { lifetime: Lifetime { ms: 9_000, lease: 0 } }))));
    log.participate(OTHER, reads("b", Condition::Present), Vec::new());

    assert_eq!(log.value("a"), None);
    log.finish(ID, Some(at + 100));
    assert_eq!(log.store.get(&"a".into()).unwrap().map(|row| row.version), Some(at + 100));
    assert!(log.single(put("a", "later")).version > at + 100);
    assert!(log.is_locked(Op::Single(delete("b"))), "another transaction has read it, too");
    log.finish(OTHER, None);
    assert!(!log.store.has_locks() && log.single(delete("b")).existed);
}

#[test]
fn a_write_that_met_a_lock_is_judged_again_under_its_sequence() {
    let mut log = Log::all();
    let at = log.participate(ID, Checks::default(), vec![put("a", "41")]);
    let increment = || Op::Single(increment("a", 1));
    assert!(matches!(log.write(Some(session(1, 1)), increment()).answer, Err(Refusal::Locked(_))));
    log.finish(ID, Some(at));
    assert!(!log.write(Some(session(1, 1)), increment()).replayed);
    assert_eq!(log.value("a"), Some("42".into()));
}

#[test]
fn a_locked_row_ends_only_after_its_lock() {
    let mut log = Log::all();
    for key in ["a", "b"] {
        log.single(item(key, Action::PutFor { value: "1".into(), lifetime: Lifetime { ms: 10, lease: 0 } }));
    }
    log.participate(ID, reads("a", Condition::Present), Vec::new());
    log.now_ms += 20;
    log.finish(ID, None);
    assert_eq!((log.value("a").is_some(), log.value("b").is_some()), (true, false));
    log.command(Vec::new());
    assert_eq!(log.value("a"), None);
}

#[test]
fn watchers_get_later_changes_only_after_an_open_transaction_also_across_a_snapshot() {
    let mut log = Log::all();
    log.op(Op::Hold { id: 1, hold: Hold { window_ms: 60_000 } }).unwrap();
    let before = log.single(put("a", "old")).version;
    let at = log.participate(ID, Checks::default(), vec![delete("a")]);
    let later = log.single(put("b", "later")).version;
    assert_eq!(log.changed(before), (Vec::new(), at - 1));
    assert_eq!(log.store.changes_until(&span("b", None)), later);

    log.store.freeze_with_history();
    let (mut restore, index) = (Restore::new(), log.index);
    log.finish(ID, Some(at));
    while let Some(chunk) = log.store.freeze_next(1 << 20) {
        restore.feed(&chunk).unwrap();
    }
    let mut restored = Log { store: restore.finish().unwrap(), index, now_ms: log.now_ms };
    assert_eq!(restored.changed(before), (Vec::new(), at - 1));
    restored.finish(ID, Some(at));
    for log in [&log, &restored] {
        assert_eq!(log.changed(before), (vec![("a".into(), at), ("b".into(), later)], later));
    }
    assert_eq!(
        (restored.store.digest(), restored.store.history_bytes()),
        (log.store.digest(), log.store.history_bytes())
    );
}

#[test]
fn a_removal_below_the_time_of_the_partition_hides_no_later_one() {
    let mut log = Log::all();
    log.op(Op::Batch(vec![put("a", "1"), put("b", "1")])).unwrap();
    let at = log.participate(ID, Checks::default(), vec![delete("a")]);
    log.single(delete("b"));
    log.finish(ID, Some(at));
    let absent = RowCheck { key: "b".into(), condition: Condition::Absent, read_at: at };
    assert_eq!(log.store.verify(&Checks { rows: vec![absent], ranges: Vec::new() }).unwrap().rows, [0]);
}

#[test]
fn the_answers_are_those_of_one_partition() {
    let touch = item("n", Action::Touch { lifetime: Lifetime { ms: 9_000, lease: 0 } });
    let must_exist = || item("x", Action::Delete { must_exist: true });
    let ops = [
        Op::Batch(vec![touch, increment("a", 2).with_previous(), delete("y")]),
        Op::Batch(vec![increment("a", 2).with_previous(), put("n", "2").when(Condition::Absent), must_exist()]),
        Op::Batch(vec![put("a", "2"), must_exist()]),
        transaction(reads("n", Condition::Present), vec![put("a", "2")]),
        transaction(reads("n", Condition::Absent), vec![put("x", "2"), put("a", "2").when(Condition::Absent)]),
    ];
    for op in ops {
        let [mut whole, mut parted] = [Log::all(), Log::all()].map(|mut log| {
            log.op(Op::Batch(vec![put("a", "1"), put("n", "1")])).unwrap();
            log
        });
        let plan = plan(Some(session(1, 1)), op.clone());
        let votes = [0, 1].map(|part| Some(parted.step(plan.prepare(ID, part, 0))));
        let (Conclusion::Commit(verdict, answer) | Conclusion::Decline(verdict, answer)) = plan.conclude(&votes) else {
            panic!("{op:?} has no answer");
        };
        // Two parts have taken a version each.
        whole.single(put("k", ""));
        assert_eq!(answer, whole.op(op.clone()), "{op:?}");
        parted.step(Step { id: ID, position: plan.outline.parts[0].head.clone(), phase: Phase::Decide(verdict) });
        assert!(!parted.store.has_locks());
        assert_eq!(parted.write(Some(session(1, 1)), op), Reply { answer, replayed: true });
    }
}

#[test]
fn the_transactions_of_stopped_stores_end_whole_or_not_at_all() {
    let plan = plan(None, Op::Batch(vec![put("z", "new"), put("a", "new")]));
    for (prepared, expected) in [(&[0, 1][..], Some("new")), (&[0], None), (&[1], None)] {
        let mut logs = [span("m", None), span("", Some("m"))].map(|span| Log::new(Layout::Ordered, span));
        for part in prepared {
            assert!(matches!(logs[*part].step(plan.prepare(ID, *part, 0)), Vote::Prepared { .. }));
        }
        end_transactions(&mut logs.each_mut().map(|log| (KeyspaceId(1), &mut log.store)));
        assert_eq!(
            [logs[0].value("z"), logs[1].value("a")],
            [(); 2].map(|()| expected.map(Bytes::from)),
            "{prepared:?}"
        );
        assert!(logs.iter().all(|log| !log.store.has_locks()));
    }
}

#[test]
fn a_range_whose_partition_was_split_counts_as_changed() {
    let plan = plan(None, transaction(reads_range(span("k", Some("p"))), vec![put("a", "1")]));
    let changed = Ok(Effect::Transaction(Box::new(Err(Failed { ranges: vec![0], ..Failed::default() }))));
    assert!(plan.is_torn());
    assert_eq!(plan.conclude(&[None]), Conclusion::Decline(Verdict::default(), changed));
}

#[test]
fn a_partition_has_a_limited_number_of_open_transactions() {
    let mut log = Log::all();
    let mut prepare = |n: u64| {
        let plan = plan(None, Op::Batch(vec![put("z", ""), put(format!("a{n}"), "")]));
        log.step(plan.prepare(TransactionId { sequence: 2 * n + 1, ..ID }, 1, 0))
    };
    assert!((0..1_024).all(|n| matches!(prepare(n), Vote::Prepared { .. })));
    assert_eq!(prepare(1_024), Vote::Full);
}

#[test]
fn steps_and_records_keep_their_bytes() {
    let checks = Checks { ranges: reads_range(span("d", Some("f"))).ranges, ..reads("b", Condition::Absent) };
    let plan = plan(Some(session(1, 1)), transaction(checks, vec![put("a", "1"), delete("z")]));
    let mut log = Log::all();
    let votes = [0, 1].map(|part| Some(log.step(plan.prepare(ID, part, 1))));
    let Conclusion::Commit(verdict, _) = plan.conclude(&votes) else { panic!("{votes:?}") };
    let phases = [Phase::Cancel { part: 1 }, Phase::Decide(verdict), Phase::Finish { commit: Some(5) }];
    let steps =
        [plan.prepare(ID, 0, 1)].into_iter().chain(phases.map(|phase| Step { id: ID, position: "a".into(), phase }));
    let ops = steps.map(|step| Op::Step(Box::new(step))).chain([Op::Forget(vec![ID])]);
    let command = Command { stamp: 1, writes: ops.map(|op| Write { session: None, op }).collect() };
    assert!(command.encode().len() <= command.writes.iter().map(Write::bytes_max).sum());
    let found = [hex(&command.encode()), hex(&log.store.export()), hex(&votes[0].as_ref().unwrap().encode())];
    assert_eq!(found.join("\n"), include_str!("steps.hex").trim_end());
}

#[test]
fn a_vote_without_a_result_for_each_item_commits_nothing() {
    let plan = plan(None, transaction(Checks::default(), vec![put("z", "1"), put("a", "1")]));
    let mut votes = [0, 1].map(|part| Some(Log::all().step(plan.prepare(ID, part, 0))));
    assert!(matches!(plan.conclude(&votes), Conclusion::Commit(..)));

    let Some(Vote::Prepared { previews, .. }) = &mut votes[1] else { panic!("{votes:?}") };
    previews.clear();
    assert_eq!(plan.conclude(&votes), Conclusion::Abort { needs_verdict: true });
}

/// Replicas of all releases must agree on when the limit of open transactions is reached.
#[test]
fn an_outline_counts_as_these_bytes() {
    let step = plan(None, transaction(Checks::default(), vec![put("z", "1"), put("a", "1")])).prepare(ID, 0, 0);
    let Phase::Prepare(prepare) = step.phase else { panic!("{step:?}") };
    assert_eq!(prepare.outline.unwrap().bytes(), 338);
}

#[test]
fn a_waiting_request_learns_which_transactions_are_in_its_way() {
    let items = vec![put("z", "1"), put("a", "1")];
    let step = plan(None, transaction(reads("b", Condition::Absent), items)).prepare(ID, 1, 0);
    assert!(step.would_lock(&span("a", Some("b")), false));
    assert_eq!([false, true].map(|or_reads| step.would_lock(&span("b", Some("c")), or_reads)), [false, true]);

    let mut log = Log::all();
    log.step(step);
    log.participate(OTHER, Checks::default(), vec![put("c", "1")]);
    let refused = log.op(Op::DeleteRange { span: Span::all(), tokens: None, versioned: true });
    let Err(Refusal::Locked(lock)) = refused else { panic!("{refused:?}") };
    for id in [ID, OTHER] {
        assert!(log.store.holders(&lock).any(|(holder, _)| holder == id));
    }
}

#[test]
fn a_step_is_outdated_when_a_row_that_it_has_read_changes() {
    let step = plan(None, transaction(reads("b", Condition::Absent), vec![put("z", "1")])).prepare(ID, 1, 0);
    let mut log = Log::all();
    assert!(!log.store.is_outdated(&step));

    log.single(put("b", "1"));
    assert!(log.store.is_outdated(&step));
}

#[test]
fn the_estimated_size_of_a_transaction_is_close_to_its_encoding() {
    let write = Write { session: None, op: transaction(Checks::default(), vec![put("a", vec![0; 10_000])]) };
    let estimate = write.bytes_max();
    let encoded = Command { stamp: 1, writes: vec![write] }.encode().len();
    assert!((encoded..encoded + 1_000).contains(&estimate), "{estimate} for {encoded}");
}

#[test]
fn a_fence_refuses_parts_of_older_maps_also_after_a_snapshot() {
    let prepare = |id| plan(None, transaction(Checks::default(), vec![put("z", "1"), put("a", "1")])).prepare(id, 1, 0);
    let mut log = Log::all();
    log.step(Step::fence(Bytes::new(), 1));
    assert!(matches!(log.step(prepare(ID)), Vote::Prepared { .. }), "it was planned by the map of the fence");

    let fence = Step::fence(Bytes::new(), 2);
    assert_eq!(Step::decode(&fence.encode()).unwrap(), fence);
    log.step(fence);
    assert!(matches!(log.step(prepare(ID)), Vote::Prepared { .. }), "a vote stays");
    log.finish(ID, None);

    log.store.freeze();
    log.store = restore(&chunks(&mut log.store, 100)).unwrap();
    assert!(matches!(log.step(prepare(OTHER)), Vote::Over { .. }));
    assert!(!log.store.has_locks());
}
