//! Keys, ranges and rows, as programs write them.
//!
//! A keyspace holds either keys of bytes ([`RawKeys`]) or integers ([`IntegerKeys`]). The type of the handle says
//! which, so that the compiler refuses a text as the key of an integer keyspace.

pub(crate) mod empty;
#[cfg(feature = "json")]
pub(crate) mod json;
mod tuples;

pub use tuples::{FromParts, ToParts, end_of, key, parts};

use super::Error;
use bytes::Bytes;
use meridian_base::{
    error::ErrorKind,
    key::{integer_key, integer_of_key, prefix_end},
};
use meridian_proto::v1;
use std::{
    fmt,
    ops::{Bound, Range, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive},
};

mod sealed {
    pub trait Sealed {}
}

/// The kind of keys in a keyspace: [`RawKeys`] or [`IntegerKeys`].
pub trait KeyType: sealed::Sealed + Copy + Ord + fmt::Debug + Send + Sync + Unpin + 'static {
    /// The type of the keys in rows that were read.
    type Key: Clone + Ord + fmt::Debug + Send + Sync + Unpin + 'static;

    /// Decodes a key.
    ///
    /// # Errors
    /// `KEY_OUT_OF_DOMAIN` if the keyspace holds keys of the other kind.
    fn decode(key: Bytes) -> Result<Self::Key, Error>;
}

/// Keys of any bytes, such as text. They are ordered byte by byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RawKeys {}

/// Integer keys from 0 up to the `max` of the keyspace, which is excluded. They are ordered as numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IntegerKeys {}

impl sealed::Sealed for RawKeys {}
impl sealed::Sealed for IntegerKeys {}

impl KeyType for RawKeys {
    type Key = Bytes;

    fn decode(key: Bytes) -> Result<Bytes, Error> {
        Ok(key)
    }
}

impl KeyType for IntegerKeys {
    type Key = u64;

    fn decode(key: Bytes) -> Result<u64, Error> {
        integer_of_key(&key).ok_or_else(|| {
            let what = "this keyspace does not hold integers; open it with Client::keyspace";
            meridian_base::error::Error::new(ErrorKind::KeyOutOfDomain, what).into()
        })
    }
}

/// What can be a value, or a key of [`RawKeys`]: strings, byte slices, arrays and vectors, and [`Bytes`].
pub trait IntoBytes {
    /// Converts into bytes. [`Bytes`], `String` and `Vec<u8>` are not copied.
    fn into_bytes(self) -> Bytes;
}

macro_rules! into_bytes {
    ($($type:ty, $this:ident => $bytes:expr;)*) => {
        $(impl IntoBytes for $type {
            fn into_bytes(self) -> Bytes {
                let $this = self;
                $bytes
            }
        })*
    };
}

into_bytes! {
    &str, this => Bytes::copy_from_slice(this.as_bytes());
    &String, this => Bytes::copy_from_slice(this.as_bytes());
    &[u8], this => Bytes::copy_from_slice(this);
    String, this => this.into();
    Vec<u8>, this => this.into();
    Bytes, this => this;
    &Bytes, this => this.clone();
}

