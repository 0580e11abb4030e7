//! Turns the users and roles of a store into those of an etcd.

use bytes::Bytes;
use meridian_base::key::{Span, successor};
use meridian_etcd::{
    Logins,
    pb::{self, permission::Type},
};
use meridian_placement::access::{ANONYMOUS, Account, Grant, ROOT_ROLE, Right, Users};

/// The user that etcd protects against locking itself out.
pub const ROOT_USER: &str = "root";
/// As `key`, the first of all keys. As `range_end`, no end.
pub const ZERO: Bytes = Bytes::from_static(&[0]);

/// The logins for a snapshot of a store. `None`: the store asks for none.
pub(super) fn logins_of(users: &Users, store: &str) -> Option<Logins> {
    if users.is_open() {
        return None;
    }

    let mut logins = Logins::default();
    for name in users.roles().keys().filter_map(|id| users.name_in(store, id)) {
        let grants = users.role_in(store, name).map_or(&[][..], |(_, role)| &role.grants);
        logins.roles.insert(name.to_owned(), permissions_in(store, grants));
    }
    logins.roles.insert(ROOT_ROLE.to_owned(), Vec::new());

    // The root of a store may save a snapshot, and must not learn of the users of other tenants.
    let is_here = |Account { name, user }: &Account| {
        let has_store = user.sees(store) || user.etcd.is_some() && user.etcd_store() == store;
        name != ANONYMOUS && has_store && user.all_grants().all(|grant| grant.keyspace == store)
    };
    for account in users.accounts().filter(|account| is_here(account)) {
        add_user(&mut logins, users, store, account);
    }

    // Otherwise nobody could give the users their passwords.
    logins.users.entry(ROOT_USER.to_owned()).or_default().push(ROOT_ROLE.to_owned());
    Some(logins)
}

fn add_user(logins: &mut Logins, users: &Users, store: &str, account: &Account) {
    let user = &account.user;
    let granted = user.roles().iter().filter_map(|id| users.granted_name_in(store, user, id));
    let mut roles: Vec<String> = granted.filter(|name| logins.roles.contains_key(*name)).map(str::to_owned).collect();
    roles.extend(user.administers(store).then(|| ROOT_ROLE.to_owned()));

    // In etcd, only roles have permissions.
    let own = permissions_in(store, &user.grants);
    if !own.is_empty() {
        let mut name = format!("grants-of-{}", account.name);
        while logins.roles.contains_key(&name) {
            name.push('_');
        }
        logins.roles.insert(name.clone(), own);
        roles.push(name);
    }

    // In etcd, the common name of a certificate is always the name of its user.
    logins.users.extend(account.names().map(|name| (name.clone(), roles.clone())));
}

/// The grants on a store, as permissions of etcd's API.
#[must_use]
pub fn permissions_in(store: &str, grants: &[Grant]) -> Vec<pb::Permission> {
    grants.iter().filter(|grant| grant.keyspace == store && grant.is_for(store)).map(permission_of).collect()
}

fn permission_of(grant: &Grant) -> pb::Permission {
    let Span { start, end } = grant.span();
    let kind = if grant.right() == Right::Read { Type::Read } else { Type::Readwrite };
    // A permission on the empty key alone ends at the first key.
    let key = if end == Some(ZERO) { start } else { start.max(ZERO) };
    let range_end = end.map_or(ZERO, |end| if end == successor(&key) { Bytes::new() } else { end });
    pb::Permission { perm_type: kind.into(), key, range_end }
}
