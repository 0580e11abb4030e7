//! The routing table: the map of the cluster, and the known leader of each partition.
//!
//! The map says which nodes have replicas of a partition. Leaders change more often than the map, and news of them come
//! from many sides: with the map, with errors of nodes, and in a server from other nodes. So they are kept apart from
//! the map.
//!
//! Invariants:
//! * the version of the map never goes back, and a map of another cluster is refused;
//! * of two leaders of a partition, the table keeps the later one: the one with the higher term. One term can have
//!   several leaders, one after the other. Then the later one has the higher replica id.

use arc_swap::ArcSwap;
use meridian_base::{
    error::Hint,
    feature::Level,
    key::{Epoch, KeyKind, KeyspaceId, Layout, NodeId, PartitionId, Replica, ReplicaId, Span},
};
use meridian_map::{ChunkedMap, DeltaResult, Keyspace, Map, MapDelta, Node, Partition, Phase, Standing};
use meridian_proto::v1;
use parking_lot::{Mutex, RwLock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::Notify;

/// The leader of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leader {
    /// The node that has the leading replica.
    pub node: NodeId,
    /// The term in which it leads.
    pub term: u64,
}

/// The known leaders of partitions.
pub type Leaders = ChunkedMap<PartitionId, Leader>;

/// The routing table. Every request reads it, without waiting for changes.
#[derive(Debug, Default)]
pub struct Routing {
    map: ArcSwap<Map>,
    leaders: RwLock<Leaders>,
    /// Held while the map is changed, so that changes follow each other.
    changing: Mutex<()>,
    /// The number of changes of the map and of leaders so far.
    changes: AtomicU64,
    /// Wakes waiters in the order in which they came. A watch channel does not, and then two simulations with the same
    /// seed would differ.
    changed: Notify,
}

impl Routing {
    /// Makes an empty table.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes a table with this map.
    #[must_use]
    pub fn of(map: Map) -> Self {
        Self { map: ArcSwap::from_pointee(map), ..Self::default() }
    }

    /// The known leaders.
    #[must_use]
    pub fn leaders(&self) -> BTreeMap<PartitionId, Leader> {
        self.leaders.read().iter().map(|(id, leader)| (*id, *leader)).collect()
    }

    /// The same as [`Self::leaders`], without copying them.
    #[must_use]
    pub fn leader_table(&self) -> Leaders {
        self.leaders.read().clone()
    }

    /// The number of changes so far, for [`Self::changed_since`].
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Waits until the map or a leader changes. Returns at once if that has happened since [`Self::changes`] returned
    /// `seen`.
    pub async fn changed_since(&self, seen: u64) {
        self.wait(|| self.changes() != seen).await;
    }

    /// The map.
    #[must_use]
    pub fn map(&self) -> Arc<Map> {
        self.map.load_full()
    }

    /// The map, for a short look: cheaper than [`Self::map`], but must not be kept across an `.await`.
    pub fn look(&self) -> arc_swap::Guard<Arc<Map>> {
        self.map.load()
    }

    /// Replaces the map, if the new one has a higher version and belongs to the same cluster. Returns whether it did.
    pub fn set_map(&self, map: Arc<Map>) -> bool {
        let _changing = self.changing.lock();
        let held = self.map.load();
        let foreign = held.version() > 0 && held.cluster_id() != map.cluster_id();
        if foreign || map.version() <= held.version() {
            return false;
        }
        self.put(map);
        true
    }

    /// Applies a change of the map.
    pub fn apply(&self, delta: MapDelta) -> DeltaResult {
        let _changing = self.changing.lock();
        let mut map = Map::clone(&self.map.load());
        let result = map.apply(delta);
        if result == DeltaResult::Applied {
            self.put(Arc::new(map));
        }
        result
    }

    fn put(&self, map: Arc<Map>) {
        // Forgets the leaders of partitions that the new map has removed. The leader of a partition that neither map
        // has is kept: after a split, the new partition's leader can be known before a map names the partition.
        let held = self.look();
        for id in map.partition_table().changed_since(held.partition_table()) {
            if map.partition(id).is_none() {
                self.leaders.write().remove(&id);
            }
        }
        drop(held);
        self.map.store(map);
        self.notify_changed();
    }

    /// Applies one message of `Topology.Watch`. `from_version` is the map version of the previous message in the same
    /// stream.
    pub fn apply_update(&self, update: v1::TopologyUpdate, from_version: u64) -> DeltaResult {
        let hints: Vec<Hint> = update.leaders.iter().map(|hint| Hint::from(*hint)).collect();
        let carried: Vec<Hint> = update.partitions.iter().map(|p| hint_of(p, update.map_version)).collect();
        let only_leaders = !update.full && update.map_version <= from_version;
        let result = if only_leaders { DeltaResult::Old } else { self.apply(delta_of(update, from_version)) };
        if result != DeltaResult::OtherCluster {
            carried.iter().chain(&hints).for_each(|hint| {
                self.learn(hint);
            });
        }
        result
    }

