//! The shape of the tree: how full its leaves are, and which rows an operation reads.

use super::*;
use crate::codec::mix;
use crate::table::leaf::LEAF_ROWS;
use crate::table::row::{Expiry, rows_read_by};

/// Enough rows for hundreds of blocks.
const ROWS: u64 = 8_000;
/// Rows of [`put`] in the heaviest block.
const BLOCK_ROWS: u64 = BLOCK_WEIGHT_MAX / crate::table::sums::weight(1, 16);

fn put(tree: &mut Tree, key: u64, expiry: Expiry) {
    tree.put(Probe::new(&key.to_be_bytes()), RowRef { value: &key.to_be_bytes(), version: 1, expiry }, false);
}

fn tree_of(keys: impl IntoIterator<Item = u64>) -> Tree {
    let mut tree = Tree::default();
    keys.into_iter().for_each(|key| put(&mut tree, key, Expiry::NEVER));
    tree.audit();
    tree
}

/// How full the leaves are, in percent.
fn fill(tree: &Tree) -> u64 {
    100 * tree.sums.rows / tree.blocks.iter().map(|block| (block.leaves.len() * LEAF_ROWS) as u64).sum::<u64>()
}

/// The last leaf of each block is half empty, and blocks have only a few leaves here.
#[test]
fn leaves_are_filled_in_any_order() {
    let in_batches = |key: u64| ((key / 160) ^ 1) * 160 + key % 160;
    let fills = [
        fill(&tree_of(0..ROWS)),
        fill(&tree_of((0..ROWS).rev())),
        fill(&tree_of((0..ROWS).map(|key| key ^ 1))),
        fill(&tree_of((0..ROWS).map(in_batches))),
        fill(&tree_of((0..ROWS).map(mix))),
    ];
    assert!(fills.iter().zip([80, 60, 75, 60, 55]).all(|(fill, least)| *fill >= least), "{fills:?}");
}

#[test]
fn leaves_and_blocks_that_lose_their_rows_are_merged() {
    let mut tree = tree_of(0..ROWS);
    let mut keys: Vec<u64> = (0..ROWS).filter(|key| key % 20 != 0).collect();
    keys.sort_by_key(|key| mix(*key));
    for key in keys {
        assert!(tree.remove(Probe::new(&key.to_be_bytes()), None, 2, false).is_some());
    }
    tree.audit();
    assert!(fill(&tree) >= 40, "{} %", fill(&tree));
    assert!(tree.blocks.len() as u64 <= 3 * tree.sums.rows / BLOCK_ROWS, "{} blocks", tree.blocks.len());
}

#[test]
fn a_run_of_removals_copies_no_row_that_is_about_to_go() {
    let keys = Vec::from_iter((100..ROWS - 100).map(u64::to_be_bytes));
    let mut tree = tree_of(0..ROWS);
    let read = rows_read_by(|| {
        for (at, key) in keys.iter().enumerate() {
            tree.remove(Probe::new(key), keys.get(at + 1).map(|next| &next[..]), 2, false).unwrap();
        }
    });

    tree.audit();
    assert!(read <= 3 * ROWS, "{read} rows were read");
    assert!(tree.blocks.len() as u64 <= 3 * tree.sums.rows / BLOCK_ROWS, "{} blocks", tree.blocks.len());
}

#[test]
fn a_load_in_ascending_order_copies_no_row() {
    let mut tree = Tree::default();
    assert_eq!(rows_read_by(|| (0..ROWS).for_each(|key| put(&mut tree, key, Expiry::NEVER))), 0);
}

