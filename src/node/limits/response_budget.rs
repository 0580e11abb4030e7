//! Limits the memory that answers take until clients have read them.
//!
//! A client may read slowly or not at all, and still send more requests. So rows are copied into answers only while the
//! bytes of all waiting answers are below a limit. Bytes count until their last slice is dropped
//! ([`ResponseBudget::count`]), whether they are in an answer that waits for other partitions, in a queue, or in a
//! connection's buffer.
//!
//! Invariants:
//! * code that copies many bytes checks for room first, and counts the bytes in the same poll. So each thread can
//!   exceed the limit by at most one long answer to a read;
//! * answers of up to [`SMALL_RESPONSE_BYTES`] do not wait for room. So clients that do not read cannot block all
//!   others. Only scans of partitions whose average row is larger than this wait even if their answers will be small,
//!   because the size is not known in advance.

use bytes::Bytes;
use meridian_base::error::{Error, Reason};
use meridian_telemetry as telemetry;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// Answers of up to this size are sent even if the budget is used up.
pub const SMALL_RESPONSE_BYTES: u64 = 16 << 10;
/// Shorter pieces are not counted, because counting one costs as much as copying it.
const COUNTED_BYTES_MIN: usize = 1 << 10;
/// A client whose request was refused should try again after this time.
const RETRY_MS: u32 = 500;
/// One client can take this part of the budget.
const SHARE_PART: u64 = 4;

/// The bytes of the answers that clients have not read yet.
#[derive(Debug)]
pub struct ResponseBudget {
    bytes_max: u64,
    used: AtomicU64,
    /// Notified when the bytes fall below the limit.
    freed: Notify,
    /// The budget of the node, if this is a share of it.
    whole: Option<Arc<Self>>,
}

/// A number of bytes that count until this is dropped.
#[derive(Debug)]
pub struct HeldBytes {
    bytes: u64,
    budget: Arc<ResponseBudget>,
}

impl HeldBytes {
    /// Changes the number.
    pub fn set(&mut self, bytes: u64) {
        let held = std::mem::replace(&mut self.bytes, bytes);
        for budget in self.budget.with_whole() {
            if bytes > held {
                budget.used.fetch_add(bytes - held, Ordering::Relaxed);
            } else if bytes < held {
                let before = budget.used.fetch_sub(held - bytes, Ordering::Relaxed);
                if before >= budget.bytes_max && before - (held - bytes) < budget.bytes_max {
                    budget.freed.notify_waiters();
                }
            }
        }
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Bytes that count until this is dropped.
struct Counted {
    bytes: Bytes,
    _held: HeldBytes,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ResponseBudget {
    /// A budget of `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self { bytes_max, used: AtomicU64::new(0), freed: Notify::new(), whole: None })
    }

    /// The share of one client. Its bytes count for the whole budget, too.
    #[must_use]
    pub fn share(self: &Arc<Self>) -> Arc<Self> {
        let bytes_max = self.bytes_max.div_ceil(SHARE_PART);
        Arc::new(Self { bytes_max, used: AtomicU64::new(0), freed: Notify::new(), whole: Some(Arc::clone(self)) })
    }

    fn with_whole(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.whole.as_deref())
    }

    /// The share or the whole budget, if it is used up.
    fn exhausted(&self) -> Option<&Self> {
        self.with_whole().find(|budget| budget.used.load(Ordering::Relaxed) >= budget.bytes_max)
    }

    /// Returns the same bytes, which count until their last slice is dropped.
    #[must_use]
    pub fn count(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        if bytes.len() < COUNTED_BYTES_MIN {
            return bytes;
        }
        let mut held = self.hold();
        held.set(bytes.len() as u64);
        Bytes::from_owner(Counted { bytes, _held: held })
    }

    /// Counts an answer that grows. It has no bytes yet.
    #[must_use]
    pub fn hold(self: &Arc<Self>) -> HeldBytes {
        HeldBytes { bytes: 0, budget: Arc::clone(self) }
    }

    /// The bytes that count now, and the limit.
    #[must_use]
    pub fn used(&self) -> (u64, u64) {
        (self.used.load(Ordering::Relaxed), self.bytes_max)
    }

    /// Whether the bytes are below the limit.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.exhausted().is_none()
    }

    /// Waits until there is room, for at most half of the time until `deadline`.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub async fn wait_for_room(&self, deadline: Instant) -> Result<(), Error> {
        if self.has_room() { Ok(()) } else { Box::pin(self.wait(deadline)).await }
    }

    async fn wait(&self, deadline: Instant) -> Result<(), Error> {
        let now = Instant::now();
        let until = now + deadline.saturating_duration_since(now) / 2;
        while let Some(exhausted) = self.exhausted() {
            let mut freed = std::pin::pin!(exhausted.freed.notified());
            freed.as_mut().enable();
            let (used, limit) = exhausted.used();
            if used >= limit && timeout_at(until, freed).await.is_err() {
                return Err(exhausted.overloaded());
            }
        }
        Ok(())
    }

    /// The error for a request that found no room.
    #[must_use]
    pub fn overloaded(&self) -> Error {
        let (used, limit) = self.used();
        metrics::counter!(telemetry::ADMISSION_REJECTED_TOTAL, "budget" => "answer_bytes").increment(1);
        let message = format!(
            "{used} bytes of answers wait on this node until clients read them, and {limit} is the limit: read the answers \
             that were asked for, ask for less at once, or try again in {RETRY_MS} ms"
        );
        let error = Error::new(Reason::Overloaded, message).retry_after(RETRY_MS);
        error.with("budget", "answer_bytes").with("limit", limit).with("used", used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn bytes_count_until_their_last_slice_is_dropped() {
        let budget = ResponseBudget::new(10_000);
        let soon = || Instant::now() + Duration::from_secs(2);
        let first = budget.count(vec![1; 9_000].into());
        let slice = first.slice(5..6);
        drop(first);
        budget.wait_for_room(soon()).now_or_never().expect("there is room").unwrap();
        let second = budget.count(vec![2; 5_000].into());
        assert_eq!(budget.used(), (14_000, 10_000));
        let refused = budget.wait_for_room(soon()).await.unwrap_err();
        assert_eq!((refused.reason, refused.outcome), (Reason::Overloaded, None));
        let mut waits = Box::pin(budget.wait_for_room(soon()));
        assert!(waits.as_mut().now_or_never().is_none());
        assert_eq!(slice[0], 1);
        drop(slice);
        waits.now_or_never().expect("there is room again").unwrap();
        drop(second);
        assert_eq!(budget.used().0, 0);
    }
}
