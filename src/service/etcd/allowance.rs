//! What one request may take of its node: room for its answer, and the time to read keys.

use super::{
    answers::Room,
    pace::{Lane, Pace},
};
use meridian_base::error::{Error, ErrorKind};
use std::time::Duration;
use tokio::time::Instant;

/// The room and the rate of one request.
pub(super) struct Allowance<'a> {
    pub(super) room: Room,
    /// The rate of the store, if it has one and the request has ranges.
    pub(super) pace: Option<(&'a Pace, u64)>,
    /// Longest wait for one step while nothing moves. A refusal must reach the client before its deadline.
    pub(super) patience: Duration,
}

impl Allowance<'_> {
    /// Waits until the store has paid for the keys that it has read.
    pub(super) async fn until_paid(&self) -> Result<(), Error> {
        let Some((pace, rate)) = self.pace else { return Ok(()) };
        let paid = pace.wait(Lane::Keys, 0, rate, Instant::now() + self.patience).await;
        paid.map_err(|_late| Error::new(ErrorKind::Overloaded, "the store reads more keys than its rate allows"))
    }

    /// Waits until the request may read more keys, and copy them.
    pub(super) async fn until_next_step(&mut self) -> Result<(), Error> {
        self.until_paid().await?;
        self.room.until_open(self.patience).await
    }

    /// Counts keys that the request has visited.
    pub(super) fn charge(&self, keys: u64) {
        self.pace.into_iter().for_each(|(pace, rate)| pace.count_keys(keys, rate));
    }
}
