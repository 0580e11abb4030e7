//! One partition in the cluster map: its bounds, its replicas, and the change that is under way.
//!
//! The map holds two lists of replicas for each partition: `members`, as the partition's Raft group last reported them,
//! and `target`, as the planner wants them. The leader of the group changes its members until both are equal. Example:
//! node 3 fails, and node 4 takes its place.
//!
//! | step | `members` | `target` |
//! |---|---|---|
//! | before | r1, r2, r3 | r1, r2, r3 |
//! | the planner sets a target | r1, r2, r3 | r1, r2, r9 (a new replica on node 4) |
//! | the leader has changed the group, and reports it | r1, r2, r9 | r1, r2, r9 |

use bytes::Bytes;
use meridian_base::key::{Epoch, KeyspaceId, NodeId, PartitionId, Replica, ReplicaId, SEED_INDEX, Span};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Where a partition is in its life.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Phase {
    /// The Raft group has not reported yet. The node of the `initializer` initializes it with exactly `members`. These
    /// do not change in this phase, so that two initializers, one after the other, start the same group.
    Creating,
    /// The group has reported.
    Active,
    /// The group lost its quorum and is recovered from one replica, the one named here. The partition's only member is
    /// a new replica on the same node, which copies the state of the old one. Its log starts in the given term, at the
    /// index `epoch.members`.
    Recovering(ReplicaId, u64),
}

/// One interval of a keyspace and the Raft group that serves it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Partition {
    /// Id, never reused. The Raft group has the same id.
    pub id: PartitionId,
    /// The keyspace that the partition belongs to.
    pub keyspace: KeyspaceId,
    /// The positions that it owns.
    #[serde(with = "SpanBytes")]
    pub span: Span,
    /// `epoch.bounds` goes up with every split, merge and cancelled merge. `epoch.members` is the log index of the
    /// membership that the group last reported. Until the first report it is 0; in a partition that a split has made,
    /// [`SEED_INDEX`]; and after a recovery, the index at which the new log starts.
    pub epoch: Epoch,
    /// Members as the group last reported them, the preferred leader first. While the partition is created: its first
    /// members.
    pub members: Vec<Replica>,
    /// Members that the group should have, the preferred leader first.
    pub target: Vec<Replica>,
    /// Where the partition is in its life.
    pub phase: Phase,
    /// While the partition is created: the replica whose node initializes the group. After a recovery: the new replica.
    pub initializer: ReplicaId,
    /// Replicas of a target that was cancelled. The group may have added them before its leader heard of that, so they
    /// stay in the map until the next report says whether they are members.
    pub cancelled: Vec<Replica>,
    /// The positions that the partition had when it was created. A replica that replays the log from its first entry
    /// starts with these.
    #[serde(with = "SpanBytes")]
    pub initial_span: Span,
    /// The split that is under way, if any.
    pub split: Option<PendingSplit>,
    /// The merge that is under way, if any.
    pub merge: Option<PendingMerge>,
}

/// A split that the partition's log has not decided yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingSplit {
    /// First position of the child, the new partition on the right.
    pub at: Bytes,
    /// Id of the child.
    pub child: PartitionId,
    /// Members of the child, on the nodes of the parent's target and in that order.
    pub members: Vec<Replica>,
}

/// A merge that is under way, in one of its two partitions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingMerge {
    /// The other partition.
    pub with: PartitionId,
    /// What this partition has to do.
    pub task: MergeTask,
    /// The first version of the map that has this merge. It identifies the merge.
    pub map_version: u64,
}

/// What one of two partitions has to do for a merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MergeTask {
    /// The left partition: absorb the right one once that is sealed.
    Absorb,
    /// The left partition, after the merge was cancelled: write a fence into the log. After a fence, the log ignores
    /// any earlier proposal to absorb the right partition.
    Fence,
    /// The right partition: seal itself when the left one asks, and stay sealed.
    Seal,
}

impl Partition {
    /// Whether no change is under way: the members are the target, and no split or merge is pending.
    #[must_use]
    pub fn is_stable(&self) -> bool {
        let set = |replicas: &[Replica]| replicas.iter().copied().collect::<BTreeSet<_>>();
        let has_no_reshape = self.split.is_none() && self.merge.is_none();
        has_no_reshape
            && self.phase == Phase::Active
            && self.cancelled.is_empty()
            && set(&self.members) == set(&self.target)
    }

    /// Whether a change is under way that removes members and adds none.
    #[must_use]
    pub fn is_shrinking(&self) -> bool {
        self.phase == Phase::Active
            && self.cancelled.is_empty()
            && self.target.len() < self.members.len()
            && self.target.iter().all(|replica| self.members.contains(replica))
    }

    /// The new partition that the pending split will make.
    #[must_use]
    pub fn child(&self) -> Option<Self> {
        let split = self.split.as_ref()?;
        let span = Span { start: split.at.clone(), end: self.span.end.clone() };
        Some(Self {
            id: split.child,
            epoch: Epoch { bounds: self.epoch.bounds + 1, members: SEED_INDEX },
            members: split.members.clone(),
            target: split.members.clone(),
            phase: Phase::Active,
            initializer: split.members.first().map_or(self.initializer, |member| member.id),
            initial_span: span.clone(),
            span,
            split: None,
            ..self.clone()
        })
    }

    /// Whether a split has made it, and it still has its first members. Their logs begin after a snapshot.
    #[must_use]
    pub const fn is_new_child(&self) -> bool {
        self.epoch.members == SEED_INDEX && self.epoch.bounds > 1
    }

    /// The replica on `node`, whether it is a member, will be one, or belongs to a cancelled target.
    #[must_use]
    pub fn replica_on(&self, node: NodeId) -> Option<Replica> {
        self.replicas().find(|replica| replica.node == node)
    }

    /// Every replica that is a member, will be one, or belongs to a cancelled target; each once.
    pub fn replicas(&self) -> impl Iterator<Item = Replica> + '_ {
        let added = self.target.iter().filter(|replica| !self.members.contains(replica));
        self.members.iter().chain(added).chain(&self.cancelled).copied()
    }

    /// Whether a leader with this copy of the map may start to change the group's members towards `target`.
    ///
    /// `members_at` is the log index of the group's current membership, which must be settled: one set of voters and no
    /// learners. The leader may start only if this copy of the map has the report of that membership.
    ///
    /// Otherwise a leader with an old copy could follow a target that the driver has cancelled since, and make a voter
    /// of a replica that is about to be destroyed. Replicas of a cancelled target are destroyed only after the group
    /// has reported a later membership. An old copy of the map does not have that report, so the check fails.
    ///
    /// A membership that is not settled is continued only by the leader that started the change. Any other leader
    /// settles it first: it completes a joint membership and removes learners.
    #[must_use]
    pub const fn allows_member_change(&self, members_at: u64) -> bool {
        members_at <= self.epoch.members
    }
}

/// How a [`Span`] is encoded. The type itself has no encoding.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Span")]
struct SpanBytes {
    start: Bytes,
    end: Option<Bytes>,
}
