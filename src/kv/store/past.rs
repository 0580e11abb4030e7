//! Reads rows as they were at an earlier time, and the difference between two times.
//!
//! The row of a key at time T is the row before its first change after T, or else its current row. The history has these
//! changes. Where it does not reach back to T, a scan may [hold](RangeHold) the rows of that time. Otherwise the current rows are still right if none is newer than T and none was
//! removed since.
//!
//! A *difference* since V needs no history, so V can be months old. It has the rows that are newer than V. Removed rows
//! leave no trace of their own. So where a row may have been removed since V, the difference *lists* all keys that are left.
//!
//! The caller makes sure that [`Store::changes_until`] is above T, or that the partition has reached T and no
//! transaction is about to write the keys.

use super::{
    Store,
    scan::{COUNTED_PER_VISIT, Page, SCAN_EXAMINED_MAX, ScanSpec, ScannedRow},
};
use crate::{
    bounds::{NotOwned, Part},
    lock::Lock,
    table::{Expiry, HeldRows, History, Position, RangeHold, RowRef, StoredRow},
};
use bytes::Bytes;
use meridian_base::{
    invariant,
    key::{Layout, Span, Tokens, Version, position_of_token, successor, token},
    plant::{Bug, planted},
};
use std::cmp::Ordering;

/// A difference decides for this many keys together whether it lists them. About half of a leaf of the tree.
const LISTED_TOGETHER: usize = if cfg!(test) { 3 } else { 64 };

/// Why rows cannot be read as they were.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NoRows {
    /// The keys lie in another partition.
    NotOwned(NotOwned),
    /// They may have changed since, and this replica does not remember how.
    Forgotten,
    /// A transaction over several partitions may have changed them, and has not ended here yet.
    Locked(Box<Lock>),
}

impl From<NotOwned> for NoRows {
    fn from(refusal: NotOwned) -> Self {
        Self::NotOwned(refusal)
    }
}

/// A page of rows at a time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PastPage {
    /// What the page covers.
    pub page: Page,
    /// The time of its rows: the requested one, or the present if the replica does not remember that far back.
    pub at: Version,
    /// In a difference: the spans in which it lists all keys, in order.
    pub listed: Vec<Span>,
}

/// A key, and the row that it had.
pub(super) type Slot<'a> = (&'a [u8], Option<StoredRow<'a>>);

/// What a replica knows of some keys at an earlier time, besides their current rows.
pub(super) struct KnownPast<'a> {
    history: &'a History,
    at: Version,
    /// Set if the history has forgotten that time.
    held: Option<HeldRows<'a>>,
}

impl<'a> KnownPast<'a> {
    /// Whether any row of the partition has changed since.
    pub(super) fn has_changed(&self) -> bool {
        self.history.last_change() > self.at
    }

    /// The keys of a span that have changed, as [`History::keys_at`] returns them.
    pub(super) fn changed(&self, span: &Span, reverse: bool) -> impl Iterator<Item = ChangedKey<'a>> + use<'a> {
        let mut changed = self.history.keys_at(span, self.at, reverse).peekable();
        let mut held = self.held.as_ref().map(|held| held.range(span, reverse).peekable());
        std::iter::from_fn(move || {
            let comes_first = |row: &StoredRow<'_>| {
                changed.peek().is_none_or(|(key, _)| if reverse { row.key() >= *key } else { row.key() <= *key })
            };
            let Some(row) = held.as_mut().and_then(|held| held.next_if(comes_first)) else { return changed.next() };
            changed.next_if(|(key, _)| *key == row.key());
            Some((row.key(), Some(Some(row))))
        })
    }

    /// The highest version of a row of that time. A key without a held row can show a newer one, and then it had none.
    pub(super) fn version_max(&self) -> Version {
        if self.held.is_some() { self.at } else { Version::MAX }
    }
}

/// A key, and the row that it had if it has changed since.
type ChangedKey<'a> = (&'a [u8], Option<Option<StoredRow<'a>>>);

impl Store {
    /// The earliest time at which all rows can be read. `None`: no history is kept.
    #[must_use]
    pub fn history_horizon(&self) -> Option<Version> {
        self.state.table.history().map(|history| history.horizon(&[], None))
    }

    /// The history, if it has all changes of these keys after `at`.
    pub(super) fn history_after(&self, span: &Span, tokens: Option<Tokens>, at: Version) -> Option<&History> {
        self.state.table.history().filter(|_| self.horizon(span, tokens).is_some_and(|horizon| horizon <= at))
    }

    /// What this replica knows of these keys at `at`, if that is all.
    pub(super) fn known_past(&self, span: &Span, tokens: Option<Tokens>, at: Version) -> Option<KnownPast<'_>> {
        if let Some(history) = self.history_after(span, tokens, at) {
            return Some(KnownPast { history, at, held: None });
        }

