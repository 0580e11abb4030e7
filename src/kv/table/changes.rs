//! The changes of a history, with two indexes: by version, in which order they are read, and by key.
//!
//! A split must divide the changes by their keys, and requests wait meanwhile. So the node first *sorts* them, in steps: those
//! that will go to the child move to a second pair of indexes, and so do new ones. Reads merge both sides. The split then hands
//! the second pair over.
//!
//! Invariants:
//! * a change is on one side, in both of its indexes;
//! * the changes that [`Sorting::unsorted`] does not cover are on the side of their key.

use super::row::PackedRow;
use super::sides::{self, MOVES, STAYS};
use meridian_base::{
    effort::{self, QUOTA_BYTES},
    invariant,
    key::{Layout, Version},
};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Unbounded};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Bytes that a change takes besides its key and the row before it.
pub(super) const ENTRY_BYTES: u64 = 128;
/// Moving or forgetting a change takes about as long as copying this many bytes.
pub(super) const CHANGE_EFFORT_BYTES: u64 = 512;
/// The changes that one step sorts.
const SORTED_PER_STEP: usize = if cfg!(test) { 7 } else { (QUOTA_BYTES / CHANGE_EFFORT_BYTES) as usize };

/// A key, shared by the two indexes.
pub(super) type Key = Arc<[u8]>;
/// The version and the key of a change.
pub(super) type ChangeId = (Version, Key);
/// The row before a change; `None` if there was none.
type Before = Option<PackedRow>;

pub(super) fn entry_bytes(key: &[u8], before: Option<&PackedRow>) -> u64 {
    ENTRY_BYTES + key.len() as u64 + before.map_or(0, PackedRow::size)
}

/// The changes of one side.
#[derive(Debug, Default)]
struct Indexes {
    by_version: BTreeMap<ChangeId, Before>,
    by_key: BTreeSet<(Key, Version)>,
    bytes: u64,
}

impl Indexes {
    fn insert(&mut self, (version, key): ChangeId, before: Before) {
        self.bytes += entry_bytes(&key, before.as_ref());
        self.by_key.insert((Arc::clone(&key), version));
        let known = self.by_version.insert((version, key), before);
        invariant!(known.is_none(), "a key changes once in a version: {version}");
    }

    /// To be called for a change that was taken out of `by_version`.
    fn note_removed(&mut self, (version, key): &ChangeId, before: Option<&PackedRow>) {
        self.bytes -= entry_bytes(key, before);
        self.by_key.remove(&(Arc::clone(key), *version));
    }
}

/// The split for which the changes are sorted.
#[derive(Debug)]
struct Sorting {
    at: Box<[u8]>,
    layout: Layout,
    /// The changes that may still be on the wrong side. `None`: there is no such change.
    unsorted: Option<RangeInclusive<ChangeId>>,
}

impl Sorting {
    fn side_of(&self, key: &[u8]) -> usize {
        match self.layout {
            Layout::Ordered if key < &*self.at => STAYS,
            Layout::Ordered => MOVES,
            Layout::Hashed => sides::side_of(key, &self.at),
        }
    }
}

/// Changes of rows, each with the row before it.
#[derive(Debug, Default)]
pub(super) struct Changes {
    sides: [Indexes; 2],
    sorting: Option<Sorting>,
}

impl Changes {
    pub(super) fn len(&self) -> u64 {
        self.sides.iter().map(|side| side.by_version.len() as u64).sum()
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.sides[STAYS].bytes + self.sides[MOVES].bytes
    }

    pub(super) fn insert(&mut self, id: ChangeId, before: Before) {
        let side = self.sorting.as_ref().map_or(STAYS, |sorting| sorting.side_of(&id.1));
        self.sides[side].insert(id, before);
    }

    pub(super) fn oldest_version(&self) -> Option<Version> {
        self.sides.iter().filter_map(|side| side.by_version.first_key_value()).map(|((version, _), _)| *version).min()
    }

    pub(super) fn remove_oldest(&mut self) -> Option<(ChangeId, Before)> {
        let [staying, moving] = self.sides.each_ref().map(|side| side.by_version.keys().next());
        let is_moving = moving.is_some() && staying.is_none_or(|staying| moving < Some(staying));
        let side = &mut self.sides[if is_moving { MOVES } else { STAYS }];

        let (id, before) = side.by_version.pop_first()?;
        side.note_removed(&id, before.as_ref());
        Some((id, before))
    }

