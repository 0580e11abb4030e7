//! Random transactions, reads, compactions, leases and watches of etcd's API, while nodes crash and links fail.
//!
//! One of the four nodes has no replica of the store. `SIM_ETCD_SEEDS=500` tries more seeds.

use crate::{
    etcd_model::{Seen, Swap, Watched, revision_of, row_of},
    faults::Way,
    world::{PATIENCE, Settings, World, simulate},
};
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    future::{join, join_all, join5},
    stream,
};
use meridian::{
    etcd::{
        Fault, Method,
        pb::{self, compare::TargetUnion, request_op::Request as Op, watch_request::RequestUnion},
    },
    log::memory::Lose,
    placement::ETCD_KEYSPACE,
    raft::RaftConfig,
    server::WatchOptions,
};
use prost::Message;
use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

crate::scenarios! {
    every_reply_agrees_with_the_model,
    the_planted_bugs_are_detected,
    a_quiet_watch_outlives_a_compaction_that_comes_in_a_snapshot,
}

const CHAOS: Duration = Duration::from_secs(20);
const DEADLINE: Duration = Duration::from_secs(3);
const KEYS: u64 = 8;
const TTL: Duration = Duration::from_secs(3);

fn every_reply_agrees_with_the_model() {
    for seed in 1..=std::env::var("SIM_ETCD_SEEDS").map_or(6, |seeds| seeds.parse().unwrap()) {
        let faults = run(seed);
        assert!(faults.is_empty(), "seed {seed}: {} faults, first {}", faults.len(), faults[0]);
    }
}

fn the_planted_bugs_are_detected() {
    #[cfg(debug_assertions)]
    for (bug, kind) in crate::planted::OF_ETCD {
        meridian::plant::set(Some(bug));
        let is_detected = (1..=3).any(|seed| run(seed).iter().any(|fault| fault.starts_with(kind)));
        meridian::plant::set(None);
        assert!(is_detected, "{bug:?}");
    }
}

/// A snapshot does not say which keys have changed, so the watch reads on from the last revision that it has seen.
fn a_quiet_watch_outlives_a_compaction_that_comes_in_a_snapshot() {
    simulate(1, with_short_logs(), async |world| {
        world.form(3).await;
        let run = Run::new(world);
        run.current().await;
        let (world, store) = (&run.world, run.world.partition_of(ETCD_KEYSPACE));
        let leader = world.leader_of(store).unwrap();
        let follower = leader % 3 + 1;
        let etcd = |n| Arc::clone(world.life(n).unwrap().responder.etcd());
        let status = |n| world.node(n).partition(store).unwrap().group().status();
        let call = async |method, message: Vec<u8>| {
            let reply = world.on(leader, etcd(leader).call(method, message.into(), Instant::now() + DEADLINE)).await;
            revision_of(pb::HeaderResponse::decode(reply.unwrap()).unwrap().header)
        };
        let put = async |key: &'static str| {
            let put = pb::PutRequest { key: key.into(), value: vec![0; 500].into(), ..Default::default() };
            call(Method::Put, put.encode_to_vec()).await
        };
        let watch = world.on(follower, async {
            let create = pb::WatchCreateRequest { key: "quiet".into(), ..Default::default() };
            let requests =
                stream::iter([Ok(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })]);
            let options =
                WatchOptions { requires_leader: false, progress_every: PATIENCE, may_read: Box::new(|_| true) };
            let replies = etcd(follower).watch(requests.boxed(), options, Instant::now() + DEADLINE).await.unwrap();
            timeout(PATIENCE, replies.skip(1).next()).await.unwrap().unwrap().unwrap()
        });
        let write = async {
            sleep(DEADLINE).await;
            put("busy").await;
            let revision = put("busy").await;
            sleep(DEADLINE).await;
            world.isolate(follower, Way::Both);
            call(Method::Compact, pb::CompactionRequest { revision }.encode_to_vec()).await;
            for _ in 0..50 {
                put("busy").await;
                run.pause(200).await;
            }
            assert!(status(leader).purged > status(follower).last_log, "the follower needs a snapshot");
            world.heal();
            put("quiet").await
        };
        let (reply, revision) = join(watch, write).await;
        assert_eq!(reply.events.iter().map(|event| row_of(event).mod_revision).collect::<Vec<_>>(), [revision]);
    });
}

