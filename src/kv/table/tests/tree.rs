//! The tree and its rows, against a `BTreeMap`.

use super::*;
use crate::{Expiry, RowRef, codec::mix};
use meridian_proto::v1;
use proptest::prelude::*;
use prost::Message as _;
use std::collections::BTreeMap;
use std::ops::RangeBounds;

type Model = BTreeMap<Vec<u8>, u64>;

fn row(key: &[u8], version: u64) -> PackedRow {
    PackedRow::new(key, &version.to_be_bytes(), version, Expiry::NEVER)
}

fn put(rows: &mut Tree, key: &[u8], version: u64) -> bool {
    let probe = Probe::new(key);
    if let Some(found) = rows.get_mut(probe) {
        found.set(&version.to_be_bytes(), version, Expiry::NEVER);
        return true;
    }
    rows.insert(probe, row(key, version));
    false
}

fn content<'a>(rows: impl Iterator<Item = &'a PackedRow>) -> Vec<(Vec<u8>, u64)> {
    rows.map(|row| (row.key().to_vec(), row.row().version)).collect()
}

fn leaves(rows: &Tree) -> Vec<(&[u8], &Leaf)> {
    let ends = rows.leaves.first().zip(rows.leaves.last());
    ends.into_iter().flat_map(|(from, to)| rows.leaves.range(from, to)).collect()
}

fn check(rows: &Tree, model: &Model) {
    let everything = content(rows.range((Unbounded, Unbounded)));
    assert_eq!(everything, model.clone().into_iter().collect::<Vec<_>>());
    assert_eq!(rows.len(), model.len());
    let leaves = leaves(rows);
    for (i, (first, leaf)) in leaves.iter().enumerate() {
        assert!(leaf.rows.len() <= LEAF_ROWS && leaf.tags.len() == leaf.rows.len());
        assert!(!leaf.rows.is_empty() || first.is_empty(), "an empty leaf at {first:?}");
        for (row, tag) in leaf.rows.iter().zip(&leaf.tags) {
            assert_eq!(*tag, Probe::new(row.key()).tag());
            assert!(*first <= row.key() && leaves.get(i + 1).is_none_or(|(next, _)| row.key() < *next));
        }
    }
}

fn any_key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(0..4u8, 0..5)
}

fn any_bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
    prop_oneof![any_key().prop_map(Included), any_key().prop_map(Excluded), Just(Unbounded)]
}

#[derive(Clone, Debug)]
enum Step {
    Put(Vec<u8>),
    Remove(Vec<u8>),
    Range(Bound<Vec<u8>>, Bound<Vec<u8>>),
    SplitOff(Vec<u8>),
    /// Removes the keys whose length leaves this rest when it is divided by three.
    Extract(usize),
    Rebuild,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        60 => any_key().prop_map(Step::Put),
        40 => any_key().prop_map(Step::Remove),
        10 => (any_bound(), any_bound()).prop_map(|(start, end)| Step::Range(start, end)),
        1 => any_key().prop_map(Step::SplitOff),
        1 => (0..3_usize).prop_map(Step::Extract),
        1 => Just(Step::Rebuild),
    ]
}

/// Whether `BTreeMap::range` accepts these bounds.
fn in_order(start: &Bound<Vec<u8>>, end: &Bound<Vec<u8>>) -> bool {
    match (start, end) {
        (Excluded(start), Excluded(end)) => start < end,
        (Included(start) | Excluded(start), Included(end) | Excluded(end)) => start <= end,
        _ => true,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn the_tree_does_what_a_btree_map_does(steps in prop::collection::vec(any_step(), 1..400)) {
        let (mut rows, mut model) = (Tree::default(), Model::new());
        for (version, step) in (1..).zip(steps) {
            match step {
                Step::Put(key) => {
                    prop_assert_eq!(put(&mut rows, &key, version), model.insert(key, version).is_some());
                }
                Step::Remove(key) => {
                    let probe = Probe::new(&key);
                    prop_assert_eq!(rows.get(probe).map(|row| row.row().version), model.get(&key).copied());
                    let removed = rows.remove(probe, version).map(|row| row.row().version);
                    prop_assert_eq!(removed, model.remove(&key));
                }
                Step::Range(start, end) if in_order(&start, &end) => {
                    let bounds = (start.as_ref().map(Vec::as_slice), end.as_ref().map(Vec::as_slice));
                    let mut expected: Vec<_> =
                        model.iter().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, key.as_slice())).collect();
                    let expected_owned = |rows: &[(&Vec<u8>, &u64)]| -> Vec<(Vec<u8>, u64)> {
                        rows.iter().map(|(key, version)| ((*key).clone(), **version)).collect()
                    };
                    prop_assert_eq!(content(rows.range(bounds)), expected_owned(&expected));
                    expected.reverse();
                    prop_assert_eq!(content(rows.range(bounds).rev()), expected_owned(&expected));
                }
                Step::Range(..) => {}
                Step::SplitOff(at) => {
                    let right: Vec<_> = model.split_off(&at).into_iter().collect();
                    prop_assert_eq!(content(rows.split_off(&at).range((Unbounded, Unbounded))), right);
                }
                Step::Extract(rest) => {
                    let moves = |key: &[u8]| key.len() % 3 == rest;
                    let (moved, stay): (Model, Model) = model.into_iter().partition(|(key, _)| moves(key));
                    model = stay;
                    check(&rows.extract(moves), &moved);
                }
                Step::Rebuild => rows = Tree::from_ascending(rows.into_rows().collect()),
            }
            check(&rows, &model);
        }
    }
}

