//! Reads and writes the frames with the headers of one call of HTTP/2 (RFC 9113, 6.2 and 6.10).

use bytes::{Buf as _, BufMut as _};
use httlib_hpack::{Decoder, Encoder};

/// The head of a frame: length u24, type, flags, stream u32.
pub(super) const HEAD_BYTES: usize = 9;
pub(super) const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 0x01;
pub(super) const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// Most bytes of the headers of a call, both encoded and decoded. hyper refuses the call beyond 16 KiB.
pub(super) const BLOCK_BYTES_MAX: usize = 64 << 10;
/// A decoded field counts this much more than its name and value.
const FIELD_OVERHEAD_BYTES: usize = 32;
/// Every endpoint accepts frames of this size.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;

/// The headers of a call.
pub(super) struct HeaderBlock {
    stream: u32,
    ends_stream: bool,
    /// Names and values.
    pub(super) fields: Vec<(Vec<u8>, Vec<u8>)>,
}

impl HeaderBlock {
    /// Reads a frame of headers and its continuations. `None`: they are malformed, or too long.
    pub(super) fn read(mut frames: &[u8], decoder: &mut Decoder<'_>) -> Option<Self> {
        let RawFrame { flags, stream, mut payload, .. } = RawFrame::take(&mut frames)?;
        let padding = if flags & PADDED == 0 { 0 } else { payload.try_get_u8().ok()? };
        let start = if flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
        let mut encoded = payload.get(start..payload.len().checked_sub(padding.into())?)?.to_vec();
        while !frames.is_empty() {
            let next = RawFrame::take(&mut frames).filter(|next| next.kind == CONTINUATION && next.stream == stream)?;
            encoded.extend_from_slice(next.payload);
        }

        let mut fields = Vec::new();
        let mut bytes_left = BLOCK_BYTES_MAX;
        let mut rest = encoded.as_slice();
        while !rest.is_empty() {
            let mut decoded = Vec::new();
            decoder.decode(&mut take_field(&mut rest)?.to_vec(), &mut decoded).ok()?;
            for (name, value, _) in decoded {
                bytes_left = bytes_left.checked_sub(name.len() + value.len() + FIELD_OVERHEAD_BYTES)?;
                fields.push((name, value));
            }
        }
        Some(Self { stream, ends_stream: flags & END_STREAM != 0, fields })
    }

    /// The frames, which neither use nor change the receiver's table of fields.
    pub(super) fn write(self) -> Option<Vec<u8>> {
        let mut encoder = Encoder::default();
        let mut encoded = Vec::new();
        for (name, value) in self.fields {
            encoder.encode_literal(name, value, 0, &mut encoded).ok()?;
        }

        let mut frames = Vec::new();
        let mut rest = encoded.as_slice();
        while frames.is_empty() || !rest.is_empty() {
            let payload = rest.split_off(..rest.len().min(PAYLOAD_BYTES_MAX))?;
            let kind = if frames.is_empty() { HEADERS } else { CONTINUATION };
            let ends_stream = if kind == HEADERS && self.ends_stream { END_STREAM } else { 0 };
            frames.put_uint(payload.len() as u64, 3);
            frames.extend([kind, ends_stream | if rest.is_empty() { END_HEADERS } else { 0 }]);
            frames.put_u32(self.stream);
            frames.extend_from_slice(payload);
        }
        Some(frames)
    }
}

struct RawFrame<'a> {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: &'a [u8],
}

impl<'a> RawFrame<'a> {
    fn take(frames: &mut &'a [u8]) -> Option<Self> {
        let mut head = frames.split_off(..HEAD_BYTES)?;
        let payload = frames.split_off(..head.get_uint(3) as usize)?;
        Some(Self { kind: head.get_u8(), flags: head.get_u8(), stream: head.get_u32(), payload })
    }
}

/// The bytes of the next field (RFC 7541, 6). The library gets only whole fields, because it panics at a truncated one.
fn take_field<'a>(encoded: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut rest = *encoded;
    let (prefix_bits, has_value) = match rest.first()? {
        0x80.. => (7, false),
        0x40.. => (6, true),
        0x20.. => (5, false),
        _ => (4, true),
    };
    let has_name = take_integer(&mut rest, prefix_bits)? == 0 && has_value;

    for _ in 0..u8::from(has_name) + u8::from(has_value) {
        let length = take_integer(&mut rest, 7)?;
        rest.split_off(..length)?;
    }
    encoded.split_off(..encoded.len() - rest.len())
}

/// RFC 7541, 5.1.
fn take_integer(bytes: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = usize::from(bytes.try_get_u8().ok()?) & prefix_max;
    if value < prefix_max {
        return Some(value);
    }

    for shift in [0, 7, 14, 21] {
        let byte = bytes.try_get_u8().ok()?;
        value += usize::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}
