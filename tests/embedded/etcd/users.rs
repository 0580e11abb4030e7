//! Users and roles of etcd's API: rights end at the store, and open streams follow them.

use super::{
    beside::post,
    operations::{grant, is, watch_of},
    restores::connected,
    support::{Caller, bytes, range, with_port},
};
use crate::{
    pki::{NODE, Wanted},
    ports::access::{Closed, add},
    support::{Cluster, Metrics, PATIENCE, eventually, virtual_time},
};
use futures_util::future::join_all;
use hyper_util::rt::TokioIo;
use meridian::{
    backup::{self, CreateOptions, Progress, Target},
    client::{Client, ErrorKind},
    env::net,
    etcd::{
        Fault, Method,
        pb::{self, permission::Type, watch_request::RequestUnion},
    },
    node::config::NodeConfig,
    proto::v1::{self, Right},
    server::dev::DevConfig,
    tls::{Certificates, NODE_NAME, Paths, Protocol},
};
use prost::Message;
use std::{sync::Arc, time::UNIX_EPOCH};
use tokio::time::timeout;
use tonic::{Code, Status, transport::Endpoint};

const A: &str = "_etcd.a";
const B: &str = "_etcd.b";

/// An open cluster of one node with the stores `a` and `b`.
struct Stores {
    cluster: Cluster,
    client: Client,
    /// Clients without a token: at the port for all stores, and at those of `a` and `b`.
    common: Caller,
    a: Caller,
    b: Caller,
}

impl Stores {
    async fn start() -> Self {
        let etcd_listen = ["", "=a", "=b"].map(|store| format!("127.0.0.1:0{store}").parse().unwrap()).into();
        // Without messages of progress, an idle stream has nothing to send.
        let template = NodeConfig { etcd_listen, ..NodeConfig::default() };
        let config = DevConfig { nodes: 1, replicas: 1, template, ..DevConfig::default() };
        let cluster = Cluster::of(config, None).await;
        for store in [A, B] {
            cluster.create_split(store, &[], 1).await;
        }
        let [common, a, b] = [0, 1, 2].map(|port| Caller::of(cluster.dev.node(0).unwrap().etcd_ports()[port].address));
        Self { client: cluster.client().await, cluster, common, a, b }
    }

    /// Whether a user may write the key in `a` and in `b`.
    async fn writes(&self, user: &Caller, key: &str) -> [bool; 2] {
        let mut allowed = [false; 2];
        for (port, allowed) in [&self.a, &self.b].into_iter().zip(&mut allowed) {
            match user.at(port).put(key, "", 0).await {
                Ok(_) => *allowed = true,
                denied => is(denied, &Fault::DENIED),
            }
        }
        allowed
    }

