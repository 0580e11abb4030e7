//! Commands about merges of two neighbours.
//!
//! 1. [`Command::StartMerge`](super::Command::StartMerge) stores the pending merge in both partitions.
//! 2. The right partition is sealed by an entry in its log. It answers no requests from then on.
//! 3. The left partition absorbs the rows of the right one with an entry in its own log.
//! 4. The leader of the left partition sends [`Command::ReportMerge`](super::Command::ReportMerge). The map no longer
//!    has the right partition.
//!
//! If step 3 takes too long, the merge is cancelled:
//!
//! 1. [`Command::CancelMerge`](super::Command::CancelMerge) asks the left partition for a fence.
//! 2. The leader of the left partition writes the fence into its log. An older proposal to absorb the right partition
//!    is now without effect.
//! 3. It sends [`Command::ReportMergeCancelled`](super::Command::ReportMergeCancelled), and both partitions are as
//!    before.
//!
//! The members and bounds of both partitions do not change in between.
//!
//! Invariants:
//! * both partitions get and lose the pending merge at the same time;
//! * they lose it only after the left partition's log has decided: either it has absorbed the right partition, or it
//!   never will. So a sealed partition may answer requests again as soon as a newer map has no pending merge for it.

use super::{ChangedIds, State};
use crate::{
    command::{Answer, Refusal, Reply},
    partition::{MergeTask, Partition, PendingMerge},
};
use meridian_base::key::{DRIVER, PartitionId, Span};

impl State {
    /// Starts a merge. `bounds` are the `epoch.bounds` of both partitions when this was decided.
    pub(super) fn start_merge(&mut self, pair: [PartitionId; 2], bounds: [u64; 2], change: &mut ChangedIds) -> Answer {
        let known = |id| self.map().partition(id).ok_or(Refusal::PartitionUnknown(id));
        let (mut left, mut right) = (known(pair[0])?.clone(), known(pair[1])?.clone());
        let impossible =
            |why: &str| Err(Refusal::MergeImpossible { left: left.id, right: right.id, why: why.to_owned() });
        if left.id == DRIVER || right.id == DRIVER {
            return impossible("one of them is the placement driver's own");
        }
        if left.keyspace != right.keyspace {
            return impossible("they belong to different keyspaces");
        }
        if left.span.end.as_ref() != Some(&right.span.start) {
            return impossible("the second does not begin where the first ends");
        }
        if self.map().is_closed(&left) || self.map().is_closed(&right) {
            return impossible("one of them has lost its rows, and waits for their restore");
        }
        if let Some(merge) =
            left.merge.as_ref().filter(|merge| merge.with == right.id && merge.task == MergeTask::Absorb)
        {
            return Ok(Reply::Merging { map_version: merge.map_version });
        }
        for (partition, bounds) in [(&left, bounds[0]), (&right, bounds[1])] {
            let outdated = |why| Err(Refusal::StepOutdated { partition: partition.id, why });
            if partition.epoch.bounds != bounds {
                let now = partition.epoch.bounds;
                return outdated(format!("decided at epoch {bounds} of its bounds, now it is {now}"));
            }
            if !partition.is_stable() {
                return outdated("another change of it is under way".to_owned());
            }
        }
        let map_version = self.map().version() + 1;
        left.merge = Some(PendingMerge { with: right.id, task: MergeTask::Absorb, map_version });
        right.merge = Some(PendingMerge { with: left.id, task: MergeTask::Seal, map_version });
        self.put_partitions(vec![left, right], change);
        Ok(Reply::Merging { map_version })
    }

    /// Cancels a merge. It may still happen, if the left partition's log has decided it already.
    pub(super) fn cancel_merge(&mut self, pair: [PartitionId; 2], change: &mut ChangedIds) -> Answer {
        let left = self.map().partition(pair[0]).ok_or(Refusal::PartitionUnknown(pair[0]))?;
        let merge = left.merge.clone().filter(|merge| merge.with == pair[1] && merge.task == MergeTask::Absorb);
        let Some(merge) = merge else { return Ok(Reply::Reported { changed: false }) };
        let left = Partition { merge: Some(PendingMerge { task: MergeTask::Fence, ..merge }), ..left.clone() };
        self.put_partition(left, change);
        Ok(Reply::Reported { changed: true })
    }

    /// Ends a merge after the left partition's log has decided: `absorbed` says whether the merge happened, and
    /// `bounds` is the left partition's `epoch.bounds` since then.
    pub(super) fn finish_merge(
        &mut self,
        pair: [PartitionId; 2],
        bounds: u64,
        absorbed: bool,
        change: &mut ChangedIds,
    ) -> Answer {
        let known = |id| self.map().partition(id).ok_or(Refusal::PartitionUnknown(id));
        let mut left = known(pair[0])?.clone();
        let decided = |merge: &PendingMerge| merge.with == pair[1] && (absorbed || merge.task == MergeTask::Fence);
        if !left.merge.as_ref().is_some_and(decided) || bounds != left.epoch.bounds + 1 {
            // A repeated report, or one about an earlier merge.
            return Ok(Reply::Reported { changed: false });
        }
        let mut right = known(pair[1])?.clone();
        left.epoch.bounds = bounds;
        left.merge = None;
        if absorbed {
            left.span = Span { start: left.span.start, end: right.span.end };
            self.remove_partition(right.id, change);
            self.put_partition(left, change);
        } else {
            right.merge = None;
            self.put_partitions(vec![left, right], change);
        }
        Ok(Reply::Reported { changed: true })
    }
}

#[cfg(test)]
#[path = "merges_tests.rs"]
mod tests;
