//! Splits and merges: rows, sessions, snapshots that are being taken, repeated entries.

use super::*;
use crate::{
    Action, Command, Condition, Effect, Entry, Item, Op, Refusal, Reply, SessionLimits, StoreConfig, Write, WriteId,
};
use meridian_base::key::{NodeId, PartitionId, Replica, ReplicaId, Version, position, successor, version_at};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const TERM: u64 = 3;

fn config(layout: Layout) -> StoreConfig {
    StoreConfig { layout, span: Span::all(), limits: SessionLimits::default() }
}

fn put(key: &str, value: &str) -> Write {
    let action = Action::Put { value: value.to_owned().into() };
    let item = Item { key: key.to_owned().into(), condition: Condition::Any, action, return_previous: false };
    Write { session: None, op: Op::Single(item) }
}

fn apply(store: &mut Store, index: u64, stamp: Version, writes: Vec<Write>) -> Vec<Reply> {
    store.apply(index, &Entry::decode(&Command { stamp, writes }.encode()).unwrap())
}

fn filled(layout: Layout, rows: u32) -> Store {
    let mut store = Store::new(config(layout));
    let writes = (0..rows).map(|n| put(&format!("k{n:04}"), &format!("v{n}"))).collect();
    apply(&mut store, 1, version_at(5), writes);
    store
}

fn split_at(at: &[u8]) -> Change {
    let member = |n| Replica { id: ReplicaId(n), node: NodeId(n) };
    Change::Split(Box::new(Split {
        at: Bytes::copy_from_slice(at),
        child: PartitionId(9),
        members: vec![member(1), member(2)],
        leader: ReplicaId(2),
        map_version: 7,
    }))
}

fn reshape(store: &mut Store, change: Change) -> Option<Child> {
    let (index, epoch) = (store.applied() + 1, store.epoch());
    store.reshape(index, TERM, &Reshape { epoch, term: TERM, change })
}

fn keys(store: &Store) -> Vec<Vec<u8>> {
    store.state.table.range(&Span::all()).map(|row| row.key().to_vec()).collect()
}

#[test]
fn every_change_survives_its_encoding() {
    let changes = [
        split_at(b"m"),
        Change::Seal { map_version: 4 },
        Change::Unseal { map_version: 5 },
        Change::Absorb { state: Bytes::from_static(b"state") },
        Change::Fence,
    ];
    for change in changes {
        let reshape = Reshape { epoch: 5, term: 6, change };
        let bytes = reshape.encode();
        assert_eq!(Reshape::decode(&bytes).unwrap(), Some(reshape));
        assert!(Reshape::decode(&bytes.slice(..bytes.len() - 1)).is_err(), "the last byte is missing");
        assert!(Entry::decode(&bytes).is_err(), "no command begins like this");
    }
    assert_eq!(Reshape::decode(&Command { stamp: 1, writes: vec![] }.encode()).unwrap(), None);
}

#[test]
fn a_split_divides_the_rows_and_each_side_refuses_those_of_the_other() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        let mut left = filled(layout, 100);
        let (all, bytes) = (keys(&left), left.bytes());
        let at = left.split_point().unwrap();
        let right = reshape(&mut left, split_at(&at)).unwrap().store;
        assert!(left.rows() >= 25 && right.rows() >= 25, "{layout:?}: {} and {}", left.rows(), right.rows());
        assert_eq!(left.bytes() + right.bytes(), bytes);
        assert_eq!((left.epoch(), right.epoch(), right.applied()), (2, 2, SEED_INDEX));
        assert_eq!(right.last_version(), left.last_version());
        let mut both = [keys(&left), keys(&right)].concat();
        both.sort_unstable();
        assert_eq!(both, all);
        for key in all.into_iter().map(Bytes::from) {
            let here = position(layout, &key) < at;
            assert_eq!((left.get(&key).is_ok(), right.get(&key).is_ok()), (here, !here), "{layout:?} {key:?}");
        }
    }
}

#[test]
fn a_change_decided_at_another_epoch_or_term_is_ignored() {
    let mut store = filled(Layout::Ordered, 10);
    let split = |epoch, term| Reshape { epoch, term, change: split_at(b"k0005") };
    assert!(store.reshape(2, TERM, &split(2, TERM)).is_none(), "another epoch");
    assert!(store.reshape(3, TERM, &split(1, TERM - 1)).is_none(), "another term");
    assert_eq!(store.rows(), 10);
    assert!(store.reshape(4, TERM, &split(1, TERM)).is_some());
    assert!(store.reshape(5, TERM, &split(1, TERM)).is_none(), "the same entry again");
    assert!(reshape(&mut store, split_at(b"k0007")).is_none(), "outside");
    assert!(reshape(&mut store, split_at(b"")).is_none(), "nothing would be left");
    assert_eq!((store.rows(), store.epoch()), (5, 2));
    reshape(&mut store, Change::Fence);
    assert_eq!((store.rows(), store.epoch()), (5, 3));
}