    /// Adds a user with these grants, and returns its client at the port for all stores.
    async fn user(&self, name: &str, grants: &[(Right, &str, &'static str)]) -> Caller {
        Caller { headers: vec![("token", add(&self.client, name, grants).await)], ..self.common.clone() }
    }

    async fn warnings(&self) -> String {
        let warnings = self.client.admin().diagnose(&[]).await.unwrap().warnings;
        warnings.into_iter().filter(|warning| warning.contains("role")).collect()
    }
}

/// Changes the store, roles or common names of a user through the `Admin` service.
async fn set(
    client: &Client,
    name: &str,
    change: impl FnOnce(&mut v1::EtcdUser),
) -> Result<(), meridian::client::Error> {
    let all = client.admin().users_and_roles().await?;
    let user = all.users.into_iter().find(|user| user.name == name).unwrap();
    let mut etcd = all.etcd_users.get(name).cloned().unwrap_or_default();
    change(&mut etcd);
    let request = v1::SetUserRequest { name: name.into(), was: user.version, user: Some(user), anyway: false };
    client.admin().set_etcd_user(request, Some(etcd)).await.map(drop)
}

/// Adds a role that names no store, as the state of an old cluster or an old backup has it.
async fn add_shared_role(client: &Client, name: &str, permissions: Vec<v1::EtcdPermission>) {
    let role = Some(v1::EtcdRole { permissions, ..Default::default() });
    client.admin().set_etcd_role(v1::SetEtcdRoleRequest { name: name.into(), role, was: 0 }).await.unwrap();
}

fn named(name: &str) -> pb::NameRequest {
    pb::NameRequest { name: name.into() }
}

fn refused_with<T: std::fmt::Debug>(result: Result<T, Status>, text: &str) {
    let status = result.unwrap_err();
    assert!(status.code() == Code::InvalidArgument && status.message().contains(text), "{status:?}");
}

/// The calls of `Auth`.
impl Caller {
    /// The same user at another port.
    fn at(&self, port: &Self) -> Self {
        Self { channel: port.channel.clone(), headers: self.headers.clone() }
    }

    async fn send(&self, method: Method, request: impl Message + 'static) -> Result<(), Status> {
        self.call::<pb::HeaderResponse>(method, request).await.map(drop)
    }

    async fn permit(&self, role: &str, perm_type: Type, key: &str) -> Result<(), Status> {
        let perm = Some(pb::Permission { perm_type: perm_type.into(), key: bytes(key), ..Default::default() });
        self.send(Method::RoleGrantPermission, pb::GrantPermissionRequest { name: role.into(), perm }).await
    }

    async fn forbid(&self, role: &str, key: &str) {
        let request = pb::RevokePermissionRequest { role: role.into(), key: bytes(key), ..Default::default() };
        self.send(Method::RoleRevokePermission, request).await.unwrap();
    }

    async fn role(&self, method: Method, user: &str, role: &str) -> Result<(), Status> {
        self.send(method, pb::GrantRoleRequest { user: user.into(), role: role.into() }).await
    }

    async fn roles_of(&self, user: &str) -> Vec<String> {
        self.call::<pb::RolesResponse>(Method::UserGet, named(user)).await.unwrap().roles
    }

    async fn permissions(&self, role: &str) -> Result<Vec<pb::Permission>, Status> {
        Ok(self.call::<pb::PermissionsResponse>(Method::RoleGet, named(role)).await?.perm)
    }

    async fn log_in(&self, name: &str, password: &str) -> Result<Self, Status> {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let token = self.call::<pb::AuthenticateResponse>(Method::Authenticate, request).await?.token;
        Ok(Self { headers: vec![("token", token)], ..self.clone() })
    }

    /// Adds a user whose password is its name, and logs it in.
    async fn add_user(&self, name: &str) -> Self {
        let request = pb::PasswordRequest { name: name.into(), password: name.into(), ..Default::default() };
        self.send(Method::UserAdd, request).await.unwrap();
        self.log_in(name, name).await.unwrap()
    }

    /// The script that sets up an etcd: a user with the role `app`, which may write one key.
    async fn set_up(&self, user: &str, key: &str) -> Self {
        self.send(Method::RoleAdd, named("app")).await.unwrap();
        self.permit("app", Type::Readwrite, key).await.unwrap();
        let caller = self.add_user(user).await;
        self.role(Method::UserGrantRole, user, "app").await.unwrap();
        caller
    }
}

#[tokio::test(start_paused = true)]
async fn one_script_gives_each_store_its_own_role() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, b, common, .. } = &stores;
    let of_a = a.set_up("of-a", "k").await;
    let of_b = b.set_up("of-b", "k").await;
    assert_eq!([stores.writes(&of_a, "k").await, stores.writes(&of_b, "k").await], [[true, false], [false, true]]);
    is(b.send(Method::RoleAdd, named("app")).await, &Fault::ROLE_EXISTS);
    is(common.permissions("app").await, &Fault::ROLE_NOT_FOUND);
    is(a.role(Method::UserGrantRole, "of-a", "_etcd.b/app").await, &Fault::ROLE_NOT_FOUND);
    assert_eq!(b.call::<pb::RolesResponse>(Method::RoleList, pb::Empty {}).await.unwrap().roles, ["app"]);
    assert_eq!(of_b.roles_of("of-b").await, ["app"]);
    assert_eq!(of_b.permissions("app").await.unwrap().len(), 1);

    // One user has the roles of both stores, and loses them one by one.
    b.role(Method::UserGrantRole, "of-a", "app").await.unwrap();
    assert_eq!(stores.writes(&of_a, "k").await, [true, true]);
    a.send(Method::RoleDelete, named("app")).await.unwrap();
    assert_eq!(stores.writes(&of_a, "k").await, [false, true]);
    is(a.role(Method::UserRevokeRole, "of-a", "app").await, &Fault::ROLE_NOT_GRANTED);
    b.role(Method::UserRevokeRole, "of-a", "app").await.unwrap();
    assert_eq!([stores.writes(&of_a, "k").await, stores.writes(&of_b, "k").await], [[false, false], [false, true]]);
    assert_eq!(stores.warnings().await, "");
}

