//! The replicas that get a snapshot from this leader, or catch up after one.
//!
//! Such a replica needs the entries after its snapshot. If the leader purged them, it would have to send another snapshot, and
//! under heavy writes the replica would never catch up.

use meridian_base::key::ReplicaId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A receiver is forgotten when it has made no progress for this long.
const PATIENCE: Duration = Duration::from_secs(60);

struct Receiver {
    /// It has the log up to this index, or will have it when it has installed its snapshot.
    index: u64,
    advanced_at: Instant,
}

/// The receivers of one leader.
#[derive(Default)]
pub(crate) struct Receivers(Mutex<BTreeMap<ReplicaId, Receiver>>);

impl Receivers {
    /// Notes that the transfer of the snapshot at `snapshot_index` has begun, or has made progress.
    pub(crate) fn advance(&self, to: ReplicaId, snapshot_index: u64) {
        self.0.lock().insert(to, Receiver { index: snapshot_index, advanced_at: Instant::now() });
    }

    /// The lowest index after which a receiver needs the log.
    pub(crate) fn slowest(&self) -> Option<u64> {
        self.0.lock().values().map(|receiver| receiver.index).min()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the receivers, each with the index after which it needs the log. `matched` has the last index of each other
    /// member, and is empty unless this replica leads. A receiver that has reached `caught_up` is forgotten.
    pub(crate) fn follow(&self, matched: &BTreeMap<ReplicaId, u64>, caught_up: u64) -> BTreeMap<ReplicaId, u64> {
        let mut receivers = self.0.lock();
        receivers.retain(|id, receiver| {
            let Some(&matched) = matched.get(id) else { return false };
            if matched > receiver.index {
                *receiver = Receiver { index: matched, advanced_at: Instant::now() };
            }
            matched < caught_up.max(receiver.index) && receiver.advanced_at.elapsed() < PATIENCE
        });
        receivers.iter().map(|(id, receiver)| (*id, receiver.index)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_receiver_counts_until_it_has_caught_up_or_stands_still() {
        const TO: ReplicaId = ReplicaId(2);
        let receivers = Receivers::default();
        let needs = |matched| receivers.follow(&BTreeMap::from([(TO, matched)]), 900).get(&TO).copied();
        receivers.advance(TO, 100);
        assert_eq!(needs(0), Some(100));
        for matched in [200, 300, 400] {
            tokio::time::advance(PATIENCE / 2).await;
            assert_eq!(needs(matched), Some(matched));
        }
        assert_eq!(needs(900), None);

        receivers.advance(TO, 100);
        tokio::time::advance(PATIENCE).await;
        assert_eq!(needs(0), None);

        receivers.advance(TO, 100);
        assert!(receivers.follow(&BTreeMap::new(), 900).is_empty(), "this replica no longer leads");
    }
}
