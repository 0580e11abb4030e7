//! Lets a partition go on without the members whose disks are full, as it would without dead ones.
//!
//! | the members with room | the leader |
//! |---|---|
//! | are a quorum | accepts writes, and sends the full members only heartbeats |
//! | are no quorum | refuses writes that can add bytes, and sends deletes to all members |
//!
//! A full member can only make room if it learns that rows were deleted. So whenever the rows have become fewer than it has,
//! the leader lets it catch up once. A new leader does not know how many it has, and does so at once.

use crate::{Node, Partition, limits::full::Full};
use meridian_base::key::{NodeId, PartitionId, Replica};
use meridian_raft::Status;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};
use tokio::time::Instant;

/// A smaller deletion makes no room that is worth catching up for.
const DELETED_BYTES_MIN: u64 = 32 << 10;
/// Most time for which members get entries to catch up.
const CATCH_UP_MAX: Duration = Duration::from_secs(120);
/// A change of members that takes longer may need the full members: it needs a quorum of the old and of the new ones.
const JOINT_MAX: Duration = Duration::from_secs(2);

/// What a node remembers of the partitions that it leads and that have a member with a full disk.
#[derive(Default)]
pub(crate) struct FullMembers(BTreeMap<PartitionId, Led>);

#[derive(Default)]
struct Led {
    /// The members that were full at the last look.
    full: Vec<Replica>,
    /// The bytes of the rows when they last caught up. `None` if that is not known of all of them.
    bytes: Option<u64>,
    /// While they catch up: the log index to reach, and since when.
    goal: Option<(u64, Instant)>,
    joint_since: Option<Instant>,
}

impl FullMembers {
    /// Decides for each partition that this node leads who gets its log. `behind` has the members that do not keep up. To be
    /// called with every ping.
    pub(crate) fn look(&mut self, node: &Node, behind: &BTreeMap<PartitionId, BTreeSet<NodeId>>) {
        if self.0.is_empty() && !node.admission.is_disk_full() && !node.liveness.is_any_full() {
            return;
        }
        let mut before = std::mem::take(&mut self.0);
        for partition in node.partitions() {
            let status = partition.group().is_leader().then(|| partition.group().status());
            let status = status.filter(|status| status.voters.iter().any(|voter| is_full(node, voter)));
            match (status, before.remove(&partition.id)) {
                (Some(status), led) => {
                    let mut led = led.unwrap_or_default();
                    led.look(node, &partition, &status, behind.get(&partition.id));
                    self.0.insert(partition.id, led);
                }
                (None, Some(_)) => {
                    partition.group().withhold_from(BTreeSet::new());
                    partition.needs_full_members.store(false, Ordering::Relaxed);
                }
                (None, None) => {}
            }
        }
    }
}

fn is_full(node: &Node, member: &Replica) -> bool {
    if member.node == node.id() {
        node.admission.is_disk_full()
    } else {
        node.liveness.full(member.node) == Some(Full::Disk)
    }
}

impl Led {
    fn look(&mut self, node: &Node, partition: &Partition, status: &Status, behind: Option<&BTreeSet<NodeId>>) {
        let (now, group) = (Instant::now(), partition.group());
        let lag = |member: &Replica| status.lag.get(&member.id).copied().unwrap_or(0);
        let (full, mut able): (Vec<Replica>, Vec<Replica>) =
            status.voters.iter().partition(|voter| is_full(node, voter));
        able.retain(|voter| {
            node.liveness.is_alive(voter.node)
                && !node.conditions.is_hung(voter.node)
                && behind.is_none_or(|late| !late.contains(&voter.node))
        });
        self.joint_since = status.joint.then(|| self.joint_since.unwrap_or(now));
        let joint_max = JOINT_MAX + 2 * group.commit_time();
        let are_spared = self.joint_since.map_or(able.len() > status.voters.len() / 2, |since| now - since < joint_max);
        partition.needs_full_members.store(!are_spared, Ordering::Relaxed);

        if full.iter().any(|member| !self.full.contains(member)) {
            self.bytes = None;
        }
        self.full.clone_from(&full);
        let is_less = |bytes: u64| status.state_bytes < bytes.saturating_sub(DELETED_BYTES_MIN.max(bytes / 64));
        if !are_spared {
            self.bytes = None;
        } else if self.bytes.is_none_or(is_less) {
            (self.bytes, self.goal) = (Some(status.state_bytes), Some((status.last_log, now)));
        }
        let has_reached = |index: u64| full.iter().all(|member| status.last_log - lag(member) >= index);
        if self.goal.take_if(|(index, since)| has_reached(*index) || now - *since >= CATCH_UP_MAX).is_some() {
            self.bytes = self.bytes.map(|bytes| bytes.max(status.state_bytes));
        }
        if are_spared && self.goal.is_none() {
            group.withhold_from(full.iter().map(|member| member.node).collect());
        } else {
            group.resume_sending();
        }
    }
}
