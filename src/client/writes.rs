//! Operations that write. Methods build an operation step by step, and `.await` sends it.

use super::{
    Error, Keyspace, Session,
    keys::{IntoBytes, IntoKey, KeyType, Row},
    reads::{Running, into_future},
    router::{mismatched, outcome_unknown},
};
use bytes::Bytes;
use meridian_base::error::Outcome;
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item, batch_item_reply, condition::Must},
};
use std::{future::IntoFuture, time::Duration};
use tokio::time::Instant;

/// The condition of a write: what the row must be like for the write to be applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Expected {
    /// There must be no row with this key.
    Absent,
    /// There must be a row with this key.
    Present,
    /// The row must have exactly this version, so that nobody has written it since it was read.
    Version(u64),
    /// The row must have exactly this value.
    Value(Bytes),
}

impl Expected {
    /// The row must have exactly this value.
    pub fn value(value: impl IntoBytes) -> Self {
        Self::Value(value.into_bytes())
    }

    pub(super) fn into_pb(self) -> Option<v1::Condition> {
        let must = match self {
            Self::Absent => Must::Absent(true),
            Self::Present => Must::Present(true),
            Self::Version(version) => Must::Version(version),
            Self::Value(value) => Must::Value(value),
        };
        Some(v1::Condition { must: Some(must) })
    }
}

/// The result of a write.
///
/// An unmet condition is no error: [`applied`](Self::applied) is false then, and nothing has changed.
#[derive(Clone, PartialEq, Debug)]
pub struct Written<K: KeyType> {
    /// Whether the write was applied. False if its condition was not met.
    pub applied: bool,
    /// The version of the write, also of a delete. If it was not applied, that of the existing row, or 0.
    pub version: u64,
    /// Whether the row existed before.
    pub existed: bool,
    /// The row as it was before, if [`return_previous`](Write::return_previous) was set and there was one.
    pub previous: Option<Row<K>>,
    /// The value of a counter after [`increment`](Keyspace::increment).
    pub number: Option<i64>,
    /// Which partition applied the write, and the token for sessions.
    pub info: v1::WriteInfo,
}

impl<K: KeyType> Written<K> {
    fn of_pb(reply: v1::WriteReply) -> Result<Self, Error> {
        let previous = reply.previous.map(Row::of_pb).transpose();
        Ok(Self {
            applied: reply.applied,
            version: reply.version,
            existed: reply.existed,
            previous: previous.map_err(|error| with_outcome(error, reply.applied))?,
            number: reply.number,
            info: reply.info.unwrap_or_default(),
        })
    }

    /// Adds the write to what the session has seen.
    fn add_to(&self, session: &Session) -> Result<(), Error> {
        session.see(&self.info.session_token).map_err(|error| with_outcome(error, self.applied))
    }
}

/// Adds the outcome of a write to an error that was found in its answer.
fn with_outcome(error: Error, applied: bool) -> Error {
    let outcome = if applied { Outcome::Applied } else { Outcome::NotApplied };
    meridian_base::error::Error::from(error).outcome(outcome).into()
}

/// A write to one row. `W` says which kind: see [`Put`], [`Delete`], [`CompareAndSet`] and [`Increment`].
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Write<K: KeyType, W> {
    pub(super) keyspace: Keyspace<K>,
    pub(super) write: W,
    /// Why the write must not be sent: its lease belongs to another cluster.
    pub(super) refusal: Option<Error>,
    pub(super) session: Option<Session>,
    pub(super) deadline: Duration,
}

/// Sets the value of a row. Made by [`Keyspace::put`].
pub type Put<K> = Write<K, v1::PutRequest>;
/// Deletes a row. Made by [`Keyspace::delete`].
pub type Delete<K> = Write<K, v1::DeleteRequest>;
/// Sets or deletes a row if it is as expected. Made by [`Keyspace::compare_and_set`] and
/// [`Keyspace::compare_and_delete`].
pub type CompareAndSet<K> = Write<K, v1::CompareAndSetRequest>;
/// Adds to a counter. Made by [`Keyspace::increment`].
pub type Increment<K> = Write<K, v1::IncrementRequest>;

