//! Watches a range of keys over many partitions: [`RowWatch`] asks each of them for its changes, one question after the
//! other.
//!
//! A question waits at the partition until there is a change, for five seconds at most. Usually its leader answers, and
//! any other replica if the leader does not. The watcher alone knows what it has seen ([`WatchProgress`]), so nodes keep
//! no state for it between two questions.
//!
//! A watch is ordered, unless its request says otherwise. It passes the changes through an [`Order`]. When changes wait there, it asks the partitions that are behind
//! to reach their version. A question cannot be taken back, so a partition at which one waits gets a second question.

use super::{KeyspaceInfo, REFRESH_MAX, Router, caller::Caller, mismatched};
use crate::{
    progress::{
        range::{Coverage, Part},
        watch::{WatchPosition, WatchProgress, after, complete, rank},
        watch_order::Order,
    },
    query,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyspaceId, Layout, Version, hex},
};
use meridian_env as env;
use meridian_map::Map;
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, ChangesPosition},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// How long a question waits for a change. If a node hangs, its watchers notice after a little more than this.
const WAIT: Duration = Duration::from_secs(5);
/// Most time for a question. The first replica that is asked gets half of it, which is longer than [`WAIT`].
const QUESTION_DEADLINE: Duration = Duration::from_secs(12);
/// Least time for a question beyond its wait.
const ANSWER_MIN: Duration = Duration::from_secs(2);
/// Pause before a partition is asked again after an error.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Pause before a question that does not wait, after an answer without changes. While the map does not know of a split,
/// each answer divides a cell, and the halves are joined to a new one, which is asked for again.
const CATCH_UP_AFTER: Duration = Duration::from_millis(10);
/// The watcher learns of the errors of a partition when it has not answered for this long.
const FAILING_MAX: Duration = Duration::from_secs(30);
/// A watcher gets a new token at least this often, also if there are no changes.
const TOKEN_EVERY: Duration = Duration::from_secs(10);
/// How long a single question to all partitions waits for changes of the others after the first has answered. Without
/// this, one that changes often would hide those that answer later.
const OTHERS_WITHIN: Duration = Duration::from_millis(10);
/// From this size on, the answer to a single question is returned at once.
const BYTES_ENOUGH: usize = 1 << 20;
/// Most time to find the keyspace.
const BEGIN_DEADLINE: Duration = Duration::from_secs(5);
/// Mean time between two versions that an ordered watch wants, for each watched partition. Each costs a question to every quiet
/// partition. So one watch asks at most 2,500 of them per second.
const WANT_EVERY_PER_CELL: Duration = Duration::from_micros(400);
/// A watch saves up this much of that time, so that the events of a short burst do not wait.
const WANT_SAVED_MAX: Duration = Duration::from_secs(1);

/// Name of the fact with the oldest token that still works, in hexadecimal.
pub const OLDEST_TOKEN_FACT: &str = "oldest_token";

/// The answer to a question.
struct CellAnswer {
    cell: u64,
    /// Whether another question for the cell was waiting when this one was sent.
    is_second: bool,
    /// How much longer the question took than it was to wait for a change.
    overdue: Duration,
    result: Result<(Coverage, v1::Changes), Error>,
}

/// Gets the bytes of the changes that wait for their turn. Returns whether memory is scarce.
pub type MemoryMeter = Box<dyn FnMut(u64) -> bool + Send + Sync>;

