//! Ids, keys and intervals: the basic types that all other modules use.
//!
//! Inside Meridian, every interval is a [`Span`]: `[start, end)` over raw bytes. The API also has inclusive ends; these
//! are converted where a request arrives.
//!
//! Partitions divide a keyspace by *position*. In an ordered keyspace, the position of a key is the key itself. In a
//! hashed one, it is the [`token`] of the key, as 8 bytes in big-endian order. Example: with two partitions, an ordered
//! keyspace may be divided at the key `m`, and a hashed one is divided at the token 2^63.
//!
//! Invariants:
//! * the placement driver assigns ids. They start at 1 and are never reused. In messages, 0 means "none";
//! * a span never has `end <= start`, except the empty span.

use crate::words::counted;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize)]
        pub struct $name(pub u64);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

id!(
    /// A node: one server process with a persistent identity.
    NodeId,
    "n"
);
id!(
    /// A partition, and the Raft group that serves it. [`DRIVER`] is the placement driver's.
    PartitionId,
    "p"
);
id!(
    /// A member of a Raft group on a node. If the partition leaves the node and comes back, it gets a new replica with
    /// a new id.
    ReplicaId,
    "r"
);
id!(
    /// A keyspace.
    KeyspaceId,
    "k"
);

/// The placement driver's group.
pub const DRIVER: PartitionId = PartitionId(0);

/// Index of the first log entry of a group that starts with rows: that of a new partition after a split.
pub const SEED_INDEX: u64 = 1;

/// Hybrid logical time of a row's last write: milliseconds since 1970 in the upper 44 bits, a counter in the lower 20.
pub type Version = u64;

/// Bits of a [`Version`] below its milliseconds.
pub const VERSION_COUNTER_BITS: u32 = 20;

/// The smallest version with this time.
#[must_use]
pub const fn version_at(wall_ms: u64) -> Version {
    wall_ms << VERSION_COUNTER_BITS
}

/// Counts the changes of a partition: its splits, merges and changes of members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Epoch {
    /// Goes up with every split and merge.
    pub bounds: u64,
    /// Goes up with every change of the members.
    pub members: u64,
}

/// One member of a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct Replica {
    /// Its id.
    pub id: ReplicaId,
    /// The node that it is on. This never changes.
    pub node: NodeId,
}

/// How the keys of a keyspace are distributed over its partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum Layout {
    /// Each partition has an interval of keys. A range read needs few partitions.
    Ordered,
    /// Each partition has an interval of tokens. The load is even for any pattern of keys, but a range read needs all
    /// partitions.
    Hashed,
}

/// Kind of a keyspace's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum KeyKind {
    /// Any byte string, also the empty one.
    Bytes,
    /// Integers in `[0, max)`, stored as 8 bytes big-endian.
    Integer {
        /// The first integer that is not a key.
        max: u64,
    },
}

/// A half-open interval `[start, end)` over raw bytes; `end: None` has no upper bound.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default)]
pub struct Span {
    /// First key or position.
    pub start: Bytes,
    /// First key or position after the interval.
    pub end: Option<Bytes>,
}

impl Span {
    /// Every key.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// The span `[start, end)`. It is empty if `end <= start`.
    #[must_use]
    pub fn new(start: Bytes, end: Option<Bytes>) -> Self {
        match end {
            Some(end) if end <= start => Self { end: Some(start.clone()), start },
            end => Self { start, end },
        }
    }

