//! Fetches the map from another node while this one does not hear the placement driver's leader.
//!
//! Otherwise two leaders would judge by different maps for as long as that link is down, and could hand a partition back and forth.

use super::offer::offer_through;
use crate::Node;
use meridian_base::key::NodeId;
use meridian_env as env;
use meridian_placement::Map;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The driver's leader gets this long to send a map that another node has. It is also the time between two attempts.
const FETCH_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct MapDetour {
    /// Since when a partner has a newer map, and a member of the driver is silent.
    behind_since: Option<Instant>,
}

impl MapDetour {
    /// To be called with every ping.
    pub(crate) fn look(&mut self, node: &Arc<Node>, map: &Map, partners: &BTreeSet<NodeId>) {
        let mut members = map.driver().into_iter().flat_map(|driver| &driver.members);
        let misses_driver = members.any(|member| node.liveness.is_silent(member.node));
        let version_at = |id: &NodeId| Some((node.conditions.told_by(*id, |told| told.map_version)??, *id));
        let heard = partners.iter().filter(|id| misses_driver && node.liveness.is_alive(**id));
        let Some((version, holder)) = heard.filter_map(version_at).max().filter(|(newest, _)| *newest > map.version())
        else {
            self.behind_since = None;
            return;
        };

        if self.behind_since.get_or_insert_with(Instant::now).elapsed() >= FETCH_AFTER {
            self.behind_since = None;
            let node = Arc::clone(node);
            env::spawn(async move {
                let _repeated_if_lost = offer_through(&node, holder, node.id(), version).await;
            });
        }
    }
}
