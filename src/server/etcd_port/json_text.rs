//! Writes replies as JSON. A long one is written in pieces, each when the client has taken the one before. So it takes no more
//! memory than the reply itself, which counts for its store, and it keeps no thread for long.

use bytes::{Buf as _, Bytes};
use futures_util::{Stream, stream};
use meridian_etcd::Fault;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, FieldDescriptor, MessageDescriptor, SerializeOptions};

/// About this many bytes of a message become one piece.
pub(super) const PIECE_BYTES: usize = 128 << 10;

/// Appends a message to `text`.
pub(super) fn to_json(kind: &MessageDescriptor, message: Bytes, text: Vec<u8>) -> Result<Vec<u8>, Fault> {
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut writer = serde_json::Serializer::new(text);
    let message = DynamicMessage::decode(kind.clone(), message).map_err(Fault::unavailable)?;
    message.serialize_with_options(&mut writer, &options).map_err(Fault::unavailable)?;
    Ok(writer.into_inner())
}

/// A part of the text that is not written yet.
enum Part {
    Text(String),
    Message(MessageDescriptor, Bytes),
    /// Elements of a list, as they lie in the message with the list. `first` is the text before them.
    Elements {
        list: FieldDescriptor,
        bytes: Bytes,
        first: &'static str,
    },
}

/// The text of a message.
pub(super) fn in_pieces(kind: MessageDescriptor, message: Bytes) -> impl Stream<Item = Result<Bytes, Fault>> {
    stream::try_unfold(vec![Part::Message(kind, message)], |mut stack| async move {
        tokio::task::yield_now().await;
        Ok(next_piece(&mut stack)?.map(|piece| (piece.into(), stack)))
    })
}

fn next_piece(stack: &mut Vec<Part>) -> Result<Option<Vec<u8>>, Fault> {
    loop {
        match stack.pop() {
            None => return Ok(None),
            Some(Part::Text(text)) => return Ok(Some(text.into_bytes())),
            Some(Part::Message(kind, bytes)) if bytes.len() <= PIECE_BYTES => {
                return to_json(&kind, bytes, Vec::new()).map(Some);
            }
            Some(Part::Message(kind, bytes)) => stack.extend(parts_of(&kind, bytes)?.into_iter().rev()),
            Some(Part::Elements { list, mut bytes, first }) => {
                let rest = bytes.split_off(leading_bytes(&bytes)?);
                if !rest.is_empty() {
                    stack.push(Part::Elements { list: list.clone(), bytes: rest, first: "," });
                }
                if let Some(kind) = list.kind().as_message().filter(|_| bytes.len() > PIECE_BYTES) {
                    stack.push(Part::Message(kind.clone(), content_of(bytes)?));
                    stack.push(Part::Text(first.to_owned()));
                    continue;
                }
                // The text is `{"list":[…]}`.
                let text = to_json(list.parent_message(), bytes, Vec::new())?;
                return Ok(Some([first.as_bytes(), &text[list.name().len() + 5..text.len() - 2]].concat()));
            }
        }
    }
}

/// Removes the first field from `bytes`, and returns its number.
fn skip(bytes: &mut &[u8]) -> Result<u32, Fault> {
    let (number, wire_type) = decode_key(bytes).map_err(Fault::unavailable)?;
    skip_field(wire_type, number, bytes, DecodeContext::default()).map_err(Fault::unavailable)?;
    Ok(number)
}

/// The length of the first fields that fit into a piece, or else of the first one.
fn leading_bytes(fields: &[u8]) -> Result<usize, Fault> {
    let mut rest = fields;
    let mut length = 0;
    while !rest.is_empty() {
        skip(&mut rest)?;
        if length > 0 && fields.len() - rest.len() > PIECE_BYTES {
            break;
        }
        length = fields.len() - rest.len();
    }
    Ok(length)
}

/// The message in a field.
fn content_of(mut field: Bytes) -> Result<Bytes, Fault> {
    let (_, wire_type) = decode_key(&mut field).map_err(Fault::unavailable)?;
    let length = decode_varint(&mut field).map_err(Fault::unavailable)?;
    debug_assert!(wire_type == WireType::LengthDelimited && length == field.remaining() as u64);
    Ok(field)
}

/// Splits a message into its fields. The node has encoded it, so the elements of a list follow each other.
fn parts_of(kind: &MessageDescriptor, mut message: Bytes) -> Result<Vec<Part>, Fault> {
    let mut parts = Vec::new();
    while !message.is_empty() {
        let mut rest: &[u8] = &message;
        let number = skip(&mut rest)?;
        while let mut after = rest
            && !after.is_empty()
            && skip(&mut after)? == number
        {
            rest = after;
        }
        let length = message.len() - rest.len();
        let bytes = message.split_to(length);
        let field = kind.get_field(number).ok_or_else(|| Fault::unavailable("a reply has an unknown field"))?;
        let before = if parts.is_empty() { '{' } else { ',' };
        if field.is_list() {
            parts.push(Part::Text(format!("{before}\"{}\":", field.name())));
            parts.push(Part::Elements { list: field, bytes, first: "[" });
            parts.push(Part::Text("]".to_owned()));
        } else if let Some(inner) = field.kind().as_message() {
            parts.push(Part::Text(format!("{before}\"{}\":", field.name())));
            parts.push(Part::Message(inner.clone(), content_of(bytes)?));
        } else {
            let text = to_json(kind, bytes, Vec::new())?;
            parts.push(Part::Text(format!("{before}{}", String::from_utf8_lossy(&text[1..text.len() - 1]))));
        }
    }
    parts.push(Part::Text("}".to_owned()));
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::TryStreamExt as _;
    use meridian_etcd::{DESCRIPTORS, header_at, pb};
    use prost::Message as _;
    use prost_reflect::DescriptorPool;

    #[tokio::test]
    async fn the_pieces_of_a_long_reply_are_short_and_make_the_usual_text() {
        let key = |bytes: usize| pb::KeyValue {
            key: "k".into(),
            value: vec![7; bytes].into(),
            version: 3,
            ..Default::default()
        };
        let sizes = [10, 3 * PIECE_BYTES].into_iter().chain([1_000; 1_000]);
        let long = pb::RangeResponse { header: header_at(9), kvs: sizes.map(key).collect(), more: true, count: 77 };
        let responses = [long.clone(), pb::RangeResponse::default(), long]
            .map(|list| pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(list)) });
        let reply = pb::TxnResponse { header: header_at(9), succeeded: true, responses: responses.into() };
        let kind =
            DescriptorPool::decode(DESCRIPTORS).unwrap().get_message_by_name("etcdserverpb.TxnResponse").unwrap();
        let message = Bytes::from(reply.encode_to_vec());
        let pieces: Vec<Bytes> = in_pieces(kind.clone(), message.clone()).try_collect().await.unwrap();
        assert_eq!(pieces.iter().filter(|piece| piece.len() > 2 * PIECE_BYTES).count(), 2, "only the long values");
        assert!(pieces.concat() == to_json(&kind, message, Vec::new()).unwrap());
    }
}