        let history = self.state.table.history()?;
        let positions =
            |Tokens { first, last }| Span::new(position_of_token(first), last.checked_add(1).map(position_of_token));
        let held = history.held.covering(at, span, tokens.map(positions).as_ref())?;
        Some(KnownPast { history, at, held: Some(held) })
    }

    /// Applies [`Op::HoldRange`](crate::Op::HoldRange).
    pub(super) fn hold_range(&mut self, hold: &RangeHold) {
        let positions = self.span().clone();
        let keys = if self.layout() == Layout::Ordered { hold.keys.intersect(&positions) } else { hold.keys.clone() };
        let is_known = !keys.is_empty() && self.history_after(&keys, None, hold.at).is_some();
        if let Some(history) = self.state.table.history_mut() {
            history.held.set(hold, is_known.then_some(&positions));
        }
    }

    /// The row of a key at a time.
    pub(super) fn find_at(&self, key: &Bytes, at: Version) -> Result<Option<RowRef<'_>>, NoRows> {
        let now = self.find(key)?;
        if now.is_some_and(|row| row.version <= at) {
            return Ok(now);
        }
        let span = Span::new(key.clone(), Some(successor(key)));
        let tokens = (self.layout() == Layout::Hashed).then(|| token(key)).map(|first| Tokens { first, last: first });
        match self.known_past(&span, tokens, at) {
            Some(KnownPast { history, held, .. }) => {
                let held = held.and_then(|held| held.get(key)).map(StoredRow::row);
                Ok(held.or_else(|| history.row_after(key, at).unwrap_or(now).filter(|row| row.version <= at)))
            }
            None if now.is_none() && !self.state.table.may_have_lost(&span, at, |_| true) => Ok(None),
            None => Err(NoRows::Forgotten),
        }
    }

    /// As [`Store::scan`], with the rows as they were at `at`. If the replica does not remember that far back, the page has
    /// the current rows and says so.
    ///
    /// With `since` above 0, it is a page of a difference, which must be read in ascending order. Rows that are not newer
    /// than `since` are then left out, or come without their values: where keys are listed, and if they end by themselves,
    /// because a new end gives a row no new version.
    ///
    /// # Errors
    /// As [`Store::scan`].
    pub fn scan_at(
        &self,
        spec: &ScanSpec,
        at: Version,
        since: Version,
        mut take: impl FnMut(ScannedRow<'_>),
    ) -> Result<PastPage, NotOwned> {
        let (part, table) = (self.state.bounds.part(&spec.span, spec.tokens, spec.reverse)?, &self.state.table);
        let known = self.known_past(&part.span, part.tokens, at);
        let changes = known.as_ref().filter(|known| known.has_changed());
        if part.span.is_empty() || since == 0 && known.is_some() && changes.is_none() {
            return Ok(PastPage { page: self.scan(spec, take)?, at, listed: Vec::new() });
        }
        let mut page = Page::empty(part.span.clone(), part.tokens);
        if spec.count_only
            && since == 0
            && let Some((count, examined)) = self.count_at(&part, at)
        {
            page.count = count;
            page.examined = examined;
            return Ok(PastPage { page, at, listed: Vec::new() });
        }
        let version_max = changes.map_or(Version::MAX, KnownPast::version_max);
        let mut filler =
            Filler { store: self, spec, part: &part, since, version_max, page, listed: Vec::new(), newest: 0 };
        let changed = changes.into_iter().flat_map(|known| known.changed(&part.span, spec.reverse));
        let rows = table.scan(&part.span, since == 0 && !spec.keys_only);
        let stopped_after = match spec.reverse {
            true => filler.fill(merged(rows.rev(), changed, true), &mut take),
            false => filler.fill(merged(rows, changed, false), &mut take),
        };
        let Filler { mut page, listed, newest, .. } = filler;
        page.end_after(stopped_after, spec.reverse);
        let listed = listed.iter().map(|span| span.intersect(&page.covered)).filter(|span| !span.is_empty()).collect();
        let is_exact =
            known.is_some() || newest <= at && !table.may_have_lost(&page.covered, at, |key| part.contains(key));
        let at = if is_exact { at } else { self.changes_until(&page.covered) };
        Ok(PastPage { page, at, listed })
    }

    /// As [`Store::scan`], with the current rows or exactly those of the time `at`.
    ///
    /// # Errors
    /// As [`Store::scan`], and if the replica does not remember that time.
    pub fn scan_exactly(
        &self,
        spec: &ScanSpec,
        at: Option<Version>,
        take: impl FnMut(ScannedRow<'_>),
    ) -> Result<Page, NoRows> {
        let Some(at) = at else { return Ok(self.scan(spec, take)?) };
        let past = self.scan_at(spec, at, 0, take)?;
        if past.at == at { Ok(past.page) } else { Err(NoRows::Forgotten) }
    }

    /// Counts the current rows, and takes back the changes after `at`. Returns the count and [`Page::examined`]. `None` if the
    /// rows have to be read, or are fewer than the changes. Pages of one time add up to the same count.
    fn count_at(&self, part: &Part, at: Version) -> Option<(u64, u64)> {
        if part.filter.is_some() {
            return None;
        }
        let now = self.count_rows(&part.span);
        let mut added = 0;
        let examined = self.rows_added_after(part, at, now, |_, rows| added += rows)?;
        invariant!(added <= now.cast_signed(), "rows that were added and not removed exist");
        Some((now.saturating_add_signed(-added), examined + now / COUNTED_PER_VISIT))
    }

    /// Passes the key of each change after `at` to `add`, with the rows that it added: 1, 0 or -1. Returns how many changes it
    /// looked at. `None` if the changes are unknown, or if the partition has more than `changes_max`.
    pub(super) fn rows_added_after<'a>(
        &'a self,
        part: &Part,
        at: Version,
        changes_max: u64,
        mut add: impl FnMut(&'a [u8], i64),
    ) -> Option<u64> {
        let table = &self.state.table;
        let Some(history) = self.history_after(&part.span, part.tokens, at) else {
            let is_unchanged = self.last_version() <= at && !table.may_have_lost(&part.span, at, |_| true);
            return is_unchanged.then_some(0);
        };
        let changes = || history.after_for(&Position::after(at), &part.span);
        if changes().nth(changes_max.min(SCAN_EXAMINED_MAX) as usize).is_some() {
            return None;
        }
        let mut examined = 0;
        for (version, key, before) in changes() {
            examined += 1;
            if part.span.contains(key) {
                add(key, table.rows_added_by(key, version, before));
            }
        }
        Some(examined)
    }
}

/// The keys that have a row now or are in the history, each with the row that it had. `changed` is
/// [`KnownPast::changed`].
pub(super) fn merged<'a>(
    current: impl Iterator<Item = StoredRow<'a>>,
    changed: impl Iterator<Item = ChangedKey<'a>>,
    reverse: bool,
) -> impl Iterator<Item = Slot<'a>> {
    let (mut current, mut changed) = (current.peekable(), changed.peekable());
    std::iter::from_fn(move || {
        let order = match (current.peek(), changed.peek()) {
            (Some(row), Some((key, _))) if reverse => (*key).cmp(row.key()),
            (Some(row), Some((key, _))) => row.key().cmp(key),
            (_, None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let now = current.next_if(|_| order.is_le());
        match changed.next_if(|_| order.is_ge()) {
            Some((key, then)) => Some((key, then.unwrap_or(now))),
            None => now.map(|row| (row.key(), now)),
        }
    })
}

/// Fills one page.
struct Filler<'a> {
    store: &'a Store,
    spec: &'a ScanSpec,
    part: &'a Part,
    since: Version,
    /// Newer rows did not exist yet.
    version_max: Version,
    page: Page,
    listed: Vec<Span>,
    /// The highest version of the rows that the page covers.
    newest: Version,
}

