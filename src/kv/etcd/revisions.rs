//! Which version each revision has, for as far back as the replica remembers changes.
//!
//! The transactions of one log entry get consecutive revisions and consecutive versions. So only the first of each *run* is
//! stored. For example, the runs `(1, 900)`, `(2, 1000)` and `(5, 2000)` give revision 4 the version 1002.
//!
//! Invariant: there is a run, and revisions and versions both go up from each run to the next.

use crate::codec::{DecodeError, Reader, put_varint};
use meridian_base::{invariant, key::Version};
use std::collections::VecDeque;

/// The versions of the revisions from [`Revisions::first`] to [`Revisions::last`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Revisions {
    runs: VecDeque<(i64, Version)>,
    last: i64,
}

impl Revisions {
    /// Only one revision, which has the rows as they are at this version.
    pub(crate) fn new(revision: i64, version: Version) -> Self {
        Self { runs: VecDeque::from([(revision, version)]), last: revision }
    }

    pub(crate) fn first(&self) -> i64 {
        self.runs[0].0
    }

    /// The current revision.
    pub(crate) const fn last(&self) -> i64 {
        self.last
    }

    /// Adds the next revision.
    pub(crate) fn push(&mut self, version: Version) {
        invariant!(version > self.version_of(self.last), "versions rise with revisions");
        self.last += 1;
        if in_run(self.runs[self.runs.len() - 1], self.last) != version {
            self.runs.push_back((self.last, version));
        }
    }

    /// The version of a revision that is known.
    pub(crate) fn version_of(&self, revision: i64) -> Version {
        in_run(self.runs[self.runs.partition_point(|(first, _)| *first <= revision) - 1], revision)
    }

    /// The revision that the store had at a version. `None`: it was one before the first.
    pub(crate) fn at(&self, version: Version) -> Option<i64> {
        let index = self.runs.partition_point(|(_, first)| *first <= version).checked_sub(1)?;
        let (revision, first) = self.runs[index];
        let last = self.runs.get(index + 1).map_or(self.last, |(next, _)| next - 1);
        Some(revision.saturating_add_unsigned(version - first).min(last))
    }

    /// The first revision that can be read if the changes up to version `horizon` may have been forgotten.
    pub(crate) fn first_readable(&self, horizon: Version) -> i64 {
        self.at(horizon).unwrap_or_else(|| self.first())
    }

    /// Forgets the revisions that cannot be read with this horizon.
    pub(crate) fn forget(&mut self, horizon: Version) {
        let first = self.first_readable(horizon);
        let version = self.version_of(first);
        self.runs.drain(..self.runs.partition_point(|(revision, _)| *revision <= first));
        self.runs.push_front((first, version));
    }

    /// Each run as its distance from the one before, then the distance to the last revision.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.runs.len() as u64);
        let mut before = (0, 0);
        for run in &self.runs {
            put_varint(out, run.0.abs_diff(before.0));
            put_varint(out, run.1 - before.1);
            before = *run;
        }
        put_varint(out, self.last.abs_diff(before.0));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (mut runs, mut before) = (VecDeque::new(), (0_i64, 0_u64));
        for _ in 0..reader.count()? {
            let (revisions, versions) = (reader.varint()?, reader.varint()?);
            match before.0.checked_add_unsigned(revisions).zip(before.1.checked_add(versions)) {
                Some(run) if revisions > 0 && (runs.is_empty() || versions >= revisions) => before = run,
                _ => return reader.fail("revisions out of order"),
            }
            runs.push_back(before);
        }
        match before.0.checked_add_unsigned(reader.varint()?) {
            Some(last) if !runs.is_empty() => Ok(Self { runs, last }),
            _ => reader.fail("no current revision"),
        }
    }
}

const fn in_run((first, version): (i64, Version), revision: i64) -> Version {
    version.saturating_add(revision.abs_diff(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_and_versions_find_each_other() {
        let mut revisions = Revisions::new(1, 900);
        [1000, 1001, 1002, 2000].into_iter().for_each(|version| revisions.push(version));
        assert_eq!(revisions.runs, [(1, 900), (2, 1000), (5, 2000)]);
        assert_eq!([1, 2, 4, 5].map(|revision| revisions.version_of(revision)), [900, 1000, 1002, 2000]);
        let found = [899, 900, 999, 1001, 1999, 3000].map(|version| revisions.at(version));
        assert_eq!(found, [None, Some(1), Some(1), Some(3), Some(4), Some(5)]);
        revisions.forget(1001);
        assert_eq!(revisions.runs, [(3, 1001), (5, 2000)]);
        let mut encoded = Vec::new();
        revisions.encode(&mut encoded);
        assert_eq!(Revisions::decode(&mut Reader::new(&encoded)), Ok(revisions));
    }
}