#[tokio::test(start_paused = true)]
async fn root_stays_at_the_store_that_has_granted_it() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, b, client, .. } = &stores;
    let owner = stores.user("owner", &[(Right::Read, A, "")]).await;
    a.role(Method::UserGrantRole, "owner", "root").await.unwrap();
    is(owner.put("k", "", 0).await, &Fault::DENIED);
    assert_eq!(stores.writes(&owner, "k").await, [true, false]);

    let moved = a.add_user("moved").await;
    a.role(Method::UserGrantRole, "moved", "root").await.unwrap();
    set(client, "moved", |etcd| etcd.keyspace = B.into()).await.unwrap();
    assert_eq!(stores.writes(&moved, "k").await, [true, false]);
    assert_eq!([a.roles_of("moved").await, b.roles_of("moved").await], [vec!["root"], vec![]]);

    let of_b = b.add_user("of-b").await;
    b.role(Method::UserGrantRole, "of-b", "root").await.unwrap();
    for store in [a, b] {
        store.send(Method::RoleAdd, named("root")).await.unwrap();
    }
    a.permit("root", Type::Readwrite, "k").await.unwrap();
    assert_eq!(stores.writes(&of_b, "k").await, [false, true]);
    b.send(Method::RoleDelete, named("root")).await.unwrap();
    assert_eq!([stores.writes(&of_b, "k").await, stores.writes(&moved, "k").await], [[false, false], [true, false]]);
    assert_eq!(stores.warnings().await, "");
}

#[tokio::test(start_paused = true)]
async fn a_shared_role_that_one_store_uses_is_closed_to_the_others() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, b, client, .. } = &stores;
    let key =
        v1::EtcdPermission { right: Right::Write.into(), keyspace: A.into(), start: "k".into(), end: "k\0".into() };
    add_shared_role(client, "app", vec![key]).await;
    add_shared_role(client, "empty", Vec::new()).await;
    let of_a = a.add_user("of-a").await;
    let of_b = b.add_user("of-b").await;
    set(client, "of-a", |etcd| etcd.roles = vec!["app".into()]).await.unwrap();
    set(client, "of-b", |etcd| etcd.roles = vec!["empty".into(), "root".into()]).await.unwrap();
    assert_eq!(stores.writes(&of_a, "k").await, [true, false]);

    // A role belongs to the store of its permissions or, if it has none, to that of its users.
    is(b.permit("app", Type::Read, "k").await, &Fault::ROLE_NOT_FOUND);
    is(b.role(Method::UserGrantRole, "of-b", "app").await, &Fault::ROLE_NOT_FOUND);
    is(b.send(Method::RoleDelete, named("app")).await, &Fault::ROLE_NOT_FOUND);
    is(a.permit("empty", Type::Read, "k").await, &Fault::ROLE_NOT_FOUND);

    // The name is free in the other store, and the role keeps its store when it loses its last permission.
    b.send(Method::RoleAdd, named("app")).await.unwrap();
    a.forbid("app", "k").await;
    a.permit("app", Type::Readwrite, "l").await.unwrap();
    assert_eq!([stores.writes(&of_a, "l").await, stores.writes(&of_b, "l").await], [[true, false], [false, true]]);
    assert_eq!(stores.warnings().await, "");
}

#[tokio::test(start_paused = true)]
async fn records_that_cross_stores_keep_their_rights_until_the_doctors_advice_is_taken() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, b, common, client, .. } = &stores;
    // These are the records that release 0.4 has stored.
    let permission =
        |store: &str| v1::EtcdPermission { right: Right::Write.into(), keyspace: store.into(), ..Default::default() };
    add_shared_role(client, "app", vec![permission(A), permission(B)]).await;
    let of_a = a.add_user("of-a").await;
    set(client, "of-a", |etcd| etcd.roles = vec!["app".into()]).await.unwrap();
    let owner = stores.user("owner", &[(Right::Write, A, "")]).await;
    set(client, "owner", |etcd| etcd.roles = vec!["root".into()]).await.unwrap();
    set(client, "owner", |etcd| etcd.common_names = Some(Default::default())).await.unwrap();

    assert_eq!(stores.writes(&of_a, "k").await, [true, true]);
    owner.put("k", "", 0).await.unwrap();
    let warnings = stores.warnings().await;
    assert!(
        warnings.contains("\"app\" has permissions in _etcd.a and _etcd.b, and its user of-a uses _etcd.a"),
        "{warnings}"
    );
    assert!(warnings.contains("admins of the default store: owner."), "{warnings}");
    let tenant = Client::builder(stores.cluster.dev.addresses()).token(&owner.headers[0].1).connect().await.unwrap();
    assert!(!tenant.admin().diagnose(&[]).await.unwrap().warnings.concat().contains("of-a"));
    refused_with(a.role(Method::UserGrantRole, "owner", "app").await, "has permissions in another store");

    common.role(Method::UserRevokeRole, "owner", "root").await.unwrap();
    a.role(Method::UserRevokeRole, "of-a", "app").await.unwrap();
    a.send(Method::RoleDelete, named("app")).await.unwrap();
    assert_eq!(b.permissions("app").await.unwrap().len(), 1, "the other store keeps its part");
    let again = a.set_up("again", "k").await;
    assert_eq!(stores.writes(&again, "k").await, [true, false]);
    is(owner.put("k", "", 0).await, &Fault::DENIED);
    assert_eq!(stores.warnings().await, "");
}

