//! The condition of a node, as it tells the others with every ping.
//!
//! The condition follows the clocks in a message of [`Kind::Clock`](meridian_transport::Kind::Clock). It is a protobuf
//! message, so later releases may add fields. Never change the number or the type of a field. The fields
//! from 10 to 19 belong to `quotas`. The number 9 is taken.

use crate::limits::memory_use::MemoryUse;
use meridian_base::key::{NodeId, PartitionId};
use meridian_placement::diagnosis::{Checks, Kind, NodeFacts, Progress, Stage};
use meridian_placement::pressure::{Pressure, Rebalancing};
use std::collections::{BTreeMap, BTreeSet};

/// Most nodes and most groups in a message.
pub(crate) const LISTED_MAX: usize = 1_000;
/// Most nodes in a message of a large cluster.
pub(crate) const UNHEARD_IN_LARGE_MAX: usize = 16;
/// A shortened history is reported for this long.
const SHORTENED_HISTORY_MS: u64 = 3_600_000;
/// An unknown name is reported for this long.
const UNKNOWN_NAME_MS: u64 = 3_600_000;
/// Its time is renewed only this often, because each change is news in a large cluster.
const UNKNOWN_NAME_RENEWED_MS: u64 = 600_000;
/// Most unknown names in a message.
const UNKNOWN_NAMES_MAX: usize = 8;
/// Longer unknown names are shortened to this many bytes.
const UNKNOWN_NAME_BYTES_MAX: usize = 64;

/// What a node tells of itself.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Condition {
    /// How long its process has run.
    #[prost(uint64, tag = "1")]
    pub(crate) runs_ms: u64,
    /// The nodes from which it hears nothing.
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) unheard: Vec<u64>,
    /// Groups that it leads and that have members behind.
    #[prost(message, repeated, tag = "3")]
    pub(crate) behind: Vec<GroupBehind>,
    /// The mean time of its latest syncs, if it is long.
    #[prost(uint32, optional, tag = "4")]
    pub(crate) slow_sync_ms: Option<u32>,
    /// The free part of its disk or of its limit, if that is little.
    #[prost(uint32, optional, tag = "5")]
    pub(crate) disk_left_percent: Option<u32>,
    /// Partitions that it leads and whose versions lie in the future, the latest first.
    #[prost(message, repeated, tag = "6")]
    pub(crate) ahead: Vec<PartitionAhead>,
    /// Its `runs_ms` when it last shortened a history to make room on its disk.
    #[prost(uint64, optional, tag = "7")]
    pub(crate) history_shortened_ms: Option<u64>,
    /// Whether it has the port of etcd's API.
    #[prost(bool, optional, tag = "8")]
    pub(crate) has_etcd_port: Option<bool>,
    /// The version of its map.
    #[prost(uint64, optional, tag = "20")]
    pub(crate) map_version: Option<u64>,
    /// Whether it may not hear further nodes than `unheard`: it does not watch all, or there are too many to list.
    #[prost(bool, tag = "21")]
    pub(crate) may_miss_more: bool,
    /// If its disk hangs: its `runs_ms` when the sync began.
    #[prost(uint64, optional, tag = "22")]
    pub(crate) hung_since_ms: Option<u64>,
    /// Nodes to which its links are full.
    #[prost(uint64, repeated, tag = "23")]
    pub(crate) full_links: Vec<u64>,
    /// The round trip to a quorum, if it is too long for a leader's lease.
    #[prost(uint32, optional, tag = "24")]
    pub(crate) far_quorum_ms: Option<u32>,
    /// Groups whose leadership it loses again and again.
    #[prost(uint64, repeated, tag = "25")]
    pub(crate) unsteady: Vec<u64>,
    /// Whether it is about to stop. Always set: 0.8 hands over by other rules to a node that leaves it out.
    #[prost(bool, optional, tag = "26")]
    pub(crate) is_stopping: Option<bool>,
    /// Whether its syncs are too slow for a hand-over that can wait. Unlike `slow_sync_ms`, this follows each sync.
    #[prost(bool, tag = "27")]
    pub(crate) has_slow_syncs: bool,
    /// Whether snapshots for its replicas have waited long for memory.
    #[prost(bool, tag = "28")]
    pub(crate) snapshots_wait: bool,
    /// The faults of its surroundings, by the name of their [kind](Kind::name), with their causes.
    #[prost(btree_map = "string, string", tag = "30")]
    pub(crate) host_faults: BTreeMap<String, String>,
    /// Whether it has checked its surroundings since its start.
    #[prost(bool, tag = "31")]
    pub(crate) is_host_checked: bool,
    /// Its values of the [shared settings](meridian_placement::diagnosis::SharedSetting), in their order.
    #[prost(uint64, repeated, tag = "41")]
    pub(crate) settings: Vec<u64>,
    /// Names without a user that have used etcd's default store, each with the approximate `runs_ms` of its latest call.
    #[prost(btree_map = "string, uint64", tag = "40")]
    pub(crate) unknown_names: BTreeMap<String, u64>,
    /// How far it has come, while it starts or receives replicas.
    #[prost(message, optional, tag = "50")]
    pub(crate) progress: Option<ToldProgress>,
    /// Partitions whose members there do not work yet.
    #[prost(uint64, repeated, tag = "51")]
    pub(crate) unready: Vec<u64>,
    /// What its memory is used for.
    #[prost(message, optional, tag = "60")]
    pub(crate) memory: Option<MemoryUse>,
    /// The bytes of writes for its replicas that each leader may admit until the next ping. Left out if there is no limit.
    #[prost(uint64, optional, tag = "61")]
    pub(crate) write_allowance: Option<u64>,
    /// The checks of its data.
    #[prost(message, optional, tag = "70")]
    pub(crate) checks: Option<Checks>,
    /// What it is short of.
    #[prost(message, optional, tag = "71")]
    pub(crate) pressure: Option<Pressure>,
    /// A number that the nodes on one machine have in common. 0: not known.
    #[prost(uint64, tag = "72")]
    pub(crate) machine: u64,
    /// The progress of splits and moves, if it leads the placement driver.
    #[prost(message, optional, tag = "73")]
    pub(crate) rebalancing: Option<Rebalancing>,
    /// Rows for which many transactions wait in the partitions that it leads.
    #[prost(message, repeated, tag = "80")]
    pub(crate) busy_rows: Vec<BusyRow>,
    /// All frames of its log before this one are on its disk. 0 without a disk.
    #[prost(uint64, tag = "81")]
    pub(crate) log_next_frame: u64,
}

