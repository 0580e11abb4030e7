//! Lists and changes users and roles, for the `Admin` service and for etcd's port.
//!
//! A change is a command for the placement driver. The answer comes when every node in contact has the change, so that a
//! revoked token is refused everywhere.

use crate::{Process, effect::everywhere};
use futures_util::future::join_all;
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_node::{Node, map_where};
use meridian_placement::{
    Command, ETCD_KEYSPACE, Map, Reply,
    access::{
        ALL, ANONYMOUS, CommonNames, EtcdUser, Grant, ROOT_ROLE, Right, Role, SetRole, SetUser, Token, User,
        leave_root_at,
    },
};
use meridian_proto::v1;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long other nodes have to say whether programs without tokens use them.
const ASK_MAX: Duration = Duration::from_secs(2);
/// How long a node waits for the record that a change replaces.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// All users. The user `anonymous` is among them, also if it has no record.
pub(crate) fn list(map: &Map) -> v1::ListUsersReply {
    let accounts = map.users().accounts().map(|account| user_to_pb(&account.name, &account.user));
    let mut users: Vec<v1::User> = accounts.collect();
    if map.users().account(ANONYMOUS).is_none() {
        let unlimited = User { grants: vec![Grant::new(Right::Admin, ALL)], ..User::default() };
        users.push(user_to_pb(ANONYMOUS, &unlimited));
        users.sort_by(|a, b| a.name.cmp(&b.name));
    }
    let etcd_users = map.users().accounts().filter_map(|account| {
        let EtcdUser { keyspace, roles } = account.user.etcd.clone()?;
        let common_names = account.user.common_names.clone().map(|CommonNames { names }| v1::CommonNames { names });
        Some((account.name.clone(), v1::EtcdUser { keyspace, roles, common_names }))
    });
    let etcd_roles = map.users().roles().iter().map(|(name, role)| (name.clone(), role_to_pb(role))).collect();
    v1::ListUsersReply { users, etcd_users: etcd_users.collect(), etcd_roles }
}

/// Changes a user, and waits until the nodes have the change. `anyway` is that of `SetUserRequest`.
pub(crate) async fn set(
    process: &Process,
    mut change: SetUser,
    anyway: bool,
    deadline: Instant,
) -> Result<v1::SetUserReply, Error> {
    let running = process.running()?;
    let node = running.responder.node();
    keep_root_at_its_store(node, &mut change).await?;
    let SetUser { name, user, was, .. } = change.clone();
    if name == ANONYMOUS && !user.as_ref().is_some_and(User::may_everything) {
        may_close(process, node, anyway).await.map_err(|error| error.outcome(Outcome::NotApplied))?;
    }
    if let Some(client) = user.as_ref().filter(|_| !anyway).and_then(|user| locked_out_by(node, &name, user)) {
        // The client of a store that never had a key loses nothing, and has probably mistyped its name.
        let store = running.responder.etcd().store(ETCD_KEYSPACE);
        if Box::pin(store.is_in_use(deadline)).await.unwrap_or(true) {
            return Err(would_lock_out(&client));
        }
    }

    let wanted = if name == ANONYMOUS { Some(user.unwrap_or_default()) } else { user };
    let is_in = |map: &Map| {
        let is_later = map.users().account(&name).is_some_and(|account| account.user.version > was);
        is_later || has_record(map, &name, wanted.as_ref())
    };
    execute(node, &Command::SetUser(change), &is_in, deadline).await
}

/// From the first user of a named store on, etcd's port refuses unknown names. Returns one that a client still uses.
fn locked_out_by(node: &Node, name: &str, user: &User) -> Option<String> {
    let map = node.routing().map();
    let users = map.users();
    if !users.is_open() || users.have_named_stores() || user.etcd_store() == ETCD_KEYSPACE {
        return None;
    }

    let is_known = |used: &String| users.account_of_certificate(used).is_some() || users.is_revoked(used);
    let is_added = |used: &String| used == name || user.common_names().contains(used);
    node.unknown_etcd_names().into_iter().find(|used| !is_known(used) && !is_added(used))
}

