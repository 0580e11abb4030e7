//! Finds the requests in a body of JSON, and applies their limits before they are parsed.

use crate::{etcd_port::calls::Messages, port::flow::Flow};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use meridian_etcd::Fault;
use std::sync::Arc;
use tonic::body::Body;

/// After a longer object, a stream takes a new buffer, so that it holds little while it is idle.
const KEPT_BUFFER_BYTES_MAX: usize = 16 << 10;

/// The JSON objects of a body, each as soon as it is complete. A client of a watch sends more of them later.
pub(super) fn objects(body: Body, bytes_max: usize, items_max: usize, flow: Arc<Flow>) -> Messages {
    let next = move |(mut body, mut text, flow): (Body, Objects, Arc<Flow>)| async move {
        let mut reserved = None;
        loop {
            if let Some(object) = text.take(bytes_max, items_max)? {
                return Ok(Some((object, (body, text, flow))));
            }

            let arrived = text.bytes.len();
            if let Some(left) = body.size_hint().exact() {
                let bytes = arrived.saturating_add(left as usize).min(bytes_max);
                if reserved.is_none() {
                    reserved = flow.reserve(bytes)?;
                }
                reserved.iter().for_each(|message| flow.expect(message, bytes.saturating_sub(arrived)));
            } else {
                flow.follow_unknown(&mut reserved, arrived, bytes_max)?;
            }

            match body.frame().await {
                Some(Ok(frame)) => text.bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
                _ if text.bytes.trim_ascii().is_empty() => return Ok(None),
                _ => return Err(Fault::invalid("the request ends within its JSON object")),
            }
        }
    };
    stream::try_unfold((body, Objects::default(), flow), next).boxed()
}

/// Finds the ends of JSON objects in a text that arrives in pieces. Looks at each byte once.
#[derive(Default)]
struct Objects {
    bytes: BytesMut,
    seen: usize,
    depth: usize,
    is_in_text: bool,
    is_escaped: bool,
    lists: ListItems,
}

/// Counts the items in the lists of one object, from the bytes outside its texts.
#[derive(Default)]
struct ListItems {
    /// One bit for each open bracket, the innermost lowest: whether it began a list. The parser refuses deeper objects.
    open: u128,
    is_first_expected: bool,
    count: usize,
}

impl ListItems {
    fn note(&mut self, byte: u8) {
        if byte.is_ascii_whitespace() {
            return;
        }

        let is_first = std::mem::replace(&mut self.is_first_expected, byte == b'[') && byte != b']';
        let is_further = byte == b',' && self.open & 1 == 1;
        self.count += usize::from(is_first || is_further);
        match byte {
            b'[' | b'{' => self.open = (self.open << 1) | u128::from(byte == b'['),
            b']' | b'}' => self.open >>= 1,
            _ => {}
        }
    }
}

impl Objects {
    fn take(&mut self, bytes_max: usize, items_max: usize) -> Result<Option<Bytes>, Fault> {
        while let Some(&byte) = self.bytes.get(self.seen) {
            self.seen += 1;
            if !self.is_in_text {
                self.lists.note(byte);
            }

            match byte {
                _ if self.seen > bytes_max => return Err(Fault::TOO_LARGE),
                _ if self.is_escaped => self.is_escaped = false,
                b'{' if !self.is_in_text => self.depth += 1,
                _ if self.depth == 0 && !byte.is_ascii_whitespace() => {
                    return Err(Fault::invalid("the request is no JSON object in UTF-8"));
                }
                b'\\' => self.is_escaped = true,
                b'"' => self.is_in_text = !self.is_in_text,
                b'}' if !self.is_in_text => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return self.end_object(items_max).map(Some);
                    }
                }
                _ => {}
            }
        }
        Ok(None)
    }

    fn end_object(&mut self, items_max: usize) -> Result<Bytes, Fault> {
        if std::mem::take(&mut self.lists).count > items_max {
            return Err(Fault::TOO_MANY_OPS);
        }

        let object = self.bytes.split_to(std::mem::take(&mut self.seen)).freeze();
        // The rest is copied only if that costs less than the object did.
        if object.len() > KEPT_BUFFER_BYTES_MAX.max(self.bytes.len()) {
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
        Ok(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_found_however_the_text_is_divided() {
        let text = br#" {"a":"}\"{\\","b":{}}
            {}"#;
        for length in 1..text.len() {
            let mut objects = Objects::default();
            let mut found = Vec::new();
            for piece in text.chunks(length) {
                objects.bytes.extend_from_slice(piece);
                let whole = std::iter::from_fn(|| objects.take(text.len(), 0).unwrap());
                found.extend(whole.map(|object| object.trim_ascii().to_vec()));
            }
            assert_eq!(found, [br#"{"a":"}\"{\\","b":{}}"#.as_slice(), b"{}"]);
        }
    }

    #[test]
    fn the_items_of_all_lists_count_and_nothing_else() {
        let text = br#"{"a":[ ],"b":"[1,2]","c":[{"d":1,"e":[null, "x,y"]},{}],"f":[[0]]}"#;
        let take = |items_max| Objects { bytes: text[..].into(), ..Objects::default() }.take(text.len(), items_max);
        assert!(take(6).unwrap().is_some());
        assert_eq!(take(5), Err(Fault::TOO_MANY_OPS));
    }

    #[test]
    fn an_idle_stream_does_not_keep_the_buffer_of_a_long_object() {
        let text = format!("{{{}}}\n", " ".repeat(1 << 20));
        let mut objects = Objects { bytes: text.as_bytes().into(), ..Objects::default() };
        assert!(objects.take(text.len(), 0).unwrap().unwrap().is_unique());
    }
}
