//! The writes that a leader makes for itself: holds, empty entries, and the closing of times.

use super::Partition;
use futures_util::future::BoxFuture;
use meridian_base::error::Error;
use meridian_kv as kv;
use meridian_raft::WriteError;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

impl Partition {
    /// Writes an operation without a session, and waits until it is applied.
    #[inline(never)]
    pub(crate) fn write_own(&self, op: kv::Op, deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let write = kv::Write { session: None, op };
            let mut permit = self.write_permit(deadline);
            permit.admit(&write, 0)?;
            for result in self.write_all(vec![write], permit).await {
                result?.reply.answer.map_err(Error::from)?;
            }
            Ok(())
        })
    }

    /// Writes an entry without writes, which removes one quota of the rows that have expired. Call it only if [`Self::may_stamp`].
    pub(crate) async fn write_empty(&self, deadline: Instant) -> Result<(), WriteError> {
        if self.group.needs_waking() {
            self.group.wake(deadline).await;
        }

        let command = kv::Command { stamp: self.context.time.stamp(), writes: Vec::new() };
        let (versions, number) = self.queue.confirmations.begin_entry(command.stamp);
        let queue = std::sync::Arc::downgrade(&self.queue);
        let (sender, outcome) = oneshot::channel();
        self.group.propose(command.encode_within(Some(kv::UpkeepQuota::STEP), versions), move |result| {
            if let Some((queue, number)) = queue.upgrade().zip(number) {
                queue.confirmations.end_entry(number, result.as_ref().err());
            }
            let _given_up = sender.send(result.map(drop));
        });

        let outcome = timeout_at(deadline, outcome).await.map_err(|_elapsed| WriteError::Timeout)?;
        outcome.unwrap_or(Err(WriteError::Stopped { proposed: true }))
    }

    /// Writes the holds of ranges that wait for the next entry. If that fails, they go on waiting.
    pub(crate) async fn write_range_holds(&self, deadline: Instant) {
        if self.hold_use.ranges.has_unwritten() {
            let _failed = self.write_own(kv::Op::Close { until: 0 }, deadline).await;
        }
    }
}
