//! Pauses after a replica has refused a snapshot, for example because its disk is full. Without them, the leader would
//! send the whole snapshot again every second, for as long as the disk stays full.

use meridian_base::key::ReplicaId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};

/// The pause after the first refusal. Each further refusal doubles it.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause. A replica that has room again waits for this long at most.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The last pause for each replica that refuses snapshots of one group.
#[derive(Default)]
pub(crate) struct SnapshotRefusals(Mutex<BTreeMap<ReplicaId, Duration>>);

impl SnapshotRefusals {
    /// Notes a refusal. Returns how long to wait before the next attempt.
    pub(crate) fn refused(&self, by: ReplicaId) -> Duration {
        let mut pauses = self.0.lock();
        let pause = pauses.get(&by).map_or(PAUSE_MIN, |last| (*last * 2).min(PAUSE_MAX));
        pauses.insert(by, pause);
        pause
    }

    /// Notes that a replica has installed a snapshot.
    pub(crate) fn installed(&self, by: ReplicaId) {
        self.0.lock().remove(&by);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_until_a_snapshot_is_installed() {
        let refusals = SnapshotRefusals::default();
        let pauses = |by| (0..6).map(|_| refusals.refused(ReplicaId(by)).as_secs()).collect::<Vec<_>>();
        assert_eq!(pauses(1), [1, 2, 4, 8, 16, 30]);
        assert_eq!(refusals.refused(ReplicaId(2)), PAUSE_MIN, "another replica");
        refusals.installed(ReplicaId(1));
        assert_eq!(refusals.refused(ReplicaId(1)), PAUSE_MIN);
    }
}
