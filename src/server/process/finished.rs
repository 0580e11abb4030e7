//! Remembers merges and recoveries, so that a repeated request for one is answered with its result.
//!
//! If a connection is lost, the client library sends its request to another node, although the first node may have
//! executed it. By then the map does not show any more what the request asks for: a partition that was merged does not
//! exist, and a partition that was recovered has a quorum again. Without this memory the second node would refuse the
//! request.
//!
//! Each node finds these changes by comparing each new map with the one before. The memory is not saved: a restarted
//! node knows only what has changed since its last map.

use meridian_base::key::{NodeId, PartitionId};
use meridian_client::routing::Routing;
use meridian_placement::{Map, recovery::INDEX_GAP};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Most changes of each kind that are remembered. Those of the lowest partition ids are forgotten first.
const REMEMBERED_MAX: usize = 1_024;
/// A request to recover a partition counts as a repetition for this long after the recovery. Later it is a new request.
const REPEATED_WITHIN: Duration = Duration::from_secs(600);

/// The merges and recoveries that this node remembers.
#[derive(Default)]
pub(crate) struct PastChanges(Mutex<State>);

#[derive(Default)]
struct State {
    /// The last map.
    map: Map,
    /// Partitions that do not exist any more, each with the neighbour that took its rows.
    merged: BTreeMap<PartitionId, PartitionId>,
    recovered: BTreeMap<PartitionId, Recovered>,
}

/// The recovery of a partition.
#[derive(Clone, Copy)]
pub(crate) struct Recovered {
    /// Node whose replica the partition continued from.
    pub(crate) survivor: NodeId,
    pub(crate) at: Instant,
}

impl PastChanges {
    /// Follows each new map, until the task is aborted.
    pub(crate) async fn follow_maps(self: Arc<Self>, routing: Arc<Routing>) {
        loop {
            let map = routing.map();
            self.follow(&map);
            routing.newer_than(map.version()).await;
        }
    }

    /// Compares a new map with the last one, and notes merges and recoveries. Older maps are ignored.
    pub(crate) fn follow(&self, map: &Map) {
        let mut state = self.0.lock();
        if map.version() <= state.map.version() {
            return;
        }
        let before = std::mem::replace(&mut state.map, map.clone());
        for id in map.partition_table().changed_since(before.partition_table()) {
            let Some(known) = before.partition(id) else { continue };
            match map.partition(id) {
                None => {
                    if let Some(holder) = map.locate(known.keyspace, &known.span.start) {
                        state.merged.insert(id, holder.id);
                    }
                }
                // A recovery raises the epoch by at least this much, and no other change does.
                Some(now) if now.epoch.members >= known.epoch.members.saturating_add(INDEX_GAP) => {
                    // The new replica, on the survivor's node, initializes the new group.
                    if let Some(first) = now.replicas().find(|replica| replica.id == now.initializer) {
                        state.recovered.insert(id, Recovered { survivor: first.node, at: Instant::now() });
                    }
                }
                Some(_) => {}
            }
        }
        while state.merged.len() > REMEMBERED_MAX {
            state.merged.pop_first();
        }
        while state.recovered.len() > REMEMBERED_MAX {
            state.recovered.pop_first();
        }
    }

    /// If one of two partitions was merged into the other: first the one that exists, then the one that does not.
    pub(crate) fn merged(&self, map: &Map, one: PartitionId, other: PartitionId) -> Option<[PartitionId; 2]> {
        self.follow(map);
        let state = self.0.lock();
        let is_merged_into = |gone: PartitionId, left: PartitionId| {
            let holders = std::iter::successors(state.merged.get(&gone), |holder| state.merged.get(holder));
            map.partition(left).is_some() && holders.last() == Some(&left)
        };
        [[one, other], [other, one]].into_iter().find(|[left, gone]| is_merged_into(*gone, *left))
    }

    /// The recovery of a partition, if it happened less than [`REPEATED_WITHIN`] ago.
    pub(crate) fn recovered(&self, map: &Map, id: PartitionId) -> Option<Recovered> {
        self.follow(map);
        self.0.lock().recovered.get(&id).filter(|recovered| recovered.at.elapsed() < REPEATED_WITHIN).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proto::v1;

    /// A map with these partitions of one keyspace: id, start, end, and the epoch of the members.
    fn map(version: u64, partitions: &[(u64, &str, &str, u64)]) -> Map {
        let partition = |(id, start, end, members): &(u64, &str, &str, u64)| v1::Partition {
            id: *id,
            keyspace: 1,
            start: start.to_string().into(),
            end: end.to_string().into(),
            epoch: Some(v1::Epoch { bounds: 0, members: *members }),
            replicas: vec![v1::Replica { replica: 10 * id, node: *id }],
            ..Default::default()
        };
        let routing = Routing::new();
        let update = v1::TopologyUpdate {
            map_version: version,
            full: true,
            cluster_id: "c".into(),
            keyspaces: vec![v1::Keyspace { id: 1, name: "rows".into(), ..Default::default() }],
            partitions: partitions.iter().map(partition).collect(),
            ..Default::default()
        };
        let _applied = routing.apply_update(update, 0);
        Map::clone(&routing.map())
    }

    #[test]
    fn a_merged_partition_is_found_in_its_neighbour_also_after_the_next_merge() {
        let [a, b, c, d] = [1, 2, 3, 4].map(PartitionId);
        let changes = PastChanges::default();
        changes.follow(&map(1, &[(1, "", "b", 0), (2, "b", "c", 0), (3, "c", "d", 0), (4, "d", "", 0)]));
        let now = map(2, &[(1, "", "b", 0), (2, "b", "d", 0), (4, "d", "", 0)]);
        assert_eq!(changes.merged(&now, c, b), Some([b, c]));
        assert_eq!(changes.merged(&now, a, c), None, "it was merged into another partition");
        assert_eq!(changes.merged(&now, b, d), None, "both exist");
        let now = map(3, &[(1, "", "d", 0), (4, "d", "", 0)]);
        assert_eq!(changes.merged(&now, a, c), Some([a, c]));
        assert_eq!(changes.merged(&now, b, c), None, "neither exists");
    }

    #[tokio::test(start_paused = true)]
    async fn a_recovery_is_remembered_for_a_while() {
        let id = PartitionId(1);
        let changes = PastChanges::default();
        changes.follow(&map(1, &[(1, "", "", 7)]));
        assert!(changes.recovered(&map(2, &[(1, "", "", 9)]), id).is_none(), "its members have changed");
        let now = map(3, &[(1, "", "", 9 + INDEX_GAP)]);
        assert_eq!(changes.recovered(&now, id).map(|recovered| recovered.survivor), Some(NodeId(1)));
        tokio::time::advance(REPEATED_WITHIN).await;
        assert!(changes.recovered(&now, id).is_none());
    }
}
