//! Commands about splits.
//!
//! 1. [`Command::StartSplit`](super::Command::StartSplit) stores the split point and the ids of the new partition, the
//!    child.
//! 2. The leader of the partition proposes the split in the partition's own log. All replicas make the child when they
//!    apply it.
//! 3. The child's leader sends [`Command::ReportSplit`](super::Command::ReportSplit). Now the map has both partitions.
//!
//! The members of the partition do not change in between.
//!
//! Invariant: a split that was started is never cancelled, because the partition's log may have it already.

use super::{ChangedIds, State};
use crate::{
    command::{Answer, Refusal, Reply},
    limits,
    partition::{Partition, PendingSplit},
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, PartitionId, Span, printable};

impl State {
    pub(super) fn start_split(&mut self, id: PartitionId, bounds: u64, at: Bytes, change: &mut ChangedIds) -> Answer {
        let known = self.map().partition(id).ok_or(Refusal::PartitionUnknown(id))?.clone();
        if let Some(split) = &known.split {
            if split.at == at {
                return Ok(Reply::Splitting { child: split.child });
            }
            return Err(Refusal::StepOutdated { partition: id, why: "it is being split already".to_owned() });
        }
        if known.epoch.bounds != bounds {
            let why = format!("decided at epoch {bounds} of its bounds, now it is {}", known.epoch.bounds);
            return Err(Refusal::StepOutdated { partition: id, why });
        }
        self.check_split_point(&known, &at)?;
        if !known.is_stable() {
            return Err(Refusal::StepOutdated { partition: id, why: "another change of it is under way".to_owned() });
        }
        self.check_partition_limit()?;

        let child = self.fresh_partition();
        let members = known.target.iter().map(|replica| self.fresh_replica(replica.node)).collect();
        self.put_partition(Partition { split: Some(PendingSplit { at, child, members }), ..known }, change);
        Ok(Reply::Splitting { child })
    }

    pub(super) fn check_split_point(&self, known: &Partition, at: &Bytes) -> Result<(), Refusal> {
        let impossible =
            |why: &str| Err(Refusal::SplitImpossible { partition: known.id, at: printable(at), why: why.to_owned() });
        if known.id == DRIVER {
            return impossible("it is the placement driver's own");
        }
        if self.map().is_for_etcd(known.keyspace) {
            return impossible("etcd's API needs all its keys in one partition");
        }
        if *at <= known.span.start || !known.span.contains(at) {
            return impossible("that does not lie between its first and its last position");
        }
        Ok(())
    }

    pub(super) fn check_partition_limit(&self) -> Result<(), Refusal> {
        if self.map().partition_table().len() >= limits::PARTITIONS_MAX {
            let what = "partitions".to_owned();
            return Err(Refusal::LimitReached { what, limit: limits::PARTITIONS_MAX as u64 });
        }
        Ok(())
    }

    pub(super) fn finish_split(&mut self, id: PartitionId, child: PartitionId, change: &mut ChangedIds) -> Answer {
        if self.map().partition(child).is_some() {
            return Ok(Reply::Splitting { child });
        }
        let known = self.map().partition(id).ok_or(Refusal::PartitionUnknown(id))?.clone();
        let created = known.child().filter(|created| created.id == child).ok_or_else(|| Refusal::StepOutdated {
            partition: id,
            why: format!("it is not being split into {child}"),
        })?;
        let mut left = known;
        left.span = Span { start: left.span.start, end: Some(created.span.start.clone()) };
        left.epoch.bounds = created.epoch.bounds;
        left.split = None;
        self.put_partitions(vec![left, created], change);
        Ok(Reply::Splitting { child })
    }
}

#[cfg(test)]
#[path = "splits_tests.rs"]
mod tests;
