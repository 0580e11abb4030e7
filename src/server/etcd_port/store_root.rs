//! What the root of a store may do with users and roles.
//!
//! Invariant: it changes only users and roles that give no right outside of its store. Otherwise it could set the password of a user
//! with further rights, and log in as that user.

use super::auth_changes::Scope;
use meridian_etcd::{Fault, Method};
use meridian_placement::access::{ANONYMOUS, Account, ROOT_ROLE};

/// The root of a store adds users until its store has this many, and so with roles. All stores share the limit of the cluster.
const RECORDS_MAX: usize = 250;

impl Scope<'_> {
    /// Whether this user has the role root at this store.
    pub(super) fn has_root(&self, name: &str) -> bool {
        let Ok(user) = self.user(name) else { return false };
        user.roles().iter().any(|id| self.users.root_of(user, id) == Some(self.store))
    }

    /// Whether the user belongs to this store, and has no right outside of it.
    pub(super) fn owns(&self, Account { name, user }: &Account) -> bool {
        let is_here = name != ANONYMOUS && user.etcd.is_some() && user.etcd_store() == self.store;
        // A role without permissions may get some in its own store later.
        is_here
            && user.all_grants().all(|grant| grant.keyspace == self.store)
            && user.roles().iter().all(|id| self.users.gives_only_in(self.store, user, id))
    }

    /// Checks that the root of the store may call a method about the user or the role with this name.
    pub(super) fn check_root_may(&self, method: Method, name: &str) -> Result<(), Fault> {
        let is_allowed = match method {
            Method::UserAdd => {
                return self.check_room("users", self.users.accounts().filter(|account| self.owns(account)).count());
            }
            Method::RoleAdd => return self.check_room("roles", self.role_names().len()),
            Method::RoleDelete | Method::RoleGrantPermission | Method::RoleRevokePermission => {
                Vec::from_iter(self.role(name)?.1.stores()) == [self.store]
            }
            _ => self.users.account(name).is_none_or(|account| self.owns(account)),
        };
        if is_allowed { Ok(()) } else { Err(Fault::DENIED) }
    }

    fn check_room(&self, what: &str, count: usize) -> Result<(), Fault> {
        if count < RECORDS_MAX {
            return Ok(());
        }
        Err(Fault::exhausted(format_args!(
            "the {ROOT_ROLE} of {} adds at most {RECORDS_MAX} {what}; an administrator of the cluster can add more",
            self.store
        )))
    }
}