/// A watch that goes on until it is dropped.
pub struct RowWatch<C: Caller> {
    router: Router<C>,
    keyspace: KeyspaceInfo,
    request: v1::WatchRowsRequest,
    progress: WatchProgress,
    /// What the token of the request had seen. No later token goes back behind it.
    resumed: Arc<WatchProgress>,
    questions: FuturesUnordered<BoxFuture<'static, CellAnswer>>,
    /// When the last batch was returned; `None` before the first.
    returned_at: Option<Instant>,
    /// The cells whose partition answers with errors, and since when.
    failing: BTreeMap<u64, Instant>,
    /// The cells that have had an answer since the watch began or continued. The others are asked without waiting for a
    /// change: their positions may be old, and should move on although nothing happens.
    current: BTreeSet<u64>,
    /// The cells that are being asked without waiting.
    catching_up: BTreeSet<u64>,
    /// Whether the last answer was for a cell that had a position, and brought no changes.
    was_quiet: bool,
    /// The version of the map, if an answer has shown that it lacks a split. The next question asks for a newer map first.
    /// Otherwise the halves of a quiet cell would be joined again and again, and no question would reach the new partition.
    outdated_map: Option<u64>,
    /// For an ordered watch, as soon as all cells have a position.
    order: Option<Order>,
    /// When the order may want a later version.
    want_at: Instant,
    /// The cells whose question waits until there is a change.
    waiting: BTreeSet<u64>,
    /// The cells that have a second question.
    asked_twice: BTreeSet<u64>,
    meter: Option<MemoryMeter>,
}

/// Changes of one partition, or of all in an ordered watch, and what was seen with them.
#[derive(Clone, Debug)]
pub struct WatchBatch {
    /// The changes, in the order of their versions.
    pub changes: Vec<v1::RowChange>,
    /// In an ordered watch: all changes up to this version were returned now.
    pub resolved: Version,
    /// The position behind the batch, if it is the same for all keys.
    pub end: Option<WatchPosition>,
    /// Whether the next batch has more changes with the version of the last one.
    pub is_within_group: bool,
    /// The position before them.
    pub(crate) before: Option<ChangesPosition>,
    progress: WatchProgress,
    source: BatchSource,
}

#[derive(Clone, Debug)]
enum BatchSource {
    /// The index of the cell whose changes these are.
    Cell(usize),
    /// They have passed the order of a watch that had [resumed](RowWatch::resumed) here.
    Order(Arc<WatchProgress>),
}

impl WatchBatch {
    /// The token to continue after this position in the changes, or after all of them. `None` if the watch has not begun
    /// for all keys.
    pub fn token(&self, position: Option<&ChangesPosition>) -> Option<Bytes> {
        match (&self.source, position) {
            (BatchSource::Cell(cell), _) => self.progress.token(*cell, position),
            (BatchSource::Order(resumed), Some(position)) => resumed.raised_to(position).token(0, None),
            (BatchSource::Order(_), None) => self.progress.token(0, None),
        }
    }
}

impl<C: Caller> Router<C> {
    /// Begins to watch rows.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`, `PAGE_TOKEN_INVALID`, and as for the range of a scan.
    pub async fn watch(&self, mut request: v1::WatchRowsRequest) -> Result<RowWatch<C>, Error> {
        if request.ordered && request.unordered {
            return Err(Error::field("unordered", "a watch cannot be both ordered and unordered"));
        }

        let keyspace = self.keyspace(&request.keyspace, Instant::now() + BEGIN_DEADLINE).await?;
        let whole = query::span_of_query(keyspace.kind, request.range.as_ref(), &request.prefix)?;
        let mut progress = WatchProgress::new(keyspace.id, keyspace.layout, whole);
        progress.is_ordered = !request.unordered;
        progress.has_whole_groups = request.ordered;
        let token = std::mem::take(&mut request.token);
        if !token.is_empty() {
            progress.resume(&token)?;
        }

        let has_order = progress.is_ordered && progress.has_begun();
        let order = has_order.then(|| Order::new(progress.lowest(), request.ordered));
        let (router, questions) = (self.clone(), FuturesUnordered::new());
        let (failing, current, catching_up, waiting, asked_twice) = Default::default();
        Ok(RowWatch {
            router,
            keyspace,
            request,
            resumed: Arc::new(progress.clone()),
            progress,
            questions,
            returned_at: None,
            failing,
            current,
            catching_up,
            was_quiet: false,
            outdated_map: None,
            order,
            want_at: Instant::now(),
            waiting,
            asked_twice,
            meter: None,
        })
    }

