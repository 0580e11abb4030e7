//! Limits the memory that answers take until clients have read them.
//!
//! A client may read slowly or not at all, and still send more requests. So rows are copied into answers only while the
//! bytes of all waiting answers are below a limit. Bytes count until their last slice is dropped
//! ([`ResponseBudget::count`]), whether they are in an answer that waits for other partitions, in a queue, or in a
//! connection's buffer.
//!
//! As the budget fills, scans first stop reading ahead, and then get shorter pages. Next, the pipelines that hold most wait. When
//! the budget is used up, all large answers wait, and the server closes connections that read nothing.
//!
//! Invariants:
//! * code that copies many bytes checks for room first, and counts the bytes in the same poll. So each thread can
//!   exceed the limit by at most one long answer to a read;
//! * answers of up to [`SMALL_RESPONSE_BYTES`] do not wait for room. So clients that do not read cannot block all
//!   others. Only scans of partitions whose average row is larger than this wait even if their answers will be small,
//!   because the size is not known in advance.

use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind};
use meridian_telemetry as telemetry;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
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
/// One client can take this part of what is left of the budget. For a lone client, that is a quarter of all.
const SHARE_PART: u64 = 3;
/// Scans read ahead while less than this part of the budget is used.
const READ_AHEAD_PART: u64 = 4;
/// Pages are not cut to sizes between these two. The allocator reuses freed memory best if there are few sizes.
const SHORT_PAGE_BYTES: u64 = 48 << 10;
const LONG_PAGE_BYTES: u64 = 1 << 20;
/// How often a waiting request checks whether its limit has risen.
const CHECK_LIMIT_EVERY: Duration = Duration::from_millis(100);

/// The bytes of the answers that clients have not read yet.
#[derive(Debug, Default)]
pub struct ResponseBudget {
    /// Not used in a share.
    bytes_max: AtomicU64,
    used: AtomicU64,
    /// Notified when the bytes fall below the limit.
    freed: Notify,
    /// Notified with each heartbeat while the budget is used up.
    used_up: Notify,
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
                let freed = held - bytes;
                let limit = budget.limit();
                let before = budget.used.fetch_sub(freed, Ordering::Relaxed);
                // The limit of a share can rise by the same bytes.
                if before >= limit && before - freed < limit + freed {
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
        Arc::new(Self { bytes_max: bytes_max.into(), ..Self::default() })
    }

    /// The share of one client. Its bytes count for the whole budget, too.
    #[must_use]
    pub fn share(self: &Arc<Self>) -> Arc<Self> {
        Arc::new(Self { whole: Some(Arc::clone(self)), ..Self::default() })
    }

    pub(super) fn resize(&self, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
        if !self.has_room() {
            self.used_up.notify_waiters();
        }
    }

    /// Waits for the next heartbeat at which the budget is used up.
    pub async fn until_exhausted(&self) {
        self.used_up.notified().await;
    }

    /// The shares of clients shrink as the budget fills, so the client that holds most waits first.
    fn limit(&self) -> u64 {
        let Some(whole) = &self.whole else { return self.bytes_max.load(Ordering::Relaxed) };
        let (used, limit) = whole.used();
        (limit.saturating_sub(used) / SHARE_PART).max(SMALL_RESPONSE_BYTES)
    }

    /// The bytes that a scan may read ahead now.
    #[must_use]
    pub fn read_ahead_bytes(&self) -> u64 {
        let (used, limit) = self.used();
        (limit / READ_AHEAD_PART).saturating_sub(used)
    }

    /// Most bytes of the next page of a scan or a watch. Long pages leave the last third to answers that cannot be divided.
    #[must_use]
    pub fn page_bytes_max(&self) -> u64 {
        let (used, limit) = self.whole.as_deref().unwrap_or(self).used();
        let left = if self.has_room() { (limit / 3 * 2).saturating_sub(used) } else { 0 };
        match left / 4 {
            long @ LONG_PAGE_BYTES.. => long,
            short => short.clamp(SMALL_RESPONSE_BYTES, SHORT_PAGE_BYTES),
        }
    }

    fn with_whole(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.whole.as_deref())
    }

    /// The share or the whole budget, if it is used up.
    fn exhausted(&self) -> Option<&Self> {
        self.with_whole().find(|budget| budget.used.load(Ordering::Relaxed) >= budget.limit())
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
        (self.used.load(Ordering::Relaxed), self.limit())
    }

    /// Whether the bytes are below the limit.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.exhausted().is_none()
    }

    /// The longest row that a get may copy now. A client that reads its answers is not held up by those that do not, as long as
    /// its call is small.
    #[must_use]
    pub fn row_bytes_max(&self) -> u64 {
        let holds_little = || self.whole.is_some() && self.used.load(Ordering::Relaxed) < SMALL_RESPONSE_BYTES;
        match self.has_room() {
            true => u64::MAX,
            false if holds_little() => super::request_ledger::SMALL_CALL_BYTES,
            false => SMALL_RESPONSE_BYTES,
        }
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
            let check_at = until.min(Instant::now() + CHECK_LIMIT_EVERY);
            if used >= limit && timeout_at(check_at, freed).await.is_err() && check_at == until {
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
        let error = Error::new(ErrorKind::Overloaded, message).retry_after(RETRY_MS);
        error.with("budget", "answer_bytes").with("limit", limit).with("used", used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn reading_ahead_gives_way_first_and_then_long_pages_and_the_largest_holders() {
        const MIB: u64 = 1 << 20;
        let budget = ResponseBudget::new(24 * MIB);
        let [greedy, modest] = [budget.share(), budget.share()];
        let mut holds = [greedy.hold(), modest.hold(), budget.hold()];
        holds[0].set(2 * MIB);
        holds[1].set(MIB);

        let mut open_beside = |others_mib: u64| {
            holds[2].set(others_mib * MIB);
            [budget.read_ahead_bytes() > 0, budget.page_bytes_max() >= MIB, greedy.has_room(), modest.has_room()]
        };
        assert_eq!(open_beside(0), [true; 4]);
        assert_eq!(open_beside(4), [false, true, true, true]);
        assert_eq!(open_beside(10), [false, false, true, true]);
        assert_eq!(open_beside(16), [false, false, false, true]);
        assert_eq!(open_beside(21), [false; 4]);
    }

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
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::Overloaded, None));
        let mut waits = Box::pin(budget.wait_for_room(soon()));
        assert!(waits.as_mut().now_or_never().is_none());
        assert_eq!(slice[0], 1);
        drop(slice);
        waits.now_or_never().expect("there is room again").unwrap();
        drop(second);
        assert_eq!(budget.used().0, 0);
    }
}
