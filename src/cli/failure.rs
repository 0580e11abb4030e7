//! Failed commands: their exit codes and messages.
//!
//! Invariants, for scripts:
//! * the exit code depends on what happened, not on the command;
//! * if a write may or may not have happened, the exit code is always [`OUTCOME_UNKNOWN`].

use meridian_base::error::{Code, Error, ErrorKind, Outcome};
use meridian_client as client;
use meridian_server::StartError;
use std::{fmt, io};

/// The command did what was asked.
pub const OK: u8 = 0;
/// It failed for a reason without an exit code of its own.
pub const ERROR: u8 = 1;
/// The request itself is wrong, so repeating it cannot help.
pub const USAGE: u8 = 2;
/// There is no such key, keyspace or row.
pub const NOT_FOUND: u8 = 3;
/// The condition of a write was not met.
pub const CONDITION_NOT_MET: u8 = 4;
/// The cluster cannot do it now: no leader, no quorum, unreachable, overloaded, or out of time. Nothing was written.
pub const UNAVAILABLE: u8 = 5;
/// A write may or may not have happened.
pub const OUTCOME_UNKNOWN: u8 = 6;
/// A drill could not find out whether the cluster keeps its promises.
pub const INCONCLUSIVE: u8 = 7;
/// A command about backups, or a check of the cluster, did all that was possible, and has named the rest.
pub const PARTIAL: u8 = 8;
/// A check of the cluster has found damage, which may be repaired by now.
pub const DAMAGE: u8 = 9;

/// Why a command did not do what was asked.
#[derive(Debug)]
pub enum Failure {
    /// An error of the API, from the cluster or from the client library.
    Api(Error),
    /// Wrong arguments or settings.
    Usage(String),
    /// There is no such key, keyspace or row.
    NotFound(String),
    /// The condition of a write was not met.
    ConditionNotMet(String),
    /// A drill ended without a verdict.
    Inconclusive(String),
    /// A command about backups, or a check, left something out. The text names it.
    Partial(String),
    /// A check has found damage.
    Damage(String),
    /// The reader of standard output has ended, as `head` does. This is no error, and nothing is printed.
    OutputClosed,
    /// The command that `meridian lock` or `meridian lease run` has run ended with this exit code. Nothing is printed.
    Command(u8),
    /// Anything else.
    Other(anyhow::Error),
}

impl Failure {
    /// The exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Api(error) => exit_code_of(error),
            Self::Usage(_) => USAGE,
            Self::NotFound(_) => NOT_FOUND,
            Self::ConditionNotMet(_) => CONDITION_NOT_MET,
            Self::Inconclusive(_) => INCONCLUSIVE,
            Self::Partial(_) => PARTIAL,
            Self::Damage(_) => DAMAGE,
            Self::OutputClosed => OK,
            Self::Command(code) => *code,
            Self::Other(_) => ERROR,
        }
    }

    /// Whether only the exit code tells of it.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        matches!(self, Self::OutputClosed | Self::Command(_))
    }
}

/// The exit code for an error of the API.
#[must_use]
pub fn exit_code_of(error: &Error) -> u8 {
    if error.outcome == Some(Outcome::Unknown) || error.kind() == ErrorKind::OutcomeUnknown {
        return OUTCOME_UNKNOWN;
    }
    match error.kind().code() {
        // These two have the exit codes of what they mean to a script: out of time, and a missing row.
        _ if error.kind() == ErrorKind::TransactionConflict => UNAVAILABLE,
        _ if error.kind() == ErrorKind::RequirementFailed => NOT_FOUND,
        Code::InvalidArgument => USAGE,
        Code::NotFound => NOT_FOUND,
        Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted => UNAVAILABLE,
        _ if error.is_retryable() => UNAVAILABLE,
        _ => ERROR,
    }
}