/// The messages of the API that write one row.
pub trait SingleWrite: Send + 'static {
    /// The fields `keyspace` and `return_previous`.
    fn fields(&mut self) -> (&mut String, &mut bool);
    /// Converts into an operation.
    fn into_op(self) -> v1::request::Op;
}

macro_rules! single_write {
    ($($type:ident => $op:ident;)*) => {
        $(impl SingleWrite for v1::$type {
            fn fields(&mut self) -> (&mut String, &mut bool) {
                (&mut self.keyspace, &mut self.return_previous)
            }

            fn into_op(self) -> v1::request::Op {
                v1::request::Op::$op(self)
            }
        })*
    };
}

single_write! {
    PutRequest => Put;
    DeleteRequest => Delete;
    CompareAndSetRequest => CompareAndSet;
    IncrementRequest => Increment;
}

impl<K: KeyType, W: SingleWrite> Write<K, W> {
    /// Also returns the row as it was before, in [`Written::previous`].
    pub fn return_previous(mut self) -> Self {
        *self.write.fields().1 = true;
        self
    }

    /// Adds the write to a session: later reads in that session see it.
    pub fn session(mut self, session: &Session) -> Self {
        self.session = Some(session.clone());
        self
    }

    /// Sets how long the operation may take, instead of the client's default.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }
}

impl<K: KeyType, W: SingleWrite> IntoFuture for Write<K, W> {
    type Output = Result<Written<K>, Error>;
    type IntoFuture = Running<Written<K>>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { keyspace, mut write, refusal, session, deadline } = self;
        if let Some(refusal) = refusal {
            return Box::pin(std::future::ready(Err(refusal)));
        }
        *write.fields().0 = keyspace.name();
        // This is made outside of the future to keep the future small: an argument of an `async fn` is stored in it
        // twice.
        let mut op = Op::from(write.into_op());
        Box::pin(async move {
            let deadline = Instant::now() + deadline;
            let reply = keyspace.client().router().write_row(&mut op, deadline).await?;
            let written = Written::of_pb(reply)?;
            if let Some(session) = &session {
                written.add_to(session)?;
            }
            Ok(written)
        })
    }
}

macro_rules! condition_methods {
    ($name:ident) => {
        impl<K: KeyType> $name<K> {
            /// Applies the write only if the row is as expected.
            pub fn when(mut self, expected: Expected) -> Self {
                self.write.condition = expected.into_pb();
                self
            }

            /// Applies the write only if there is a row with this key.
            pub fn if_present(self) -> Self {
                self.when(Expected::Present)
            }

            /// Applies the write only if the row has exactly this version.
            pub fn if_version(self, version: u64) -> Self {
                self.when(Expected::Version(version))
            }

            /// Applies the write only if the row has exactly this value.
            pub fn if_value(self, value: impl IntoBytes) -> Self {
                self.when(Expected::value(value))
            }
        }
    };
}

condition_methods!(Put);
condition_methods!(Delete);

impl<K: KeyType> Put<K> {
    /// Applies the write only if there is no row with this key.
    pub fn if_absent(self) -> Self {
        self.when(Expected::Absent)
    }
}

impl<K: KeyType> Delete<K> {
    /// Makes it an error (`NOT_FOUND`) if there is no row with this key. Otherwise that is a success with
    /// [`existed`](Written::existed) = false.
    pub fn must_exist(mut self) -> Self {
        self.write.must_exist = true;
        self
    }
}

impl<K: KeyType> CompareAndSet<K> {
    pub(super) fn new(keyspace: Keyspace<K>, key: Bytes, expected: Expected, value: Option<Bytes>) -> Self {
        let condition = expected.into_pb();
        keyspace.write(v1::CompareAndSetRequest { key, condition, value, ..Default::default() })
    }
}

/// Writes to many rows in one request. Each key may occur once. Made by [`Keyspace::batch`].
///
/// Each row is written on its own, unless the batch is [atomic](Self::atomic). If an item fails, the batch fails, and
/// [`Error::items`] says what became of each. An unmet condition is no failure.
///
/// ```no_run
/// # async fn example(rows: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
/// let batch = rows.batch().put("a", "1").delete("b").increment("count", 1).await?;
/// assert!(batch.applied, "{:?}", batch.items);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Batch<K: KeyType> {
    pub(super) keyspace: Keyspace<K>,
    pub(super) request: v1::BatchRequest,
    /// As [`Write::refusal`].
    pub(super) refusal: Option<Error>,
    pub(super) session: Option<Session>,
    pub(super) deadline: Duration,
}

