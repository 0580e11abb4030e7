//! Errors of etcd's API. Clients compare their texts, so these are exactly those of etcd.

use meridian_base::error::{Error, ErrorKind, Outcome};
use std::{borrow::Cow, fmt};

/// An error, as a gRPC status.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The gRPC code.
    pub code: u8,
    /// The text.
    pub message: Cow<'static, str>,
}

const UNKNOWN: u8 = 2;
const INVALID_ARGUMENT: u8 = 3;
const NOT_FOUND: u8 = 5;
const PERMISSION_DENIED: u8 = 7;
const RESOURCE_EXHAUSTED: u8 = 8;
const FAILED_PRECONDITION: u8 = 9;
const OUT_OF_RANGE: u8 = 11;
const UNIMPLEMENTED: u8 = 12;
const UNAVAILABLE: u8 = 14;
const UNAUTHENTICATED: u8 = 16;

macro_rules! faults {
    ($($name:ident = $code:ident, $text:literal;)*) => {
        impl Fault {
            $(
                #[doc = concat!("`", $text, "`")]
                pub const $name: Self = Self { code: $code, message: Cow::Borrowed(concat!("etcdserver: ", $text)) };
            )*
        }
    };
}

faults! {
    EMPTY_KEY = INVALID_ARGUMENT, "key is not provided";
    KEY_NOT_FOUND = INVALID_ARGUMENT, "key not found";
    VALUE_PROVIDED = INVALID_ARGUMENT, "value is provided";
    LEASE_PROVIDED = INVALID_ARGUMENT, "lease is provided";
    DUPLICATE_KEY = INVALID_ARGUMENT, "duplicate key given in txn request";
    TOO_MANY_OPS = INVALID_ARGUMENT, "too many operations in txn request";
    INVALID_SORT = INVALID_ARGUMENT, "invalid sort option";
    TOO_LARGE = INVALID_ARGUMENT, "request is too large";
    USER_EMPTY = INVALID_ARGUMENT, "user name is empty";
    AUTH_FAILED = INVALID_ARGUMENT, "authentication failed, invalid user ID or password";
    COMPACTED = OUT_OF_RANGE, "mvcc: required revision has been compacted";
    FUTURE_REVISION = OUT_OF_RANGE, "mvcc: required revision is a future revision";
    TTL_TOO_LARGE = OUT_OF_RANGE, "too large lease TTL";
    NO_SPACE = RESOURCE_EXHAUSTED, "mvcc: database space exceeded";
    TOO_MANY_REQUESTS = RESOURCE_EXHAUSTED, "too many requests";
    LEASE_NOT_FOUND = NOT_FOUND, "requested lease not found";
    LEASE_EXISTS = FAILED_PRECONDITION, "lease already exists";
    AUTH_NOT_ENABLED = FAILED_PRECONDITION, "authentication is not enabled";
    USER_EXISTS = FAILED_PRECONDITION, "user name already exists";
    USER_NOT_FOUND = FAILED_PRECONDITION, "user name not found";
    ROLE_EXISTS = FAILED_PRECONDITION, "role name already exists";
    ROLE_NOT_FOUND = FAILED_PRECONDITION, "role name not found";
    ROLE_NOT_GRANTED = FAILED_PRECONDITION, "role is not granted to the user";
    PERMISSION_NOT_GRANTED = FAILED_PRECONDITION, "permission is not granted to the role";
    ROLE_EMPTY = INVALID_ARGUMENT, "role name is empty";
    PERMISSION_NOT_GIVEN = INVALID_ARGUMENT, "permission not given";
    INVALID_AUTH = INVALID_ARGUMENT, "invalid auth management";
    DENIED = PERMISSION_DENIED, "permission denied";
    INVALID_TOKEN = UNAUTHENTICATED, "invalid auth token";
    NO_LEADER = UNAVAILABLE, "no leader";
    TIMED_OUT = UNAVAILABLE, "request timed out";
    STOPPED = UNAVAILABLE, "server stopped";
}

impl Fault {
    /// An error of a lock or an election. etcd gives these no code and no prefix.
    #[must_use]
    pub const fn of_election(message: &'static str) -> Self {
        Self { code: UNKNOWN, message: Cow::Borrowed(message) }
    }

    /// This error as the services `Lock` and `Election` return it: etcd passes on only the text of a refusal.
    #[must_use]
    pub fn in_election(self) -> Self {
        let is_refusal = matches!(self.code, INVALID_ARGUMENT | NOT_FOUND | PERMISSION_DENIED);
        if is_refusal && self.message.starts_with("etcdserver: ") { Self { code: UNKNOWN, ..self } } else { self }
    }

    /// Whether the same request may succeed later.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        self.code == UNAVAILABLE || *self == Self::TOO_MANY_REQUESTS
    }

    /// A request that is wrong in a way for which etcd has no text.
    pub fn invalid(message: impl fmt::Display) -> Self {
        Self::own(INVALID_ARGUMENT, message)
    }

    /// A request that exceeds a limit of Meridian.
    pub fn exhausted(message: impl fmt::Display) -> Self {
        Self::own(RESOURCE_EXHAUSTED, message)
    }

    /// A request that another node may answer, or this one later.
    pub fn unavailable(message: impl fmt::Display) -> Self {
        Self::own(UNAVAILABLE, message)
    }

    /// A call that Meridian does not have.
    pub fn unimplemented(message: impl fmt::Display) -> Self {
        Self::own(UNIMPLEMENTED, message)
    }

    /// The name of its code, for metrics.
    #[must_use]
    pub const fn label(&self) -> &'static str {
        match self.code {
            UNKNOWN => "UNKNOWN",
            INVALID_ARGUMENT => "INVALID_ARGUMENT",
            NOT_FOUND => "NOT_FOUND",
            PERMISSION_DENIED => "PERMISSION_DENIED",
            RESOURCE_EXHAUSTED => "RESOURCE_EXHAUSTED",
            FAILED_PRECONDITION => "FAILED_PRECONDITION",
            OUT_OF_RANGE => "OUT_OF_RANGE",
            UNIMPLEMENTED => "UNIMPLEMENTED",
            UNAUTHENTICATED => "UNAUTHENTICATED",
            _ => "UNAVAILABLE",
        }
    }

    fn own(code: u8, message: impl fmt::Display) -> Self {
        Self { code, message: format!("meridian: {message}").into() }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        match error.kind() {
            // Clients take `no leader` for proof that a write was not applied.
            _ if error.outcome == Some(Outcome::Unknown) => Self::TIMED_OUT,
            ErrorKind::DeadlineExceeded => Self::TIMED_OUT,
            ErrorKind::NotLeader | ErrorKind::LeaderUnknown | ErrorKind::NoQuorum | ErrorKind::WrongPartition => {
                Self::NO_LEADER
            }
            ErrorKind::Stopping => Self::STOPPED,
            ErrorKind::MemoryFull | ErrorKind::DiskFull | ErrorKind::QuotaExceeded => Self::NO_SPACE,
            ErrorKind::Overloaded | ErrorKind::RateLimited => Self::TOO_MANY_REQUESTS,
            ErrorKind::PermissionDenied => Self::DENIED,
            _ => Self::unavailable(error.message),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Fault {}
