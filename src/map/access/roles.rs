//! Which store a role belongs to, and what etcd's API calls it there.
//!
//! A role has an *id*, which is unique in the cluster, and a *name* in its store. Both are the same, such as `app`, unless that id
//! was taken. Then the id is `_etcd.b/app`. Users list the ids of their roles, and so does the `Admin` service.
//!
//! From feature level 5 on, the record of a role names its store. A record without a store is *shared*: its permissions may be in
//! several stores, and its users have all of them. The checks here keep calls of etcd's API from spreading such a role further.
//!
//! The role [`ROOT_ROLE`] needs no record. The id `root` gives the right admin on the user's own store, and `_etcd.b/root` on that
//! store.

use super::{Account, ETCD_KEYSPACE, Grant, ROOT_ROLE, Role, User, Users};
use std::collections::{BTreeMap, BTreeSet};

/// The id that only this store can give to a role of this name.
#[must_use]
pub fn role_id(store: &str, name: &str) -> String {
    format!("{store}/{name}")
}

/// The name of a role in its store. `store` is that of its record, and empty for a shared role.
#[must_use]
pub fn role_name<'a>(store: &str, id: &'a str) -> &'a str {
    id.strip_prefix(store).and_then(|rest| rest.strip_prefix('/')).filter(|_| !store.is_empty()).unwrap_or(id)
}

/// Whether a role of any store may have this id. Users of all stores have `root`, and the beginning `_etcd` is for [`role_id`].
#[must_use]
pub fn is_plain_id(id: &str) -> bool {
    id != ROOT_ROLE && !id.starts_with(ETCD_KEYSPACE)
}

/// Binds `root` to the store at which it was granted, before its user gets another store.
pub fn leave_root_at(store: &str, roles: &mut Vec<String>) {
    if roles.iter().any(|id| id == ROOT_ROLE) {
        let bound = role_id(store, ROOT_ROLE);
        roles.retain(|id| id != ROOT_ROLE && *id != bound);
        roles.push(bound);
        roles.sort();
    }
}

/// The store on which the role with this id makes the user an admin.
pub(super) fn root_of<'a>(roles: &BTreeMap<String, Role>, user: &'a User, id: &'a str) -> Option<&'a str> {
    if id == ROOT_ROLE {
        return Some(user.etcd_store());
    }
    let store = id.strip_suffix(ROOT_ROLE)?.strip_suffix('/').filter(|store| store.starts_with(ETCD_KEYSPACE))?;
    // A shared role may have any id, also one of this form.
    roles.get(id).is_none_or(|role| role.keyspace == store).then_some(store)
}

impl Role {
    /// All of the record but its version.
    #[must_use]
    pub fn content(&self) -> (&str, &[Grant]) {
        (&self.keyspace, &self.grants)
    }

    /// Its store, or the stores of its permissions if it is shared.
    #[must_use]
    pub fn stores(&self) -> BTreeSet<&str> {
        let own = Some(self.keyspace.as_str()).filter(|store| !store.is_empty());
        self.grants.iter().map(|grant| grant.keyspace.as_str()).chain(own).collect()
    }

    /// Whether it gives nothing on any other store.
    #[must_use]
    pub fn is_within(&self, store: &str) -> bool {
        self.stores().iter().all(|other| *other == store)
    }
}

impl User {
    /// Whether this is the user's store, or one on which it has a grant of its own.
    fn is_at_home_in(&self, store: &str) -> bool {
        self.etcd_store() == store || self.grants.iter().any(|grant| grant.is_for(store))
    }

    /// Whether the user seems to have got the shared role with this id at another store. It can have got `root` only at its own.
    #[must_use]
    pub fn is_outside(&self, store: &str, id: &str) -> bool {
        if id == ROOT_ROLE { self.etcd_store() != store } else { !self.is_at_home_in(store) }
    }
}

impl Users {
    /// The users who have the role with this id.
    pub fn holders<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a Account> {
        self.accounts()
            .map(|account| &**account)
            .filter(move |account| account.user.roles().iter().any(|own| own == id))
    }

    /// The store on which the role with this id makes the user an admin.
    #[must_use]
    pub fn root_of<'a>(&self, user: &'a User, id: &'a str) -> Option<&'a str> {
        root_of(&self.roles, user, id)
    }

    /// The id and the record of the role that has this name in a store. The store's own role comes before a shared one.
    #[must_use]
    pub fn role_in(&self, store: &str, name: &str) -> Option<(&String, &Role)> {
        let own = self.roles.get_key_value(&role_id(store, name)).filter(|(_, role)| role.keyspace == store);
        own.or_else(|| self.roles.get_key_value(name).filter(|(id, _)| self.name_in(store, id) == Some(name)))
    }

    /// The name of the role with this id in a store. `None`: the store does not have that role.
    #[must_use]
    pub fn name_in<'a>(&self, store: &str, id: &'a str) -> Option<&'a str> {
        let role = self.roles.get(id)?;
        let stores = role.stores();
        // Only its users say where a shared role without permissions belongs.
        let is_here = match stores.is_empty() {
            true => self.holders(id).next().is_none() || self.holders(id).any(|one| one.user.is_at_home_in(store)),
            false => stores.contains(store),
        };
        is_here.then(|| role_name(&role.keyspace, id))
    }

    /// The name in a store of one of the user's roles. The user's own store shows all its shared roles, so they can be revoked there.
    #[must_use]
    pub fn granted_name_in<'a>(&self, store: &str, user: &'a User, id: &'a str) -> Option<&'a str> {
        if let Some(administered) = self.root_of(user, id) {
            return (administered == store).then_some(ROOT_ROLE);
        }
        let role = self.roles.get(id)?;
        match role.keyspace.is_empty() && (role.grants.is_empty() || user.etcd_store() == store) {
            true => Some(id),
            false => self.name_in(store, id),
        }
    }

    /// The id for a new role of a store: its name, if that is free.
    #[must_use]
    pub fn free_role_id(&self, store: &str, name: &str) -> String {
        let is_free = is_plain_id(name) && !self.roles.contains_key(name);
        if is_free { name.to_owned() } else { role_id(store, name) }
    }

    /// Whether the role with this id exists, and gives the user nothing outside of a store.
    #[must_use]
    pub fn gives_only_in(&self, store: &str, user: &User, id: &str) -> bool {
        let record = self.roles.get(id);
        match self.root_of(user, id) {
            Some(administered) => administered == store && record.is_none_or(|role| role.is_within(store)),
            None => record.is_some_and(|role| role.is_within(store)),
        }
    }

    /// A user of the shared role with this id who is [outside](User::is_outside) a store.
    #[must_use]
    pub fn holder_outside<'a>(&'a self, store: &str, id: &'a str) -> Option<&'a Account> {
        self.holders(id).find(|one| one.user.is_outside(store, id))
    }
}
