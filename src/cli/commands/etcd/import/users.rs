//! Copies the users and roles, as far as etcd reveals them.
//!
//! Invariants:
//! * a user or a role that the cluster has is never changed;
//! * a copied user takes no name under which a client uses the default store;
//! * a copied user gets no right that it lacked in the source, and none outside of the store.

use super::{
    saved::{Rights, Saved, Translated},
    source::Source,
    target::{Target, insist, may_pass},
};
use crate::{
    commands::etcd::access::{some_of, span_text},
    failure::Failure,
    text::visible,
};
use meridian_base::error::{Error, ErrorKind};
use meridian_placement::{
    ETCD_KEYSPACE,
    access::{ROOT_ROLE, User, role_id},
    limits::{self, NAME_BYTES_MAX},
};
use meridian_proto::v1;
use std::collections::BTreeMap;

/// The users and roles that the store has after the import.
#[derive(Default)]
pub(super) struct Plan {
    /// The id in the cluster for each role of the source.
    pub(super) roles: BTreeMap<String, String>,
    /// The name in the cluster for each user of the source.
    pub(super) users: BTreeMap<String, String>,
    /// What stays behind, and why.
    pub(super) not_copied: Vec<String>,
    /// What each user of the source may do there, by its name there. Empty if the users could not be read or added.
    pub(super) rights: BTreeMap<String, Rights>,
    /// Whether a user of the cluster had a named store before.
    pub(super) had_named_stores: bool,
    /// The names under which clients use the default store, without a user.
    names_in_use: Vec<String>,
    /// The records that the cluster lacks, by their names in the source.
    new_roles: BTreeMap<String, v1::EtcdRole>,
    new_users: BTreeMap<String, v1::EtcdUser>,
}

/// Reads the value of `--rename-user`.
pub(super) fn renaming(text: &str) -> Result<(String, String), String> {
    let (old, new) = text.rsplit_once('=').ok_or("write the name in the etcd and the new one, such as root=t1-root")?;
    limits::check_user(new, &User::default()).map_err(|refusal| Error::from(refusal).message)?;
    Ok((old.to_owned(), new.to_owned()))
}

