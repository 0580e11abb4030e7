//! Gets that wait for a turn before they read their row: at a hot row of transactions, or at a lock.

use crate::executor::{Call, pong};
use bytes::Bytes;
use meridian_base::error::Error;
use meridian_node::{LockPlace, ReservingRead, Waited, lock_deadline};
use meridian_proto::v1;
use meridian_telemetry as telemetry;
use std::time::Duration;
use tokio::time::Instant;

/// Longest wait of one request for a lock. The place of a dead client is free soon after its last request.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(2);
/// Longest wait for a turn at a hot row.
const TURN_WAIT_MAX: Duration = Duration::from_secs(10);
/// A request waits for a lock for this part of its time at most. After a quarter, a router would ask another replica.
const LOCK_WAIT_PART: u32 = 5;

/// How a get has waited. It must live until the row is read.
pub(super) enum QueueWait {
    AtLock(Waited),
    AtHotRow(Box<ReservingRead>),
}

impl QueueWait {
    /// Tells the caller whether its turn has come.
    pub(super) fn describe(&self, info: &mut v1::ReadInfo) {
        match self {
            Self::AtLock(waited) => {
                info.is_reserved = !waited.has_turn;
                info.waits_since = waited.since;
            }
            Self::AtHotRow(read) => info.is_reserved = read.is_out_of_turn(),
        }
    }
}

impl Call<'_> {
    /// Waits in the queue that the options name. `None`: the caller is in no queue.
    pub(super) async fn wait_for_turn(
        &self,
        key: &Bytes,
        options: &v1::ReadOptions,
    ) -> Result<Option<QueueWait>, Error> {
        if options.lock_waiter != 0 {
            return Ok(self.wait_for_lock(key, options).await?.map(QueueWait::AtLock));
        }
        Ok(self.reserve(key, options).await.map(Box::new).map(QueueWait::AtHotRow))
    }

    /// Waits for the turn of a transaction at a hot row, or ends it. The row is read in any case.
    async fn reserve(&self, key: &Bytes, options: &v1::ReadOptions) -> Option<ReservingRead> {
        let reservations = &self.partition.reservations;
        if options.release {
            reservations.release(key, options.reserve_for);
            return None;
        }
        if !self.partition.group().is_leader() {
            return None;
        }
        metrics::counter!(telemetry::LOCK_WAITS_TOTAL, "kind" => "reservation").increment(1);

        // Libraries before 0.8 do not ask again. They commit, and make the owner of the turn lose. So a get waits for as
        // long as its router allows.
        let now = Instant::now();
        let longest = TURN_WAIT_MAX.min(self.deadline.saturating_duration_since(now) / LOCK_WAIT_PART);
        let until = lock_deadline(self.deadline, true).max(now + longest);
        Some(reservations.reserve(key, options.reserve_for, until).await)
    }

    /// Waits in the queue of a lock, or leaves it. `None`: the waiter is in no queue.
    ///
    /// # Errors
    /// This replica does not lead. Its answer would let the waiter pass the queue.
    async fn wait_for_lock(&self, key: &Bytes, options: &v1::ReadOptions) -> Result<Option<Waited>, Error> {
        let group = self.partition.group();
        if !group.is_leader() {
            // The read wakes a group that sleeps, and waits for its election.
            self.wait_until_fresh(None).await?;
        }
        if !group.is_leader() {
            return Err(pong(self.node, self.partition.id));
        }
        let queues = &self.partition.lock_queues;
        if options.release {
            queues.leave(key, options.lock_waiter);
            return Ok(None);
        }
        let now = Instant::now();
        // The first request returns at once, so that the waiter knows its place if this leader fails.
        let (since, wait) = match options.waits_since {
            0 => (self.node.stamp(), Duration::ZERO),
            since => (since, LOCK_WAIT_MAX.min(self.deadline.saturating_duration_since(now) / LOCK_WAIT_PART)),
        };
        let is_free = || group.read(|machine, _| matches!(machine.store().get_within(key, None, 0), Ok(Ok(None))));
        let place = LockPlace { since, waiter: options.lock_waiter };
        if options.waits_since != 0 {
            queues.forget_other_place(key, place);
        }
        Ok(queues.wait(key, place, now + wait, is_free).await)
    }
}
