//! Page tokens: they say where a scan continues.
//!
//! Pure. A token holds the keys that are left and the number of rows that are still wanted. It names no partition, node
//! or leader, so it stays valid when partitions split, merge or move. It belongs to one query: the same range, order,
//! limit, groups and choice of values. The offset is no part of the query.
//!
//! A token of a snapshot has version 2. The layout, with big-endian numbers:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | version |
//! | 1 | flags: 1 if there is a limit, 2 if the range has an end |
//! | 8 | hash of the query |
//! | 16 | in version 2: the time of the snapshot, and the owner of its hold |
//! | 8 | rows still wanted, if there is a limit |
//! | 4 + n | length and bytes of the first key that is left |
//! | 4 + n | the same for the end of the range, if it has one |
//! | 4 | CRC-32 of all that |

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyspaceId, Span, first_u64},
};
use sha2::{Digest as _, Sha256};

const VERSION: u8 = 1;
const VERSION_OF_SNAPSHOT: u8 = 2;
const HAS_LIMIT: u8 = 1;
const HAS_END: u8 = 2;

/// What must be the same on every page of a scan.
#[derive(Clone, Debug)]
pub(crate) struct Query<'a> {
    pub(crate) keyspace: KeyspaceId,
    /// All keys of the scan.
    pub(crate) whole: &'a Span,
    /// Whether the order is descending.
    pub(crate) reverse: bool,
    /// Rows wanted in all pages together.
    pub(crate) limit: Option<u64>,
    /// Whether the values are left out.
    pub(crate) keys_only: bool,
    /// The time of the rows, or the beginning of a difference; else 0.
    pub(crate) time: u64,
    /// With a delimiter: the length of the prefix, and the delimiter.
    pub(crate) groups: Option<(usize, &'a [u8])>,
}

impl Query<'_> {
    fn hash(&self) -> u64 {
        let mut hash = Sha256::new();
        hash.update(self.keyspace.0.to_be_bytes());
        hash.update([u8::from(self.reverse), u8::from(self.keys_only), u8::from(self.limit.is_some())]);
        hash.update(self.limit.unwrap_or(0).to_be_bytes());
        hash.update((self.whole.start.len() as u64).to_be_bytes());
        hash.update(&self.whole.start);
        if let Some(end) = &self.whole.end {
            hash.update(end);
            hash.update([1]);
        }
        if self.time != 0 {
            hash.update(self.time.to_be_bytes());
        }
        if let Some((prefix_len, delimiter)) = self.groups {
            hash.update(delimiter);
            hash.update((delimiter.len() as u64).to_be_bytes());
            hash.update((prefix_len as u64).to_be_bytes());
        }
        first_u64(&hash.finalize())
    }
}

/// Where a scan continues.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// The keys that were not returned yet.
    pub(crate) rest: Span,
    /// Rows still wanted.
    pub(crate) limit: Option<u64>,
    /// With `ReadOptions.snapshot`: the moment of all pages.
    pub(crate) snapshot: Option<Snapshot>,
}

/// The moment of a long scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Snapshot {
    /// The time of the rows.
    pub(crate) at: u64,
    /// The name of the hold on the history. 0: the last page must not release it.
    pub(crate) owner: u64,
}

impl Snapshot {
    /// The same for one of several parts of a scan.
    pub(crate) const fn shared(self) -> Self {
        Self { owner: 0, ..self }
    }
}

/// Makes the token for a position.
pub(crate) fn encode(query: &Query<'_>, position: &Position) -> Bytes {
    encode_for(query.hash(), position)
}

/// The keys that are left, by a token that this module has made. `None` if it is empty.
pub(crate) fn rest_of(token: &Bytes) -> Option<Span> {
    parse(hash_in(token), token).ok().map(|position| position.rest)
}

/// A token for other keys of the same query, which has no limit.
pub(crate) fn with_rest(token: &Bytes, rest: &Span) -> Bytes {
    encode_for(hash_in(token), &Position { rest: rest.clone(), limit: None, snapshot: snapshot_of(token) })
}

/// The same for a part that is read beside others.
pub(crate) fn with_part(token: &Bytes, part: &Span) -> Bytes {
    let snapshot = snapshot_of(token).map(Snapshot::shared);
    encode_for(hash_in(token), &Position { rest: part.clone(), limit: None, snapshot })
}

/// The snapshot of a token that this module has made.
pub(crate) fn snapshot_of(token: &Bytes) -> Option<Snapshot> {
    parse(hash_in(token), token).ok()?.snapshot
}

fn hash_in(token: &Bytes) -> u64 {
    token.get(2..10).map_or(0, first_u64)
}

fn encode_for(query_hash: u64, position: &Position) -> Bytes {
    let mut token = BytesMut::with_capacity(64 + position.rest.start.len());
    token.put_u8(if position.snapshot.is_some() { VERSION_OF_SNAPSHOT } else { VERSION });
    let limited = if position.limit.is_some() { HAS_LIMIT } else { 0 };
    let ended = if position.rest.end.is_some() { HAS_END } else { 0 };
    token.put_u8(limited | ended);
    token.put_u64(query_hash);
    if let Some(Snapshot { at, owner }) = position.snapshot {
        token.put_u64(at);
        token.put_u64(owner);
    }
    if let Some(limit) = position.limit {
        token.put_u64(limit);
    }
    put_key(&mut token, &position.rest.start);
    if let Some(end) = &position.rest.end {
        put_key(&mut token, end);
    }
    let sum = crc32fast::hash(&token);
    token.put_u32(sum);
    token.freeze()
}

