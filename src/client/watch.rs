//! Watching rows: every change of a range of keys, in order, from any earlier moment on.

use super::{
    Client, Error, Keyspace, Row,
    keys::{IntoBytes, IntoRange, KeyType, RawKeys, empty},
    progress::watch::behind,
    router::WatchBatch,
};
use bytes::Bytes;
use futures_util::{
    Stream,
    stream::{self, BoxStream},
};
use meridian_proto::v1;
use std::{
    collections::VecDeque,
    fmt,
    future::poll_fn,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll, ready},
};

/// Watches the rows of a range. [`Keyspace::watch`] and [`Keyspace::watch_prefix`] make one.
///
/// ```no_run
/// # async fn example(config: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
/// use futures_util::TryStreamExt as _;
///
/// let mut events = config.watch_prefix("svc/").events();
/// while let Some(event) = events.try_next().await? {
///     match event.value {
///         Some(value) => println!("{:?} = {value:?}", event.key),
///         None => println!("{:?} was removed", event.key),
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is watched until its events are taken"]
pub struct Watch<K: KeyType = RawKeys> {
    keyspace: Keyspace<K>,
    request: v1::WatchRowsRequest,
}

/// A change of one row.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Event<K: KeyType = RawKeys> {
    /// The key.
    pub key: K::Key,
    /// The version of the change. For the same key it always goes up.
    pub version: u64,
    /// The value after the change; `None` if the row was removed. It is empty if only keys were asked for.
    pub value: Option<Bytes>,
    /// With [`Watch::previous`]: the row before the change; `None` if there was none.
    pub previous: Option<Row<K>>,
}

impl<K: KeyType> Event<K> {
    fn of_pb(change: v1::RowChange) -> Result<Self, Error> {
        Ok(Self {
            key: K::decode(change.key)?,
            version: change.version,
            value: (!change.removed).then_some(change.value),
            previous: change.previous.map(Row::of_pb).transpose()?,
        })
    }
}

impl<K: KeyType> Keyspace<K> {
    /// Watches the rows whose keys are in a range, such as `"a".."b"` or `..`: returns each change as it happens.
    ///
    /// To watch a single key, use `key..=key`.
    pub fn watch(&self, range: impl IntoRange<K>) -> Watch<K> {
        let request = v1::WatchRowsRequest { range: Some(range.into_range()), ..Default::default() };
        Watch { keyspace: self.clone(), request }
    }
}

impl Keyspace<RawKeys> {
    /// Watches the rows whose keys begin with `prefix`: returns each change as it happens.
    pub fn watch_prefix(&self, prefix: impl IntoBytes) -> Watch<RawKeys> {
        let request = v1::WatchRowsRequest { prefix: empty::checked_prefix(prefix.into_bytes()), ..Default::default() };
        Watch { keyspace: self.clone(), request }
    }
}

impl<K: KeyType> Watch<K> {
    /// Continues after the events that [`Events::token`] belongs to. The range must be the same as then. Without a
    /// token, the watch begins now.
    pub fn from(mut self, token: impl IntoBytes) -> Self {
        self.request.token = token.into_bytes();
        self
    }

    /// Returns the row before each change, too.
    pub fn previous(mut self) -> Self {
        self.request.previous = true;
        self
    }

    /// Returns keys and versions without values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Returns the first event of a transaction only when all its events have arrived, however many they are. Without this,
    /// that holds up to 8 MiB, which bounds the memory of the watch.
    pub fn ordered(mut self) -> Self {
        self.request.ordered = true;
        self
    }

    /// Returns the changes of each partition as they come, also while another partition has no quorum. Only the changes of
    /// one key keep their order, and those of a transaction can come apart.
    pub fn unordered(mut self) -> Self {
        self.request.unordered = true;
        self
    }

    pub(super) fn client(&self) -> &Client {
        self.keyspace.client()
    }

    pub(super) fn into_request(self) -> v1::WatchRowsRequest {
        v1::WatchRowsRequest { keyspace: self.keyspace.name(), ..self.request }
    }

    /// Returns the changes one after the other, without an end. They come in the order of their versions, and none is missing or
    /// comes twice, whatever happens to partitions and nodes.
    ///
    /// Short outages only delay events. After an error, you may go on taking events: the watch continues at the same
    /// place. `HISTORY_COMPACTED` means that changes since the token are no longer known: read the rows again, and watch
    /// them without a token.
    pub fn events(self) -> Events<K> {
        let router = self.keyspace.client().router().clone();
        let begin = (self.keyspace.clone(), self.into_request());
        let batches = stream::unfold((begin, None), move |(begin, watch)| {
            let router = router.clone();
            async move {
                let mut watch = match watch {
                    Some(watch) => watch,
                    None => match router.watch(begin.1.clone()).await {
                        Ok(watch) => watch,
                        Err(error) => return Some((Err(error.into()), (begin, None))),
                    },
                };
                let batch = watch.next().await.map_err(Error::from);
                Some((batch, (begin, Some(watch))))
            }
        });
        Events { batches: Box::pin(batches), batch: None, left: VecDeque::new(), seen: None, key_type: PhantomData }
    }
}

