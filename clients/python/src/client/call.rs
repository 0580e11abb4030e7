//! The time of one call. It begins with the call, so it includes connecting and the wait for the client's thread.

use meridian::{
    client::{Error, ErrorKind, Outcome},
    error,
};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Least time that the Rust library gives to commands for operators, and to the answer to a first grant of a lease.
const COMMAND_MIN: Duration = Duration::from_secs(10);
/// Least time to connect for a lease or a lock. Even the shortest wait takes a free lock.
pub(crate) const CONNECTING_MIN: Duration = Duration::from_secs(1);

/// A call that has begun, and may not have a connection yet.
#[derive(Clone, Copy)]
pub(crate) struct Call {
    pub(super) began: Instant,
    pub(super) limit: Limit,
    is_write: bool,
}

/// How long a call may take.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    Own(Duration),
    /// The deadline of the client, or this time if it is longer.
    OfClient(Duration),
}

/// The deadline of a call that has a connection.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    pub(super) call: Call,
    pub(super) time: Duration,
    /// Whether the call has waited for the connection.
    pub(super) has_waited: bool,
}

impl Call {
    /// Begins a read. Without a deadline, it has that of the client.
    pub(crate) fn read(deadline: Option<Duration>) -> Self {
        let limit = deadline.map_or(Limit::OfClient(Duration::ZERO), Limit::Own);
        Self { began: Instant::now(), limit, is_write: false }
    }

    /// Begins a write. Without a deadline, it has that of the client.
    pub(crate) fn write(deadline: Option<Duration>) -> Self {
        Self { is_write: true, ..Self::read(deadline) }
    }

    /// Begins a command for operators.
    pub(crate) fn command(is_write: bool) -> Self {
        Self { began: Instant::now(), limit: Limit::OfClient(COMMAND_MIN), is_write }
    }

    /// Begins the grant of a lease. See also [`Deadline::of_first_grant`].
    pub(crate) fn grant() -> Self {
        Self { began: Instant::now(), limit: Limit::OfClient(CONNECTING_MIN), is_write: true }
    }

    /// Begins a call without a deadline. Only `connect_deadline` limits its wait for a connection.
    pub(crate) fn unlimited() -> Self {
        Self::read(Some(Duration::MAX))
    }

    pub(super) fn is_write(&self) -> bool {
        self.is_write
    }

    /// Adds the outcome to the error of a call that has sent nothing.
    pub(super) fn unsent(&self, error: Error) -> Error {
        if self.is_write { error::Error::from(error).outcome(Outcome::NotApplied).into() } else { error }
    }
}

impl Deadline {
    /// The time until the deadline.
    pub(crate) fn left(&self) -> Duration {
        self.time.saturating_sub(self.spent())
    }

    /// The time since the call began.
    pub(crate) fn spent(&self) -> Duration {
        self.call.began.elapsed()
    }

    /// The deadline of a grant that has reached a node, which may have to create the keyspace of leases.
    pub(crate) fn of_first_grant(self) -> Self {
        Self { time: self.time.max(COMMAND_MIN), ..self }
    }

    /// Limits an operation that cannot be told the time that is left. Its own limit, whose error says more, is enough unless
    /// connecting has used up time.
    pub(crate) async fn limit<T>(&self, operation: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        if !self.has_waited {
            return operation.await;
        }
        timeout(self.left(), operation).await.unwrap_or_else(|_elapsed| {
            let message = "the deadline passed before the answer came";
            Err(match self.call.is_write {
                true => error::Error::new(ErrorKind::OutcomeUnknown, message).outcome(Outcome::Unknown).into(),
                false => error::Error::new(ErrorKind::DeadlineExceeded, message).into(),
            })
        })
    }
}
