//! Limits the bytes per second that a node sends as snapshots, over all transfers. Replicas that are rebuilt or moved
//! thus leave bandwidth for clients. It also limits the memory of the pieces that wait for an answer.
//!
//! Invariant: pieces leave in the order in which they were announced. Each one waits for the time that those before it
//! need at their rates.

use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// The least rate that follows a link: half of a gigabit network. On slower links, the window of the link limits the
/// transfers.
const AUTO_BYTES_PER_S_MIN: u64 = 64 << 20;
/// Pieces in flight may take this part of the free memory, and at least [`FLYING_BYTES_MIN`].
const FLYING_PART: u64 = 16;
const FLYING_BYTES_MIN: u64 = 2 << 20;

/// A rate that several transfers share.
#[derive(Debug)]
pub(crate) struct RateLimit {
    bytes_per_s: Option<u64>,
    /// When the pieces that were announced so far are through at this rate.
    free_at: Mutex<Option<Instant>>,
    flying_bytes: AtomicU64,
    flying_bytes_max: AtomicU64,
}

/// Counts a piece until this is dropped.
pub(super) struct FlyingPiece<'a> {
    limit: &'a RateLimit,
    bytes: u64,
}

impl Drop for FlyingPiece<'_> {
    fn drop(&mut self) {
        self.limit.flying_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl RateLimit {
    /// A limit of `bytes_per_s`, at least 1. With `None`, transfers take half of what their link carries.
    pub(crate) fn new(bytes_per_s: Option<u64>) -> Self {
        Self { bytes_per_s, free_at: Mutex::default(), flying_bytes: 0.into(), flying_bytes_max: u64::MAX.into() }
    }

    pub(crate) fn set_free_memory(&self, bytes: u64) {
        self.flying_bytes_max.store((bytes / FLYING_PART).max(FLYING_BYTES_MIN), Relaxed);
    }

    pub(super) fn flying_bytes_max(&self) -> u64 {
        self.flying_bytes_max.load(Relaxed)
    }

    /// Reserves the memory of a piece. The only piece of a transfer always gets it, so that transfers never wait for each other.
    pub(super) fn reserve(&self, bytes: u64, is_only: bool) -> Option<FlyingPiece<'_>> {
        let flying = self.flying_bytes.fetch_add(bytes, Relaxed) + bytes;
        let piece = FlyingPiece { limit: self, bytes };
        (is_only || flying <= self.flying_bytes_max()).then_some(piece)
    }

    /// Announces a piece of this size, for a link whose rate may have been measured. Waits until it may be sent.
    pub(crate) async fn take(&self, bytes: usize, link_bytes_per_s: Option<u64>) {
        let auto = (link_bytes_per_s.unwrap_or(0) / 2).max(AUTO_BYTES_PER_S_MIN);
        let bytes_per_s = self.bytes_per_s.unwrap_or(auto).max(1);
        let begin = {
            let mut free_at = self.free_at.lock();
            let now = Instant::now();
            let begin = free_at.map_or(now, |at| at.max(now));
            *free_at = Some(begin + Duration::from_secs_f64(bytes as f64 / bytes_per_s as f64));
            begin
        };
        sleep_until(begin).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_keep_to_their_memory_but_each_transfer_gets_one() {
        let limit = RateLimit::new(None);
        limit.set_free_memory(80 << 20);
        for _ in 0..2 {
            let pieces = Vec::from_iter((0..9).filter_map(|_| limit.reserve(1 << 20, false)));
            assert_eq!(pieces.len(), 5);
            assert!(limit.reserve(1 << 20, true).is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_share_the_rate_and_unused_time_is_lost() {
        let rate_limit = RateLimit::new(Some(1_000));
        let began = Instant::now();
        rate_limit.take(500, Some(1 << 30)).await;
        assert_eq!(began.elapsed(), Duration::ZERO, "the first goes at once");
        tokio::join!(rate_limit.take(1_000, None), rate_limit.take(250, None));
        assert_eq!(began.elapsed().as_millis(), 1_500, "500 and 1,000 bytes are before the last");
        tokio::time::sleep(Duration::from_secs(60)).await;
        let again = Instant::now();
        rate_limit.take(2_000, None).await;
        rate_limit.take(1, None).await;
        assert_eq!(again.elapsed().as_millis(), 2_000);
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_setting_transfers_take_half_of_a_fast_link() {
        for (link, seconds) in [(None, 16), (Some(1 << 20), 16), (Some(128 << 20), 16), (Some(1 << 30), 2)] {
            let rate_limit = RateLimit::new(None);
            let began = Instant::now();
            rate_limit.take(1 << 30, link).await;
            rate_limit.take(1, link).await;
            assert_eq!(began.elapsed().as_secs(), seconds, "{link:?}");
        }
    }
}
