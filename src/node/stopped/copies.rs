//! Puts together replicas that were copied from the memory of running nodes.

use super::{Stopped, directory::Found, tiling};
use crate::reshape::children::parent_of;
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
        for (id, (node, store)) in copies {
            let Some(partition) = map.partition(id).or_else(|| map.partition(parent_of(&map, id)?)) else { continue };
            let is_member = partition.members.iter().any(|member| member.node == node);
            let is_copying = !is_member && partition.phase != Phase::Creating;
            if is_copying {
                faults.push(format!("{id} comes from {node}, which is no member of it, and may lack many rows"));
            }
            let last = LogPosition { index: store.applied(), term: 0 };
            replicas.push(Found { id, keyspace: partition.keyspace, last, is_copying, known_from: 0, store });
        }
        let index = replicas.iter().map(|found| found.last.index).max().unwrap_or(0) + INDEX_GAP;
        let (pieces, gaps) = tiling::choose(&map, replicas, index);
        Self {
            map,
            pieces,
            losses: gaps.clone(),
            gaps,
            faults,
            beyond: LogPosition { index, term: 0 },
            read: Vec::new(),
        }
    }
}
