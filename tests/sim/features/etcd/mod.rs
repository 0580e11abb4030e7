//! Clients of etcd's API: random transactions, reads, compactions, leases, watches and snapshots. [`crate::etcd::model`] checks the replies.

#[path = "../../../../src/kv/tests/etcd_file.rs"]
mod etcd_file;

pub(super) mod again;
pub(crate) mod calls;
pub(super) mod locks;

use super::Context;
use crate::{
    etcd::model::{Seen, Swap, Watched, revision_of, row_of},
    world::{PATIENCE, World},
};
use bytes::Bytes;
use etcd_file::EtcdFile;
use futures_util::{
    StreamExt as _,
    future::{join4, join5},
    stream,
};
use meridian_base::key::{Layout, NodeId};
use meridian_etcd::{
    Fault, Method,
    pb::{self, compare::TargetUnion, request_op::Request as Op, watch_request::RequestUnion},
};
use meridian_placement::{Command, SplitPoints, Step};
use meridian_service::etcd::{Etcd, WatchOptions};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

pub(crate) const DEADLINE: Duration = Duration::from_secs(3);
/// Duration of the leases.
pub(crate) const TTL: Duration = Duration::from_secs(3);
/// The default store, and two named ones.
pub(crate) const STORES: [&str; 3] = ["_etcd", "_etcd.a", "_etcd.b"];
const KEYS: u64 = 8;

/// How the clients behave.
#[derive(Clone, Copy)]
pub(crate) struct Manner {
    /// Factor for the pauses between requests.
    pub(crate) slowness: u64,
    /// A lease must not end within this time after its renewal was sent.
    pub(crate) lease_lasts: Duration,
}

/// What all clients of a store share. Each of the methods `write`, `read` and so on is one client, and runs until [`Clients::stop`].
pub(crate) struct Clients {
    pub(crate) world: World,
    store: &'static str,
    manner: Manner,
    is_stopped: AtomicBool,
    seen: Mutex<Seen>,
    /// The highest revision that a reply has shown.
    acknowledged: AtomicI64,
    /// The highest revision whose compaction was asked for.
    compacted: AtomicI64,
    values: AtomicU64,
}

/// The clients of a random plan. Creates the store.
pub(super) async fn prepare(context: &Context, store: &'static str) -> Arc<Clients> {
    let lease_lasts = if context.has_right_clocks { TTL / 3 } else { Duration::ZERO };
    let clients = Arc::new(Clients::new(context.world.clone(), store, Manner { slowness: 8, lease_lasts }));
    clients.create().await;
    clients
}

/// Runs the clients of a random plan.
pub(super) async fn work(clients: Arc<Clients>) {
    let watchers = join4(clients.save_snapshots(), clients.follow_log(0), clients.watch(), clients.compact());
    Box::pin(join5(clients.write(), clients.write(), clients.read(), clients.hold_leases(), watchers)).await;
}

/// Moves replicas of a store until the faults end.
pub(super) async fn move_replicas(context: Arc<Context>, clients: Arc<Clients>) {
    while context.has_faults() {
        clients.move_replica().await;
        context.during_faults(2_000 + context.world.draw(6_000)).await;
    }
}

/// Compares all replies with the model. A node that is short of room may compact the store by itself, so that is only counted.
pub(super) async fn judge(context: &Context, clients: &Clients) {
    let mut seen = clients.finish().await;
    let has_log = seen.log.next > clients.acknowledged.load(Relaxed);
    seen.faults.retain(|fault| !fault.starts_with("revision-missing"));
    context.world.count(if has_log { "etcd/judged" } else { "etcd/compacted-by-itself" });
    seen.swaps.iter().filter(|swap| swap.reply.succeeded).for_each(|_| context.world.count("etcd/swaps"));
    for fault in if has_log { seen.check() } else { seen.faults } {
        let (kind, what) = fault.split_once(": ").expect("each begins with its kind");
        context.fail(&format!("etcd-{kind}"), what);
    }
}

fn new_watch(range_end: impl Into<Bytes>, start_revision: i64) -> Watched {
    let (key, range_end) = ("k".into(), range_end.into());
    let request = pb::WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    Watched { request, events: Vec::new(), next: start_revision }
}

impl Clients {
    pub(crate) fn new(world: World, store: &'static str, manner: Manner) -> Self {
        let (is_stopped, acknowledged, compacted, values) = Default::default();
        let seen = Mutex::new(Seen { log: new_watch("\0", 1), ..Seen::default() });
        Self { world, store, manner, is_stopped, seen, acknowledged, compacted, values }
    }

