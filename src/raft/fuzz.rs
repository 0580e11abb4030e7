//! For the fuzzer: decodes messages between replicas and stored entries from any bytes.

use crate::{
    network::messages::{self as m, Address},
    types::codec::{self, DecodeError, RaftDecoder},
};
use bytes::Bytes;

/// Decodes a message and encodes it again. If it can be decoded, the result must come out of a second round unchanged.
///
/// The first byte selects the kind of message.
pub fn message(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    let again: fn(Bytes) -> Result<Bytes, DecodeError> = match kind % 14 {
        0 => |body| {
            request(body, |address, mut rest| {
                let sequence = m::decode_sequence(&mut rest)?;
                let (append, lease) = m::decode_append(rest)?;
                Ok(m::encode_append(address, sequence, &append, lease))
            })
        },
        1 => |body| request(body, |address, rest| Ok(m::encode_vote(address, &m::decode_vote(rest)?))),
        2 => |body| request(body, |address, rest| Ok(m::encode_transfer(address, &m::decode_transfer(rest)?))),
        3 => |body| request(body, |address, rest| Ok(m::encode_piece(address, &m::decode_piece(rest)?))),
        4 => |body| request(body, |address, rest| Ok(m::encode_check(address, &m::decode_check(rest)?))),
        5 => |body| request(body, |address, rest| Ok(m::encode_read_index(address, m::decode_read_index(rest)?))),
        6 => |body| answer(body, |rest| Ok(m::encode_append_response(&m::decode_append_response(rest)?))),
        7 => |body| answer(body, |rest| Ok(m::encode_vote_response(&m::decode_vote_response(rest)?))),
        8 => |body| answer(body, |rest| Ok(m::encode_piece_response(m::decode_piece_response(rest)?.as_ref()))),
        9 => |body| answer(body, |rest| Ok(m::encode_read_index_response(&m::decode_read_index_response(rest)?))),
        10 => |body| {
            let entry = codec::encode_entry(&codec::decode_entry(&body)?);
            Ok([entry.head, entry.body].concat().into())
        },
        11 => |body| Ok(codec::encode_vote(&codec::decode_vote(&body)?)),
        13 => |body| Ok(m::encode_checks(&m::decode_checks(body)?)),
        _ => |body| Ok(codec::encode_meta(&codec::decode_meta(&body)?)),
    };
    if let Ok(written) = again(Bytes::copy_from_slice(body)) {
        assert_eq!(again(written.clone()).expect("what was written can be read"), written);
    }
}

fn request(
    body: Bytes,
    again: impl FnOnce(Address, RaftDecoder) -> Result<Bytes, DecodeError>,
) -> Result<Bytes, DecodeError> {
    let (address, rest) = m::decode_address(body)?;
    again(address, rest)
}

fn answer(body: Bytes, again: impl FnOnce(RaftDecoder) -> Result<Bytes, DecodeError>) -> Result<Bytes, DecodeError> {
    again(m::decode_status(body)?.1)
}
