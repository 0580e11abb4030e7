//! The store of etcd's API as one replica has it at one moment.

use crate::{
    etcd::{Etcd, EtcdLease, value::Value},
    state::State,
    table::{History, Position, Table},
};
use bytes::Bytes;
use meridian_base::key::Version;
use meridian_etcd::{Fault, header_at, pb, span_of};

/// The store of etcd's API, for reading.
#[derive(Clone, Copy, Debug)]
pub struct EtcdView<'a> {
    pub(super) etcd: &'a Etcd,
    pub(super) table: &'a Table,
    pub(super) history: &'a History,
}

impl<'a> EtcdView<'a> {
    pub(super) fn of(state: &'a State) -> Option<Self> {
        Some(Self { etcd: state.extra.as_ref()?.etcd.as_ref()?, table: &state.table, history: state.table.history()? })
    }

    /// The current revision.
    #[must_use]
    pub const fn revision(self) -> i64 {
        self.etcd.revisions.last()
    }

    /// Reads below this revision fail on all replicas.
    #[must_use]
    pub const fn compacted(self) -> i64 {
        self.etcd.compacted
    }

    /// This replica remembers all changes after this revision.
    pub(super) fn remembered_after(self) -> i64 {
        self.etcd.revisions.first_readable(self.history.horizon(&[], None))
    }

    /// The first revision at which a watch can begin on this replica.
    #[must_use]
    pub fn first_watchable(self) -> i64 {
        let after = self.remembered_after();
        (if self.has_no_changes(after) { after } else { after + 1 }).max(self.etcd.compacted)
    }

    /// Whether a known revision certainly has changed no key: the first one, or one to which the store was advanced. The
    /// revision of restored rows does not count. They have no events, so a watch that began there would miss them.
    fn has_no_changes(self, revision: i64) -> bool {
        let version = self.etcd.revisions.version_of(revision);
        let next_change = || self.history.after(&Position::after(version - 1)).next().map(|(version, ..)| version);
        revision == 1 || self.history.horizon(&[], None) < version && next_change() != Some(version)
    }

    /// The revision that the store had at a version of its partition. `None`: this replica does not know it any more.
    #[must_use]
    pub fn revision_at(self, version: Version) -> Option<i64> {
        self.etcd.revisions.at(version)
    }

    /// Checks a revision of a request, with the same result on all replicas. Returns the revision that it means.
    ///
    /// # Errors
    /// When it is compacted, or lies in the future.
    pub const fn check_revision(self, revision: i64) -> Result<i64, Fault> {
        match revision {
            ..=0 => Ok(self.revision()),
            _ if revision > self.revision() => Err(Fault::FUTURE_REVISION),
            _ if revision < self.etcd.compacted => Err(Fault::COMPACTED),
            _ => Ok(revision),
        }
    }

    pub(super) fn get(self, key: &[u8]) -> Option<Value<'a>> {
        self.table.get(key).map(Value::of)
    }

    /// How many keys a range has now.
    pub(super) fn count(self, key: &Bytes, range_end: &Bytes) -> u64 {
        let span = span_of(key, range_end);
        if span.is_empty() { 0 } else { self.table.count(&span) }
    }

    /// The leases with their ids, those that end first before the others.
    pub fn leases(self) -> impl Iterator<Item = (i64, EtcdLease)> {
        self.etcd.leases_by_end()
    }

    /// The lease with this id.
    #[must_use]
    pub fn lease(self, id: i64) -> Option<EtcdLease> {
        self.etcd.leases().get(&id).copied()
    }

    /// The number of leases.
    #[must_use]
    pub fn lease_count(self) -> usize {
        self.etcd.leases().len()
    }

    /// How long a lease lasts.
    #[must_use]
    pub fn time_to_live(self, request: &pb::LeaseTimeToLiveRequest, now_ms: u64) -> pb::LeaseTimeToLiveResponse {
        let (header, id) = (header_at(self.revision()), request.id);
        let Some(lease) = self.etcd.leases().get(&id) else {
            return pb::LeaseTimeToLiveResponse { header, id, ttl: -1, granted_ttl: 0, keys: Vec::new() };
        };
        let keys = self.table.of_lease(id.cast_unsigned()).take_while(|_| request.keys);
        pb::LeaseTimeToLiveResponse {
            header,
            id,
            ttl: lease.seconds_left(lease.ends_ms, now_ms),
            granted_ttl: lease.ttl_s.cast_signed(),
            keys: keys.map(|(key, _)| Bytes::copy_from_slice(key)).collect(),
        }
    }

    /// A checksum of the keys and values. Equal replicas have the same one at the same revision.
    #[must_use]
    pub fn digest(self) -> u64 {
        self.table.digest()
    }

    /// Bytes of the keys and values, and of the remembered changes.
    #[must_use]
    pub fn bytes(self) -> u64 {
        self.table.bytes() + self.history.bytes()
    }
}
