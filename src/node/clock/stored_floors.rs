//! Stores the [floors](super::floors) that are far ahead of the clock, so that a restart does not lose them.
//!
//! The log of a partition has its versions, too, but that partition may have no quorum after the restart. Only a wrong clock puts
//! versions far ahead, so most nodes store nothing.

use meridian_base::key::{KeyspaceId, Version, version_at};
use meridian_client::routing::Routing;
use meridian_env as env;
use meridian_log::LogEngine;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::sleep;

/// The value in the log: the id of each keyspace and a bound of its floor, eight little-endian bytes each.
const STORED_NAME: &str = "floors-ahead";
/// A floor that is at most this far ahead is not stored. A node that restarts must tell no floor before the clocks have passed it.
pub(super) const UNSTORED_AHEAD_MS: u64 = 400;
/// A stored bound lies this far above the floor, so that the following writes need no sync.
const BOUND_ABOVE_MS: u64 = 100;
/// The pause after a failed write to the disk.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(super) struct StoredFloors {
    engine: Arc<dyn LogEngine>,
    routing: Arc<Routing>,
    bounds: Mutex<FloorBounds>,
}

struct FloorBounds {
    durable: BTreeMap<KeyspaceId, Version>,
    is_storing: bool,
}

impl StoredFloors {
    pub(super) fn load(engine: &Arc<dyn LogEngine>, routing: &Arc<Routing>) -> Arc<Self> {
        let stored = engine.get_meta(STORED_NAME).unwrap_or_default();
        let bound = |[id, bound]: &[[u8; 8]; 2]| (KeyspaceId(u64::from_le_bytes(*id)), u64::from_le_bytes(*bound));
        let durable = stored.as_chunks().0.as_chunks().0.iter().map(bound).collect();

        let bounds = Mutex::new(FloorBounds { durable, is_storing: false });
        Arc::new(Self { engine: Arc::clone(engine), routing: Arc::clone(routing), bounds })
    }

    /// The floor with which a keyspace begins after a start.
    pub(super) fn bound_of(&self, keyspace: KeyspaceId) -> Version {
        self.bounds.lock().durable.get(&keyspace).copied().unwrap_or(0)
    }

    /// Whether this node would give higher versions than `floor` also after a restart. If not, it stores a bound in the background.
    pub(super) fn outlasts_restart(self: &Arc<Self>, keyspace: KeyspaceId, floor: Version, now_ms: u64) -> bool {
        if floor < version_at(now_ms + UNSTORED_AHEAD_MS) || floor <= self.bound_of(keyspace) {
            return true;
        }

        let mut bounds = self.bounds.lock();
        if !std::mem::replace(&mut bounds.is_storing, true) {
            let mut wanted = bounds.durable.clone();
            drop(bounds);

            let map = self.routing.look();
            wanted.retain(|id, bound| *bound >= version_at(now_ms) && map.keyspaces().contains_key(id));
            let bound = wanted.entry(keyspace).or_default();
            *bound = floor.saturating_add(version_at(BOUND_ABOVE_MS)).max(*bound);
            env::spawn(Arc::clone(self).store(wanted));
        }
        false
    }

    async fn store(self: Arc<Self>, wanted: BTreeMap<KeyspaceId, Version>) {
        let value = wanted.iter().flat_map(|(id, bound)| [id.0, *bound]).flat_map(u64::to_le_bytes).collect();
        match env::blocking(|| self.engine.put_meta(STORED_NAME, value)) {
            Ok(()) => self.bounds.lock().durable = wanted,
            Err(error) => {
                tracing::warn!(%error, "the versions of a watched keyspace are ahead, and were not stored; its writes wait");
                sleep(RETRY_AFTER).await;
            }
        }
        self.bounds.lock().is_storing = false;
    }
}
