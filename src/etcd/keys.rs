//! How etcd names a range of keys.

use bytes::Bytes;
use meridian_base::key::{Span, successor};

/// The keys that etcd's two fields `key` and `range_end` name. The span is empty if the end is not above the key.
#[must_use]
pub fn span_of(key: &Bytes, range_end: &Bytes) -> Span {
    let end = match range_end.as_ref() {
        [] => Some(successor(key)),
        [0] => None,
        _ => Some(range_end.max(key).clone()),
    };
    Span { start: key.clone(), end }
}
