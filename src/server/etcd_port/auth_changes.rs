//! Turns a call of `Auth` that changes a user or a role into the new record.
//!
//! Invariant: a call gives rights only on its own store, and only through roles that were granted there.
//!
//! The state may still have *shared roles*, which name no store. A call that would break the invariant through one is refused.

use super::calls::decode;
use crate::passwords;
use bytes::Bytes;
use meridian_base::key::Span;
use meridian_etcd::{
    Fault, Method,
    pb::{self, permission::Type},
    span_of,
};
use meridian_placement::{
    Map,
    access::{
        ANONYMOUS, EtcdUser, Grant, ROOT_ROLE, Right, Role, SetRole, SetUser, Token, User, Users, is_plain_id, role_id,
    },
};
use meridian_service::etcd::ZERO;

/// The users and roles, as the calls to one store see them.
pub(super) struct Scope<'a> {
    pub(super) users: &'a Users,
    pub(super) store: &'a str,
}

impl<'a> Scope<'a> {
    pub(super) fn of(map: &'a Map, store: &'a str) -> Self {
        Self { users: map.users(), store }
    }

    pub(super) fn user(&self, name: &str) -> Result<&'a User, Fault> {
        let account = self.users.account(name).filter(|_| name != ANONYMOUS);
        account.map(|account| &account.user).ok_or(Fault::USER_NOT_FOUND)
    }

    /// The id and the record of the role with this name.
    pub(super) fn role(&self, name: &str) -> Result<(&'a String, &'a Role), Fault> {
        self.users.role_in(self.store, name).ok_or(Fault::ROLE_NOT_FOUND)
    }

    /// The names of all roles, in order.
    pub(super) fn role_names(&self) -> Vec<String> {
        in_order(self.users.roles().keys().filter_map(|id| self.users.name_in(self.store, id)))
    }

    /// The names of the roles of a user, in order.
    pub(super) fn roles_of(&self, user: &User) -> Vec<String> {
        in_order(user.roles().iter().filter_map(|id| self.users.granted_name_in(self.store, user, id)))
    }

    /// The command for a call about a user. `password` is the record of the password that the call sets.
    pub(super) fn change_user(
        &self,
        method: Method,
        message: Bytes,
        password: Option<&Token>,
    ) -> Result<SetUser, Fault> {
        // Each of these requests begins with the name.
        let pb::NameRequest { name } = decode(message.clone())?;
        let mut user = match method {
            Method::UserAdd if name.is_empty() => return Err(Fault::USER_EMPTY),
            Method::UserAdd if name == ANONYMOUS || self.users.account(&name).is_some() => {
                return Err(Fault::USER_EXISTS);
            }
            Method::UserAdd => {
                User { etcd: Some(EtcdUser { keyspace: self.store.to_owned(), roles: Vec::new() }), ..User::default() }
            }
            _ => User { role_grants: Vec::new(), ..self.user(&name)?.clone() },
        };
        let mut change = SetUser { name, was: user.version, ..SetUser::default() };
        match method {
            Method::UserDelete => return Ok(change),
            Method::UserGrantRole => {
                self.grant_role(&change.name, &mut user, &decode::<pb::GrantRoleRequest>(message)?.role)?;
                self.store.clone_into(&mut change.granted_in);
            }
            Method::UserRevokeRole => self.revoke_role(&mut user, &decode::<pb::GrantRoleRequest>(message)?.role)?,
            _ => passwords::replace(&mut user.tokens, password),
        }
        Ok(SetUser { user: Some(user), ..change })
    }

    fn grant_role(&self, user_name: &str, user: &mut User, name: &str) -> Result<(), Fault> {
        let id = match name {
            ROOT_ROLE if !self.users.gives_only_in(self.store, user, name) => role_id(self.store, name),
            ROOT_ROLE => name.to_owned(),
            _ => self.role(name)?.0.clone(),
        };
        if id == ROOT_ROLE && user.etcd_store() != self.store {
            return Err(self.refusal(&format!("root would make {user_name} an admin of {}", user.etcd_store())));
        }
        if user.roles().contains(&id) {
            return Ok(());
        }
        if !self.users.gives_only_in(self.store, user, &id) {
            return Err(self.refusal(&format!("the role {name} has permissions in another store")));
        }
        let etcd = user.etcd.get_or_insert_default();
        if id == ROOT_ROLE {
            // The doctor suspects `root` of a user whose record names no store.
            self.store.clone_into(&mut etcd.keyspace);
        }
        etcd.roles.push(id);
        etcd.roles.sort();
        Ok(())
    }

    fn revoke_role(&self, user: &mut User, name: &str) -> Result<(), Fault> {
        let stays = |id: &&String| self.users.granted_name_in(self.store, user, id) != Some(name);
        let kept: Vec<String> = user.roles().iter().filter(stays).cloned().collect();
        if kept.len() == user.roles().len() {
            return Err(Fault::ROLE_NOT_GRANTED);
        }
        user.etcd.get_or_insert_default().roles = kept;
        Ok(())
    }

    /// The command for a call about a role.
    pub(super) fn change_role(&self, method: Method, message: Bytes) -> Result<SetRole, Fault> {
        let pb::NameRequest { name } = decode(message.clone())?;
        if method == Method::RoleAdd {
            return self.add_role(name);
        }
        let (id, before) = self.role(&name)?;
        let mut role = before.clone();
        let mut change = SetRole { name: id.clone(), was: before.version, role: None };
        match method {
            // The other stores keep their part of a shared role.
            Method::RoleDelete if before.stores().contains(self.store) && !before.is_within(self.store) => {
                role.grants.retain(|grant| grant.keyspace != self.store);
            }
            Method::RoleDelete => return self.check_is_ours(id, before).map(|()| change),
            Method::RoleGrantPermission => {
                let grant = self.grant_of(decode(message)?)?;
                self.check_is_ours(id, before)?;
                role.grants.retain(|other| other.keyspace != self.store || other.span() != grant.span());
                role.grants.push(grant);
                role.grants.sort_by(|a, b| a.prefix.cmp(&b.prefix));
            }
            _ => {
                let asked: pb::RevokePermissionRequest = decode(message)?;
                let span = keys_of(&asked.key, &asked.range_end)?;
                role.grants.retain(|grant| grant.keyspace != self.store || grant.span() != span);
                if role.grants.len() == before.grants.len() {
                    return Err(Fault::PERMISSION_NOT_GRANTED);
                }
            }
        }
        // A shared role that concerns only this store becomes its own. Otherwise it would lose its store with its last permission.
        let is_only_ours = before.is_within(self.store) && self.users.holder_outside(self.store, id).is_none();
        if is_only_ours && is_plain_id(id) {
            self.store.clone_into(&mut role.keyspace);
        }
        change.role = Some(role);
        Ok(change)
    }

    fn add_role(&self, name: String) -> Result<SetRole, Fault> {
        if name.is_empty() {
            return Err(Fault::ROLE_EMPTY);
        }
        if self.role(&name).is_ok() {
            return Err(Fault::ROLE_EXISTS);
        }
        let id = self.users.free_role_id(self.store, &name);
        if self.users.roles().contains_key(&id) {
            return Err(Fault::ROLE_EXISTS);
        }
        Ok(SetRole { name: id, was: 0, role: Some(Role { keyspace: self.store.to_owned(), ..Role::default() }) })
    }

    /// Checks that this store may extend or delete a role: no other store seems to have granted it.
    fn check_is_ours(&self, id: &str, role: &Role) -> Result<(), Fault> {
        let stores = role.stores();
        if !stores.is_empty() && !stores.contains(self.store) {
            return Err(self.refusal(&format!("the role {id} has permissions in another store")));
        }
        // With all its permissions here, it may well have been granted here to a user of another store.
        if stores.len() == 1 && id != ROOT_ROLE {
            return Ok(());
        }
        match self.users.holder_outside(self.store, id) {
            Some(other) => {
                let store = other.user.etcd_store();
                Err(self.refusal(&format!("{}, a user of the store {store}, has the role {id}", other.name)))
            }
            None => Ok(()),
        }
    }

    fn grant_of(&self, asked: pb::GrantPermissionRequest) -> Result<Grant, Fault> {
        let asked = asked.perm.ok_or(Fault::PERMISSION_NOT_GIVEN)?;
        let right = match asked.perm_type() {
            Type::Read => Right::Read,
            Type::Readwrite => Right::Write,
            Type::Write => return Err(Fault::invalid("writing includes reading here; grant readwrite")),
        };
        // No key is empty. With an end, the range begins at the first key.
        if asked.key.is_empty() && asked.range_end.is_empty() {
            return Err(Fault::INVALID_AUTH);
        }
        let span = keys_of(&asked.key, &asked.range_end)?;
        Ok(Grant { prefix: span.start, end: Some(span.end.unwrap_or_default()), ..Grant::new(right, self.store) })
    }

    /// The error for a call that would reach into another store.
    fn refusal(&self, why: &str) -> Fault {
        let next = "use another role, or see `meridian cluster doctor`";
        Fault::invalid(format_args!("this call is for the store {}, but {why}; {next}", self.store))
    }
}

fn in_order<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    names.sort();
    names.dedup();
    names
}

/// The keys of a permission.
fn keys_of(key: &Bytes, range_end: &Bytes) -> Result<Span, Fault> {
    let mut span = span_of(key, range_end);
    if span.is_empty() {
        return Err(Fault::INVALID_AUTH);
    }
    // Compaction needs a grant on all keys, and in a keyspace those begin with the empty one.
    if span.start == ZERO {
        span.start = Bytes::new();
    }
    Ok(span)
}
