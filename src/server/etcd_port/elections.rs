//! The services `Lock` and `Election`. The node acts as a client of the store, with the rights of the sender.
//!
//! A candidate is the key `NAME/LEASE`, with the lease in hexadecimal. The candidate that was created first holds the lock, or
//! leads. The Go client and `etcdctl` use the same keys, so all of them exclude each other.
//!
//! Invariants:
//! * a call wins only if one linearizable read finds its key and no older one;
//! * a call that ends without winning removes its key, unless a later call with the same lease has written it again. That call
//!   may hold the lock by now.

use super::calls::{Admitted, decode};
use crate::process::lifecycle::Stage;
use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use meridian_env as env;
use meridian_etcd::{
    Fault, Method,
    pb::{
        self,
        compare::{CompareTarget, TargetUnion},
        event::EventType,
        range_request::{SortOrder, SortTarget},
        request_op::Request as Op,
        response_op::Response,
        watch_request::RequestUnion,
    },
};
use meridian_proto::frame::framed;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

// Clients compare these texts.
const EXPIRED: Fault = Fault::of_election("mutex: session is expired");
const NOT_LEADER: Fault = Fault::of_election("election: not leader");
const NO_LEADER: Fault = Fault::of_election("election: no leader");
const KEY_MISSING: Fault = Fault::of_election("\"leader\" field must be provided");

/// A candidate without a lease gets one for this many seconds, as in etcd.
const TTL_S_DEFAULT: i64 = 60;
/// The pause before a watch that has ended is replaced.
const REOPEN_AFTER: Duration = Duration::from_millis(100);

type Events = BoxStream<'static, Result<pb::WatchResponse, Fault>>;

/// Answers all methods but `Observe`.
pub(super) async fn answer(call: &Admitted, message: Bytes) -> Result<Bytes, Fault> {
    let header = match call.method {
        Method::Lock | Method::Campaign => {
            let won = tokio::select! {
                biased;
                won = campaign(Arc::new(call.clone()), decode(message)?) => won?,
                () = call.process.lifecycle.reached(Stage::Closing) => return Err(Fault::STOPPED),
            };
            return Ok(match call.method {
                Method::Lock => {
                    framed(&pb::LockResponse { header: won.header, key: won.leader.unwrap_or_default().key })
                }
                _ => framed(&won),
            });
        }
        Method::Leader => {
            let oldest = first_by_creation(&decode::<pb::LeaderRequest>(message)?.name, SortOrder::Ascend);
            let pb::RangeResponse { header, mut kvs, .. } = call.ask(Method::Range, &oldest).await?;
            return Ok(framed(&pb::LeaderResponse { header, kv: Some(kvs.pop().ok_or(NO_LEADER)?) }));
        }
        Method::Unlock => {
            let delete = deletion(decode::<pb::UnlockRequest>(message)?.key);
            call.ask::<pb::HeaderResponse>(Method::DeleteRange, &delete).await?.header
        }
        method => {
            let pb::ProclaimRequest { leader, value } = decode(message)?;
            let pb::LeaderKey { key, rev, lease, .. } = leader.ok_or(KEY_MISSING)?;
            let op = match method {
                Method::Proclaim => {
                    Op::RequestPut(pb::PutRequest { key: key.clone(), value, lease, ..Default::default() })
                }
                _ => Op::RequestDeleteRange(deletion(key.clone())),
            };
            let reply = only_if(call, key, TargetUnion::CreateRevision(rev), op).await?;
            if method == Method::Proclaim && !reply.succeeded {
                return Err(NOT_LEADER);
            }
            reply.header
        }
    };
    Ok(framed(&pb::HeaderResponse { header }))
}

fn deletion(key: Bytes) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key, ..Default::default() }
}

fn candidates(name: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, b"0"].concat().into(),
        ..Default::default()
    }
}

fn first_by_creation(name: &[u8], order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest { limit: 1, sort_target: SortTarget::Create.into(), sort_order: order.into(), ..candidates(name) }
}

/// Executes an operation if a key was created or changed at this revision.
async fn only_if(call: &Admitted, key: Bytes, revision: TargetUnion, op: Op) -> Result<pb::TxnResponse, Fault> {
    let target =
        if matches!(revision, TargetUnion::ModRevision(_)) { CompareTarget::Mod } else { CompareTarget::Create };
    let compare = vec![pb::Compare { key, target: target.into(), target_union: Some(revision), ..Default::default() }];
    call.ask(
        Method::Txn,
        &pb::TxnRequest { compare, success: vec![pb::RequestOp { request: Some(op) }], failure: Vec::new() },
    )
    .await
}

