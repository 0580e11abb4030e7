//! The methods of the service `Kv` that take one message: their paths, their decoders, and their refusals.
//!
//! Most of them are operations, and come from the table of [`Op`]. Any user may call them. The rights that a call needs
//! follow from the keys that its operation touches.

use super::{item_counts::TooManyItems, message::Unreadable};
use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_client::query;
use meridian_proto::{
    op::{Decoder, Op},
    status_of,
};
use tonic::{Status, metadata::MetadataValue};

/// A method of `Kv` that takes one message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Method<'a> {
    /// An operation, with the name of its method.
    Op(&'a str, Decoder<Op>),
    Lease,
    ScanStream,
    WatchRows,
}

impl<'a> Method<'a> {
    /// The method at this path. `None` for `Pipeline`, other services, and methods that do not exist.
    pub(crate) fn at(path: &'a str) -> Option<Self> {
        Some(match path.strip_prefix("/meridian.v1.Kv/")? {
            "Lease" => Self::Lease,
            "ScanStream" => Self::ScanStream,
            "WatchRows" => Self::WatchRows,
            name => Self::Op(name, Op::decoder(name)?),
        })
    }
}

/// The operation at this path, without content. It stands for a request whose message was not read.
fn empty_op(path: &str) -> Option<Op> {
    let Method::Op(_, decode) = Method::at(path)? else { return None };
    decode(Bytes::new()).ok()
}

/// The status of a call that is refused before it is executed.
pub(crate) fn refused(path: &str, error: Error) -> Status {
    let may_write = empty_op(path).is_some_and(|op| op.is_write() || matches!(op, Op::Transact(_)));
    status_of(&Error { outcome: may_write.then_some(Outcome::NotApplied), ..error })
}

/// The status of a call whose message cannot be read. The node accepts messages of `bytes_max` bytes.
pub(crate) fn unreadable(path: &str, why: Unreadable, bytes_max: usize) -> Status {
    match why {
        Unreadable::TooLarge(bytes) => {
            let kind = empty_op(path).map_or(ErrorKind::KeyTooLarge, |op| query::too_large(&op, bytes_max).kind());
            let message = format!("the request has {bytes} bytes, and the limit is {bytes_max}");
            refused(path, Error::new(kind, message))
        }
        Unreadable::NoMemory(error) => refused(path, *error),
        Unreadable::Incomplete => damaged(path, "its message is incomplete"),
        Unreadable::Compressed => {
            let mut status = Status::unimplemented("the request is compressed: turn compression off");
            status.metadata_mut().insert("grpc-accept-encoding", MetadataValue::from_static("identity"));
            status
        }
    }
}

/// The error for a request that is not decoded because of its items. `limit` is that of a batch.
pub(crate) fn too_many_items(TooManyItems { field }: TooManyItems<'static>, limit: usize) -> Error {
    let message = format!("the request has too many {field}, the limit is {limit}; send several");
    let may_write = !matches!(field, "keys" | "keyspaces");
    let error = Error::new(ErrorKind::BatchTooLarge, message).with("limit", limit).in_field(field);
    Error { outcome: may_write.then_some(Outcome::NotApplied), ..error }
}

/// The status of a call whose bytes are no message. gRPC prescribes `INTERNAL` for it.
pub(crate) fn damaged(path: &str, why: impl std::fmt::Display) -> Status {
    refused(path, Error::new(ErrorKind::Internal, format!("the request cannot be taken: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proto::error_of;

    #[test]
    fn a_message_that_is_too_large_is_refused_in_the_terms_of_its_method() {
        for (method, kind, outcome) in [
            ("Put", ErrorKind::ValueTooLarge, Some(Outcome::NotApplied)),
            ("Delete", ErrorKind::KeyTooLarge, Some(Outcome::NotApplied)),
            ("Transact", ErrorKind::BatchTooLarge, Some(Outcome::NotApplied)),
            ("BatchGet", ErrorKind::BatchTooLarge, None),
            ("ScanStream", ErrorKind::KeyTooLarge, None),
        ] {
            let error =
                error_of(&unreadable(&format!("/meridian.v1.Kv/{method}"), Unreadable::TooLarge(9 << 20), 8 << 20));
            assert_eq!((error.kind(), error.outcome), (kind, outcome), "{method}");
            assert!(error.message.contains("8388608"), "{error}");
        }
        let compressed = unreadable("/meridian.v1.Kv/Put", Unreadable::Compressed, 1);
        assert_eq!(compressed.code(), tonic::Code::Unimplemented);
    }
}