/// What to do about an error, if there is advice that fits every command.
#[must_use]
pub fn advice(error: &Error) -> Option<&'static str> {
    // The command has added advice of its own.
    if error.metadata.iter().any(|(name, _)| name == "next") {
        return None;
    }
    if exit_code_of(error) == OUTCOME_UNKNOWN {
        return Some(
            "read the key before writing it again: the write may have happened; for writes that are safe to repeat \
             use conditions (--if-absent, --if-version)",
        );
    }
    Some(match error.kind() {
        ErrorKind::HistoryCompacted => "read the rows again, and watch them without --from",
        ErrorKind::DiskFull => {
            "see `meridian cluster doctor`, and \"Full disk\" in docs/operate/operations.md \
             (`meridian docs operations#full-disk`)"
        }
        ErrorKind::QuotaExceeded | ErrorKind::RateLimited => {
            "`meridian keyspace quota` and `meridian user quota` show and change quotas"
        }
        ErrorKind::NoQuorum | ErrorKind::LeaderUnknown | ErrorKind::RowLocked => {
            "see `meridian cluster status`; reads still work with --consistency eventual"
        }
        // Only an error of a partition has this fact. Other nodes may run.
        ErrorKind::Unreachable if error.metadata.iter().any(|(name, _)| name == "asked") => {
            "start the nodes that did not answer; `meridian cluster doctor` shows which partitions are unavailable"
        }
        ErrorKind::Unreachable => {
            "check that a node runs at one of the --endpoints (or MERIDIAN_ENDPOINTS); `meridian dev` starts a cluster"
        }
        ErrorKind::NotInitialized => "form the cluster once with `meridian init`, when all nodes run",
        ErrorKind::DeadlineExceeded | ErrorKind::TransactionConflict => {
            "try again, with a longer --deadline if it keeps happening"
        }
        ErrorKind::TooStale => "try again, allow more staleness, or read with --consistency linearizable",
        ErrorKind::Overloaded => "send less at once, or try again later",
        ErrorKind::MemoryFull => {
            "see what takes the memory with `meridian partition list --all`, or raise memory.bytes_max"
        }
        ErrorKind::KeyspaceUnknown => "see `meridian keyspace list`, or create it with `meridian keyspace create`",
        ErrorKind::KeyspaceExists => "see `meridian keyspace show`; choose another name or the same settings",
        ErrorKind::RangeInverted => "swap --from and --to; for descending order use --reverse",
        ErrorKind::NotANumber => "`kv incr` works on decimal numbers only; see the value with `kv get`",
        ErrorKind::SessionExpired => "run the command again: it opens a new session",
        ErrorKind::SessionAhead => "ask through another node, and set the clock of this one right",
        ErrorKind::Corrupt => "see the log of the node that answered; other replicas can still serve",
        ErrorKind::Internal => "this is a bug in Meridian; please report it with the node's log",
        _ => return None,
    })
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Api(error) => {
                write!(f, "error: {}: ", error.kind().as_str())?;
                // Such a message continues the name of its field.
                let has_no_subject =
                    ["is ", "must ", "needs ", "names "].iter().any(|verb| error.message.starts_with(verb));
                if has_no_subject && !error.field.is_empty() {
                    write!(f, "`{}` ", error.field)?;
                }
                f.write_str(&error.message)?;
                for (name, value) in &error.metadata {
                    write!(f, "\n  {name}: {value}")?;
                }
                if error.kind() == ErrorKind::InvalidField && !error.field.is_empty() {
                    write!(f, "\n  field: {}", error.field)?;
                }
                if let Some(outcome) = error.outcome {
                    write!(f, "\n  the write: {outcome}")?;
                }
                advice(error).map_or(Ok(()), |advice| write!(f, "\n  next: {advice}"))
            }
            Self::Usage(message)
            | Self::NotFound(message)
            | Self::ConditionNotMet(message)
            | Self::Inconclusive(message)
            | Self::Partial(message)
            | Self::Damage(message) => f.write_str(message),
            Self::OutputClosed => Ok(()),
            Self::Command(code) => write!(f, "the command ended with exit code {code}"),
            Self::Other(error) => write!(f, "error: {error:#}"),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Api(error)
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        Self::Api(error.into())
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Error>() {
            Ok(error) => Self::Api(error),
            Err(error) => Self::Other(error),
        }
    }
}

