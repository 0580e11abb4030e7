//! The replicated state of the placement driver: the state machine of group 0.
//!
//! [`State::apply`] executes the commands of the log. This file has the state, its encoding, and the first command,
//! which forms the cluster. The other commands are in the files below, by subject: nodes, keyspaces, members of
//! partitions, splits, merges, recoveries, users, policies and sweeps. `last_node` makes a new state for a cluster of which one
//! node is left. `rules` has all that depends on the feature level.
//!
//! Invariants:
//! * a refused command changes nothing. An accepted command raises the version of the map by one if it changes the map;
//! * the counters for ids only go up, so no id is assigned twice;
//! * the members of a partition change only by a report of its group or a recovery. The target changes only by a step,
//!   a late report after a cancelled change, or a recovery;
//! * a replica that was in a target stays in the map until a later report does not have it. Then it never becomes a
//!   member again;
//! * the snapshot has everything that later answers depend on. It does not have the history of changes. Without
//!   history, [`State::delta_since`] returns `None`, and the caller sends the whole map.

mod audit;
mod backups;
mod keyspaces;
mod last_node;
mod members;
mod merges;
mod nodes;
mod policies;
mod recoveries;
mod rules;
mod splits;
mod sweeps;
mod users;

pub use last_node::{KeptPartition, Survival, is_recovered_since};

use super::{
    access::Users,
    codec::{self, DecodeError},
    command::{Answer, Command, Refusal, RegisterNode, Reply, Step},
    ended::Ended,
    limits,
    map::{DRIVER_KEYSPACE, DRIVER_KEYSPACE_NAME, DeltaResult, Keyspace, Map, MapDelta, Node},
    messages::StateMessage,
    partition::{Partition, Phase},
    policies::Owner,
    recovery::Recovery,
};
use bytes::Bytes;
use meridian_base::{
    feature::Level,
    key::{DRIVER, Epoch, KeyKind, KeyspaceId, Layout, NodeId, PartitionId, Replica, ReplicaId, Span},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

/// The first member of group 0. The node that forms the cluster initializes the group with exactly this member, and
/// then proposes [`Command::Bootstrap`].
pub const DRIVER_FIRST: Replica = Replica { id: ReplicaId(1), node: NodeId(1) };
/// Most voters of group 0.
pub const DRIVER_REPLICAS_MAX: u32 = 5;
/// Most changed ids that the history has in total. The oldest changes are dropped first.
pub const HISTORY_IDS_MAX: usize = 16_384;

/// The next free id of each kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Counters {
    node: u64,
    keyspace: u64,
    partition: u64,
    replica: u64,
}

/// What one command has changed in the map: the ids, whether it has changed a user, and whether it has changed a setting:
/// the feature level, a quota, or whether the cluster requires TLS.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangedIds {
    version: u64,
    nodes: BTreeSet<NodeId>,
    keyspaces: BTreeSet<KeyspaceId>,
    partitions: BTreeSet<PartitionId>,
    settings: bool,
    users: bool,
}

impl ChangedIds {
    fn len(&self) -> usize {
        self.nodes.len() + self.keyspaces.len() + self.partitions.len() + usize::from(self.settings || self.users)
    }
}

/// The encoded form of the state.
#[derive(Serialize, Deserialize)]
struct StateBytes {
    map: MapDelta,
    replicas_default: u32,
    next: Counters,
}

/// The replicated state of the placement driver.
#[derive(Clone, Debug)]
pub struct State {
    map: Map,
    replicas_default: u32,
    next: Counters,
    /// Records of all recoveries, the oldest first.
    pub(super) recoveries: Vec<Recovery>,
    ended: Ended,
    history: VecDeque<ChangedIds>,
    history_ids: usize,
}

impl Default for State {
    fn default() -> Self {
        Self {
            map: Map::default(),
            replicas_default: limits::REPLICAS_DEFAULT,
            next: Counters { node: 1, keyspace: 1, partition: 1, replica: 1 },
            recoveries: Vec::new(),
            ended: Ended::default(),
            history: VecDeque::new(),
            history_ids: 0,
        }
    }
}

impl State {
    /// The state before the first command.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A copy for the planners, without the history of changes and the times of sweeps. It is quick to make.
    #[must_use]
    pub fn without_history(&self) -> Self {
        let Self { replicas_default, next, .. } = *self;
        Self { map: self.map.clone(), replicas_default, next, recoveries: self.recoveries.clone(), ..Self::default() }
    }

    /// The cluster map.
    #[must_use]
    pub const fn map(&self) -> &Map {
        &self.map
    }

    /// Replication factor of keyspaces that are created without one.
    #[must_use]
    pub const fn replicas_default(&self) -> u32 {
        self.replicas_default
    }

