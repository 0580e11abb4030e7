//! The generated protobuf code, and the conversion of errors to and from messages and gRPC statuses.
//!
//! `cargo proto` writes `generated` from `proto/`. It lies here, because `cargo package` takes only the folder of the crate.

/// The public API, `meridian.v1`.
#[allow(missing_docs, clippy::all, unreachable_pub, unused_qualifications, reason = "generated; documented in proto/")]
pub mod v1 {
    include!("generated/meridian.v1.rs");
}

/// The API between nodes, `meridian.internal.v1`.
#[allow(missing_docs, clippy::all, unreachable_pub, unused_qualifications, reason = "generated; documented in proto/")]
pub mod internal {
    include!("generated/meridian.internal.v1.rs");
}

pub mod as_bytes;
pub mod batch;
pub mod frame;
pub mod op;
mod part;
pub mod plain;
pub mod rows;
pub mod stream;

/// Descriptors of the public services, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/meridian_v1.bin");

/// Largest HTTP/2 frame that nodes accept. With the usual 16 KiB, a message of 300 KB would take 18 frames, and each
/// frame costs the sender a system call and the receiver two copies.
pub const HTTP2_FRAME_BYTES: u32 = 256 << 10;

use meridian_base::{
    error::{Error, ErrorKind, Hint, Outcome},
    key::{NodeId, PartitionId},
};
use std::{borrow::Cow, collections::HashMap};
use tonic_types::{ErrorDetails, StatusExt as _};

/// `ErrorInfo.domain` of every error.
pub const ERROR_DOMAIN: &str = "meridian";

/// Key of an error's metadata with its kind.
pub const KIND_FACT: &str = "kind";

/// The field `reason` of an error of this kind.
///
/// Readers take a reason that they do not know for `INTERNAL`, so the set of reasons never grows. A new kind is sent with the
/// nearest reason, which decides about retries in a reader that does not know the kind.
#[must_use]
pub const fn reason_of(kind: ErrorKind) -> ErrorKind {
    match kind {
        ErrorKind::Unauthenticated | ErrorKind::PermissionDenied => ErrorKind::IdentityMismatch,
        ErrorKind::TransactionConflict => ErrorKind::DeadlineExceeded,
        ErrorKind::RequirementFailed | ErrorKind::LeaseEnded => ErrorKind::NotFound,
        ErrorKind::HistoryCompacted => ErrorKind::SessionExpired,
        ErrorKind::RowLocked => ErrorKind::LeaderUnknown,
        ErrorKind::DiskFull | ErrorKind::QuotaExceeded => ErrorKind::MemoryFull,
        ErrorKind::RateLimited => ErrorKind::Overloaded,
        kind => kind,
    }
}

/// The metadata of an error as it is sent. A kind of a later release stays among the facts, and replaces the first entry.
fn facts_of(error: &Error) -> impl Iterator<Item = (&str, &str)> {
    let facts = error.metadata.iter().map(|(name, text)| (&**name, text.as_str()));
    [(KIND_FACT, error.kind().as_str())].into_iter().chain(facts)
}

/// Whether a received fact only names the kind of its error.
fn is_known_kind(name: &str, text: &str) -> bool {
    name == KIND_FACT && ErrorKind::parse(text).is_some()
}

/// The kind of a received error. For a kind of a later release, it is the reason.
fn kind_of(kind_fact: Option<&String>, reason: &str) -> Option<ErrorKind> {
    kind_fact.and_then(|text| ErrorKind::parse(text)).or_else(|| ErrorKind::parse(reason))
}

impl From<&Error> for v1::Error {
    fn from(error: &Error) -> Self {
        Self {
            code: error.kind().code() as i32,
            reason: reason_of(error.kind()).as_str().to_owned(),
            message: error.message.clone().into_owned(),
            metadata: facts_of(error).map(|(name, text)| (name.to_owned(), text.to_owned())).collect(),
            outcome: outcome_to_pb(error.outcome) as i32,
            retry_after_ms: error.retry_after_ms,
            field: error.field.clone().into_owned(),
            hint: error.hint.map(Into::into),
        }
    }
}

impl From<v1::Error> for Error {
    fn from(pb: v1::Error) -> Self {
        let outcome = outcome_of_pb(pb.outcome());
        let kind = kind_of(pb.metadata.get(KIND_FACT), &pb.reason).unwrap_or(ErrorKind::Internal);
        let mut metadata: Vec<_> =
            pb.metadata.into_iter().filter(|(k, v)| !is_known_kind(k, v)).map(|(k, v)| (k.into(), v)).collect();
        metadata.sort();
        Self {
            kind,
            message: pb.message.into(),
            metadata,
            outcome,
            retry_after_ms: pb.retry_after_ms,
            field: pb.field.into(),
            hint: pb.hint.map(Into::into),
        }
    }
}

