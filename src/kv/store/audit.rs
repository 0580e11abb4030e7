//! Asserts the invariants that need a look at the whole state. Only builds with debug assertions do this.

use super::Store;
use crate::{etcd::value::Value, state::State};
use meridian_base::{invariant, key::Span};

/// Fewest log entries from one audit to the next.
const ENTRIES_MIN: u64 = if cfg!(test) { 1 } else { 16 };
/// Audits read at most about this many bytes for each log entry. So a large partition is audited seldom.
const BYTES_PER_ENTRY: u64 = 1 << 10;
/// Looking at a row costs about as much as reading this many bytes.
const ROW_BYTES: u64 = 128;

impl Store {
    /// Audits the state after some of the log entries.
    pub(super) fn audit_if_due(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let bytes = self.rows() * ROW_BYTES + self.bytes() + self.history_bytes() + self.session_bytes();
        let entries = (bytes / BYTES_PER_ENTRY).max(ENTRIES_MIN).next_power_of_two();
        if self.applied().is_multiple_of(entries) {
            self.audit();
        }
    }

    /// Audits the state now.
    pub(super) fn audit(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let State { bounds, table, sessions, last_version, extra, records, .. } = &self.state;
        table.audit();
        sessions.audit();
        records.audit(bounds, *last_version);
        for row in table.range(&Span::all()) {
            invariant!(bounds.holds(row.key()), "each row lies in its partition: {:?}", row.key());
            invariant!(row.row().version <= *last_version, "no row is newer than its partition: {:?}", row.key());
        }
        invariant!(extra.is_some() == table.history().is_some(), "the history is kept exactly while it is held");
        if let Some(etcd) = extra.as_ref().and_then(|extra| extra.etcd.as_ref()) {
            etcd.audit(*last_version);
            let newest = table.range(&Span::all()).map(|row| Value::of(row.row()).modified).max();
            invariant!(newest <= Some(etcd.revisions.last()), "no key has a future revision: {newest:?}");
        }
    }
}

#[cfg(test)]
#[cfg(debug_assertions)]
mod tests {
    use super::*;
    use crate::{Command, Entry, Expiry, SessionLimits, StoreConfig};
    use meridian_base::key::Layout;

    /// Stores a row past all checks, and applies the next entry.
    fn apply_beside(key: &[u8], version: u64) {
        let span = Span { start: "m".into(), end: None };
        let mut store = Store::new(StoreConfig { layout: Layout::Ordered, span, limits: SessionLimits::default() });
        store.state.table.put(key, b"", version, Expiry::NEVER);
        store.apply(1, &Entry::decode(&Command { stamp: 10, writes: Vec::new() }.encode()).unwrap());
    }

    #[test]
    #[should_panic = "each row lies in its partition"]
    fn a_row_of_another_partition_is_noticed() {
        apply_beside(b"a", 1);
    }

    #[test]
    #[should_panic = "no row is newer than its partition"]
    fn a_version_of_the_future_is_noticed() {
        apply_beside(b"z", 11);
    }
}