/// The events of a [`Watch`], as a stream.
pub struct Events<K: KeyType = RawKeys> {
    batches: BoxStream<'static, Result<WatchBatch, Error>>,
    /// The last batch that has come; `None` before the first.
    batch: Option<WatchBatch>,
    /// Its changes that were not returned yet.
    left: VecDeque<v1::RowChange>,
    /// While there are some left: the position behind the last event that was returned.
    seen: Option<v1::ChangesPosition>,
    key_type: PhantomData<K>,
}

impl<K: KeyType> Events<K> {
    /// Waits until the watch has begun: from then on it misses no change.
    ///
    /// To keep a copy of some rows up to date, use [`Client::mirror`].
    ///
    /// # Errors
    /// Any [`ErrorKind`](super::ErrorKind).
    pub async fn started(&mut self) -> Result<(), Error> {
        while self.batch.is_none() {
            poll_fn(|context| self.poll_batch(context)).await?;
        }
        Ok(())
    }

    /// Waits until there is an event for [`next_ready`](Self::next_ready), and leaves it there. So it can be cancelled at
    /// any time, and no event is lost.
    ///
    /// # Errors
    /// As the stream itself.
    pub async fn ready(&mut self) -> Result<(), Error> {
        while self.left.is_empty() {
            poll_fn(|context| self.poll_batch(context)).await?;
        }
        Ok(())
    }

    /// Returns the next event if it has come already.
    pub fn next_ready(&mut self) -> Option<Result<Event<K>, Error>> {
        let change = self.left.pop_front()?;
        self.seen = Some(behind(&change));
        Some(Event::of_pb(change))
    }

    /// Waits for the next event, and returns it with those behind it that have the same version. Unless the watch is
    /// [unordered](Watch::unordered), these are all changes that a transaction has made to the watched rows; rarely, those
    /// of several transactions. It can be cancelled at any time.
    ///
    /// # Errors
    /// As the stream itself.
    pub async fn next_group(&mut self) -> Result<Vec<Event<K>>, Error> {
        self.group_ready().await?;
        self.next_ready_group()
    }

    /// As [`Self::ready`], for [`Self::next_ready_group`].
    ///
    /// # Errors
    /// As the stream itself.
    pub async fn group_ready(&mut self) -> Result<(), Error> {
        while !self.has_group() {
            poll_fn(|context| self.poll_batch(context)).await?;
        }
        Ok(())
    }

    /// Whether all events with the version of the next one have come.
    fn has_group(&self) -> bool {
        let (Some(first), Some(last)) = (self.left.front(), self.left.back()) else { return false };
        first.version != last.version || self.batch.as_ref().is_some_and(|batch| !batch.is_within_group)
    }

    /// As [`Self::next_group`], without waiting: empty if the next group has not come yet.
    ///
    /// # Errors
    /// `KEY_OUT_OF_DOMAIN` if the keyspace has keys of the other kind.
    pub fn next_ready_group(&mut self) -> Result<Vec<Event<K>>, Error> {
        let version = self.left.front().filter(|_| self.has_group()).map(|change| change.version);
        let count = self.left.iter().take_while(|change| Some(change.version) == version).count();
        std::iter::from_fn(|| self.next_ready()).take(count).collect()
    }

    /// A token to continue after the last event that was returned, with [`Watch::from`]. `None` until the watch has
    /// [started](Self::started).
    ///
    /// Store it together with the effect of the events. Then each event takes effect once, also if the program is
    /// stopped at any time. A token of a watch without changes does not get old, as long as somebody asks every few
    /// minutes.
    #[must_use]
    pub fn token(&self) -> Option<Bytes> {
        let batch = self.batch.as_ref()?;
        batch.token(self.seen.as_ref().filter(|_| !self.left.is_empty()))
    }

    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let Some(batch) = ready!(self.batches.as_mut().poll_next(context)) else {
            unreachable!("a watch has no end");
        };
        Poll::Ready(batch.map(|mut batch| {
            if self.left.is_empty() {
                self.left = std::mem::take(&mut batch.changes).into();
                self.seen = batch.before.take();
            } else {
                self.left.extend(std::mem::take(&mut batch.changes));
            }
            self.batch = Some(batch);
        }))
    }
}

impl<K: KeyType> Stream for Events<K> {
    type Item = Result<Event<K>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.next_ready() {
                return Poll::Ready(Some(event));
            }
            if let Err(error) = ready!(self.poll_batch(context)) {
                return Poll::Ready(Some(Err(error)));
            }
        }
    }
}

impl<K: KeyType> fmt::Debug for Events<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").field("left", &self.left.len()).finish_non_exhaustive()
    }
}
