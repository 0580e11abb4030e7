//! The service `Auth`: logging in, and etcd's users and roles as those of Meridian.
//!
//! A new user gets the store of the call, and so does a new role. The names of users belong to the whole cluster, because a
//! certificate names only a user. The cluster's administrators manage all users, and the root of a store manages
//! [its own](super::store_root).

use super::{
    auth_changes::Scope,
    calls::{Admitted, decode},
    rights,
};
use crate::{access::Proof, admin::users, passwords};
use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind};
use meridian_etcd::{
    Fault, Method,
    pb::{self, permission::Type},
};
use meridian_placement::{
    access::{ALL, ANONYMOUS, ROOT_ROLE, Token, Users},
    command::Field,
};
use meridian_proto::frame::framed;
use meridian_service::etcd::{ROOT_USER, ZERO, permissions_in};
use tokio::time::{Instant, timeout_at};

/// Answers any method of the service.
pub(super) async fn answer(call: &Admitted, message: Bytes) -> Result<Bytes, Fault> {
    let node = &call.etcd.node;
    let header = Some(call.etcd.header(node.id(), 0));
    let map = node.routing().map();
    let scope = Scope::of(&map, &call.etcd.name);
    let users = scope.users;
    let me = call.sender.user();
    let is_store_root = !call.sender.administers(ALL) && me.is_some_and(|me| scope.has_root(me));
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
            let is_managed = is_store_root && scope.check_root_may(call.method, &name).is_ok();
            check_admin_unless(is_managed || me == Some(&name))?;
            framed(&pb::RolesResponse { header, roles: scope.roles_of(scope.user(&name)?) })
        }
        Method::RoleGet => {
            let pb::RoleRequest { role } = decode(message)?;
            let account = me.and_then(|me| users.account(me));
            check_admin_unless(is_store_root || account.is_some_and(|me| scope.roles_of(&me.user).contains(&role)))?;
            framed(&pb::PermissionsResponse { header, perm: permissions_of(&scope, &role)? })
        }
        method => {
            check_admin_unless(is_store_root)?;
            match method {
                Method::UserList => {
                    let shown = users.accounts().filter(|account| !is_store_root || scope.owns(account));
                    let names = shown.map(|account| account.name.clone()).filter(|name| name != ANONYMOUS);
                    framed(&pb::UsersResponse { header, users: names.collect() })
                }
                Method::RoleList => framed(&pb::RolesResponse { header, roles: scope.role_names() }),
                Method::AuthEnable if users.is_open() => {
                    let why = "that would close the whole cluster; use `meridian user revoke anonymous`";
                    return Err(Fault::unimplemented(why));
                }
                Method::AuthEnable => framed(&pb::HeaderResponse { header }),
                _ => {
                    change(call, users, message, is_store_root).await?;
                    framed(&pb::HeaderResponse { header })
                }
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
    let token = match password_of(users, &name) {
        _ if Proof::of_token(&password).is_some() => password,
        Some(stored) => call.process.passwords.token_of(&stored.id, password).await?,
        None if rights::may_go_on_without_token(&call.client, &call.etcd, &name) => {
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
        .refusal(sender.who(), &Error::new(ErrorKind::Unauthenticated, "a wrong password at etcd's port"));
    Err(Fault::AUTH_FAILED)
}

fn password_of<'a>(users: &'a Users, name: &str) -> Option<&'a Token> {
    users.account(name)?.user.tokens.iter().find(|token| passwords::is_password(token))
}

/// Changes a user or a role. If another change comes between reading and writing the record, it begins again, until the deadline.
async fn change(call: &Admitted, users: &Users, message: Bytes, is_store_root: bool) -> Result<(), Fault> {
    let method = call.method;
    let store = &*call.etcd.name;
    let deadline = Instant::now() + call.patience;
    let pb::NameRequest { name } = decode(message.clone())?;
    let is_root = is_store_root || call.sender.user().is_some_and(|me| me == ROOT_USER);
    if is_root && locks_root_out(method, &name, message.clone())? {
        return Err(Fault::INVALID_AUTH);
    }
    let password = new_password(call, method, users, message.clone()).await?;
    let routing = call.etcd.node.routing();
    let changed = loop {
        let map = routing.map();
        let scope = Scope::of(&map, store);
        // The command names the version of the record that is checked here.
        if is_store_root && let Err(fault) = scope.check_root_may(method, &name) {
            let refusal = Error::new(ErrorKind::PermissionDenied, format!("{} {name:?}: {fault}", method.label()));
            call.process.audit.refusal(call.sender.who(), &refusal);
            return Err(fault);
        }
        let changed = match method {
            Method::RoleAdd | Method::RoleDelete | Method::RoleGrantPermission | Method::RoleRevokePermission => {
                Box::pin(users::set_role(&call.process, scope.change_role(method, message.clone())?, deadline)).await
            }
            _ => {
                let change = scope.change_user(method, message.clone(), password.as_ref())?;
                Box::pin(users::set(&call.process, change, false, deadline)).await
            }
        };
        if !changed.as_ref().is_err_and(is_conflict) {
            break changed;
        }
        let has_news = timeout_at(deadline, routing.newer_than(map.version())).await.is_ok();
        if !has_news || Instant::now() >= deadline {
            break changed;
        }
    };
    call.process.audit.change(call.sender.who(), &format!("{} {name:?} in {store:?}", method.label()), &changed);
    changed.map(drop).map_err(|error| match error.kind() {
        _ if is_conflict(&error) => Fault::TOO_MANY_REQUESTS,
        ErrorKind::NameInvalid | ErrorKind::InvalidField => Fault::invalid(error.message),
        _ => error.into(),
    })
}

fn is_conflict(error: &Error) -> bool {
    error.kind() == ErrorKind::InvalidField && error.field == Field::Was.as_str()
}

/// Whether a call deletes the user `root` or its role. Only another administrator of the cluster may do that, who stays in charge.
fn locks_root_out(method: Method, name: &str, message: Bytes) -> Result<bool, Fault> {
    Ok(match method {
        Method::UserDelete => name == ROOT_USER,
        Method::RoleDelete => name == ROOT_ROLE,
        Method::UserRevokeRole => name == ROOT_USER && decode::<pb::GrantRoleRequest>(message)?.role == ROOT_ROLE,
        _ => false,
    })
}

/// The record of the password that a call sets.
async fn new_password(call: &Admitted, method: Method, users: &Users, message: Bytes) -> Result<Option<Token>, Fault> {
    match method {
        Method::UserAdd => {
            let asked: pb::PasswordRequest = decode(message)?;
            if asked.options.is_some_and(|options| options.no_password) {
                return Ok(None);
            }
            if asked.password.is_empty() && !asked.hashed_password.is_empty() {
                return Err(Fault::invalid("the password is hashed; send its text, or add the user without one"));
            }
            call.process.passwords.record_of(asked.password, None).await.map(Some)
        }
        Method::UserChangePassword => {
            let pb::AuthenticateRequest { name, password } = decode(message)?;
            if password.is_empty() {
                return Err(Fault::invalid("the new password is empty or hashed; send its text"));
            }
            call.process.passwords.record_of(password, password_of(users, &name)).await.map(Some)
        }
        _ => Ok(None),
    }
}

fn permissions_of(scope: &Scope<'_>, name: &str) -> Result<Vec<pb::Permission>, Fault> {
    let (_, role) = scope.role(name)?;
    if name == ROOT_ROLE {
        return Ok(vec![pb::Permission { perm_type: Type::Readwrite.into(), key: Bytes::new(), range_end: ZERO }]);
    }
    Ok(permissions_in(scope.store, &role.grants))
}
