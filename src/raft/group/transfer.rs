//! Transfers the leadership of a group.
//!
//! openraft cannot cancel a transfer: the leader refuses writes and stops its heartbeats until an election. And the successor
//! campaigns only if it gets the last entries within an election timeout. On a full link that takes longer, and the group would
//! have no leader for seconds. So the leader first holds new writes until the successor has all entries.

use super::members::{LAG_MAX, MembersError, POLL_EVERY};
use crate::replica::running::RunningReplica;
use meridian_base::key::ReplicaId;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Time limit for openraft to accept a transfer.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(5);
/// Writes are held for this long at most, besides two round trips.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);
/// After writes were held in vain, they are not held again for this long, unless the successor has shown that it is near.
const HOLD_AGAIN_AFTER: Duration = Duration::from_secs(10);

impl RunningReplica {
    /// See [`Group::transfer`](super::Group::transfer).
    pub(crate) async fn transfer(&self, to: ReplicaId) -> Result<(), MembersError> {
        self.wake_and_confirm(Instant::now() + TRANSFER_DEADLINE).await;
        if to == self.me.id {
            return self.view().map(drop);
        }

        // The successor must get its entries at once, even if the quorum does not need it.
        self.server.pace.note_reader(to);
        self.wait_until_near(to).await?;

        // Callers try again at once. With a hold for each attempt, a slow follower would stop most writes of the group.
        let held_in_vain_at = *self.held_in_vain_at.lock();
        if held_in_vain_at.is_some_and(|at| at.elapsed() < HOLD_AGAIN_AFTER) {
            self.wait_for_present_entries(to).await?;
        }

        let _writes_wait = self.held_writes.begin();
        if let Err(error) = self.wait_for_last_entries(to).await {
            *self.held_in_vain_at.lock() = Some(Instant::now());
            return Err(error);
        }
        match timeout_at(Instant::now() + TRANSFER_DEADLINE, self.raft.trigger().transfer_leader(to.0)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_stopped)) => Err(MembersError::Stopped),
            Err(_elapsed) => Err(MembersError::Timeout),
        }
    }

    /// Waits until `to` answers, and lacks only a few entries.
    async fn wait_until_near(&self, to: ReplicaId) -> Result<(), MembersError> {
        // A group that has just woken has an answer of a quorum. Answers of the other members follow within a heartbeat.
        let heartbeat = Duration::from_millis(self.hub.config.heartbeat_ms);
        let answers_by = Instant::now() + 2 * heartbeat + 2 * self.quorum_round_trip();

        while self.lag_of(to)?.is_none_or(|lag| lag > LAG_MAX) {
            if Instant::now() >= answers_by {
                return Err(not_caught_up(to));
            }
            sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    /// Waits until `to` has the entries that exist now, while writes go on. Fails if that takes longer than a hold.
    async fn wait_for_present_entries(&self, to: ReplicaId) -> Result<(), MembersError> {
        let until = self.end_of_catch_up();
        let wanted = self.view()?.last;

        while self.view()?.matched(to.0).is_none_or(|matched| matched < wanted) {
            if Instant::now() >= until {
                return Err(not_caught_up(to));
            }
            sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    fn end_of_catch_up(&self) -> Instant {
        Instant::now() + CATCH_UP_MAX + 2 * self.server.network.longest_round_trip()
    }

    /// Waits until `to` has all entries. Fails if it gets them too slowly.
    async fn wait_for_last_entries(&self, to: ReplicaId) -> Result<(), MembersError> {
        let until = self.end_of_catch_up();
        let mut metrics = self.raft.metrics();
        let first_lag = self.lag_of(to)?;

        loop {
            metrics.borrow_and_update();
            let lag = self.lag_of(to)?;
            if lag == Some(0) {
                return Ok(());
            }

            // If this leader's disk hangs, an election is better than keeping the leader. A successor without progress does not
            // prove that: one append of a mebibyte takes seconds on a thin link.
            if Instant::now() >= until {
                let is_stuck = lag.is_some() && lag >= first_lag && !self.has_stored_all()?;
                return if is_stuck { Ok(()) } else { Err(not_caught_up(to)) };
            }
            if let Ok(Err(_stopped)) = timeout(POLL_EVERY, metrics.changed()).await {
                return Err(MembersError::Stopped);
            }
        }
    }

    /// Whether the disk of this leader has all its entries.
    fn has_stored_all(&self) -> Result<bool, MembersError> {
        Ok(self.view()?.lag.get(&self.me.id.0) == Some(&0))
    }

    /// The number of entries that a voter lacks. `None` if it has not answered lately.
    fn lag_of(&self, voter: ReplicaId) -> Result<Option<u64>, MembersError> {
        let view = self.view()?;
        if !view.membership.voter_ids().any(|id| id == voter.0) {
            return Err(MembersError::Refused(format!("{voter} is not a voter")));
        }
        Ok(view.lag.get(&voter.0).copied())
    }
}

fn not_caught_up(to: ReplicaId) -> MembersError {
    MembersError::Refused(format!("{to} has not caught up"))
}
