//! The simulated cluster, as a backup sees it: through a router of the client library, with a map that may be late.

use crate::{
    gateways::{Links, router},
    world::World,
};
use futures_util::future::BoxFuture;
use meridian_backup::{Cluster, Missing, Nodes, SavedQuota, Shape};
use meridian_base::{
    error::Error,
    key::{KeyKind, Layout, PartitionId},
};
use meridian_client::Router;
use meridian_placement::{Keyspace, Map, recovery::INDEX_GAP};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const DEADLINE: Duration = Duration::from_secs(2);
/// How often the router gets the map of some node.
const LEARN_EVERY: Duration = Duration::from_millis(50);
/// The replicas that a recovery gives up can answer for this long.
const RECOVERY_SPREADS: Duration = Duration::from_millis(300);

pub(super) struct Source {
    world: World,
    router: Router<Links>,
    patience: Duration,
    recoveries: Mutex<Recoveries>,
}

#[derive(Default)]
struct Recoveries {
    map_version: u64,
    /// The recovered partitions, each with the number of its recovery.
    seen: BTreeSet<(PartitionId, u64)>,
    last: Option<Instant>,
}

pub(super) fn shape_of(keyspace: &Keyspace, map: &Map) -> Shape {
    let (keys, max) = match keyspace.kind {
        KeyKind::Bytes => (v1::KeyKind::Bytes, 0),
        KeyKind::Integer { max } => (v1::KeyKind::Integer, max),
    };
    let layout = if keyspace.layout == Layout::Hashed { v1::Layout::Hashed } else { v1::Layout::Ordered };
    let described = v1::Keyspace {
        id: keyspace.id.0,
        name: keyspace.name.clone(),
        keys: keys.into(),
        max,
        layout: layout.into(),
        replicas: keyspace.replicas,
        history_ms: map.history_ms(keyspace.id),
        ..Default::default()
    };
    Shape::of(described, map)
}

impl Source {
    pub(super) async fn new(world: &World, patience: Duration) -> Self {
        Self { world: world.clone(), router: router(world).await, patience, recoveries: Mutex::default() }
    }

    pub(super) fn map(&self) -> Arc<Map> {
        self.router.routing().map()
    }

    /// Keeps the map of the router fresh, as the client library does. Runs until it is dropped.
    pub(super) async fn follow_map(&self) {
        loop {
            self.router.caller().learn().await;
            self.is_recovered_since(Instant::now());
            sleep(LEARN_EVERY).await;
        }
    }

    /// Whether a recovery may have changed the past since this instant.
    pub(super) fn is_recovered_since(&self, since: Instant) -> bool {
        let mut recoveries = self.recoveries.lock().unwrap();
        if let Some(map) = self.world.map().filter(|map| map.version() > recoveries.map_version) {
            recoveries.map_version = map.version();
            for partition in map.partition_table().values().filter(|partition| partition.epoch.members >= INDEX_GAP) {
                if recoveries.seen.insert((partition.id, partition.epoch.members / INDEX_GAP)) {
                    recoveries.last = Some(Instant::now());
                }
            }
        }
        recoveries.last.is_some_and(|last| since < last + RECOVERY_SPREADS)
    }
}

impl Cluster for Source {
    fn execute(&self, mut op: Op) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move { self.router.execute_op(&mut op, Instant::now() + DEADLINE).await })
    }

    fn describe(&self) -> BoxFuture<'_, Result<(String, Vec<Shape>), Error>> {
        let map = self.map();
        let visible = map.keyspaces().values().filter(|keyspace| !keyspace.is_internal());
        let shapes = visible.map(|keyspace| shape_of(keyspace, &map)).collect();
        Box::pin(async move { Ok((map.cluster_id().to_owned(), shapes)) })
    }

    fn quotas(&self) -> BoxFuture<'_, Result<Vec<SavedQuota>, Error>> {
        Box::pin(async { Ok(SavedQuota::all_in(&self.map())) })
    }

    fn absent(&self) -> BoxFuture<'_, Result<Vec<Missing>, Error>> {
        Box::pin(async { Ok(Missing::all_absent_in(&self.map())) })
    }

    fn nodes(&self) -> Option<Nodes> {
        Some(Nodes::new(self.router.clone(), DEADLINE, self.patience))
    }
}
