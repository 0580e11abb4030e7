//! What the name of a keyspace says about it: whether it is internal, or a store of etcd's API.

use crate::access::ETCD_KEYSPACE;

/// A keyspace whose name contains this, such as `check-_etcd`, accepts keys and values as large as those of etcd's API.
pub const ETCD_COPY_SUFFIX: &str = "-_etcd";

/// Whether the keyspace of this name is internal: clients do not see it, and no grant includes it.
#[must_use]
pub fn is_internal(keyspace: &str) -> bool {
    keyspace.starts_with('_') && !is_etcd_store(keyspace)
}

/// Whether the keyspace of this name is a store of etcd's API: `_etcd`, or `_etcd.NAME`.
#[inline]
#[must_use]
pub fn is_etcd_store(keyspace: &str) -> bool {
    keyspace.strip_prefix(ETCD_KEYSPACE).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The name of a named store: `events` for the keyspace `_etcd.events`.
#[must_use]
pub fn etcd_store_name(keyspace: &str) -> Option<&str> {
    keyspace.strip_prefix(ETCD_KEYSPACE)?.strip_prefix('.')
}

/// The keyspace of a store that a user has named, as `events` or as `_etcd.events`.
#[must_use]
pub fn etcd_keyspace(store: &str) -> String {
    if is_etcd_store(store) { store.to_owned() } else { format!("{ETCD_KEYSPACE}.{store}") }
}
