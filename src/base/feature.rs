//! Feature levels: which formats the nodes of a cluster may store and send.
//!
//! During an upgrade, nodes of two releases run together, and none may write what another one cannot read. So the
//! cluster has a feature level. It is part of the placement driver's state, and reaches every node with the map.
//! `meridian cluster upgrade` raises it to the highest level that all nodes know. It never goes down, so older releases
//! are refused from then on.
//!
//! A node speaks [`Level::OLDEST`] at least, so code that sends or proposes needs no check for that level. Lower levels
//! occur only in stored data. Their formats are still read, and the placement driver replays its log by their rules. A
//! node whose map has such a level raises it before it serves (`old_level` in the crate of the node).
//!
//! How to add a format that the previous release cannot read:
//!
//! 1. It belongs to level 9, because level 8 is released. Add a constant that names the feature.
//! 2. Where it would be proposed or sent, call [`ClusterLevel::require`]. The user then reads what to do.
//! 3. Reading needs no check: a release reads the formats of all levels up to its own.
//!
//! A release runs only beside the one before it. It deletes the branches for older ones, and raises [`Level::OLDEST`].

use crate::error::{Error, ErrorKind, Outcome};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

/// A feature level.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct Level(u32);

impl Level {
    /// The level of the first release.
    pub const FIRST: Self = Self(1);
    /// The lowest level at which a node of this release serves.
    pub const OLDEST: Self = Self(8);
    /// The highest level that this release knows.
    pub const LATEST: Self = Self(9);
    /// Logs and snapshots have the holds of long scans.
    pub const RANGE_HOLDS: Self = Self(9);
    /// Transactions delete ranges.
    pub const RANGE_DELETIONS: Self = Self(9);
    /// Partitions of a dropped keyspace get a fence, and say whether they still take part in a transaction.
    pub const SAFE_PURGES: Self = Self(9);
    /// Log entries have floors and ceilings of versions, and nodes announce floors.
    pub const ORDERED_WATCHES: Self = Self(9);

    /// The level with this number, as messages have it. 0 stands for a field that was left out, which means the first
    /// level.
    #[must_use]
    pub const fn from_number(number: u32) -> Self {
        if number == 0 { Self::FIRST } else { Self(number) }
    }

    /// The number of the level.
    #[must_use]
    pub const fn number(self) -> u32 {
        self.0
    }

    /// Checks that this release knows the level of its cluster.
    ///
    /// # Errors
    /// `VERSION_MISMATCH`.
    pub fn ensure_known(self) -> Result<(), Error> {
        if self <= Self::LATEST {
            return Ok(());
        }
        let message = format!(
            "the cluster has feature level {self}, and this release knows only level {}: install the release that the \
             other nodes run",
            Self::LATEST
        );
        Err(Error::new(ErrorKind::VersionMismatch, message))
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The feature level of the cluster, as a node knows it. Clones share it, and reading it takes no lock.
///
/// It is never below [`Level::OLDEST`], whatever the map says.
#[derive(Clone, Debug)]
pub struct ClusterLevel(Arc<AtomicU32>);

impl Default for ClusterLevel {
    fn default() -> Self {
        Self(Arc::new(AtomicU32::new(Level::OLDEST.0)))
    }
}

impl ClusterLevel {
    /// The level.
    #[must_use]
    pub fn get(&self) -> Level {
        Level(self.0.load(Ordering::Acquire))
    }

    /// Whether the cluster has this level or a higher one.
    #[must_use]
    pub fn is_at_least(&self, level: Level) -> bool {
        self.get() >= level
    }

    /// Checks that the cluster has this level or a higher one, because `what` needs it. `what` begins the message.
    ///
    /// # Errors
    /// `VERSION_MISMATCH`, which tells users to raise the level.
    pub fn require(&self, level: Level, what: &str) -> Result<(), Error> {
        let now = self.get();
        if now >= level {
            return Ok(());
        }
        let message = format!(
            "{what} needs feature level {level}, and the cluster has level {now}; when all nodes run the new release, \
             run `meridian cluster upgrade`"
        );
        Err(Error::new(ErrorKind::VersionMismatch, message).with("feature_level", now).outcome(Outcome::NotApplied))
    }

    /// Checks that a node whose release knows `highest` can belong to the cluster. `node` is its id or address.
    ///
    /// # Errors
    /// `VERSION_MISMATCH`, which tells the operator of that node to install a newer release.
    pub fn admit(&self, node: impl fmt::Display, highest: Level) -> Result<(), Error> {
        let now = self.get();
        if highest >= now {
            return Ok(());
        }
        let message = format!(
            "{node} runs an older release, which knows only feature level {highest}, and the cluster has level {now}: \
             install the release that the other nodes run"
        );
        Err(Error::new(ErrorKind::VersionMismatch, message).with("node", node).with("feature_level", now))
    }

    /// Notes that the cluster has this level. A level below the known one is old news, and ignored.
    pub fn raise(&self, to: Level) {
        self.0.fetch_max(to.0, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEXT: Level = Level(Level::LATEST.0 + 1);

    #[test]
    fn the_level_of_a_cluster_is_never_below_the_oldest() {
        let level = ClusterLevel::default();
        level.raise(Level(Level::OLDEST.0 - 1));
        assert_eq!(level.get(), Level::OLDEST);
    }

    #[test]
    fn a_feature_is_refused_until_the_level_allows_it() {
        let level = ClusterLevel::default();
        assert!(level.is_at_least(Level::OLDEST) && !level.is_at_least(NEXT));
        let refused = level.require(NEXT, "an index").unwrap_err();
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::VersionMismatch, Some(Outcome::NotApplied)));
        assert!(refused.message.starts_with(&format!("an index needs feature level {NEXT}")), "{refused}");
        assert!(refused.message.contains("`meridian cluster upgrade`"), "{refused}");

        let shared = level.clone();
        shared.raise(NEXT);
        shared.raise(Level::OLDEST);
        assert_eq!((level.get(), level.require(NEXT, "it")), (NEXT, Ok(())));
    }

    #[test]
    fn a_node_is_refused_if_it_does_not_know_the_level() {
        let level = ClusterLevel::default();
        assert_eq!(level.admit("n3", Level::OLDEST), Ok(()));
        for number in 0..Level::OLDEST.0 {
            let refused = level.admit("n3", Level::from_number(number)).unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::VersionMismatch);
            assert!(refused.message.starts_with("n3 runs an older release"), "{refused}");
        }

        level.raise(NEXT);
        assert!(level.admit("n3", Level::OLDEST).is_err());
        assert_eq!(Level::LATEST.ensure_known(), Ok(()));
        assert!(NEXT.ensure_known().is_err());
    }
}
