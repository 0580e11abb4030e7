//! Gives the times of this node's watched replicas to its [floors](crate::clock::floors), and tells them when the start has ended.

use crate::{Node, Partition};
use meridian_base::key::{KeyspaceId, PartitionId};
use meridian_placement::Map;
use std::{collections::BTreeSet, sync::Arc};

pub(super) fn keep_up(node: &Node, map: &Map) {
    // Asked before the times are taken, so that a replica cannot be opened or catch up in between.
    let starting = node.floors.is_any_starting().then(|| starting_keyspaces(node, map));

    let partitions = node.partitions();
    node.floors.keep_up(partitions.iter().filter_map(|here| Some((here.id, here.ordered_time()?))));
    if let Some(starting) = starting {
        node.floors.end_start_except(starting);
    }
}

/// The keyspaces with a replica whose stored entries may have versions that it does not know yet.
fn starting_keyspaces(node: &Node, map: &Map) -> BTreeSet<KeyspaceId> {
    let unopened: Vec<PartitionId> = node.loading.opening.lock().unopened().collect();

    // Without a quorum, its entries are not applied. Clocks and stored floors order the writes then.
    let is_replaying = |here: &Arc<Partition>| {
        here.is_applying_stored_entries() && !node.liveness.quorum_lost(&here.group().status().voters)
    };
    let replaying = node.partitions().into_iter().filter(is_replaying).map(|here| here.id);
    replaying.chain(unopened).filter_map(|id| Some(map.partition(id)?.keyspace)).collect()
}
