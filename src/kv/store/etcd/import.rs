//! Applies a batch of `meridian etcd import`.
//!
//! Invariants:
//! * the revision of the store is at least that of each key, also if the import is never finished;
//! * imported keys have no events, so a watch can begin only behind the store's revision.

use crate::{
    codec::mix,
    etcd::{Etcd, EtcdLease, Revisions, value::Value},
    store::Store,
};
use meridian_etcd::{Import, Imported, LeaseRange, header_at, pb};

const IS_OPEN: &str = "the store is opened before its first write";

impl Store {
    pub(super) fn import_etcd(&mut self, import: &Import) -> Imported {
        let is_applied = import.fencing_token == Some(fencing_token(self.etcd_state()));
        if is_applied {
            self.import_keys(&import.keys);
            import.leases.iter().for_each(|range| self.import_leases(range));
            self.compact_imported(import.newest_revision());
        }
        let keys = self.rows();
        let etcd = self.etcd_state();
        Imported {
            header: header_at(etcd.revisions.last()),
            is_applied,
            fencing_token: fencing_token(etcd),
            keys,
            leases: etcd.leases().len() as u64,
        }
    }

    fn etcd_state(&mut self) -> &mut Etcd {
        self.state.extra.as_mut().and_then(|extra| extra.etcd.as_mut()).expect(IS_OPEN)
    }

    fn import_keys(&mut self, keys: &[pb::KeyValue]) {
        let version = self.next_version();
        for key in keys {
            if key.version == 0 {
                self.state.table.remove(&key.key, version);
                continue;
            }
            let value = Value {
                created: key.create_revision,
                modified: key.mod_revision,
                version: key.version,
                lease: key.lease,
                bytes: &key.value,
            };
            let (stored, expiry) = value.to_row();
            self.state.table.put(&key.key, &stored, version, expiry);
        }
    }

    fn import_leases(&mut self, range: &LeaseRange) {
        let now_ms = self.entry_ms;
        let etcd = self.etcd_state();
        let before: Vec<i64> = etcd.leases().range(range.first..=range.last).map(|(id, _)| *id).collect();
        before.into_iter().for_each(|id| etcd.remove_lease(id));
        for (&id, &ttl_s) in &range.ttls {
            etcd.set_lease(id, EtcdLease { ttl_s, ends_ms: now_ms.saturating_add(ttl_s.saturating_mul(1_000)) });
        }
    }

    /// Raises the revision to `revision` if it is lower, and forgets all others.
    fn compact_imported(&mut self, revision: i64) {
        // With a later version, the revision would count as one without changes. A watch could then begin at it, and would
        // miss the events that it had in the source.
        let version = self.state.table.history().expect(IS_OPEN).last_change();
        let etcd = self.etcd_state();
        let revision = revision.max(etcd.revisions.last());
        etcd.revisions = Revisions::new(revision, version);
        etcd.compacted = revision;
    }
}

/// Each change of a key gives the current revision a new version, and the digest covers the revision and the leases.
fn fencing_token(etcd: &Etcd) -> u64 {
    mix(etcd.digest() ^ etcd.revisions.version_of(etcd.revisions.last()))
}