    pub(crate) async fn create(&self) {
        if self.store != STORES[0] {
            self.world.create_keyspace(1, self.store, Layout::Ordered, SplitPoints::Even(1)).await;
        }
        self.current().await;
    }

    /// Asks for the move of a replica to a node that has none. As the balancer, it moves only a store whose nodes are all alive.
    pub(crate) async fn move_replica(&self) {
        let ask = |etcd: Arc<Etcd>| async move {
            let (map, is_alive) = (etcd.node.routing().map(), |id: &NodeId| self.world.awake().contains(&id.0));
            let store = map.etcd_store(self.store)?;
            let mut nodes: Vec<NodeId> = store.members.iter().map(|member| member.node).collect();
            let mut others = map.nodes().values().filter(|node| node.standing.takes_replicas()).map(|node| node.id);
            let to = others.find(|id| !nodes.contains(id) && is_alive(id)).filter(|_| nodes.iter().all(is_alive))?;
            nodes[self.world.draw(store.members.len() as u64) as usize] = to;
            let step = Command::Step(Step::SetTarget { partition: store.id, epoch: store.epoch, nodes });
            etcd.node.driver().execute(&step, Instant::now() + DEADLINE).await.ok()
        };
        if self.anywhere(DEADLINE, ask).await.flatten().is_some() {
            self.world.count("etcd/moves");
        }
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    pub(crate) fn goes_on(&self) -> bool {
        !self.is_stopped.load(Relaxed)
    }

    /// Lets the log catch up after the clients have ended, and returns all that they have seen.
    pub(crate) async fn finish(&self) -> Seen {
        self.follow_log(self.current().await).await;
        std::mem::take(&mut self.seen())
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock()
    }

    pub(crate) fn fault(&self, what: String) {
        self.seen().faults.push(what);
    }

    fn key(&self) -> Bytes {
        format!("k{}", self.world.draw(KEYS)).into()
    }

    fn value(&self) -> Bytes {
        format!("{} {}", self.store, self.values.fetch_add(1, Relaxed)).into()
    }

    pub(crate) async fn pause(&self, ms_max: u64) {
        sleep(Duration::from_millis(1 + self.world.draw(ms_max))).await;
    }

    /// Runs something on any node that runs. `None`: it has not ended in time, or the node has crashed.
    async fn anywhere<F: Future>(&self, patience: Duration, work: impl FnOnce(Arc<Etcd>) -> F) -> Option<F::Output> {
        let (world, running) = (&self.world, self.world.running());
        let n = *running.get(world.draw(running.len().max(1) as u64) as usize)?;
        let (etcd, life) = (world.life(n)?.responder.etcd().store(self.store), world.lives(n));
        let mut work = pin!(world.on(n, work(etcd)));
        let while_it_runs = poll_fn(|context| match world.lives(n) == life && world.life(n).is_some() {
            true => work.as_mut().poll(context).map(Some),
            false => Poll::Ready(None),
        });
        timeout(patience, while_it_runs).await.ok().flatten()
    }

    /// Sends a request. Checks that its reply is not older than those that came before it was sent.
    pub(crate) async fn call<R: Message + Default>(&self, method: Method, request: &impl Message) -> Result<R, Fault> {
        let (message, before) = (Bytes::from(request.encode_to_vec()), self.acknowledged.load(Relaxed));
        let call = |etcd: Arc<Etcd>| async move { etcd.call(method, message, Instant::now() + DEADLINE).await };
        let reply = self.anywhere(2 * DEADLINE, call).await.unwrap_or(Err(Fault::TIMED_OUT))?;
        let revision = revision_of(pb::HeaderResponse::decode(reply.clone()).unwrap().header);
        if revision < before {
            self.fault(format!("stale-reply: {method:?} has revision {revision} after {before}"));
        }
        self.acknowledged.fetch_max(revision, Relaxed);
        Ok(R::decode(reply).unwrap())
    }

    /// The current revision.
    pub(crate) async fn current(&self) -> i64 {
        let (read, until) = (pb::RangeRequest { key: "k".into(), ..Default::default() }, Instant::now() + PATIENCE);
        loop {
            match self.call::<pb::RangeResponse>(Method::Range, &read).await {
                Ok(reply) => return revision_of(reply.header),
                Err(fault) => assert!(Instant::now() < until, "{fault}"),
            }
            self.pause(100).await;
        }
    }

    pub(crate) async fn write(&self) {
        let mut known = std::collections::BTreeMap::new();
        while self.goes_on() {
            self.pause(60 * self.manner.slowness).await;
            let (key, value) = (self.key(), self.value());
            if self.world.draw(5) == 0 {
                let delete = pb::DeleteRangeRequest { key, range_end: self.key(), prev_kv: true };
                let deleted = self.call(Method::DeleteRange, &delete).await;
                self.seen().deletions.extend(deleted.map(|reply| (delete, reply)));
                continue;
            }
            let expected = known.get(&key).copied().unwrap_or(0);
            let only = |request| vec![pb::RequestOp { request: Some(request) }];
            let target_union = Some(TargetUnion::ModRevision(expected));
            let txn = pb::TxnRequest {
                compare: vec![pb::Compare { target: 2, key: key.clone(), target_union, ..Default::default() }],
                success: only(Op::RequestPut(pb::PutRequest {
                    key: key.clone(),
                    value: value.clone(),
                    ..Default::default()
                })),
                failure: only(Op::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() })),
            };
            match self.call::<pb::TxnResponse>(Method::Txn, &txn).await {
                Ok(reply) => {
                    let now = match &reply.responses[0].response {
                        Some(pb::response_op::Response::ResponseRange(found)) => {
                            found.kvs.first().map_or(0, |row| row.mod_revision)
                        }
                        _ => revision_of(reply.header),
                    };
                    known.insert(key.clone(), now);
                    self.seen().swaps.push(Swap { key, expected, value, reply });
                }
                Err(fault) if fault == Fault::TIMED_OUT => {}
                Err(_) => _ = self.seen().refused.insert(value),
            }
        }
    }

    /// A revision that is not compacted. Often it is the oldest one.
    fn readable(&self) -> i64 {
        let first = self.compacted.load(Relaxed).max(1);
        first
            + (self.world.draw(2) * self.world.draw((self.acknowledged.load(Relaxed) - first + 1).max(1) as u64)) as i64
    }

    pub(crate) async fn read(&self) {
        while self.goes_on() {
            self.pause(100 * self.manner.slowness).await;
            let (revision, limit) = (self.readable() * self.world.draw(3).min(1) as i64, self.world.draw(3) as i64);
            let range =
                pb::RangeRequest { key: self.key(), range_end: "\0".into(), revision, limit, ..Default::default() };
            match self.call::<pb::RangeResponse>(Method::Range, &range).await {
                Ok(reply) => {
                    if reply.kvs.iter().any(|row| !row.value.starts_with(format!("{} ", self.store).as_bytes())) {
                        self.fault(format!("wrong-store: {} has {reply:?}", self.store));
                    }
                    self.seen().ranges.push((range, reply));
                }
                Err(fault) if fault == Fault::COMPACTED && revision < self.compacted.load(Relaxed) => {}
                Err(fault) if fault == Fault::COMPACTED => self.fault(format!("revision-missing: {revision}")),
                Err(fault) if fault == Fault::FUTURE_REVISION => self.fault(format!("revision-unknown: {revision}")),
                Err(_) => {}
            }
        }
    }

    /// Reads snapshot files, slowly.
    async fn save_snapshots(&self) {
        let save = |etcd: Arc<Etcd>| async move {
            let mut pieces = etcd.export(Instant::now() + DEADLINE).await.ok()?;
            let mut file = Vec::new();
            while let Some(piece) = pieces.next().await {
                file.extend_from_slice(&piece.ok()?.blob);
                self.pause(300).await;
            }
            Some(EtcdFile::read(&file))
        };
        while self.goes_on() {
            self.pause(6_000).await;
            let Some(file) = self.anywhere(2 * DEADLINE, save).await.flatten() else { continue };
            if file.keys.iter().any(|key| key.lease != 0 && !file.leases.contains(&key.lease)) {
                self.fault(format!("wrong-snapshot: a lease is missing: {file:?}"));
            }
            self.world.count("etcd/snapshots");
            self.seen().snapshots.push((file.revision, file.keys));
        }
    }

    /// Compacts, but never what the log has yet to get.
    pub(crate) async fn compact(&self) {
        while self.goes_on() {
            self.pause(3_000).await;
            let revision = self.acknowledged.load(Relaxed).min(self.seen().log.next) - 5;
            if revision > self.compacted.load(Relaxed) {
                self.compacted.store(revision, Relaxed);
                let _any = self.call::<pb::HeaderResponse>(Method::Compact, &pb::CompactionRequest { revision }).await;
            }
        }
    }

    /// Holds a lease with a key for a while, and then lets it end.
    pub(crate) async fn hold_leases(&self) {
        while self.goes_on() {
            let (mut renewed, grant) = (Instant::now(), pb::LeaseGrantRequest { ttl: TTL.as_secs() as i64, id: 0 });
            let Ok(pb::LeaseResponse { id, .. }) = self.call(Method::LeaseGrant, &grant).await else {
                self.pause(100).await;
                continue;
            };
            let put = pb::PutRequest { key: self.key(), value: self.value(), lease: id, ..Default::default() };
            let _any = self.call::<pb::PutResponse>(Method::Put, &put).await;
            for _ in (0..30).take_while(|_| self.goes_on()) {
                self.pause(600).await;
                let sent = Instant::now();
                match self.call::<pb::LeaseResponse>(Method::LeaseKeepAlive, &pb::LeaseId { id }).await {
                    Ok(reply) if reply.ttl > 0 => renewed = sent,
                    Ok(_) if renewed.elapsed() < self.manner.lease_lasts => {
                        return self.fault(format!("lease-ended-early: {id}"));
                    }
                    Ok(_) | Err(_) => {}
                }
            }
        }
    }

    /// Lets the log follow until the clients stop, and until it has this revision.
    pub(crate) async fn follow_log(&self, revision: i64) {
        let mut until = Instant::now() + PATIENCE;
        while self.goes_on() || self.seen().log.next <= revision {
            let mut log = std::mem::take(&mut self.seen().log);
            self.seen().log.next = log.next;
            let goes_on = self.stream(&mut log).await;
            self.seen().log = log;
            // After a reply of another store, the revision may be one that this store never reaches.
            if !goes_on || self.seen().faults.iter().any(|fault| fault.starts_with("wrong-store")) {
                return;
            }
            if self.goes_on() {
                until = Instant::now() + PATIENCE;
            }
            assert!(Instant::now() < until, "the log does not reach revision {revision}");
        }
    }

    pub(crate) async fn watch(&self) {
        while self.goes_on() {
            let mut watched = new_watch(format!("k{}", 1 + self.world.draw(KEYS)), self.readable());
            while self.stream(&mut watched).await && self.world.draw(4) > 0 && self.goes_on() {}
            self.seen().watches.push(watched);
        }
    }

    /// Continues a watch for a while on any node, as a slow client that often asks for progress. Returns false if it is compacted.
    async fn stream(&self, watched: &mut Watched) -> bool {
        self.pause(50).await;
        let create = pb::WatchCreateRequest { start_revision: watched.next, ..watched.request.clone() };
        let progress = stream::repeat(Duration::from_millis(30 * self.manner.slowness))
            .then(sleep)
            .map(|()| RequestUnion::ProgressRequest(pb::Empty {}));
        let requests = stream::iter([RequestUnion::CreateRequest(create)]).chain(progress);
        let requests = requests.map(|request| Ok(pb::WatchRequest { request_union: Some(request) })).boxed();
        let options = WatchOptions {
            requires_leader: true,
            progress_every: Duration::from_millis(200),
            may_read: Box::new(|_| true),
        };
        let followed = &mut *watched;
        let follow = move |etcd: Arc<Etcd>| async move {
            let is_relayed = etcd.node.partition(etcd.node.routing().map().etcd_store(self.store)?.id).is_none();
            let mut replies = etcd.watch(requests, options, Instant::now() + DEADLINE).await.ok()?;
            loop {
                let reply = replies.next().await?.ok()?;
                if reply.canceled {
                    return Some(());
                }
                if reply.events.first().is_some_and(|event| row_of(event).mod_revision < followed.next) {
                    self.fault(format!("event-after-progress: {reply:?} after {}", followed.next));
                }
                followed.next = followed.next.max(if reply.created { 0 } else { revision_of(reply.header) + 1 });
                if is_relayed && !reply.events.is_empty() {
                    self.world.count("etcd/relayed");
                }
                followed.events.extend(reply.events);
                self.pause(60).await;
            }
        };
        let is_compacted =
            self.anywhere(Duration::from_millis(200 + self.world.draw(1_500)), follow).await.flatten().is_some();
        if is_compacted && watched.next >= self.compacted.load(Relaxed) {
            self.fault(format!("revision-missing: a watch from {}", watched.next));
        }
        !is_compacted
    }
}
