//! The findings about users and roles whose rights cross stores of etcd's API, and about clients without a user.
//!
//! Only shared roles and `root` can cross stores unnoticed, because their records do not say at which store they were granted. So these
//! findings are suspicions, and the rights stay until an operator decides.

use crate::access::Sender;
use meridian_placement::{
    ETCD_KEYSPACE,
    access::{ALL, Account, ROOT_ROLE, Role, User, Users},
    diagnosis::{Finding, Kind},
    etcd_store_name,
};
use std::collections::{BTreeMap, BTreeSet};

/// Most cases that a finding names.
const CASES_MAX: usize = 10;

/// They name the users of all tenants, so only the cluster's administrators get them.
pub(super) fn findings(users: &Users, unknown_names: &BTreeSet<String>, sender: &Sender) -> Vec<Finding> {
    if !sender.administers(ALL) {
        return Vec::new();
    }
    let outsiders = outsiders(users);
    let shared = users.roles().iter().filter(|(_, role)| role.keyspace.is_empty());
    let roles = warning(
        Kind::EtcdRolesCross,
        "roles of etcd's API give rights across stores",
        shared.filter_map(|(id, role)| crossing(id, role, outsiders.get(id).copied())).collect(),
        "Run `etcdctl user revoke-role` for the users of such a role and `etcdctl role delete` at each of its \
         stores. Then add and grant it again at each store that needs it",
    );
    let suspects = users.accounts().filter(|account| has_stray_root(&account.user));
    let roots = warning(
        Kind::EtcdRolesCross,
        "the role root makes users of named stores admins of the default store",
        suspects.map(|account| account.name.clone()).collect(),
        "Run `etcdctl user revoke-role USER root` at the default store. Then grant root again at the store that is meant",
    );
    roles.into_iter().chain(roots).chain(unknown_clients(users, unknown_names)).collect()
}

/// The clients that are refused because no user has their name. Their names are escaped, because clients choose them.
fn unknown_clients(users: &Users, names: &BTreeSet<String>) -> Option<Finding> {
    if !users.is_open() || !users.have_named_stores() {
        return None;
    }
    let unknown = names.iter().filter(|name| users.account_of_certificate(name).is_none() && !users.is_revoked(name));
    let found = warning(
        Kind::EtcdNamesUnknown,
        "clients of etcd's API are refused under names that no user has",
        unknown.map(|name| format!("{name:?}")).collect(),
        "If such a client belongs to a named store, correct its login or certificate. Otherwise give it a user with \
         `meridian user add NAME --write _etcd`",
    )?;
    Some(Finding { details: "A name stays here for up to an hour after its last call or login".to_owned(), ..found })
}

/// By the id of a role, the first of its users who is not at home in one of its stores.
fn outsiders(users: &Users) -> BTreeMap<&String, &Account> {
    let mut found = BTreeMap::new();
    for account in users.accounts() {
        for (id, role) in account.user.roles().iter().filter_map(|id| users.roles().get_key_value(id)) {
            if role.keyspace.is_empty() && role.stores().iter().any(|store| account.user.is_outside(store, id)) {
                found.entry(id).or_insert(&**account);
            }
        }
    }
    found
}

/// Says how a shared role crosses stores, if it does.
fn crossing(id: &str, role: &Role, outsider: Option<&Account>) -> Option<String> {
    let stores = Vec::from_iter(role.stores());
    let case = format!("{id:?} has permissions in {}", stores.join(" and "));
    match outsider {
        Some(account) => Some(format!("{case}, and its user {} uses {}", account.name, account.user.etcd_store())),
        None => (stores.len() > 1).then_some(case),
    }
}

/// Whether the user has `root` on the default store, although its record names only other stores.
fn has_stray_root(user: &User) -> bool {
    user.etcd.as_ref().is_some_and(|etcd| etcd.keyspace.is_empty() && etcd.roles.iter().any(|id| id == ROOT_ROLE))
        && user.grants.iter().any(|grant| etcd_store_name(&grant.keyspace).is_some())
        && user.grants.iter().all(|grant| grant.keyspace != ETCD_KEYSPACE && grant.keyspace != ALL)
}

fn warning(kind: Kind, what: &str, mut cases: Vec<String>, action: &str) -> Option<Finding> {
    let more = cases.len().saturating_sub(CASES_MAX);
    cases.truncate(CASES_MAX);
    cases.extend((more > 0).then(|| format!("and {more} more")));
    let what = format!("{what}: {}", cases.join("; "));
    (!cases.is_empty()).then(|| kind.finding(what, action, "`meridian user list` shows the roles of each user"))
}
