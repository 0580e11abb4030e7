//! Bytes of everything that the placement driver stores or sends: one format byte, then the value.
//!
//! | format | value |
//! |---|---|
//! | 3 | as postcard writes it: fields in order and without names. They can be renamed, but nothing can be added, removed or reordered. |
//! | 4 | a protobuf message, which can get new fields. Field 1 has the value in format 3. |
//!
//! A value is written in format 4 only if format 3 cannot hold it. That must stay so, because replicas compare checksums of their
//! encoded states.

use bytes::Bytes;
use meridian_base::feature::Level;
use serde::{Serialize, de::DeserializeOwned};

/// First byte of a value as postcard writes it.
const FORMAT: u8 = 3;
/// First byte of a protobuf message.
const MESSAGE_FORMAT: u8 = 4;

pub use meridian_base::codec::DecodeError;

/// Whether format 3 can hold this level. It has no field for one, and stands for the first.
#[must_use]
pub fn is_of_format_3(level: Level) -> bool {
    level == Level::FIRST
}

/// Encodes a value in format 3.
pub fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = vec![FORMAT];
    postcard::to_extend(value, &mut bytes).expect("a growing buffer takes any value of ours");
    bytes.into()
}

/// Decodes a value in format 3. `what` names it in the error.
///
/// # Errors
/// When the bytes are damaged or have another format.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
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

/// Encodes a value in format 4.
pub fn encode_message(message: &impl prost::Message) -> Bytes {
    let mut bytes = vec![MESSAGE_FORMAT];
    message.encode(&mut bytes).expect("a growing buffer takes any message");
    bytes.into()
}

/// Decodes a value in format 4. `None` if its format is an older one, which [`decode`] reads.
///
/// # Errors
/// When the bytes are damaged.
pub fn decode_message<M: prost::Message + Default>(what: &'static str, bytes: &[u8]) -> Result<Option<M>, DecodeError> {
    match bytes.split_first() {
        Some((&MESSAGE_FORMAT, body)) => {
            M::decode(body).map(Some).map_err(|error| DecodeError { what, why: error.to_string() })
        }
        _ => Ok(None),
    }
}
