//! The groups of a scan with a delimiter. Replicas and routers must agree on them, because a group can span partitions.

use crate::key::{Span, prefix_end};
use bytes::Bytes;

/// Keys are a group if they agree up to and with the first delimiter after the prefix.
#[derive(Clone, Debug)]
pub struct Grouping {
    prefix_len: usize,
    delimiter: Bytes,
}

impl Grouping {
    /// `None` if the delimiter is empty.
    #[inline]
    #[must_use]
    pub fn new(prefix: &[u8], delimiter: &Bytes) -> Option<Self> {
        (!delimiter.is_empty()).then(|| Self { prefix_len: prefix.len(), delimiter: delimiter.clone() })
    }

    /// The bytes with which all keys of this key's group begin. `None`: it has no delimiter, and is a group by itself.
    #[must_use]
    pub fn name<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let delimiter = &*self.delimiter;
        let mut windows = key.get(self.prefix_len..)?.windows(delimiter.len());
        let at = windows.position(|window| window[0] == delimiter[0] && window == delimiter)?;
        Some(&key[..self.prefix_len + at + delimiter.len()])
    }

    /// The keys of `span` that a scan reaches after the group of `key`. `None` as for [`Self::name`].
    #[must_use]
    pub fn after_group(&self, key: &[u8], span: &Span, reverse: bool) -> Option<Span> {
        let name = self.name(key)?;
        let group = Span { start: Bytes::copy_from_slice(name), end: prefix_end(name) };
        Some(span.after(&group, reverse))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_ends_with_the_first_delimiter_after_the_prefix() {
        let grouping = Grouping::new(b"a:", &"::".into()).unwrap();
        assert_eq!(grouping.name(b"a:b:::c::"), Some(&b"a:b::"[..]));
        assert_eq!(grouping.name(b"a::b"), None, "the delimiter begins in the prefix");
        assert_eq!(grouping.name(b"a"), None);
    }

    #[test]
    fn no_key_follows_the_highest_group() {
        let grouping = Grouping::new(b"", &Bytes::from_static(b"\xFF")).unwrap();
        assert!(grouping.after_group(b"\xFFa", &Span::all(), false).unwrap().is_empty());
    }
}
