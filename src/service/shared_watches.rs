//! Lets the watchers of the same rows on this node share one watch, so that the partitions are asked once for each change.
//!
//! A watcher begins with a watch of its own. When that is up to date and another watcher has the same *topic*, it joins the
//! topic's *feed*, or its watch becomes the feed. A feed is a task that fetches a batch whenever one of its watchers waits. A watcher
//! that falls `BATCHES_KEPT` batches behind the fastest one continues alone from its token. So it delays nobody.
//!
//! Waiting changes and batches count in the node's budget for answers.
//!
//! Only ordered watches are shared, because one position says all that they have seen.
//!
//! Invariant: a watcher joins a feed only if that has sent no change behind the watcher's position.

use crate::forwarding::Forwarder;
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::KeyspaceId,
};
use meridian_client::router::{Router, RowWatch, WatchBatch, WatchPosition};
use meridian_env as env;
use meridian_node::{HeldBytes, ResponseBudget};
use meridian_proto::v1;
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::{
        Notify,
        broadcast::{self, error::RecvError},
    },
    time::Instant,
};

/// A feed keeps this many batches for its slower watchers.
const BATCHES_KEPT: usize = 8;
/// A batch with fewer changes shows that its watch is up to date.
const FEW_CHANGES: usize = 100;
/// A feed that nobody has asked for this long may be far behind. A new one takes its place.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// A keyspace, and an encoded request without its token.
type TopicName = (KeyspaceId, Vec<u8>);

/// The topics of the watchers of one node.
#[derive(Default)]
pub(crate) struct WatchTopics(Mutex<BTreeMap<TopicName, Weak<WatchTopic>>>);

/// Lives as long as it has a watcher.
struct WatchTopic {
    budget: Arc<ResponseBudget>,
    all: Arc<WatchTopics>,
    name: TopicName,
    feed: Mutex<Weak<WatchFeed>>,
}

struct WatchFeed {
    budget: Arc<ResponseBudget>,
    /// Only the task has a strong sender, so the watchers notice its end.
    sender: broadcast::WeakSender<Result<Arc<FetchedBatch>, Error>>,
    /// Tells the task that a watcher waits.
    wanted: Notify,
    /// Locked while a batch is sent.
    state: Mutex<FeedState>,
}

struct FeedState {
    /// The position of the last change that was sent, or the one where the feed has begun.
    last_change: WatchPosition,
    /// `None` while the task waits for a batch.
    idle_since: Option<Instant>,
}

/// A batch, and the token behind it.
pub struct FetchedBatch {
    /// A watcher takes its changes from its [`Delivery`].
    pub batch: WatchBatch,
    /// Continues behind the batch.
    pub token: Bytes,
    _held: HeldBytes,
}

/// What a watcher gets next.
pub struct Delivery {
    /// The changes of the batch that it has not seen.
    pub changes: Vec<v1::RowChange>,
    /// The batch, which other watchers may get too. Its changes count in the budget until it is dropped.
    pub of: Arc<FetchedBatch>,
}

/// One stream of `Kv.WatchRows`.
pub struct StreamWatcher {
    router: Router<Forwarder>,
    /// Has the last token that was delivered.
    request: v1::WatchRowsRequest,
    topic: Arc<WatchTopic>,
    /// `None` after an error.
    source: Option<WatchSource>,
    /// Whether its own watch begins at an old token, and has returned no batch yet.
    is_resuming: bool,
}

enum WatchSource {
    Own(Box<RowWatch<Forwarder>>),
    Feed(Subscription),
}

struct Subscription {
    feed: Arc<WatchFeed>,
    batches: broadcast::Receiver<Result<Arc<FetchedBatch>, Error>>,
    /// All changes up to here were delivered.
    joined_at: WatchPosition,
}

impl WatchTopics {
    /// Begins to watch rows.
    pub(crate) async fn watch(
        self: &Arc<Self>,
        router: &Router<Forwarder>,
        request: v1::WatchRowsRequest,
    ) -> Result<StreamWatcher, Error> {
        let watch = counted_watch(router, request.clone()).await?;
        let without_token = v1::WatchRowsRequest { token: Bytes::new(), ..request.clone() };
        Ok(StreamWatcher {
            router: router.clone(),
            is_resuming: !request.token.is_empty(),
            request,
            topic: self.topic((watch.keyspace(), without_token.encode_to_vec()), budget_of(router)),
            source: Some(WatchSource::Own(Box::new(watch))),
        })
    }

    fn topic(self: &Arc<Self>, name: TopicName, budget: Arc<ResponseBudget>) -> Arc<WatchTopic> {
        let mut topics = self.0.lock();
        if let Some(topic) = topics.get(&name).and_then(Weak::upgrade) {
            return topic;
        }
        let topic = Arc::new(WatchTopic { budget, all: Arc::clone(self), name: name.clone(), feed: Mutex::default() });
        topics.insert(name, Arc::downgrade(&topic));
        topic
    }
}

fn budget_of(router: &Router<Forwarder>) -> Arc<ResponseBudget> {
    Arc::clone(router.caller().executor.node.response_budget())
}

/// A watch that reads ahead only while scans may.
async fn counted_watch(
    router: &Router<Forwarder>,
    request: v1::WatchRowsRequest,
) -> Result<RowWatch<Forwarder>, Error> {
    let mut watch = router.watch(request).await?;
    let budget = budget_of(router);
    let mut held = budget.hold();
    watch.set_meter(Box::new(move |bytes| {
        held.set(bytes);
        budget.read_ahead_bytes() == 0
    }));
    Ok(watch)
}

