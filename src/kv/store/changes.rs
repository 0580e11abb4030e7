//! Reads what has changed in a range of keys: [`Store::changes`], for clients that watch keys.

use super::Store;
use crate::bounds::NotOwned;
use crate::table::{Change, Position, RowBefore};
use bytes::Bytes;
use meridian_base::key::{Layout, Span, Tokens, Version};
use meridian_base::plant::{Bug, planted};

/// Most changes that are looked at for one page, whatever its limits are. Writers wait while a page is read.
const CHANGES_EXAMINED_MAX: usize = 16_384;

/// Which changes to read.
#[derive(Clone, Debug)]
pub struct ChangesSpec {
    /// Keys.
    pub span: Span,
    /// Hashed layout: only rows whose token lies here. `None`: all. Ordered layout: ignored.
    pub tokens: Option<Tokens>,
    /// Only changes after this position.
    pub after: Position,
    /// Most changes returned. 0 counts as 1.
    pub count_max: usize,
    /// Most bytes of keys and values returned. The first change is returned whatever its size.
    pub bytes_max: u64,
}

/// What a page of changes covers. The changes have been passed to the caller's function.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Changes {
    /// The keys for which the page is complete. The others belong to other partitions.
    pub covered: Span,
    /// Hashed layout: the tokens for which it is complete.
    pub covered_tokens: Option<Tokens>,
    /// Changes returned.
    pub count: usize,
    /// All changes up to here have been returned. The next page begins here.
    pub position: Position,
    /// Whether there may be changes after `position` already.
    pub more: bool,
}

/// Why changes cannot be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NoChanges {
    /// The keys lie in another partition.
    NotOwned(NotOwned),
    /// No hold tells the partition to remember changes.
    NotHeld,
    /// This replica may have forgotten changes after the requested position.
    Forgotten {
        /// Changes up to this version may have been forgotten.
        horizon: Version,
    },
}