fn with_short_logs() -> Settings {
    let raft = RaftConfig {
        snapshot_bytes: 4 << 10,
        log_keep_bytes: 1 << 10,
        log_bytes_max: 2 << 10,
        ..RaftConfig::default()
    };
    Settings { raft, ..Settings::default() }
}

/// Returns the broken promises.
fn run(seed: u64) -> Vec<String> {
    simulate(seed, with_short_logs(), async |world| {
        world.form(4).await;
        let run = Run::new(world);
        run.current().await;
        run.seen.borrow_mut().log = run.new_watch("\0", 1);
        let (writers, readers) = (join_all((0..3).map(|_| run.write())), join_all((0..2).map(|_| run.read())));
        let watchers = join5(run.follow_log(0), run.watch(), run.watch(), run.compact(), run.hold_leases());
        join5(writers, readers, watchers, run.cause_faults(), sleep(CHAOS + 2 * TTL)).await;
        run.follow_log(run.current().await).await;
        let seen = run.seen.into_inner();
        let events: usize = seen.watches.iter().map(|watch| watch.events.len()).sum();
        let counts = [seen.swaps.len(), seen.ranges.len(), seen.deletions.len(), events];
        assert!(
            counts.iter().all(|count| *count >= 5) || !seen.faults.is_empty(),
            "seed {seed} did little: {counts:?}"
        );
        seen.check()
    })
}

struct Run {
    world: World,
    until: Instant,
    seen: RefCell<Seen>,
    /// The highest revision that a reply has shown.
    acknowledged: Cell<i64>,
    /// The highest revision whose compaction was asked for.
    compacted: Cell<i64>,
    values: Cell<u64>,
}

impl Run {
    fn new(world: World) -> Self {
        let (seen, acknowledged, compacted, values) = Default::default();
        Self { world, until: Instant::now() + CHAOS, seen, acknowledged, compacted, values }
    }

    fn goes_on(&self) -> bool {
        Instant::now() < self.until
    }

    fn fault(&self, what: String) {
        self.seen.borrow_mut().faults.push(what);
    }

    fn key(&self) -> Bytes {
        format!("k{}", self.world.draw(KEYS)).into()
    }

    fn value(&self) -> Bytes {
        format!("v{}", self.values.replace(self.values.get() + 1)).into()
    }

    async fn pause(&self, ms_max: u64) {
        sleep(Duration::from_millis(1 + self.world.draw(ms_max))).await;
    }

    /// Runs something on any node that runs. `None`: it has not ended in time, perhaps because the node has crashed.
    async fn anywhere<F: Future>(
        &self,
        patience: Duration,
        work: impl FnOnce(Arc<meridian::server::Etcd>) -> F,
    ) -> Option<F::Output> {
        let running = self.world.running();
        let n = running[self.world.draw(running.len() as u64) as usize];
        let etcd = Arc::clone(self.world.life(n)?.responder.etcd());
        timeout(patience, self.world.on(n, work(etcd))).await.ok()
    }

    /// Sends a request. Checks that its reply is not older than those that came before it was sent.
    async fn call<R: Message + Default>(&self, method: Method, request: &impl Message) -> Result<R, Fault> {
        let (message, before) = (Bytes::from(request.encode_to_vec()), self.acknowledged.get());
        let call =
            async |etcd: Arc<meridian::server::Etcd>| etcd.call(method, message, Instant::now() + DEADLINE).await;
        let reply = self.anywhere(2 * DEADLINE, call).await.unwrap_or(Err(Fault::TIMED_OUT))?;
        let revision = revision_of(pb::HeaderResponse::decode(reply.clone()).unwrap().header);
        if revision < before {
            self.fault(format!("stale-reply: {method:?} has revision {revision} after {before}"));
        }
        self.acknowledged.set(self.acknowledged.get().max(revision));
        Ok(R::decode(reply).unwrap())
    }

