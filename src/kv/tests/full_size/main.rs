//! Tests of the store with leaves and blocks of their real sizes: the memory that it holds, and its digests beside release 0.5.
//!
//! They count the bytes that the store holds. `benches/pure/resident.rs` measures those of the process.

mod one_log;
mod replica;
#[cfg(debug_assertions)]
mod upkeep;

use meridian_base::key::Layout;
use meridian_kv::{Restore, Store};
use replica::{Dice, Replica, delete, delete_range, put};

fn assert_trace_of_0_5(layout: Layout) {
    let recorded = include_str!("digests-0.5.txt").lines().filter(|line| line.starts_with(&format!("{layout:?}")));
    assert_eq!(Vec::from_iter(one_log::trace(layout).lines()), Vec::from_iter(recorded));
}

#[test]
fn an_ordered_partition_has_the_digests_of_release_0_5() {
    assert_trace_of_0_5(Layout::Ordered);
}

#[test]
fn a_hashed_partition_has_the_digests_of_release_0_5() {
    assert_trace_of_0_5(Layout::Hashed);
}

fn loaded(rows: impl IntoIterator<Item = u64>, value_bytes: u64) -> Replica {
    let mut replica = Replica::new(Layout::Ordered);
    replica.for_rows(rows, |row| put(row, value_bytes));
    replica
}

/// Asserts that a store holds at most a third more than one that has loaded the same rows from a snapshot.
fn assert_is_dense(store: &mut Store) {
    let mut restore = Restore::new();
    store.freeze();
    std::iter::from_fn(|| store.freeze_next(1 << 17)).for_each(|chunk| restore.feed(&chunk).expect("a sound snapshot"));
    let fresh = restore.finish().expect("a whole snapshot").held_bytes();
    assert!(fresh > store.bytes());
    assert!(store.held_bytes() <= fresh * 4 / 3, "{} bytes are held, and {fresh} after a load", store.held_bytes());
}

#[test]
fn a_row_holds_at_most_24_bytes_more_than_its_key_and_value() {
    for (count, value_bytes) in [(60_000, 100), (60_000, 200)] {
        for rows in [(0..count).collect(), (0..count).rev().collect(), Dice(1).shuffled(count)] {
            let store = loaded(rows, value_bytes).store;
            let more = (store.held_bytes() - store.bytes()) / count;
            assert!((16..=24).contains(&more), "{more} bytes more for values of {value_bytes}");
        }
    }
}

#[test]
fn a_small_partition_holds_little() {
    let mut replica = loaded(0..3, 10);
    assert!(replica.store.held_bytes() < 1_200, "{}", replica.store.held_bytes());
    replica.for_rows(0..20_000, |row| put(row, 100));
    replica.for_rows(3..20_000, delete);
    assert!(replica.store.held_bytes() < 1_600, "{}", replica.store.held_bytes());
}

#[test]
fn memory_returns_when_nine_of_ten_rows_are_deleted() {
    for (count, value_bytes) in [(100_000, 16), (50_000, 200), (4_000, 5_000), (400, 50_000)] {
        let mut replica = loaded(0..count, value_bytes);
        replica.for_rows(Dice(2).shuffled(count).into_iter().skip(count as usize / 10), delete);
        assert_is_dense(&mut replica.store);
    }
}

#[test]
fn memory_follows_values_that_grow() {
    let mut replica = loaded(0..15_000, 200);
    for (value_bytes, spared) in [(280, 11), (350, 13), (410, 7), (480, 9), (600, 10)] {
        replica.for_rows(Dice(spared).shuffled(15_000).into_iter().filter(|row| row % spared != 0), |row| {
            put(row, value_bytes)
        });
        assert_is_dense(&mut replica.store);
    }
}

#[test]
fn memory_returns_when_nine_of_ten_values_shrink() {
    let mut replica = Replica::new(Layout::Ordered);
    for value_bytes in [2_500, 3_500, 5_000, 7_000, 20_000] {
        let rows = value_bytes * 10_000..value_bytes * 10_000 + 8_000_000 / value_bytes;
        replica.for_rows(rows.clone(), |row| put(row, value_bytes));
        replica.for_rows(rows.filter(|row| row % 10 != 0), |row| put(row, 4));
        assert_is_dense(&mut replica.store);
    }
}

#[test]
fn the_caller_gets_the_rows_of_a_deleted_range_to_free() {
    let mut replica = loaded(0..50_000, 100);
    replica.apply([delete_range(1_000, 46_000)]);
    assert!(replica.store.take_garbage().is_some());
    assert_is_dense(&mut replica.store);
    replica.apply([delete_range(0, 48_000)]);
    replica.apply([]);
    assert!(replica.store.take_garbage().is_none(), "the next entry frees what was not taken");
}

#[test]
fn a_repack_goes_through_all_rows_in_steps_and_frees_the_dead_bytes() {
    let mut replica = loaded(Dice(3).shuffled(10_000), 1_000);
    replica.for_rows((0..5_000).step_by(10), delete);
    let mut store = replica.store;
    let rows = store.export();
    let held = store.held_bytes();
    let dead = store.dead_bytes();
    assert!(dead >= 500 * 1_016, "{dead}");
    let steps = std::iter::successors(store.repack(&[], 0), |from| store.repack(from, 0)).count();
    assert!((4..12).contains(&steps), "{steps} steps");
    assert_eq!((store.export(), store.dead_bytes()), (rows, 0));
    assert!(store.held_bytes() < held - dead * 3 / 4);
}
