//! Limits the share of a node that one store takes, so that a tenant that floods requests leaves the cores to its neighbours.
//!
//! A request above the rate waits for its turn. A refusal would not help: the client would send the next request at once, and
//! refusing one costs nearly as much as answering it.

use meridian_etcd::Fault;
use meridian_placement::ETCD_KEYSPACE;
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// After a pause, a store may send the requests of this time at once.
const BURST: Duration = Duration::from_millis(250);
/// This many bytes of a message cost as much as a request.
const REQUEST_BYTES: u64 = 16 << 10;
/// A long reply delays the next requests by at most this time, so that they meet their deadlines.
const REPLY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Reading this many keys costs as much as a request.
const REQUEST_KEYS: u64 = 1_024;

/// The rate that a node allows each named store.
#[derive(Debug, Default)]
pub(super) struct Rate {
    pub(super) requests_per_s: AtomicU64,
    /// How many stores the cluster has.
    pub(super) stores: AtomicUsize,
}

impl Rate {
    /// `None`: there is no limit.
    pub(super) fn of(&self, store: &str) -> Option<u64> {
        let has_neighbours = store != ETCD_KEYSPACE && self.stores.load(Relaxed) > 1;
        Some(self.requests_per_s.load(Relaxed)).filter(|rate| has_neighbours && *rate > 0)
    }
}

/// Each kind of work has the full rate. So a store that floods puts keeps its leases, and gets its events.
#[derive(Clone, Copy, Debug)]
pub enum Lane {
    /// Calls, and the requests of a stream of watches.
    Requests,
    /// Renewals of leases.
    Renewals,
    /// Messages to watchers. Four count as one request.
    Events,
    /// The keys that ranges read or delete on this node. They are counted afterwards, and delay the next step of any range.
    Keys,
}

/// For each lane: when the work that it has accepted would end at the allowed rate.
#[derive(Debug, Default)]
pub struct Pace([Mutex<Option<Instant>>; 4]);

fn cost(bytes: u64, per_s: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / REQUEST_BYTES as f64 / per_s as f64)
}

impl Pace {
    /// Waits for the turn of a message of this size. `per_s` is above 0.
    ///
    /// # Errors
    /// `too many requests`, at the deadline, if the turn would come after it.
    pub async fn wait(&self, lane: Lane, bytes: usize, per_s: u64, deadline: Instant) -> Result<(), Fault> {
        let now = Instant::now();
        let turn = {
            let mut busy_until = self.0[lane as usize].lock();
            let begins = busy_until.map_or(now, |until| until.max(now));
            let turn = now + (begins - now).saturating_sub(BURST);
            if turn <= deadline.max(now) {
                let fixed = match lane {
                    Lane::Requests | Lane::Renewals => REQUEST_BYTES,
                    Lane::Events => REQUEST_BYTES / 4,
                    Lane::Keys => 0,
                };
                *busy_until = Some(begins + cost(fixed + bytes as u64, per_s));
            }
            turn
        };
        if turn > now {
            Box::pin(sleep_until(turn.min(deadline))).await;
        }
        if turn <= deadline.max(now) { Ok(()) } else { Err(Fault::TOO_MANY_REQUESTS) }
    }

    /// Counts the bytes of a reply.
    pub fn count_reply(&self, bytes: usize, per_s: u64) {
        self.count(Lane::Requests, bytes as u64, per_s);
    }

    /// Counts the keys that a request has visited.
    pub(super) fn count_keys(&self, keys: u64, per_s: u64) {
        self.count(Lane::Keys, keys.saturating_mul(REQUEST_BYTES / REQUEST_KEYS), per_s);
    }

    fn count(&self, lane: Lane, bytes: u64, per_s: u64) {
        if let Some(busy_until) = &mut *self.0[lane as usize].lock() {
            *busy_until += cost(bytes, per_s).min(REPLY_DELAY_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;

    #[tokio::test(start_paused = true)]
    async fn a_flood_gets_its_rate_and_delays_no_renewal() {
        let (pace, began) = (Pace::default(), Instant::now());
        let ask = async |lane| {
            pace.wait(lane, 0, 100, began + Duration::from_secs(2)).await.map(|()| began.elapsed().as_millis())
        };
        let waits = join_all([Lane::Requests; 300].into_iter().chain([Lane::Renewals]).map(ask)).await;
        assert_eq!([&waits[25], &waits[125], &waits[225], &waits[300]], [&Ok(0), &Ok(1_000), &Ok(2_000), &Ok(0)]);
        assert!(waits[226..300].iter().all(|wait| *wait == Err(Fault::TOO_MANY_REQUESTS)));
    }

    #[tokio::test(start_paused = true)]
    async fn keys_delay_other_ranges_and_no_put() {
        let pace = Pace::default();
        let began = Instant::now();
        let deadline = began + Duration::from_secs(7);
        pace.wait(Lane::Keys, 0, 100, deadline).await.unwrap();
        pace.count_keys(75 * REQUEST_KEYS, 100);
        pace.wait(Lane::Requests, 0, 100, deadline).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
        pace.wait(Lane::Keys, 0, 100, deadline).await.unwrap();
        assert_eq!(began.elapsed(), Duration::from_millis(750) - BURST);
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_count_as_requests() {
        let (pace, began) = (Pace::default(), Instant::now());
        let deadline = began + Duration::from_secs(7);
        pace.wait(Lane::Requests, 49 << 14, 100, deadline).await.unwrap();
        pace.count_reply(2 << 30, 100);
        pace.wait(Lane::Requests, 0, 100, deadline).await.unwrap();
        assert_eq!(began.elapsed(), Duration::from_millis(500) + REPLY_DELAY_MAX - BURST);
    }
}
