//! Puts together replicas that were copied from the memory of running nodes.

use super::{Stopped, directory::Found, tiling};
use meridian_base::key::{NodeId, PartitionId};
use meridian_kv as kv;
use meridian_placement::{Map, Phase, recovery::INDEX_GAP};
use meridian_raft::LogPosition;
use std::collections::BTreeMap;

impl Stopped {
    /// The rows of one replica of each partition, each with the node that it comes from. For reading only.
    #[must_use]
    pub fn of_copies(map: Map, copies: BTreeMap<PartitionId, (NodeId, kv::Store)>, mut faults: Vec<String>) -> Self {
        let mut replicas = Vec::new();
        let mut losses = Vec::new();
        for (id, (node, store)) in copies {
            let Some(partition) = map.partition(id).or_else(|| map.parent_of(id)) else { continue };
            let is_member = partition.members.iter().any(|member| member.node == node);
            let is_copying = !is_member && partition.phase != Phase::Creating;
            if is_copying {
                losses.push((partition.keyspace, store.span().clone()));
                faults.push(format!("{id} comes from {node}, which is not one of its members, and may lack many rows"));
            }
            let last = LogPosition { index: store.applied(), term: 0 };
            replicas.push(Found { id, keyspace: partition.keyspace, last, is_copying, known_from: 0, store });
        }
        let index = replicas.iter().map(|found| found.last.index).max().unwrap_or(0) + INDEX_GAP;
        let (pieces, gaps) = tiling::choose(&map, replicas, Vec::new(), index);
        losses.extend(gaps.iter().cloned());
        Self { map, pieces, losses, gaps, faults, beyond: LogPosition { index, term: 0 }, read: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::founder;
    use meridian_base::{
        feature::Level,
        key::{Layout, Span},
    };
    use meridian_placement::{Command, Partition, State};

    #[test]
    fn a_copy_from_a_node_that_is_no_member_counts_as_a_loss() {
        let node = founder();
        let cluster_id = node.cluster_id.clone();
        let mut state = State::new();
        let bootstrap = Command::Bootstrap {
            cluster_id,
            node,
            replicas_default: 1,
            feature_level: Level::LATEST,
            is_closed: false,
            requires_tls: false,
        };
        state.apply(bootstrap).unwrap();
        let mut whole = state.map().full();
        whole.partitions.iter_mut().for_each(|partition| partition.phase = Phase::Active);
        let mut map = Map::default();
        let _applied = map.apply(whole);
        let &Partition { id, keyspace, .. } = map.partition(PartitionId(1)).unwrap();
        for (from, losses) in [(1, vec![]), (2, vec![(keyspace, Span::all())])] {
            let store = kv::Store::new(kv::StoreConfig {
                layout: Layout::Ordered,
                span: Span::all(),
                limits: Default::default(),
            });
            assert_eq!(
                Stopped::of_copies(map.clone(), [(id, (NodeId(from), store))].into(), Vec::new()).losses,
                losses
            );
        }
    }
}