    /// The changes from `start` on, in the order of version and key.
    pub(super) fn oldest_first<'a>(
        &'a self,
        start: Bound<&ChangeId>,
    ) -> impl Iterator<Item = (&'a ChangeId, &'a Before)> + use<'a> {
        merged(self.sides.each_ref().map(|side| side.by_version.range((start, Unbounded))), Ordering::Less)
    }

    pub(super) fn newest_first(&self) -> impl Iterator<Item = (&ChangeId, &Before)> {
        merged(self.sides.each_ref().map(|side| side.by_version.iter().rev()), Ordering::Greater)
    }

    /// All changes, in no order.
    pub(super) fn into_all(self) -> impl Iterator<Item = (ChangeId, Before)> {
        self.sides.into_iter().flat_map(|side| side.by_version)
    }

    /// The first change of a key after this version: its version, and the row before it.
    pub(super) fn next_of(&self, key: Key, version: Version) -> Option<(Version, Option<&PackedRow>)> {
        let from = (key, version);
        let (_, next) = self.next_by_key(Excluded(&from), false).filter(|(next, _)| *next == from.0)?;
        let id = (*next, from.0);
        self.sides.iter().find_map(|side| side.by_version.get(&id)).map(|before| (*next, before.as_ref()))
    }

    /// The first change from `edge` on in the order of keys, or the last one before it.
    pub(super) fn next_by_key(&self, edge: Bound<&(Key, Version)>, reverse: bool) -> Option<&(Key, Version)> {
        let sides = self.sides.iter();
        match reverse {
            true => sides.filter_map(|side| side.by_key.range((Unbounded, edge)).next_back()).max(),
            false => sides.filter_map(|side| side.by_key.range((edge, Unbounded)).next()).min(),
        }
    }

    /// Takes one step that sorts the changes for a split at this position. Returns whether more steps are needed.
    pub(super) fn sort_for_split(&mut self, at: &[u8], layout: Layout) -> bool {
        // Later changes get their side when they are inserted. So the steps end, however fast the writes are.
        let known = self.sorting.take().filter(|sorting| *sorting.at == *at && sorting.layout == layout);
        let mut sorting = known.unwrap_or_else(|| {
            let unsorted = self.newest_first().next().map(|(newest, _)| (0, Key::default())..=newest.clone());
            Sorting { at: at.into(), layout, unsorted }
        });

        if let Some((first, last)) = sorting.unsorted.take().map(RangeInclusive::into_inner) {
            let unsorted = self.oldest_first(Bound::Included(&first)).map(|(id, _)| id).take_while(|id| **id <= last);
            let mut ids: Vec<ChangeId> = unsorted.take(SORTED_PER_STEP + 1).cloned().collect();
            if ids.len() > SORTED_PER_STEP {
                sorting.unsorted = ids.pop().map(|next| next..=last);
            }
            for id in ids {
                self.move_to(sorting.side_of(&id.1), id);
            }
        }

        self.sorting.insert(sorting).unsorted.is_some()
    }

    /// Moves a change to this side, unless it is there.
    fn move_to(&mut self, side: usize, id: ChangeId) {
        effort::spend(CHANGE_EFFORT_BYTES);
        let other = &mut self.sides[if side == STAYS { MOVES } else { STAYS }];
        if let Some(before) = other.by_version.remove(&id) {
            other.note_removed(&id, before.as_ref());
            self.sides[side].insert(id, before);
        }
    }

    /// Removes the changes at positions from `at` on, and returns them. Sorts those that are not sorted yet.
    pub(super) fn split_off(&mut self, at: &[u8], layout: Layout) -> Self {
        while self.sort_for_split(at, layout) {}
        self.sorting = None;
        Self { sides: [std::mem::take(&mut self.sides[MOVES]), Indexes::default()], sorting: None }
    }

    /// Asserts the invariants, and the sums of bytes.
    pub(super) fn audit(&self) {
        for (at, side) in self.sides.iter().enumerate() {
            let mut bytes = 0;
            for (id @ (version, key), before) in &side.by_version {
                bytes += entry_bytes(key, before.as_ref());
                invariant!(side.by_key.contains(&(Arc::clone(key), *version)), "each change is in both indexes");

                let is_placed = self.sorting.as_ref().map_or(at == STAYS, |sorting| {
                    sorting.side_of(key) == at || sorting.unsorted.as_ref().is_some_and(|range| range.contains(id))
                });
                invariant!(is_placed, "a sorted change is on the side of its key");
            }
            invariant!(side.by_key.len() == side.by_version.len(), "each change is in both indexes");
            invariant!(side.bytes == bytes, "the counted bytes are those of the changes");
        }
    }
}

/// Merges the changes of both sides. Each change compares to the next one as `order` says.
fn merged<'a>(
    sides: [impl Iterator<Item = (&'a ChangeId, &'a Before)>; 2],
    order: Ordering,
) -> impl Iterator<Item = (&'a ChangeId, &'a Before)> {
    let [mut staying, mut moving] = sides.map(Iterator::peekable);
    std::iter::from_fn(move || match moving.peek() {
        None => staying.next(),
        Some(&(other, _)) => staying.next_if(|&(id, _)| id.cmp(other) == order).or_else(|| moving.next()),
    })
}
