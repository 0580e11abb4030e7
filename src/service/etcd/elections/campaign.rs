//! Waits until a candidate holds its lock, or leads its election.
//!
//! Invariants:
//! * a call wins only if one linearizable request finds its key and no older one;
//! * a call that has its key keeps its place through an outage.

use super::{
    caller::{Caller, Outage, first_by_creation, next_events, only_if, watch},
    candidate::{Candidate, EXPIRED, Won},
};
use bytes::Bytes;
use meridian_env as env;
use meridian_etcd::{
    Candidacy, Fault, Method,
    pb::{self, compare::TargetUnion, range_request::SortOrder, request_op::Request as Op, response_op::Response},
};
use std::sync::Arc;

/// A candidate without a lease gets one for this many seconds, as in etcd.
const TTL_S_DEFAULT: i64 = 60;

/// Waits until the candidate wins, its lease ends, or its client leaves.
pub(super) async fn win(
    caller: Arc<dyn Caller>,
    name: Bytes,
    mut lease: i64,
    value: Option<Bytes>,
) -> Result<pb::CampaignResponse, Fault> {
    if lease == 0 {
        let grant = pb::LeaseGrantRequest { ttl: TTL_S_DEFAULT, id: 0 };
        lease = caller.ask::<pb::LeaseResponse>(Method::LeaseGrant, &grant).await?.id;
    }
    let ticket = (env::random_u64() as u32).max(1);
    let asked = Candidacy { name, lease, ticket, value, created: 0 };
    let (mut own, mut header) = Candidate::enter(Arc::clone(&caller), asked).await?;
    let mut outage = Outage::default();
    while header.is_none() {
        match look(&caller, &mut own).await {
            Ok(won) => {
                header = won;
                outage = Outage::default();
            }
            Err(fault) => outage.endure(fault).await?,
        }
    }
    Ok(pb::CampaignResponse { header, leader: Some(own.keep()) })
}

/// Wins if there is no older key. Otherwise waits until the next older one changes, or the candidate's own.
async fn look(caller: &Arc<dyn Caller>, own: &mut Candidate) -> Result<Won, Fault> {
    let Candidacy { name, created, .. } = &own.asked;
    let older = pb::RangeRequest { max_create_revision: created - 1, ..first_by_creation(name, SortOrder::Descend) };
    let txn = only_if(own.asked.key(), TargetUnion::CreateRevision(*created), Op::RequestRange(older));
    let pb::TxnResponse { header, mut responses, .. } = caller.ask(Method::Txn, &txn).await?;
    let Some(Response::ResponseRange(mut found)) = responses.pop().and_then(|op| op.response) else {
        return Err(EXPIRED);
    };
    let Some(before) = found.kvs.pop() else { return own.confirm().await };
    let both = vec![(before.key, Bytes::new()), (own.asked.key(), Bytes::new())];
    next_events(&mut watch(caller, both, header).await?).await;
    Ok(None)
}