impl Plan {
    /// Reads both sides, and changes nothing.
    pub(super) async fn make(source: &Source, target: &Target, renamed: &[(String, String)]) -> Result<Self, Failure> {
        let without = |why: &str| Self { not_copied: vec![format!("users and roles: {why}")], ..Self::default() };
        let Some(saved) = Saved::read(source).await? else {
            return Ok(without("the etcd shows them only to a user with the role root"));
        };
        if saved.users.is_empty() && saved.roles.is_empty() {
            return Ok(Self::default());
        }
        let admin = target.remote.admin();
        match insist(target.patience, async |_| Ok(admin.users_and_roles().await?)).await {
            Ok(existing) => {
                let access = target.access().await?;
                let is_open_tenant = access.is_open() && access.store != ETCD_KEYSPACE;
                let names_in_use = if is_open_tenant { access.reply.unknown_names } else { Vec::new() };
                Ok(Self { names_in_use, ..Self::default() }.with(&saved, &existing, &target.name, renamed))
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Ok(without("adding them needs the right admin on '*' in this cluster"))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn with(mut self, saved: &Saved, existing: &v1::ListUsersReply, store: &str, renamed: &[(String, String)]) -> Self {
        self.had_named_stores = existing.etcd_users.values().any(|user| store_of(user) != ETCD_KEYSPACE);
        self.rights = saved.users.iter().map(|(name, roles)| (name.clone(), saved.rights_of(roles))).collect();
        for name in saved.roles.keys() {
            self.place_role(name, saved, existing, store);
        }
        let new_name = |name: &String| renamed.iter().rfind(|(old, _)| old == name).map(|(_, new)| new.clone());
        // A name that needs no change comes first, so that no derived name takes its place.
        let mut users: Vec<_> = saved
            .users
            .iter()
            .map(|(name, roles)| (name, new_name(name).unwrap_or_else(|| valid_name(name)), roles))
            .collect();
        users.sort_by_key(|(name, here, _)| *name != here);
        for (name, here, roles) in users {
            self.place_user(name, here, roles, existing, store);
        }
        self
    }

    fn place_role(&mut self, name: &String, saved: &Saved, existing: &v1::ListUsersReply, store: &str) {
        let Translated { permissions, left_out } = saved.translate(name, store);
        if !left_out.is_empty() {
            self.not_copied.push(format!(
                "the permission of the role {} to only write {}: writing includes reading here, so grant readwrite",
                visible(name),
                some_of(left_out.iter().map(span_text))
            ));
        }
        let own_id = role_id(store, name);
        let plain = existing.etcd_roles.get_key_value(name).filter(|(_, role)| role.keyspace == store);
        match existing.etcd_roles.get_key_value(&own_id).or(plain) {
            Some((id, role)) if role.keyspace == store && (name == ROOT_ROLE || role.permissions == permissions) => {
                self.roles.insert(name.to_owned(), id.clone());
            }
            Some(_) => self.not_copied.push(format!(
                "the role {}: {store} has another role of this name, which no copied user gets",
                visible(name)
            )),
            None => {
                self.roles.insert(name.to_owned(), own_id);
                let role = v1::EtcdRole { permissions, keyspace: store.to_owned(), version: 0 };
                self.new_roles.insert(name.to_owned(), role);
            }
        }
    }

    /// `here` is the name that the user is to have in the cluster.
    fn place_user(&mut self, name: &str, here: String, roles: &[String], existing: &v1::ListUsersReply, store: &str) {
        let id_of = |role: &String| match role.as_str() {
            ROOT_ROLE => Some(role_id(store, ROOT_ROLE)),
            _ => self.roles.get(role).cloned(),
        };
        let mut roles: Vec<String> = roles.iter().filter_map(id_of).collect();
        roles.sort();
        let shown = visible(name);
        if let Some(owner) = owner_of(&here, existing) {
            let known = existing.etcd_users.get(owner);
            if owner == here && known.is_some_and(|known| known.keyspace == store && known.roles == roles) {
                self.users.insert(name.to_owned(), here);
                return;
            }
            let of = known.map_or_else(String::new, |known| format!(" of the store {}", store_of(known)));
            self.not_copied.push(format!(
                "the user {shown}: the name {here} belongs to the user {owner}{of}, who stays as it is; see --rename-user"
            ));
            return;
        }
        if self.users.values().any(|other| *other == here) {
            self.not_copied.push(format!("the user {shown}: another user gets the name {here}; see --rename-user"));
            return;
        }
        if self.names_in_use.contains(&here) {
            self.not_copied.push(format!(
                "the user {shown}: a client uses the default store under the name {here}, and would lose it; see --rename-user"
            ));
            return;
        }
        let mut common_names = (here != name).then(|| v1::CommonNames { names: vec![name.to_owned()] });
        let owner =
            owner_of(name, existing).or_else(|| self.users.values().map(String::as_str).find(|other| *other == name));
        if let Some(owner) = owner.filter(|_| common_names.take().is_some()) {
            self.not_copied.push(format!("the common name {shown} of the user {here}: it stands for the user {owner}"));
        }
        if self.names_in_use.iter().any(|used| used == name) && common_names.take().is_some() {
            self.not_copied
                .push(format!("the common name {shown} of the user {here}: a client of the default store has it"));
        }
        self.new_users.insert(name.to_owned(), v1::EtcdUser { keyspace: store.to_owned(), roles, common_names });
        self.users.insert(name.to_owned(), here);
    }

    /// Adds the records that the cluster lacks. One that it refuses is named, and does not stop the import.
    pub(super) async fn apply(&mut self, target: &Target) -> Result<(), Failure> {
        let admin = target.remote.admin();
        let mut refused_ids = Vec::new();
        for (name, role) in std::mem::take(&mut self.new_roles) {
            let request = v1::SetEtcdRoleRequest { name: self.roles[&name].clone(), role: Some(role), was: 0 };
            let added = insist(target.patience, async |_| Ok(admin.set_etcd_role(request.clone()).await?)).await;
            if let Some(why) = refusal_of(added)? {
                self.not_copied.push(format!("the role {}: {why}", visible(&name)));
                // The role `root` gives its rights without a record.
                refused_ids.extend(self.roles.remove(&name).filter(|_| name != ROOT_ROLE));
            }
        }
        for (name, mut etcd) in std::mem::take(&mut self.new_users) {
            etcd.roles.retain(|id| !refused_ids.contains(id));
            // With `was` at 0, a user that somebody has added meanwhile stays as it is.
            let change = v1::SetUserRequest {
                name: self.users[&name].clone(),
                user: Some(v1::User::default()),
                ..Default::default()
            };
            let add = async |_| Ok(admin.set_etcd_user(change.clone(), Some(etcd.clone())).await?);
            if let Some(why) = refusal_of(insist(target.patience, add).await)? {
                self.not_copied.push(format!("the user {}: {why}", visible(&name)));
                self.users.remove(&name);
            }
        }
        Ok(())
    }
}

/// Why the cluster has refused a record.
fn refusal_of(added: Result<v1::SetUserReply, Error>) -> Result<Option<String>, Failure> {
    match added {
        Ok(_) => Ok(None),
        Err(error) if may_pass(&error) => Err(error.into()),
        Err(error) => Ok(Some(error.message.into_owned())),
    }
}

/// The user of the cluster who has this name or common name.
fn owner_of<'a>(name: &str, existing: &'a v1::ListUsersReply) -> Option<&'a str> {
    let has_it = |user: &v1::EtcdUser| user.common_names.iter().flat_map(|common| &common.names).any(|one| one == name);
    let named = existing.users.iter().map(|user| &user.name).find(|own| *own == name);
    named.or_else(|| existing.etcd_users.iter().find(|(_, user)| has_it(user)).map(|(own, _)| own)).map(String::as_str)
}

fn store_of(user: &v1::EtcdUser) -> &str {
    if user.keyspace.is_empty() { ETCD_KEYSPACE } else { &user.keyspace }
}

/// The nearest name that a user can have here: `system-etcd-client` for `system:etcd-client`.
fn valid_name(name: &str) -> String {
    let replaced = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c.to_ascii_lowercase() } else { '-' };
    let valid: String =
        name.chars().skip_while(|c| !c.is_ascii_alphanumeric()).map(replaced).take(NAME_BYTES_MAX).collect();
    if valid.is_empty() { "user".to_owned() } else { valid }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_etcd::pb;

