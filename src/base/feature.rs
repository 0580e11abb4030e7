//! Feature levels: which formats the nodes of a cluster may store and send.
//!
//! During an upgrade, nodes of two releases run together, and none may write what another one cannot read. So the
//! cluster has a feature level. It is part of the placement driver's state, and reaches every node with the map.
//! `meridian cluster upgrade` raises it to the highest level that all nodes know. It never goes down, so older releases
//! are refused from then on.
//!
//! | level | what it allows, in addition to the levels below |
//! |---|---|
//! | 1 | the formats of the first release |
//! | 2 | format 4 of the placement driver, and commands that only this format has, such as the one of `meridian cluster encrypt`; kinds of frames that the first release does not know; new operations on rows, among them those for watching keys; rows that end by themselves, in commands and snapshots; format 3 of the snapshots of partitions |
//! | 3 | format 4 of the snapshots of partitions, which has the changes for watchers; parts of a deletion with one number in their session; the operation `Close`, for reads at a time; the history of keyspaces in the map |
//! | 4 | the items of a batch with one number in their session; format 6 of the snapshots of partitions, which has their answers; changing the number of replicas of a keyspace; frames with many leadership checks or many requests of clients; later news of commits while many groups are busy; pings only between partners, placement among partners, and maps that are saved late; named stores of etcd's API, its roles, the order of its events, and watches at nodes without a replica; more keyspaces, users and quotas |
//! | 5 | a third connection between two nodes, for urgent frames; append requests that ask for no lease, and hints in their answers; a follower's vote in its request for a read index; backups, incomplete keyspaces and the last recovery in the map; a node may take the address of another; an increment with a TTL; the zones of leaders; for etcd's API: imports, tickets of locks, the revisions of dropped stores, roles of one store, common names and revoked names |
//! | 6 | append requests that ask for the length of a lease (sent earlier to nodes that know this level); scans with an offset or a delimiter; frames with many scans, counts or steps of transactions |
//! | 7 | a partition without a replica begins empty, and stays closed until its restore; small jumps of etcd's revisions; snapshots of etcd's API from another node |
//! | 8 | a step that prepares and commits at the anchor of a transaction; waiting transactions go before new ones; entries that state their quota of upkeep; a recovery from an old copy |
//!
//! How to add a format that older releases cannot read:
//!
//! 1. It belongs to level 8, because level 7 is released.
//! 2. Where it would be proposed or sent, call [`ClusterLevel::require`]. The user then reads what to do.
//! 3. Reading needs no check: a release reads all formats of the levels that it knows.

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
    /// The level of release 0.2, the first one with new formats.
    pub const SECOND: Self = Self(2);
    /// The level of release 0.3.
    pub const THIRD: Self = Self(3);
    /// The level of release 0.4.
    pub const FOURTH: Self = Self(4);
    /// The level of release 0.5.
    pub const FIFTH: Self = Self(5);
    /// The level of release 0.6.
    pub const SIXTH: Self = Self(6);
    /// The level of release 0.7.
    pub const SEVENTH: Self = Self(7);
    /// The level of release 0.8.
    pub const EIGHTH: Self = Self(8);
    /// From this level on, a log entry states how many expired rows it removes.
    pub const UPKEEP_QUOTAS: Self = Self::EIGHTH;
    /// From this level on, a partition can be recovered from the old copy on a node that has no replica of it.
    pub const OLD_COPIES: Self = Self::EIGHTH;
    /// The highest level that this release knows. It knows all levels below, too.
    pub const LATEST: Self = Self::EIGHTH;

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
#[derive(Clone, Debug, Default)]
pub struct ClusterLevel(Arc<AtomicU32>);

impl ClusterLevel {
    /// The level.
    #[must_use]
    pub fn get(&self) -> Level {
        Level::from_number(self.0.load(Ordering::Acquire))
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

    #[test]
    fn a_feature_is_refused_until_the_level_allows_it() {
        let level = ClusterLevel::default();
        assert_eq!(level.get(), Level::FIRST);
        assert!(level.is_at_least(Level::FIRST) && !level.is_at_least(Level::SECOND));
        let refused = level.require(Level::SECOND, "an expiry time").unwrap_err();
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::VersionMismatch, Some(Outcome::NotApplied)));
        assert!(refused.message.starts_with("an expiry time needs feature level 2"), "{refused}");
        assert!(refused.message.contains("`meridian cluster upgrade`"), "{refused}");
        let shared = level.clone();
        shared.raise(Level::SECOND);
        shared.raise(Level::FIRST);
        assert_eq!((level.get(), level.require(Level::SECOND, "it")), (Level::SECOND, Ok(())));
    }

    #[test]
    fn a_node_is_refused_if_it_does_not_know_the_level() {
        let level = ClusterLevel::default();
        assert_eq!(level.admit("n3", Level::FIRST), Ok(()));
        level.raise(Level::SECOND);
        assert_eq!(level.admit("n3", Level::SECOND), Ok(()));
        let refused = level.admit("n3", Level::from_number(0)).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::VersionMismatch);
        assert!(refused.message.starts_with("n3 runs an older release"), "{refused}");
        assert_eq!(Level::LATEST.ensure_known(), Ok(()));
        assert!(Level(Level::LATEST.0 + 1).ensure_known().is_err());
    }
}
