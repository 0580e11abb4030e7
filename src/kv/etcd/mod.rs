//! The state that makes a partition the store of etcd's API: its revision and its leases.
//!
//! The keys of the store are ordinary rows with ordinary versions. So snapshots, backups and reads at a time treat them as all
//! others. Each revision takes one version: `revisions` knows which. What etcd knows of a key besides its value is stored
//! before the value: see `value`.
//!
//! Invariants:
//! * the partition is never split or merged;
//! * after the first revision of `Revisions`, each change in the partition's history belongs to a revision.

pub(crate) mod jumps;
mod orders;
mod revisions;
pub(crate) mod value;

pub(crate) use jumps::{REVISION_JUMP, etcd_revision_after_copy};
pub(crate) use orders::Orders;
pub(crate) use revisions::Revisions;

use super::codec::{DecodeError, Reader, mix, put_u64, put_varint};
use meridian_base::{invariant, key::Version};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A lease of etcd's API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EtcdLease {
    /// For how many seconds it lasts after each renewal.
    pub ttl_s: u64,
    /// When it ends unless it is renewed, in milliseconds since 1970.
    pub ends_ms: u64,
}

impl EtcdLease {
    /// The whole seconds that it has left if it ends at `ends_ms`.
    #[must_use]
    pub fn seconds_left(self, ends_ms: u64, now_ms: u64) -> i64 {
        // Some time has passed since the renewal, even if the clock does not show it.
        (ends_ms.saturating_sub(now_ms) / 1_000).min(self.ttl_s.saturating_sub(1)).cast_signed()
    }

    const fn digest(self, id: i64) -> u64 {
        mix(mix(mix(id.cast_unsigned()) ^ self.ttl_s) ^ self.ends_ms)
    }
}

/// The state of the store, besides its rows.
#[derive(Clone, Debug)]
pub(crate) struct Etcd {
    pub(crate) revisions: Revisions,
    pub(crate) orders: Orders,
    /// Reads below this revision fail. -1 at first, as in etcd.
    pub(crate) compacted: i64,
    leases: BTreeMap<i64, EtcdLease>,
    /// The ends and ids of the leases.
    ends: BTreeSet<(u64, i64)>,
    /// Sum of the digests of the leases.
    lease_digest: u64,
    /// Each running export of this replica has a weak reference to this. It is not replicated.
    pub(crate) exports: Arc<()>,
}

impl Etcd {
    /// A store with revision 1, in a partition whose time is `now`.
    pub(crate) fn new(now: Version) -> Self {
        Self::with(Revisions::new(1, now), -1)
    }

    fn with(revisions: Revisions, compacted: i64) -> Self {
        let orders = Orders::default();
        Self {
            revisions,
            orders,
            compacted,
            leases: BTreeMap::new(),
            ends: BTreeSet::new(),
            lease_digest: 0,
            exports: Arc::default(),
        }
    }

    /// Asserts that revisions and leases are consistent. `now` is the time of the partition.
    pub(crate) fn audit(&self, now: Version) {
        let revision = self.revisions.last();
        invariant!(self.compacted <= revision, "the compacted revision exists");
        invariant!(self.revisions.version_of(revision) <= now, "no revision is newer than its partition");
        let ends: BTreeSet<_> = self.leases.iter().map(|(id, lease)| (lease.ends_ms, *id)).collect();
        invariant!(self.ends == ends, "each lease is listed by its end");
    }

    /// Raises the revision to `revision` if it is lower, and then compacts everything before it.
    pub(crate) fn advance(&mut self, revision: i64, now: Version) {
        if revision > self.revisions.last() {
            (self.revisions, self.compacted) = (Revisions::new(revision, now), revision);
        }
    }

    /// No read and no watch needs the changes up to this version. A watch may begin at the compacted revision.
    pub(crate) fn needless_until(&self) -> Version {
        // An export goes on after a compaction. The limit of the history's bytes still applies.
        if Arc::weak_count(&self.exports) > 0 {
            return 0;
        }
        self.revisions.version_of((self.compacted - 1).max(self.revisions.first()))
    }

    pub(crate) const fn leases(&self) -> &BTreeMap<i64, EtcdLease> {
        &self.leases
    }

    /// The leases, those that end first before the others.
    pub(crate) fn leases_by_end(&self) -> impl Iterator<Item = (i64, EtcdLease)> {
        self.ends.iter().map(|(_, id)| (*id, self.leases[id]))
    }

    pub(crate) fn set_lease(&mut self, id: i64, lease: EtcdLease) {
        self.remove_lease(id);
        self.leases.insert(id, lease);
        self.ends.insert((lease.ends_ms, id));
        self.lease_digest = self.lease_digest.wrapping_add(lease.digest(id));
    }

    pub(crate) fn remove_lease(&mut self, id: i64) {
        if let Some(lease) = self.leases.remove(&id) {
            self.ends.remove(&(lease.ends_ms, id));
            self.lease_digest = self.lease_digest.wrapping_sub(lease.digest(id));
        }
    }

    /// Replicas differ in how many revisions they remember, so only the last one counts.
    pub(crate) const fn digest(&self) -> u64 {
        mix(mix(mix(self.revisions.last().cast_unsigned()) ^ self.compacted.cast_unsigned()) ^ self.lease_digest)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.revisions.encode(out);
        put_u64(out, self.compacted.cast_unsigned());
        put_varint(out, self.leases.len() as u64);
        for (id, lease) in &self.leases {
            put_u64(out, id.cast_unsigned());
            put_varint(out, lease.ttl_s);
            put_varint(out, lease.ends_ms);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut etcd = Self::with(Revisions::decode(reader)?, reader.u64()?.cast_signed());
        if !(-1..=etcd.revisions.last()).contains(&etcd.compacted) {
            return reader.fail("a compacted revision that does not exist");
        }
        for _ in 0..reader.count()? {
            let id = reader.u64()?.cast_signed();
            etcd.set_lease(id, EtcdLease { ttl_s: reader.varint()?, ends_ms: reader.varint()? });
        }
        Ok(etcd)
    }
}
