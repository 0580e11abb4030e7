//! The state with which a cluster continues from a single node, after all others are lost for good.
//!
//! No log decides this: the placement driver has lost its quorum. The survivor makes the state from its newest map, and
//! begins a new group with it. Keyspaces, users and quotas stay. All other nodes are removed, so they are refused if they
//! come back, and new nodes may have their addresses. Each partition gets one new replica, and the planner adds more as
//! nodes join.
//!
//! Invariant: the version of the map and the ids of replicas are far above those that the lost nodes can have reached. So
//! clients and nodes take the new map for the newer one, and no message of an old group reaches a new replica.

use super::{Counters, State};
use crate::{
    command::RecoverPartition,
    limits,
    map::{DRIVER_KEYSPACE, Map, MapDelta, Node, Standing},
    partition::{Partition, Phase},
    recovery::{RECOVERIES_MAX, Recovery},
};
use meridian_base::{
    feature::Level,
    key::{DRIVER, Epoch, KeyspaceId, NodeId, PartitionId, ReplicaId, Span},
};

/// The version of the map and the ids of replicas go up by this much.
const GAP: u64 = 1_000_000;
/// The same for the ids of keyspaces and partitions, which people read and type.
const SMALL_GAP: u64 = 1_000;

/// What the survivor has.
#[derive(Clone, Debug)]
pub struct Survival {
    /// The survivor.
    pub node: NodeId,
    /// The new partitions. They cover every keyspace of the map.
    pub partitions: Vec<KeptPartition>,
    /// The highest ids of which the survivor has stored anything.
    pub highest: (PartitionId, ReplicaId),
    /// The index after which all new logs begin.
    pub index: u64,
    /// The time, in milliseconds since 1970.
    pub wall_ms: u64,
}

/// A partition after the recovery.
#[derive(Clone, Debug)]
pub struct KeptPartition {
    /// Its id. `None`: it gets a new one.
    pub id: Option<PartitionId>,
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Its positions.
    pub span: Span,
    /// Its [`Epoch::bounds`].
    pub bounds: u64,
    /// The term and the index of the last log entry that the survivor had.
    pub last: (u64, u64),
}

/// Whether a cluster has continued from one node since its map had this version.
#[must_use]
pub const fn is_recovered_since(map: &Map, version: u64) -> bool {
    map.version().saturating_sub(version) >= GAP
}

impl State {
    /// The state of a cluster that continues from one node. `old` is the newest map of that node.
    ///
    /// # Errors
    /// What is wrong with the new map: the partitions do not cover the keyspaces, or `old` does not have the node.
    pub fn of_survivor(old: &Map, survival: &Survival) -> Result<Self, String> {
        let all = || {
            old.partition_table()
                .values()
                .flat_map(|partition| partition.child().into_iter().chain([partition.clone()]))
        };
        let replicas = all().flat_map(|partition| partition.replicas().map(|replica| replica.id).max());
        let next = Counters {
            node: old.nodes().keys().next_back().map_or(0, |id| id.0).max(old.policies().highest_forgotten_node) + 1,
            keyspace: old.keyspaces().keys().next_back().map_or(0, |id| id.0) + SMALL_GAP,
            partition: all().map(|partition| partition.id).fold(survival.highest.0, Ord::max).0 + SMALL_GAP,
            replica: replicas.fold(survival.highest.1, Ord::max).0 + GAP,
        };
        let default = old.keyspace_by_name(limits::DEFAULT_KEYSPACE);
        let replicas_default = default.map_or(limits::REPLICAS_DEFAULT, |keyspace| keyspace.replicas);
        let mut state = Self { next, replicas_default, ..Self::default() };
        let driver =
            KeptPartition { id: Some(DRIVER), keyspace: DRIVER_KEYSPACE, span: Span::all(), bounds: 1, last: (0, 0) };
        let kept = [&driver].into_iter().chain(&survival.partitions);
        let partitions = kept.map(|kept| state.keep(old, survival, kept)).collect();
        let standing = |node: &Node| if node.id == survival.node { Standing::Active } else { Standing::Removed };
        let nodes = old.nodes().values().map(|node| Node { standing: standing(node), ..node.clone() }).collect();

        // The new group replays no old entry, and has no other node. So nothing needs a lower level.
        let feature_level = old.feature_level().max(Level::OLDEST);
        let to_version = old.version() + GAP;
        let _applied = state.map.apply(MapDelta { to_version, nodes, partitions, feature_level, ..old.full() });
        state.map.check()?;
        Ok(state)
    }

    /// Gives a partition its new replica, and records that for `partition why`.
    fn keep(&mut self, old: &Map, survival: &Survival, kept: &KeptPartition) -> Partition {
        let (id, fresh) = (kept.id.unwrap_or_else(|| self.fresh_partition()), self.fresh_replica(survival.node));
        if let Some(before) = old.partition(id).filter(|_| id != DRIVER && self.recoveries.len() < RECOVERIES_MAX)
            && let Some(survivor) = before.replica_on(survival.node)
        {
            let ((last_term, last_index), wall_ms) = (kept.last, survival.wall_ms);
            let (partition, epoch, term) = (id, before.epoch, last_term);
            let asked =
                RecoverPartition { partition, epoch, survivor: survivor.id, last_term, last_index, term, wall_ms };
            let lost = before.replicas().filter(|replica| *replica != survivor).collect();
            self.recoveries.push(Recovery { asked, node: survival.node, fresh: fresh.id, lost });
        }
        Partition {
            id,
            keyspace: kept.keyspace,
            span: kept.span.clone(),
            epoch: Epoch { bounds: kept.bounds, members: survival.index },
            members: vec![fresh],
            target: vec![fresh],
            phase: Phase::Active,
            initializer: fresh.id,
            cancelled: Vec::new(),
            initial_span: kept.span.clone(),
            split: None,
            merge: None,
        }
    }
}
