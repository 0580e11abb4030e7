//! A handle to one keyspace, which begins every operation on rows.

use super::{
    Client, Error,
    keys::{IntoBytes, IntoKey, IntoRange, KeyType, RawKeys, empty},
    reads::{Count, Get, GetMany, ReadChoice, Scan},
    writes::{Batch, CompareAndSet, Delete, DeleteRange, Expected, Increment, Put, SingleWrite, Write},
};
use bytes::Bytes;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::{marker::PhantomData, sync::Arc, time::Duration};

/// A keyspace: a named collection of rows, each with a key and a value.
///
/// Each method begins an operation. Methods on the operation change it, and `.await` sends it:
///
/// ```no_run
/// # async fn example(client: meridian::client::Client) -> Result<(), meridian::client::Error> {
/// use std::time::Duration;
///
/// let users = client.keyspace("users");
/// users.put("anna", "1").if_absent().deadline(Duration::from_millis(500)).await?;
/// assert_eq!(users.get("anna").await?.unwrap().value, "1");
/// # Ok(())
/// # }
/// ```
///
/// [`Client::keyspace`] and [`Client::integer_keyspace`] make such a handle. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Keyspace<K: KeyType = RawKeys> {
    client: Client,
    name: Arc<String>,
    kind: PhantomData<K>,
}

impl<K: KeyType> Keyspace<K> {
    pub(super) fn new(client: Client, name: String) -> Self {
        empty::check_name(&name);
        Self { client, name: Arc::new(name), kind: PhantomData }
    }

    /// Reads one row; `None` if there is none with this key.
    pub fn get(&self, key: impl IntoKey<K>) -> Get<K> {
        self.get_bytes(key.into_key())
    }

    /// As [`Self::get`], with a key as it is stored.
    pub(super) fn get_bytes(&self, key: Bytes) -> Get<K> {
        Get { keyspace: self.clone(), key, read: ReadChoice::default(), deadline: self.client.deadline() }
    }

    /// Reads many rows. The answer has one item for each key, in the order of the keys.
    pub fn get_many<Q: IntoKey<K>>(&self, keys: impl IntoIterator<Item = Q>) -> GetMany<K> {
        let (keys, read) = (keys.into_iter().map(IntoKey::into_key).collect(), ReadChoice::default());
        GetMany { keyspace: self.clone(), keys, read, deadline: self.client.deadline() }
    }

    /// Sets the value of a row, and creates the row if there is none.
    pub fn put(&self, key: impl IntoKey<K>, value: impl IntoBytes) -> Put<K> {
        self.put_bytes(key.into_key(), value.into_bytes())
    }

    /// Gives a row a new end, and keeps its value and version. Add [`Put::ttl`] or [`Put::lease`]. If there is no such row,
    /// the write is not applied.
    pub fn touch(&self, key: impl IntoKey<K>) -> Put<K> {
        self.write(v1::PutRequest { key: key.into_key(), touch: true, ..Default::default() })
    }

    /// As [`Self::put`], with a key as it is stored.
    pub(super) fn put_bytes(&self, key: Bytes, value: Bytes) -> Put<K> {
        self.write(v1::PutRequest { key, value, ..Default::default() })
    }

    /// Deletes a row. That there is none is no error, unless [`must_exist`](Delete::must_exist) is set.
    pub fn delete(&self, key: impl IntoKey<K>) -> Delete<K> {
        self.delete_bytes(key.into_key())
    }

    /// As [`Self::delete`], with a key as it is stored.
    pub(super) fn delete_bytes(&self, key: Bytes) -> Delete<K> {
        self.write(v1::DeleteRequest { key, ..Default::default() })
    }

    /// Sets the value of a row if the row is as expected.
    ///
    /// ```no_run
    /// # async fn example(rows: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
    /// use meridian::client::Expected;
    ///
    /// let written = rows.compare_and_set("state", Expected::value("open"), "closed").await?;
    /// println!("{}", if written.applied { "closed now" } else { "it was not open" });
    /// # Ok(())
    /// # }
    /// ```
    pub fn compare_and_set(&self, key: impl IntoKey<K>, expected: Expected, value: impl IntoBytes) -> CompareAndSet<K> {
        CompareAndSet::new(self.clone(), key.into_key(), expected, Some(value.into_bytes()))
    }

    /// Deletes a row if it is as expected.
    pub fn compare_and_delete(&self, key: impl IntoKey<K>, expected: Expected) -> CompareAndSet<K> {
        CompareAndSet::new(self.clone(), key.into_key(), expected, None)
    }

    /// Adds `delta` to a counter. Its value is the number as decimal text. If there is no row, the counter begins at 0.
    pub fn increment(&self, key: impl IntoKey<K>, delta: i64) -> Increment<K> {
        self.write(v1::IncrementRequest { key: key.into_key(), delta, ..Default::default() })
    }

    /// Begins a batch of writes. See [`Batch`].
    pub fn batch(&self) -> Batch<K> {
        let request = v1::BatchRequest::default();
        Batch { keyspace: self.clone(), request, refusal: None, session: None, deadline: self.client.deadline() }
    }

    /// Deletes all rows whose keys are in a range, such as `"a".."b"` or `..`, and returns their number. Only `..`
    /// deletes all rows: an empty prefix is an error.
    pub fn delete_range(&self, range: impl IntoRange<K>) -> DeleteRange<K> {
        let (range, deadline) = (range.into_range(), self.client.deadline());
        DeleteRange { keyspace: self.clone(), range, each_partition: false, session: None, deadline }
    }

    /// Reads the rows whose keys are in a range, in the order of their keys.
    ///
    /// `.await` returns all of them at once. For long ranges, take them from [`Scan::rows`] or [`Scan::pages`] instead,
    /// which fetch them page by page.
    pub fn scan(&self, range: impl IntoRange<K>) -> Scan<K> {
        self.scan_of(v1::ScanRequest { range: Some(range.into_range()), ..Default::default() })
    }

    /// Counts the rows whose keys are in a range.
    pub fn count(&self, range: impl IntoRange<K>) -> Count<K> {
        let (range, read) = (range.into_range(), ReadChoice::default());
        Count { keyspace: self.clone(), range, prefix: Bytes::new(), read, deadline: self.client.deadline() }
    }

    pub(super) fn write<W: SingleWrite>(&self, write: W) -> Write<K, W> {
        Write { keyspace: self.clone(), write, refusal: None, session: None, deadline: self.client.deadline() }
    }

    fn scan_of(&self, request: v1::ScanRequest) -> Scan<K> {
        let (read, deadline) = (ReadChoice::default(), self.client.deadline());
        Scan { keyspace: self.clone(), request, read, deadline }
    }

    pub(super) fn name(&self) -> String {
        self.name.as_str().to_owned()
    }

    pub(super) fn as_str(&self) -> &str {
        &self.name
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) async fn execute(&self, op: Op, deadline: Duration) -> Result<Answer, Error> {
        self.client.run(op, deadline).await
    }
}

impl Keyspace<RawKeys> {
    /// Reads the rows whose keys begin with `prefix`, in the order of their keys.
    pub fn scan_prefix(&self, prefix: impl IntoBytes) -> Scan<RawKeys> {
        self.scan_of(v1::ScanRequest { prefix: empty::checked_prefix(prefix.into_bytes()), ..Default::default() })
    }
}
