//! Counts the leaderships that this node loses without handing them over, to find groups with frequent elections.
//!
//! The old leader counts, because only it knows whether it has handed over. So restarts and new groups count for nothing.

use meridian_base::key::PartitionId;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// Elections are frequent if this node has lost one group this often within this time.
const FREQUENT: (usize, Duration) = (4, Duration::from_secs(120));
/// A loss within this time after a hand-over is its result.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Elections {
    handed_over: BTreeMap<PartitionId, Instant>,
    /// The latest losses of each group, the newest first.
    losses: BTreeMap<PartitionId, VecDeque<Instant>>,
}

impl Elections {
    pub(crate) fn note_hand_over(&mut self, group: PartitionId) {
        self.handed_over.insert(group, Instant::now());
    }

    /// Notes that a term has ended in which this node led a group.
    pub(crate) fn note_end_of_term(&mut self, group: PartitionId) {
        if self.handed_over.remove(&group).is_none() {
            let losses = self.losses.entry(group).or_default();
            losses.push_front(Instant::now());
            losses.truncate(FREQUENT.0);
        }
    }

    /// Forgets old events, and returns the groups with frequent elections.
    pub(crate) fn unsteady(&mut self) -> Vec<PartitionId> {
        self.handed_over.retain(|_, at| at.elapsed() < HANDED_OVER_WITHIN);
        self.losses.retain(|_, losses| {
            losses.retain(|at| at.elapsed() < FREQUENT.1);
            !losses.is_empty()
        });
        self.losses.iter().filter(|(_, losses)| losses.len() >= FREQUENT.0).map(|(group, _)| *group).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_recent_losses_without_a_hand_over_count() {
        let [lost, handed_over] = [1, 2].map(PartitionId);
        let mut elections = Elections::default();
        for _ in 0..FREQUENT.0 {
            assert!(elections.unsteady().is_empty());
            elections.note_hand_over(handed_over);
            elections.note_end_of_term(handed_over);
            elections.note_end_of_term(lost);
        }
        assert_eq!(elections.unsteady(), [lost]);
        tokio::time::advance(FREQUENT.1).await;
        assert!(elections.unsteady().is_empty());
    }
}
