//! Counts the rows that were copied, and limits how fast they are.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// How much a running command has copied.
#[derive(Debug, Default)]
pub struct Progress {
    rows: AtomicU64,
    bytes: AtomicU64,
    expected_rows: AtomicU64,
}

impl Progress {
    /// The rows and bytes so far, and how many rows are expected in all; 0 if that is not known.
    #[must_use]
    pub fn get(&self) -> (u64, u64, u64) {
        (self.rows.load(Relaxed), self.bytes.load(Relaxed), self.expected_rows.load(Relaxed))
    }

    /// Adds to the rows that are expected.
    pub fn expect(&self, rows: u64) {
        self.expected_rows.fetch_add(rows, Relaxed);
    }

    /// Counts rows.
    pub fn add(&self, rows: usize, bytes: usize) {
        self.rows.fetch_add(rows as u64, Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }
}

/// Limits the bytes per second. Time in which nothing was copied is not made up for.
#[derive(Debug)]
pub(crate) struct Pace {
    bytes_per_second: Option<u64>,
    last: Instant,
}

impl Pace {
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, last: Instant::now() }
    }

    /// Waits until these bytes have taken their time.
    pub(crate) async fn wait(&mut self, bytes: usize) {
        let Some(rate) = self.bytes_per_second else { return };
        self.last = Instant::now().max(self.last + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64));
        sleep_until(self.last).await;
    }
}