    /// Whether the cluster has been formed.
    #[must_use]
    pub const fn is_initialized(&self) -> bool {
        self.map.version() > 0
    }

    /// Executes one command of the log.
    ///
    /// # Errors
    /// Why the command was refused. It has changed nothing.
    pub fn apply(&mut self, command: Command) -> Answer {
        let before = self.copy_for_audit();
        let mut change = ChangedIds::default();
        let answer = self.execute(command, &mut change);
        assert!(answer.is_ok() || change.len() == 0, "a refused command changes nothing");
        if change.len() > 0 {
            self.map.raise_version();
            self.remember(change);
        }
        if let Some(before) = before {
            self.audit(&before);
        }
        answer
    }

    fn execute(&mut self, command: Command, change: &mut ChangedIds) -> Answer {
        match command {
            Command::Bootstrap { cluster_id, node, replicas_default, feature_level, is_closed, requires_tls } => {
                let answer = self.bootstrap(cluster_id, &node, replicas_default, change);
                if let Ok(Reply::Bootstrapped { created: true, .. }) = answer {
                    self.map.set_feature_level(feature_level);
                    self.map.set_requires_tls(requires_tls);
                    if is_closed {
                        self.map.set_users(Users::closed(self.map.version() + 1));
                        change.users = true;
                    }
                }
                answer
            }
            _ if !self.is_initialized() => Err(Refusal::NotInitialized),
            Command::RegisterNode(process) => self.register_node(&process, change),
            Command::CreateKeyspace(request) => self.create_keyspace(request, &[], change),
            Command::CreateWithLeaderZones { create, zones } => self.create_keyspace(create, &zones, change),
            Command::DropKeyspace { name } => self.drop_keyspace(&name, change),
            Command::ReportMembers { partition, members_epoch, members } => {
                self.report_members(partition, members_epoch, members, change)
            }
            Command::Step(Step::SetTarget { partition, epoch, nodes }) => {
                self.set_target(partition, epoch, &nodes, change)
            }
            Command::Step(Step::SetInitializer { partition, from, to }) => {
                self.set_initializer(partition, from, to, change)
            }
            Command::SetStanding { node, standing } => self.set_standing(node, standing, change),
            Command::StartSplit { partition, bounds, at } => self.start_split(partition, bounds, at, change),
            Command::ReportSplit { partition, child } => self.finish_split(partition, child, change),
            Command::StartMerge { pair, bounds } => self.start_merge(pair, bounds, change),
            Command::CancelMerge { pair } => self.cancel_merge(pair, change),
            Command::ReportMerge { pair, bounds } => self.finish_merge(pair, bounds, true, change),
            Command::ReportMergeCancelled { pair, bounds } => self.finish_merge(pair, bounds, false, change),
            Command::BeginEmpty(asked) => self.begin_empty(&asked, change),
            Command::RecoverPartition(asked) => self.recover(asked, change),
            Command::RaiseFeatureLevel(to) => {
                change.settings = to > self.map.feature_level();
                if change.settings {
                    self.map.set_feature_level(to);
                    // Lower levels have not noted their recoveries.
                    self.note_recovery();
                }
                Ok(Reply::Reported { changed: change.settings })
            }
            Command::RequireTls => {
                change.settings = !self.map.requires_tls() && self.rules().may_require_tls;
                if change.settings {
                    self.map.set_requires_tls(true);
                }
                Ok(Reply::Reported { changed: change.settings })
            }
            Command::SetHistory { keyspace, history_ms } => Ok(self.set_history(keyspace, history_ms, change)),
            Command::SetUser(asked) => self.set_user(asked, change),
            Command::SetRole(asked) => self.set_role(asked, change),
            Command::ReportBackup(report) => Ok(self.report_backup(report, change)),
            Command::MarkKeyspace(asked) => self.mark_keyspace(asked, change),
            Command::RetireStore(asked) => Ok(self.retire_store(asked, change)),
            Command::SetQuota(asked) => self.set_quota(&asked, change),
            Command::DropAndKeep(dropped) => self.drop_and_keep(dropped, change),
            Command::RestoreKeyspace { keyspace, name } => self.restore_keyspace(keyspace, name, change),
            Command::PurgeKeyspace(keyspace) => Ok(self.purge_keyspace(keyspace, change)),
            Command::SetReplicas { keyspace, replicas } => self.set_replicas(keyspace, replicas, change),
            Command::SetLeaderZones { keyspace, zones } => self.set_leader_zones(keyspace, &zones, change),
            Command::Sweep(sweep) => Ok(self.sweep(sweep, change)),
        }
    }