    /// An ordered watch of the changes of a keyspace after `since`. Its last batch has `until` as `resolved`.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`.
    pub async fn changes_between(
        &self,
        keyspace: String,
        since: Version,
        until: Version,
    ) -> Result<RowWatch<C>, Error> {
        let mut watch = self.watch(v1::WatchRowsRequest { keyspace, ordered: true, ..Default::default() }).await?;
        let mut order = Order::new(after(since), true);
        (order.wanted, order.end) = (until, until);
        (watch.progress, watch.order) = (watch.progress.raised_to(&after(since)), Some(order));
        Ok(watch)
    }
}

impl<C: Caller> Router<C> {
    /// Waits for changes once, for a request that names no partition. Without a token, the answer is the token of now.
    pub(super) async fn watch_once(&self, watch: op::Watch, deadline: Instant) -> Result<v1::ScanReply, Error> {
        let op::Watch { keyspace, range, prefix, token, query, page_bytes: _ } = watch;
        let v1::ChangesQuery { previous, keys_only, .. } = query;
        // Nothing is kept between two requests, so no change can wait for its turn.
        let unordered = true;
        let request = v1::WatchRowsRequest {
            keyspace,
            range,
            prefix,
            token,
            previous,
            keys_only,
            unordered,
            ..Default::default()
        };
        let is_new = request.token.is_empty();
        let mut watch = self.watch(request).await?;
        // The empty batch that says that the watch has begun.
        let late = |_| Error::new(ErrorKind::DeadlineExceeded, "the deadline passed before the watch began");
        let mut batch = timeout_at(deadline, watch.next()).await.map_err(late)??;
        if !is_new {
            let mut until = deadline.min(Instant::now() + Duration::from_millis(query.wait_ms.into()));
            let mut changes = Vec::new();
            let mut bytes = 0;
            while bytes < BYTES_ENOUGH
                && let Ok(next) = timeout_at(until, watch.next()).await
            {
                match next {
                    Ok(next) => {
                        bytes += next.changes.iter().map(prost::Message::encoded_len).sum::<usize>();
                        changes.extend(next.changes);
                    }
                    // The next question gets it.
                    Err(_) if !changes.is_empty() => break,
                    Err(error) => return Err(error),
                }
                if !changes.is_empty() {
                    until = until.min(Instant::now() + OTHERS_WITHIN);
                }
            }
            // Also without changes, the watch may have moved on.
            batch = watch.batch(changes, 0, None);
        }
        Ok(v1::ScanReply {
            next_page_token: batch.token(None).unwrap_or_default(),
            changes: Some(v1::Changes { changes: batch.changes, ..Default::default() }),
            ..Default::default()
        })
    }
}

impl<C: Caller> RowWatch<C> {
    /// The keyspace that had the name of the request when the watch began.
    pub const fn keyspace(&self) -> KeyspaceId {
        self.keyspace.id
    }

    /// Lets a node count the memory of this watch. While that is scarce, only the partitions that are furthest behind are asked.
    pub fn set_meter(&mut self, meter: MemoryMeter) {
        self.meter = Some(meter);
    }

    fn measure(&mut self) {
        if let Some((order, meter)) = self.order.as_mut().zip(self.meter.as_mut()) {
            order.saves_memory = meter(order.bytes() as u64);
        }
    }

