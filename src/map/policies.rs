//! What the map says about keyspaces and users: quotas, dropped keyspaces, [backups](crate::backups), the
//! [names of stores](crate::store_names), and the [zones of leaders](crate::leader_zones).
//!
//! A dropped keyspace keeps its partitions, and gets an internal name (`dropped_name`). So clients do not see it, and
//! its old name is free. It is *purged* when its time is over, or when a node needs its room.
//!
//! All types here are stored as protobuf messages. Never change the number or the type of a field.

use crate::{
    backups::{BackupTarget, Incomplete},
    store_names::StoreNames,
};
use meridian_base::key::KeyspaceId;
use std::{collections::BTreeMap, fmt};

/// For how many milliseconds a dropped keyspace can be restored: a day.
pub const DROPPED_KEPT_MS: u64 = 86_400_000;
const DROPPED_PREFIX: &str = "_dropped.";

/// The quotas, the dropped keyspaces and the backups of a cluster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Policies {
    /// By the name of the keyspace. Like a grant, a quota also holds for a later keyspace of that name, until the driver
    /// sweeps it.
    #[prost(btree_map = "string, message", tag = "1")]
    keyspace_quotas: BTreeMap<String, Quota>,
    #[prost(btree_map = "string, message", tag = "2")]
    user_quotas: BTreeMap<String, Quota>,
    /// By the id of the keyspace.
    #[prost(btree_map = "uint64, message", tag = "3")]
    pub dropped: BTreeMap<u64, Dropped>,
    /// By the folder or bucket.
    #[prost(btree_map = "string, message", tag = "4")]
    pub backups: BTreeMap<String, BackupTarget>,
    /// By the name of the keyspace.
    #[prost(btree_map = "string, message", tag = "5")]
    pub incomplete: BTreeMap<String, Incomplete>,
    /// From feature level 5 on: no partition was recovered after this version of the map.
    #[prost(uint64, tag = "6")]
    pub last_recovery_version: u64,
    /// `None` until a store of etcd's API has had its revision noted.
    #[prost(message, optional, tag = "7")]
    pub store_names: Option<StoreNames>,
    /// By the id of the keyspace. No list is empty.
    #[prost(btree_map = "uint64, message", tag = "8")]
    pub(super) leader_zones: BTreeMap<u64, ZoneList>,
    /// From feature level 6 on: the highest id of the nodes that have left the map.
    #[prost(uint64, tag = "9")]
    pub highest_forgotten_node: u64,
}

/// The zones in which a keyspace is to be led, the best first.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct ZoneList {
    #[prost(string, repeated, tag = "1")]
    pub(super) names: Vec<String>,
}

/// The limits of a keyspace or a user. A limit of 0 is none.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Quota {
    /// Most bytes of keys and values.
    #[prost(uint64, tag = "1")]
    pub bytes_max: u64,
    /// Most rows.
    #[prost(uint64, tag = "2")]
    pub rows_max: u64,
    /// Most requests per second.
    #[prost(uint64, tag = "3")]
    pub requests_per_s_max: u64,
}

/// The keyspace or the user that has a quota, by name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Owner<'a> {
    /// A keyspace.
    Keyspace(&'a str),
    /// A user.
    User(&'a str),
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keyspace(name) => write!(f, "the keyspace {name}"),
            Self::User(name) => write!(f, "the user {name}"),
        }
    }
}

/// Changes a quota. Limits that are `None` stay.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SetQuota {
    /// Name of the keyspace or the user.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Whether it is a user.
    #[prost(bool, tag = "2")]
    pub is_user: bool,
    /// [`Quota::bytes_max`].
    #[prost(uint64, optional, tag = "3")]
    pub bytes_max: Option<u64>,
    /// [`Quota::rows_max`].
    #[prost(uint64, optional, tag = "4")]
    pub rows_max: Option<u64>,
    /// [`Quota::requests_per_s_max`].
    #[prost(uint64, optional, tag = "5")]
    pub requests_per_s_max: Option<u64>,
}

impl SetQuota {
    /// Whose quota it changes.
    #[must_use]
    pub fn owner(&self) -> Owner<'_> {
        if self.is_user { Owner::User(&self.name) } else { Owner::Keyspace(&self.name) }
    }

    /// The quota after this change.
    #[must_use]
    pub fn applied_to(&self, old: Quota) -> Quota {
        Quota {
            bytes_max: self.bytes_max.unwrap_or(old.bytes_max),
            rows_max: self.rows_max.unwrap_or(old.rows_max),
            requests_per_s_max: self.requests_per_s_max.unwrap_or(old.requests_per_s_max),
        }
    }
}

