//! Recovery of a partition whose quorum is lost for good. Only a user can ask for it, as acknowledged writes may be
//! lost.
//!
//! 1. The node that handles the request asks the other nodes what they have ([`SurveyReply`]), and chooses the
//!    survivor: the replica whose last log entry has the latest term, and of several the longest log
//!    ([`choose_survivor`]).
//! 2. The driver gives up all replicas of the partition. The only member is a new replica on the survivor's node
//!    ([`Command::RecoverPartition`](super::Command::RecoverPartition)).
//! 3. That node copies the state of the survivor into the new replica, which then leads a group of its own and reports
//!    it, as every group does. The planner adds the missing members.
//!
//! If [no replica is left](is_all_lost), the new replica counts as its own survivor, and [begins empty](BeginEmpty). The same change
//! of the map closes the partition until its rows are restored. If another node has an old copy of the rows, the survivor is an empty
//! replica on that node instead, whose recovery takes the rows from the copy. If that copy has only the upper keys, the partition
//! is split first, so that each part continues on the node that has its rows.
//!
//! The driver's state keeps a record of each recovery ([`Recovery`]).
//!
//! Invariants:
//! * a partition is not recovered if it may have a quorum. A pending split or merge is [ended](Settled) first;
//! * the log of the new replica starts at an index and a term that the old group cannot have reached. So reports,
//!   messages and session tokens of the old group are always older than those of the new group.

mod pending;

pub use super::messages::BeginEmpty;
use super::{
    codec::{self, DecodeError},
    command::{RecoverPartition, Refusal},
    decisions::DecisionRecord,
    map::Map,
    partition::{MergeTask, Partition, PendingMerge},
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, Epoch, NodeId, PartitionId, Replica, ReplicaId, SEED_INDEX};
use meridian_base::words::{counted, verb};
pub use pending::Settled;
use serde::{Deserialize, Serialize};
use std::{cmp::Reverse, collections::BTreeMap};

/// The new log starts at least this many entries after the end of the survivor's log. Lost members of the old group may
/// have entries that the survivor does not have, and may write more until they hear of the recovery, but never this
/// many.
pub const INDEX_GAP: u64 = 1 << 32;
/// The term of the new log is this much above the latest term that any surveyed replica has seen, for the same reason.
pub const TERM_GAP: u64 = 1 << 20;
/// No log has this many entries after its last change of members: three years of 10,000 entries a second.
const UNKNOWN_ENTRIES_MAX: u64 = 1 << 40;
/// Most recoveries that are recorded. The oldest are dropped first.
pub const RECOVERIES_MAX: usize = 1_024;
/// A node counts as out of contact if no node in the survey has heard from it for this long.
pub const SILENT_AFTER_MS: u64 = 1_000;

/// What one node knows about a partition whose quorum may be lost.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SurveyReply {
    /// The replica that runs on this node, if any.
    pub held: Option<SurveyedReplica>,
    /// For each node with a replica, how long ago this node last heard from it. `None` means never.
    pub silence_ms: BTreeMap<NodeId, Option<u64>>,
}

/// What a replica reports about itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SurveyedReplica {
    /// The replica.
    pub replica: ReplicaId,
    /// Term of the last entry of its log.
    pub last_term: u64,
    /// Index of that entry.
    pub last_index: u64,
    /// Index of the last entry that it has applied. All entries up to here are committed.
    pub applied: u64,
    /// Latest term that it has seen.
    pub term: u64,
    /// `epoch.bounds` of the partition, as this replica knows it.
    pub bounds: u64,
    /// Whether it leads and a quorum has confirmed that recently.
    pub confirmed: bool,
}

impl SurveyedReplica {
    /// An empty replica whose node has its rows in the replica of an ancestor, up to this index of the ancestor's log. It ranks
    /// above an empty replica, and below each one with rows of its own.
    #[must_use]
    pub const fn with_rows_of_ancestor(self, last_index: u64) -> Self {
        Self { last_index: SEED_INDEX, applied: last_index, bounds: 0, ..self }
    }

    /// Whether [`Self::with_rows_of_ancestor`] has made this.
    #[must_use]
    pub const fn has_rows_of_ancestor(&self) -> bool {
        self.bounds == 0 && self.last_index == SEED_INDEX
    }

    /// Whether it has neither entries nor a snapshot.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.last_index == 0 && self.applied == 0 || self.has_rows_of_ancestor()
    }

    /// Whether it has the last split, merge and change of members of `partition`. It then has all entries of the former replicas.
    #[must_use]
    pub fn has_last_change(&self, partition: &Partition) -> bool {
        let has_members = self.last_index.max(self.applied) >= partition.epoch.members;
        !self.is_empty() && has_members && self.bounds >= partition.epoch.bounds
    }

    fn rank(&self) -> impl Ord + use<> {
        let of_ancestor = if self.has_rows_of_ancestor() { self.applied } else { u64::MAX };
        (self.last_term, self.last_index, of_ancestor, Reverse(self.replica))
    }
}

