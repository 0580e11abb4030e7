//! Decides which roles of a backup are added to a cluster, and which roles its users get there.
//!
//! Invariants:
//! * a role that the cluster has is never changed;
//! * a restored user gets a role of the cluster only if that role stays within a store of the saved one;
//! * no user of the cluster gets a further permission.

use meridian_placement::{
    ETCD_KEYSPACE,
    access::{ROOT_ROLE, leave_root_at, role_id, role_name},
};
use meridian_proto::v1;
use std::collections::{BTreeMap, BTreeSet};

/// What happens to the roles of a backup.
pub(super) struct RolePlan<'a> {
    saved: &'a v1::ListUsersReply,
    existing: &'a v1::ListUsersReply,
    /// The roles to add, by their ids.
    pub(super) added: BTreeMap<String, v1::EtcdRole>,
    /// For an id in the backup, the ids that stand for it in the cluster. Other ids stay as they are.
    replaced: BTreeMap<&'a str, Vec<String>>,
}

impl<'a> RolePlan<'a> {
    pub(super) fn new(saved: &'a v1::ListUsersReply, existing: &'a v1::ListUsersReply) -> Self {
        let mut plan = Self { saved, existing, added: BTreeMap::new(), replaced: BTreeMap::new() };
        for (id, role) in &saved.etcd_roles {
            match role_name(&role.keyspace, id) {
                ROOT_ROLE => plan.place_root(id, role),
                name => plan.place(id, name, role),
            }
        }
        plan
    }

    /// The store and the roles with which a user of the backup is added.
    pub(super) fn etcd_user(&self, name: &str) -> Option<v1::EtcdUser> {
        let mut user = self.saved.etcd_users.get(name)?.clone();
        let ids = |id: &String| self.replaced.get(id.as_str()).cloned().unwrap_or_else(|| vec![id.clone()]);
        let mut roles = Vec::from_iter(user.roles.iter().flat_map(ids).collect::<BTreeSet<_>>());
        // All users with the id `root` get the permissions of its record.
        let saved_root = self.saved.etcd_roles.get(ROOT_ROLE);
        let is_foreign = |role: &v1::EtcdRole| {
            !is_within(role, store_of(&user)) && saved_root.is_none_or(|saved| saved.permissions != role.permissions)
        };
        if self.existing.etcd_roles.get(ROOT_ROLE).is_some_and(is_foreign) {
            leave_root_at(store_of(&user), &mut roles);
        }
        user.roles = roles;
        Some(user)
    }

    /// Users can have `root` without a record, so the cluster's users would get the permissions of a restored one.
    fn place_root(&mut self, id: &str, role: &v1::EtcdRole) {
        if self.existing.etcd_roles.contains_key(id) {
            return;
        }
        let mut role = role.clone();
        if id == ROOT_ROLE && self.existing.etcd_users.values().any(|user| user.roles.iter().any(|own| own == id)) {
            role.permissions.clear();
        }
        self.added.insert(id.to_owned(), role);
    }

    fn place(&mut self, id: &'a str, name: &str, role: &'a v1::EtcdRole) {
        let same_id = self.existing.etcd_roles.get(id);
        if same_id.is_some_and(|other| other.keyspace == role.keyspace && other.permissions == role.permissions) {
            return;
        }
        let stores = self.stores_of(id, role);
        if same_id.is_none() && stores.iter().all(|store| self.existing_in(store, name).is_none()) {
            self.added.insert(id.to_owned(), role.clone());
            return;
        }
        let mut ids = Vec::new();
        for store in stores {
            ids.push(self.existing_in(store, name).unwrap_or_else(|| self.add_part(store, name, role)));
        }
        self.replaced.insert(id, ids);
    }

    /// Adds the permissions that a saved role has in one store as a role of that store. Returns its id.
    fn add_part(&mut self, store: &str, name: &str, role: &v1::EtcdRole) -> String {
        let permissions = role.permissions.iter().filter(|one| one.keyspace == store).cloned().collect();
        let part = v1::EtcdRole { permissions, keyspace: store.to_owned(), version: 0 };
        let id = role_id(store, name);
        self.added.entry(id.clone()).or_insert(part);
        id
    }

    /// The stores of a saved role. If its record names none, they are those of its users.
    fn stores_of(&self, id: &str, role: &'a v1::EtcdRole) -> BTreeSet<&'a str> {
        let named = named_stores(role);
        if !named.is_empty() {
            return named;
        }
        self.saved.etcd_users.values().filter(|user| user.roles.iter().any(|own| own == id)).map(store_of).collect()
    }

    /// The id of the cluster's role that has this name in a store, and gives nothing on another.
    fn existing_in(&self, store: &str, name: &str) -> Option<String> {
        let fits = |id: &String| {
            let role = self.existing.etcd_roles.get(id);
            role.is_some_and(|role| role_name(&role.keyspace, id) == name && is_within(role, store))
        };
        [role_id(store, name), name.to_owned()].into_iter().find(fits)
    }
}

fn named_stores(role: &v1::EtcdRole) -> BTreeSet<&str> {
    let stores = role.permissions.iter().map(|permission| &permission.keyspace).chain([&role.keyspace]);
    stores.map(String::as_str).filter(|store| !store.is_empty()).collect()
}

fn is_within(role: &v1::EtcdRole, store: &str) -> bool {
    named_stores(role).iter().all(|other| *other == store)
}

fn store_of(user: &v1::EtcdUser) -> &str {
    if user.keyspace.is_empty() { ETCD_KEYSPACE } else { &user.keyspace }
}