#[test]
fn a_split_drops_a_snapshot_that_is_being_taken() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        let mut store = filled(layout, 300);
        store.freeze();
        store.freeze_next(64).unwrap();
        let at = store.split_point().unwrap();
        reshape(&mut store, split_at(b"")).ok_or(()).unwrap_err();
        assert!(store.is_frozen(), "nothing was split");
        reshape(&mut store, split_at(&at)).unwrap();
        assert!(!store.is_frozen() && store.freeze_next(64).is_none());
        let mut restore = Restore::new();
        restore.feed(&store.export()).unwrap();
        assert_eq!(keys(&restore.finish().unwrap()), keys(&store), "{layout:?}: the next one is whole");
    }
}

#[test]
fn a_sealed_partition_refuses_everything_also_after_a_snapshot() {
    let mut store = filled(Layout::Ordered, 10);
    reshape(&mut store, Change::Seal { map_version: 12 });
    assert!(store.get(&"k0001".into()).is_err());
    let reply = apply(&mut store, 3, 0, vec![put("k0001", "x")]).remove(0);
    assert!(matches!(reply.answer, Err(Refusal::NotOwned(_))));
    assert!(reshape(&mut store, split_at(b"k0005")).is_none());
    let mut restore = Restore::new();
    restore.feed(&store.export()).unwrap();
    let mut restored = restore.finish().unwrap();
    assert_eq!((restored.sealed(), restored.epoch(), restored.digest()), (Some(12), 1, store.digest()));
    reshape(&mut restored, Change::Unseal { map_version: 12 });
    assert_eq!(restored.sealed(), Some(12), "that map wants the seal");
    reshape(&mut restored, Change::Seal { map_version: 14 });
    reshape(&mut restored, Change::Unseal { map_version: 13 });
    assert_eq!(restored.sealed(), Some(14), "a newer map asked for it again");
    reshape(&mut restored, Change::Unseal { map_version: 15 });
    assert!(restored.get(&"k0001".into()).unwrap().is_some());
}

#[test]
fn a_merge_undoes_a_split() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        let mut left = filled(layout, 100);
        let all = keys(&left);
        let at = left.split_point().unwrap();
        let mut right = reshape(&mut left, split_at(&at)).unwrap().store;
        apply(&mut right, 2, version_at(9), vec![]);
        let state = right.export();
        reshape(&mut left, Change::Absorb { state: state.clone() });
        assert_eq!((keys(&left), left.epoch(), left.span()), (all, 3, &Span::all()));
        assert_eq!(left.last_version(), right.last_version());
        reshape(&mut left, Change::Absorb { state });
        assert_eq!(left.epoch(), 3, "only a neighbour is absorbed");
    }
}

#[test]
fn the_middle_of_many_rows_is_found_by_a_sample() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        let mut left = filled(layout, 0);
        // The later rows are longer.
        let writes = (0..5_000).map(|n| put(&format!("k{n:04}"), &"v".repeat(n / 50))).collect();
        apply(&mut left, 2, version_at(5), writes);
        assert!(left.rows() > SPLIT_ROWS_READ_MAX);
        let (all, bytes, digest) = (keys(&left), left.bytes(), left.state.table.digest());
        let at = left.split_point().unwrap();
        let right = reshape(&mut left, split_at(&at)).unwrap().store;
        let part = right.bytes() as f64 / bytes as f64;
        assert!((0.4..0.6).contains(&part), "{layout:?}: {part}");
        assert_eq!(left.bytes() + right.bytes(), bytes);
        assert_eq!(left.state.table.digest().wrapping_add(right.state.table.digest()), digest);
        let mut both = [keys(&left), keys(&right)].concat();
        both.sort_unstable();
        assert_eq!(both, all);
        assert!(all.iter().all(|key| left.get(&key.clone().into()).is_ok_and(|row| row.is_some())
            != right.get(&key.clone().into()).is_ok_and(|row| row.is_some())));
    }
}

#[test]
fn there_is_no_split_point_without_two_rows() {
    assert_eq!(filled(Layout::Ordered, 0).split_point(), None);
    assert_eq!(filled(Layout::Ordered, 1).split_point(), None);
    assert_eq!(filled(Layout::Ordered, 2).split_point(), Some(Bytes::from_static(b"k0001")));
}

