//! The key of one call of `Lock` or `Campaign`.
//!
//! From feature level 5 on, the store decides by the call's ticket whether it may remove the key (`kv::store::etcd::candidates`).
//! Below that level each call puts the key, and only the call that has created it removes it, unless it was put again.
//!
//! A call keeps its kind, and may wait for days while the level rises. So both kinds meet at one key, and a put ends the right of
//! both to remove it:
//!
//! * A call with a ticket puts the key again if a call without one may have created it. The store says whether that is possible.
//! * A call without a ticket wins only by a put.
//!
//! Invariant: no call removes a key with which another call may have won. It does not depend on the level that a node knows.

use super::caller::{Caller, Outage, deletion, first_by_creation, only_if};
use crate::etcd::service::Etcd;
use bytes::Bytes;
use meridian_base::feature::Level;
use meridian_env as env;
use meridian_etcd::{
    Candidacy, Fault, Method,
    pb::{self, compare::TargetUnion, range_request::SortOrder, request_op::Request as Op, response_op::Response},
};
use prost::Message as _;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Clients compare this text.
pub(super) const EXPIRED: Fault = Fault::of_election("mutex: session is expired");
/// Limit of one attempt to remove a key. A request that is still under way after this time is lost.
const ATTEMPT_MAX: Duration = Duration::from_secs(7);
/// Most times that a call sends `Enter` before it waits. It needs three if an older call removes the key at just that moment.
const ENTRIES_MAX: u32 = 4;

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
            let won = if has_ticket { own.enter_with_ticket().await? } else { own.enter_without_ticket().await? };
            Ok((own, won))
        });
        entering.await.map_err(|_aborted| Fault::STOPPED)?
    }

    async fn enter_with_ticket(&mut self) -> Result<Won, Fault> {
        for _ in 0..ENTRIES_MAX {
            let entered = self.claim().await;
            self.is_uncertain = entered == Err(Fault::TIMED_OUT);
            if entered.is_ok() || self.is_uncertain {
                let leaving = Candidacy { value: None, ..self.asked.clone() };
                self.removal = Some((Method::Unlock, leaving.encode_to_vec().into()));
            }
            let found = entered?;
            if !is_exposed(&found) {
                self.asked.value = None;
                return Ok(won_by(&found));
            }
            // The put clears the ticket, so the call enters again. If the other call was faster, it creates a new key.
            if self.put_again().await?.is_none() {
                self.asked.created = 0;
            }
        }
        Err(Fault::unavailable("other calls with this lease have removed its key again and again"))
    }

    /// Sends `Enter`. The reply has the key.
    async fn claim(&mut self) -> Result<pb::RangeResponse, Fault> {
        let found: pb::RangeResponse = self.caller.ask(Method::Lock, &self.asked).await?;
        self.asked.created = found.kvs.first().ok_or(EXPIRED)?.create_revision;
        Ok(found)
    }

    async fn enter_without_ticket(&mut self) -> Result<Won, Fault> {
        let put = Op::RequestPut(pb::PutRequest { prev_kv: true, ..self.asked.put() });
        let oldest = Op::RequestRange(first_by_creation(&self.asked.name, SortOrder::Ascend));
        let success = [put, oldest].map(|op| pb::RequestOp { request: Some(op) }).into();
        let txn = pb::TxnRequest { success, ..Default::default() };
        let pb::TxnResponse { header, responses, .. } = self.caller.ask(Method::Txn, &txn).await?;
        let replies: Vec<Response> = responses.into_iter().filter_map(|op| op.response).collect();
        let [Response::ResponsePut(put), Response::ResponseRange(oldest)] = &replies[..] else {
            return Err(Fault::unavailable("the reply is not that of the request"));
        };
        let key = self.asked.key();
        let modified = header.unwrap_or_default().revision;
        self.asked.created = put.prev_kv.as_ref().map_or(modified, |before| before.create_revision);
        if put.prev_kv.is_none() {
            let delete = Op::RequestDeleteRange(deletion(key.clone()));
            let txn = only_if(key.clone(), TargetUnion::ModRevision(modified), delete);
            self.removal = Some((Method::Txn, txn.encode_to_vec().into()));
        }
        Ok(header.filter(|_| oldest.kvs.first().is_some_and(|oldest| oldest.key == key)))
    }

    /// Puts the key as it is. Afterwards no earlier call of either kind can remove it. `None`: the key is gone.
    async fn put_again(&self) -> Result<Option<pb::ResponseHeader>, Fault> {
        let key = self.asked.key();
        let put = pb::PutRequest { key: key.clone(), ignore_value: true, ignore_lease: true, ..Default::default() };
        let txn = only_if(key, TargetUnion::CreateRevision(self.asked.created), Op::RequestPut(put));
        let reply: pb::TxnResponse = self.caller.ask(Method::Txn, &txn).await?;
        Ok(reply.header.filter(|_| reply.succeeded))
    }

    /// To be called when a read with this header has found no older key. Keeps other calls from removing the key.
    pub(super) async fn confirm(&mut self, _header: Option<pb::ResponseHeader>) -> Result<Won, Fault> {
        if self.has_ticket {
            return Ok(won_by(&self.claim().await?));
        }
        // The level may have risen without this node's knowledge, and another call may have got the ticket since.
        self.put_again().await?.ok_or(EXPIRED).map(Some)
    }

    /// Keeps the key, because the client is told that it has won.
    pub(super) fn keep(mut self) -> pb::LeaderKey {
        self.removal = None;
        let Candidacy { name, lease, created, .. } = &self.asked;
        pb::LeaderKey { name: name.clone(), key: self.asked.key(), rev: *created, lease: *lease }
    }
}

fn won_by(entered: &pb::RangeResponse) -> Won {
    entered.header.filter(|_| !entered.more)
}

/// Whether a call without a ticket may still remove the key in this reply to `Enter`.
fn is_exposed(entered: &pb::RangeResponse) -> bool {
    let was_put_once = entered.kvs.first().is_some_and(|own| own.version == 1);
    was_put_once && entered.count != Candidacy::COUNT_IF_GUARDED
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