fn put_key(token: &mut BytesMut, key: &Bytes) {
    token.put_u32(u32::try_from(key.len()).expect("keys are far below 4 GiB"));
    token.put_slice(key);
}

/// Finds the position that a token stands for.
///
/// # Errors
/// `PAGE_TOKEN_INVALID` if it is damaged, or comes from another version of Meridian or from another query.
pub(crate) fn decode(query: &Query<'_>, token: &Bytes) -> Result<Position, Error> {
    let position = parse(query.hash(), token).map_err(|what| {
        Error::new(ErrorKind::PageTokenInvalid, format!("the page token {what}; begin the scan again without it"))
            .in_field("page_token")
    })?;
    if !query.whole.contains_span(&position.rest) {
        return Err(Error::new(ErrorKind::PageTokenInvalid, "the page token lies outside of the range"));
    }
    Ok(position)
}

fn parse(query_hash: u64, token: &Bytes) -> Result<Position, &'static str> {
    let Some((body, sum)) = token.split_last_chunk::<4>() else { return Err("is too short") };
    if crc32fast::hash(body) != u32::from_be_bytes(*sum) {
        return Err("is damaged");
    }
    let mut rest = token.slice(..body.len());
    if rest.len() < 10 {
        return Err("is too short");
    }
    let version = rest.get_u8();
    if version != VERSION && version != VERSION_OF_SNAPSHOT {
        return Err("comes from another version of Meridian");
    }
    let flags = rest.get_u8();
    if rest.get_u64() != query_hash {
        return Err("belongs to another query");
    }
    let snapshot = match version == VERSION_OF_SNAPSHOT {
        true if rest.len() >= 16 => Some(Snapshot { at: rest.get_u64(), owner: rest.get_u64() }),
        true => return Err("is too short"),
        false => None,
    };
    let limit = match flags & HAS_LIMIT != 0 {
        true if rest.len() >= 8 => Some(rest.get_u64()),
        true => return Err("is too short"),
        false => None,
    };
    let start = get_key(&mut rest)?;
    let end = if flags & HAS_END != 0 { Some(get_key(&mut rest)?) } else { None };
    if rest.has_remaining() {
        return Err("is too long");
    }
    Ok(Position { rest: Span::new(start, end), limit, snapshot })
}

fn get_key(rest: &mut Bytes) -> Result<Bytes, &'static str> {
    if rest.len() < 4 {
        return Err("is too short");
    }
    let len = rest.get_u32() as usize;
    if rest.len() < len {
        return Err("is too short");
    }
    Ok(rest.split_to(len))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn query(whole: &Span) -> Query<'_> {
        Query {
            keyspace: KeyspaceId(3),
            whole,
            reverse: false,
            limit: Some(9),
            keys_only: false,
            time: 0,
            groups: None,
        }
    }

    proptest! {
        #[test]
        fn a_position_is_decoded_as_it_was_encoded_and_damage_is_found(
            start in proptest::collection::vec(any::<u8>(), 0..9),
            end in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..9)),
            limit in proptest::option::of(any::<u64>()),
            at in any::<prop::sample::Index>(),
            bit in 0..8,
        ) {
            let all = Span::all();
            let position = Position { rest: Span::new(start.into(), end.map(Into::into)), limit, snapshot: limit.filter(|at| at % 2 == 1).map(|at| Snapshot { at, owner: 7 }) };
            let token = encode(&query(&all), &position);
            prop_assert_eq!(decode(&query(&all), &token).unwrap(), position);
            let mut damaged = token.to_vec();
            damaged[at.index(token.len())] ^= 1_u8 << bit;
            let error = decode(&query(&all), &damaged.into()).unwrap_err();
            prop_assert_eq!(error.kind(), ErrorKind::PageTokenInvalid);
            prop_assert!(decode(&query(&all), &token.slice(..at.index(token.len()))).is_err());
        }
    }

    #[test]
    fn a_token_is_bound_to_its_query() {
        let (all, part) = (Span::all(), Span::prefix(&Bytes::from_static(b"a")));
        let token = encode(&query(&all), &Position { rest: all.clone(), limit: None, snapshot: None });
        let others = [
            Query { reverse: true, ..query(&all) },
            Query { keys_only: true, ..query(&all) },
            Query { limit: None, ..query(&all) },
            Query { limit: Some(8), ..query(&all) },
            Query { keyspace: KeyspaceId(4), ..query(&all) },
            Query { groups: Some((0, b"/")), ..query(&all) },
            query(&part),
        ];
        for other in others {
            assert_eq!(decode(&other, &token).unwrap_err().kind(), ErrorKind::PageTokenInvalid, "{other:?}");
        }
    }

    #[test]
    fn a_token_made_by_hand_does_not_leave_the_range_of_its_query() {
        let part = Span::prefix(&Bytes::from_static(b"b"));
        for rest in [Span::all(), Span::new("a".into(), Some("c".into())), Span::new("b".into(), None)] {
            let token = encode(&query(&part), &Position { rest, limit: None, snapshot: None });
            assert_eq!(decode(&query(&part), &token).unwrap_err().kind(), ErrorKind::PageTokenInvalid);
        }
    }

    #[test]
    fn the_bytes_are_those_of_version_1() {
        let all = Span::all();
        let token = encode(
            &query(&all),
            &Position { rest: Span::new("b".into(), Some("c".into())), limit: Some(2), snapshot: None },
        );
        let hex: String = token.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(&hex[..4], "0103");
        assert_eq!(&hex[20..56], "000000000000000200000001620000000163");
    }
}