impl From<Hint> for v1::RouteHint {
    fn from(hint: Hint) -> Self {
        Self {
            partition: hint.partition.0,
            leader: hint.leader.map_or(0, |node| node.0),
            term: hint.term,
            map_version: hint.map_version,
        }
    }
}

impl From<v1::RouteHint> for Hint {
    fn from(pb: v1::RouteHint) -> Self {
        Self {
            partition: PartitionId(pb.partition),
            leader: (pb.leader != 0).then_some(NodeId(pb.leader)),
            term: pb.term,
            map_version: pb.map_version,
        }
    }
}

const fn outcome_to_pb(outcome: Option<Outcome>) -> v1::Outcome {
    match outcome {
        None => v1::Outcome::Unspecified,
        Some(Outcome::Applied) => v1::Outcome::Applied,
        Some(Outcome::NotApplied) => v1::Outcome::NotApplied,
        Some(Outcome::Unknown) => v1::Outcome::Unknown,
    }
}

const fn outcome_of_pb(outcome: v1::Outcome) -> Option<Outcome> {
    match outcome {
        v1::Outcome::Unspecified => None,
        v1::Outcome::Applied => Some(Outcome::Applied),
        v1::Outcome::NotApplied => Some(Outcome::NotApplied),
        v1::Outcome::Unknown => Some(Outcome::Unknown),
    }
}

/// Key of `ErrorInfo.metadata` with the outcome of a write.
pub const OUTCOME_KEY: &str = "outcome";

/// Most bytes of the message of a status, and of each fact. They are sent in HTTP/2 headers, the message up to three
/// times. If the headers have more than 8 KiB, gRPC clients report that and not the error.
const STATUS_BYTES_MAX: (usize, usize) = (1_500, 250);

/// Most bytes of a fact that is a token. A part of one is of no use, so a longer one is left out.
const TOKEN_BYTES_MAX: usize = 3_500;

/// The text, or its beginning if it has more than `bytes_max` bytes in a header.
fn shortened(text: &str, bytes_max: usize) -> Cow<'_, str> {
    // In a header, each byte of a character that is not ASCII takes three bytes.
    let mut bytes = 0;
    let is_over = |(_, char): &(usize, char)| {
        bytes += if char.is_ascii() { 1 } else { 3 * char.len_utf8() };
        bytes > bytes_max
    };
    match text.char_indices().find(is_over) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}

/// The gRPC status for an error: code and message, with `ErrorInfo`, `RetryInfo` and `BadRequest` as details.
#[must_use]
pub fn status_of(error: &Error) -> tonic::Status {
    let message = shortened(&error.message, STATUS_BYTES_MAX.0).into_owned();
    let fact = |(name, text): (&str, &str)| {
        let text = match name.ends_with("_token") {
            true => text.to_owned(),
            false => shortened(text, STATUS_BYTES_MAX.1).into_owned(),
        };
        (text.len() <= TOKEN_BYTES_MAX).then(|| (name.to_owned(), text))
    };
    let mut metadata: HashMap<String, String> = facts_of(error).filter_map(fact).collect();
    if let Some(outcome) = error.outcome {
        metadata.insert(OUTCOME_KEY.to_owned(), outcome.to_string());
    }
    let mut details = ErrorDetails::with_error_info(reason_of(error.kind()).as_str(), ERROR_DOMAIN, metadata);
    if error.retry_after_ms > 0 {
        details.set_retry_info(Some(std::time::Duration::from_millis(error.retry_after_ms.into())));
    }
    if !error.field.is_empty() {
        details.add_bad_request_violation(error.field.clone(), message.clone());
    }
    tonic::Status::with_error_details(tonic::Code::from(error.kind().code() as i32), message, details)
}