#[tokio::test(start_paused = true)]
async fn restored_users_get_no_role_of_another_store() {
    let _time = virtual_time();
    let (source, copy) = tokio::join!(Stores::start(), Stores::start());
    let of_a = source.a.set_up("of-a", "saved").await;
    let of_b = source.b.set_up("of-b", "saved").await;
    let names = Some(v1::CommonNames { names: vec!["system:etcd-client".into()] });
    set(&source.client, "of-a", |etcd| etcd.common_names.clone_from(&names)).await.unwrap();
    // Here the store `b` has the id `app`, which in the backup is the role of `a`.
    let resident = copy.b.set_up("resident", "kept").await;
    let users = Some(source.client.admin().users_and_roles().await.unwrap());
    let options = CreateOptions { users, ..CreateOptions::default() };
    let from = connected(&source.cluster).await;
    let manifest = backup::create(&from, &Target::in_memory(), &options, &Progress::default()).await.unwrap();
    let to = connected(&copy.cluster).await;
    assert_eq!(backup::restore_users(&to, &manifest).await.unwrap(), ["of-a", "of-b"]);
    assert_eq!([copy.writes(&of_a, "saved").await, copy.writes(&of_a, "kept").await], [[true, false], [false, false]]);
    for user in [&of_b, &resident] {
        assert_eq!(
            [copy.writes(user, "saved").await, copy.writes(user, "kept").await],
            [[false, false], [false, true]]
        );
    }
    let restored = copy.client.admin().users_and_roles().await.unwrap();
    assert_eq!(restored.etcd_users["of-a"].common_names, names);
    assert!(backup::restore_users(&to, &manifest).await.unwrap().is_empty());
    assert_eq!(copy.client.admin().users_and_roles().await.unwrap(), restored);
}

#[tokio::test(start_paused = true)]
async fn an_open_stream_of_watches_follows_its_users_rights() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let a = &stores.a;
    let app = a.set_up("app", "one").await;
    let mut watching = app.watch(watch_of("one", "", 0)).await.unwrap();
    assert!(watching.next().await.unwrap().created);
    let same = pb::AuthenticateRequest { name: "app".into(), password: "app".into() };
    a.send(Method::UserChangePassword, same).await.unwrap();
    a.permit("app", Type::Readwrite, "two").await.unwrap();
    watching.send(RequestUnion::CreateRequest(watch_of("two", "", 0))).await;
    assert!(!watching.next().await.unwrap().canceled);
    app.put("two", "", 0).await.unwrap();
    assert_eq!(watching.next().await.unwrap().events.len(), 1);
    // The user has the rights again with which the stream began, but a watch rests on the further one.
    a.forbid("app", "two").await;
    a.put("two", "secret", 0).await.unwrap();
    assert_eq!(watching.next().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn idle_streams_and_waiting_locks_end_when_their_user_gets_another_store() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, client, .. } = &stores;
    let app = stores.user("app", &[(Right::Write, A, ""), (Right::Write, B, "")]).await;
    set(client, "app", |etcd| etcd.keyspace = A.into()).await.unwrap();
    let mut watching = app.watch(watch_of("k", "", 0)).await.unwrap();
    let mut at_its_port = app.at(a).watch(watch_of("k", "", 0)).await.unwrap();
    assert!(watching.next().await.unwrap().created && at_its_port.next().await.unwrap().created);
    let lock = |lease| pb::CampaignRequest { name: "l".into(), lease, ..Default::default() };
    a.send(Method::Lock, lock(grant(a, 600).await)).await.unwrap();
    let lease = grant(&app, 600).await;
    let (_requests, mut renewals) = app.renewals(lease).await;
    let mut observing = app.stream::<pb::LeaderResponse>(Method::Observe, pb::LeaderRequest { name: "l".into() }).await;
    assert!(renewals.message().await.unwrap().is_some() && observing.message().await.unwrap().is_some());
    let until_candidates = async |count| {
        eventually("the candidates", async || (a.read(range("l/", "l0")).await.unwrap().count == count).then_some(()))
            .await;
    };
    let (waited, ()) = tokio::join!(timeout(PATIENCE, app.send(Method::Lock, lock(lease))), async {
        until_candidates(2).await;
        set(client, "app", |etcd| etcd.keyspace = B.into()).await.unwrap();
    });
    for ended in [
        waited.unwrap(),
        watching.next().await.map(drop),
        timeout(PATIENCE, renewals.message()).await.unwrap().map(drop),
        timeout(PATIENCE, observing.message()).await.unwrap().map(drop),
    ] {
        let status = ended.unwrap_err();
        assert!(status.code() == Code::FailedPrecondition && status.message().contains("another store"), "{status:?}");
    }
    until_candidates(1).await;
    a.put("k", "", 0).await.unwrap();
    assert_eq!(at_its_port.next().await.unwrap().events.len(), 1, "its port chooses the store");
}

