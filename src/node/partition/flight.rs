//! How much a partition may have in flight: enough to fill a long link, and so little that a thin link carries it soon.
//!
//! A write that is proposed must be replicated, however late. So the writes that a link cannot carry yet wait in the
//! [queue](super::queue), where they can still be refused as not applied.

use super::{ENTRIES_IN_FLIGHT_MAX, proposer::COLLECTED_WRITES};
use meridian_raft::Capacity;
use std::time::Duration;

/// Most writes in flight per waiting write. While there are more, the waiting writes are not sent as an entry yet.
const IN_FLIGHT_PER_WRITE_MAX: usize = 2;
/// A quorum is far from this round trip on. Then it costs more time to wait for an answer than batching saves.
const FAR_FROM: Duration = Duration::from_millis(10);
/// Writes do not wait for an entry that is older than this, because it waits for a slow disk.
const SLOW_FROM: Duration = Duration::from_millis(100);
/// Most entries in flight if the quorum is far or slow.
const SLOW_ENTRIES_MAX: usize = 32;
/// The entries in flight have at most the bytes that the links carry in this time and two round trips.
const FLIGHT_TIME: Duration = Duration::from_millis(500);
/// They may always have this many bytes.
const FLIGHT_BYTES_MIN: u64 = 512 << 10;
/// The limit until the links have been measured.
const FLIGHT_BYTES_AT_FIRST: u64 = 4 << 20;

/// What is known of the links to a partition's quorum.
#[derive(Clone, Copy, Default)]
pub(super) struct Links {
    pub(super) round_trip: Duration,
    pub(super) capacity: Capacity,
}

/// What a partition has in flight.
#[derive(Clone, Copy, Default)]
pub(super) struct Flight {
    pub(super) entries: usize,
    pub(super) writes: usize,
    pub(super) bytes: u64,
    /// Age of the newest entry at the last sweep.
    pub(super) age: Duration,
}

impl Links {
    pub(super) fn bytes_max(&self) -> u64 {
        let time = FLIGHT_TIME + 2 * self.round_trip;
        let carried = |per_mib| (time.div_duration_f64(per_mib) * f64::from(1 << 20)) as u64;
        self.capacity.time_per_mib.map_or(FLIGHT_BYTES_AT_FIRST, carried).max(FLIGHT_BYTES_MIN)
    }

    /// If the links are full: the time until this many more bytes are replicated.
    pub(super) fn time_for(&self, bytes: usize) -> Option<Duration> {
        Some(self.capacity.backlog? + self.sending_time(bytes))
    }

    /// The time in which the links carry this many bytes; zero if they were never busy.
    pub(super) fn sending_time(&self, bytes: usize) -> Duration {
        self.capacity.time_per_mib.unwrap_or_default().mul_f64(bytes as f64 / f64::from(1 << 20))
    }

    /// Whether to send the waiting writes as an entry now, or to wait for more of them. An entry costs about as much as a
    /// hundred writes. So 2 writes that arrive while 250 are in flight wait until more arrive or fewer are in flight. If
    /// nothing is in flight, writes are sent at once.
    pub(super) fn is_worth_an_entry(&self, waiting: usize, flight: Flight, is_node_busy: bool) -> bool {
        if waiting == 0 || (flight.bytes >= FLIGHT_BYTES_MIN && flight.bytes >= self.bytes_max()) {
            return false;
        }
        if self.round_trip >= FAR_FROM || flight.age >= SLOW_FROM {
            return flight.entries < SLOW_ENTRIES_MAX;
        }
        let waiting_min = if is_node_busy && flight.writes > 0 { COLLECTED_WRITES } else { 1 };
        flight.entries < ENTRIES_IN_FLIGHT_MAX
            && waiting >= waiting_min
            && waiting * IN_FLIGHT_PER_WRITE_MAX >= flight.writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_writes_wait_behind_many_only_if_the_quorum_is_near_and_fast() {
        let near = Links::default();
        let many = Flight { entries: 1, writes: 250, ..Flight::default() };
        assert!(near.is_worth_an_entry(1, Flight::default(), true));
        assert!(!near.is_worth_an_entry(0, Flight::default(), false));
        assert!(!near.is_worth_an_entry(2, many, false));
        assert!(near.is_worth_an_entry(125, many, true));
        assert!(!near.is_worth_an_entry(1, Flight { writes: 1, ..many }, true));
        assert!(near.is_worth_an_entry(2, Flight { age: SLOW_FROM, ..many }, false));
        let far = Links { round_trip: FAR_FROM, ..near };
        assert!(far.is_worth_an_entry(2, many, true));
        assert!(!far.is_worth_an_entry(2, Flight { entries: SLOW_ENTRIES_MAX, ..many }, false));
    }

    #[test]
    fn the_bytes_in_flight_follow_the_rate_of_the_links() {
        let capacity = Capacity { backlog: None, time_per_mib: Some(Duration::from_millis(125)) };
        let links = Links { capacity, ..Links::default() };
        assert!(links.is_worth_an_entry(1, Flight { bytes: 3 << 20, ..Flight::default() }, false));
        assert!(!links.is_worth_an_entry(1, Flight { bytes: 4 << 20, ..Flight::default() }, false));
        assert_eq!(links.time_for(8 << 20), None);
        let full = Links { capacity: Capacity { backlog: Some(Duration::from_secs(1)), ..capacity }, ..links };
        assert_eq!(full.time_for(8 << 20), Some(Duration::from_secs(2)));
    }
}