    /// The current revision.
    async fn current(&self) -> i64 {
        let (read, until) = (pb::RangeRequest { key: "k".into(), ..Default::default() }, Instant::now() + PATIENCE);
        loop {
            match self.call::<pb::RangeResponse>(Method::Range, &read).await {
                Ok(reply) => return revision_of(reply.header),
                Err(fault) => assert!(Instant::now() < until, "{fault}"),
            }
            self.pause(100).await;
        }
    }

    async fn write(&self) {
        let mut known = std::collections::BTreeMap::new();
        while self.goes_on() {
            self.pause(60).await;
            let (key, value) = (self.key(), self.value());
            if self.world.draw(5) == 0 {
                let delete = pb::DeleteRangeRequest { key, range_end: self.key(), prev_kv: true };
                let deleted = self.call(Method::DeleteRange, &delete).await;
                self.seen.borrow_mut().deletions.extend(deleted.map(|reply| (delete, reply)));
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
                    self.seen.borrow_mut().swaps.push(Swap { key, expected, value, reply });
                }
                Err(fault) if fault == Fault::TIMED_OUT => {}
                Err(_) => _ = self.seen.borrow_mut().refused.insert(value),
            }
        }
    }

    /// A revision that is not compacted. Often it is the oldest one.
    fn readable(&self) -> i64 {
        let first = self.compacted.get().max(1);
        first + (self.world.draw(2) * self.world.draw((self.acknowledged.get() - first + 1).max(1) as u64)) as i64
    }

    async fn read(&self) {
        while self.goes_on() {
            self.pause(100).await;
            let (revision, limit) = (self.readable() * self.world.draw(3).min(1) as i64, self.world.draw(3) as i64);
            let range =
                pb::RangeRequest { key: self.key(), range_end: "\0".into(), revision, limit, ..Default::default() };
            match self.call(Method::Range, &range).await {
                Ok(reply) => self.seen.borrow_mut().ranges.push((range, reply)),
                Err(fault) if fault == Fault::COMPACTED && revision < self.compacted.get() => {}
                Err(fault) if [Fault::COMPACTED, Fault::FUTURE_REVISION].contains(&fault) => {
                    self.fault(format!("revision-missing: {revision}: {fault}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Compacts, but never what the log has yet to get.
    async fn compact(&self) {
        while self.goes_on() {
            self.pause(3_000).await;
            let revision = self.acknowledged.get().min(self.seen.borrow().log.next) - 5;
            if revision > self.compacted.get() {
                self.compacted.set(revision);
                let _any = self.call::<pb::HeaderResponse>(Method::Compact, &pb::CompactionRequest { revision }).await;
            }
        }
    }

    /// Holds a lease with a key for a while, and then lets it end.
    async fn hold_leases(&self) {
        while self.goes_on() {
            let (mut renewed, grant) = (Instant::now(), pb::LeaseGrantRequest { ttl: TTL.as_secs() as i64, id: 0 });
            let Ok(pb::LeaseResponse { id, .. }) = self.call(Method::LeaseGrant, &grant).await else {
                self.pause(100).await;
                continue;
            };
            let put = pb::PutRequest { key: self.key(), value: self.value(), lease: id, ..Default::default() };
            let _any = self.call::<pb::PutResponse>(Method::Put, &put).await;
            for _ in 0..30 {
                self.pause(600).await;
                let sent = Instant::now();
                match self.call::<pb::LeaseResponse>(Method::LeaseKeepAlive, &pb::LeaseId { id }).await {
                    Ok(reply) if reply.ttl > 0 => renewed = sent,
                    Ok(_) if renewed.elapsed() < TTL => return self.fault(format!("lease-ended-early: {id}")),
                    Ok(_) | Err(_) => {}
                }
            }
        }
        sleep(4 * TTL).await;
        self.current().await;
        let leases = self.call::<pb::LeaseLeasesResponse>(Method::LeaseLeases, &pb::Empty {}).await.unwrap().leases;
        leases.iter().for_each(|lease| self.fault(format!("lease-never-ended: {lease:?}")));
    }

    fn new_watch(&self, range_end: impl Into<Bytes>, start_revision: i64) -> Watched {
        let request = pb::WatchCreateRequest {
            key: "k".into(),
            range_end: range_end.into(),
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        Watched { request, events: Vec::new(), next: start_revision }
    }

    /// Lets the log follow until the faults end, and until it has this revision.
    async fn follow_log(&self, revision: i64) {
        let until = self.until.max(Instant::now()) + PATIENCE;
        while self.goes_on() || self.seen.borrow().log.next <= revision {
            let mut log = std::mem::take(&mut self.seen.borrow_mut().log);
            self.seen.borrow_mut().log.next = log.next;
            let goes_on = self.stream(&mut log).await;
            self.seen.borrow_mut().log = log;
            if !goes_on {
                return;
            }
            assert!(Instant::now() < until, "the log does not reach revision {revision}");
        }
    }

    async fn watch(&self) {
        while self.goes_on() {
            let mut watched = self.new_watch(format!("k{}", 1 + self.world.draw(KEYS)), self.readable());
            while self.stream(&mut watched).await && self.world.draw(4) > 0 {}
            self.seen.borrow_mut().watches.push(watched);
        }
    }

    /// Continues a watch for a while on any node, as a slow client that often asks for progress. Returns false if it is compacted.
    async fn stream(&self, watched: &mut Watched) -> bool {
        self.pause(50).await;
        let create = pb::WatchCreateRequest { start_revision: watched.next, ..watched.request.clone() };
        let progress = stream::repeat(())
            .then(|()| sleep(Duration::from_millis(30)))
            .map(|()| RequestUnion::ProgressRequest(pb::Empty {}));
        let requests = stream::iter([RequestUnion::CreateRequest(create)]).chain(progress);
        let requests = requests.map(|request| Ok(pb::WatchRequest { request_union: Some(request) })).boxed();
        let options = WatchOptions {
            requires_leader: true,
            progress_every: Duration::from_millis(200),
            may_read: Box::new(|_| true),
        };
        let follow = async |etcd: Arc<meridian::server::Etcd>| {
            let mut replies = etcd.watch(requests, options, Instant::now() + DEADLINE).await.ok()?;
            loop {
                let reply = replies.next().await?.ok()?;
                if reply.canceled {
                    return Some(());
                }
                if reply.events.first().is_some_and(|event| row_of(event).mod_revision < watched.next) {
                    self.fault(format!("event-after-progress: {reply:?} after {}", watched.next));
                }
                watched.next = watched.next.max(if reply.created { 0 } else { revision_of(reply.header) + 1 });
                watched.events.extend(reply.events);
                self.pause(60).await;
            }
        };
        let is_compacted =
            self.anywhere(Duration::from_millis(200 + self.world.draw(1_500)), follow).await.flatten().is_some();
        if is_compacted && watched.next >= self.compacted.get() {
            self.fault(format!("revision-missing: a watch from {}", watched.next));
        }
        !is_compacted
    }

    async fn cause_faults(&self) {
        let world = &self.world;
        while self.goes_on() {
            self.pause(2_500).await;
            let leader = world.leader_of(world.partition_of(ETCD_KEYSPACE)).filter(|_| world.draw(3) > 0);
            let n = leader.unwrap_or_else(|| 1 + world.draw(4));
            let crashes = world.draw(2) == 0;
            if crashes {
                world.crash(n, Lose::Tail { seed: world.draw(u64::MAX) }).await;
            } else {
                world.isolate(n, [Way::Both, Way::To, Way::From][world.draw(3) as usize]);
            }
            self.pause(3_000).await;
            if crashes { drop(world.restart(n)) } else { world.heal() }
        }
    }
}