/// Watches ranges for the changes after a reply.
async fn watch(
    call: &Arc<Admitted>,
    ranges: Vec<(Bytes, Bytes)>,
    after: Option<pb::ResponseHeader>,
) -> Result<Events, Fault> {
    let start_revision = after.unwrap_or_default().revision + 1;
    let request = move |(key, range_end)| {
        let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        Ok(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
    };
    let replies = Box::pin(Arc::clone(call).watch(stream::iter(ranges).map(request).boxed())).await?;
    Ok(replies.try_filter(|reply| std::future::ready(reply.canceled || !reply.events.is_empty())).boxed())
}

/// The next events. `None`: the watch has ended, for example because its replica has moved. The caller then reads the keys again,
/// which fails if the cause lasts.
async fn next_events(events: &mut Events) -> Option<pb::WatchResponse> {
    let reply = events.try_next().await.ok().flatten().filter(|reply| !reply.canceled);
    if reply.is_none() {
        sleep(REOPEN_AFTER).await;
    }
    reply
}

/// The key of a call that waits.
struct Candidate {
    call: Arc<Admitted>,
    key: Bytes,
    created: i64,
    modified: i64,
    has_won: bool,
}

impl Drop for Candidate {
    fn drop(&mut self) {
        if self.has_won {
            return;
        }
        let (call, key, modified) =
            (self.call.with_full_patience(), self.key.clone(), TargetUnion::ModRevision(self.modified));
        // If this fails, the key stays until its lease ends.
        env::spawn(async move { only_if(&call, key.clone(), modified, Op::RequestDeleteRange(deletion(key))).await });
    }
}

async fn enter(call: Arc<Admitted>, put: pb::PutRequest) -> Result<Candidate, Fault> {
    let reply: pb::PutResponse = call.with_full_patience().ask(Method::Put, &put).await?;
    let modified = reply.header.unwrap_or_default().revision;
    let created = reply.prev_kv.map_or(modified, |before| before.create_revision);
    Ok(Candidate { call, key: put.key, created, modified, has_won: false })
}

/// Waits until the candidate wins, its lease ends, or its client leaves.
async fn campaign(
    call: Arc<Admitted>,
    pb::CampaignRequest { name, mut lease, value }: pb::CampaignRequest,
) -> Result<pb::CampaignResponse, Fault> {
    if lease == 0 {
        let grant = pb::LeaseGrantRequest { ttl: TTL_S_DEFAULT, id: 0 };
        lease = call.ask::<pb::LeaseResponse>(Method::LeaseGrant, &grant).await?.id;
    }
    let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
    let key = Bytes::from([&name, suffix.as_bytes()].concat());
    let put = pb::PutRequest { key: key.clone(), value, lease, prev_kv: true, ..Default::default() };
    // In a task, so that the key is also removed if the client leaves during the put.
    let mut own = env::spawn(enter(Arc::clone(&call), put)).await.map_err(|_aborted| Fault::STOPPED)??;
    let older =
        pb::RangeRequest { max_create_revision: own.created - 1, ..first_by_creation(&name, SortOrder::Descend) };
    loop {
        let pb::TxnResponse { header, mut responses, .. } =
            only_if(&call, key.clone(), TargetUnion::CreateRevision(own.created), Op::RequestRange(older.clone()))
                .await?;
        let Some(Response::ResponseRange(mut found)) = responses.pop().and_then(|op| op.response) else {
            return Err(EXPIRED);
        };
        let Some(before) = found.kvs.pop() else {
            own.has_won = true;
            return Ok(pb::CampaignResponse {
                header,
                leader: Some(pb::LeaderKey { name, key, rev: own.created, lease }),
            });
        };
        let both = vec![(before.key, Bytes::new()), (key.clone(), Bytes::new())];
        next_events(&mut watch(&call, both, header).await?).await;
    }
}

/// Answers `Observe`: the leader now, and then each new leader and each new value.
pub(super) fn observe(
    call: Arc<Admitted>,
    asked: &pb::LeaderRequest,
) -> BoxStream<'static, Result<pb::LeaderResponse, Fault>> {
    let (events, known, told, outbox) = Default::default();
    let observer = Observer { call, range: candidates(&asked.name), events, known, told, outbox };
    stream::try_unfold(observer, |mut observer| async move { Ok(Some((observer.next().await?, observer))) }).boxed()
}

struct Observer {
    call: Arc<Admitted>,
    range: pb::RangeRequest,
    events: Option<Events>,
    /// The candidates, by their keys.
    known: BTreeMap<Bytes, pb::KeyValue>,
    told: Option<pb::KeyValue>,
    outbox: VecDeque<pb::LeaderResponse>,
}

impl Observer {
    async fn next(&mut self) -> Result<pb::LeaderResponse, Fault> {
        loop {
            if let Some(message) = self.outbox.pop_front() {
                return Ok(message);
            }
            let Some(events) = &mut self.events else {
                let pb::RangeResponse { header, kvs, .. } = self.call.ask(Method::Range, &self.range).await?;
                self.known = kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
                self.tell(header);
                self.events = Some(
                    watch(&self.call, vec![(self.range.key.clone(), self.range.range_end.clone())], header).await?,
                );
                continue;
            };
            match next_events(events).await {
                Some(reply) => self.apply(&reply),
                None => self.events = None,
            }
        }
    }

    fn apply(&mut self, reply: &pb::WatchResponse) {
        let revision = |event: &pb::Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        for together in reply.events.chunk_by(|a, b| revision(a) == revision(b)) {
            for (kind, kv) in together.iter().filter_map(|event| Some((event.r#type(), event.kv.clone()?))) {
                match kind {
                    EventType::Put => self.known.insert(kv.key.clone(), kv),
                    EventType::Delete => self.known.remove(&kv.key),
                };
            }
            self.tell(reply.header);
        }
    }

    fn tell(&mut self, header: Option<pb::ResponseHeader>) {
        let leader = self.known.values().min_by_key(|kv| kv.create_revision);
        if leader.is_some() && leader != self.told.as_ref() {
            self.told = leader.cloned();
            self.outbox.push_back(pb::LeaderResponse { header, kv: self.told.clone() });
        }
    }
}