impl Store {
    /// Reads a page of changes. Passes those of `spec.span` that lie in this partition to `take`, in the order of
    /// version and key.
    ///
    /// # Errors
    /// See [`NoChanges`].
    pub fn changes(&self, spec: &ChangesSpec, mut take: impl FnMut(Change<'_>)) -> Result<Changes, NoChanges> {
        let part = self.state.bounds.part(&spec.span, spec.tokens, false).map_err(NoChanges::NotOwned)?;
        let horizon = self.horizon(&part.span, part.tokens).ok_or(NoChanges::NotHeld)?;
        // Some changes of the version `after` may be missing if only a part of them was read.
        if spec.after.version < horizon || spec.after.version == horizon && spec.after.key.is_some() {
            return Err(NoChanges::Forgotten { horizon });
        }
        let is_wanted = |key: &[u8]| part.span.contains(key) && part.contains(key);
        let (mut found, mut bytes, mut last) = (Vec::new(), 0, None);
        let mut more = false;
        let table = &self.state.table;
        let changes = table.history().into_iter().flat_map(|history| history.after_for(&spec.after, &part.span));
        let until = self.changes_until(&part.span);
        let changes = changes.take_while(|(version, ..)| *version <= until);
        for (examined, (version, key, before)) in changes.enumerate() {
            if is_wanted(key) {
                let row = table.row_after(key, version);
                let change = Change { key, version, row, before: before.map(RowBefore::row) };
                bytes += size(&change);
                if found.len() >= spec.count_max.max(1) || bytes > spec.bytes_max && !found.is_empty() {
                    more = true;
                    break;
                }
                found.push(change);
            }
            last = Some((version, key));
            if examined + 1 == CHANGES_EXAMINED_MAX {
                more = true;
                break;
            }
        }
        let count = found.len();
        if planted(Bug::EventOutOfOrder) {
            found.reverse();
        }
        found.into_iter().for_each(&mut take);
        let position = match last.filter(|_| more) {
            Some((version, key)) => Position { version, key: Some(Bytes::copy_from_slice(key)) },
            // A replica that lags behind has not come to the requested position yet.
            None if spec.after.version > until => spec.after.clone(),
            None => Position::after(until),
        };
        Ok(Changes { covered: part.span, covered_tokens: part.tokens, count, position, more })
    }

    /// Changes of these keys up to this version may have been forgotten. `None`: no change is remembered.
    pub(super) fn horizon(&self, span: &Span, tokens: Option<Tokens>) -> Option<Version> {
        let history = self.state.table.history()?;
        Some(match (self.layout(), tokens) {
            (Layout::Ordered, _) => history.horizon_of_keys(&span.start, span.end.as_deref(), span),
            (Layout::Hashed, Some(tokens)) => {
                let end = tokens.last.checked_add(1).map(u64::to_be_bytes);
                history.horizon_of_keys(&tokens.first.to_be_bytes(), end.as_ref().map(<[u8; 8]>::as_slice), span)
            }
            (Layout::Hashed, None) => history.horizon_of_keys(&[], None, span),
        })
    }

    /// Version and key of each change after this version, in order, but for those of [`Self::cleared_after`]. Nothing if
    /// no changes are remembered.
    pub fn changed_after(&self, version: Version) -> impl Iterator<Item = (Version, &[u8])> {
        let changes = self.state.table.history().map(|history| history.single_after(&Position::after(version)));
        changes.into_iter().flatten().map(|(version, key, _)| (version, key))
    }

    /// Version and keys of each deletion of many rows after this version. Nothing if no changes are remembered.
    pub fn cleared_after(&self, version: Version) -> impl Iterator<Item = (Version, &Span)> {
        self.state.table.history().into_iter().flat_map(move |history| history.cleared_after(version))
    }

    /// Up to which version its owner may confirm changes from memory.
    #[must_use]
    pub fn ceiling(&self) -> Option<crate::Ceiling> {
        self.state.ceiling()
    }

    /// The hold with this id, if the partition has it.
    #[must_use]
    pub fn hold(&self, id: u64) -> Option<crate::Hold> {
        self.state.extra.as_ref()?.holds().get(&id).copied()
    }

    /// Whether a row has changed after this time. False if no changes are remembered.
    #[must_use]
    pub fn has_changed_after(&self, time: Version) -> bool {
        self.state.table.history().is_some_and(|history| history.last_change() > time)
    }

    /// Whether this replica keeps rows for a [`RangeHold`](crate::RangeHold).
    #[must_use]
    pub fn holds_ranges(&self) -> bool {
        self.state.table.history().is_some_and(|history| !history.held.is_empty())
    }

    /// Bytes of the changes that are remembered, and of the rows that scans hold.
    #[must_use]
    pub fn history_bytes(&self) -> u64 {
        self.state.table.history().map_or(0, |history| history.bytes())
    }

    /// Bytes of the remembered changes after this version. Stops counting when they exceed `bytes_max`.
    #[must_use]
    pub fn history_bytes_after(&self, version: Version, bytes_max: u64) -> u64 {
        self.state.table.history().map_or(0, |history| history.bytes_after(version, bytes_max))
    }

    /// Whether this replica may have given up changes after this version that other replicas still have.
    #[must_use]
    pub fn is_history_shortened_after(&self, version: Version) -> bool {
        self.state.table.history().is_some_and(|history| history.shortened_until() > version)
    }

    /// Forgets the oldest changes, and then rows that scans hold, until about this many bytes are left.
    pub fn shrink_history(&mut self, bytes_max: u64) {
        if let Some(history) = self.state.table.history_mut() {
            history.shrink_to(bytes_max);
        }
    }
}

/// Bytes of the key and the values of a change.
fn size(change: &Change<'_>) -> u64 {
    let value = |row: Option<crate::RowRef<'_>>| row.map_or(0, |row| row.value.len());
    (change.key.len() + value(change.row) + value(change.before)) as u64
}
