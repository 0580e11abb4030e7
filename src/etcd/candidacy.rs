//! The candidates of locks and elections.
//!
//! A candidate is the key `NAME/LEASE`, with the lease in hexadecimal. The candidate that was created first holds the lock, or leads.
//! The Go client and `etcdctl` use the same keys, so all of them exclude each other.

use super::pb;
use bytes::Bytes;

/// One call of `Lock` or `Campaign`, in a log entry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Candidacy {
    /// The lock or the election.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The lease of the key.
    #[prost(int64, tag = "2")]
    pub lease: i64,
    /// Tells the call from others with the same key. It is random, and not 0.
    #[prost(uint32, tag = "3")]
    pub ticket: u32,
    /// The value of the key. `None`: a key that exists keeps its value.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub value: Option<Bytes>,
    /// The revision at which the key was created, if the call knows it. The key is not created again then.
    #[prost(int64, tag = "5")]
    pub created: i64,
}

impl Candidacy {
    /// The `count` in the reply to `Enter` if the store knows that no call without a ticket has created the key. Otherwise the
    /// `count` is 1.
    pub const COUNT_IF_GUARDED: i64 = 2;

    /// Its key.
    #[must_use]
    pub fn key(&self) -> Bytes {
        let suffix = format!("/{}{:x}", if self.lease < 0 { "-" } else { "" }, self.lease.unsigned_abs());
        [&self.name, suffix.as_bytes()].concat().into()
    }

    /// The put that creates its key.
    #[must_use]
    pub fn put(&self) -> pb::PutRequest {
        let value = self.value.clone().unwrap_or_default();
        pb::PutRequest { key: self.key(), value, lease: self.lease, ..Default::default() }
    }
}

/// The range of all candidates of a lock or an election.
#[must_use]
pub fn candidates(name: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, b"0"].concat().into(),
        ..Default::default()
    }
}
