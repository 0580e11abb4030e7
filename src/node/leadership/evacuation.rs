//! Hands over the groups that another voter is [fitter](super::fitness) to lead, also those that sleep.

use super::{fitness::Voters, hand_over::try_transfer};
use crate::Node;
use meridian_base::key::{PartitionId, Replica};
use meridian_env as env;
use meridian_placement::Map;
use std::{collections::BTreeMap, sync::Arc};

/// A group is handed over when another voter was fitter at this many pings in a row (1.5 s). By then the others have told
/// if their disks hang, too, or if a silent node is dead.
const PINGS_MIN: u32 = 7;
/// Most hand-overs that begin at one ping.
const PER_PING_MAX: usize = 128;

/// For each group that is led here, at how many pings in a row another voter was fitter.
#[derive(Default)]
pub(crate) struct Evacuation(BTreeMap<PartitionId, u32>);

impl Evacuation {
    /// To be called with every ping.
    pub(crate) fn look(&mut self, node: &Arc<Node>, map: &Map) {
        let before = std::mem::take(&mut self.0);
        let is_hung = node.liveness.disk_hung_for().is_some();
        if !is_hung && !node.conditions.misses_a_link(node.id()) {
            return;
        }
        let mut groups = 0;
        for (id, _term) in node.replicas.led() {
            let Some(to) = fitter(node, map, id) else { continue };
            let pings = before.get(&id).map_or(1, |pings| pings + 1);
            if pings < PINGS_MIN || groups >= PER_PING_MAX {
                self.0.insert(id, pings);
                continue;
            }
            groups += 1;
            let node = Arc::clone(node);
            env::spawn(async move { try_transfer(&node, id, to).await });
        }
        if groups > 0 {
            let why =
                if is_hung { "its disk hangs or has lost files" } else { "it does not reach a node that others reach" };
            tracing::warn!(groups, "this node hands over leaderships, because {why}");
        }
    }
}

fn fitter(node: &Node, map: &Map, id: PartitionId) -> Option<Replica> {
    Voters::of(node, map, map.partition(id)?, &node.replicas.status(id)?).fitter()
}