    /// Waits for the next changes. The first batch is empty: it comes when the watch has begun for all keys. Later ones
    /// can be empty, too, and bring a newer token. After a watch has continued, one comes at once: a program that watches
    /// for a few seconds at a time must not keep its old token while other rows of the partition change.
    ///
    /// After an error, the next call continues at the same place.
    ///
    /// # Errors
    /// `HISTORY_COMPACTED`, with the oldest token that still works in its facts. Errors that may pass, only if they have
    /// lasted for half a minute.
    pub async fn next(&mut self) -> Result<WatchBatch, Error> {
        loop {
            let ready = self.ready();
            self.measure();
            if let Some(batch) = ready {
                return Ok(batch);
            }
            let want_at = self.want();
            self.ask();
            let answer = match want_at {
                Some(at) => timeout_at(at, self.questions.next()).await,
                None => Ok(self.questions.next().await),
            };
            let Ok(answer) = answer else { continue };
            let answer = answer.ok_or_else(|| Error::new(ErrorKind::Internal, "a watch has no request under way"))?;
            if let Some(batch) = self.add(answer)? {
                return Ok(batch);
            }
        }
    }

    /// The batch that needs no further answer: the first one, or changes whose turn has come.
    fn ready(&mut self) -> Option<WatchBatch> {
        let is_first = self.returned_at.is_none();
        if self.request.unordered {
            return (is_first && self.progress.has_begun()).then(|| self.batch(Vec::new(), 0, None));
        }
        if self.order.is_none() && self.progress.has_begun() {
            // All keys begin at the same version. Otherwise the watch could get only a part of a transaction.
            let latest = self.progress.positions().map(complete).max();
            self.order = latest.map(|version| Order::new(after(version), self.request.ordered));
        }
        let (resolved, order) = (self.progress.resolved(), self.order.as_mut()?);
        if is_first {
            // Until all partitions have reached the beginning, a new write could still get a version before it.
            return (resolved >= complete(&order.returned)).then(|| self.batch(Vec::new(), 0, None));
        }
        let mut before = order.returned.clone();
        let changes = order.take(&self.progress.lowest());
        // The position of a watch that was quiet for long would make a token that is too old.
        if let Some(first) = changes.first().filter(|first| first.version > before.version) {
            before = after(first.version - 1);
        }
        (!changes.is_empty() || resolved >= order.end).then(|| self.batch(changes, 0, Some(before)))
    }

    /// Wants the version of the changes that wait. If it is too early for that, returns when to call this again.
    fn want(&mut self) -> Option<Instant> {
        let order = self.order.as_mut()?;
        let (wanted, now) = (order.next_wanted(self.progress.resolved())?, Instant::now());
        if now < self.want_at {
            return Some(self.want_at);
        }
        order.wanted = wanted;
        let saved_since = now.checked_sub(WANT_SAVED_MAX).map_or(self.want_at, |oldest| oldest.max(self.want_at));
        self.want_at = saved_since + WANT_EVERY_PER_CELL * self.progress.len() as u32;
        None
    }

    /// Takes an answer. Returns the batch that it brings at once, if any.
    fn add(&mut self, answer: CellAnswer) -> Result<Option<WatchBatch>, Error> {
        let CellAnswer { cell, is_second, overdue, result } = answer;
        let has_caught_up = self.catching_up.remove(&cell) && self.catching_up.is_empty();
        if is_second {
            self.asked_twice.remove(&cell);
        } else {
            self.waiting.remove(&cell);
            self.progress.end_question(cell);
        }
        if !self.progress.has(cell) {
            return Ok(None);
        }
        let answer = result.and_then(|(covered, mut changes)| {
            let position = changes.position.ok_or_else(mismatched)?;
            let map = self.router.routing().map();
            let bounds = |edge: &_| query::partition_at(&map, self.keyspace.id, edge).map(|(_, span)| span);
            let cells = self.progress.len();
            let (index, before) = self.progress.add_answer(cell, &covered, position, &mut changes.changes, bounds)?;
            if self.progress.len() > cells && self.progress.are_together(index, &bounds) {
                self.outdated_map = Some(map.version());
            }
            Ok((index, before, changes.changes))
        });
        let (index, before, changes) = match answer {
            Ok(answer) => answer,
            Err(error) => return self.fail(cell, error, overdue).map(|()| None),
        };
        self.failing.remove(&cell);
        self.current.insert(cell);
        self.was_quiet = before.is_some() && changes.is_empty();
        // An empty batch says that the watcher is up to date, which is unknown while a partition fails.
        let is_due =
            self.failing.is_empty() && self.returned_at.is_some_and(|at| has_caught_up || at.elapsed() >= TOKEN_EVERY);
        let Some(order) = &mut self.order else {
            return Ok((!changes.is_empty() || is_due).then(|| self.batch(changes, index, before)));
        };
        order.add(changes);
        Ok((is_due && order.is_empty()).then(|| self.batch(Vec::new(), 0, None)))
    }

