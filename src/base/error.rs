//! The errors that users of Meridian see.
//!
//! All layers use the same [`Error`], from the place where something fails up to the client. Its [`ErrorKind`] is the
//! cause, with a stable text such as `NO_QUORUM`. Each cause has a gRPC code, and says whether the same request may
//! succeed later. An unmet condition of a write and a missing key are results, not errors.
//!
//! # Causes that are newer than the first release
//!
//! [`Reason`] has exactly the causes of the first release, as programs may match all of them. A newer cause is sent
//! with the nearest reason, and its own text is in the metadata under the name `KIND_FACT`. Old clients and nodes pass
//! this metadata on, although they do not know the cause.
//!
//! Invariant: the outcome of a failed write is [`Outcome::NotApplied`] only if the write has not happened and will not
//! happen. If it may have been proposed, the outcome is [`Outcome::Unknown`].

use crate::key::{NodeId, PartitionId};
use std::{borrow::Cow, fmt};

/// Name of the entry in [`Error::metadata`] that has the exact kind, for kinds that are not a [`Reason`]. Messages and gRPC
/// statuses have it for all kinds.
pub const KIND_FACT: &str = "kind";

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
    (
        reasons { $($(#[$doc:meta])* $name:ident = $text:literal, $code:ident, $retry:literal;)* }
        kinds { $($(#[$new_doc:meta])* $new:ident = $new_text:literal, $status:literal, $reason:ident;)* }
    ) => {
        /// Why a request failed. The text is part of the API.
        ///
        /// This enum never gets new members, so a program may match all of them. [`ErrorKind`] also has newer causes.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
        pub enum Reason { $($(#[$doc])* $name),* }

        impl Reason {
            /// Every reason, for documents and tests.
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

            /// The reason with this text.
            #[must_use]
            pub fn parse(text: &str) -> Option<Self> {
                match text { $($text => Some(Self::$name),)* _ => None }
            }
        }

        /// The exact cause of an error: every [`Reason`], and the causes that were added after the first release.
        ///
        /// Later releases add members, so a `match` needs a `_` arm.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
        #[non_exhaustive]
        pub enum ErrorKind { $($(#[$doc])* $name,)* $($(#[$new_doc])* $new),* }

        impl ErrorKind {
            /// Every kind that this release knows, for documents and tests.
            pub const ALL: &[Self] = &[$(Self::$name,)* $(Self::$new),*];

            /// The stable text, `UPPER_SNAKE`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* $(Self::$new => $new_text),* }
            }

            /// The reason that an error of this kind has for programs of the first release.
            #[must_use]
            pub const fn reason(self) -> Reason {
                match self { $(Self::$name => Reason::$name,)* $(Self::$new => Reason::$reason),* }
            }

            /// The number of the canonical gRPC code. It can be one that [`Code`] does not have.
            pub const fn status(self) -> i32 {
                match self { $(Self::$name => Code::$code as i32,)* $(Self::$new => $status),* }
            }

            /// The kind with this text.
            fn parse(text: &str) -> Option<Self> {
                match text { $($text => Some(Self::$name),)* $($new_text => Some(Self::$new),)* _ => None }
            }
        }

        impl From<Reason> for ErrorKind {
            fn from(reason: Reason) -> Self {
                match reason { $(Reason::$name => Self::$name),* }
            }
        }
    };
}

/// The canonical gRPC codes that reasons have, with their numbers.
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
    /// A limit or a budget is reached.
    ResourceExhausted = 8,
    /// The request is not possible in the current state of the cluster.
    FailedPrecondition = 9,
    /// The client has to start again, for example with a new session.
    Aborted = 10,
    /// A bug in Meridian.
    Internal = 13,
    /// The service is not available at the moment.
    Unavailable = 14,
    /// Stored bytes are damaged.
    DataLoss = 15,
}

// All causes. Never add one to `reasons`: programs written for the first release match all of them.
//
// To add a cause, add a line to `kinds`: its text, the number of its gRPC code, and the old reason that clients and
// nodes of the first release see instead. That reason also decides about retries and exit codes. Make such an error
// with `Error::of_kind`, and test for it with `Error::kind`.
catalogue! {
    reasons {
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
        /// The rows of an atomic batch or a transaction are in several partitions, and the feature level is below 3.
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
    }
    kinds {
        /// The request has no valid proof of who sends it.
        Unauthenticated = "UNAUTHENTICATED", 16, IdentityMismatch;
        /// The user has no right to do this.
        PermissionDenied = "PERMISSION_DENIED", 7, IdentityMismatch;
        /// Rows that a transaction had read changed before it ended, each time until the deadline.
        TransactionConflict = "TRANSACTION_CONFLICT", 10, DeadlineExceeded;
        /// A row is not as a transaction requires it, such as the row of a lock that was lost.
        RequirementFailed = "REQUIREMENT_FAILED", 9, NotFound;
        /// The changes after this token are no longer known. The error has the oldest token that still works.
        HistoryCompacted = "HISTORY_COMPACTED", 11, SessionExpired;
        /// A transaction over several partitions locks a row, and has not ended in time.
        RowLocked = "ROW_LOCKED", 14, LeaderUnknown;
        /// The disk of a node is full. Its partitions accept only reads and deletes.
        DiskFull = "DISK_FULL", 8, MemoryFull;
        /// A keyspace or a user has all the bytes or rows that its quota allows. Reads and deletes are accepted.
        QuotaExceeded = "QUOTA_EXCEEDED", 8, MemoryFull;
        /// A keyspace or a user has more requests per second than its quota allows.
        RateLimited = "RATE_LIMITED", 8, Overloaded;
        /// A write ties a row to a lease that has ended, or that was never granted.
        LeaseEnded = "LEASE_ENDED", 5, NotFound;
    }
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
    pub reason: Reason,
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
    /// An error of this reason.
    pub fn new(reason: Reason, message: impl Into<Cow<'static, str>>) -> Self {
        Self {
            reason,
            message: message.into(),
            metadata: Vec::new(),
            outcome: None,
            retry_after_ms: if reason.is_retryable() { 50 } else { 0 },
            field: Cow::Borrowed(""),
            hint: None,
        }
    }

    /// An error of this kind, which may be newer than the first release.
    pub fn of_kind(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        let error = Self::new(kind.reason(), message);
        if ErrorKind::from(error.reason) == kind { error } else { error.with(KIND_FACT, kind.as_str()) }
    }

    /// The exact cause.
    ///
    /// Some code copies the metadata of one error to another one with a different reason. A kind in the metadata that
    /// does not belong to the reason is therefore ignored.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        let kinds = self.metadata.iter().filter(|(name, _)| name == KIND_FACT);
        let mut kinds = kinds.filter_map(|(_, value)| ErrorKind::parse(value));
        kinds.find(|kind| kind.reason() == self.reason).unwrap_or_else(|| self.reason.into())
    }

    /// An error because a field of the request is missing or invalid.
    pub fn field(field: &'static str, message: impl Into<Cow<'static, str>>) -> Self {
        Self { field: Cow::Borrowed(field), ..Self::new(Reason::InvalidField, message) }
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
        self.reason.is_retryable()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind().as_str(), self.message)?;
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
    fn kinds_are_distinct_and_have_the_reasons_of_the_first_release() {
        let mut seen = std::collections::BTreeSet::new();
        for kind in ErrorKind::ALL {
            assert_eq!(ErrorKind::parse(kind.as_str()), Some(*kind));
            assert!(seen.insert(kind.as_str()));
            let (error, is_new) = (Error::of_kind(*kind, ""), Reason::parse(kind.as_str()).is_none());
            assert_eq!((error.kind(), error.reason), (*kind, kind.reason()));
            assert_eq!(!error.metadata.is_empty(), is_new, "only new kinds need a fact");
        }
        for reason in Reason::ALL {
            assert_eq!(Reason::parse(reason.as_str()), Some(*reason));
            assert_eq!(ErrorKind::from(*reason).as_str(), reason.as_str());
            assert_eq!(ErrorKind::from(*reason).reason(), *reason);
        }
        assert_eq!(Reason::ALL.len(), 37, "Reason is closed: new causes are kinds");
    }

    #[test]
    fn a_kind_that_does_not_belong_to_the_reason_is_ignored() {
        let denied = Error::of_kind(ErrorKind::PermissionDenied, "no");
        assert_eq!(denied.reason, Reason::IdentityMismatch);
        let moved = Error { metadata: denied.metadata.clone(), ..Error::new(Reason::OutcomeUnknown, "sent") };
        assert_eq!(moved.kind(), ErrorKind::OutcomeUnknown);
        let newer = Error::new(Reason::IdentityMismatch, "").with(KIND_FACT, "A_KIND_OF_A_LATER_RELEASE");
        assert_eq!(newer.kind(), ErrorKind::IdentityMismatch);
    }
}