#[test]
fn a_count_a_split_and_the_deletion_of_a_range_read_only_blocks_at_the_ends() {
    let mut tree = tree_of((0..ROWS).map(mix));
    let [start, middle, end] = [1_u64, 9, 15].map(|sixteenths| (sixteenths << 60).to_be_bytes());
    assert_eq!(rows_read_by(|| assert!(tree.count((&start, Some(&end))) > ROWS / 2)), 0);
    let read = rows_read_by(|| assert!(tree.split_off(&middle).sums.rows > ROWS / 3));
    assert!(read <= 4 * BLOCK_ROWS, "a split has read {read} rows");
    let read = rows_read_by(|| assert!(tree.cut_out((&start, Some(&middle)), 2).sums.rows > ROWS / 3));
    assert!(read <= 8 * BLOCK_ROWS, "a deletion has read {read} rows");
    tree.audit();
}

#[test]
fn a_hashed_split_of_sorted_blocks_reads_few_rows_even_after_writes_to_all_of_them() {
    let at = [0x80];
    let mut tree = tree_of((0..ROWS).map(mix));
    let mut unsorted = tree.clone();
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        next = tree.sort_for_split(&at, &from).map(<[u8]>::to_vec);
    }
    for tree in [&mut tree, &mut unsorted] {
        (0..ROWS).for_each(|key| put(tree, mix(key), Expiry::NEVER));
    }
    // Merges of light blocks read rows, too. Blocks are tiny here, so this counts without them.
    let read = |tree: &Tree| rows_read_by(|| tree.blocks.iter().for_each(|block| drop(block.clone().partition(&at))));
    assert!(read(&tree) < ROWS / 100, "{} rows", read(&tree));
    assert!(read(&unsorted) >= ROWS);
    let moved = tree.extract(&at);
    assert_eq!(moved.sums, unsorted.extract(&at).sums);
    assert!(moved.sums.rows > ROWS / 3 && tree.sums.rows > ROWS / 3);
    moved.audit();
    tree.audit();
}

#[test]
fn a_coarse_sample_reads_one_row_of_each_block_and_has_all_bytes() {
    let tree = tree_of((0..ROWS).map(mix));
    let read =
        rows_read_by(|| assert_eq!(tree.sample(true).iter().map(|(_, bytes)| bytes).sum::<u64>(), tree.sums.bytes));
    assert_eq!(read, tree.blocks.len() as u64);
}

#[test]
fn expiry_looks_only_into_blocks_and_rows_that_may_be_due() {
    let mut tree = tree_of(0..ROWS);
    put(&mut tree, 100, Expiry { at_ms: 7, lease: 0 });
    put(&mut tree, 5_000, Expiry { at_ms: 5, lease: 0 });
    // A look into any other block would find these times, and correct them.
    let others = || tree.blocks.iter().filter(|block| block.next_end_ms == 0);
    let marked = others().count();
    tree.blocks.iter_mut().filter(|block| block.next_end_ms == 0).for_each(|block| block.leaves[0].next_end_ms = 1);
    let mut quota = UpkeepQuota::STEP;
    let read =
        rows_read_by(|| assert_eq!(tree.ended(6, &mut quota, |_| false), (vec![5_000_u64.to_be_bytes().into()], 7)));
    assert_eq!(read, 1);
    assert_eq!(tree.blocks.iter().filter(|block| block.leaves[0].next_end_ms == 1).count(), marked);
}

#[test]
fn a_large_row_stays_where_it_is() {
    let mut tree = Tree::default();
    let probe = Probe::new(&[0x80]);
    let large = |version| RowRef { value: &[7; 600], version, expiry: Expiry::NEVER };
    tree.put(probe, large(1), false);
    let address = tree.get(probe).unwrap().bytes().as_ptr();
    (0..500).for_each(|key| put(&mut tree, mix(key), Expiry::NEVER));
    (0..400).for_each(|key| _ = tree.remove(Probe::new(&mix(key).to_be_bytes()), None, 2, false));
    tree.put(probe, large(3), false);
    let mut tree = tree.split_off(&[0x70]).extract(&meridian_base::key::token(probe.key).to_be_bytes());
    let gone = tree.remove(probe, None, 4, true).unwrap().row.unwrap();
    assert_eq!(gone.bytes().as_ptr(), address);
}
