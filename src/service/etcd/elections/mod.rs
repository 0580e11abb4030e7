//! The services `Lock` and `Election`. The node acts as a client of the store, with the rights of the sender.
//!
//! | file | what it does |
//! |---|---|
//! | `caller` | sends requests and watches for the sender, and waits through outages |
//! | `candidate` | creates the key of a call, and removes it if the call ends without winning |
//! | `campaign` | waits until that key is the oldest |
//! | `observer` | follows the leaders of an election |
//! | this one | the calls that do not wait |

mod caller;
mod campaign;
mod candidate;
mod observer;

pub use caller::{Caller, Events};
pub use observer::observe;

use bytes::Bytes;
use caller::{deletion, first_by_creation, only_if};
use futures_util::future::BoxFuture;
use meridian_etcd::{
    Fault, Method,
    pb::{self, compare::TargetUnion, range_request::SortOrder, request_op::Request as Op},
};
use meridian_proto::frame::framed;
use prost::Message;
use std::sync::Arc;

// Clients compare these texts.
const NOT_LEADER: Fault = Fault::of_election("election: not leader");
const NO_LEADER: Fault = Fault::of_election("election: no leader");
const KEY_MISSING: Fault = Fault::of_election("\"leader\" field must be provided");

/// Answers all methods but `Observe`. The reply has the prefix of gRPC. Dropping the future cancels the call.
pub fn answer(caller: Arc<dyn Caller>, method: Method, message: Bytes) -> BoxFuture<'static, Result<Bytes, Fault>> {
    Box::pin(async move { execute(caller, method, message).await.map_err(Fault::in_election) })
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, Fault> {
    M::decode(message).map_err(Fault::invalid)
}

async fn execute(caller: Arc<dyn Caller>, method: Method, message: Bytes) -> Result<Bytes, Fault> {
    let header = match method {
        Method::Lock => {
            let pb::CampaignRequest { name, lease, .. } = decode(message)?;
            let won = campaign::win(caller, name, lease, None).await?;
            return Ok(framed(&pb::LockResponse { header: won.header, key: won.leader.unwrap_or_default().key }));
        }
        Method::Campaign => {
            let pb::CampaignRequest { name, lease, value } = decode(message)?;
            return Ok(framed(&campaign::win(caller, name, lease, Some(value)).await?));
        }
        Method::Leader => {
            let oldest = first_by_creation(&decode::<pb::LeaderRequest>(message)?.name, SortOrder::Ascend);
            let pb::RangeResponse { header, mut kvs, .. } = caller.ask(Method::Range, &oldest).await?;
            return Ok(framed(&pb::LeaderResponse { header, kv: Some(kvs.pop().ok_or(NO_LEADER)?) }));
        }
        Method::Unlock => {
            let delete = deletion(decode::<pb::UnlockRequest>(message)?.key);
            caller.ask::<pb::HeaderResponse>(Method::DeleteRange, &delete).await?.header
        }
        _ => {
            let pb::ProclaimRequest { leader, value } = decode(message)?;
            let pb::LeaderKey { key, rev, lease, .. } = leader.ok_or(KEY_MISSING)?;
            // Without a lease, the key would lead for ever.
            let put = pb::PutRequest { key: key.clone(), value, lease, ignore_lease: lease == 0, ..Default::default() };
            let op = match method {
                Method::Proclaim => Op::RequestPut(put),
                _ => Op::RequestDeleteRange(deletion(key.clone())),
            };
            let txn = only_if(key, TargetUnion::CreateRevision(rev), op);
            let reply: pb::TxnResponse = caller.ask(Method::Txn, &txn).await?;
            if method == Method::Proclaim && !reply.succeeded {
                return Err(NOT_LEADER);
            }
            reply.header
        }
    };
    Ok(framed(&pb::HeaderResponse { header }))
}