    /// Takes a hint about a leader. Returns whether it changed the table.
    pub fn learn(&self, hint: &Hint) -> bool {
        let Some(node) = hint.leader else { return false };
        let news = Leader { node, term: hint.term };
        let is_news =
            |held: Leader| held != news && self.order(hint.partition, held) <= self.order(hint.partition, news);
        if !self.leader(hint.partition).is_none_or(is_news) {
            return false;
        }
        let mut leaders = self.leaders.write();
        if !leaders.get(&hint.partition).copied().is_none_or(is_news) {
            return false;
        }
        leaders.insert(hint.partition, news);
        drop(leaders);
        self.notify_changed();
        true
    }

    /// Orders the leaders of a partition in time: by term, then by replica id, as Raft orders votes.
    fn order(&self, partition: PartitionId, leader: Leader) -> (u64, Option<ReplicaId>) {
        let replica = self.look().partition(partition).and_then(|partition| partition.replica_on(leader.node));
        (leader.term, replica.map(|replica| replica.id))
    }

    /// The known leader of a partition.
    #[must_use]
    pub fn leader(&self, partition: PartitionId) -> Option<Leader> {
        self.leaders.read().get(&partition).copied()
    }

    /// Waits until the map is newer than `version`.
    pub async fn newer_than(&self, version: u64) {
        self.wait(|| self.look().version() > version).await;
    }

