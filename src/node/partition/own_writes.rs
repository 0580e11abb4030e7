//! The writes that a leader makes for itself: holds, empty entries, and the closing of times.

use super::Partition;
use crate::machines::watchers::{KEYSPACE_HOLD, WATCH_HOLD};
use futures_util::future::BoxFuture;
use meridian_base::{error::Error, key::Span};
use meridian_kv as kv;
use meridian_raft::WriteError;
use std::sync::Arc;
use tokio::time::Instant;

impl Partition {
    /// Writes an operation without a session, and waits until it is applied.
    #[inline(never)]
    pub(crate) fn write_own(&self, op: kv::Op, deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // The writes behind this hold are in the history of a watch, also those that are proposed before it is applied.
            let is_for_watches = matches!(op, kv::Op::Hold { id: WATCH_HOLD | KEYSPACE_HOLD, .. });
            let has_neighbours = || self.group.read(|machine, _| *machine.store().span() != Span::all());
            let _coming = (is_for_watches && has_neighbours()).then(|| Arc::clone(&self.queue.coming_holds));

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
        let queue = Arc::downgrade(&self.queue);
        let end_entry = move |error: Option<&WriteError>| {
            if let Some((queue, number)) = queue.upgrade().zip(number) {
                queue.confirmations.end_entry(number, error);
            }
        };

        let command = command.encode_with(Some(kv::UpkeepQuota::STEP), versions);
        self.group.write_awake(command, deadline, end_entry).await.map(drop)
    }

    /// Writes the holds of ranges that wait for the next entry. If that fails, they go on waiting.
    pub(crate) async fn write_range_holds(&self, deadline: Instant) {
        if self.hold_use.ranges.has_unwritten() {
            let _failed = self.write_own(kv::Op::Close { until: 0 }, deadline).await;
        }
    }
}
