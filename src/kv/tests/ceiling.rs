//! Leaders that confirm versions from memory, and entries that must not get these versions.

use super::*;
use meridian_base::{
    key::{NodeId, PartitionId, Replica, ReplicaId, Version},
    plant::{self, Bug},
};

const CEILING: Ceiling = Ceiling { owner: 1, until: version_at(START_MS + 100) };

fn apply(log: &mut Log, ops: Vec<Op>, versions: VersionBounds) -> Vec<Reply> {
    let writes = ops.into_iter().map(|op| Write { session: None, op }).collect();
    let command = Command { stamp: version_at(log.now_ms), writes };
    log.index += 1;
    log.store.apply(log.index, &Entry::decode(&command.encode_with(Some(UpkeepQuota::STEP), versions)).unwrap())
}

fn next_version(log: &mut Log, versions: VersionBounds) -> Version {
    apply(log, vec![Op::Single(put("a", "1"))], versions)[0].version()
}

fn under(ceiling: Ceiling) -> VersionBounds {
    VersionBounds { floor: None, ceiling: Some(ceiling) }
}

fn with_ceiling(span: Span) -> Log {
    let mut log = Log::new(Layout::Ordered, span);
    log.op(Op::Hold { id: 1, hold: Hold { window_ms: 60_000 } }).unwrap();
    apply(&mut log, Vec::new(), under(CEILING));
    assert_eq!(log.store.ceiling(), Some(CEILING));
    log
}

fn reshape(log: &mut Log, change: Change) -> Option<Child> {
    log.index += 1;
    log.store.reshape(log.index, 1, &Reshape { epoch: log.store.epoch(), term: 1, change })
}

/// The first version of another leader, after each way in which a ceiling can end.
fn versions_after_the_owner() -> Vec<Version> {
    let mut taken_over = with_ceiling(Span::all());
    let mut replaced = with_ceiling(Span::all());
    let mut restored = with_ceiling(Span::all());
    restored.store.freeze();
    restored.store = restore(&chunks(&mut restored.store, 1 << 20)).unwrap();

    let mut parent = with_ceiling(Span::all());
    let members = vec![Replica { id: ReplicaId(1), node: NodeId(1) }];
    let split = Split { at: "a".into(), child: PartitionId(2), members, leader: ReplicaId(1), map_version: 1 };
    let store = reshape(&mut parent, Change::Split(Box::new(split))).unwrap().store;
    let mut child = Log { index: store.applied(), store, now_ms: START_MS };

    let mut joined = Log::new(Layout::Ordered, span("", Some("a")));
    joined.store.append(with_ceiling(span("a", None)).store);

    let plain = VersionBounds::default();
    vec![
        next_version(&mut taken_over, plain),
        next_version(&mut replaced, under(Ceiling { owner: 2, until: CEILING.until + 9 })),
        next_version(&mut restored, plain),
        next_version(&mut child, plain),
        next_version(&mut joined, plain),
    ]
}

#[test]
fn only_the_owner_of_a_ceiling_gives_versions_below_it() {
    assert!(next_version(&mut with_ceiling(Span::all()), under(CEILING)) < CEILING.until);
    assert_eq!(versions_after_the_owner(), [CEILING.until + 1; 5]);

    plant::set(Some(Bug::CeilingForgotten));
    let forgotten = versions_after_the_owner();
    plant::set(None);
    assert!(forgotten.iter().all(|version| *version < CEILING.until), "{forgotten:?}");
}

#[test]
fn a_ceiling_outlasts_its_hold_and_never_begins_after_a_seal() {
    let mut released = with_ceiling(Span::all());
    apply(&mut released, vec![Op::Release { id: 1 }], under(CEILING));
    assert_eq!((released.store.ceiling(), released.store.last_version()), (None, CEILING.until));

    let mut sealed = with_ceiling(Span::all());
    reshape(&mut sealed, Change::Seal { map_version: 1 });
    apply(&mut sealed, Vec::new(), under(Ceiling { until: CEILING.until + 9, ..CEILING }));
    assert_eq!((sealed.store.ceiling(), sealed.store.last_version()), (None, CEILING.until));
}

#[test]
fn a_floor_holds_for_expired_rows_and_expires_none() {
    let mut log = with_ceiling(Span::all());
    let lasting =
        |key, ms| Op::Single(item(key, Action::PutFor { value: "1".into(), lifetime: Lifetime { ms, lease: 0 } }));
    apply(&mut log, vec![lasting("short", 5), lasting("long", 30)], under(CEILING));

    log.now_ms += 10;
    let floor = version_at(START_MS + 50);
    apply(&mut log, Vec::new(), VersionBounds { floor: Some(floor), ..under(CEILING) });
    let changed: Vec<_> = log.store.changed_after(floor).map(|(_, key)| key).collect();
    assert_eq!(changed, [b"short"]);
}