/// The error for a gRPC status. A status that no node has made (but the transport, or a proxy) becomes an error of the
/// kind that fits its code best, mostly `UNREACHABLE`.
#[must_use]
pub fn error_of(status: &tonic::Status) -> Error {
    let details = status.get_error_details();
    let ours = details.error_info().filter(|info| info.domain == ERROR_DOMAIN);
    let Some((info, kind)) = ours.and_then(|info| Some((info, kind_of(info.metadata.get(KIND_FACT), &info.reason)?)))
    else {
        let kind = match status.code() {
            tonic::Code::DeadlineExceeded | tonic::Code::Cancelled => ErrorKind::DeadlineExceeded,
            tonic::Code::InvalidArgument => ErrorKind::InvalidField,
            tonic::Code::ResourceExhausted | tonic::Code::OutOfRange => ErrorKind::Overloaded,
            _ => ErrorKind::Unreachable,
        };
        return Error::new(kind, format!("{:?}: {}", status.code(), status.message()));
    };
    let mut error = Error::new(kind, status.message().to_owned());
    let mut metadata: Vec<_> = info.metadata.iter().collect();
    metadata.sort();
    for (key, value) in metadata {
        if key == OUTCOME_KEY {
            error.outcome = [Outcome::Applied, Outcome::NotApplied, Outcome::Unknown]
                .into_iter()
                .find(|outcome| outcome.to_string() == *value);
        } else if !is_known_kind(key, value) {
            error.metadata.push((key.clone().into(), value.clone()));
        }
    }
    error.retry_after_ms =
        details.retry_info().and_then(|info| info.retry_delay).map_or(0, |delay| delay.as_millis() as u32);
    if let Some(violation) = details.bad_request().and_then(|bad| bad.field_violations.first()) {
        error.field = violation.field.clone().into();
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_fits_into_the_headers_that_clients_take() {
        let partitions = |count| (0..count).map(|n| format!("p{n}: 1")).collect::<Vec<_>>().join(", ");
        let long = |message: String| {
            let error = Error::new(ErrorKind::CrossPartition, message).in_field("items").outcome(Outcome::NotApplied);
            error.with("split", partitions(1_000)).with("other", "ä".repeat(1_000))
        };
        for message in [partitions(1_000), "ä".repeat(9_000)] {
            let status = status_of(&long(message));
            let headers = status.clone().into_http::<()>().into_parts().0.headers;
            let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum();
            assert!(bytes < 8 << 10, "{bytes}");
            let told = error_of(&status);
            assert_eq!((told.kind(), told.outcome), (ErrorKind::CrossPartition, Some(Outcome::NotApplied)));
            assert!(told.message.ends_with('…'), "{told}");
        }
    }

    #[test]
    fn a_token_is_whole_or_left_out() {
        for (length, is_told) in [(TOKEN_BYTES_MAX, true), (TOKEN_BYTES_MAX + 1, false)] {
            let error = Error::new(ErrorKind::HistoryCompacted, "x".repeat(400)).with("asked", "n1: x, ".repeat(50));
            let status = status_of(&error.with("oldest_token", "a".repeat(length)));
            let headers = status.clone().into_http::<()>().into_parts().0.headers;
            let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum();
            assert!(bytes < 8 << 10, "{bytes}");
            let told = error_of(&status).metadata.into_iter().find(|(name, _)| name == "oldest_token");
            assert_eq!(told.map(|(_, token)| token.len()), is_told.then_some(length));
        }
    }

    #[test]
    fn errors_survive_both_wire_forms() {
        for kind in ErrorKind::ALL {
            let error = Error::new(*kind, "what was wrong")
                .with("limit", 4096)
                .in_field("key")
                .outcome(Outcome::Unknown)
                .retry_after(20);
            assert_eq!(Error::from(v1::Error::from(&error)), error);
            assert_eq!(error_of(&status_of(&error)), error);
        }
    }

    #[test]
    fn every_error_is_sent_with_its_exact_kind() {
        for error in ErrorKind::ALL.iter().map(|kind| Error::new(*kind, "")) {
            let details = status_of(&error).get_error_details();
            assert_eq!(details.error_info().unwrap().metadata[KIND_FACT], error.kind().as_str());
            assert_eq!(v1::Error::from(&error).metadata[KIND_FACT], error.kind().as_str());
        }
        let later = Error::new(ErrorKind::NotFound, "").with(KIND_FACT, "OF_A_LATER_RELEASE");
        assert_eq!(v1::Error::from(&later).metadata[KIND_FACT], "OF_A_LATER_RELEASE");
        assert_eq!(Error::from(v1::Error::from(&later)), later, "it has the kind of its reason, and is passed on");
    }

    #[test]
    fn a_kind_has_its_own_status_and_the_nearest_reason() {
        let error = Error::new(ErrorKind::PermissionDenied, "no grant");
        let status = status_of(&error);
        assert_eq!(status.code(), tonic::Code::PermissionDenied);
        assert_eq!(status.get_error_details().error_info().expect("ours").reason, "IDENTITY_MISMATCH");
        let inner = v1::Error::from(&error);
        assert_eq!((inner.code, inner.reason.as_str()), (tonic::Code::PermissionDenied as i32, "IDENTITY_MISMATCH"));
        assert_eq!(Error::from(inner).kind(), ErrorKind::PermissionDenied);
    }
}