#[tokio::test(start_paused = true)]
async fn each_renewal_is_checked_against_the_rights_of_its_time() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let a = &stores.a;
    let app = a.set_up("app", "one").await;
    let lease = grant(&app, 600).await;
    let (requests, mut renewals) = app.renewals(lease).await;
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 600);
    a.permit("app", Type::Readwrite, "two").await.unwrap();
    app.put("two", "", lease).await.unwrap();
    requests.send(pb::LeaseId { id: lease }).await.unwrap();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 600, "it needs the new permission");
    a.send(Method::UserDelete, named("app")).await.unwrap();
    is(timeout(PATIENCE, renewals.message()).await.unwrap(), &Fault::INVALID_TOKEN);
}

#[tokio::test(start_paused = true)]
async fn changes_of_one_record_at_the_same_time_all_succeed() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let a = &stores.a;
    a.set_up("app", "k").await;
    let change = async |number: u32| {
        let name = format!("r{number}");
        a.permit("app", Type::Read, &name).await.unwrap();
        a.send(Method::RoleAdd, named(&name)).await.unwrap();
        a.role(Method::UserGrantRole, "app", &name).await.unwrap();
    };
    join_all((0..8).map(change)).await;
    assert_eq!([a.permissions("app").await.unwrap().len(), a.roles_of("app").await.len()], [9, 9]);
}

#[tokio::test(start_paused = true)]
async fn users_without_permissions_get_what_etcd_gives_them_but_only_at_their_store() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, b, .. } = &stores;
    let idle = a.add_user("idle").await;
    let reader = stores.user("reader", &[(Right::Read, A, "")]).await.at(a);
    let monitor = stores.user("monitor", &[(Right::Read, "*", "")]).await.at(a);
    let ask = || pb::LeaseGrantRequest { ttl: 600, id: 0 };
    for method in [Method::Status, Method::MemberList, Method::Alarm] {
        idle.send(method, pb::Empty {}).await.unwrap();
        is(idle.at(b).send(method, pb::Empty {}).await, &Fault::DENIED);
    }
    assert!(idle.roles_of("idle").await.is_empty());
    is(idle.send(Method::UserGet, named("reader")).await, &Fault::DENIED);
    is(idle.send(Method::Defragment, pb::Empty {}).await, &Fault::DENIED);
    is(idle.at(b).send(Method::LeaseGrant, ask()).await, &Fault::DENIED);
    is(monitor.send(Method::LeaseGrant, ask()).await, &Fault::DENIED);
    let id = grant(&reader, 600).await;
    reader.send(Method::LeaseKeepAlive, pb::LeaseId { id }).await.unwrap();
    a.put("k", "", id).await.unwrap();
    is(reader.send(Method::LeaseKeepAlive, pb::LeaseId { id }).await, &Fault::DENIED);
    is(reader.send(Method::LeaseRevoke, pb::LeaseId { id }).await, &Fault::DENIED);
}

#[tokio::test(start_paused = true)]
async fn root_permissions_and_passwords_have_etcds_rules() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let a = &stores.a;
    let root = stores.user("root", &[(Right::Admin, "*", "")]).await.at(a);
    root.send(Method::RoleAdd, named("root")).await.unwrap();
    root.role(Method::UserGrantRole, "root", "root").await.unwrap();
    let all_keys = pb::Permission { perm_type: Type::Readwrite.into(), key: bytes(""), range_end: bytes("\0") };
    assert_eq!(root.permissions("root").await.unwrap(), [all_keys]);
    is(root.send(Method::UserDelete, named("root")).await, &Fault::INVALID_AUTH);
    is(root.send(Method::RoleDelete, named("root")).await, &Fault::INVALID_AUTH);
    is(root.role(Method::UserRevokeRole, "root", "root").await, &Fault::INVALID_AUTH);
    a.send(Method::UserDelete, named("root")).await.unwrap();

    a.send(Method::RoleAdd, named("app")).await.unwrap();
    is(a.permit("app", Type::Read, "").await, &Fault::INVALID_AUTH);
    let hashed = pb::PasswordRequest { name: "app".into(), hashed_password: "x".into(), ..Default::default() };
    refused_with(a.send(Method::UserAdd, hashed).await, "hashed");
    a.send(Method::UserAdd, named("app")).await.unwrap();
    let app = a.log_in("app", "").await.unwrap();
    a.send(Method::UserChangePassword, pb::AuthenticateRequest { name: "app".into(), password: "new".into() })
        .await
        .unwrap();
    is(app.send(Method::Status, pb::Empty {}).await, &Fault::INVALID_TOKEN);
}

