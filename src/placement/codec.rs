//! Bytes of everything that the placement driver stores or sends: one format byte, then the value.
//!
//! | format | value |
//! |---|---|
//! | 3 | as postcard writes it: fields in order and without names. They can be renamed, but nothing can be added, removed or reordered. |
//! | 4 | a protobuf message, which can get new fields; see [`messages`](super::messages) |
//!
//! The first release reads only format 3. So a value is written in format 4 only if format 3 cannot hold it.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

/// First byte of a value as postcard writes it.
const FORMAT: u8 = 3;
/// First byte of a protobuf message.
const MESSAGE_FORMAT: u8 = 4;

pub use meridian_base::codec::DecodeError;

pub(super) fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = vec![FORMAT];
    postcard::to_extend(value, &mut bytes).expect("a growing buffer takes any value of ours");
    bytes.into()
}

pub(super) fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    let wrong = |why: String| DecodeError { what, why };
    let (format, body) = bytes.split_first().ok_or_else(|| wrong("no bytes at all".to_owned()))?;
    if *format != FORMAT {
        return Err(wrong(format!("format {format}, where format {FORMAT} is expected; it may be of a newer release")));
    }
    let (value, rest) = postcard::take_from_bytes(body).map_err(|error| wrong(error.to_string()))?;
    if !rest.is_empty() {
        return Err(wrong(format!("{} bytes too many", rest.len())));
    }
    Ok(value)
}

pub(super) fn encode_message(message: &impl prost::Message) -> Bytes {
    let mut bytes = vec![MESSAGE_FORMAT];
    message.encode(&mut bytes).expect("a growing buffer takes any message");
    bytes.into()
}

/// Decodes a value in format 4. `None` if its format is an older one, which [`decode`] reads.
pub(super) fn decode_message<M: prost::Message + Default>(
    what: &'static str,
    bytes: &[u8],
) -> Result<Option<M>, DecodeError> {
    match bytes.split_first() {
        Some((&MESSAGE_FORMAT, body)) => {
            M::decode(body).map(Some).map_err(|error| DecodeError { what, why: error.to_string() })
        }
        _ => Ok(None),
    }
}

/// Hexadecimal text, for tests that compare encodings with recorded ones.
#[cfg(test)]
pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