impl From<StartError> for Failure {
    /// Keeps only the text, which includes the causes. A chain of errors would print them twice.
    fn from(error: StartError) -> Self {
        Self::Other(anyhow::Error::msg(error.to_string()))
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::OutputClosed,
            _ => Self::Other(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What programs and scripts see of each kind: its gRPC code, whether a retry can help, the exit code, and the field `reason`.
    const PROMISED: &str = "
        NOT_LEADER             9  retry  5  NOT_LEADER
        WRONG_PARTITION        9  retry  5  WRONG_PARTITION
        LEADER_UNKNOWN        14  retry  5  LEADER_UNKNOWN
        NO_QUORUM             14  retry  5  NO_QUORUM
        UNREACHABLE           14  retry  5  UNREACHABLE
        STOPPING              14  retry  5  STOPPING
        OUTCOME_UNKNOWN        2  retry  6  OUTCOME_UNKNOWN
        DEADLINE_EXCEEDED      4  final  5  DEADLINE_EXCEEDED
        TOO_STALE              9  retry  5  TOO_STALE
        OVERLOADED             8  retry  5  OVERLOADED
        MEMORY_FULL            8  retry  5  MEMORY_FULL
        KEY_TOO_LARGE          3  final  2  KEY_TOO_LARGE
        VALUE_TOO_LARGE        3  final  2  VALUE_TOO_LARGE
        BATCH_TOO_LARGE        3  final  2  BATCH_TOO_LARGE
        RANGE_INVERTED         3  final  2  RANGE_INVERTED
        KEY_OUT_OF_DOMAIN      3  final  2  KEY_OUT_OF_DOMAIN
        INVALID_FIELD          3  final  2  INVALID_FIELD
        PAGE_TOKEN_INVALID     3  final  2  PAGE_TOKEN_INVALID
        CROSS_PARTITION        9  final  1  CROSS_PARTITION
        SEQUENCE_REUSED        3  final  2  SEQUENCE_REUSED
        SESSION_EXPIRED       10  final  1  SESSION_EXPIRED
        SESSION_AHEAD          9  final  1  SESSION_AHEAD
        NOT_FOUND              5  final  3  NOT_FOUND
        NOT_A_NUMBER           9  final  1  NOT_A_NUMBER
        NUMBER_OVERFLOW        9  final  1  NUMBER_OVERFLOW
        KEYSPACE_UNKNOWN       5  final  3  KEYSPACE_UNKNOWN
        KEYSPACE_EXISTS        6  final  1  KEYSPACE_EXISTS
        NAME_INVALID           3  final  2  NAME_INVALID
        NOT_INITIALIZED       14  retry  5  NOT_INITIALIZED
        CLUSTER_MISMATCH       9  final  1  CLUSTER_MISMATCH
        IDENTITY_MISMATCH      9  final  1  IDENTITY_MISMATCH
        NODE_UNKNOWN           5  final  3  NODE_UNKNOWN
        NODE_REMOVED           9  final  1  NODE_REMOVED
        NODE_NEEDED            9  final  1  NODE_NEEDED
        VERSION_MISMATCH       9  final  1  VERSION_MISMATCH
        CORRUPT               15  final  1  CORRUPT
        INTERNAL              13  final  1  INTERNAL
        UNAUTHENTICATED       16  final  1  IDENTITY_MISMATCH
        PERMISSION_DENIED      7  final  1  IDENTITY_MISMATCH
        TRANSACTION_CONFLICT  10  final  5  DEADLINE_EXCEEDED
        REQUIREMENT_FAILED     9  final  3  NOT_FOUND
        HISTORY_COMPACTED     11  final  1  SESSION_EXPIRED
        ROW_LOCKED            14  retry  5  LEADER_UNKNOWN
        DISK_FULL              8  retry  5  MEMORY_FULL
        QUOTA_EXCEEDED         8  retry  5  MEMORY_FULL
        RATE_LIMITED           8  retry  5  OVERLOADED
        LEASE_ENDED            5  final  3  NOT_FOUND
    ";

    #[test]
    fn each_kind_keeps_its_code_its_retry_its_exit_code_and_its_reason() {
        let words_of = |kind: &ErrorKind| {
            let error = Error::new(*kind, "");
            let sent = meridian_proto::v1::Error::from(&error);
            let retry = if error.is_retryable() { "retry" } else { "final" };
            format!("{} {} {retry} {} {}", kind.as_str(), sent.code, exit_code_of(&error), sent.reason)
        };
        let promised = PROMISED.trim().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        assert_eq!(ErrorKind::ALL.iter().map(words_of).collect::<Vec<_>>(), promised.collect::<Vec<_>>());
    }

    #[test]
    fn an_unknown_outcome_decides_the_exit_code() {
        for kind in ErrorKind::ALL {
            let error = Error::new(*kind, "").outcome(Outcome::Unknown);
            assert_eq!(exit_code_of(&error), OUTCOME_UNKNOWN, "{kind:?}");
            assert!(advice(&error).is_some_and(|advice| advice.contains("read the key")));
            let error = Error::new(*kind, "").outcome(Outcome::NotApplied);
            assert_eq!(exit_code_of(&error) == OUTCOME_UNKNOWN, *kind == ErrorKind::OutcomeUnknown, "{kind:?}");
        }
    }

    #[test]
    fn an_error_is_printed_with_its_details_the_outcome_and_advice() {
        let error = Error::new(ErrorKind::NoQuorum, "1 of 3 members of p4 is in contact")
            .with("members", "n1 (here), n2 (silent 4 s), n3 (silent 4 s)")
            .outcome(Outcome::NotApplied);
        assert_eq!(
            Failure::from(error).to_string(),
            "error: NO_QUORUM: 1 of 3 members of p4 is in contact\n  \
             members: n1 (here), n2 (silent 4 s), n3 (silent 4 s)\n  the write: not applied\n  \
             next: see `meridian cluster status`; reads still work with --consistency eventual"
        );
    }

    #[test]
    fn the_advice_for_a_partition_that_does_not_answer_is_to_start_its_nodes() {
        let silent = Error::new(ErrorKind::Unreachable, "no member of the partition answered");
        assert!(advice(&silent).is_some_and(|advice| advice.contains("--endpoints")));
        let of_partition = silent.with("asked", "n3: UNREACHABLE");
        assert!(advice(&of_partition).is_some_and(|advice| advice.contains("cluster doctor")));
    }

    #[test]
    fn a_closed_pipe_is_no_error() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(failure.exit_code(), OK);
        assert_eq!(failure.to_string(), "");
    }
}
