//! Counts the leaderships that this node loses or hands over, to find groups with frequent elections.
//!
//! The old leader counts, so restarts and new groups count for nothing.

use meridian_base::key::PartitionId;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// Elections are frequent if this node has lost one group this often within this time.
const FREQUENT: (usize, Duration) = (4, Duration::from_secs(120));

/// The latest losses of each group, the newest first.
#[derive(Default)]
pub(crate) struct Elections(BTreeMap<PartitionId, VecDeque<Instant>>);

impl Elections {
    /// Notes that a term has ended in which this node led a group.
    pub(crate) fn note_end_of_term(&mut self, group: PartitionId) {
        let losses = self.0.entry(group).or_default();
        losses.push_front(Instant::now());
        losses.truncate(FREQUENT.0);
    }

    /// Forgets old losses, and returns the groups with frequent elections.
    pub(crate) fn unsteady(&mut self) -> Vec<PartitionId> {
        self.0.retain(|_, losses| {
            losses.retain(|at| at.elapsed() < FREQUENT.1);
            !losses.is_empty()
        });
        self.0.iter().filter(|(_, losses)| losses.len() >= FREQUENT.0).map(|(group, _)| *group).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_recent_losses_count() {
        let lost = PartitionId(1);
        let mut elections = Elections::default();
        for _ in 0..FREQUENT.0 {
            assert!(elections.unsteady().is_empty());
            elections.note_end_of_term(lost);
        }
        assert_eq!(elections.unsteady(), [lost]);
        tokio::time::advance(FREQUENT.1).await;
        assert!(elections.unsteady().is_empty());
    }
}
