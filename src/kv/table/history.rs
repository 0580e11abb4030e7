//! The history of a partition's rows: what was replaced or removed lately, for clients that watch keys.
//!
//! [`Table`](super::Table) records each change here while the partition has a hold on replaced rows. An entry has the
//! key, the version of the change, and the row before it. The row *after* a change is the current row, or the row before
//! the next change of the key. So no value is stored twice.
//!
//! The history is not part of the replicated state: the digest does not contain it. Each replica builds its own from the
//! log, and continues it from its snapshot after a restart. So replicas can differ in how far back they remember. Each
//! position has a *horizon*: changes up to this version may have been forgotten.
//!
//! Example: `a` is put at version 5 and removed at version 8. The history has `(5, a, nothing)` and `(8, a, the row of
//! version 5)`. A reader that has seen everything up to version 4 gets both changes. The value of the first one is that
//! of the row before the second one.
//!
//! A large range deletion has no entry for each row: see [`super::cleared`]. Readers get its rows as changes all the same.
//!
//! Invariants:
//! * each change of a row with a version above its horizon is remembered;
//! * entries are forgotten in the order of their versions.

use super::changes::{CHANGE_EFFORT_BYTES, Changes, Key, entry_bytes};
use super::cleared::{ClearedRange, ClearedRanges, HistoryGap};
use super::held_ranges::HeldRanges;
use super::row::{PackedRow, RowRef, StoredRow};
use super::tree::Tree;
use bytes::Bytes;
use meridian_base::plant::{Bug, planted};
use meridian_base::{
    effort, invariant,
    key::{Layout, Span, Version, successor},
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

/// Twice the largest batch. Watchers that keep up miss nothing if a history may have this many bytes.
pub const HISTORY_BYTES_MIN: u64 = if cfg!(test) { 1 << 10 } else { 4 << 20 };

/// Most positions from which on the horizon is another one. Beyond this, all get the highest.
const HORIZONS_MAX: usize = 64;

/// Passing this many changes in the index by version takes about as long as finding one key in the other index.
const CHANGES_PER_KEY: usize = if cfg!(test) { 2 } else { 16 };
/// Most changes whose keys a read puts in order. Writers wait meanwhile.
const SORTED_CHANGES_MAX: usize = 65_536;

/// Horizons by the first position of their interval. An interval ends where the next one begins, and the first one begins
/// with the empty position.
pub(crate) type Horizons = BTreeMap<Bytes, Version>;

/// A change in a snapshot: its version and key, and the row before it.
pub(crate) type Recorded = (Version, Box<[u8]>, Option<PackedRow>);

/// Up to where changes have been read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Position {
    /// Changes with lower versions have been read.
    pub version: Version,
    /// The changes with this version have been read up to this key. `None`: all of them.
    pub key: Option<Bytes>,
}

impl Position {
    /// All changes up to this version have been read.
    #[must_use]
    pub const fn after(version: Version) -> Self {
        Self { version, key: None }
    }
}

/// A change of one row.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Version of the change.
    pub version: Version,
    /// The row after the change; `None` if it was removed.
    pub row: Option<RowRef<'a>>,
    /// The row before the change; `None` if there was none.
    pub before: Option<RowRef<'a>>,
}

/// The row before a change. It is read only on demand, because readers pass over the changes of other keys.
#[derive(Clone, Copy)]
pub(crate) enum RowBefore<'a> {
    Single(&'a PackedRow),
    Cleared(StoredRow<'a>),
}

impl<'a> RowBefore<'a> {
    pub(crate) fn row(self) -> RowRef<'a> {
        match self {
            Self::Single(row) => row.row(),
            Self::Cleared(row) => row.row(),
        }
    }
}

/// A change in the history: its version and key, and the row before it.
type Remembered<'a> = (Version, &'a [u8], Option<RowBefore<'a>>);

/// The newest changes of a partition, for the neighbour that it is merged into, in the form that old logs have.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exported {
    /// Changes up to this version are missing.
    pub(crate) horizon: Version,
    /// In ascending order of version and key, with the row before the change.
    pub(crate) changes: Vec<Recorded>,
}

