//! Who sends a call to etcd's port, and whether they may. Users and grants are those of the other port, on the store's keyspace.
//!
//! A client proves who it is with a [token](super::credentials). Or it shows a certificate of the cluster's
//! CA, whose common name is the name of a user, or one of its further common names.
//!
//! The port chooses the store, else the TLS name, else the record of the user. That choice gives no right. The grants never choose:
//! one more grant would silently give a client another store.

use super::credentials;
use crate::{
    Process,
    access::{Origin, Proof, Sender},
};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http::HeaderMap;
use meridian_base::{
    error::{Error, ErrorKind},
    key::Span,
};
use meridian_etcd::{Fault, Method, Request, pb, span_of};
use meridian_node::Demand;
use meridian_placement::access::Right;
use meridian_service::etcd::{Etcd, Reach};
use prost::Message as _;
use tokio::{sync::watch, time::Instant};
use x509_cert::{Certificate, der::Decode as _};

/// Most leases of one request whose keys are read at the same time.
const LEASES_AT_ONCE: usize = 32;

/// A connection to the port.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) origin: Origin,
    /// What its certificate proves.
    pub(super) proof: Proof,
    /// The keyspace of the store that its port or its TLS name chooses.
    pub(super) store: Option<String>,
    pub(super) reach: Reach,
    /// Wakes its idle streams when a user changes.
    pub(super) users_version: watch::Receiver<u64>,
    /// The request that has made it a WebSocket.
    pub(super) upgrade: parking_lot::Mutex<Option<Box<http::Request<()>>>>,
}

impl Client {
    /// The keyspace of the store for a call of this sender.
    pub(super) fn store_of<'a>(&'a self, sender: &'a Sender) -> &'a str {
        self.store.as_deref().unwrap_or_else(|| sender.etcd_store())
    }
}

/// The user that a certificate names. The TLS layer has checked it.
pub(super) fn user_of(certificate: &[u8]) -> Option<Proof> {
    let certificate = Certificate::from_der(certificate).ok()?;
    let name = certificate.tbs_certificate().subject().common_name().ok()??;
    Some(Proof::User(name.value().as_ref().into()))
}

/// Checks that the sender may call a method at its store. Most methods need a right on some of its keys.
pub(super) fn admit(process: &Process, client: &Client, method: Method, sender: &Sender) -> Result<(), Fault> {
    use Method::{Alarm, AuthStatus, MemberList, RoleGet, Status, UserGet};
    let store = client.store_of(sender);
    let checked = match method {
        // Clients ask this to find out whether they must log in.
        AuthStatus if sender.is_anonymous() => Ok(()),
        // These tell a user only about itself.
        AuthStatus | UserGet | RoleGet => process.check_accepted(sender),
        Status | MemberList | Alarm if sender.is_tenant_of(store) => Ok(()),
        _ if method.names().0 == "Lease" && sender.is_tenant_of(store) => Ok(()),
        _ => process.check_sees(sender, store),
    };
    checked.map_err(|error| refusal(sender, error))
}

/// Whether an open cluster gives `store` to a client whose certificate or login has a name that no user has.
///
/// If users have named stores, the name may be a mistyped one of theirs, and its client would take the default store for its own.
pub(super) fn admits_unknown_name(client: &Client, store: &Etcd, name: &str) -> bool {
    if client.store.is_some() {
        return true;
    }
    // The doctor names refused clients, and the first user of a named store must not lock out admitted ones.
    store.node.note_unknown_etcd_name(name);
    !store.node.routing().look().users().have_named_stores()
}

/// Whether a login without a password to compare is told `authentication is not enabled`. Clients then go on without a token, and so
/// in the default store unless their connection chooses one. A revoked user must not take that store for its own.
pub(super) fn may_go_on_without_token(client: &Client, store: &Etcd, name: &str) -> bool {
    let map = store.node.routing().map();
    let users = map.users();
    match users.account(name) {
        _ if !users.is_open() => false,
        Some(account) => account.user.etcd.is_none(),
        None => !users.is_revoked(name) && admits_unknown_name(client, store, name),
    }
}

pub(super) fn has_proof(client: &Client, headers: &HeaderMap) -> bool {
    !matches!(client.proof, Proof::Nothing) || credentials::token(headers).is_some()
}

pub(super) fn sender_of(process: &Process, client: &Client, headers: &HeaderMap) -> Sender {
    let proof = match credentials::token(headers) {
        Some(token) => Proof::of_token(token).unwrap_or(Proof::Damaged),
        None => client.proof.clone(),
    };
    process.sender_of(&client.origin, proof)
}

/// The error of etcd's API for one of a check of rights.
pub(super) fn refusal(sender: &Sender, error: Error) -> Fault {
    match error.kind() {
        ErrorKind::Unauthenticated if sender.is_anonymous() => Fault::USER_EMPTY,
        ErrorKind::Unauthenticated => Fault::INVALID_TOKEN,
        _ => error.into(),
    }
}

/// Whether the sender may read these keys.
pub(super) fn may_read(process: &Process, etcd: &Etcd, sender: &Sender, span: &Span) -> bool {
    process.check_keys(sender, Right::Read, &etcd.name, Some(span)).is_ok()
}

/// Checks that the sender may execute a request, and counts it for the quotas.
pub(super) async fn check(
    process: &Process,
    etcd: &Etcd,
    sender: &Sender,
    request: &Request,
    deadline: Instant,
) -> Result<(), Fault> {
    if !sender.may_everything() {
        let check = |right, span: Option<&Span>| {
            process.check_keys(sender, right, &etcd.name, span).map_err(|error| refusal(sender, error))
        };
        let right = |is_write| if is_write { Right::Write } else { Right::Read };
        let needed = right(matches!(request, Request::Write(_)));
        if !(is_for_tenants(request) && sender.is_tenant_of(&etcd.name)) {
            check(needed, None)?;
        }
        request.touches().iter().try_for_each(|touch| check(right(touch.is_write), Some(&touch.span)))?;
        // Kubernetes puts many keys on one lease. It may write all keys, so they need not be read.
        let leases: Vec<i64> = request.leases().into_iter().collect();
        if !leases.is_empty() && !sender.has_on_all(needed, &etcd.name) {
            for some in leases.chunks(LEASES_AT_ONCE) {
                let keys = Box::pin(try_join_all(some.iter().map(|id| keys_of_lease(etcd, *id, deadline)))).await?;
                keys.iter().flatten().try_for_each(|key| check(needed, Some(&span_of(key, &Bytes::new()))))?;
            }
        }
    }
    let quotas = etcd.node.quotas();
    // A refused renewal would end a lease, and so a lock.
    if quotas.has_any() && !request.is_about_leases() {
        quotas.admit(sender.who().user, &[Demand { keyspace: &etcd.name, requests: 1, adds: request.adds() }])?;
    }
    Ok(())
}

/// Whether a tenant of the store needs no permission for a request, as in etcd. The keys of a lease still need one.
const fn is_for_tenants(request: &Request) -> bool {
    matches!(request, Request::Members | Request::Status | Request::Alarms) || request.is_about_leases()
}

async fn keys_of_lease(etcd: &Etcd, id: i64, deadline: Instant) -> Result<Vec<Bytes>, Fault> {
    let asked = pb::LeaseTimeToLiveRequest { id, keys: true }.encode_to_vec();
    let reply = etcd.call(Method::LeaseTimeToLive, asked.into(), deadline).await?;
    Ok(pb::LeaseTimeToLiveResponse::decode(reply).map_err(Fault::unavailable)?.keys)
}
