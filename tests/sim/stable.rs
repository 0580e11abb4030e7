//! Checks that a cluster without faults is in order: all nodes agree, and nothing is left to do.

use crate::{
    trace::fnv,
    world::{World, eventually},
};
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_kv::Store;
use meridian_node::{Node, diagnose};
use meridian_placement::{Map, Partition};
use serde_json::{Value as Json, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

impl World {
    /// Waits until all running nodes have the same map, every partition has its intended members and a known leader,
    /// and the replicas of each partition are equal.
    pub(crate) async fn until_stable(&self) {
        eventually("nothing is left to do in the cluster", || self.check_stable()).await;
    }

    /// The same while clients write. So the replicas of a partition need not be equal.
    pub(crate) async fn until_healthy(&self) {
        eventually("the cluster is sound", || self.check_healthy().map(drop)).await;
    }

    pub(crate) fn check_stable(&self) -> Result<(), String> {
        let map = self.check_healthy()?;
        let nodes: Vec<Arc<Node>> = self.running().into_iter().map(|n| self.node(n)).collect();
        map.partition_table().keys().try_for_each(|id| self.check_same(&nodes, *id))
    }

    pub(crate) fn check_healthy(&self) -> Result<Arc<Map>, String> {
        let nodes: Vec<Arc<Node>> = self.running().into_iter().map(|n| self.node(n)).collect();
        let map = nodes[0].routing().map();
        map.check()?;
        if map.nodes().len() != self.all().len() {
            return Err(format!("{} of {} nodes are registered", map.nodes().len(), self.all().len()));
        }
        let staying: BTreeSet<NodeId> =
            map.nodes().values().filter(|node| node.standing.is_present()).map(|node| node.id).collect();
        let voters = match staying.len() {
            1 | 2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        // Removed nodes do not matter: no partition has a replica on them, as the map has checked.
        let lost: Vec<NodeId> = self.lost().into_iter().map(NodeId).filter(|id| staying.contains(id)).collect();
        let whole = |partition: &&Partition| partition.replicas().all(|replica| !lost.contains(&replica.node));
        // Partitions with a replica on a lost node are excluded, as the replica cannot always be replaced.
        let thin = map.partition_table().values().filter(whole).find(|partition| {
            let wanted = map.keyspaces()[&partition.keyspace].replicas as usize;
            let possible = if partition.id == DRIVER { voters } else { wanted.min(staying.len()) };
            !partition.is_stable() || (lost.is_empty() && partition.members.len() != possible)
        });
        if let Some(partition) = thin {
            return Err(format!("still changing: {partition:?}"));
        }
        for node in nodes.iter().step_by(crate::invariants::sample_stride(self)) {
            let theirs = node.routing().map();
            if theirs.encode() != map.encode() {
                return Err(format!("{} has map {}, not {}", node.id(), theirs.version(), map.version()));
            }
            let found = diagnose(node, &BTreeSet::new());
            if !found.figures.driver.is_led || !found.figures.leaderless.is_empty() {
                return Err(format!("{} finds: {}", node.id(), found.problems().join("; ")));
            }
            let driven = node.driver_group().map(|group| group.read(|m, _| m.state().map().version()));
            if driven.is_some_and(|version| version != map.version()) {
                return Err(format!("the driver's map on {} is {driven:?}, not {}", node.id(), map.version()));
            }
            for partition in node.partitions() {
                let expected = map.partition(partition.id).and_then(|partition| partition.replica_on(node.id()));
                if expected != Some(partition.group().replica()) {
                    return Err(format!("{} holds {} and should not", node.id(), partition.id));
                }
            }
        }
        Ok(map)
    }

    /// The digests of all replicas of a keyspace, in the form of the histories.
    pub(crate) fn digests(&self, keyspace: &str) -> Vec<Json> {
        let nodes: Vec<Arc<Node>> = self.running().into_iter().map(|n| self.node(n)).collect();
        let map = nodes[0].routing().map();
        let Some(keyspace) = map.keyspace_by_name(keyspace) else { return Vec::new() };
        let of = |partition: &Partition| {
            let (mut applied, mut digests) = (BTreeMap::new(), BTreeMap::new());
            for node in &nodes {
                let Some(here) = node.partition(partition.id) else { continue };
                let (at, digest) = here.group().read(|m, at| (at.index, m.store().digest()));
                applied.insert(node.id().to_string(), at);
                digests.insert(node.id().to_string(), format!("{digest:016x}"));
            }
            let (part, epoch) = (partition.id.0, partition.epoch.bounds);
            json!({"part": part, "epoch": epoch, "applied": applied, "digests": digests})
        };
        map.partitions_of(keyspace.id).map(of).collect()
    }

    /// Checks that all running replicas of a partition have applied the same log index, are equal, and own the keys
    /// that the map says.
    fn check_same(&self, nodes: &[Arc<Node>], id: PartitionId) -> Result<(), String> {
        let map = nodes[0].routing().map();
        let shape = |node: &Node| {
            let owned = node.partition(id)?.group().read(|m, _| {
                let store = m.store();
                (store.sealed(), store.epoch(), store.span().clone())
            });
            let named = map.partition(id).map(|named| (None, named.epoch.bounds, named.span.clone()));
            (named.as_ref() != Some(&owned)).then_some((owned, named))
        };
        if let Some((owned, named)) = nodes.iter().find_map(|node| shape(node)) {
            return Err(format!("{id} owns {owned:?}, and the map says {named:?}"));
        }
        let is_open = |store: &Store| store.has_locks() || store.coordinations().next().is_some();
        if nodes.iter().filter_map(|node| node.partition(id)).any(|here| here.group().read(|m, _| is_open(m.store()))) {
            return Err(format!("{id} has a transaction that has not ended"));
        }
        let mut states = Vec::new();
        for node in nodes {
            if id == DRIVER {
                let group = node.driver_group();
                states.extend(group.map(|group| {
                    let state = group.read(|m, at| (at, fnv(1, &m.state().encode())));
                    (state, group.status().last_log)
                }));
            } else {
                let partition = node.partition(id);
                states.extend(partition.map(|partition| {
                    let state = partition.group().read(|m, at| (at, m.store().digest()));
                    (state, partition.group().status().last_log)
                }));
            }
        }
        let wanted = map.partition(id).map_or(0, |partition| {
            // A member change that waits for a lost node may have added other replicas already.
            partition.replicas().filter(|replica| nodes.iter().any(|node| node.id() == replica.node)).count()
        });
        if states.len() != wanted {
            return Err(format!("{id} has {} replicas that run, not {wanted}", states.len()));
        }
        let Some(((at, digest), last)) = states.first() else { return Ok(()) };
        if at.index != *last || states.iter().any(|((other, _), last)| other != at || *last != at.index) {
            return Err(format!("{id} has not applied the same everywhere: {states:?}"));
        }
        assert!(states.iter().all(|((_, other), _)| other == digest), "replicas of {id} differ: {states:?}");
        Ok(())
    }
}