/// The changes of a partition's rows that are remembered.
#[derive(Debug)]
pub(crate) struct History {
    changes: Changes,
    cleared: ClearedRanges,
    /// The forgotten rows that long scans need.
    pub(crate) held: HeldRanges,
    /// Changes up to this version may have been forgotten. The partitions that this one was merged from can differ.
    horizons: Horizons,
    /// No change has a higher version.
    last_change: Version,
    /// Up to this version, changes may be missing here that other replicas have.
    shortened_until: Version,
    /// The effort that the current step may still spend on forgetting. `None`: any.
    forgetting_left: Option<u64>,
    /// Whether the last attempt to forget changes has met a limit.
    has_needless: bool,
}

impl History {
    /// A history that begins now. It knows nothing of the changes up to version `since`.
    pub(crate) fn new(since: Version) -> Self {
        Self {
            changes: Changes::default(),
            cleared: ClearedRanges::default(),
            held: HeldRanges::default(),
            horizons: BTreeMap::from([(Bytes::new(), since)]),
            last_change: since,
            shortened_until: 0,
            forgetting_left: None,
            has_needless: false,
        }
    }

    /// A history that continues one from a snapshot.
    pub(crate) fn restored(last_change: Version, horizons: Horizons, changes: Vec<Recorded>) -> Self {
        let mut history = Self { horizons, ..Self::new(last_change) };
        // A snapshot does not say why its history begins where it does.
        history.shortened_until = history.horizon(&[], None);
        changes.into_iter().for_each(|(version, key, before)| history.record(&key, version, before));
        history
    }

    /// Asserts that the indexes agree, and that the changes have possible versions.
    pub(super) fn audit(&self) {
        self.changes.audit();
        self.held.audit();
        for ((version, _), before) in self.changes.oldest_first(Unbounded) {
            invariant!(*version <= self.last_change, "no change is newer than the last one");
            invariant!(before.as_ref().is_none_or(|row| row.row().version < *version), "a change follows its row");
        }
    }

    /// The horizons for a snapshot, which has no gaps. In a hashed layout, a gap raises the horizon of all positions.
    pub(crate) fn horizons(&self, layout: Layout) -> Horizons {
        let mut horizons = self.horizons.clone();
        for HistoryGap { version, keys } in &self.cleared.gaps {
            let positions = if layout == Layout::Ordered { keys.clone() } else { Span::all() };
            for edge in [&positions.start].into_iter().chain(&positions.end) {
                horizons.insert(edge.clone(), highest(&horizons, edge, Some(edge)));
            }
            horizons.range_mut::<[u8], _>(positions.bounds()).for_each(|(_, old)| *old = (*version).max(*old));
        }
        simplified(horizons)
    }

    pub(crate) fn last_change(&self) -> Version {
        self.last_change
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.change_bytes() + self.held.bytes()
    }

    fn change_bytes(&self) -> u64 {
        self.changes.bytes() + self.cleared.bytes()
    }

    pub(crate) fn len(&self) -> u64 {
        self.changes.len() + self.cleared.rows() + self.held.rows()
    }

    /// How many of the oldest changes are not newer than `until`, or exceed `bytes_max`. Stops counting above `most`.
    pub(crate) fn count_needless(&self, until: Version, bytes_max: u64, most: u64) -> u64 {
        let bytes_max = self.change_bytes_max(bytes_max);
        let mut bytes = self.change_bytes();
        let mut count = 0;
        for ((version, key), before) in self.changes.oldest_first(Unbounded) {
            if count > most || *version > until && bytes <= bytes_max {
                break;
            }
            bytes -= entry_bytes(key, before.as_ref());
            count += 1;
        }
        count
    }

    /// Bytes of the changes after this version. Stops counting when they exceed `bytes_max`.
    pub(crate) fn bytes_after(&self, version: Version, bytes_max: u64) -> u64 {
        let mut bytes = self.cleared.after(version).iter().map(ClearedRange::bytes).sum();
        for ((_, key), before) in self.changes.newest_first().take_while(|((at, _), _)| *at > version) {
            bytes += entry_bytes(key, before.as_ref());
            if bytes > bytes_max {
                break;
            }
        }
        bytes
    }

    /// Adds a change, with the row before it.
    pub(crate) fn record(&mut self, key: &[u8], version: Version, before: Option<PackedRow>) {
        self.last_change = self.last_change.max(version);
        self.add(key, version, before);
    }

    /// Adds the removal of all these rows.
    pub(super) fn record_cleared(&mut self, version: Version, rows: Arc<Tree>) {
        self.last_change = self.last_change.max(version);
        if let Some(smallest) = ClearedRange::new(version, rows).and_then(|range| self.cleared.push(range)) {
            self.add_each(&smallest);
        }
    }

