//! The last rows that were removed from a table, so that a transaction learns whether a range has lost one.
//!
//! Each leaf of the tree knows when it lost a row last, which takes no memory. But a leaf covers a hundred rows, and in a
//! busy partition it loses one all the time. So this list decides about the latest removals.

use meridian_base::key::Version;
use std::collections::VecDeque;

/// Most removals that are listed. A transaction asks some milliseconds after it has read.
pub(super) const REMOVALS_MAX: usize = if cfg!(test) { 8 } else { 1_024 };

/// The latest removals, in order.
#[derive(Debug, Default)]
pub(super) struct Removals {
    latest: VecDeque<(Version, Box<[u8]>)>,
    /// Removals up to this version may not be listed any more.
    forgotten: Version,
}

impl Removals {
    fn last(&self) -> Version {
        self.latest.back().map_or(self.forgotten, |(last, _)| *last)
    }

    /// Adds a removal. A transaction over several partitions can have a lower version than the removal before. It then
    /// counts with the higher one, so that the list stays in order.
    pub(super) fn add(&mut self, key: &[u8], version: Version) {
        let version = version.max(self.last());
        if self.latest.len() == REMOVALS_MAX
            && let Some((oldest, _)) = self.latest.pop_front()
        {
            self.forgotten = oldest;
        }
        self.latest.push_back((version, key.into()));
    }

    /// Notes that more rows were removed at this version than the list can hold.
    pub(super) fn add_many(&mut self, version: Version) {
        self.forgotten = version.max(self.last());
        self.latest.clear();
    }

    /// Whether a row for which `is_meant` is true may have been removed after this version.
    pub(super) fn any_after(&self, version: Version, is_meant: impl Fn(&[u8]) -> bool) -> bool {
        let later = self.latest.iter().rev().take_while(|(at, _)| *at > version);
        self.forgotten > version || later.map(|(_, key)| &**key).any(is_meant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_listed_any_more_may_be_any_row() {
        let mut removals = Removals::default();
        for version in 1..=REMOVALS_MAX as u64 + 2 {
            removals.add(if version == 5 { b"a" } else { b"b" }, version);
        }
        // The removals of versions 1 and 2 are forgotten.
        let may_have_lost_a = |version| removals.any_after(version, |key| key == b"a");
        assert_eq!([1, 2, 4, 5].map(may_have_lost_a), [true, true, true, false]);
        assert!(!removals.any_after(2, |key| key == b"c") && removals.any_after(1, |key| key == b"c"));
    }
}
