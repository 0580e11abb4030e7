//! Limits the requests that wait in a node for a partition without a quorum.
//!
//! Such a request goes round the replicas for up to a second, and then its client sends it again. At a thousand new calls a
//! second, these requests would take the CPU and the places in the pipelines from those for healthy partitions. So only
//! [`WAITING_MAX`] of them wait. They notice when the partition is back. The others are refused at once, and told to pause.
//!
//! Invariant: a request is refused only if the partition has been lost for [`BRIEF_MAX`], while others wait for it.

use meridian_base::{error::Error, key::PartitionId};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Most requests that wait for one lost partition.
const WAITING_MAX: usize = 64;
/// For this long, all requests wait for a lost partition. A connection may only have been interrupted.
const BRIEF_MAX: Duration = Duration::from_secs(1);
/// How often old entries are removed.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// A partition counts as lost for this long after a request has last found it so.
const REMEMBERED_FOR: Duration = Duration::from_secs(3);
/// Longest pause that a refusal asks for. Before that, it is half of the time for which the partition has been lost.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The partitions that requests have lately found without a quorum.
#[derive(Debug, Default)]
pub(crate) struct LostPartitions {
    state: Mutex<State>,
    /// Whether there is one. Usually there is none, and requests take no lock.
    is_any: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    lost: BTreeMap<PartitionId, Lost>,
    /// When to look for entries that are too old.
    sweep_at: Option<Instant>,
}

#[derive(Debug)]
struct Lost {
    since: Instant,
    confirmed_at: Instant,
    error: Error,
    /// Each request that waits has a clone.
    waiting: Arc<()>,
}

impl Lost {
    fn is_crowded(&self) -> bool {
        Arc::strong_count(&self.waiting) > WAITING_MAX
    }
}

/// The permit of a request to wait for a lost partition.
#[derive(Debug)]
pub(crate) struct Waiting {
    _counted: Arc<()>,
}

impl LostPartitions {
    /// Notes that a request has asked all replicas in vain. Returns a permit to go on, if one is left.
    pub(crate) fn note_lost(&self, partition: PartitionId, error: Error) -> Option<Waiting> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let new = || Lost { since: now, confirmed_at: now, error: error.clone(), waiting: Arc::default() };
        let lost = state.lost.entry(partition).or_insert_with(new);
        lost.confirmed_at = now;
        lost.error = error;
        self.is_any.store(true, Ordering::Relaxed);
        (!lost.is_crowded()).then(|| Waiting { _counted: Arc::clone(&lost.waiting) })
    }

    /// Notes that the partition has served a request, or may soon.
    pub(crate) fn note_alive(&self, partition: PartitionId) {
        if self.is_any.load(Ordering::Relaxed) {
            self.state.lock().lost.remove(&partition);
        }
    }

    /// The error for a request without a permit, if it must not wait for this partition.
    #[inline]
    pub(crate) fn refusal(&self, partition: PartitionId) -> Option<Error> {
        if self.is_any.load(Ordering::Relaxed) { self.look_up(partition) } else { None }
    }

    fn look_up(&self, partition: PartitionId) -> Option<Error> {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.sweep_at.is_none_or(|at| at <= now) {
            state.lost.retain(|_, lost| now < lost.confirmed_at + REMEMBERED_FOR);
            state.sweep_at = Some(now + SWEEP_EVERY);
            self.is_any.store(!state.lost.is_empty(), Ordering::Relaxed);
        }
        let lost = state.lost.get(&partition).filter(|lost| lost.is_crowded() && now >= lost.since + BRIEF_MAX)?;
        let pause = ((now - lost.since) / 2).min(PAUSE_MAX);
        Some(lost.error.clone().retry_after(pause.as_millis() as u32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::error::ErrorKind;
    use tokio::time::advance;

    const LOST: PartitionId = PartitionId(1);

    #[tokio::test(start_paused = true)]
    async fn requests_are_refused_only_while_many_wait_for_a_partition_that_stays_lost() {
        let partitions = LostPartitions::default();
        let note = || partitions.note_lost(LOST, Error::new(ErrorKind::NoQuorum, "lost"));
        let pause = |partition| partitions.refusal(partition).map(|error| error.retry_after_ms);
        let mut waiting: Vec<Waiting> = std::iter::from_fn(note).collect();
        assert_eq!(waiting.len(), WAITING_MAX);
        assert_eq!(pause(LOST), None, "the loss may be brief");
        advance(BRIEF_MAX).await;
        assert_eq!([pause(LOST), pause(PartitionId(2))], [Some(500), None]);
        waiting.pop();
        assert_eq!(pause(LOST), None);
        waiting.extend(note());
        assert_eq!(pause(LOST), Some(500));
        partitions.note_alive(LOST);
        assert_eq!(pause(LOST), None);

        waiting.extend(std::iter::from_fn(note));
        advance(REMEMBERED_FOR).await;
        assert_eq!(pause(LOST), None);
        assert!(!partitions.is_any.load(Ordering::Relaxed));
    }
}