    fn notify_changed(&self) {
        self.changes.fetch_add(1, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    async fn wait(&self, reached: impl Fn() -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if reached() {
                return;
            }
            changed.await;
        }
    }
}

fn hint_of(partition: &v1::Partition, map_version: u64) -> Hint {
    Hint {
        partition: PartitionId(partition.id),
        leader: (partition.leader != 0).then_some(NodeId(partition.leader)),
        term: partition.term,
        map_version,
    }
}

/// Converts an update into a change of the map. Clients do not get all fields, such as planned members. These are
/// filled in as if no change was going on.
fn delta_of(update: v1::TopologyUpdate, from_version: u64) -> MapDelta {
    MapDelta {
        history_ms: BTreeMap::new(),
        policies: meridian_map::policies::Policies::of_client(update.last_recovery_version),
        cluster_id: update.cluster_id,
        from_version: (!update.full).then_some(from_version),
        to_version: update.map_version,
        nodes: update.nodes.into_iter().map(node_of).collect(),
        keyspaces: update.keyspaces.into_iter().map(keyspace_of).collect(),
        partitions: update.partitions.into_iter().map(partition_of).collect(),
        keyspaces_removed: update.keyspaces_removed.into_iter().map(KeyspaceId).collect(),
        partitions_removed: update.partitions_removed.into_iter().map(PartitionId).collect(),
        feature_level: Level::from_number(update.feature_level),
        users: None,
        requires_tls: false,
        nodes_removed: Vec::new(),
    }
}

fn node_of(node: v1::Node) -> Node {
    let weight_milli = (node.weight * 1_000.0).round() as u32;
    Node {
        id: NodeId(node.id),
        uuid: node.uuid,
        address: node.address,
        zone: node.zone,
        weight_milli,
        ephemeral: false,
        standing: Standing::Active,
    }
}

fn keyspace_of(keyspace: v1::Keyspace) -> Keyspace {
    let kind = match keyspace.keys() {
        v1::KeyKind::Integer => KeyKind::Integer { max: keyspace.max },
        v1::KeyKind::Unspecified | v1::KeyKind::Bytes => KeyKind::Bytes,
    };
    let layout = match keyspace.layout() {
        v1::Layout::Hashed => Layout::Hashed,
        v1::Layout::Unspecified | v1::Layout::Ordered => Layout::Ordered,
    };
    Keyspace { id: KeyspaceId(keyspace.id), name: keyspace.name, kind, layout, replicas: keyspace.replicas }
}

fn partition_of(partition: v1::Partition) -> Partition {
    let members: Vec<Replica> = partition
        .replicas
        .iter()
        .map(|replica| Replica { id: ReplicaId(replica.replica), node: NodeId(replica.node) })
        .collect();
    let epoch = partition.epoch.unwrap_or_default();
    let span = Span::new(partition.start, (!partition.end.is_empty()).then_some(partition.end));
    Partition {
        id: PartitionId(partition.id),
        keyspace: KeyspaceId(partition.keyspace),
        initial_span: span.clone(),
        span,
        split: None,
        merge: None,
        epoch: Epoch { bounds: epoch.bounds, members: epoch.members },
        initializer: members.first().map_or(ReplicaId(0), |replica| replica.id),
        target: members.clone(),
        members,
        phase: Phase::Active,
        cancelled: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(version: u64, partitions: &[(u64, &str, &str)]) -> v1::TopologyUpdate {
        v1::TopologyUpdate {
            map_version: version,
            full: true,
            cluster_id: "c".into(),
            keyspaces: vec![v1::Keyspace { id: 1, name: "default".into(), ..Default::default() }],
            partitions: partitions
                .iter()
                .map(|(id, start, end)| v1::Partition {
                    id: *id,
                    keyspace: 1,
                    start: start.to_string().into(),
                    end: end.to_string().into(),
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        }
    }

    fn hint(leader: u64, term: u64) -> Hint {
        Hint { partition: PartitionId(1), leader: Some(NodeId(leader)), term, map_version: 0 }
    }

    #[test]
    fn a_split_in_an_update_moves_keys() {
        let routing = Routing::new();
        assert_eq!(routing.apply_update(update(1, &[(1, "", "")]), 0), DeltaResult::Applied);
        let split = v1::TopologyUpdate { full: false, ..update(2, &[(1, "", "m"), (2, "m", "")]) };
        assert_eq!(routing.apply_update(split, 1), DeltaResult::Applied);
        let map = routing.map();
        assert_eq!(map.locate(KeyspaceId(1), b"a").unwrap().id, PartitionId(1));
        assert_eq!(map.locate(KeyspaceId(1), b"z").unwrap().id, PartitionId(2));
        assert_eq!(routing.apply_update(update(1, &[(1, "", "")]), 0), DeltaResult::Old, "the map does not go back");
        let foreign = v1::TopologyUpdate { cluster_id: "d".into(), ..update(9, &[(1, "", "")]) };
        assert_eq!(routing.apply_update(foreign, 0), DeltaResult::OtherCluster);
    }

    #[test]
    fn the_leader_with_the_higher_term_is_kept() {
        let routing = Routing::new();
        assert!(routing.learn(&hint(1, 5)));
        assert!(!routing.learn(&hint(2, 4)));
        assert!(routing.learn(&hint(3, 6)));
        assert_eq!(routing.leader(PartitionId(1)), Some(Leader { node: NodeId(3), term: 6 }));
        assert!(!routing.learn(&Hint { leader: None, ..hint(0, 9) }));
    }

    #[test]
    fn of_two_leaders_in_one_term_the_one_with_the_higher_replica_id_is_kept() {
        let replica = |replica, node| v1::Replica { replica, node };
        let partition =
            v1::Partition { id: 1, keyspace: 1, replicas: vec![replica(7, 1), replica(8, 2)], ..Default::default() };
        let routing = Routing::new();
        let _ = routing.apply_update(v1::TopologyUpdate { partitions: vec![partition], ..update(1, &[]) }, 0);
        assert!(routing.learn(&hint(1, 5)));
        assert!(routing.learn(&hint(2, 5)));
        assert!(!routing.learn(&hint(1, 5)), "this news is late");
        assert!(!routing.learn(&hint(9, 5)), "it is no longer a member");
        assert_eq!(routing.leader(PartitionId(1)), Some(Leader { node: NodeId(2), term: 5 }));
        assert!(routing.learn(&hint(1, 6)));
    }

    #[test]
    fn a_leader_is_kept_before_the_map_names_its_partition_and_forgotten_after_it_is_removed() {
        let routing = Routing::new();
        let _ = routing.apply_update(update(1, &[(2, "", "")]), 0);
        assert!(routing.learn(&hint(7, 1)), "no map has named its partition yet");
        let _ = routing.apply_update(update(2, &[(2, "", "")]), 0);
        assert_eq!(routing.leader(PartitionId(1)).unwrap().node, NodeId(7));
        let _ = routing.apply_update(update(3, &[(2, "", "m"), (1, "m", "")]), 0);
        assert_eq!(routing.leader(PartitionId(1)).unwrap().node, NodeId(7));
        let _ = routing.apply_update(update(4, &[(2, "", "")]), 0);
        assert_eq!(routing.leader(PartitionId(1)), None);
    }

    #[test]
    fn an_update_can_have_leaders_without_a_new_map() {
        let routing = Routing::new();
        let _ = routing.apply_update(update(3, &[(1, "", "")]), 0);
        let leaders = vec![v1::RouteHint { partition: 1, leader: 4, term: 2, map_version: 3 }];
        let only = v1::TopologyUpdate { map_version: 3, cluster_id: "c".into(), leaders, ..Default::default() };
        assert_eq!(routing.apply_update(only, 3), DeltaResult::Old);
        assert_eq!(routing.leader(PartitionId(1)).unwrap().node, NodeId(4));
    }

    #[tokio::test]
    async fn waiting_for_a_newer_map_ends_when_it_comes() {
        let routing = Arc::new(Routing::new());
        let waiting = meridian_env::spawn({
            let routing = Arc::clone(&routing);
            async move { routing.newer_than(1).await }
        });
        let _ = routing.apply_update(update(1, &[(1, "", "")]), 0);
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        let _ = routing.apply_update(update(2, &[(1, "", "")]), 1);
        waiting.await.unwrap();
    }
}