/// A dropped keyspace.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Dropped {
    /// The name that it had.
    #[prost(string, tag = "1")]
    pub name: String,
    /// When it is purged, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub kept_until_ms: u64,
}

/// The internal name of a dropped keyspace.
pub fn dropped_name(id: KeyspaceId) -> String {
    format!("{DROPPED_PREFIX}{}", id.0)
}

impl Policies {
    /// All that clients are told.
    #[must_use]
    pub fn of_client(last_recovery_version: u64) -> Self {
        Self { last_recovery_version, ..Self::default() }
    }

    /// The targets of backups.
    #[must_use]
    pub const fn backups(&self) -> &BTreeMap<String, BackupTarget> {
        &self.backups
    }

    /// The target and the time of the newest moment of which all keyspaces can be restored whole.
    #[must_use]
    pub fn newest_backup(&self) -> Option<(&str, u64)> {
        let whole = self.backups.iter().filter(|(_, known)| known.has_all_keyspaces && known.newest_whole_ms > 0);
        whole.map(|(target, known)| (target.as_str(), known.newest_whole_ms)).max_by_key(|(_, ms)| *ms)
    }

    /// The number of scheduled commands that have stopped or fail.
    #[must_use]
    pub fn late_schedules(&self, now_ms: u64) -> usize {
        self.backups.values().flat_map(|known| known.late(now_ms)).count()
    }

    /// The keyspaces that lack rows and are not dropped, by name.
    pub fn incomplete(&self) -> impl Iterator<Item = (&str, &Incomplete)> {
        let all = self.incomplete.iter().map(|(name, mark)| (name.as_str(), mark));
        all.filter(|(name, _)| !name.starts_with(DROPPED_PREFIX))
    }

    /// The mark of a keyspace that must not be taken for whole.
    #[inline]
    #[must_use]
    pub fn unusable(&self, keyspace: &str) -> Option<&Incomplete> {
        self.incomplete.get(keyspace).filter(|mark| !mark.is_usable)
    }

    /// The lowest revision with which a keyspace may serve as the store of this name.
    #[inline]
    #[must_use]
    pub fn revision_floor(&self, name: &str, keyspace: KeyspaceId) -> u64 {
        self.store_names.as_ref().map_or(0, |names| names.floor(name, keyspace))
    }

    /// The highest revision that was noted for the stores of this name, or 0.
    #[must_use]
    pub fn noted_revision(&self, name: &str) -> u64 {
        self.store_names.as_ref().map_or(0, |names| names.noted(name))
    }

    /// The quota of a keyspace or a user. Without one, all its limits are 0.
    #[must_use]
    pub fn quota(&self, owner: Owner<'_>) -> Quota {
        let found = match owner {
            Owner::Keyspace(name) => self.keyspace_quotas.get(name),
            Owner::User(name) => self.user_quotas.get(name),
        };
        found.copied().unwrap_or_default()
    }

    /// All quotas, those of keyspaces first.
    pub fn quotas(&self) -> impl Iterator<Item = (Owner<'_>, Quota)> {
        let keyspaces = self.keyspace_quotas.iter().map(|(name, quota)| (Owner::Keyspace(name), *quota));
        keyspaces.chain(self.user_quotas.iter().map(|(name, quota)| (Owner::User(name), *quota)))
    }

    /// The dropped keyspaces, in the order in which their time ends.
    #[must_use]
    pub fn dropped(&self) -> Vec<(KeyspaceId, &Dropped)> {
        let mut all: Vec<_> = self.dropped.iter().map(|(id, dropped)| (KeyspaceId(*id), dropped)).collect();
        all.sort_by_key(|(_, dropped)| dropped.kept_until_ms);
        all
    }

    /// Sets a quota. One without limits is removed.
    pub fn set_quota(&mut self, owner: Owner<'_>, quota: Quota) {
        let (quotas, name) = match owner {
            Owner::Keyspace(name) => (&mut self.keyspace_quotas, name),
            Owner::User(name) => (&mut self.user_quotas, name),
        };
        if quota == Quota::default() {
            quotas.remove(name);
        } else {
            quotas.insert(name.to_owned(), quota);
        }
    }

    /// The message for a format that leaves it out if it is empty.
    pub fn unless_empty(&self) -> Option<Self> {
        (*self != Self::default()).then(|| self.clone())
    }
}
