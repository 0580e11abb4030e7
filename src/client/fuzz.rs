//! Decodes page tokens from arbitrary bytes, for the fuzzer and for quick tests.

use super::progress::page_token::{self, Position, Query};
use bytes::Bytes;
use meridian_base::key::{KeyspaceId, Span};

/// Makes a page token of these bytes, with a correct header and checksum. If it can be decoded, encoding the position
/// again must give a token for the same position.
pub fn page(data: &[u8]) {
    let whole = Span::new(Bytes::new(), None);
    let query = Query {
        keyspace: KeyspaceId(1),
        whole: &whole,
        reverse: false,
        limit: Some(9),
        keys_only: false,
        time: 0,
        groups: None,
    };
    let start = Position { rest: whole.clone(), limit: None, snapshot: None };
    let head = page_token::encode(&query, &start);
    let (version, hash) = (head[0], &head[2..10]);
    let Some((flags, rest)) = data.split_first() else { return };
    let mut token = [&[version, *flags][..], hash, rest].concat();
    token.extend_from_slice(&crc32fast::hash(&token).to_be_bytes());
    if let Ok(position) = page_token::decode(&query, &token.into()) {
        assert_eq!(page_token::decode(&query, &page_token::encode(&query, &position)), Ok(position));
    }
}