    /// The changes of the map since `version`. `None` if the history does not go back that far, or if the map never had
    /// that version. The caller then uses [`Map::full`].
    #[must_use]
    pub fn delta_since(&self, version: u64) -> Option<MapDelta> {
        let missing = self.map.version().checked_sub(version)?;
        let missing = usize::try_from(missing).ok().filter(|missing| *missing <= self.history.len())?;
        let mut all = ChangedIds::default();
        for change in self.history.range(self.history.len() - missing..) {
            all.nodes.extend(&change.nodes);
            all.keyspaces.extend(&change.keyspaces);
            all.partitions.extend(&change.partitions);
            all.users |= change.users;
        }
        let (keyspaces, partitions) = (self.map.keyspaces(), self.map.partition_table());
        Some(MapDelta {
            cluster_id: self.map.cluster_id().to_owned(),
            from_version: Some(version),
            to_version: self.map.version(),
            nodes: all.nodes.iter().filter_map(|id| self.map.node(*id).cloned()).collect(),
            keyspaces: all.keyspaces.iter().filter_map(|id| keyspaces.get(id).cloned()).collect(),
            partitions: all.partitions.iter().filter_map(|id| partitions.get(id).cloned()).collect(),
            keyspaces_removed: all.keyspaces.into_iter().filter(|id| !keyspaces.contains_key(id)).collect(),
            partitions_removed: all.partitions.into_iter().filter(|id| partitions.get(id).is_none()).collect(),
            feature_level: self.map.feature_level(),
            users: all.users.then(|| Arc::clone(self.map.users())),
            requires_tls: self.map.requires_tls(),
            history_ms: self.map.histories().clone(),
            policies: self.map.policies().clone(),
            nodes_removed: all.nodes.into_iter().filter(|id| self.map.node(*id).is_none()).collect(),
        })
    }

