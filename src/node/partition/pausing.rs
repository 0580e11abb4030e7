//! Holds back writes at a leader, so that a [pause](crate::machines::pauses) stays intact.
//!
//! | a write that is | while an older reader pauses its rows |
//! |---|---|
//! | new | waits before it enters the queue |
//! | in the queue, in flight, or waiting for a lock | goes on, and the reader waits for it |
//! | a part of a transaction over several partitions | is refused, and its coordinator tries again |
//! | the expiry of a row | gets an entry of its own, which waits |
//!
//! All this is advice: a write that passes only makes the reader begin again.

use super::Partition;
use crate::machines::{lock_waits::LockWaits, pauses::Pause};
use futures_util::future::BoxFuture;
use meridian_base::key::version_at;
use meridian_kv as kv;
use tokio::time::{Instant, timeout_at};

/// A write that has waited for pauses. Younger readers wait until this is dropped.
pub(super) struct GroupMember<'a>(&'a LockWaits);

impl Drop for GroupMember<'_> {
    fn drop(&mut self) {
        if self.0.pauses().leave_group() {
            self.0.wake();
        }
    }
}

/// An entry that expires rows. All readers wait until this is dropped.
pub(crate) struct ExpiryInFlight<'a>(&'a LockWaits);

impl Drop for ExpiryInFlight<'_> {
    fn drop(&mut self) {
        self.0.pauses().end_expiry();
        if !self.0.pauses().is_empty() {
            self.0.wake();
        }
    }
}

impl Partition {
    /// Pauses the writes of some rows, and waits until the earlier ones have ended. Returns false if the pause lapses before.
    /// `on_lock` is called with each lock for which it waits.
    pub fn begin_pause<'a>(&'a self, pause: Pause, on_lock: &'a (dyn Fn(&kv::Lock) + Sync)) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let waits = &*self.lock_waits;
            let Some(until) = waits.pauses().add(pause.clone()) else { return false };
            let lock = || self.group.read(|machine, _| machine.store().writer_of_set(&pause.keys));
            let is_free = || lock().inspect(on_lock).is_none() && !waits.goes_before(&pause);

            while waits.wait(until, is_free).await && timeout_at(until, self.queue.flushed()).await.is_ok() {
                // A write that was in flight may have taken a lock, or have met one and wait for it now.
                if waits.goes_before(&pause) {
                    continue;
                }
                let armed = self.group.read(|machine, _| {
                    let store = machine.store();
                    store.writer_of_set(&pause.keys).is_none().then(|| waits.pauses().arm(pause.id, store))
                });
                if let Some(is_armed) = armed {
                    return is_armed;
                }
            }

            waits.pauses().remove(pause.id);
            false
        })
    }

    /// Waits while older readers pause rows of these writes. Keep the result until the writes are in the queue.
    pub(super) async fn wait_for_readers(&self, writes: &[kv::Write], deadline: Instant) -> Option<GroupMember<'_>> {
        let may_wait = |op: &&kv::Op| !matches!(op, kv::Op::Step(_));
        let ops = writes.iter().map(|write| &write.op).filter(may_wait);
        self.wait_in_group(|keys| ops.clone().any(|op| keys.is_written_by(op)), deadline).await
    }

    /// Waits while older readers pause any rows. Keep the result until the entry is applied.
    pub(crate) async fn wait_to_expire(&self, deadline: Instant) -> ExpiryInFlight<'_> {
        let _member = self.wait_in_group(|_| true, deadline).await;
        self.lock_waits.pauses().begin_expiry();
        ExpiryInFlight(&self.lock_waits)
    }

    async fn wait_in_group(
        &self,
        is_written: impl Fn(&kv::KeySet) -> bool,
        deadline: Instant,
    ) -> Option<GroupMember<'_>> {
        let pauses = self.lock_waits.pauses();
        let since = pauses.join_group(version_at(self.context.time.now_ms()), &is_written)?;
        let member = GroupMember(&self.lock_waits);

        // A write must not fail because of a reader, so it keeps half of its time for the log.
        let latest = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        while Instant::now() < latest {
            let ended = pauses.ended();
            let Some(until) = pauses.held_until(since, &is_written) else { break };
            let _lapsed = timeout_at(until.min(latest), ended).await;
        }
        Some(member)
    }
}
