//! The key of one call of `Lock` or `Campaign`.
//!
//! The store decides by the call's ticket whether the call may remove the key (`kv::store::etcd::candidates`).
//!
//! A store can still have a key that a call without a ticket has created, and that call may wait for days at a node of release 0.8.
//! It removes its key unless the key was put again. So a call puts such a key again before it relies on it. The store says which
//! keys these may be.
//!
//! Invariant: no call removes a key with which another call may have won.

use super::caller::{Caller, Outage, only_if};
use crate::etcd::service::Etcd;
use bytes::Bytes;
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
/// Most times that a call sends `Enter` before it waits. It needs three if a call without a ticket removes the key at just that moment.
const ENTRIES_MAX: u32 = 4;

/// The key of a call. Dropping it removes the key, unless the call has won.
pub(super) struct Candidate {
    caller: Arc<dyn Caller>,
    /// The store in which the key is.
    etcd: Arc<Etcd>,
    pub(super) asked: Candidacy,
    /// The message of `Unlock` that removes the key.
    removal: Option<Bytes>,
    /// Whether the request that creates the key may still be under way.
    is_uncertain: bool,
}

/// The header of the reply with which a candidate has won. `None`: it has to wait, or does not know yet.
pub(super) type Won = Option<pb::ResponseHeader>;

impl Candidate {
    /// Creates the key, or joins the one that exists.
    pub(super) async fn enter(caller: Arc<dyn Caller>, asked: Candidacy) -> Result<(Self, Won), Fault> {
        let etcd = caller.etcd();
        let mut own = Self { caller, etcd, asked, removal: None, is_uncertain: false };
        // In a task, so that the removal comes after the creation if the client leaves meanwhile.
        let entering = env::spawn(async move {
            let won = own.take_place().await?;
            Ok((own, won))
        });
        entering.await.map_err(|_aborted| Fault::STOPPED)?
    }

    /// Enters until no call without a ticket can remove the key.
    async fn take_place(&mut self) -> Result<Won, Fault> {
        for _ in 0..ENTRIES_MAX {
            let entered = self.claim().await;
            self.is_uncertain = entered == Err(Fault::TIMED_OUT);
            if entered.is_ok() || self.is_uncertain {
                let leaving = Candidacy { value: None, ..self.asked.clone() };
                self.removal = Some(leaving.encode_to_vec().into());
            }
            let found = entered?;
            if !is_exposed(&found) {
                self.asked.value = None;
                return Ok(won_by(&found));
            }
            // The put clears the ticket, so the call enters again. If the other call was faster, it creates a new key.
            if !self.put_again().await? {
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

    /// Puts the key as it is. Afterwards no earlier call can remove it. Returns false if the key is gone.
    async fn put_again(&self) -> Result<bool, Fault> {
        let key = self.asked.key();
        let put = pb::PutRequest { key: key.clone(), ignore_value: true, ignore_lease: true, ..Default::default() };
        let txn = only_if(key, TargetUnion::CreateRevision(self.asked.created), Op::RequestPut(put));
        let reply: pb::TxnResponse = self.caller.ask(Method::Txn, &txn).await?;
        Ok(reply.succeeded)
    }

    /// To be called when a read has found no older key. Keeps other calls from removing the key.
    pub(super) async fn confirm(&mut self) -> Result<Won, Fault> {
        Ok(won_by(&self.claim().await?))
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
        let Some(message) = self.removal.take() else { return };
        let etcd = Arc::clone(&self.etcd);
        let is_uncertain = self.is_uncertain;
        env::spawn(async move {
            remove(&etcd, &message).await;
            if is_uncertain {
                sleep(ATTEMPT_MAX).await;
                remove(&etcd, &message).await;
            }
        });
    }
}

/// Sends a removal until the store answers. The node does that for itself, so neither the rights nor the rate of the sender apply.
async fn remove(etcd: &Etcd, message: &Bytes) {
    let mut outage = Outage::default();
    while let Err(fault) = etcd.call(Method::Unlock, message.clone(), Instant::now() + ATTEMPT_MAX).await {
        let is_dropped = etcd.node.routing().look().etcd_store(&etcd.name).is_none();
        if is_dropped || etcd.node.is_stopping() || outage.endure(fault).await.is_err() {
            return;
        }
    }
}