    fn batch(&mut self, changes: Vec<v1::RowChange>, cell: usize, before: Option<ChangesPosition>) -> WatchBatch {
        self.returned_at = Some(Instant::now());
        let resolved = self.order.as_ref().map_or(0, |order| complete(&order.returned));
        let progress = match &self.order {
            // The cells have seen more than was returned.
            Some(order) if !order.is_empty() || !changes.is_empty() => self.resumed.raised_to(&order.returned),
            _ => self.progress.clone(),
        };

        let is_within_group = self.order.as_ref().is_some_and(Order::is_within_group);
        let source =
            if self.order.is_some() { BatchSource::Order(Arc::clone(&self.resumed)) } else { BatchSource::Cell(cell) };
        let returned = self.order.as_ref().map(|order| &order.returned);
        let end = returned.filter(|returned| !self.resumed.passes(returned)).map(WatchPosition::from);
        WatchBatch { changes, resolved, end, is_within_group, before, progress, source }
    }

    /// Asks for every part for which no answer is awaited.
    fn ask(&mut self) {
        let map = self.router.routing().map();
        let id = self.keyspace.id;
        let bounds = |edge: &_| query::partition_at(&map, id, edge).map(|(_, span)| span);
        self.failing.retain(|cell, _| self.progress.has(*cell));
        self.current.retain(|cell| self.progress.has(*cell));
        let (wanted, enough) = match &self.order {
            Some(order) => (order.wanted, order.enough(&self.progress.lowest())),
            None => (0, after(Version::MAX)),
        };
        let needed = std::cmp::min_by(after(wanted), enough.clone(), |one, other| rank(one).cmp(&rank(other)));
        for (part, seen) in self.progress.parts_asked(&needed) {
            if self.waiting.contains(&part.cell) && self.asked_twice.insert(part.cell) {
                self.send(part, seen, (wanted, WAIT), true);
            }
        }
        while let Some((part, seen)) = self.progress.next_part(&enough, bounds) {
            let is_current = self.current.contains(&part.cell);
            if !is_current {
                self.catching_up.insert(part.cell);
            }
            let waits_for = if seen.as_ref().is_some_and(|seen| complete(seen) < wanted) {
                (wanted, WAIT)
            } else if is_current {
                self.waiting.insert(part.cell);
                (0, WAIT)
            } else {
                // With `ordered`, the partition must reach the time 1, because a read at `resolved` would take 0 for the present.
                (self.request.ordered.into(), Duration::ZERO)
            };
            self.send(part, seen, waits_for, false);
        }
    }