/// The result of a batch.
#[derive(Clone, Debug)]
pub struct BatchWritten<K: KeyType> {
    /// Whether every item was applied.
    pub applied: bool,
    /// One result for each item, in the order of the items. All are `Ok` here: an item that fails makes the batch fail.
    pub items: Vec<Result<Written<K>, Error>>,
}

impl<K: KeyType> Batch<K> {
    /// Adds an item that sets the value of a row.
    pub fn put(self, key: impl IntoKey<K>, value: impl IntoBytes) -> Self {
        let (key, value) = (key.into_key(), value.into_bytes());
        self.item(batch_item::Op::Put(v1::PutRequest { key, value, ..Default::default() }))
    }

    /// Adds an item that sets the value of a row if the row is as expected.
    pub fn put_when(self, key: impl IntoKey<K>, expected: Expected, value: impl IntoBytes) -> Self {
        let (key, value, condition) = (key.into_key(), value.into_bytes(), expected.into_pb());
        self.item(batch_item::Op::Put(v1::PutRequest { key, value, condition, ..Default::default() }))
    }

    /// Adds an item that sets the value of a row, if the row is as expected. The row is removed after `ttl`.
    pub fn put_for(
        self,
        key: impl IntoKey<K>,
        expected: Option<Expected>,
        value: impl IntoBytes,
        ttl: Duration,
    ) -> Self {
        let (key, value, ttl_ms) = (key.into_key(), value.into_bytes(), millis(ttl));
        let condition = expected.and_then(Expected::into_pb);
        self.item(batch_item::Op::Put(v1::PutRequest { key, value, condition, ttl_ms, ..Default::default() }))
    }

    /// Adds an item that deletes a row.
    pub fn delete(self, key: impl IntoKey<K>) -> Self {
        self.item(batch_item::Op::Delete(v1::DeleteRequest { key: key.into_key(), ..Default::default() }))
    }

    /// Adds an item that deletes a row if it is as expected.
    pub fn delete_when(self, key: impl IntoKey<K>, expected: Expected) -> Self {
        let (key, condition) = (key.into_key(), expected.into_pb());
        self.item(batch_item::Op::Delete(v1::DeleteRequest { key, condition, ..Default::default() }))
    }

    /// Adds an item that adds to a counter.
    pub fn increment(self, key: impl IntoKey<K>, delta: i64) -> Self {
        let key = key.into_key();
        self.item(batch_item::Op::Increment(v1::IncrementRequest { key, delta, ..Default::default() }))
    }

    /// As [`Self::increment`], with a [time to live](Increment::ttl) for a counter that has none.
    pub fn increment_for(self, key: impl IntoKey<K>, delta: i64, ttl: Duration) -> Self {
        let increment = v1::IncrementRequest { key: key.into_key(), delta, ttl_ms: millis(ttl), ..Default::default() };
        self.item(batch_item::Op::Increment(increment))
    }

    /// Applies all items or none. If one condition is not met, nothing is written.
    pub fn atomic(mut self) -> Self {
        self.request.atomic = true;
        self
    }

    /// Adds the writes to a session: later reads in that session see them.
    pub fn session(mut self, session: &Session) -> Self {
        self.session = Some(session.clone());
        self
    }

    /// Sets how long the operation may take, instead of the client's default.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// The number of items so far.
    #[must_use]
    pub fn len(&self) -> usize {
        self.request.items.len()
    }

    /// Whether there is no item yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.request.items.is_empty()
    }

    pub(super) fn item(mut self, op: batch_item::Op) -> Self {
        self.request.items.push(v1::BatchItem { op: Some(op) });
        self
    }

    async fn run(mut self) -> Result<BatchWritten<K>, Error> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }

        if self.is_empty() {
            return Ok(BatchWritten { applied: true, items: Vec::new() });
        }

        self.request.keyspace = self.keyspace.name();
        let reply = match self.keyspace.execute(Op::Write(self.request), self.deadline).await? {
            Answer::Batch(reply) => reply,
            _ => return Err(outcome_unknown(mismatched()).into()),
        };
        let is_failed = |item: &v1::BatchItemReply| !matches!(item.result, Some(batch_item_reply::Result::Write(_)));
        let kept = reply.items.iter().any(is_failed).then(|| reply.items.clone());
        let items: Vec<Result<Written<K>, Error>> = reply.items.into_iter().map(item_of).collect();
        if let Some(session) = &self.session {
            for written in items.iter().flatten() {
                written.add_to(session)?;
            }
        }
        match failure_of(&items) {
            Some(error) => Err(error.with_items(kept.unwrap_or_default())),
            None => Ok(BatchWritten { applied: reply.applied, items }),
        }
    }
}