fn would_lock_out(client: &str) -> Error {
    let message = format!(
        "a client has used the default store as {client:?} within the last hour, and would be refused once a named store has a \
         user: first give it one with `meridian user add NAME --write _etcd`, and `--common-name` if the names differ"
    );
    Error::field("anyway", message).outcome(Outcome::NotApplied)
}

/// The id `root` means the user's own store. If a change moves the user, this binds the role to the old store instead.
async fn keep_root_at_its_store(node: &Node, change: &mut SetUser) -> Result<(), Error> {
    let Some(user) = &mut change.user else { return Ok(()) };
    let has_root = |user: &User| user.roles().iter().any(|id| id == ROOT_ROLE);
    if change.was > 0 && has_root(user) {
        let caught_up = timeout(CATCH_UP_MAX, node.routing().newer_than(change.was - 1)).await;
        let behind = "this node does not have that version of the user yet: send the request again";
        caught_up.map_err(|_late| Error::new(ErrorKind::Unreachable, behind).outcome(Outcome::NotApplied))?;
    }
    let map = node.routing().map();
    let before = map.users().account(&change.name).map(|account| &account.user);
    if let Some(before) = before.filter(|before| has_root(before) && before.etcd_store() != user.etcd_store())
        && let Some(etcd) = &mut user.etcd
    {
        leave_root_at(before.etcd_store(), &mut etcd.roles);
    }
    Ok(())
}

/// As [`set`], for a role.
pub(crate) async fn set_role(process: &Process, change: SetRole, deadline: Instant) -> Result<v1::SetUserReply, Error> {
    let running = process.running()?;
    let node = running.responder.node();
    let SetRole { name, role, was } = change.clone();
    let is_in = |map: &Map| {
        let now = map.users().roles().get(&name);
        now.is_some_and(|now| now.version > was) || now.map(Role::content) == role.as_ref().map(Role::content)
    };
    execute(node, &Command::SetRole(change), &is_in, deadline).await
}

/// `is_in` tells whether a map has the change, or a later record.
async fn execute(
    node: &std::sync::Arc<Node>,
    command: &Command,
    is_in: &(dyn Fn(&Map) -> bool + Sync),
    deadline: Instant,
) -> Result<v1::SetUserReply, Error> {
    let changed = match node.driver().execute(command, deadline).await? {
        Reply::Reported { changed } => changed,
        other => return Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}"))),
    };
    // Somebody else may have removed the record since. Then the map never has this one.
    map_where(node, deadline, is_in).await;
    let behind = everywhere(node, deadline).await;
    Ok(v1::SetUserReply { changed, nodes_behind: behind.iter().map(|node| node.0).collect() })
}

/// Whether the user has the content of this record. `None`: there is no such user.
fn has_record(map: &Map, name: &str, wanted: Option<&User>) -> bool {
    let sets_etcd = wanted.is_some_and(|wanted| wanted.etcd.is_some());
    let sets_names = wanted.is_some_and(|wanted| wanted.common_names.is_some());
    let content = |user: &User| {
        let names = sets_names.then(|| user.common_names().to_vec());
        (user.grants.clone(), user.tokens.clone(), user.etcd.clone().filter(|_| sets_etcd), names)
    };
    map.users().account(name).map(|account| content(&account.user)) == wanted.map(content)
}

/// Checks that requests without a token can be limited, without programs failing.
async fn may_close(process: &Process, node: &Node, anyway: bool) -> Result<(), Error> {
    if !node.routing().map().users().is_open() {
        return Ok(());
    }
    if !process.security.requires_tls() {
        let message = "the cluster accepts plain connections, on which clients send no token: run `meridian cluster encrypt` before you \
                       limit the requests without a token";
        return Err(Error::field("name", message));
    }
    if anyway {
        return Ok(());
    }
    let map = node.routing().map();
    let others = map.nodes().values().filter(|other| other.id != node.id() && !node.liveness().is_silent(other.id));
    let asked = others.map(async |other| {
        let status = timeout(ASK_MAX, process.status_at(&other.address)).await.ok().and_then(Result::ok);
        status.is_some_and(|status| status.has_anonymous_clients).then_some(other.id)
    });
    let mut used: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    used.extend(process.audit.is_anonymous_used().then_some(node.id()));
    if used.is_empty() {
        return Ok(());
    }
    used.sort();
    let nodes = used.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let message = format!(
        "programs have sent requests without a token in the last minute, to {nodes}, and would fail: give them tokens, or \
         add --anyway"
    );
    Err(Error::field("anyway", message).with("nodes", nodes))
}

