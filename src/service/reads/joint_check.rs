//! Checks the leadership of many partitions with one wait for each set of voters.

use crate::read_point::{Freshness, SharedCheck};
use meridian_base::{
    key::PartitionId,
    plant::{Bug, planted},
};
use meridian_node::{Node, Partition};
use meridian_raft::NotedIndex;
use std::sync::Arc;
use tokio::time::Instant;

/// The leadership checks of partitions whose voters are on the same nodes. They hold for the reads that arrived before they began.
pub struct JointCheck {
    began: Instant,
    /// In ascending order of their ids.
    partitions: Vec<Arc<Partition>>,
    /// One for each partition.
    notes: Vec<NotedIndex>,
}

impl JointCheck {
    /// Begins the checks of these partitions. It leaves out those that need a check of their own, such as followers.
    #[must_use]
    pub fn begin_all(node: &Node, mut ids: Vec<PartitionId>, deadline: Instant) -> Vec<Self> {
        if node.is_stopping() || planted(Bug::LinearizableWeakened) {
            return Vec::new();
        }
        ids.sort_unstable();
        ids.dedup();

        let began = Instant::now();
        let time = deadline.saturating_duration_since(began);
        let mut checks: Vec<Self> = Vec::new();
        for partition in ids.into_iter().filter_map(|id| node.partition(id)).filter(|here| !node.is_left_behind(here)) {
            let Some(note) = partition.group().note_read_index(time) else { continue };
            if let Some(check) = checks.iter_mut().find(|check| check.notes[0].has_same_voters(&note)) {
                check.partitions.push(partition);
                check.notes.push(note);
            } else {
                checks.push(Self { began, partitions: vec![partition], notes: vec![note] });
            }
        }
        checks
    }

    /// The index of a partition in the result of [`Self::finish`].
    #[must_use]
    pub fn position(&self, id: PartitionId) -> Option<usize> {
        self.partitions.binary_search_by_key(&id, |partition| partition.id).ok()
    }

    /// Waits for the voters. `None` stands for a partition that needs a check of its own after all.
    pub async fn finish(self) -> Vec<Option<SharedCheck>> {
        let indexes = NotedIndex::confirm_all(&self.notes).await;
        let checked = |(partition, index): (Arc<Partition>, Option<u64>)| {
            let is_ready = partition.group().has_applied(index?) && !partition.group().is_busy();
            is_ready.then(|| SharedCheck { partition, began: self.began, result: Ok(Freshness::OF_CONFIRMED_LEADER) })
        };
        self.partitions.into_iter().zip(indexes).map(checked).collect()
    }
}

impl std::fmt::Debug for JointCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.notes.fmt(f)
    }
}
