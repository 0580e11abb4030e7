//! The error of all operations of the client library.

use super::router::OLDEST_TOKEN_FACT;
use bytes::Bytes;
use meridian_base::error::{ErrorKind, Outcome};
use meridian_proto::v1;
use std::{fmt, time::Duration};

/// Why an operation failed, and for a write, whether it was applied.
///
/// ```no_run
/// # async fn example(rows: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
/// use meridian::client::Outcome;
///
/// if let Err(error) = rows.increment("visits", 1).await {
///     match error.outcome() {
///         Some(Outcome::NotApplied) => println!("nothing has changed: {error}"),
///         _ => println!("read the counter to find out: {error}"),
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq)]
pub struct Error(Box<Failed>);

// The messages have maps, which prost takes for a reason not to derive this.
impl Eq for Error {}

#[derive(Clone, PartialEq)]
struct Failed {
    cause: meridian_base::error::Error,
    /// The answers for the items of a batch.
    items: Vec<v1::BatchItemReply>,
}

impl Error {
    /// The cause. Later releases may add causes, so a `match` needs a `_` arm.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.cause.kind()
    }

    /// A message for people: what was wrong, with which value, what the limit is, and what to do next. Its text may
    /// change.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.cause.message
    }

    /// Whether the write was applied. `None` for reads.
    #[must_use]
    pub fn outcome(&self) -> Option<Outcome> {
        self.0.cause.outcome
    }

    /// Whether the write was or may have been applied.
    #[must_use]
    pub fn maybe_applied(&self) -> bool {
        matches!(self.0.cause.outcome, Some(Outcome::Applied | Outcome::Unknown))
    }

    /// Whether the same operation may succeed later.
    ///
    /// Be careful with a write that [may have been applied](Self::maybe_applied): the client has already repeated it as
    /// often as it safely can, and sending it again is a new write. Read the row first, or give the write a condition.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.0.cause.is_retryable()
    }

    /// How long to wait before trying again. `None` if waiting does not help.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        (self.0.cause.retry_after_ms > 0).then(|| Duration::from_millis(self.0.cause.retry_after_ms.into()))
    }

    /// The name of the request field that was wrong; empty if none was.
    #[must_use]
    pub fn field(&self) -> &str {
        &self.0.cause.field
    }

    /// Details for programs, as names and values: for example the `limit` that was exceeded.
    pub fn facts(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.cause.metadata.iter().map(|(name, value)| (name.as_ref(), value.as_str()))
    }

    /// For `HISTORY_COMPACTED`: the oldest token that still works, for [`Watch::from`](super::Watch::from). A watch that
    /// continues from there misses the changes before it.
    #[must_use]
    pub fn oldest_token(&self) -> Option<Bytes> {
        let (_, text) = self.facts().find(|(name, _)| *name == OLDEST_TOKEN_FACT)?;
        let digits = |at: usize| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
        (0..text.len()).step_by(2).map(digits).collect()
    }

    pub(crate) fn with_items(mut self, items: Vec<v1::BatchItemReply>) -> Self {
        self.0.items = items;
        self
    }

    pub(crate) fn item_replies(&self) -> &[v1::BatchItemReply] {
        &self.0.items
    }

    /// The error in the form that nodes and clients exchange.
    #[must_use]
    pub fn as_inner(&self) -> &meridian_base::error::Error {
        &self.0.cause
    }
}

impl From<meridian_base::error::Error> for Error {
    fn from(error: meridian_base::error::Error) -> Self {
        Self(Box::new(Failed { cause: error, items: Vec::new() }))
    }
}

impl From<Error> for meridian_base::error::Error {
    fn from(error: Error) -> Self {
        error.0.cause
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.cause, f)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0.cause, f)
    }
}

impl std::error::Error for Error {}