    fn add_each(&mut self, range: &ClearedRange) {
        for row in range.rows(&range.keys, false) {
            self.add(row.key(), range.version, Some(row.to_packed()));
        }
    }

    /// Takes the blocks of the deletions that were forgotten.
    pub(super) fn take_needless_blocks(&mut self) -> Option<Vec<Arc<Tree>>> {
        (!self.cleared.needless.is_empty()).then(|| std::mem::take(&mut self.cleared.needless))
    }

    fn add(&mut self, key: &[u8], version: Version, before: Option<PackedRow>) {
        // So forgetting keeps up with any rate of writes.
        if let Some(left) = &mut self.forgetting_left {
            *left += 2 * entry_bytes(key, before.as_ref()).max(CHANGE_EFFORT_BYTES);
        }
        self.changes.insert((version, key.into()), before);
    }

    /// From now on, forgetting old changes stops after this effort, and twice that of the new changes.
    pub(super) const fn limit_forgetting(&mut self, bytes: Option<u64>) {
        self.forgetting_left = bytes;
    }

    /// Whether a limit has kept changes from being forgotten.
    pub(crate) const fn has_needless(&self) -> bool {
        self.has_needless
    }

    /// Forgets the changes up to this version.
    pub(crate) fn forget_until(&mut self, mut version: Version) {
        if planted(Bug::HistoryDroppedEarly) {
            version = self.last_change.saturating_sub(1);
        }
        self.forget_some(version, usize::MAX);
    }

    /// Forgets the changes up to this version, but at most `count_max` of them.
    pub(crate) fn forget_some(&mut self, version: Version, count_max: usize) {
        // A deletion that a scan needs stays as it is. That takes less time and memory than copies of its rows.
        while let Some(range) = self.cleared.take_first(|range| range.version <= version && !self.held.needs(range)) {
            self.raise_horizons(range.version);
        }

        let is_due = |history: &Self| history.changes.oldest_version().is_some_and(|oldest| oldest <= version);
        for _ in 0..count_max {
            if !is_due(self) || self.forgetting_left == Some(0) {
                break;
            }
            let effort = self.forget_first();
            self.forgetting_left = self.forgetting_left.map(|left| left.saturating_sub(effort));
        }
        self.has_needless = is_due(self);
    }

    /// The part of `bytes_max` that the changes may take. Held rows can take half of it from them, so that neither a scan nor a
    /// watcher ends the other.
    fn change_bytes_max(&self, bytes_max: u64) -> u64 {
        let least = (bytes_max / 2).max(bytes_max.min(HISTORY_BYTES_MIN));
        bytes_max.saturating_sub(self.held.bytes()).max(least)
    }

    /// Forgets the oldest changes, and then narrows holds, until at most `bytes_max` are left. Below twice
    /// [`HISTORY_BYTES_MIN`], held rows can take up to half as much again.
    pub(crate) fn shrink_to(&mut self, bytes_max: u64) {
        while let most = self.change_bytes_max(bytes_max)
            && self.change_bytes() > most
        {
            // A deletion that can never fit must not push out the changes of other keys.
            let oldest = self.changes.oldest_version().unwrap_or(Version::MAX);
            let too_large = self.cleared.take_first(|range| range.bytes() > most);
            if let Some(range) = too_large.or_else(|| self.cleared.take_first(|range| range.version <= oldest)) {
                self.shortened_until = self.shortened_until.max(range.version);
                self.leave_gap(&range, bytes_max);
            } else {
                self.shortened_until = self.shortened_until.max(oldest);
                self.forget_first();
            }
        }
        self.held.shrink_to(bytes_max.saturating_sub(self.change_bytes()).max(bytes_max / 2));
    }

    /// Notes that this history lacks a deletion. Holds get its rows, up to `bytes_max`.
    fn leave_gap(&mut self, range: &ClearedRange, bytes_max: u64) {
        self.held.keep_cleared(range, bytes_max);
        self.add_gap(HistoryGap { version: range.version, keys: range.keys.clone() });
    }

    fn add_gap(&mut self, gap: HistoryGap) {
        if let Some(oldest) = self.cleared.add_gap(gap) {
            self.raise_horizons(oldest.version);
        }
    }

    pub(crate) const fn shortened_until(&self) -> Version {
        self.shortened_until
    }

