//! The service `Auth`: logging in, and etcd's users and roles as those of Meridian.
//!
//! A new user gets the store of the call, and a new permission holds in that store. Names belong to the whole cluster, because a
//! certificate names only a user. So only its administrators manage them: a tenant could take the name of another.

use super::{
    calls::{Admitted, decode},
    passwords, rights,
};
use crate::{access::Proof, admin::users};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Span, successor},
};
use meridian_etcd::{
    Fault, Method,
    pb::{self, permission::Type},
    span_of,
};
use meridian_placement::access::{
    ALL, ANONYMOUS, EtcdUser, Grant, ROOT_ROLE, Right, Role, SetRole, SetUser, User, Users,
};
use meridian_proto::frame::framed;
use tokio::time::Instant;

/// As `key`, the first of all keys. As `range_end`, no end.
const ZERO: Bytes = Bytes::from_static(&[0]);

/// Answers any method of the service.
pub(super) async fn answer(call: &Admitted, message: Bytes) -> Result<Bytes, Fault> {
    let (node, store) = (&call.etcd.node, &*call.etcd.name);
    let (header, map) = (Some(call.etcd.header(node.id(), 0)), node.routing().map());
    let (users, me) = (map.users(), call.sender.user());
    let check_admin_unless = |is_own: bool| match is_own {
        true => Ok(()),
        false => call.process.check_admin(&call.sender, ALL).map_err(|error| rights::refusal(&call.sender, error)),
    };
    Ok(match call.method {
        Method::AuthStatus => {
            framed(&pb::AuthStatusResponse { header, enabled: !users.is_open(), auth_revision: users.version() })
        }
        Method::Authenticate => {
            framed(&pb::AuthenticateResponse { header, token: authenticate(call, users, decode(message)?).await? })
        }
        Method::UserGet => {
            let pb::NameRequest { name } = decode(message)?;
            check_admin_unless(me == Some(&name))?;
            framed(&pb::RolesResponse { header, roles: user_of(users, &name)?.roles().to_vec() })
        }
        Method::RoleGet => {
            let pb::RoleRequest { role } = decode(message)?;
            check_admin_unless(me.and_then(|me| users.account(me)).is_some_and(|me| me.user.roles().contains(&role)))?;
            let grants = role_of(users, &role)?.grants.into_iter().filter(|grant| grant.keyspace == store);
            framed(&pb::PermissionsResponse { header, perm: grants.map(|grant| permission_of(&grant)).collect() })
        }
        method => {
            check_admin_unless(false)?;
            match method {
                Method::UserList => {
                    let names = users.accounts().map(|account| account.name.clone()).filter(|name| name != ANONYMOUS);
                    framed(&pb::UsersResponse { header, users: names.collect() })
                }
                Method::RoleList => {
                    framed(&pb::RolesResponse { header, roles: users.roles().keys().cloned().collect() })
                }
                _ => change(call, users, message).await.map(|()| framed(&pb::HeaderResponse { header }))?,
            }
        }
    })
}

/// The password is that of the user, or one of its tokens. The answer is a token.
async fn authenticate(
    call: &Admitted,
    users: &Users,
    pb::AuthenticateRequest { name, password }: pb::AuthenticateRequest,
) -> Result<String, Fault> {
    let stored =
        users.account(&name).and_then(|account| account.user.tokens.iter().find(|token| passwords::is_password(token)));
    let token = match stored {
        _ if Proof::of_token(&password).is_some() => password,
        Some(stored) => passwords::token_of(&stored.id, password).await?,
        // Clients go on without a token then, and so in the default store.
        None if users.is_open() && users.account(&name).is_none_or(|account| account.user.etcd.is_none()) => {
            return Err(Fault::AUTH_NOT_ENABLED);
        }
        None => password,
    };
    let sender = call.process.sender_of(&call.client.origin, Proof::of_token(&token).unwrap_or(Proof::Damaged));
    if sender.user() == Some(&name) {
        return Ok(token.trim().to_owned());
    }
    call.process
        .audit
        .refusal(sender.who(), &Error::of_kind(ErrorKind::Unauthenticated, "a wrong password at etcd's port"));
    Err(Fault::AUTH_FAILED)
}

async fn change(call: &Admitted, users: &Users, message: Bytes) -> Result<(), Fault> {
    let (method, store, deadline) = (call.method, &*call.etcd.name, Instant::now() + call.patience);
    let (name, changed) = match method {
        Method::AuthEnable if users.is_open() => {
            return Err(Fault::unimplemented(
                "that would close the whole cluster; use `meridian user revoke anonymous`",
            ));
        }
        Method::AuthEnable => return Ok(()),
        Method::RoleAdd | Method::RoleDelete | Method::RoleGrantPermission | Method::RoleRevokePermission => {
            let (name, role) = changed_role(method, users, store, message)?;
            let was = users.roles().get(&name).map_or(0, |role| role.version);
            (name.clone(), Box::pin(users::set_role(&call.process, SetRole { name, was, role }, deadline)).await)
        }
        _ => {
            let (name, user) = changed_user(method, users, store, message).await?;
            let was = users.account(&name).map_or(0, |account| account.user.version);
            (name.clone(), Box::pin(users::set(&call.process, SetUser { name, was, user }, false, deadline)).await)
        }
    };
    call.process.audit.change(call.sender.who(), &format!("{} {name:?} in {store:?}", method.label()), &changed);
    changed.map(drop).map_err(|error| match error.kind() {
        ErrorKind::NameInvalid | ErrorKind::InvalidField => Fault::invalid(error.message),
        _ => error.into(),
    })
}

