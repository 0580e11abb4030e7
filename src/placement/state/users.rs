//! The commands that change users and roles.

use super::{ChangedIds, State, check_room};
use crate::{
    access::{ANONYMOUS, ROOT_ROLE, SetRole, SetUser, User},
    command::{Answer, Field, Refusal, Reply},
    limits,
    policies::{Owner, Quota},
};

impl State {
    /// Replaces the record of a user, if it has the version that the command names. If it has the new content already,
    /// the command was sent twice, and nothing changes.
    pub(super) fn set_user(&mut self, asked: SetUser, change: &mut ChangedIds) -> Answer {
        let SetUser { name, was, user } = asked;
        let is_revoked = user.is_none();
        // Without a record, this user may do everything. So the record stays, without grants.
        let user = if name == ANONYMOUS { Some(user.unwrap_or_default()) } else { user };
        limits::check_user(&name, &user.clone().unwrap_or_default(), self.map.feature_level())?;
        let users = self.map.users();
        let now = users.account(&name).map(|account| &account.user);
        let user =
            user.map(|user| User { etcd: user.etcd.or_else(|| now.filter(|_| !is_revoked)?.etcd.clone()), ..user });
        let content = |user: &User| User { version: 0, role_grants: Vec::new(), ..user.clone() };
        if now.map(content) == user.as_ref().map(content) {
            return Ok(Reply::Reported { changed: false });
        }
        if now.map_or(0, |now| now.version) != was {
            let why =
                format!("the user {name} has changed in the meantime: read the record again, and repeat the change");
            return Err(Refusal::FieldInvalid { field: Field::Was, why });
        }
        let is_unknown = |role: &&String| *role != ROOT_ROLE && !users.roles().contains_key(*role);
        if let Some(role) = user.iter().flat_map(User::roles).find(is_unknown) {
            return Err(Refusal::FieldInvalid { field: Field::User, why: format!("there is no role {role:?}") });
        }
        let most = limits::at_level(limits::USERS_MAX, self.map.feature_level());
        check_room("users", now.is_some() || users.accounts().count() < most, most)?;
        for (index, token) in user.iter().flat_map(|user| user.tokens.iter().enumerate()) {
            let is_repeated = user.iter().any(|user| user.tokens[..index].iter().any(|other| other.id == token.id));
            if is_repeated || users.owner_of_token(&token.id).is_some_and(|owner| owner.name != name) {
                let why = format!("there is a token with the id {} already", token.id);
                return Err(Refusal::FieldInvalid { field: Field::User, why });
            }
        }
        let (is_removed, users) = (user.is_none(), users.with(name.clone(), user, self.map.version() + 1));
        if is_removed {
            self.map.policies.set_quota(Owner::User(&name), Quota::default());
        }
        self.map.set_users(users);
        change.users = true;
        Ok(Reply::Reported { changed: true })
    }

    /// As [`Self::set_user`], for a role.
    pub(super) fn set_role(&mut self, SetRole { name, was, role }: SetRole, change: &mut ChangedIds) -> Answer {
        limits::check_role(&name, &role.clone().unwrap_or_default())?;
        let users = self.map.users();
        let now = users.roles().get(&name);
        if now.map(|now| &now.grants) == role.as_ref().map(|role| &role.grants) {
            return Ok(Reply::Reported { changed: false });
        }
        if now.map_or(0, |now| now.version) != was {
            let why = format!("the role {name} has changed in the meantime: repeat the change");
            return Err(Refusal::FieldInvalid { field: Field::Was, why });
        }
        let most = limits::at_level(limits::USERS_MAX, self.map.feature_level());
        check_room("roles", now.is_some() || users.roles().len() < most, most)?;
        self.map.set_users(users.with_role(&name, role, self.map.version() + 1));
        change.users = true;
        Ok(Reply::Reported { changed: true })
    }
}
