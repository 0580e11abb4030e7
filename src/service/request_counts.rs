//! Counts the requests of clients by keyspace, for the web console.
//!
//! A request counts once, however many nodes and log entries it needs. An answer counts on the node whose replica gives it,
//! and a failure on the node that tells the client.

use meridian_base::{error::ErrorKind, key::KeyspaceId};
use meridian_env::Stripes;
use meridian_proto::op::Answer;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

/// Stands for the requests that are not counted by keyspace, such as failures. No keyspace of users has this id.
pub const NO_KEYSPACE: KeyspaceId = KeyspaceId(0);

/// Requests during some time. Nodes send this to each other: never change the number or the type of a field.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Counts {
    /// Requests that read.
    #[prost(uint64, tag = "1")]
    pub reads: u64,
    /// A batch or a transaction is one write.
    #[prost(uint64, tag = "2")]
    pub writes: u64,
    /// The writes that have committed a transaction.
    #[prost(uint64, tag = "3")]
    pub transactions: u64,
    /// The reads and writes that have found a check of a transaction false.
    #[prost(uint64, tag = "4")]
    pub conflicts: u64,
    /// Requests that were answered with an error. They are neither reads nor writes.
    #[prost(uint64, tag = "5")]
    pub failures: u64,
}

impl Counts {
    /// The writes, transactions and conflicts among the answers of a replica. Reads are counted with their level.
    pub(crate) fn of_answers<'a>(is_write: bool, answers: impl Iterator<Item = &'a Answer>) -> Self {
        let mut counts = Self::default();
        for answer in answers {
            counts.writes += u64::from(is_write);
            match answer {
                Answer::Transact(reply) | Answer::Verify(reply) if !reply.applied => counts.conflicts += 1,
                Answer::Transact(_) => counts.transactions += 1,
                _ => {}
            }
        }
        counts
    }

    /// Adds other counts to these.
    pub const fn add(&mut self, other: Self) {
        self.reads = self.reads.saturating_add(other.reads);
        self.writes = self.writes.saturating_add(other.writes);
        self.transactions = self.transactions.saturating_add(other.transactions);
        self.conflicts = self.conflicts.saturating_add(other.conflicts);
        self.failures = self.failures.saturating_add(other.failures);
    }
}

/// The requests since the last look, by the id of their keyspace, and the failures by the kind of their error.
#[derive(Debug, Default)]
pub struct RequestCounts {
    by_keyspace: Stripes<BTreeMap<u64, Counts>>,
    failures_by_kind: Mutex<BTreeMap<&'static str, u64>>,
    all_failures: AtomicU64,
}

impl RequestCounts {
    /// Counts requests to a keyspace.
    pub fn add(&self, keyspace: KeyspaceId, counts: Counts) {
        if counts != Counts::default() {
            self.by_keyspace.of_thread().entry(keyspace.0).or_default().add(counts);
        }
    }

    /// Counts a request that has failed.
    pub fn add_failure(&self, kind: &'static str) {
        *self.failures_by_kind.lock().entry(kind).or_default() += 1;
        self.add(NO_KEYSPACE, Counts { failures: 1, ..Counts::default() });
        self.all_failures.fetch_add(1, Ordering::Relaxed);
    }

    /// The failures since the start. The reports for the console do not reset this.
    pub fn all_failures(&self) -> u64 {
        self.all_failures.load(Ordering::Relaxed)
    }

    /// The failures since the last call, by kind.
    pub fn take_failures(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut *self.failures_by_kind.lock())
            .into_iter()
            .map(|(kind, count)| (kind.to_owned(), count))
            .collect()
    }

    /// The requests since the last call.
    pub fn take(&self) -> BTreeMap<u64, Counts> {
        let mut all = BTreeMap::<u64, Counts>::new();
        for (keyspace, counts) in self.by_keyspace.each().flat_map(|mut stripe| std::mem::take(&mut *stripe)) {
            all.entry(keyspace).or_default().add(counts);
        }
        all
    }
}

/// Whether this error only sends a client that knows the map to another replica. That happens in a healthy cluster, too.
pub const fn is_redirection(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NotLeader | ErrorKind::WrongPartition | ErrorKind::Stopping | ErrorKind::TooStale)
}