/// Record of a recovery, for users who ask later what happened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Recovery {
    /// The request.
    pub asked: RecoverPartition,
    /// Node of the survivor.
    pub node: NodeId,
    /// The new replica, which got the state of the survivor.
    pub fresh: ReplicaId,
    /// The replicas that were given up, besides the survivor.
    pub lost: Vec<Replica>,
}

/// The replica that a partition is recovered from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Survivor {
    /// The replica.
    pub survivor: Replica,
    /// What it reported.
    pub held: SurveyedReplica,
    /// Latest term that any surveyed replica has seen.
    pub term: u64,
}

impl BeginEmpty {
    /// The command that puts the new replica on `node`.
    #[must_use]
    pub fn new(map: &Map, partition: &Partition, node: NodeId, wall_ms: u64) -> Self {
        // Only a recovery raises terms by much, and it takes a version of the map. A split passes the term on.
        let term = 2 * map.version() * TERM_GAP;
        let Epoch { bounds, members } = partition.epoch;
        let last_index = members.saturating_add(UNKNOWN_ENTRIES_MAX);
        Self {
            partition: partition.id.0,
            bounds,
            members,
            node: node.0,
            last_index,
            term,
            wall_ms,
            revision: None,
            has_old_copy: false,
            split_at: None,
        }
    }

    pub(super) const fn epoch(&self) -> Epoch {
        Epoch { bounds: self.bounds, members: self.members }
    }

    pub(super) const fn as_recovery(&self, survivor: ReplicaId) -> RecoverPartition {
        let Self { last_index, term, wall_ms, .. } = *self;
        let partition = PartitionId(self.partition);
        RecoverPartition { partition, epoch: self.epoch(), survivor, last_term: term, last_index, term, wall_ms }
    }
}

/// Whether no replica can give the rows of a partition: each is out of contact, or on one of the nodes that have found it `unreadable`,
/// or is a child of a split that has never got its rows. Any other replica may only be starting, or lack a permission.
#[must_use]
pub fn is_all_lost(partition: &Partition, replies: &BTreeMap<NodeId, SurveyReply>, unreadable: &[NodeId]) -> bool {
    let is_lost = |replica: Replica| match replies.get(&replica.node) {
        Some(SurveyReply { held: None, .. }) => unreadable.contains(&replica.node),
        Some(SurveyReply { held: Some(held), .. }) => {
            partition.is_new_child() && held.is_empty() && !held.has_rows_of_ancestor()
        }
        None => is_silent(replies, replica.node),
    };
    obstacle(partition).is_none() && partition.replicas().all(is_lost)
}

/// The nodes whose replicas run, but can never serve the partition that the map has. Empty if they may.
///
/// `is_settled` says that the map has `partition` as it is, without a pending change.
#[must_use]
pub fn stranded(partition: &Partition, is_settled: bool, replies: &BTreeMap<NodeId, SurveyReply>) -> Vec<NodeId> {
    let held = |replica: Replica| replies.get(&replica.node)?.held.filter(|held| held.replica == replica.id);

    // Empty replicas can vote, but none of them can campaign.
    let cannot_lead = |replica| held(replica).map_or_else(|| is_silent(replies, replica.node), |held| held.is_empty());
    let has_no_candidate = partition.is_new_child() && partition.replicas().all(cannot_lead);

    // A leader has all committed entries. If it lacks a change of the map, an earlier recovery has ended that change, and failed.
    let lacks_change = |held: SurveyedReplica| {
        held.confirmed && held.applied == held.last_index && held.bounds < partition.epoch.bounds
    };
    let is_behind_map = is_settled && partition.replicas().filter_map(held).any(lacks_change);

    partition.replicas().map(|replica| replica.node).filter(|_| has_no_candidate || is_behind_map).collect()
}

/// Whether none of the nodes that have replied is in contact with `node`.
#[must_use]
pub fn is_silent(replies: &BTreeMap<NodeId, SurveyReply>, node: NodeId) -> bool {
    silence_ms(replies, node).is_none_or(|silence| silence >= SILENT_AFTER_MS)
}

