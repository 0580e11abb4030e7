//! The writes that a leader makes for itself: holds, and the closing of times.

use super::Partition;
use futures_util::future::BoxFuture;
use meridian_base::error::Error;
use meridian_kv as kv;
use tokio::time::Instant;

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

    /// Writes the holds of ranges that wait for the next entry. If that fails, they go on waiting.
    pub(crate) async fn write_range_holds(&self, deadline: Instant) {
        if self.hold_use.ranges.has_unwritten() {
            let _failed = self.write_own(kv::Op::Close { until: 0 }, deadline).await;
        }
    }
}
