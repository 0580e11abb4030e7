//! The prefix that gRPC puts before each message.

use bytes::Bytes;

/// Length of the prefix of each gRPC message: one byte that says whether the message is compressed, and four with its
/// length.
pub const PREFIX_BYTES: usize = 5;

/// A message with the prefix that gRPC puts before it.
#[must_use]
pub fn framed(message: &impl prost::Message) -> Bytes {
    framed_after(&[], message)
}

/// The same for a message whose first `fields` are encoded already.
#[must_use]
pub fn framed_after(fields: &[u8], message: &impl prost::Message) -> Bytes {
    let length = fields.len() + message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    bytes.extend_from_slice(&(length as u32).to_be_bytes());
    bytes.extend_from_slice(fields);
    message.encode_raw(&mut bytes);
    bytes.into()
}