/// Number of leaves after these keys were added in this order, and the smallest number that could hold them.
fn leaves_after(keys: impl IntoIterator<Item = u64>) -> (usize, usize) {
    let mut rows = Tree::default();
    for key in keys {
        put(&mut rows, &key.to_be_bytes(), key);
    }
    (leaves(&rows).len(), rows.len().div_ceil(LEAF_ROWS))
}

#[test]
fn rows_that_are_added_in_order_fill_their_leaves() {
    let count = 100 * LEAF_ROWS as u64;
    assert_eq!(leaves_after(0..count), (100, 100));
    assert_eq!(leaves_after((0..count).rev()), (100, 100));
}

#[test]
fn rows_that_are_added_nearly_in_order_fill_most_leaves() {
    // 1, 0, 3, 2, …
    let (swapped, full) = leaves_after((0..100 * LEAF_ROWS as u64).map(|key| key ^ 1));
    assert!(swapped <= full + 5, "{swapped} leaves instead of {full}");
    // Batches in ascending order, of which each second one arrives before the first.
    let batch = 20 * LEAF_ROWS as u64 + 3;
    let (batches, full) =
        leaves_after((0..20).flat_map(|number| (0..batch).map(move |key| (number ^ 1) * batch + key)));
    assert!(batches <= full * 9 / 8, "{batches} leaves instead of {full}");
}

#[test]
fn rows_that_are_added_in_random_order_fill_two_thirds_of_their_leaves() {
    let (random, full) = leaves_after((0..100 * LEAF_ROWS as u64).map(mix));
    assert!(random <= full * 8 / 5, "{random} leaves instead of {full}");
}

#[test]
fn leaves_that_lose_their_rows_are_merged() {
    let mut rows = Tree::default();
    let count = 100 * LEAF_ROWS as u64;
    for key in 0..count {
        put(&mut rows, &key.to_be_bytes(), key);
    }
    for key in (0..count).filter(|key| key % LEAF_ROWS as u64 != 0) {
        assert!(rows.remove(Probe::new(&key.to_be_bytes()), 1).is_some());
    }
    assert_eq!(rows.len(), 100);
    let leaves = leaves(&rows).len();
    assert!(leaves <= 100 * 4 / LEAF_ROWS + 1, "{leaves} leaves of one row each");
}

#[test]
fn a_row_takes_values_of_any_length() {
    let mut row = PackedRow::new(b"key", b"one", 1, Expiry::NEVER);
    let ends = |at_ms, lease| Expiry { at_ms, lease };
    for (value, version, expiry) in [
        ("two", 2, Expiry::NEVER),
        ("longer", 3, Expiry::NEVER),
        ("", 4, Expiry::NEVER),
        ("", 5, ends(7, 0)),
        ("a", 6, ends(7, 0)),
        ("b", 7, ends(8, 0)),
        ("c", 8, ends(8, 9)),
        ("d", 9, Expiry::NEVER),
    ] {
        row.set(value.as_bytes(), version, expiry);
        assert_eq!((row.key(), row.row()), (&b"key"[..], RowRef { value: value.as_bytes(), version, expiry }));
    }
}

proptest! {
    #[test]
    fn a_row_is_stored_as_the_api_encodes_it(
        key in prop::collection::vec(any::<u8>(), 0..200),
        value in prop::collection::vec(any::<u8>(), 0..20_000),
        version in prop_oneof![Just(0), any::<u64>()],
        (at_ms, lease) in prop_oneof![Just((0, 0)), (1..=u64::MAX, Just(0)), (1..=u64::MAX, 1..=u64::MAX)],
    ) {
        let expiry = Expiry { at_ms, lease };
        let row = PackedRow::new(&key, &value, version, expiry);
        prop_assert_eq!(row.parts(), (&key[..], RowRef { value: &value, version, expiry }));
        prop_assert_eq!(row.size(), (key.len() + value.len()) as u64);
        let mut want = v1::Row { key: key.into(), value: value.into(), version: 0, expires: at_ms, lease };
        for keys_only in [false, true] {
            let (sent_version, fields) = row.encoded_fields(keys_only);
            prop_assert_eq!((sent_version, &v1::Row::decode(fields).unwrap()), (version, &want));
            want = v1::Row { key: want.key, ..v1::Row::default() };
        }
    }
}