    /// Every key that begins with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &Bytes) -> Self {
        Self { start: prefix.clone(), end: prefix_end(prefix) }
    }

    /// Whether no key is inside.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Whether `key` lies inside.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_ref() && self.end.as_ref().is_none_or(|end| key < end.as_ref())
    }

    /// Whether every key of `other` lies inside.
    #[must_use]
    pub fn contains_span(&self, other: &Self) -> bool {
        other.is_empty() || (self.start <= other.start && end_le(other.end.as_ref(), self.end.as_ref()))
    }

    /// The keys that are in both spans.
    #[must_use]
    pub fn intersect(&self, other: &Self) -> Self {
        let start = (&self.start).max(&other.start).clone();
        let end = if end_le(self.end.as_ref(), other.end.as_ref()) { &self.end } else { &other.end };
        Self::new(start, end.clone())
    }

    /// Whether any key is in both spans.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        !self.intersect(other).is_empty()
    }

    /// The keys that a scan of this span reaches after those of `part`. With `reverse`, these are the lower ones.
    #[doc(hidden)]
    #[must_use]
    pub fn after(&self, part: &Self, reverse: bool) -> Self {
        match &part.end {
            _ if reverse => {
                let end = self.end.as_ref().map_or(&part.start, |end| end.min(&part.start));
                Self::new(self.start.clone(), Some(end.clone()))
            }
            Some(end) => Self::new(end.max(&self.start).clone(), self.end.clone()),
            None => Self::new(self.start.clone(), Some(self.start.clone())),
        }
    }

    /// The keys that a scan of this span has passed when `rest` is left.
    #[doc(hidden)]
    #[must_use]
    pub fn before(&self, rest: &Self, reverse: bool) -> Self {
        if rest.is_empty() { self.clone() } else { self.after(rest, !reverse) }
    }

    /// The keys that a scan of this span reaches after `key`, which must lie inside.
    #[doc(hidden)]
    #[must_use]
    pub fn after_key(&self, key: &[u8], reverse: bool) -> Self {
        match reverse {
            true => Self::new(self.start.clone(), Some(Bytes::copy_from_slice(key))),
            false => Self::new(successor(key), self.end.clone()),
        }
    }

    /// The keys that a scan of this span passes up to and with `key`, which must lie inside.
    #[doc(hidden)]
    #[must_use]
    pub fn through_key(&self, key: &[u8], reverse: bool) -> Self {
        match reverse {
            true => Self::new(Bytes::copy_from_slice(key), self.end.clone()),
            false => Self::new(self.start.clone(), Some(successor(key))),
        }
    }

    /// Bounds for `BTreeMap::range`.
    #[must_use]
    pub fn bounds(&self) -> (std::ops::Bound<&[u8]>, std::ops::Bound<&[u8]>) {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        (Included(self.start.as_ref()), self.end.as_ref().map_or(Unbounded, |end| Excluded(end.as_ref())))
    }
}

/// Whether `a <= b` for two ends of spans, where `None` is above everything.
fn end_le(a: Option<&Bytes>, b: Option<&Bytes>) -> bool {
    match (a, b) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(a), Some(b)) => a <= b,
    }
}

/// The smallest key above `key`.
#[must_use]
pub fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

/// The smallest key above all keys that begin with `prefix`. `None` if there is none, because `prefix` has only 0xFF
/// bytes.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != 0xFF)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

/// An interval of tokens. Both ends are inside.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct Tokens {
    /// Smallest token.
    pub first: u64,
    /// Largest token.
    pub last: u64,
}

impl Tokens {
    /// Every token.
    pub const ALL: Self = Self { first: 0, last: u64::MAX };

    /// The tokens of a hashed partition, from its span of positions. `None` if there are none.
    #[must_use]
    pub fn of_span(span: &Span) -> Option<Self> {
        let first = token_of_position(&span.start);
        let last = match &span.end {
            None => u64::MAX,
            Some(end) => token_of_position(end).checked_sub(1)?,
        };
        (first <= last).then_some(Self { first, last })
    }

    /// Whether `token` lies inside.
    #[must_use]
    pub const fn contains(&self, token: u64) -> bool {
        self.first <= token && token <= self.last
    }

    /// The tokens that are in both intervals.
    #[must_use]
    pub fn intersect(&self, other: &Self) -> Option<Self> {
        let (first, last) = (self.first.max(other.first), self.last.min(other.last));
        (first <= last).then_some(Self { first, last })
    }
}

