//! The map on a node's disk.
//!
//! Saving a large map costs much more than applying a change of it. So a node saves a large map at once only if the
//! change [matters to it](Map::matters_to), and otherwise within [`SAVED_WITHIN`]. If it starts again before,
//! it is like a node that was away: its [condition](crate::peers::conditions) tells the driver which map it has.

use futures_util::future::BoxFuture;
use meridian_base::{
    invariant,
    key::NodeId,
    plant::{Bug, planted},
};
use meridian_placement::Map;
use parking_lot::Mutex;
use std::{io, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A change that does not matter to this node is saved after this time, with all that have come meanwhile.
const SAVED_WITHIN: Duration = Duration::from_secs(60);

/// Saves the map for the next start. The map is durable when the future ends.
pub type SaveMap = Box<dyn Fn(Arc<Map>) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

pub(crate) struct SavedMap {
    save: SaveMap,
    /// A map with no more nodes and partitions than this is always saved at once.
    small_max: usize,
    state: Mutex<State>,
}

struct State {
    /// The map on the disk is this one, or differs from it only in what does not matter here.
    covered: Arc<Map>,
    /// Since when they differ.
    differs_since: Option<Instant>,
}

impl SavedMap {
    pub(crate) fn new(map: Arc<Map>, save: SaveMap, small_max: usize) -> Self {
        Self { save, small_max, state: Mutex::new(State { covered: map, differs_since: None }) }
    }

    /// Up to this version, all changes that matter to this node are durable.
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().covered.version()
    }

    /// When [`Self::update`] has to be called at the latest, if ever.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.state.lock().differs_since.map(|since| since + SAVED_WITHIN)
    }

    /// Makes sure that the node `me` keeps what matters of this map. Calls must not overlap.
    pub(crate) async fn update(&self, me: NodeId, map: &Arc<Map>) -> io::Result<()> {
        let old = Arc::clone(&self.state.lock().covered);
        let is_due = self.due().is_some_and(|at| at <= Instant::now());
        if map.version() <= old.version() && !is_due {
            return Ok(());
        }
        invariant!(map.version() >= old.version(), "the saved map never goes back");
        let can_wait = !is_due
            && map.nodes().len() + map.partition_table().len() > self.small_max
            && (!map.matters_to(me, &old) || planted(Bug::OwnChangeNotSaved));
        if !can_wait && !planted(Bug::MapNotKept) {
            (self.save)(Arc::clone(map)).await?;
        }
        let mut state = self.state.lock();
        let differs_since = can_wait.then(|| state.differs_since.unwrap_or_else(Instant::now));
        *state = State { covered: Arc::clone(map), differs_since };
        Ok(())
    }
}
