//! Warns of empty arguments that mean "all" or "default". They often come from a variable that is not set.

use bytes::Bytes;
use std::sync::Once;

/// Returns the prefix.
pub(crate) fn checked_prefix(prefix: Bytes) -> Bytes {
    static WARNED: Once = Once::new();
    if prefix.is_empty() {
        WARNED.call_once(|| tracing::warn!("an empty prefix matches all keys; if you mean that, use the range `..`"));
    }
    prefix
}

pub(crate) fn check_lower_bound(key: &[u8]) {
    static WARNED: Once = Once::new();
    if key.is_empty() {
        WARNED
            .call_once(|| tracing::warn!("an empty lower bound leaves the range open; if you mean that, leave it out"));
    }
}

pub(crate) fn check_name(name: &str) {
    static WARNED: Once = Once::new();
    if name.is_empty() {
        WARNED.call_once(|| tracing::warn!("an empty name opens the keyspace `default`; if you mean that, name it"));
    }
}