/// The error of the first item that has failed, with the outcome of the whole batch.
fn failure_of<K: KeyType>(items: &[Result<Written<K>, Error>]) -> Option<Error> {
    let mut failed = items.iter().enumerate().filter_map(|(at, item)| Some((at, item.as_ref().err()?)));
    let (at, first) = failed.next()?;
    let message =
        format!("{} of {} items have failed, first item {at}: {}", failed.count() + 1, items.len(), first.message());

    let may_have_changed =
        items.iter().any(|item| item.as_ref().map_or_else(Error::maybe_applied, |written| written.applied));
    let outcome = if may_have_changed { Outcome::Unknown } else { Outcome::NotApplied };
    Some(
        meridian_base::error::Error { message: message.into(), outcome: Some(outcome), ..first.as_inner().clone() }
            .into(),
    )
}

impl Error {
    /// For a [`Batch`] of which some items have failed: one result for each item, in their order. Otherwise empty.
    #[must_use]
    pub fn items<K: KeyType>(&self) -> Vec<Result<Written<K>, Self>> {
        self.item_replies().iter().cloned().map(item_of).collect()
    }
}

fn item_of<K: KeyType>(item: v1::BatchItemReply) -> Result<Written<K>, Error> {
    match item.result {
        Some(batch_item_reply::Result::Write(reply)) => Written::of_pb(reply),
        Some(batch_item_reply::Result::Error(error)) => Err(meridian_base::error::Error::from(error).into()),
        None => Err(outcome_unknown(mismatched()).into()),
    }
}

into_future!(Batch, BatchWritten<K>);

/// Deletes all rows of a range, and returns their number. Made by [`Keyspace::delete_range`].
///
/// All rows are deleted at one moment, or none is. The range can lie in up to 1,000 partitions.
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct DeleteRange<K: KeyType> {
    pub(super) keyspace: Keyspace<K>,
    pub(super) range: v1::KeyRange,
    pub(super) each_partition: bool,
    pub(super) session: Option<Session>,
    pub(super) deadline: Duration,
}

impl<K: KeyType> DeleteRange<K> {
    /// Deletes in each partition by itself, and so in any number of them. Readers can see a part of the range, and an error can
    /// leave a part.
    pub const fn each_partition(mut self) -> Self {
        self.each_partition = true;
        self
    }

    /// Adds the deletion to a session: later reads in that session see it.
    pub fn session(mut self, session: &Session) -> Self {
        self.session = Some(session.clone());
        self
    }

    /// Sets how long the operation may take, instead of the client's default.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    async fn run(self) -> Result<u64, Error> {
        let keyspace = self.keyspace.name();
        let delete =
            v1::DeleteRangeRequest { keyspace, each_partition: self.each_partition, ..deletion_of(self.range) };
        match self.keyspace.execute(Op::DeleteRange(delete), self.deadline).await? {
            Answer::DeleteRange(reply) => {
                if let Some(session) = &self.session {
                    let seen = reply.infos.iter().try_for_each(|info| session.see(&info.session_token));
                    seen.map_err(|error| with_outcome(error, true))?;
                }
                Ok(reply.deleted)
            }
            _ => Err(outcome_unknown(mismatched()).into()),
        }
    }
}

into_future!(DeleteRange, u64);

/// The request that deletes a range. Only `..` stands for all rows, and an empty prefix does not.
pub(super) fn deletion_of(range: v1::KeyRange) -> v1::DeleteRangeRequest {
    v1::DeleteRangeRequest { all: range == v1::KeyRange::default(), range: Some(range), ..Default::default() }
}

/// A time to live in milliseconds. At least 1, because 0 stands for "no time to live".
pub(super) fn millis(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
}