/// Token of a key: the first 8 bytes of its SHA-256, big-endian.
#[must_use]
pub fn token(key: &[u8]) -> u64 {
    first_u64(&Sha256::digest(key))
}

/// The first 8 bytes as a big-endian number.
#[must_use]
pub fn first_u64(bytes: &[u8]) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&bytes[..8]);
    u64::from_be_bytes(first)
}

/// The position of a key, by which a keyspace is divided into partitions.
#[must_use]
pub fn position(layout: Layout, key: &Bytes) -> Bytes {
    match layout {
        Layout::Ordered => key.clone(),
        Layout::Hashed => position_of_token(token(key)),
    }
}

/// The position of a token.
#[must_use]
pub fn position_of_token(token: u64) -> Bytes {
    Bytes::copy_from_slice(&token.to_be_bytes())
}

/// The token of a position. Missing bytes count as 0.
fn token_of_position(position: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let n = position.len().min(8);
    bytes[..n].copy_from_slice(&position[..n]);
    u64::from_be_bytes(bytes)
}

/// The integer key `n` as stored.
#[must_use]
pub fn integer_key(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

/// The integer of a stored key. `None` if the key does not have 8 bytes.
#[must_use]
pub fn integer_of_key(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.try_into().ok()?))
}

/// Most bytes of a key that [`printable`] shows.
const PRINTED_BYTES_MAX: usize = 64;

/// Bytes in hexadecimal.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A key or position as text for users: in quotes if it is printable, else as hexadecimal digits.
///
/// Of a long key, the text has the first 64 bytes and "…". If this limit is within a character, the text ends before
/// it.
#[must_use]
pub fn printable(key: &[u8]) -> String {
    let (limit, more) = if key.len() > PRINTED_BYTES_MAX { (PRINTED_BYTES_MAX, "…") } else { (key.len(), "") };
    // All bytes of a character but the first are 0b10xxxxxx, and it has at most four bytes.
    let is_within_character = |end: usize| key.get(end).is_some_and(|byte| byte & 0b1100_0000 == 0b1000_0000);
    let end = (limit.saturating_sub(3)..=limit).rev().find(|end| !is_within_character(*end)).unwrap_or(limit);
    match std::str::from_utf8(&key[..end]) {
        Ok(text) if !text.chars().any(char::is_control) => format!("\"{text}\"{more}"),
        _ => {
            let hex = hex(&key[..limit]);
            format!("0x{hex}{more}")
        }
    }
}

/// Most partitions that one line of [`reasons`] names.
const NAMED_MAX: usize = 10;

