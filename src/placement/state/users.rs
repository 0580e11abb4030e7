//! The commands that change users and roles.

use super::{ChangedIds, State, check_room, rules::Rules};
use crate::{
    access::{ANONYMOUS, ROOT_ROLE, Role, SetRole, SetUser, User, Users, role_id, role_name},
    command::{Answer, Field, Refusal, Reply},
    limits,
    policies::{Owner, Quota},
};

impl State {
    /// Replaces the record of a user, if it has the version that the command names. If it has the new content already,
    /// the command was sent twice, and nothing changes.
    pub(super) fn set_user(&mut self, asked: SetUser, change: &mut ChangedIds) -> Answer {
        let SetUser { name, was, user, granted_in } = asked;
        let rules = self.rules();
        let is_revoked = user.is_none();
        // Without a record, this user may do everything. So the record stays, without grants.
        let user = if name == ANONYMOUS { Some(user.unwrap_or_default()) } else { user };
        rules.check_user(&name, &user.clone().unwrap_or_default())?;
        let users = self.map.users();
        let now = users.account(&name).map(|account| &account.user);
        let user = user.map(|user| completed(user, now.filter(|_| !is_revoked)));
        let content = |user: &User| User { version: 0, role_grants: Vec::new(), ..user.clone() };
        if now.map(content) == user.as_ref().map(content) {
            return Ok(Reply::Reported { changed: false });
        }
        if now.map_or(0, |now| now.version) != was {
            let why =
                format!("the user {name} has changed in the meantime: read the record again, and repeat the change");
            return Err(Refusal::FieldInvalid { field: Field::Was, why });
        }
        if let Some(user) = &user {
            check_granted_in(users, user, now, &granted_in)?;
            check_roles_exist(users, user, &rules)?;
            check_names_are_free(users, &name, user)?;
        }
        let most = rules.users_max;
        check_room("users", now.is_some() || users.accounts().count() < most, most)?;
        for (index, token) in user.iter().flat_map(|user| user.tokens.iter().enumerate()) {
            let is_repeated = user.iter().any(|user| user.tokens[..index].iter().any(|other| other.id == token.id));
            if is_repeated || users.owner_of_token(&token.id).is_some_and(|owner| owner.name != name) {
                let why = format!("there is a token with the id {} already", token.id);
                return Err(Refusal::FieldInvalid { field: Field::User, why });
            }
        }
        let is_removed = user.is_none();
        let mut changed = users.with(name.clone(), user, self.map.version() + 1);
        // A certificate cannot be revoked, and an open cluster gives all rights to one that names no user.
        if let Some(before) = users.account(&name).filter(|_| rules.remembers_revoked_names && users.is_open()) {
            changed.remember_revoked(before);
        }
        if is_removed {
            self.map.policies_mut().set_quota(Owner::User(&name), Quota::default());
        }
        self.map.set_users(changed);
        change.users = true;
        Ok(Reply::Reported { changed: true })
    }

    /// As [`Self::set_user`], for a role.
    pub(super) fn set_role(&mut self, SetRole { name, was, role }: SetRole, change: &mut ChangedIds) -> Answer {
        let users = self.map.users();
        let now = users.roles().get(&name);
        // The id of a role of a store may be longer than a name. So a removal is checked by the record, also when it is repeated.
        let rules = self.rules();
        match role.as_ref().or(now) {
            None if rules.may_remove_any_missing_role => {}
            None => rules.check_role(&name, &Role::default())?,
            Some(checked) => rules.check_role(&name, checked)?,
        }
        if now.map(Role::content) == role.as_ref().map(Role::content) {
            return Ok(Reply::Reported { changed: false });
        }
        if now.map_or(0, |now| now.version) != was {
            let why = format!("the role {name} has changed in the meantime: repeat the change");
            return Err(Refusal::FieldInvalid { field: Field::Was, why });
        }
        if let Some(role) = &role {
            check_role_name_is_free(users, &name, &role.keyspace)?;
        }
        let most = rules.roles_max;
        check_room("roles", now.is_some() || users.roles().len() < most, most)?;
        self.map.set_users(users.with_role(&name, role, self.map.version() + 1));
        change.users = true;
        Ok(Reply::Reported { changed: true })
    }
}

/// A new record, with the parts that it leaves out taken from the one before.
fn completed(user: User, before: Option<&User>) -> User {
    let etcd = user.etcd.or_else(|| before?.etcd.clone());
    let common_names = user.common_names.or_else(|| before?.common_names.clone());
    User { etcd, common_names: common_names.filter(|common| !common.names.is_empty()), ..user }
}

/// Checks [`SetUser::granted_in`].
fn check_granted_in(users: &Users, user: &User, before: Option<&User>, store: &str) -> Result<(), Refusal> {
    let mut new = user.roles().iter().filter(|id| before.is_none_or(|before| !before.roles().contains(id)));
    match new.find(|id| !store.is_empty() && !users.gives_only_in(store, user, id)) {
        Some(id) => {
            let why = format!("the role {id} has changed in the meantime: repeat the change");
            Err(Refusal::FieldInvalid { field: Field::Was, why })
        }
        None => Ok(()),
    }
}

fn check_roles_exist(users: &Users, user: &User, rules: &Rules) -> Result<(), Refusal> {
    for id in user.roles().iter().filter(|id| *id != ROOT_ROLE && !users.roles().contains_key(*id)) {
        match users.root_of(user, id).filter(|_| rules.root_may_name_store) {
            Some(store) => limits::check_store(store)?,
            None => return Err(Refusal::FieldInvalid { field: Field::User, why: format!("there is no role {id:?}") }),
        }
    }
    Ok(())
}

/// Checks that each certificate stands for one user.
fn check_names_are_free(users: &Users, name: &str, user: &User) -> Result<(), Refusal> {
    for wanted in user.common_names().iter().map(String::as_str).chain([name]) {
        if let Some(other) = users.account_of_certificate(wanted).filter(|other| other.name != name) {
            let why = format!("certificates with the common name {wanted:?} stand for the user {} already", other.name);
            return Err(Refusal::FieldInvalid { field: Field::User, why });
        }
    }
    Ok(())
}

/// Checks that a store has no role of the same name under the other id. `store` is empty for a shared role.
fn check_role_name_is_free(users: &Users, id: &str, store: &str) -> Result<(), Refusal> {
    let name = role_name(store, id);
    let other = if name == id { role_id(store, name) } else { name.to_owned() };
    let is_taken = |role: &Role| !store.is_empty() && role.keyspace == store && role_name(store, &other) == name;
    if users.roles().get(&other).is_some_and(is_taken) {
        let why = format!("the store {store} has a role {name} already: change it as {other}");
        return Err(Refusal::FieldInvalid { field: Field::Was, why });
    }
    Ok(())
}