    /// Forgets the oldest change. Returns the effort, in bytes.
    fn forget_first(&mut self) -> u64 {
        let Some(((version, key), before)) = self.changes.remove_oldest() else { return 0 };
        if let Some(before) = &before {
            self.held.keep(&key, version, before);
        }
        if !planted(Bug::HistoryDroppedEarly) {
            self.raise_horizons(version);
        }

        let bytes = entry_bytes(&key, before.as_ref()).max(CHANGE_EFFORT_BYTES);
        effort::spend(bytes);
        bytes
    }

    fn raise_horizons(&mut self, version: Version) {
        self.horizons.values_mut().for_each(|horizon| *horizon = version.max(*horizon));
        self.cleared.gaps.retain(|gap| gap.version > version);
    }

    /// Changes up to this version may have been forgotten, in a partition that has the positions from `start` to `end`.
    pub(crate) fn horizon(&self, start: &[u8], end: Option<&[u8]>) -> Version {
        self.horizon_of_keys(start, end, &Span::all())
    }

    /// The same for only these keys at those positions.
    pub(crate) fn horizon_of_keys(&self, start: &[u8], end: Option<&[u8]>, keys: &Span) -> Version {
        let gaps = self.cleared.gaps.iter().filter(|gap| gap.keys.overlaps(keys));
        gaps.map(|gap| gap.version).fold(highest(&self.horizons, start, end), Version::max)
    }

    /// The version of the oldest change that time alone can make needless.
    pub(crate) fn oldest_version(&self) -> Option<Version> {
        let cleared = self.cleared.all().iter().find(|range| !self.held.needs(range));
        cleared.map(|range| range.version).into_iter().chain(self.changes.oldest_version()).min()
    }