#[tokio::test(start_paused = true)]
async fn a_revoked_or_mistyped_login_does_not_go_on_in_the_default_store() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, common, cluster, .. } = &stores;
    let log_in = async |port: &Caller, name| port.log_in(name, "any").await.map(drop);
    stores.user("shop", &[(Right::Write, "default", "")]).await;
    is(log_in(common, "tneant").await, &Fault::AUTH_NOT_ENABLED);
    a.add_user("tenant").await;
    is(log_in(common, "tneant").await, &Fault::AUTH_FAILED);
    is(log_in(a, "tneant").await, &Fault::AUTH_NOT_ENABLED);
    a.send(Method::UserDelete, named("tenant")).await.unwrap();
    is(log_in(common, "tenant").await, &Fault::AUTH_FAILED);
    assert_eq!(post(cluster.dev.etcd_addresses()[0], "/v3/kv/range", "", r#"{"key":"aw=="}"#).await.0, 200);
}

/// A client over TLS, with a certificate of this common name or without one.
async fn encrypted(closed: &Closed, common_name: Option<&str>) -> Caller {
    // The library shows only a certificate with the name that it expects of nodes. So it takes the real name for that of the host.
    encrypted_until(closed, common_name, NODE.until).await
}

/// The same, with a certificate that expires on this day.
async fn encrypted_until(closed: &Closed, common_name: Option<&str>, until: &'static str) -> Caller {
    let wanted = Wanted { name: "client", until, ..NODE };
    let folder = common_name.map(|name| closed.pki.issue_as(name, wanted, name));
    let certificates =
        Certificates::of_client(Paths { folder, ca_file: Some(closed.pki.path("ca.crt")) }, wanted.name).unwrap();
    let address = closed.cluster.etcd_addresses()[0];
    let connect = move |_uri| {
        let certificates = Arc::clone(&certificates);
        async move {
            let stream = net::Stream::connect(address).await?;
            certificates.connect(stream, NODE_NAME, Protocol::Grpc).await.map(TokioIo::new)
        }
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    Caller { channel: endpoint.connect_with_connector(tower::service_fn(connect)).await.unwrap(), headers: Vec::new() }
}

#[tokio::test(start_paused = true)]
async fn administrators_are_warned_of_a_client_certificate_that_expires_until_it_is_replaced() {
    const METRIC: &str = "meridian_client_certificate_expires_seconds";
    const TWO_WEEKS_S: f64 = 14.0 * 86_400.0;
    let _time = virtual_time();
    let metrics = Metrics::of_this_test();
    let closed = Closed::start_with(1, with_port()).await;
    let token = closed.add("kube", &[(Right::Write, "*", "")]).await;
    let warning = async |client: &Client| {
        let findings = client.admin().diagnose(&[]).await.unwrap().findings;
        findings.into_iter().find(|one| one.kind == "client_certificate_expires").map(|one| one.text)
    };
    let day = rcgen::date_time_ymd(1970, 1, 8) + UNIX_EPOCH.elapsed().unwrap();
    let next_week = &*format!("{}{:02}{:02}", day.year(), u8::from(day.month()), day.day()).leak();

    let old = encrypted_until(&closed, Some("kube"), next_week).await;
    old.put("k", "", 0).await.unwrap();
    let text = eventually("the warning", async || warning(&closed.admin).await).await;
    assert!(text.contains(r#"that of "kube" at 127.0.0.1 expires within"#), "{text}");
    assert!(metrics.sum(METRIC) < TWO_WEEKS_S);
    assert_eq!(warning(&closed.client().token(token).connect().await.unwrap()).await, None);
    drop(old);
    encrypted(&closed, Some("kube")).await.put("k", "", 0).await.unwrap();
    eventually("the end of the warning", async || warning(&closed.admin).await.is_none().then_some(())).await;
    assert!(metrics.sum(METRIC) > TWO_WEEKS_S);

    let copy = closed.pki.issue_as("copy", Wanted { until: next_week, ..NODE }, "backups");
    let _program = Client::builder(closed.cluster.addresses()).tls_dir(copy).connect().await.unwrap();
    let text = eventually("the warning for the other port", async || warning(&closed.admin).await).await;
    assert!(text.contains(r#""backups""#), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_common_name_stands_for_one_user_and_for_nobody_once_it_is_revoked() {
    let _time = virtual_time();
    let closed = Closed::start_with(1, with_port()).await;
    let admin = closed.admin.admin();
    let nobody = encrypted(&closed, None).await;
    assert!(nobody.call::<pb::AuthStatusResponse>(Method::AuthStatus, pb::Empty {}).await.unwrap().enabled);
    is(nobody.send(Method::Status, pb::Empty {}).await, &Fault::USER_EMPTY);
    let kube = encrypted(&closed, Some("system:etcd-client")).await;
    let stranger = encrypted(&closed, Some("stranger")).await;
    is(kube.put("k", "", 0).await, &Fault::DENIED);

    let mut anonymous = admin.users().await.unwrap().remove(0);
    anonymous.grants.push(v1::Grant { right: Right::Admin.into(), keyspace: "*".into(), ..Default::default() });
    let open =
        v1::SetUserRequest { name: "anonymous".into(), was: anonymous.version, user: Some(anonymous), anyway: false };
    admin.set_user(open).await.unwrap();
    closed.add("other", &[]).await;
    stranger.put("k", "default", 0).await.unwrap();

    admin.create_keyspace(v1::CreateKeyspaceRequest { name: A.into(), ..Default::default() }).await.unwrap();
    closed.add("kube", &[(Right::Write, A, "")]).await;
    let names = Some(v1::CommonNames { names: vec!["system:etcd-client".into()] });
    set(&closed.admin, "kube", |etcd| etcd.common_names.clone_from(&names)).await.unwrap();
    // A program that does not know common names leaves them as they are.
    let tenant = |etcd: &mut v1::EtcdUser| *etcd = v1::EtcdUser { keyspace: A.into(), ..Default::default() };
    let locks_out = set(&closed.admin, "kube", tenant).await.unwrap_err();
    assert!(locks_out.message().contains(r#"the default store as "stranger""#), "{locks_out}");
    closed.add("stranger", &[(Right::Write, "_etcd", "")]).await;
    set(&closed.admin, "kube", tenant).await.unwrap();
    kube.put("k", "own", 0).await.unwrap();
    assert_eq!(nobody.read(range("k", "")).await.unwrap().kvs[0].value, "default");
    assert_eq!(stranger.read(range("k", "")).await.unwrap().kvs[0].value, "default");
    let taken = set(&closed.admin, "other", |etcd| etcd.common_names = names).await.unwrap_err();
    assert!(taken.message().contains("stand for the user kube already"), "{taken}");

    closed.revoke("kube").await;
    is(kube.read(range("k", "")).await, &Fault::DENIED);
    stranger.read(range("k", "")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unknown_login_is_refused_beside_a_tenant_and_the_doctor_names_it() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, common, client, .. } = &stores;
    let log_in = async |name| common.log_in(name, "any").await.map(drop);
    a.add_user("tenant").await;
    a.add_user("former").await;
    a.send(Method::UserDelete, named("former")).await.unwrap();
    common.put("k", "", 0).await.unwrap();
    for name in ["patroni", "a\n\u{1b}[2J", "former"] {
        is(log_in(name).await, &Fault::AUTH_FAILED);
    }

    let warnings = async || client.admin().diagnose(&[]).await.unwrap().warnings.join("\n");
    let both = warnings().await;
    assert!(both.contains(r#"that no user has: "a\n\u{1b}[2J"; "patroni""#), "{both}");
    stores.user("patroni", &[(Right::Write, "_etcd", "")]).await;
    assert!(!warnings().await.contains("patroni"));
    is(log_in("patroni").await, &Fault::AUTH_NOT_ENABLED);
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_certificate_does_not_get_the_default_store() {
    let _time = virtual_time();
    let closed = Closed::start_with(1, with_port()).await;
    let admin = closed.admin.admin();
    let mut anonymous = admin.users().await.unwrap().remove(0);
    anonymous.grants.push(v1::Grant { right: Right::Admin.into(), keyspace: "*".into(), ..Default::default() });
    let open =
        v1::SetUserRequest { name: "anonymous".into(), was: anonymous.version, user: Some(anonymous), anyway: false };
    admin.set_user(open).await.unwrap();
    admin.create_keyspace(v1::CreateKeyspaceRequest { name: A.into(), ..Default::default() }).await.unwrap();
    closed.add("kube", &[(Right::Write, A, "")]).await;
    set(&closed.admin, "kube", |etcd| etcd.keyspace = A.into()).await.unwrap();

    let mistyped = encrypted(&closed, Some("kbue")).await;
    is(mistyped.read(range("k", "")).await, &Fault::DENIED);
    encrypted(&closed, None).await.put("k", "", 0).await.unwrap();
    is(mistyped.put("k", "", 0).await, &Fault::DENIED);
}

#[tokio::test(start_paused = true)]
async fn the_root_of_a_store_manages_its_users_and_roles_and_no_others() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let Stores { a, b, client, .. } = &stores;
    let root = a.add_user("root-a").await;
    is(root.send(Method::RoleAdd, named("app")).await, &Fault::DENIED);
    a.role(Method::UserGrantRole, "root-a", "root").await.unwrap();
    let of_b = b.set_up("of-b", "k").await;
    let of_a = root.set_up("of-a", "k").await;
    assert_eq!([stores.writes(&of_a, "k").await, stores.writes(&of_b, "k").await], [[true, false], [false, true]]);
    assert_eq!(root.roles_of("of-a").await, ["app"]);
    is(of_a.send(Method::UserList, pb::Empty {}).await, &Fault::DENIED);

    // Each of these users belongs to another store, or has a right or a role outside of this one.
    stores.user("admin", &[(Right::Admin, "*", "")]).await;
    stores.user("shop", &[(Right::Write, A, ""), (Right::Read, "default", "")]).await;
    set(client, "shop", |etcd| etcd.keyspace = A.into()).await.unwrap();
    a.add_user("guest").await;
    b.send(Method::RoleAdd, named("empty")).await.unwrap();
    b.role(Method::UserGrantRole, "guest", "empty").await.unwrap();
    for other in ["of-b", "admin", "shop", "guest"] {
        let password = pb::AuthenticateRequest { name: other.into(), password: "stolen".into() };
        is(root.send(Method::UserChangePassword, password).await, &Fault::DENIED);
        is(root.send(Method::UserDelete, named(other)).await, &Fault::DENIED);
        is(root.send(Method::UserGet, named(other)).await, &Fault::DENIED);
        is(root.role(Method::UserGrantRole, other, "app").await, &Fault::DENIED);
        is(root.send(Method::UserAdd, named(other)).await, &Fault::USER_EXISTS);
    }
    assert_eq!(root.call::<pb::UsersResponse>(Method::UserList, pb::Empty {}).await.unwrap().users, ["of-a", "root-a"]);
    is(root.send(Method::RoleDelete, named("empty")).await, &Fault::ROLE_NOT_FOUND);
    is(root.role(Method::UserGrantRole, "of-a", "_etcd.b/root").await, &Fault::ROLE_NOT_FOUND);
    is(root.at(b).send(Method::RoleDelete, named("app")).await, &Fault::DENIED);
    // Another right on `b` does not make it the root there.
    b.role(Method::UserGrantRole, "root-a", "app").await.unwrap();
    is(root.at(b).send(Method::RoleDelete, named("app")).await, &Fault::DENIED);
    root.send(Method::RoleDelete, named("app")).await.unwrap();
    root.send(Method::UserDelete, named("of-a")).await.unwrap();
    assert_eq!(stores.writes(&of_b, "k").await, [false, true]);

    let tenant = Client::builder(stores.cluster.dev.addresses()).token(&root.headers[0].1).connect().await.unwrap();
    let access = tenant.admin().etcd_access(A).await.unwrap();
    assert_eq!(Vec::from_iter(access.users.iter().map(|user| &user.name)), ["anonymous", "guest", "root-a", "shop"]);
    assert_eq!(access.users_hidden, 1);
    assert_eq!(tenant.admin().etcd_access(B).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn the_root_of_a_store_leaves_room_for_the_users_of_others() {
    let _time = virtual_time();
    let stores = Stores::start().await;
    let root = stores.a.add_user("root").await;
    stores.a.role(Method::UserGrantRole, "root", "root").await.unwrap();
    let options = Some(pb::password_request::Options { no_password: true });
    let user = |number: u32| pb::PasswordRequest { name: format!("u{number}"), options, ..Default::default() };
    for number in 1..250 {
        root.send(Method::UserAdd, user(number)).await.unwrap();
    }
    assert_eq!(root.send(Method::UserAdd, user(250)).await.unwrap_err().code(), Code::ResourceExhausted);
    stores.a.send(Method::UserAdd, user(250)).await.unwrap();
}