    /// The whole state as bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let state = StateBytes { map: self.map.full(), replicas_default: self.replicas_default, next: self.next };
        // The list of recoveries comes after the state, and only if it is not empty.
        let format3 =
            if self.recoveries.is_empty() { codec::encode(&state) } else { codec::encode(&(state, &self.recoveries)) };
        let (feature_level, users) = (self.map.feature_level(), self.map.users().to_message());
        if codec::is_of_format_3(feature_level) && users.is_none() {
            return format3;
        }
        let (feature_level, requires_tls) = (feature_level.number(), self.map.requires_tls());
        codec::encode_message(&StateMessage {
            format3,
            feature_level,
            requires_tls,
            users,
            history_ms: self.map.histories().clone(),
            policies: self.map.policies().unless_empty(),
            ended: (self.ended != Ended::default()).then(|| self.ended.clone()),
        })
    }

    /// Reads what [`State::encode`] wrote, and checks it. The history is empty.
    ///
    /// # Errors
    /// When the bytes are damaged, have another format, or contradict themselves.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "driver state";
        let message = codec::decode_message::<StateMessage>(WHAT, bytes)?;
        let format3 = message.as_ref().map_or(bytes, |message| message.format3.as_ref());
        let (StateBytes { map: mut full, replicas_default, next }, recoveries) =
            codec::decode(WHAT, format3).or_else(|_| codec::decode(WHAT, format3).map(|state| (state, Vec::new())))?;
        let mut ended = Ended::default();
        if let Some(message) = message {
            ended = message.ended.unwrap_or_default();
            full.feature_level = Level::from_number(message.feature_level);
            full.requires_tls = message.requires_tls;
            full.history_ms = message.history_ms;
            full.policies = message.policies.unwrap_or_default();
            full.users = message.users.map(|users| Arc::new(Users::of_message(users)));
        }
        let wrong = |why: String| DecodeError { what: WHAT, why };
        let mut map = Map::default();
        if full.from_version.is_some() || (full.to_version > 0 && map.apply(full) != DeltaResult::Applied) {
            return Err(wrong("its map is not a whole one".to_owned()));
        }
        map.check().map_err(wrong)?;
        let pending_splits = || map.partition_table().values().filter_map(|partition| partition.split.as_ref());
        let replicas = map.partition_table().values().flat_map(Partition::replicas);
        let replicas = replicas
            .chain(pending_splits().flat_map(|split| split.members.iter().copied()))
            .map(|replica| replica.id.0);
        let used = [
            (next.node, map.nodes().keys().next_back().map(|id| id.0)),
            (next.keyspace, map.keyspaces().keys().next_back().map(|id| id.0)),
            (
                next.partition,
                map.partition_table()
                    .keys()
                    .copied()
                    .chain(pending_splits().map(|split| split.child))
                    .map(|id| id.0)
                    .max(),
            ),
            (next.replica, replicas.max()),
        ];
        if used.iter().any(|(next, used)| used.is_some_and(|used| used >= *next)) {
            return Err(wrong(format!("ids are in use that were not assigned yet: {next:?}")));
        }
        Ok(Self { map, replicas_default, next, recoveries, ended, ..Self::default() })
    }

    fn remember(&mut self, change: ChangedIds) {
        self.history_ids += change.len();
        self.history.push_back(ChangedIds { version: self.map.version(), ..change });
        while self.history_ids > HISTORY_IDS_MAX {
            let oldest = self.history.pop_front().expect("ids are remembered, so some change remembers them");
            self.history_ids -= oldest.len();
        }
        let newest = self.history.back().map_or(0, |change| change.version);
        assert!(newest == 0 || newest == self.map.version(), "the history ends at the map's version");
    }

    pub(super) fn fresh_partition(&mut self) -> PartitionId {
        let id = PartitionId(self.next.partition);
        self.next.partition += 1;
        id
    }

    pub(super) fn fresh_replica(&mut self, node: NodeId) -> Replica {
        let id = ReplicaId(self.next.replica);
        self.next.replica += 1;
        Replica { id, node }
    }

    pub(super) fn put_partition(&mut self, partition: Partition, change: &mut ChangedIds) {
        self.put_partitions(vec![partition], change);
    }

    /// Stores partitions that change together.
    pub(super) fn put_partitions(&mut self, partitions: Vec<Partition>, change: &mut ChangedIds) {
        change.partitions.extend(partitions.iter().map(|partition| partition.id));
        self.map.put_partitions(partitions);
    }

    pub(super) fn remove_partition(&mut self, id: PartitionId, change: &mut ChangedIds) {
        change.partitions.insert(id);
        self.map.remove_partition(id);
    }

    fn put_keyspace(&mut self, keyspace: Keyspace, change: &mut ChangedIds) {
        change.keyspaces.insert(keyspace.id);
        self.renew_quota(Owner::Keyspace(&keyspace.name));
        self.map.put_keyspace(keyspace);
    }

    pub(super) fn put_node(&mut self, node: Node, change: &mut ChangedIds) {
        change.nodes.insert(node.id);
        self.map.put_node(node);
    }

    fn bootstrap(
        &mut self,
        cluster_id: String,
        node: &RegisterNode,
        replicas_default: u32,
        change: &mut ChangedIds,
    ) -> Answer {
        if self.is_initialized() {
            let cluster_id = self.map.cluster_id().to_owned();
            return Ok(Reply::Bootstrapped { cluster_id, created: false });
        }
        limits::check_cluster_id(&cluster_id)?;
        let replicas_default = limits::replicas(replicas_default, limits::REPLICAS_DEFAULT)?;
        let node = limits::node(DRIVER_FIRST.node, node)?;
        self.replicas_default = replicas_default;
        self.next.node = DRIVER_FIRST.node.0 + 1;
        self.next.replica = DRIVER_FIRST.id.0 + 1;
        self.map.set_cluster_id(cluster_id.clone());
        self.put_node(node, change);
        let driver = Keyspace {
            id: DRIVER_KEYSPACE,
            name: DRIVER_KEYSPACE_NAME.to_owned(),
            kind: KeyKind::Bytes,
            layout: Layout::Ordered,
            replicas: DRIVER_REPLICAS_MAX,
        };
        self.put_keyspace(driver, change);
        let partition = Partition {
            id: DRIVER,
            keyspace: DRIVER_KEYSPACE,
            span: Span::all(),
            epoch: Epoch { bounds: 1, members: 0 },
            members: vec![DRIVER_FIRST],
            target: vec![DRIVER_FIRST],
            phase: Phase::Active,
            initializer: DRIVER_FIRST.id,
            cancelled: Vec::new(),
            initial_span: Span::all(),
            split: None,
            merge: None,
        };
        self.put_partition(partition, change);
        let name = limits::DEFAULT_KEYSPACE.to_owned();
        self.add_keyspace(
            name,
            KeyKind::Bytes,
            Layout::Ordered,
            replicas_default,
            &[Span::all()],
            &BTreeSet::new(),
            &[],
            change,
        );
        Ok(Reply::Bootstrapped { cluster_id, created: true })
    }
}

fn check_room(what: &str, room: bool, limit: usize) -> Result<(), Refusal> {
    if room { Ok(()) } else { Err(Refusal::LimitReached { what: what.to_owned(), limit: limit as u64 }) }
}

#[cfg(test)]
pub(crate) mod tests;

#[cfg(test)]
mod cancel_tests;

#[cfg(test)]
mod users_tests;