/// A row for which many transactions wait.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct BusyRow {
    #[prost(uint64, tag = "1")]
    pub(crate) partition: u64,
    /// The beginning of its key.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) key: bytes::Bytes,
}

/// A [`Progress`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ToldProgress {
    #[prost(uint32, tag = "1")]
    stage: u32,
    #[prost(uint64, tag = "2")]
    done_bytes: u64,
    #[prost(uint64, tag = "3")]
    due_bytes: u64,
    #[prost(uint64, optional, tag = "4")]
    left_ms: Option<u64>,
    #[prost(uint64, tag = "5")]
    still_ms: u64,
}

impl From<Progress> for ToldProgress {
    fn from(Progress { stage, done_bytes, due_bytes, left_ms, still_ms }: Progress) -> Self {
        Self { stage: stage as u32, done_bytes, due_bytes, left_ms, still_ms }
    }
}

impl From<ToldProgress> for Progress {
    fn from(ToldProgress { stage, done_bytes, due_bytes, left_ms, still_ms }: ToldProgress) -> Self {
        let stage = [Stage::Log, Stage::Replicas].into_iter().find(|known| *known as u32 == stage);
        Self { stage: stage.unwrap_or(Stage::CatchUp), done_bytes, due_bytes, left_ms, still_ms }
    }
}

/// A partition whose versions lie in the future.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PartitionAhead {
    #[prost(uint64, tag = "1")]
    pub(crate) partition: u64,
    /// Its time, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub(crate) time_ms: u64,
    /// How far that is ahead of the median of the wall clocks.
    #[prost(uint64, tag = "3")]
    pub(crate) ahead_ms: u64,
}

