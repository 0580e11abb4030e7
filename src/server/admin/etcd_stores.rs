//! The methods of `Admin` that describe the stores of etcd's API, and who reaches them.

use super::AdminService;
use crate::{
    access::{Sender, etcd_ports},
    respond,
};
use meridian_base::error::Error;
use meridian_placement::{
    access::{ALL, ANONYMOUS, Grant, Right, User, Users},
    limits,
};
use meridian_proto::v1;
use tonic::{Request, Response, Status};

impl AdminService {
    pub(super) async fn list_etcd_stores(
        &self,
        request: Request<v1::ListEtcdStoresRequest>,
    ) -> Result<Response<v1::ListEtcdStoresReply>, Status> {
        let sender = Sender::of(&request);
        let running = respond(self.0.running())?.into_inner();
        respond(Ok(v1::ListEtcdStoresReply { stores: running.responder.etcd().list(&|name| sender.sees(name)).await }))
    }

    pub(super) async fn get_etcd_access(
        &self,
        request: Request<v1::GetEtcdAccessRequest>,
    ) -> Result<Response<v1::GetEtcdAccessReply>, Status> {
        respond(self.etcd_access(&Sender::of(&request), request.get_ref()).await)
    }

    async fn etcd_access(
        &self,
        sender: &Sender,
        asked: &v1::GetEtcdAccessRequest,
    ) -> Result<v1::GetEtcdAccessReply, Error> {
        let store = &asked.keyspace;
        self.0.check_admin(sender, store)?;
        limits::check_store(store)?;
        let node = self.node()?;
        let is_visible = |port: &v1::EtcdPort| port.keyspace.is_empty() || sender.sees(&port.keyspace);
        if asked.only_own_ports {
            let ports = etcd_ports::own(&self.0).into_iter().filter(is_visible).collect();
            return Ok(v1::GetEtcdAccessReply { ports, ..Default::default() });
        }
        let found = etcd_ports::of_cluster(&self.0, &node).await;
        let map = node.routing().map();
        let is_admin = sender.administers(ALL);
        let is_shown = |user: &v1::EtcdStoreUser| {
            is_admin
                || user.is_own_store && names_store(user)
                || user.name == ANONYMOUS
                || sender.user() == Some(&user.name)
        };
        let (users, hidden): (Vec<_>, Vec<_>) =
            users_of(store, map.users(), node.clock().wall_ms()).into_iter().partition(is_shown);
        // With named stores, such clients are refused, and have no store to lose.
        let lists_unknown = is_admin && !map.users().have_named_stores();
        let is_unknown = |name: &String| lists_unknown && map.users().account_of_certificate(name).is_none();
        Ok(v1::GetEtcdAccessReply {
            ports: found.ports.into_iter().filter(is_visible).collect(),
            nodes_unknown: found.nodes_unknown.iter().map(|node| node.0).collect(),
            users,
            users_hidden: hidden.len() as u64,
            requires_tls: map.requires_tls(),
            unknown_names: node.unknown_etcd_names().into_iter().filter(is_unknown).collect(),
        })
    }
}

/// False for a user who has rights on the store only through a grant on everything.
fn names_store(user: &v1::EtcdStoreUser) -> bool {
    user.permissions.is_empty() || user.permissions.iter().any(|permission| permission.keyspace != ALL)
}

/// The users who belong to a store or have a right on it, ordered by name.
fn users_of(store: &str, users: &Users, now_ms: u64) -> Vec<v1::EtcdStoreUser> {
    let unlimited = User { grants: vec![Grant::new(Right::Admin, ALL)], ..User::default() };
    let mut all: Vec<(&str, &User)> = users.accounts().map(|account| (account.name.as_str(), &account.user)).collect();
    if users.is_open() {
        all.retain(|(name, _)| *name != ANONYMOUS);
        all.push((ANONYMOUS, &unlimited));
        all.sort_by_key(|(name, _)| *name);
    }
    all.retain(|(_, user)| user.sees(store) || user.etcd.is_some() && user.etcd_store() == store);
    let described = all.into_iter().map(|(name, user)| v1::EtcdStoreUser {
        name: name.to_owned(),
        common_names: user.common_names().to_vec(),
        is_own_store: user.etcd_store() == store,
        has_token: user.tokens.iter().any(|token| token.expires_ms == 0 || token.expires_ms > now_ms),
        permissions: user.all_grants().filter(|grant| grant.is_for(store)).map(permission_of).collect(),
    });
    described.collect()
}

fn permission_of(grant: &Grant) -> v1::EtcdPermission {
    let span = grant.span();
    v1::EtcdPermission {
        right: grant.right,
        keyspace: grant.keyspace.clone(),
        start: span.start,
        end: span.end.unwrap_or_default(),
    }
}