/// Chooses the replica to recover from: the one on `from` if given, else the one whose last entry has the latest
/// term, and of several the highest index.
///
/// `replies` are the answers to the survey, by node. The replicas on the `unsound` nodes are damaged
/// or contradict each other, so they make no quorum.
///
/// # Errors
/// [`Refusal::RecoverImpossible`] if the partition may have a quorum, or if no replica is left to recover from.
pub fn choose_survivor(
    partition: &Partition,
    replies: &BTreeMap<NodeId, SurveyReply>,
    from: Option<NodeId>,
    unsound: &[NodeId],
) -> Result<Survivor, Refusal> {
    let impossible = |why: String| Err(Refusal::RecoverImpossible { partition: partition.id, why });
    if let Some(why) = obstacle(partition) {
        return impossible(why);
    }
    let runs = |replica: Replica| {
        let held = replies.get(&replica.node)?.held.filter(|held| held.replica == replica.id)?;
        Some((replica, held))
    };
    let left: Vec<(Replica, SurveyedReplica)> = partition.replicas().filter_map(runs).collect();
    // A node that answers counts as a live member, even if its replica does not run: the replica may still be starting.
    let live: Vec<NodeId> = partition
        .members
        .iter()
        .map(|member| member.node)
        .filter(|node| !is_silent(replies, *node) && !unsound.contains(node))
        .collect();
    let members = partition.members.len();
    if live.len() > members / 2 || left.iter().any(|(replica, held)| held.confirmed && !unsound.contains(&replica.node))
    {
        return impossible(format!(
            "{} of its {} {} in contact ({}), so it has a quorum or will have one soon, and a recovery would \
             lose data needlessly; the cluster itself replaces the replicas of a node that stays away for `down_after_ms`, or \
             at once after `meridian node decommission`",
            live.len(),
            counted(members, "member"),
            verb(live.len(), "is", "are"),
            shown(&live)
        ));
    }
    let nodes: Vec<NodeId> = partition.replicas().map(|replica| replica.node).collect();
    let running: Vec<NodeId> = left.iter().map(|(replica, _)| replica.node).collect();
    let wanted = left.iter().filter(|(replica, _)| from.is_none_or(|from| from == replica.node));
    let best = wanted.max_by_key(|(_, held)| held.rank());
    let term = left.iter().map(|(_, held)| held.term).max().unwrap_or(0);
    match (best, from) {
        (Some((survivor, held)), _) => Ok(Survivor { survivor: *survivor, held: *held, term }),
        (None, Some(from)) if !left.is_empty() => impossible(format!(
            "no replica of it runs on {from}; one does on {}: name that node, or none",
            shown(&running)
        )),
        (None, _) => impossible(format!(
            "no replica of it runs; start one of {} again, with its data directory, or see `meridian cluster doctor`",
            shown(&nodes)
        )),
    }
}

/// How long ago any surveyed node last heard from `node`. Zero if it answered the survey itself, `None` if no node ever
/// heard from it.
#[must_use]
pub fn silence_ms(replies: &BTreeMap<NodeId, SurveyReply>, node: NodeId) -> Option<u64> {
    if replies.contains_key(&node) {
        return Some(0);
    }
    replies.values().filter_map(|reply| reply.silence_ms.get(&node).copied().flatten()).min()
}

/// Why this partition cannot be recovered, whatever its members report.
pub(super) fn obstacle(partition: &Partition) -> Option<String> {
    if partition.id == DRIVER {
        let why = "it holds the placement driver, which cannot recover itself; bring its nodes back, or see `meridian \
                   cluster recover`";
        return Some(why.to_owned());
    }

    match &partition.merge {
        Some(PendingMerge { with: left, task: MergeTask::Seal, .. }) => Some(format!(
            "it is being merged into {left}, which cancels that within seconds; if {left} has lost its quorum, too, run `meridian \
             partition recover {left}` first"
        )),
        None if partition.split.is_none() => None,
        _ => Some("it is being split or merged; try again".to_owned()),
    }
}

fn shown<T: ToString>(ids: &[T]) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

impl Recovery {
    pub(super) fn record(&self) -> DecisionRecord {
        let Self { asked, node, fresh, lost } = self;
        let RecoverPartition { survivor, last_term, last_index, wall_ms, partition, .. } = asked;
        let lost: Vec<String> = lost.iter().map(|replica| format!("{} on {}", replica.id, replica.node)).collect();
        let why = format!("a user accepted the loss of data and gave up {}", lost.join(", "));

        let (what, result) = if survivor == fresh {
            (format!("it begins empty on {node}, as {fresh}"), "done: only a backup has its earlier rows".to_owned())
        } else if *last_index == asked.epoch.members.saturating_add(UNKNOWN_ENTRIES_MAX) {
            let what = format!("it is recovered from an old copy on {node}, as {fresh}");
            (what, format!("done: all writes since {node} last had its rows are lost"))
        } else {
            (
                format!("it is recovered without a quorum, from {survivor} on {node} alone, as {fresh}"),
                format!(
                    "done: {survivor} held the log up to {last_index} of term {last_term}; writes that were acknowledged and \
                     that it did not hold are lost"
                ),
            )
        };
        DecisionRecord { wall_ms: *wall_ms, partition: *partition, what, why, result, times: 1 }
    }
}

impl SurveyReply {
    /// The reply as bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// Reads what [`SurveyReply::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are damaged or have another format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode("survey reply", bytes)
    }
}

#[cfg(test)]
#[path = "tests/recovery.rs"]
mod tests;
