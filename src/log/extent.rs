//! Which entries of a replica's log exist, and which records may come next. All engines share these rules.
//!
//! An entry is *live* from its append until it is truncated or purged. For example, after an append of entries 5 to 9
//! and a purge up to 6 the entries 7 to 9 are live, and the next append must begin at 10.
//!
//! Invariant: the indexes of live entries have no gap, and begin right after the last purged index, if there is one. A
//! record that would break this is refused and changes nothing.

use super::Record;
use meridian_base::hard_invariant;
use std::{io, ops::Range};

/// The indexes of one replica's log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Extent {
    /// Indexes of the live entries.
    pub(super) live: Range<u64>,
    /// The last purged index.
    pub(super) purged: Option<u64>,
}

impl Extent {
    /// Applies a record. Returns the indexes of the entries that it removes.
    ///
    /// # Errors
    /// When the record cannot follow those before it, for example because it would leave a gap. That is a mistake of
    /// the caller, not of the disk.
    pub(super) fn admit(&mut self, record: &Record) -> io::Result<Range<u64>> {
        const NONE: Range<u64> = 0..0;
        match record {
            Record::Append { first, entries } => self.append(*first, entries.len() as u64).map(|()| NONE),
            Record::Rewrite { first, entries } => {
                let is_live = self.live.contains(first) && entries.len() as u64 <= self.live.end - first;
                if is_live { Ok(NONE) } else { Err(refused(format!("entries at {first} are not all live"))) }
            }
            Record::Truncate { from } => {
                let from = (*from).max(self.live.start);
                let removed = from..self.live.end.max(from);
                self.live.end = self.live.end.min(from);
                Ok(removed)
            }
            Record::Purge { upto, .. } => self.purge(*upto),
            Record::Vote(_) | Record::Committed(_) => Ok(NONE),
            Record::Tombstone => Ok(std::mem::take(self).live),
        }
    }

    /// The error for a record of a replica that has a tombstone.
    pub(super) fn destroyed() -> io::Error {
        refused("the replica was destroyed; its id is never used again")
    }

    /// [Admits](Self::admit) an append of `count` entries.
    pub(super) fn append(&mut self, first: u64, count: u64) -> io::Result<()> {
        if count == 0 {
            return Ok(());
        }
        let next = match self.purged {
            Some(purged) if self.live.is_empty() => Some(purged + 1),
            None if self.live.is_empty() => None,
            _ => Some(self.live.end),
        };
        if let Some(next) = next.filter(|next| *next != first) {
            return Err(refused(format!("entries at {first} cannot be added to a log whose next entry is {next}")));
        }
        let end = first.checked_add(count).ok_or_else(|| refused("log index overflow"))?;
        self.live = if self.live.is_empty() { first..end } else { self.live.start..end };
        hard_invariant!(
            self.purged.is_none_or(|purged| self.live.start == purged + 1),
            "entries follow the purged ones"
        );
        Ok(())
    }

    fn purge(&mut self, upto: u64) -> io::Result<Range<u64>> {
        if let Some(purged) = self.purged.filter(|purged| upto < *purged) {
            return Err(refused(format!("purge up to {upto} comes after purge up to {purged}")));
        }
        let start = upto.checked_add(1).ok_or_else(|| refused("log index overflow"))?;
        if self.live.is_empty() {
            self.live = start..start;
        }
        if start < self.live.start {
            return Err(refused(format!("purge up to {upto} leaves a gap before {}", self.live.start)));
        }
        let removed = self.live.start..self.live.end.min(start);
        self.purged = Some(upto);
        self.live = start..self.live.end.max(start);
        Ok(removed)
    }
}

fn refused(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why.into())
}