impl<const N: usize> IntoBytes for &[u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

/// What can be a key of `K`: a `u64` for [`IntegerKeys`], any [`IntoBytes`] for [`RawKeys`].
pub trait IntoKey<K: KeyType> {
    /// Converts into the bytes that are stored.
    fn into_key(self) -> Bytes;
}

impl<T: IntoBytes> IntoKey<RawKeys> for T {
    fn into_key(self) -> Bytes {
        self.into_bytes()
    }
}

impl IntoKey<IntegerKeys> for u64 {
    fn into_key(self) -> Bytes {
        integer_key(self)
    }
}

/// What can be a range of keys of `K`: `a..b`, `a..=b`, `a..`, `..b`, `..=b`, `..`, a [`Prefix`], or a pair of [`Bound`]s.
pub trait IntoRange<K: KeyType> {
    /// Converts into a message of the API.
    fn into_range(self) -> v1::KeyRange;
}

fn range(lower: Option<(Bytes, bool)>, upper: Option<(Bytes, bool)>) -> v1::KeyRange {
    if let Some((key, _)) = lower.as_ref().filter(|_| lower != upper) {
        empty::check_lower_bound(key);
    }
    let bound = |(key, inclusive)| v1::Bound { key, inclusive };
    v1::KeyRange { lower: lower.map(bound), upper: upper.map(bound) }
}

/// The range of the keys that begin with some bytes.
#[derive(Clone, Copy, Debug)]
pub struct Prefix<T>(pub T);

impl<T: IntoBytes> IntoRange<RawKeys> for Prefix<T> {
    fn into_range(self) -> v1::KeyRange {
        let prefix = empty::checked_prefix(self.0.into_bytes());
        let upper = prefix_end(&prefix).map(|key| v1::Bound { key, inclusive: false });
        // An empty bound tells this from `..`, which alone may delete all rows.
        v1::KeyRange { lower: Some(v1::Bound { key: prefix, inclusive: true }), upper }
    }
}

impl<K: KeyType> IntoRange<K> for RangeFull {
    fn into_range(self) -> v1::KeyRange {
        range(None, None)
    }
}

impl<K: KeyType, Q: IntoKey<K>> IntoRange<K> for Range<Q> {
    fn into_range(self) -> v1::KeyRange {
        range(Some((self.start.into_key(), true)), Some((self.end.into_key(), false)))
    }
}

impl<K: KeyType, Q: IntoKey<K>> IntoRange<K> for RangeInclusive<Q> {
    fn into_range(self) -> v1::KeyRange {
        let (start, end) = self.into_inner();
        range(Some((start.into_key(), true)), Some((end.into_key(), true)))
    }
}

impl<K: KeyType, Q: IntoKey<K>> IntoRange<K> for RangeFrom<Q> {
    fn into_range(self) -> v1::KeyRange {
        range(Some((self.start.into_key(), true)), None)
    }
}

impl<K: KeyType, Q: IntoKey<K>> IntoRange<K> for RangeTo<Q> {
    fn into_range(self) -> v1::KeyRange {
        range(None, Some((self.end.into_key(), false)))
    }
}

impl<K: KeyType, Q: IntoKey<K>> IntoRange<K> for RangeToInclusive<Q> {
    fn into_range(self) -> v1::KeyRange {
        range(None, Some((self.end.into_key(), true)))
    }
}

impl<K: KeyType, Q: IntoKey<K>> IntoRange<K> for (Bound<Q>, Bound<Q>) {
    fn into_range(self) -> v1::KeyRange {
        let end = |bound| match bound {
            Bound::Included(key) => Some((IntoKey::into_key(key), true)),
            Bound::Excluded(key) => Some((IntoKey::into_key(key), false)),
            Bound::Unbounded => None,
        };
        range(end(self.0), end(self.1))
    }
}

/// One row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row<K: KeyType = RawKeys> {
    /// The key.
    pub key: K::Key,
    /// The value; empty if only keys were asked for.
    pub value: Bytes,
    /// The version of the last write to the row. Each write gives the row a higher version.
    pub version: u64,
}

impl<K: KeyType> Row<K> {
    pub(super) fn of_pb(row: v1::Row) -> Result<Self, Error> {
        Ok(Self { key: K::decode(row.key)?, value: row.value, version: row.version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type End = Option<(Bytes, bool)>;

    fn raw(range: impl IntoRange<RawKeys>) -> (End, End) {
        let v1::KeyRange { lower, upper } = range.into_range();
        (lower.map(|b| (b.key, b.inclusive)), upper.map(|b| (b.key, b.inclusive)))
    }

    #[test]
    fn ranges_are_written_as_in_rust() {
        let key = |text: &'static str, inclusive| Some((Bytes::from(text), inclusive));
        assert_eq!(raw("a".."b"), (key("a", true), key("b", false)));
        assert_eq!(raw("a"..="b"), (key("a", true), key("b", true)));
        assert_eq!(raw("a".to_owned()..), (key("a", true), None));
        assert_eq!(raw(..b"b"), (None, key("b", false)));
        assert_eq!(raw(..), (None, None));
        assert_eq!(raw((Bound::Excluded("a"), Bound::Unbounded)), (key("a", false), None));
    }

    #[test]
    fn integers_keep_their_order_as_bytes() {
        let range = IntoRange::<IntegerKeys>::into_range(2..300);
        assert!(range.lower.unwrap().key < range.upper.unwrap().key);
        assert!(IntegerKeys::decode("no".into()).is_err());
    }
}
