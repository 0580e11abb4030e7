//! The errors that users of Meridian see.
//!
//! All layers use the same [`Error`], from the place where something fails up to the client. Its [`ErrorKind`] is the
//! cause, with a stable text such as `NO_QUORUM`. Each cause has a gRPC code, and says whether the same request may
//! succeed later. An unmet condition of a write and a missing key are results, not errors.
//!
//! Invariant: the outcome of a failed write is [`Outcome::NotApplied`] only if the write has not happened and will not
//! happen. If it may have been proposed, the outcome is [`Outcome::Unknown`].

use crate::key::{NodeId, PartitionId};
use std::{borrow::Cow, fmt};

/// What is known of a failed write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The write has happened.
    Applied,
    /// The write has not happened and will not.
    NotApplied,
    /// The write may have happened or may still happen.
    Unknown,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Applied => "applied",
            Self::NotApplied => "not applied",
            Self::Unknown => "unknown",
        })
    }
}

macro_rules! catalogue {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $code:ident, $retry:literal;)*) => {
        /// The cause of an error. Its text is part of the API.
        ///
        /// Later releases add members, so a `match` needs a `_` arm.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
        #[non_exhaustive]
        pub enum ErrorKind { $($(#[$doc])* $name),* }

        impl ErrorKind {
            /// Every kind that this release knows, for documents and tests.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The stable text, `UPPER_SNAKE`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text),* }
            }

            /// The canonical gRPC code.
            #[must_use]
            pub const fn code(self) -> Code {
                match self { $(Self::$name => Code::$code),* }
            }

            /// Whether the same request may succeed later or on another node.
            #[must_use]
            pub const fn is_retryable(self) -> bool {
                match self { $(Self::$name => $retry),* }
            }

            /// The kind with this text.
            #[must_use]
            pub fn parse(text: &str) -> Option<Self> {
                match text { $($text => Some(Self::$name),)* _ => None }
            }
        }
    };
}

/// The canonical gRPC codes that errors have, with their numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(i32)]
pub enum Code {
    /// The outcome or the cause is not known.
    Unknown = 2,
    /// The request is invalid in any state of the cluster.
    InvalidArgument = 3,
    /// The deadline passed.
    DeadlineExceeded = 4,
    /// What the request names does not exist.
    NotFound = 5,
    /// It exists already, with other settings.
    AlreadyExists = 6,
    /// The user lacks a right.
    PermissionDenied = 7,
    /// A limit or a budget is reached.
    ResourceExhausted = 8,
    /// The request is not possible in the current state of the cluster.
    FailedPrecondition = 9,
    /// The client has to start again, for example with a new session.
    Aborted = 10,
    /// The request names a position that is no longer known.
    OutOfRange = 11,
    /// A bug in Meridian.
    Internal = 13,
    /// The service is not available at the moment.
    Unavailable = 14,
    /// Stored bytes are damaged.
    DataLoss = 15,
    /// The sender is not known.
    Unauthenticated = 16,
}

// Each kind with its text, its gRPC code, and whether the same request may succeed later. A new kind also needs a line in
// `meridian_proto::reason_of`.
catalogue! {
    /// The replica on this node does not lead the partition. The client library handles this.
    NotLeader = "NOT_LEADER", FailedPrecondition, true;
    /// The partition does not own the key any more, or the node has no replica of it. The client library handles
    /// this.
    WrongPartition = "WRONG_PARTITION", FailedPrecondition, true;
    /// The partition has no leader at the moment. A quorum is in contact, so it will elect one.
    LeaderUnknown = "LEADER_UNKNOWN", Unavailable, true;
    /// Fewer members of the partition are in contact than a quorum needs.
    NoQuorum = "NO_QUORUM", Unavailable, true;
    /// The node could not be reached, or closed the connection.
    Unreachable = "UNREACHABLE", Unavailable, true;
    /// The node is stopping.
    Stopping = "STOPPING", Unavailable, true;
    /// The write was proposed and no answer came in time: it may have happened.
    OutcomeUnknown = "OUTCOME_UNKNOWN", Unknown, true;
    /// The deadline passed before the request was proposed or answered.
    DeadlineExceeded = "DEADLINE_EXCEEDED", DeadlineExceeded, false;
    /// No replica was fresh enough for the requested bound.
    TooStale = "TOO_STALE", FailedPrecondition, true;
    /// A budget of queued requests or bytes is used up.
    Overloaded = "OVERLOADED", ResourceExhausted, true;
    /// Rows have filled the memory of a node. It accepts only writes that delete.
    MemoryFull = "MEMORY_FULL", ResourceExhausted, true;
    /// The key is longer than the limit.
    KeyTooLarge = "KEY_TOO_LARGE", InvalidArgument, false;
    /// The value is longer than the limit.
    ValueTooLarge = "VALUE_TOO_LARGE", InvalidArgument, false;
    /// The batch has too many items or bytes.
    BatchTooLarge = "BATCH_TOO_LARGE", InvalidArgument, false;
    /// The lower bound of a range is above its upper bound.
    RangeInverted = "RANGE_INVERTED", InvalidArgument, false;
    /// The key is not an integer in `[0, M)`.
    KeyOutOfDomain = "KEY_OUT_OF_DOMAIN", InvalidArgument, false;
    /// A field is missing, out of its limits, or of an unknown value.
    InvalidField = "INVALID_FIELD", InvalidArgument, false;
    /// The page token is damaged or belongs to another query.
    PageTokenInvalid = "PAGE_TOKEN_INVALID", InvalidArgument, false;
    /// A part of a request was meant for one partition, and its rows are in several. The client library handles this.
    CrossPartition = "CROSS_PARTITION", FailedPrecondition, false;
    /// A session used the same sequence number for two different requests.
    SequenceReused = "SEQUENCE_REUSED", InvalidArgument, false;
    /// The partition no longer remembers this session, or the reply to this write. So it cannot say whether the
    /// write was applied.
    SessionExpired = "SESSION_EXPIRED", Aborted, false;
    /// The session was opened by a node whose clock is far ahead of the partition's time.
    SessionAhead = "SESSION_AHEAD", FailedPrecondition, false;
    /// The request has `must_exist`, and there is no such row.
    NotFound = "NOT_FOUND", NotFound, false;
    /// The value is not a decimal 64-bit number.
    NotANumber = "NOT_A_NUMBER", FailedPrecondition, false;
    /// The sum does not fit into 64 bits.
    NumberOverflow = "NUMBER_OVERFLOW", FailedPrecondition, false;
    /// There is no keyspace of this name.
    KeyspaceUnknown = "KEYSPACE_UNKNOWN", NotFound, false;
    /// There is a keyspace of this name with other settings.
    KeyspaceExists = "KEYSPACE_EXISTS", AlreadyExists, false;
    /// The name is reserved or malformed.
    NameInvalid = "NAME_INVALID", InvalidArgument, false;
    /// The cluster has not been formed yet.
    NotInitialized = "NOT_INITIALIZED", Unavailable, true;
    /// The caller belongs to another cluster.
    ClusterMismatch = "CLUSTER_MISMATCH", FailedPrecondition, false;
    /// The caller's identity does not match what the cluster knows.
    IdentityMismatch = "IDENTITY_MISMATCH", FailedPrecondition, false;
    /// There is no node with this id.
    NodeUnknown = "NODE_UNKNOWN", NotFound, false;
    /// The node was removed from the cluster. It cannot come back.
    NodeRemoved = "NODE_REMOVED", FailedPrecondition, false;
    /// The cluster needs this node, or the node cannot get this standing.
    NodeNeeded = "NODE_NEEDED", FailedPrecondition, false;
    /// The caller uses another version of the protocol.
    VersionMismatch = "VERSION_MISMATCH", FailedPrecondition, false;
    /// Stored bytes are damaged.
    Corrupt = "CORRUPT", DataLoss, false;
    /// A bug in Meridian.
    Internal = "INTERNAL", Internal, false;
    /// The request has no valid proof of who sends it.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, false;
    /// The user has no right to do this.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied, false;
    /// Rows that a transaction had read changed before it ended, each time until the deadline.
    TransactionConflict = "TRANSACTION_CONFLICT", Aborted, false;
    /// A row is not as a transaction requires it, such as the row of a lock that was lost.
    RequirementFailed = "REQUIREMENT_FAILED", FailedPrecondition, false;
    /// The changes after this token are no longer known. The error has the oldest token that still works.
    HistoryCompacted = "HISTORY_COMPACTED", OutOfRange, false;
    /// A transaction over several partitions locks a row, and has not ended in time.
    RowLocked = "ROW_LOCKED", Unavailable, true;
    /// The disk of a node is full. Its partitions accept only reads and deletes.
    DiskFull = "DISK_FULL", ResourceExhausted, true;
    /// A keyspace or a user has all the bytes or rows that its quota allows. Reads and deletes are accepted.
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted, true;
    /// A keyspace or a user has more requests per second than its quota allows.
    RateLimited = "RATE_LIMITED", ResourceExhausted, true;
    /// A write ties a row to a lease that has ended, or that was never granted.
    LeaseEnded = "LEASE_ENDED", NotFound, false;
}

/// Newer information about the leader of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hint {
    /// The partition.
    pub partition: PartitionId,
    /// Its leader's node, if known.
    pub leader: Option<NodeId>,
    /// Term in which that node leads. Of two hints, the one with the higher term is right.
    pub term: u64,
    /// Version of the cluster map on the node that answered.
    pub map_version: u64,
}