    fn saved(users: &[&str]) -> Saved {
        let read = pb::Permission { key: "a".into(), ..Default::default() };
        let users = users.iter().map(|name| ((*name).to_owned(), vec!["app".to_owned()])).collect();
        Saved { roles: [("app".to_owned(), vec![read])].into(), users }
    }

    #[test]
    fn a_derived_name_takes_the_place_of_no_other_user() {
        let plan = Plan::default().with(
            &saved(&["A:b", "a-b", "system:etcd-client"]),
            &v1::ListUsersReply::default(),
            "_etcd",
            &[],
        );
        assert_eq!(Vec::from_iter(plan.users.values()), ["a-b", "system-etcd-client"]);
        assert_eq!(plan.new_users["a-b"].common_names, None);
        assert!(plan.not_copied[0].starts_with("the user A:b"), "{:?}", plan.not_copied);
    }

    #[test]
    fn a_client_of_the_default_store_keeps_its_name() {
        let names_in_use = vec!["kube".to_owned(), "system:kube".to_owned()];
        let plan = Plan { names_in_use, ..Plan::default() };
        let plan = plan.with(&saved(&["kube", "system:kube"]), &v1::ListUsersReply::default(), "_etcd.a", &[]);
        assert_eq!(Vec::from_iter(plan.users.values()), ["system-kube"]);
        assert_eq!(plan.new_users["system:kube"].common_names, None);
        assert_eq!(plan.not_copied.len(), 2);
    }

    #[test]
    fn a_copied_user_does_not_get_a_different_role_of_the_same_name() {
        let all = v1::EtcdPermission { right: v1::Right::Write.into(), keyspace: "_etcd".into(), ..Default::default() };
        let role = v1::EtcdRole { permissions: vec![all], keyspace: "_etcd".into(), version: 3 };
        let existing = v1::ListUsersReply { etcd_roles: [("app".to_owned(), role)].into(), ..Default::default() };
        let plan = Plan::default().with(&saved(&["u"]), &existing, "_etcd", &[]);
        assert!(plan.new_roles.is_empty() && plan.new_users["u"].roles.is_empty());
        assert_eq!(plan.not_copied.len(), 1);
    }
}
