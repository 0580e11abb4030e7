//! Lets writes for which no client waits share the next log entry of their partition.
//!
//! An entry costs about as much as a hundred writes in it. The last steps of a transaction over several partitions come after
//! its client has the answer. So they are *deferred*: they stay in the [queue](super::queue) until another write needs an entry.
//! They still hold locks, so a request that meets one *hurries* the transaction.
//!
//! Invariant: no write is deferred for longer than [`DEFERRAL_MAX`]. So a hurry may be lost or forgotten.

use super::{CommittedWrite, Partition};
use crate::limits::admission::WritePermit;
use meridian_base::error::Error;
use meridian_kv::{self as kv, TransactionId};
use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Shortest deferral. It is enough for a near client to read some rows and send its next commit.
const DEFERRAL_MIN: Duration = Duration::from_millis(5);
/// Longest deferral. Two of them end well before a participant asks for the outcome.
const DEFERRAL_MAX: Duration = Duration::from_millis(50);
/// Between these limits, a deferral lasts as long as this many entries take.
const DEFERRAL_ENTRIES: u32 = 4;
/// A partition forgets its hurried transactions when it has this many.
const HURRIED_MAX: usize = 256;

/// Decides for how long the writes of one partition are deferred.
#[derive(Default)]
pub(super) struct Deferrals {
    /// The moving average of the time from proposing an entry to applying it.
    entry_time: Duration,
    hurried: BTreeSet<TransactionId>,
}

impl Deferrals {
    pub(super) fn note_entry(&mut self, took: Duration) {
        self.entry_time = (3 * self.entry_time + took.min(DEFERRAL_MAX)) / 4;
    }

    fn length(&self) -> Duration {
        (DEFERRAL_ENTRIES * self.entry_time).clamp(DEFERRAL_MIN, DEFERRAL_MAX)
    }

    /// Returns whether the transaction was not hurried before.
    pub(super) fn hurry(&mut self, id: TransactionId) -> bool {
        if self.hurried.len() == HURRIED_MAX {
            self.hurried.clear();
        }
        self.hurried.insert(id)
    }

    fn is_hurried(&self, id: TransactionId) -> bool {
        self.hurried.contains(&id)
    }

    /// Whether one of these writes is a step of a hurried transaction.
    pub(super) fn has_hurried(&self, writes: &[kv::Write]) -> bool {
        writes.iter().any(|write| matches!(&write.op, kv::Op::Step(step) if self.is_hurried(step.id)))
    }
}

impl Partition {
    /// As [`Self::write_all`], for deferred writes. They do not wait for locks.
    pub async fn write_deferred(
        &self,
        writes: Vec<kv::Write>,
        permit: WritePermit,
    ) -> Vec<Result<CommittedWrite, Error>> {
        let until = Instant::now() + self.queue.deferrals(Deferrals::length);
        let permit = Arc::new(permit);
        let mut written = pin!(self.write_once(writes, &permit, Some(until)));
        if let Ok((results, _)) = timeout_at(until, &mut written).await {
            return results;
        }
        self.queue.end_deferrals(until);
        written.await.0
    }

    /// Defers no step of this transaction from now on. Returns whether that is news.
    pub fn hurry(&self, id: TransactionId) -> bool {
        self.queue.hurry(id)
    }

    /// Whether [`Self::hurry`] was called for this transaction.
    #[must_use]
    pub fn is_hurried(&self, id: TransactionId) -> bool {
        self.queue.deferrals(|deferrals| deferrals.is_hurried(id))
    }
}