    fn send(
        &mut self,
        part: Part,
        after: Option<ChangesPosition>,
        (until, wait): (Version, Duration),
        is_second: bool,
    ) {
        let v1::WatchRowsRequest { previous, keys_only, .. } = self.request;
        let question =
            v1::ChangesQuery { after, previous, keys_only, wait_ms: wait.as_millis() as u32, until, hold: None };
        let pause = if self.failing.contains_key(&part.cell) {
            RETRY_AFTER
        } else if self.was_quiet && wait.is_zero() {
            CATCH_UP_AFTER
        } else {
            Duration::ZERO
        };
        let (router, keyspace, name) = (self.router.clone(), self.keyspace, self.request.keyspace.clone());
        let outdated_map = self.outdated_map.take();
        let failing_for = self.failing.get(&part.cell).map_or(Duration::ZERO, Instant::elapsed);
        let limit = FAILING_MAX.saturating_sub(failing_for).clamp(wait + ANSWER_MIN, QUESTION_DEADLINE);
        self.questions.push(Box::pin(async move {
            if let Some(version) = outdated_map {
                router.partitions().refresh_map(version, Instant::now() + REFRESH_MAX).await;
            }
            if !pause.is_zero() {
                sleep(pause / 2 + env::jitter(pause)).await;
            }
            let asked_at = Instant::now();
            let result = router.ask_for_changes(keyspace, name, &part, question, asked_at + limit).await;
            // A watcher that has taken no events for long sees the answer late.
            let overdue = asked_at.elapsed().min(limit).saturating_sub(wait);
            CellAnswer { cell: part.cell, is_second, overdue, result }
        }));
    }

    /// Notes the error of a partition. Returns it if the watcher has to know.
    fn fail(&mut self, cell: u64, error: Error, overdue: Duration) -> Result<(), Error> {
        if error.kind() == ErrorKind::HistoryCompacted {
            let horizon = error.metadata.iter().find(|(name, _)| name == "horizon");
            let version = horizon.and_then(|(_, horizon)| horizon.parse().ok());
            let token = version.map(after).and_then(|oldest| match self.request.unordered {
                false => self.resumed.raised_to(&oldest).token(0, None),
                true => self.progress.token(self.progress.index(cell)?, Some(&oldest)),
            });
            return Err(match token {
                Some(token) => error.with(OLDEST_TOKEN_FACT, hex(&token)),
                None => error,
            });
        }
        let map = self.router.routing().map();
        if !map.keyspaces().contains_key(&self.keyspace.id) {
            return Err(Error::new(ErrorKind::KeyspaceUnknown, "the keyspace was dropped while it was watched"));
        }
        let now = Instant::now();
        let since = *self.failing.entry(cell).or_insert_with(|| now.checked_sub(overdue).unwrap_or(now));
        let is_unreached = matches!(error.kind(), ErrorKind::DeadlineExceeded | ErrorKind::ClusterMismatch);
        if (error.is_retryable() || is_unreached) && since.elapsed() < FAILING_MAX {
            tracing::debug!(%error, "a partition does not answer a watcher; asking again");
            return Ok(());
        }
        self.failing.remove(&cell);
        Err(error)
    }
}

impl<C: Caller> Router<C> {
    pub(super) async fn ask_for_changes(
        &self,
        keyspace: KeyspaceInfo,
        name: String,
        part: &Part,
        changes: v1::ChangesQuery,
        deadline: Instant,
    ) -> Result<(Coverage, v1::Changes), Error> {
        let range = Some(query::range_of_span(&part.span));
        let watch = op::Watch { keyspace: name, range, query: changes, ..Default::default() };
        let answer = self.poll_part(keyspace, part, watch, deadline).await?;
        let changes = answer.changes.ok_or_else(mismatched)?;
        Ok((query::coverage_of_pb(answer.covered.as_ref())?, changes))
    }

    /// Sends a question for changes to the partition of a part.
    pub(super) async fn poll_part(
        &self,
        keyspace: KeyspaceInfo,
        part: &Part,
        watch: op::Watch,
        deadline: Instant,
    ) -> Result<v1::ScanReply, Error> {
        let locate = |map: &Map, _: &Op| Ok(query::partition_at(map, keyspace.id, &part.edge).map(|(id, _)| id));
        let tokens = (keyspace.layout == Layout::Hashed).then(|| query::tokens_to_pb(&part.tokens)).flatten();
        let answer = self.partitions().poll(&locate, &Op::Watch(watch), tokens, deadline).await?;
        if let Answer::Scan(answer) = answer.result { Ok(answer) } else { Err(mismatched()) }
    }
}