/// The members of a group that are behind.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct GroupBehind {
    #[prost(uint64, tag = "1")]
    pub(super) group: u64,
    #[prost(uint64, repeated, tag = "2")]
    pub(super) nodes: Vec<u64>,
}

impl Condition {
    /// Sets the nodes from which this one hears nothing, and the members that are behind.
    pub(crate) fn set_others(
        &mut self,
        unheard: impl Iterator<Item = NodeId>,
        behind: &BTreeMap<PartitionId, BTreeSet<NodeId>>,
    ) {
        self.unheard = unheard.take(LISTED_MAX).map(|node| node.0).collect();
        let group = |(group, nodes): (&PartitionId, &BTreeSet<NodeId>)| GroupBehind {
            group: group.0,
            nodes: nodes.iter().map(|node| node.0).collect(),
        };
        self.behind = behind.iter().take(LISTED_MAX).map(group).collect();
    }

    /// Leaves out the unheard nodes that are not to be kept.
    pub(crate) fn keep_unheard(&mut self, keeps: impl Fn(NodeId) -> bool) {
        self.unheard.retain(|node| keeps(NodeId(*node)));
        self.may_miss_more = true;
    }

    /// Notes that a client with this name has used the default store. Does nothing if the list is full.
    pub(crate) fn note_unknown_name(&mut self, name: &str) {
        let name =
            (0..=name.len().min(UNKNOWN_NAME_BYTES_MAX)).rev().find_map(|end| name.get(..end)).unwrap_or_default();
        let is_due = match self.unknown_names.get(name) {
            Some(at) => self.runs_ms.saturating_sub(*at) >= UNKNOWN_NAME_RENEWED_MS,
            None => self.unknown_names.len() < UNKNOWN_NAMES_MAX,
        };
        if is_due {
            self.unknown_names.insert(name.to_owned(), self.runs_ms);
        }
    }

    /// Forgets the unknown names that were not used lately.
    pub(crate) fn expire_unknown_names(&mut self) {
        self.unknown_names.retain(|_, at| self.runs_ms.saturating_sub(*at) < UNKNOWN_NAME_MS);
    }

    /// Whether it has lately shortened a history to make room on its disk.
    pub(crate) fn shortens_history(&self) -> bool {
        self.history_shortened_ms.is_some_and(|at| self.runs_ms.saturating_sub(at) < SHORTENED_HISTORY_MS)
    }

    pub(crate) fn facts(&self) -> NodeFacts {
        let behind = |one: &GroupBehind| (PartitionId(one.group), one.nodes.iter().copied().map(NodeId).collect());
        let told = |fault: Kind| Some((fault, self.host_faults.get(fault.name())?.clone()));
        NodeFacts {
            runs_ms: self.runs_ms,
            unheard: Some(self.unheard.iter().copied().map(NodeId).collect()),
            hears_the_rest: !self.may_miss_more,
            behind: self.behind.iter().map(behind).collect(),
            progress: self.progress.map(Into::into),
            unready: self.unready.iter().copied().map(PartitionId).collect(),
            slow_sync_ms: self.slow_sync_ms,
            hung_sync_ms: self.hung_since_ms.map(|since| self.runs_ms.saturating_sub(since)),
            full_links: self.full_links.iter().copied().map(NodeId).collect(),
            far_quorum_ms: self.far_quorum_ms,
            unsteady: self.unsteady.iter().copied().map(PartitionId).collect(),
            disk_left_percent: self.disk_left_percent,
            versions_ahead_ms: self.ahead.iter().map(|one| (PartitionId(one.partition), one.ahead_ms)).collect(),
            shortens_history: self.shortens_history(),
            snapshots_wait: self.snapshots_wait,
            host: self.is_host_checked.then(|| Kind::of_host().filter_map(told).collect()),
            settings: self.settings.clone(),
            checks: self.checks.clone(),
            pressure: self.pressure,
            rebalancing: self.rebalancing,
            ..NodeFacts::default()
        }
    }
}