fn user_of(users: &Users, name: &str) -> Result<User, Fault> {
    let account = users.account(name).filter(|_| name != ANONYMOUS).ok_or(Fault::USER_NOT_FOUND)?;
    Ok(User { role_grants: Vec::new(), ..account.user.clone() })
}

fn role_of(users: &Users, name: &str) -> Result<Role, Fault> {
    users.roles().get(name).cloned().ok_or(Fault::ROLE_NOT_FOUND)
}

/// The name of the user that a call changes, and its new record.
async fn changed_user(
    method: Method,
    users: &Users,
    store: &str,
    message: Bytes,
) -> Result<(String, Option<User>), Fault> {
    // Each of these requests begins with the name.
    let pb::NameRequest { name } = decode(message.clone())?;
    let mut user = match method {
        Method::UserAdd if name.is_empty() => return Err(Fault::USER_EMPTY),
        Method::UserAdd if name == ANONYMOUS || users.account(&name).is_some() => return Err(Fault::USER_EXISTS),
        Method::UserAdd => {
            User { etcd: Some(EtcdUser { keyspace: store.to_owned(), roles: Vec::new() }), ..User::default() }
        }
        _ => user_of(users, &name)?,
    };
    match method {
        Method::UserDelete => return Ok((name, None)),
        Method::UserAdd
            if decode::<pb::PasswordRequest>(message.clone())?.options.is_some_and(|asked| asked.no_password) => {}
        Method::UserAdd | Method::UserChangePassword => {
            let pb::AuthenticateRequest { password, .. } = decode(message)?;
            if password.is_empty() {
                return Err(Fault::invalid(
                    "the password is empty or hashed; send its text, or add the user without one",
                ));
            }
            user.tokens.retain(|token| !passwords::is_password(token));
            user.tokens.push(passwords::record_of(password).await?);
        }
        _ => {
            let (pb::GrantRoleRequest { role, .. }, roles) =
                (decode(message)?, &mut user.etcd.get_or_insert_default().roles);
            let had_it = roles.contains(&role);
            roles.retain(|other| *other != role);
            match method {
                Method::UserGrantRole if role == ROOT_ROLE || users.roles().contains_key(&role) => roles.push(role),
                Method::UserGrantRole => return Err(Fault::ROLE_NOT_FOUND),
                _ if !had_it => return Err(Fault::ROLE_NOT_GRANTED),
                _ => {}
            }
            roles.sort();
        }
    }
    Ok((name, Some(user)))
}

/// The same for a role.
fn changed_role(method: Method, users: &Users, store: &str, message: Bytes) -> Result<(String, Option<Role>), Fault> {
    let pb::NameRequest { name } = decode(message.clone())?;
    let (right, key, range_end) = match method {
        Method::RoleAdd if name.is_empty() => return Err(Fault::ROLE_EMPTY),
        Method::RoleAdd if users.roles().contains_key(&name) => return Err(Fault::ROLE_EXISTS),
        Method::RoleAdd => return Ok((name, Some(Role::default()))),
        Method::RoleDelete => return role_of(users, &name).map(|_| (name, None)),
        Method::RoleGrantPermission => {
            let asked = decode::<pb::GrantPermissionRequest>(message)?.perm.ok_or(Fault::PERMISSION_NOT_GIVEN)?;
            let right = match asked.perm_type() {
                Type::Read => Right::Read,
                Type::Readwrite => Right::Write,
                Type::Write => return Err(Fault::invalid("writing includes reading here; grant readwrite")),
            };
            (Some(right), asked.key, asked.range_end)
        }
        _ => decode(message).map(|asked: pb::RevokePermissionRequest| (None, asked.key, asked.range_end))?,
    };
    let (mut role, mut span) = (role_of(users, &name)?, span_of(&key, &range_end));
    if span.is_empty() {
        return Err(Fault::INVALID_AUTH);
    }
    // Compaction needs a grant on all keys, and in a keyspace those begin with the empty one.
    if span.start == ZERO {
        span.start = Bytes::new();
    }
    let before = role.grants.len();
    role.grants.retain(|grant| grant.keyspace != store || grant.span() != span);
    match right {
        Some(right) => role.grants.push(Grant {
            prefix: span.start,
            end: Some(span.end.unwrap_or_default()),
            ..Grant::new(right, store)
        }),
        None if role.grants.len() == before => return Err(Fault::PERMISSION_NOT_GRANTED),
        None => {}
    }
    role.grants.sort_by(|a, b| a.prefix.cmp(&b.prefix));
    Ok((name, Some(role)))
}

fn permission_of(grant: &Grant) -> pb::Permission {
    let Span { start, end } = grant.span();
    let (key, kind) = (start.max(ZERO), if grant.right() == Right::Read { Type::Read } else { Type::Readwrite });
    let range_end = end.map_or(ZERO, |end| if end == successor(&key) { Bytes::new() } else { end });
    pb::Permission { perm_type: kind.into(), key, range_end }
}