impl Filler<'_> {
    /// Adds rows up to the limits. If there are keys left, returns the last one that the page covers.
    fn fill<'a>(
        &mut self,
        mut slots: impl Iterator<Item = Slot<'a>>,
        take: &mut impl FnMut(ScannedRow<'_>),
    ) -> Option<&'a [u8]> {
        // A short page looks at one key more than it returns, to learn whether rows are left.
        let wanted = if self.since == 0 { self.spec.rows_max.saturating_add(1) } else { u64::MAX };
        let together = wanted.min(LISTED_TOGETHER as u64) as usize;
        let mut group = Vec::with_capacity(together);
        let mut last = None;
        while self.page.examined < SCAN_EXAMINED_MAX {
            group.clear();
            group.extend(slots.by_ref().take(together));
            let until = group.get(together - 1).map(|(key, _)| *key);
            let is_listed = self.since > 0 && self.lists(last, until);
            for &(key, row) in &group {
                if let Some(row) = row.filter(|_| self.part.contains(key))
                    && let content = row.row()
                    && content.version <= self.version_max
                {
                    let is_new = content.version > self.since;
                    if is_new || is_listed || content.expiry != Expiry::NEVER {
                        let keys_only = self.spec.keys_only || !is_new;
                        if !self.page.add(self.spec, key.len() + if keys_only { 0 } else { content.value.len() }) {
                            return last;
                        }
                        if !self.spec.count_only {
                            take(ScannedRow { row, keys_only });
                        }
                    }
                    self.newest = self.newest.max(content.version);
                }
                self.page.examined += 1;
                last = Some(key);
            }
            until?;
        }
        last
    }

    /// Decides whether to list the keys behind `after`, up to and with `until`. `None` stands for the ends of the part.
    fn lists(&mut self, after: Option<&[u8]>, until: Option<&[u8]>) -> bool {
        let Span { start, end } = &self.part.span;
        let span = Span {
            start: after.map_or_else(|| start.clone(), successor),
            end: until.map(successor).or_else(|| end.clone()),
        };
        let has_lost =
            !span.is_empty() && self.store.state.table.may_have_lost(&span, self.since, |key| self.part.contains(key));
        if !has_lost || planted(Bug::DifferenceWithoutRemovals) {
            return false;
        }
        match self.listed.last_mut() {
            Some(before) if before.end.as_ref() == Some(&span.start) => before.end = span.end,
            _ => self.listed.push(span),
        }
        true
    }
}
