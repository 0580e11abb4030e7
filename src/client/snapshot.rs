//! Reads of the past: [`Time`] names a moment, and a [`Snapshot`] shows several keyspaces as they were at one.

use super::{
    Client, Count, Error, Get, GetMany, IntegerKeys, IntoBytes, IntoKey, IntoRange, KeyType, Keyspace, RawKeys, Scan,
    Time, router::mismatched,
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};

/// The rows of some keyspaces as they were at one moment. Made by [`Client::snapshot`].
///
/// Nodes store nothing for it, and it need not be closed. It can be read for five minutes, or as long as the history of the
/// keyspace says. Later, reads of rows that have changed fail with `HISTORY_COMPACTED`.
#[derive(Clone, Debug)]
pub struct Snapshot {
    client: Client,
    time: Time,
}

impl Client {
    /// Opens a snapshot of these keyspaces. It has every write that was acknowledged before, and each transaction whole or
    /// not at all.
    ///
    /// ```no_run
    /// # async fn example(client: meridian::client::Client) -> Result<(), meridian::client::Error> {
    /// let snapshot = client.snapshot(["users", "orders"]).await?;
    /// let anna = snapshot.keyspace("users").get("anna").await?;
    /// let her_orders = snapshot.keyspace("orders").scan_prefix("anna/").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`; `NO_QUORUM` if one of their partitions has none; `PERMISSION_DENIED` unless the user may read all
    /// their rows.
    pub async fn snapshot<N: Into<String>>(&self, keyspaces: impl IntoIterator<Item = N>) -> Result<Snapshot, Error> {
        let request =
            v1::SnapshotRequest { keyspaces: keyspaces.into_iter().map(Into::into).collect(), ..Default::default() };
        match self.run(Op::Snapshot(request), self.deadline()).await? {
            Answer::Snapshot(reply) => Ok(Snapshot { client: self.clone(), time: Time::from_version(reply.at) }),
            _ => Err(mismatched().into()),
        }
    }
}

impl Snapshot {
    /// Its moment. Any client sees the same rows when it reads [`at`](Get::at) this time.
    #[must_use]
    pub const fn time(&self) -> Time {
        self.time
    }

    /// Opens one of its keyspaces whose keys are bytes or text.
    #[must_use]
    pub fn keyspace(&self, name: impl Into<String>) -> PastKeyspace<RawKeys> {
        PastKeyspace { now: self.client.keyspace(name), time: self.time }
    }

    /// Opens one of its keyspaces whose keys are integers.
    #[must_use]
    pub fn integer_keyspace(&self, name: impl Into<String>) -> PastKeyspace<IntegerKeys> {
        PastKeyspace { now: self.client.integer_keyspace(name), time: self.time }
    }
}

/// A keyspace of a [`Snapshot`]. It can only be read.
#[derive(Clone, Debug)]
pub struct PastKeyspace<K: KeyType = RawKeys> {
    now: Keyspace<K>,
    time: Time,
}

impl<K: KeyType> PastKeyspace<K> {
    /// As [`Keyspace::get`].
    pub fn get(&self, key: impl IntoKey<K>) -> Get<K> {
        self.now.get(key).at(self.time)
    }

    /// As [`Keyspace::get_many`].
    pub fn get_many<Q: IntoKey<K>>(&self, keys: impl IntoIterator<Item = Q>) -> GetMany<K> {
        self.now.get_many(keys).at(self.time)
    }

    /// As [`Keyspace::scan`].
    pub fn scan(&self, range: impl IntoRange<K>) -> Scan<K> {
        self.now.scan(range).at(self.time)
    }

    /// As [`Keyspace::count`].
    pub fn count(&self, range: impl IntoRange<K>) -> Count<K> {
        self.now.count(range).at(self.time)
    }
}

impl PastKeyspace<RawKeys> {
    /// As [`Keyspace::scan_prefix`].
    pub fn scan_prefix(&self, prefix: impl IntoBytes) -> Scan<RawKeys> {
        self.now.scan_prefix(prefix).at(self.time)
    }
}