fn user_to_pb(name: &str, user: &User) -> v1::User {
    let grant = |grant: &Grant| {
        let Grant { right, keyspace, prefix, .. } = grant.clone();
        v1::Grant { right, keyspace, prefix }
    };
    let token = |token: &Token| {
        let Token { id, sha256, expires_ms } = token.clone();
        v1::UserToken { id, sha256, expires_unix_ms: expires_ms }
    };
    v1::User {
        name: name.to_owned(),
        grants: user.grants.iter().map(grant).collect(),
        tokens: user.tokens.iter().map(token).collect(),
        version: user.version,
    }
}

fn role_to_pb(role: &Role) -> v1::EtcdRole {
    let permission = |Grant { right, keyspace, prefix, end }| v1::EtcdPermission {
        right,
        keyspace,
        start: prefix,
        end: end.unwrap_or_default(),
    };
    let permissions = role.grants.iter().cloned().map(permission).collect();
    v1::EtcdRole { permissions, version: role.version, keyspace: role.keyspace.clone() }
}

pub(super) fn role_of_pb(v1::SetEtcdRoleRequest { name, role, was }: v1::SetEtcdRoleRequest) -> SetRole {
    let grant =
        |v1::EtcdPermission { right, keyspace, start, end }| Grant { right, keyspace, prefix: start, end: Some(end) };
    SetRole {
        name,
        was,
        role: role.map(|role| Role {
            grants: role.permissions.into_iter().map(grant).collect(),
            version: 0,
            keyspace: role.keyspace,
        }),
    }
}

/// Also returns `anyway`.
pub(super) fn change_of_pb(request: v1::SetEtcdUserRequest) -> (SetUser, bool) {
    let v1::SetUserRequest { name, user, was, anyway } = request.change.unwrap_or_default();
    let names = request.etcd.as_ref().and_then(|etcd| etcd.common_names.clone());
    let common_names = names.map(|v1::CommonNames { names }| CommonNames { names });
    let etcd = request.etcd.map(|v1::EtcdUser { keyspace, roles, .. }| EtcdUser { keyspace, roles });
    let user = user.map(|user| User { etcd, common_names, ..user_of_pb(user) });
    (SetUser { name, was, user, ..SetUser::default() }, anyway)
}

/// The numbers of the rights are the same in the API and in the records.
fn user_of_pb(user: v1::User) -> User {
    let grant = |v1::Grant { right, keyspace, prefix }| Grant { right, keyspace, prefix, end: None };
    let token = |v1::UserToken { id, sha256, expires_unix_ms }| Token { id, sha256, expires_ms: expires_unix_ms };
    User {
        grants: user.grants.into_iter().map(grant).collect(),
        tokens: user.tokens.into_iter().map(token).collect(),
        ..User::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_the_same_in_the_api() {
        for right in [Right::Nothing, Right::Read, Right::Write, Right::Admin] {
            let grant = Grant { prefix: "p".into(), ..Grant::new(right, "orders") };
            let token = Token { id: "a1".to_owned(), sha256: vec![1; 32].into(), expires_ms: 9 };
            let user = User { grants: vec![grant], tokens: vec![token], ..User::default() };
            let sent = user_to_pb("shop", &user);
            assert_eq!(
                sent.grants[0].right().as_str_name().to_lowercase().trim_start_matches("right_"),
                match right {
                    Right::Nothing => "unspecified".to_owned(),
                    right => right.to_string(),
                }
            );
            assert_eq!(user_of_pb(sent), user);
        }
    }
}
