//! Ends the split or merge of a partition that is to be recovered.
//!
//! Usually the partition's own leader reports how such a change ends. After the loss of its quorum, the recovery sends the same
//! reports in its place. So it needs no new command.
//!
//! * A split always completes, because a lost replica may have applied it. Both halves are then recovered, each by itself.
//! * A merge completes if a replica has applied it. Otherwise it is cancelled, and the right partition still has all its rows.

use crate::{
    command::Command,
    map::Map,
    partition::{MergeTask, Partition},
};
use meridian_base::key::{PartitionId, Span};

/// A partition without its pending change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settled {
    /// The partition as the map has it after the commands.
    pub partition: Partition,
    /// The commands that end the change. None if no change is pending.
    pub commands: Vec<Command>,
}

impl Settled {
    /// A partition of the map, or the child of a pending split. `is_absorbed` says whether a replica has applied the pending merge.
    /// The right partition of a merge keeps its change: only the left one can end it.
    #[must_use]
    pub fn of(map: &Map, id: PartitionId, is_absorbed: bool) -> Option<Self> {
        let Some(known) = map.partition(id) else {
            let parent = map.parent_of(id)?;
            let commands = vec![Command::ReportSplit { partition: parent.id, child: id }];
            return Some(Self { partition: parent.child()?, commands });
        };

        let mut partition = known.clone();
        let bounds = known.epoch.bounds + 1;
        let commands = if let Some(split) = partition.split.take() {
            partition.span = Span::new(known.span.start.clone(), Some(split.at));
            vec![Command::ReportSplit { partition: id, child: split.child }]
        } else if let Some(merge) = partition.merge.take_if(|merge| merge.task != MergeTask::Seal) {
            let pair = [id, merge.with];
            if is_absorbed {
                partition.span.end.clone_from(&map.partition(merge.with)?.span.end);
                vec![Command::ReportMerge { pair, bounds }]
            } else {
                vec![Command::CancelMerge { pair }, Command::ReportMergeCancelled { pair, bounds }]
            }
        } else {
            return Some(Self { partition, commands: Vec::new() });
        };

        partition.epoch.bounds = bounds;
        Some(Self { partition, commands })
    }
}