#[test]
fn a_last_row_that_is_larger_than_all_others_is_split_off() {
    let mut store = filled(Layout::Ordered, 3);
    apply(&mut store, 2, 0, vec![put("k9", &"x".repeat(10_000))]);
    assert_eq!(store.split_point(), Some(Bytes::from_static(b"k9")));
}

/// Partitions of one keyspace in order, and what clients have seen of their writes.
struct World {
    stores: Vec<Store>,
    at: Version,
    applied: BTreeSet<(u128, u64)>,
}

impl World {
    fn store_of(&mut self, key: &Bytes) -> &mut Store {
        self.stores.iter_mut().find(|store| store.span().contains(key)).unwrap()
    }

    fn write(&mut self, client: u128, opened: Version, sequence: u64, key: u8) {
        self.at += 1;
        let (at, key) = (self.at, Bytes::copy_from_slice(&[key]));
        let item = Item {
            key: key.clone(),
            condition: Condition::Any,
            action: Action::Increment { delta: 1 },
            return_previous: false,
        };
        let session = WriteId { client, opened, sequence, acknowledged_below: 0, is_part: false };
        let write = Write { session: Some(session), op: Op::Single(item) };
        let store = self.store_of(&key);
        let index = store.applied() + 1;
        let reply = apply(store, index, at, vec![write]).remove(0);
        if let (Ok(Effect::Single(_)), false) = (&reply.answer, reply.replayed) {
            assert!(self.applied.insert((client, sequence)), "{client} {sequence} was applied twice");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// With few clients and low limits, many answers are forgotten while partitions are split and merged.
    #[test]
    fn no_write_is_applied_twice_through_splits_and_merges(
        steps in prop::collection::vec((0u8..10, 0u128..4, 1u64..6, 0u8..8), 1..120)
    ) {
        let limits = SessionLimits { sessions_max: 2, replies_per_session_max: 3, ..SessionLimits::default() };
        let whole = Store::new(StoreConfig { limits, ..config(Layout::Ordered) });
        let mut world = World { stores: vec![whole], at: version_at(1), applied: BTreeSet::new() };
        // A sequence belongs to one key.
        let mut opened: BTreeMap<u128, Version> = BTreeMap::new();
        for (what, client, sequence, key) in steps {
            match what {
                0 => {
                    let at = Bytes::copy_from_slice(&[key]);
                    let place = world.stores.iter().position(|store| store.span().contains(&at)).unwrap();
                    if let Some(child) = reshape(&mut world.stores[place], split_at(&at)) {
                        world.stores.insert(place + 1, child.store);
                    }
                }
                1 if world.stores.len() > 1 => {
                    let left = usize::from(key) % (world.stores.len() - 1);
                    let mut right = world.stores.remove(left + 1);
                    reshape(&mut right, Change::Seal { map_version: 1 });
                    reshape(&mut world.stores[left], Change::Absorb { state: right.export() });
                }
                _ => {
                    let opened = *opened.entry(client).or_insert(world.at);
                    world.write(client, opened, sequence, (sequence + client as u64) as u8 % 8);
                }
            }
            let mut next = Some(Bytes::new());
            for store in &world.stores {
                prop_assert_eq!(next.as_ref(), Some(&store.span().start));
                next.clone_from(&store.span().end);
                prop_assert!(keys(store).iter().all(|key| store.span().contains(key)));
            }
            prop_assert_eq!(next, None);
        }
    }
}

#[test]
fn a_split_between_two_keys_gives_the_second_one_to_the_child() {
    let mut store = filled(Layout::Ordered, 4);
    let right = reshape(&mut store, split_at(&successor(b"k0001"))).unwrap().store;
    assert_eq!((store.rows(), right.rows()), (2, 2));
}

#[test]
fn reset_bounds_drops_the_rows_of_other_partitions() {
    for layout in [Layout::Ordered, Layout::Hashed] {
        let mut store = filled(layout, 40);
        let at = position(layout, &Bytes::from_static(b"k0015"));
        reshape(&mut store, Change::Seal { map_version: 4 });
        let middle = Span { start: at.clone(), end: None };
        let inside: BTreeSet<Vec<u8>> = keys(&store)
            .into_iter()
            .filter(|key| middle.contains(&position(layout, &Bytes::copy_from_slice(key))))
            .collect();
        assert!(!inside.is_empty() && inside.len() < 40);
        store.reset_bounds(1_000, middle.clone(), 7);
        assert_eq!(keys(&store).into_iter().collect::<BTreeSet<_>>(), inside, "{layout:?}");
        assert_eq!((store.span(), store.epoch(), store.sealed(), store.applied()), (&middle, 7, None, 1_000));
        let below = Span { start: Bytes::new(), end: Some(at) };
        store.reset_bounds(1_001, below, 8);
        assert_eq!(store.rows(), 0, "the partition had no rows there");
    }
}