    /// The changes after a position, in the order of version and key.
    pub(crate) fn after<'a>(&'a self, at: &Position) -> impl Iterator<Item = Remembered<'a>> + use<'a> {
        self.after_for(at, &Span::all())
    }

    /// The same for a reader of these keys. It gets single changes of other keys too, so that it can bound its work.
    pub(crate) fn after_for<'a>(
        &'a self,
        at: &Position,
        keys: &Span,
    ) -> impl Iterator<Item = Remembered<'a>> + use<'a> {
        let of_range = |range: &'a ClearedRange| {
            let unread = match &at.key {
                _ if range.version > at.version => keys.clone(),
                Some(key) if range.version == at.version => keys.intersect(&Span::new(successor(key), None)),
                _ => return None,
            };
            Some(range.rows(&unread, false).map(|row| (range.version, row.key(), Some(RowBefore::Cleared(row)))))
        };
        let cleared: Vec<_> = self.cleared.all().iter().filter_map(of_range).collect();
        let mut cleared = cleared.into_iter().flatten().peekable();

        let mut single = self.single_after(at).peekable();
        std::iter::from_fn(move || match cleared.peek() {
            None => single.next(),
            Some(next) => single.next_if(|one| (one.0, one.1) < (next.0, next.1)).or_else(|| cleared.next()),
        })
    }

    /// As [`Self::after`], without the rows of [`Self::cleared_after`].
    pub(crate) fn single_after<'a>(&'a self, at: &Position) -> impl Iterator<Item = Remembered<'a>> + use<'a> {
        let start = match &at.key {
            // No key is lower than the empty one.
            None => Included((at.version.saturating_add(1), Key::default())),
            Some(key) => Included((at.version, Key::from(successor(key).as_ref()))),
        };
        let changes = self.changes.oldest_first(start.as_ref());
        changes.map(|((version, key), before)| (*version, &**key, before.as_ref().map(RowBefore::Single)))
    }

    /// The version and the keys of each large deletion after this version, also if its rows are forgotten.
    pub(crate) fn cleared_after(&self, version: Version) -> impl Iterator<Item = (Version, &Span)> {
        let gaps = self.cleared.gaps.iter().filter(move |gap| gap.version > version);
        let ranges = self.cleared.after(version).iter();
        gaps.map(|gap| (gap.version, &gap.keys)).chain(ranges.map(|range| (range.version, &range.keys)))
    }

    /// The row of a key after its change with this version, if the key has changed again since: the row before that
    /// change.
    pub(crate) fn row_after(&self, key: &[u8], version: Version) -> Option<Option<RowRef<'_>>> {
        self.stored_after(key, version).map(|row| row.map(StoredRow::row))
    }

    fn stored_after(&self, key: &[u8], version: Version) -> Option<Option<StoredRow<'_>>> {
        let single = self.changes.next_of(Key::from(key), version);
        let cleared = self.cleared.row_between(key, version, single.map_or(Version::MAX, |(next, _)| next));
        cleared.map(Some).or_else(|| single.map(|(_, row)| row.map(PackedRow::stored)))
    }

    /// The keys of a span that have changed after `at`, in order, each with what [`Self::row_after`] says for that time.
    /// Some keys that have not changed can be among them.
    pub(crate) fn keys_at<'a>(
        &'a self,
        span: &Span,
        at: Version,
        reverse: bool,
    ) -> impl Iterator<Item = (&'a [u8], Option<Option<StoredRow<'a>>>)> + use<'a> {
        let mut single = self.single_keys_at(span, at, reverse).peekable();
        let mut cleared: Vec<_> =
            self.cleared.after(at).iter().map(|range| range.rows(span, reverse).peekable()).collect();

        std::iter::from_fn(move || {
            let heads = cleared.iter_mut().filter_map(|rows| Some(rows.peek()?.key()));
            let Some(key) = (if reverse { heads.max() } else { heads.min() }) else { return single.next() };
            if let Some(earlier) = single.next_if(|(other, _)| if reverse { *other > key } else { *other < key }) {
                return Some(earlier);
            }

            single.next_if(|(other, _)| *other == key);
            for rows in &mut cleared {
                rows.next_if(|row| row.key() == key);
            }
            Some((key, self.stored_after(key, at)))
        })
    }

    /// As [`Self::keys_at`], without the large deletions.
    ///
    /// The index by key also has keys whose changes are all older, and the index by version is not in key order. This walks the
    /// first, until its needless keys have cost as much as the second would. It returns those keys too, so that the caller
    /// can bound its work.
    fn single_keys_at<'a>(
        &'a self,
        span: &Span,
        at: Version,
        reverse: bool,
    ) -> impl Iterator<Item = (&'a [u8], Option<Option<StoredRow<'a>>>)> + use<'a> {
        let span = span.clone();
        let mut all_keys = self.keys(span.clone(), reverse);
        let mut later_keys = None;
        let mut newest_first = self.changes.newest_first().map(|(id, _)| id);
        let mut passed = 0;
        std::iter::from_fn(move || {
            let key = later_keys.as_mut().map_or_else(|| all_keys.next(), Iterator::next)?;
            let row = self.changes.next_of(Arc::clone(key), at);
            if row.is_none() && passed < SORTED_CHANGES_MAX {
                passed += CHANGES_PER_KEY;
                if newest_first.nth(CHANGES_PER_KEY - 1).is_none_or(|(version, _)| *version <= at) {
                    later_keys = Some(self.keys_changed_after(at, &span.after_key(key, reverse), reverse));
                }
            }
            Some((&**key, row.map(|(_, row)| row.map(PackedRow::stored))))
        })
    }

    /// The keys of a span that have changed after `at`, in order. A heap sorts only as many as the caller takes.
    fn keys_changed_after<'a>(
        &'a self,
        at: Version,
        span: &Span,
        reverse: bool,
    ) -> impl Iterator<Item = &'a Key> + use<'a> {
        let later = self.changes.newest_first().map(|(id, _)| id).take_while(|(version, _)| *version > at);
        let keys = later.map(|(_, key)| key).filter(|key| span.contains(key));
        // The first part orders a descending scan, and the second an ascending one.
        let mut heap: BinaryHeap<_> = keys.map(|key| (reverse.then_some(key), Reverse(key))).collect();
        let mut last = None;
        let sorted = std::iter::from_fn(move || heap.pop()).map(|(_, Reverse(key))| key);
        sorted.filter(move |key| last.replace(*key) != Some(*key))
    }

    /// The keys of a span that have changes here, in order. A key takes the same time however often it has changed.
    fn keys(&self, span: Span, reverse: bool) -> impl Iterator<Item = &Key> {
        let mut edge = match reverse {
            true => span.end.as_deref().map_or(Unbounded, |end| Excluded((Key::from(end), 0))),
            false => Included((Key::from(&*span.start), 0)),
        };
        std::iter::from_fn(move || {
            let (key, _) = self.changes.next_by_key(edge.as_ref(), reverse).filter(|(key, _)| span.contains(key))?;
            edge = Excluded((Arc::clone(key), if reverse { 0 } else { Version::MAX }));
            Some(key)
        })
    }

    /// See [`Store::sort_history_for_split`](crate::Store::sort_history_for_split).
    pub(crate) fn sort_for_split(&mut self, at: &[u8], layout: Layout) -> bool {
        self.changes.sort_for_split(at, layout)
    }

    /// Removes the changes at positions from `at` on, and returns them as a history of their own.
    pub(crate) fn split_off(&mut self, at: &[u8], layout: Layout) -> Self {
        let mut right = Self { shortened_until: self.shortened_until, ..Self::new(self.last_change) };
        // The child's horizons differ where those of this partition did.
        let first = highest(&self.horizons, at, Some(at));
        right.horizons = self.horizons.split_off(at);
        right.horizons.remove(at);
        right.horizons.insert(Bytes::new(), first);

        right.changes = self.changes.split_off(at, layout);
        right.cleared = self.cleared.split_off(at, layout);
        right.held = self.held.split_off(at, layout);
        right.has_needless = self.has_needless;
        right
    }

    /// Adds the changes of a neighbouring partition whose positions begin at `start`.
    pub(crate) fn absorb(&mut self, start: &Bytes, other: Self) {
        self.last_change = self.last_change.max(other.last_change);
        // A snapshot that was taken during this merge has horizons for the neighbour, which can be too low.
        self.horizons.retain(|from, _| from < start);
        for (from, horizon) in other.horizons {
            self.horizons.insert(from.max(start.clone()), horizon);
        }
        self.horizons = simplified(std::mem::take(&mut self.horizons));

        other.cleared.all().iter().for_each(|range| self.add_each(range));
        other.cleared.gaps.into_iter().for_each(|gap| self.add_gap(gap));
        self.held.absorb(other.held);
        for ((version, key), before) in other.changes.into_all() {
            self.add(&key, version, before);
        }
    }

    /// A copy of the newest changes, with this many bytes at most, and of as many bytes of held rows.
    pub(crate) fn newest(&self, bytes_max: u64) -> Self {
        let mut newest = Self { horizons: self.horizons.clone(), ..Self::new(self.last_change) };
        newest.cleared.gaps.clone_from(&self.cleared.gaps);
        let fits = |range: &&ClearedRange| self.bytes_after(range.version - 1, bytes_max) <= bytes_max;
        let (kept, left_out): (Vec<_>, Vec<_>) = self.cleared.all().iter().partition(fits);
        for range in kept {
            newest.cleared.push(range.clone());
        }

        let mut changes = self.changes.newest_first().peekable();
        while let Some(((version, key), before)) =
            changes.next_if(|((_, key), before)| newest.bytes() + entry_bytes(key, before.as_ref()) <= bytes_max)
        {
            newest.add(key, *version, before.clone());
        }
        if let Some(((version, _), _)) = changes.peek() {
            newest.raise_horizons(*version);
        }

        // The copy has forgotten the other changes, so its holds need their rows.
        newest.held = self.held.clone();
        for ((version, key), before) in changes.take_while(|_| !self.held.is_empty()) {
            before.iter().for_each(|before| newest.held.keep(key, *version, before));
        }
        left_out.into_iter().for_each(|range| newest.leave_gap(range, bytes_max));
        newest.held.shrink_to(bytes_max);
        newest
    }

    /// The same, in the form that old logs have.
    pub(crate) fn export(&self, bytes_max: u64) -> Exported {
        let newest = self.newest(bytes_max);
        let horizon = newest.horizon(&[], None);
        let changes = newest.after(&Position::after(0));
        let changes = changes
            .map(|(version, key, before)| (version, key.into(), before.map(|row| PackedRow::new(key, row.row()))));
        Exported { horizon, changes: changes.collect() }
    }
}

/// The highest horizon of the positions from `start` to `end`.
fn highest(horizons: &Horizons, start: &[u8], end: Option<&[u8]>) -> Version {
    let first = horizons.range::<[u8], _>((Unbounded, Included(start))).next_back();
    let others = horizons.range::<[u8], _>((Excluded(start), Unbounded));
    let others = others.take_while(|(at, _)| end.is_none_or(|end| at.as_ref() < end));
    first.into_iter().chain(others).map(|(_, horizon)| *horizon).max().unwrap_or_default()
}

/// Joins neighbours with one horizon, and all intervals if there are too many.
fn simplified(mut horizons: Horizons) -> Horizons {
    let mut last = None;
    horizons.retain(|_, horizon| last.replace(*horizon) != Some(*horizon));
    if horizons.len() > HORIZONS_MAX {
        Horizons::from([(Bytes::new(), highest(&horizons, &[], None))])
    } else {
        horizons
    }
}
