//! Random transactions, reads, compactions, leases and watches of etcd's API, while nodes crash and links fail.
//!
//! There are two stores. One of the four nodes has no replica of each, and the replicas move.
//! A soak tries more seeds.

pub(crate) mod model;
pub(crate) mod outages;

use crate::{
    etcd::model::{revision_of, row_of},
    faults::Way,
    features::etcd::{Clients, DEADLINE, Manner, STORES, TTL},
    world::{PATIENCE, Settings, simulate},
};
use futures_util::{
    StreamExt as _,
    future::{join, join_all, join4, join5},
    stream,
};
use meridian_etcd::{
    Method,
    pb::{self, watch_request::RequestUnion},
};
use meridian_log::memory::Lose;
use meridian_placement::ETCD_KEYSPACE;
use meridian_raft::RaftConfig;
use meridian_service::etcd::WatchOptions;
use prost::Message as _;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

crate::scenarios! {
    every_reply_agrees_with_the_model,
    the_planted_bugs_are_detected,
    a_quiet_watch_outlives_a_compaction_that_comes_in_a_snapshot,
}

const CHAOS: Duration = Duration::from_secs(20);
const BUSY: Manner = Manner { slowness: 1, lease_lasts: TTL };

/// Begins the fault of a run in which too little has happened to prove much.
const DID_LITTLE: &str = "did-little";

/// The promises that a new seed breaks. Unlike a fixed seed, it may do little.
pub(crate) fn search(seed: u64) -> Vec<String> {
    let mut faults = std::panic::catch_unwind(|| run(seed)).unwrap_or_else(|_printed| vec!["a panic".to_owned()]);
    faults.retain(|fault| !fault.starts_with(DID_LITTLE));
    faults
}

fn every_reply_agrees_with_the_model() {
    for seed in 1..=6 {
        let faults = run(seed);
        assert!(faults.is_empty(), "seed {seed}: {} faults, first {}", faults.len(), faults[0]);
    }
}

fn the_planted_bugs_are_detected() {
    #[cfg(debug_assertions)]
    for (bug, kind) in crate::planted::OF_ETCD {
        meridian_base::plant::set(Some(bug));
        let is_detected = (1..=3).any(|seed| run(seed).iter().any(|fault| fault.starts_with(kind)));
        meridian_base::plant::set(None);
        assert!(is_detected, "{bug:?}");
    }
}

/// A snapshot does not say which keys have changed, so the watch reads on from the last revision that it has seen.
fn a_quiet_watch_outlives_a_compaction_that_comes_in_a_snapshot() {
    simulate(1, with_short_logs(), async |world| {
        world.form(3).await;
        let run = Clients::new(world, ETCD_KEYSPACE, BUSY);
        run.current().await;
        let (world, store) = (&run.world, run.world.partition_of(ETCD_KEYSPACE));
        let leader = world.leader_of(store).unwrap();
        let follower = leader % 3 + 1;
        let etcd = |n| world.life(n).unwrap().responder.etcd().store(ETCD_KEYSPACE);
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
        let stores = [(STORES[0], BUSY), (STORES[1], Manner { slowness: 2, ..BUSY })]
            .map(|(store, manner)| Clients::new(world.clone(), store, manner));
        for store in &stores {
            store.create().await;
        }
        let (faults, ()) = join(join_all(stores.iter().map(use_store)), cause_faults(&stores)).await;
        let counts = world.counts();
        let mut faults = faults.concat();
        if !["etcd/moves", "etcd/relayed"].iter().all(|what| counts.contains_key(*what)) {
            faults.push(format!("{DID_LITTLE}: {counts:?}"));
        }
        faults
    })
}

async fn use_store(run: &Clients) -> Vec<String> {
    let (writers, readers) = (join_all((0..3).map(|_| run.write())), join_all((0..2).map(|_| run.read())));
    let watchers = join5(run.follow_log(0), run.watch(), run.watch(), run.compact(), run.hold_leases());
    let stop = async {
        sleep(CHAOS).await;
        run.stop();
    };
    join4(writers, readers, watchers, stop).await;
    sleep(4 * TTL).await;
    run.current().await;
    let leases = run.call::<pb::LeaseLeasesResponse>(Method::LeaseLeases, &pb::Empty {}).await.unwrap().leases;
    leases.iter().for_each(|lease| run.fault(format!("lease-never-ended: {lease:?}")));
    let seen = run.finish().await;
    let events: usize = seen.watches.iter().map(|watch| watch.events.len()).sum();
    let counts = [seen.swaps.len(), seen.ranges.len(), seen.deletions.len(), events];
    // The model needs a whole log.
    let mut faults =
        if seen.faults.iter().any(|fault| fault.starts_with("wrong-store")) { seen.faults } else { seen.check() };
    if counts.iter().any(|count| *count < 5) {
        faults.push(format!("{DID_LITTLE}: {counts:?}"));
    }
    faults
}

async fn cause_faults(stores: &[Clients; 2]) {
    let (run, world) = (&stores[0], &stores[0].world);
    while run.goes_on() {
        stores[world.draw(2) as usize].move_replica().await;
        run.pause(2_500).await;
        let leader = world.leader_of(world.partition_of(STORES[world.draw(2) as usize])).filter(|_| world.draw(3) > 0);
        let n = leader.unwrap_or_else(|| 1 + world.draw(4));
        let crashes = world.draw(2) == 0;
        if crashes {
            world.crash(n, Lose::Tail { seed: world.draw(u64::MAX) }).await;
        } else {
            world.isolate(n, [Way::Both, Way::To, Way::From][world.draw(3) as usize]);
        }
        run.pause(3_000).await;
        if crashes { drop(world.restart(n)) } else { world.heal() }
    }
}