impl Drop for WatchTopic {
    fn drop(&mut self) {
        // A new watcher may have made the topic again.
        let mut topics = self.all.0.lock();
        if topics.get(&self.name).is_some_and(|topic| topic.strong_count() == 0) {
            topics.remove(&self.name);
        }
    }
}

impl StreamWatcher {
    /// Waits for the next batch. It must not be called again after an error, or after it was cancelled.
    ///
    /// # Errors
    /// As [`RowWatch::next`].
    pub async fn next(&mut self) -> Result<Delivery, Error> {
        let delivery = match self.source.take() {
            Some(WatchSource::Own(watch)) => self.next_of_own(watch).await?,
            Some(WatchSource::Feed(mut subscription)) => match subscription.next().await? {
                Some(delivery) => {
                    self.source = Some(WatchSource::Feed(subscription));
                    delivery
                }
                None => {
                    drop(subscription);
                    let watch = counted_watch(&self.router, self.request.clone()).await?;
                    self.is_resuming = true;
                    self.next_of_own(Box::new(watch)).await?
                }
            },
            None => return Err(Error::new(ErrorKind::Internal, "a watch is read after its error")),
        };
        self.request.token = delivery.of.token.clone();
        Ok(delivery)
    }

    async fn next_of_own(&mut self, mut watch: Box<RowWatch<Forwarder>>) -> Result<Delivery, Error> {
        let mut fetched = FetchedBatch::new(watch.next().await?, &self.topic.budget);
        let changes = std::mem::take(&mut fetched.batch.changes);

        // The first batch after a token is empty, however old the token is.
        let is_current = !std::mem::take(&mut self.is_resuming) && changes.len() < FEW_CHANGES;
        let has_company = Arc::strong_count(&self.topic) > 1;
        self.source = Some(match fetched.batch.end.clone().filter(|_| is_current && has_company) {
            Some(position) => self.topic.join(watch, position),
            None => WatchSource::Own(watch),
        });
        Ok(Delivery { changes, of: Arc::new(fetched) })
    }
}

impl FetchedBatch {
    fn new(batch: WatchBatch, budget: &Arc<ResponseBudget>) -> Self {
        let mut held = budget.hold();
        held.set(batch.changes.iter().map(|change| (size_of_val(change) + change.encoded_len()) as u64).sum());
        Self { token: batch.token(None).unwrap_or_default(), batch, _held: held }
    }
}

impl WatchTopic {
    /// Joins the feed, or makes one of this watch. The watcher stays alone if the feed is ahead of it.
    fn join(&self, watch: Box<RowWatch<Forwarder>>, position: WatchPosition) -> WatchSource {
        let mut current = self.feed.lock();
        if let Some(feed) = current.upgrade()
            && let Some(sender) = feed.sender.upgrade()
        {
            let state = feed.state.lock();
            if state.last_change > position {
                return WatchSource::Own(watch);
            }
            if state.idle_since.is_none_or(|since| since.elapsed() < IDLE_MAX) {
                let batches = sender.subscribe();
                drop(state);
                return WatchSource::Feed(Subscription { feed, batches, joined_at: position });
            }
        }

        let (sender, batches) = broadcast::channel(BATCHES_KEPT);
        let state = Mutex::new(FeedState { last_change: position.clone(), idle_since: Some(Instant::now()) });
        let budget = Arc::clone(&self.budget);
        let feed = Arc::new(WatchFeed { budget, sender: sender.downgrade(), wanted: Notify::new(), state });
        *current = Arc::downgrade(&feed);
        let task = Arc::clone(&feed);
        env::spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = task.fetch_all(watch, &sender) => {}
            }
        });
        WatchSource::Feed(Subscription { feed, batches, joined_at: position })
    }
}

impl WatchFeed {
    /// Sends batches until the first error.
    async fn fetch_all(
        &self,
        mut watch: Box<RowWatch<Forwarder>>,
        sender: &broadcast::Sender<Result<Arc<FetchedBatch>, Error>>,
    ) {
        loop {
            self.wanted.notified().await;
            self.state.lock().idle_since = None;
            let fetched = match watch.next().await {
                Ok(batch) => Arc::new(FetchedBatch::new(batch, &self.budget)),
                // A watcher that is ahead of the feed may have lost nothing. Each finds that out by itself.
                Err(error) if error.kind() == ErrorKind::HistoryCompacted => return,
                Err(error) => return drop(sender.send(Err(error))),
            };

            let mut state = self.state.lock();
            state.idle_since = Some(Instant::now());
            if let Some(last) = fetched.batch.changes.last() {
                state.last_change = WatchPosition::of_change(last);
            }
            let _nobody_left = sender.send(Ok(fetched));
        }
    }
}

impl Subscription {
    /// `None`: the watcher has missed a batch, or the feed has ended.
    async fn next(&mut self) -> Result<Option<Delivery>, Error> {
        loop {
            if self.batches.is_empty() {
                self.feed.wanted.notify_one();
            }
            let of = match self.batches.recv().await {
                Ok(fetched) => fetched?,
                Err(RecvError::Lagged(_) | RecvError::Closed) => return Ok(None),
            };

            // The token of an earlier batch would repeat changes.
            if of.batch.end.as_ref().is_some_and(|end| *end >= self.joined_at) {
                let seen =
                    of.batch.changes.partition_point(|change| WatchPosition::of_change(change) <= self.joined_at);
                return Ok(Some(Delivery { changes: of.batch.changes[seen..].to_vec(), of }));
            }
        }
    }
}