/// Why a request failed, and what the user can do about it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Error {
    /// The cause.
    pub kind: ErrorKind,
    /// Text for users: what was wrong, with which value, what the limit is, and what to do next.
    pub message: Cow<'static, str>,
    /// Names and values for programs, such as the limit.
    pub metadata: Vec<(Cow<'static, str>, String)>,
    /// What is known about the write, if the request was one.
    pub outcome: Option<Outcome>,
    /// After how many milliseconds to try again. 0 means that waiting does not help.
    pub retry_after_ms: u32,
    /// The invalid field of the request, or empty.
    pub field: Cow<'static, str>,
    /// The node that can answer, if it is another one.
    pub hint: Option<Hint>,
}

impl Error {
    /// An error of this kind.
    pub fn new(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        Self {
            kind,
            message: message.into(),
            metadata: Vec::new(),
            outcome: None,
            retry_after_ms: if kind.is_retryable() { 50 } else { 0 },
            field: Cow::Borrowed(""),
            hint: None,
        }
    }

    /// The cause.
    #[must_use]
    #[inline]
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// An error because a field of the request is missing or invalid.
    pub fn field(field: &'static str, message: impl Into<Cow<'static, str>>) -> Self {
        Self { field: Cow::Borrowed(field), ..Self::new(ErrorKind::InvalidField, message) }
    }

