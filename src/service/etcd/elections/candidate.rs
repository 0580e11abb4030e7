//! The key of one call of `Lock` or `Campaign`.
//!
//! From feature level 5 on, the store decides by the call's ticket whether it may remove the key (`kv::store::etcd::candidates`).
//! Below that level each call puts the key, and only the call that has created it removes it, unless it was put again.
//!
//! Invariant: no call removes a key with which another call may have won.

use super::caller::{Caller, Outage, deletion, only_if};
use crate::etcd::service::Etcd;
use bytes::Bytes;
use meridian_base::feature::Level;
use meridian_env as env;
use meridian_etcd::{
    Candidacy, Fault, Method,
    pb::{self, compare::TargetUnion, request_op::Request as Op},
};
use prost::Message as _;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Clients compare this text.
pub(super) const EXPIRED: Fault = Fault::of_election("mutex: session is expired");
/// Limit of one attempt to remove a key. A request that is still under way after this time is lost.
const ATTEMPT_MAX: Duration = Duration::from_secs(7);

/// The key of a call. Dropping it removes the key, unless the call has won.
pub(super) struct Candidate {
    caller: Arc<dyn Caller>,
    /// The store in which the key is.
    etcd: Arc<Etcd>,
    pub(super) asked: Candidacy,
    has_ticket: bool,
    /// The request that removes the key.
    removal: Option<(Method, Bytes)>,
    /// Whether the request that creates the key may still be under way.
    is_uncertain: bool,
}

/// The header of the reply with which a candidate has won. `None`: it has to wait, or does not know yet.
pub(super) type Won = Option<pb::ResponseHeader>;

impl Candidate {
    /// Creates the key, or joins the one that exists.
    pub(super) async fn enter(caller: Arc<dyn Caller>, asked: Candidacy) -> Result<(Self, Won), Fault> {
        let etcd = caller.etcd();
        let has_ticket = etcd.node.feature_level().is_at_least(Level::FIFTH);
        let mut own = Self { caller, etcd, asked, has_ticket, removal: None, is_uncertain: false };
        // In a task, so that the removal comes after the creation if the client leaves meanwhile.
        let entering = env::spawn(async move {
            let won = if has_ticket { own.enter_with_ticket().await? } else { own.put().await? };
            Ok((own, won))
        });
        entering.await.map_err(|_aborted| Fault::STOPPED)?
    }

    async fn enter_with_ticket(&mut self) -> Result<Won, Fault> {
        let entered = self.claim().await;
        self.is_uncertain = entered == Err(Fault::TIMED_OUT);
        self.asked.value = None;
        if entered.is_ok() || self.is_uncertain {
            self.removal = Some((Method::Unlock, self.asked.encode_to_vec().into()));
        }
        entered
    }

    async fn claim(&mut self) -> Result<Won, Fault> {
        let found: pb::RangeResponse = self.caller.ask(Method::Lock, &self.asked).await?;
        self.asked.created = found.kvs.first().ok_or(EXPIRED)?.create_revision;
        Ok(found.header.filter(|_| !found.more))
    }

    async fn put(&mut self) -> Result<Won, Fault> {
        let put = pb::PutRequest { prev_kv: true, ..self.asked.put() };
        let reply: pb::PutResponse = self.caller.ask(Method::Put, &put).await?;
        let modified = reply.header.unwrap_or_default().revision;
        self.asked.created = reply.prev_kv.as_ref().map_or(modified, |before| before.create_revision);
        if reply.prev_kv.is_none() {
            let delete = Op::RequestDeleteRange(deletion(put.key.clone()));
            let txn = only_if(put.key, TargetUnion::ModRevision(modified), delete);
            self.removal = Some((Method::Txn, txn.encode_to_vec().into()));
        }
        Ok(None)
    }

    /// To be called when a read with this header has found no older key. Keeps other calls from removing the key.
    pub(super) async fn confirm(&mut self, header: Option<pb::ResponseHeader>) -> Result<Won, Fault> {
        if self.has_ticket { self.claim().await } else { Ok(header) }
    }

    /// Keeps the key, because the client is told that it has won.
    pub(super) fn keep(mut self) -> pb::LeaderKey {
        self.removal = None;
        let Candidacy { name, lease, created, .. } = &self.asked;
        pb::LeaderKey { name: name.clone(), key: self.asked.key(), rev: *created, lease: *lease }
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        let Some((method, message)) = self.removal.take() else { return };
        let etcd = Arc::clone(&self.etcd);
        let is_uncertain = self.is_uncertain;
        env::spawn(async move {
            remove(&etcd, method, &message).await;
            if is_uncertain {
                sleep(ATTEMPT_MAX).await;
                remove(&etcd, method, &message).await;
            }
        });
    }
}

/// Sends a removal until the store answers. The node does that for itself, so neither the rights nor the rate of the sender apply.
async fn remove(etcd: &Etcd, method: Method, message: &Bytes) {
    let mut outage = Outage::default();
    while let Err(fault) = etcd.call(method, message.clone(), Instant::now() + ATTEMPT_MAX).await {
        let is_dropped = etcd.node.routing().look().etcd_store(&etcd.name).is_none();
        if is_dropped || etcd.node.is_stopping() || outage.endure(fault).await.is_err() {
            return;
        }
    }
}
