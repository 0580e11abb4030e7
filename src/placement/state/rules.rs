//! The rules of the driver that depend on the feature level in its state. No other code of the driver asks for an old level.
//!
//! **These rules are part of the stored format, so none of them may go.** The log also has the commands that were refused, and a small
//! cluster replays all of it at each start. Example: at level 3, `meridian user add 7up --admin '*'` is logged, and then refused. With
//! the rules of today, the next start would create that admin.
//!
//! Rewriting the log once would not help. A replica that lags gets old entries from its leader later, and the tail of a log may still
//! be committed or dropped.
//!
//! Invariant: each level accepts all names and records of the one before it. So the checks here only add to those of [`limits`],
//! which are today's.

use super::State;
use crate::{
    access::{ALL, Role, User},
    command::Refusal,
    limits,
    map::{ETCD_KEYSPACE, etcd_store_name},
};
use meridian_base::feature::Level;

/// How commands are applied at one feature level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Rules {
    /// Otherwise `RequireTls` changes nothing.
    pub(super) may_require_tls: bool,
    /// Whether the keyspace `_leases` can be created.
    pub(super) may_create_leases: bool,
    /// Whether `_etcd` is a valid name.
    may_name_default_store: bool,
    /// Whether `_etcd.NAME` is a valid name.
    may_name_other_stores: bool,
    user_may_begin_with_digit: bool,
    pub(super) keyspaces_max: usize,
    pub(super) users_max: usize,
    pub(super) roles_max: usize,
    pub(super) quotas_max: usize,
    /// Whether a large cluster places new replicas so that nodes keep few partners.
    pub(super) places_among_partners: bool,
    /// Whether a change that only removes members can get other members to remove. Otherwise it can be cancelled.
    pub(super) shrinking_may_choose_others: bool,
    /// Whether a known node can take the address of another.
    pub(super) nodes_may_share_address: bool,
    /// Most permissions of a role.
    permissions_max: usize,
    /// Whether an open cluster remembers the names that its users have lost.
    pub(super) remembers_revoked_names: bool,
    /// Otherwise the id of a role that is not there must be a valid name.
    pub(super) may_remove_any_missing_role: bool,
    /// Whether a user can have the role `STORE/root` without a record of it.
    pub(super) root_may_name_store: bool,
    /// Whether the map has the version of the last recovery.
    pub(super) notes_recoveries: bool,
}

impl Rules {
    /// The table: the level with which each rule has begun.
    const fn of(level: Level) -> Self {
        let level = level.number();
        Self {
            may_require_tls: level >= 2,
            may_create_leases: level >= 2,

            may_name_default_store: level >= 3,

            may_name_other_stores: level >= 4,
            user_may_begin_with_digit: level >= 4,
            keyspaces_max: if level >= 4 { limits::KEYSPACES_MAX } else { 1_024 },
            users_max: if level >= 4 { limits::USERS_MAX } else { 1_000 },
            roles_max: if level >= 4 { limits::USERS_MAX } else { 1_000 },
            quotas_max: if level >= 4 { limits::QUOTAS_MAX } else { 2_048 },
            places_among_partners: level >= 4,
            shrinking_may_choose_others: level >= 4,

            nodes_may_share_address: level >= 5,
            permissions_max: if level >= 5 { limits::PERMISSIONS_MAX } else { 100 },
            remembers_revoked_names: level >= 5,
            may_remove_any_missing_role: level >= 5,
            root_may_name_store: level >= 5,
            notes_recoveries: level >= 5,
        }
    }

    /// Checks the name of a keyspace.
    pub(super) fn check_name(&self, name: &str) -> Result<(), Refusal> {
        let is_reserved = name == ETCD_KEYSPACE && !self.may_name_default_store
            || etcd_store_name(name).is_some() && !self.may_name_other_stores;
        if is_reserved { limits::check_word("keyspace", name, false) } else { limits::check_name(name) }
    }

    pub(super) fn check_user_name(&self, name: &str) -> Result<(), Refusal> {
        limits::check_word("user", name, self.user_may_begin_with_digit)
    }

    /// Checks the name and the new record of a user.
    pub(super) fn check_user(&self, name: &str, user: &User) -> Result<(), Refusal> {
        self.check_user_name(name)?;
        limits::check_user(name, user)?;
        user.grants.iter().filter(|grant| grant.keyspace != ALL).try_for_each(|grant| self.check_name(&grant.keyspace))
    }

    /// Checks the id and the record of a role.
    pub(super) fn check_role(&self, id: &str, role: &Role) -> Result<(), Refusal> {
        limits::check_role(id, role, self.permissions_max)
    }
}

impl State {
    /// The rules for the next command.
    pub(super) fn rules(&self) -> Rules {
        let rules = Rules::of(self.map.feature_level());
        #[cfg(test)]
        let rules = tests::flipped(rules);
        rules
    }
}

#[cfg(test)]
#[path = "../tests/rules.rs"]
mod tests;