    /// Sets the invalid field.
    #[must_use]
    pub fn in_field(self, field: &'static str) -> Self {
        Self { field: Cow::Borrowed(field), ..self }
    }

    /// Adds an entry to the metadata.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl fmt::Display) -> Self {
        self.metadata.push((Cow::Borrowed(name), value.to_string()));
        self
    }

    /// Sets what is known about the write.
    #[must_use]
    pub fn outcome(self, outcome: Outcome) -> Self {
        Self { outcome: Some(outcome), ..self }
    }

    /// Sets the time after which to try again.
    #[must_use]
    pub fn retry_after(self, retry_after_ms: u32) -> Self {
        Self { retry_after_ms, ..self }
    }

    /// Sets the hint.
    #[must_use]
    pub fn hint(self, hint: Hint) -> Self {
        Self { hint: Some(hint), ..self }
    }

    /// Whether the same request may succeed later or on another node. Repeat a write with an unknown outcome only under
    /// the same session and sequence number. Otherwise it may be applied twice.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        self.kind.is_retryable()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind.as_str(), self.message)?;
        if let Some(outcome) = self.outcome {
            write!(f, " (write: {outcome})")?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_a_text_of_its_own() {
        for kind in ErrorKind::ALL {
            assert_eq!(ErrorKind::parse(kind.as_str()), Some(*kind));
        }
    }
}