/// Groups blocking partitions by reason: one line per reason, with the partitions that it applies to.
///
/// Example: `p3, p4: no quorum`.
#[must_use]
pub fn reasons<'a>(blockers: impl IntoIterator<Item = (PartitionId, &'a str)>) -> Vec<String> {
    let mut partitions: Vec<(&str, Vec<PartitionId>)> = Vec::new();
    for (partition, why) in blockers {
        match partitions.iter_mut().find(|(known, _)| *known == why) {
            Some((_, of)) => of.push(partition),
            None => partitions.push((why, vec![partition])),
        }
    }
    let line = |(why, of): &(&str, Vec<PartitionId>)| {
        let name = |id: &PartitionId| if *id == DRIVER { "the placement driver".to_owned() } else { id.to_string() };
        let named: Vec<String> = of.iter().take(NAMED_MAX).map(name).collect();
        let more = of.len().saturating_sub(named.len());
        let more = match more {
            0 => String::new(),
            _ => format!(" and {}", counted(more, "more partition")),
        };
        format!("{}{more}: {why}", named.join(", "))
    };
    partitions.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: Option<&'static str>) -> Span {
        Span::new(start.into(), end.map(Into::into))
    }

    #[test]
    fn spans_intersect_like_sets_of_keys() {
        let keys: Vec<Bytes> = ["", "a", "b", "ba", "c", "zz"].map(Bytes::from).to_vec();
        let spans = [span("", None), span("a", Some("c")), span("b", Some("b")), span("ba", None), span("", Some("b"))];
        for x in &spans {
            for y in &spans {
                let both = x.intersect(y);
                for key in &keys {
                    assert_eq!(both.contains(key), x.contains(key) && y.contains(key), "{x:?} {y:?} {key:?}");
                }
                assert!(x.contains_span(&both) && y.contains_span(&both));
            }
        }
    }

    #[test]
    fn prefix_covers_exactly_the_keys_that_begin_with_it() {
        let a = Span::prefix(&Bytes::from_static(&[1, 0xFF]));
        assert!(a.contains(&[1, 0xFF]) && a.contains(&[1, 0xFF, 0xFF, 0xFF]));
        assert!(!a.contains(&[2]) && !a.contains(&[1, 0xFE, 0xFF]));
        assert_eq!(Span::prefix(&Bytes::from_static(&[0xFF, 0xFF])).end, None);
        assert_eq!(Span::prefix(&Bytes::new()), Span::all());
    }

    #[test]
    fn tokens_of_spans_tile_without_gap_or_overlap() {
        let middle = position_of_token(1 << 63);
        let low = Tokens::of_span(&Span::new(Bytes::new(), Some(middle.clone())));
        let high = Tokens::of_span(&Span::new(middle, None));
        assert_eq!(low, Some(Tokens { first: 0, last: (1 << 63) - 1 }));
        assert_eq!(high, Some(Tokens { first: 1 << 63, last: u64::MAX }));
    }

    #[test]
    fn token_is_the_start_of_sha256() {
        assert_eq!(token(b"abc"), 0xba78_16bf_8f01_cfea);
    }

    #[test]
    fn successor_is_the_next_key() {
        assert!(successor(b"a").as_ref() > b"a".as_ref());
        assert!(successor(b"a").as_ref() <= b"a\0".as_ref());
    }

    #[test]
    fn printable_keys_are_text_and_others_are_hexadecimal() {
        assert_eq!(printable(b"a b"), "\"a b\"");
        assert_eq!(printable(&[0x61, 0]), "0x6100");
        assert_eq!(printable(&[0x61, 0xC3]), "0x61c3", "a whole key that ends within a character is no text");
        assert_eq!(printable("x".repeat(64).as_bytes()), format!("\"{}\"", "x".repeat(64)));
        assert_eq!(printable("x".repeat(65).as_bytes()), format!("\"{}\"…", "x".repeat(64)));
    }

    #[test]
    fn a_long_key_is_not_divided_within_a_character() {
        // "é" has two bytes, "€" three: the limit of 64 bytes falls within one of them.
        assert_eq!(printable(format!("x{}", "é".repeat(40)).as_bytes()), format!("\"x{}\"…", "é".repeat(31)));
        assert_eq!(printable("€".repeat(30).as_bytes()), format!("\"{}\"…", "€".repeat(21)));
        for at in [62, 63] {
            let mut damaged = [b'x'; 70];
            damaged[at] = 0xC3;
            assert!(printable(&damaged).starts_with("0x7878"), "a wrong byte at {at} is not left out");
        }
        assert_eq!(printable(&[0x80; 70]), format!("0x{}…", "80".repeat(64)));
    }

    #[test]
    fn each_reason_is_listed_once_with_its_partitions() {
        let blockers = [(0, "no quorum"), (3, "no nodes"), (4, "no quorum")].map(|(id, why)| (PartitionId(id), why));
        assert_eq!(reasons(blockers), ["the placement driver, p4: no quorum", "p3: no nodes"]);
        let many = (1..=13).map(|id| (PartitionId(id), "no nodes"));
        assert_eq!(reasons(many), ["p1, p2, p3, p4, p5, p6, p7, p8, p9, p10 and 3 more partitions: no nodes"]);
    }
}
