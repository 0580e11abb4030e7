//! The figures of a replica, for the tasks that look after all replicas of a node and must not wait for one of them.

use meridian_base::key::Version;
use meridian_kv::Store;

/// The figures of a replica at one moment. Each is that of the method of [`Store`] with its name.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the methods have them")]
pub struct Gauges {
    pub rows: u64,
    pub bytes: u64,
    pub held_bytes: u64,
    pub dead_bytes: u64,
    pub session_bytes: u64,
    pub history_bytes: u64,
    pub history_horizon: Option<Version>,
    pub last_version: Version,
    pub needs_tidying: bool,
}

impl Gauges {
    pub(super) fn of(store: &Store) -> Self {
        Self {
            rows: store.rows(),
            bytes: store.bytes(),
            held_bytes: store.held_bytes(),
            dead_bytes: store.dead_bytes(),
            session_bytes: store.session_bytes(),
            history_bytes: store.history_bytes(),
            history_horizon: store.history_horizon(),
            last_version: store.last_version(),
            needs_tidying: store.needs_tidying(),
        }
    }
}
