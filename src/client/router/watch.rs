//! Watches a range of keys over many partitions: [`RowWatch`] asks each of them for its changes, one question after the
//! other.
//!
//! A question waits at the partition until there is a change, for five seconds at most. Usually its leader answers, and
//! any other replica if the leader does not. The watcher alone knows what it has seen ([`WatchProgress`]), so nodes keep
//! no state for it between two questions.

use super::{KeyspaceInfo, Router, caller::Caller, mismatched};
use crate::{
    query,
    range_progress::{Coverage, Part},
    watch_progress::WatchProgress,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, ErrorKind, Reason},
    key::{Layout, hex},
};
use meridian_env as env;
use meridian_placement::Map;
use meridian_proto::{
    op::{self, Answer, Op},
    v1::{self, ChangesPosition},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// How long a question waits for a change. If a node hangs, its watchers notice after a little more than this.
const WAIT: Duration = Duration::from_secs(5);
/// Most time for a question. The first replica that is asked gets half of it, which is longer than [`WAIT`].
const QUESTION_DEADLINE: Duration = Duration::from_secs(12);
/// Pause before a partition is asked again after an error.
const RETRY_AFTER: Duration = Duration::from_millis(200);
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

/// Name of the fact with the oldest token that still works, in hexadecimal.
pub const OLDEST_TOKEN_FACT: &str = "oldest_token";

type CellAnswer = (u64, Result<(Coverage, v1::Changes), Error>);

/// A watch that goes on until it is dropped.
pub struct RowWatch<C: Caller> {
    router: Router<C>,
    keyspace: KeyspaceInfo,
    request: v1::WatchRowsRequest,
    progress: WatchProgress,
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
}

/// Changes of one partition, and what was seen with them.
#[derive(Clone, Debug)]
pub struct WatchBatch {
    /// The changes, in the order of their versions.
    pub changes: Vec<v1::RowChange>,
    /// The position before them.
    pub(crate) before: Option<ChangesPosition>,
    progress: WatchProgress,
    /// The cell whose changes these are.
    cell: usize,
}

impl WatchBatch {
    /// The token to continue after this position in the changes, or after all of them. `None` if the watch has not begun
    /// for all keys.
    pub fn token(&self, position: Option<&ChangesPosition>) -> Option<Bytes> {
        self.progress.token(self.cell, position)
    }
}

impl<C: Caller> Router<C> {
    /// Begins to watch rows.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`, `PAGE_TOKEN_INVALID`, and as for the range of a scan.
    #[doc(hidden)]
    pub async fn watch(&self, mut request: v1::WatchRowsRequest) -> Result<RowWatch<C>, Error> {
        let keyspace = self.keyspace(&request.keyspace, Instant::now() + BEGIN_DEADLINE).await?;
        let whole = query::span_of_query(keyspace.kind, request.range.as_ref(), &request.prefix)?;
        let mut progress = WatchProgress::new(keyspace.id, keyspace.layout, whole);
        let token = std::mem::take(&mut request.token);
        if !token.is_empty() {
            progress.resume(&token)?;
        }
        let (router, questions) = (self.clone(), FuturesUnordered::new());
        let (failing, current, catching_up) = Default::default();
        Ok(RowWatch {
            router,
            keyspace,
            request,
            progress,
            questions,
            returned_at: None,
            failing,
            current,
            catching_up,
        })
    }
}

impl<C: Caller> Router<C> {
    /// Waits for changes once, for a request that names no partition. Without a token, the answer is the token of now.
    pub(super) async fn watch_once(&self, watch: op::Watch, deadline: Instant) -> Result<v1::ScanReply, Error> {
        let op::Watch { keyspace, range, prefix, token, query, page_bytes: _ } = watch;
        let v1::ChangesQuery { previous, keys_only, .. } = query;
        let request = v1::WatchRowsRequest { keyspace, range, prefix, token, previous, keys_only, ordered: false };
        let is_new = request.token.is_empty();
        let mut watch = self.watch(request).await?;
        // The empty batch that says that the watch has begun.
        let late = |_| Error::new(Reason::DeadlineExceeded, "the deadline passed before the watch began");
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
            if self.returned_at.is_none() && self.progress.has_begun() {
                return Ok(self.batch(Vec::new(), 0, None));
            }
            self.ask();
            let Some((cell, result)) = self.questions.next().await else {
                return Err(Error::new(Reason::Internal, "a watch has nothing to wait for"));
            };
            let has_caught_up = self.catching_up.remove(&cell) && self.catching_up.is_empty();
            if !self.progress.has(cell) {
                continue;
            }
            let answer = result.and_then(|(covered, mut changes)| {
                let position = changes.position.ok_or_else(mismatched)?;
                let map = self.router.routing().map();
                let bounds = |edge: &_| query::partition_at(&map, self.keyspace.id, edge).map(|(_, span)| span);
                let (index, before) =
                    self.progress.add_answer(cell, &covered, position, &mut changes.changes, bounds)?;
                Ok((index, before, changes.changes))
            });
            match answer {
                Ok((index, before, changes)) => {
                    self.failing.remove(&cell);
                    self.current.insert(cell);
                    let is_due = self.returned_at.is_some_and(|at| has_caught_up || at.elapsed() >= TOKEN_EVERY);
                    if !changes.is_empty() || is_due {
                        return Ok(self.batch(changes, index, before));
                    }
                }
                Err(error) => self.fail(cell, error)?,
            }
        }
    }

    fn batch(&mut self, changes: Vec<v1::RowChange>, cell: usize, before: Option<ChangesPosition>) -> WatchBatch {
        self.returned_at = Some(Instant::now());
        WatchBatch { changes, before, progress: self.progress.clone(), cell }
    }

    /// Asks for every part for which no answer is awaited.
    fn ask(&mut self) {
        let map = self.router.routing().map();
        let id = self.keyspace.id;
        let bounds = |edge: &_| query::partition_at(&map, id, edge).map(|(_, span)| span);
        self.failing.retain(|cell, _| self.progress.has(*cell));
        self.current.retain(|cell| self.progress.has(*cell));
        while let Some((part, after)) = self.progress.next_part(bounds) {
            let is_current = self.current.contains(&part.cell);
            if !is_current {
                self.catching_up.insert(part.cell);
            }
            let question = v1::ChangesQuery {
                after,
                previous: self.request.previous,
                keys_only: self.request.keys_only,
                wait_ms: if is_current { WAIT.as_millis() as u32 } else { 0 },
                until: 0,
            };
            let pause = if self.failing.contains_key(&part.cell) { RETRY_AFTER } else { Duration::ZERO };
            let (router, keyspace) = (self.router.clone(), self.keyspace);
            let name = self.request.keyspace.clone();
            self.questions.push(Box::pin(async move {
                if !pause.is_zero() {
                    sleep(pause / 2 + pause.mul_f64((env::random_u64() % 1_000) as f64 / 1_000.0)).await;
                }
                let cell = part.cell;
                (
                    cell,
                    router.ask_for_changes(keyspace, name, &part, question, Instant::now() + QUESTION_DEADLINE).await,
                )
            }));
        }
    }

    /// Notes the error of a partition. Returns it if the watcher has to know.
    fn fail(&mut self, cell: u64, error: Error) -> Result<(), Error> {
        let index = self.progress.add_failure(cell);
        if error.kind() == ErrorKind::HistoryCompacted {
            let horizon = error.metadata.iter().find(|(name, _)| name == "horizon");
            let version = horizon.and_then(|(_, horizon)| horizon.parse().ok());
            let oldest = version.map(|version| ChangesPosition { version, key: None });
            let token = index.zip(oldest).and_then(|(index, oldest)| self.progress.token(index, Some(&oldest)));
            return Err(match token {
                Some(token) => error.with(OLDEST_TOKEN_FACT, hex(&token)),
                None => error,
            });
        }
        let map = self.router.routing().map();
        if !map.keyspaces().contains_key(&self.keyspace.id) {
            return Err(Error::new(Reason::KeyspaceUnknown, "the keyspace was dropped while it was watched"));
        }
        let since = *self.failing.entry(cell).or_insert_with(Instant::now);
        if (error.is_retryable() || error.reason == Reason::DeadlineExceeded) && since.elapsed() < FAILING_MAX {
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
        let op = Op::Watch(op::Watch { keyspace: name, range, query: changes, ..Default::default() });
        let locate = |map: &Map, _: &Op| Ok(query::partition_at(map, keyspace.id, &part.edge).map(|(id, _)| id));
        let tokens = (keyspace.layout == Layout::Hashed).then(|| query::tokens_to_pb(&part.tokens)).flatten();
        let answer = self.partitions().poll(&locate, &op, tokens, deadline).await?;
        let Answer::Scan(answer) = answer.result else { return Err(mismatched()) };
        let changes = answer.changes.ok_or_else(|| {
            let message = "a node runs a release that cannot watch keys; when all nodes run the new release, run \
                           `meridian cluster upgrade`";
            Error::new(Reason::VersionMismatch, message)
        })?;
        Ok((query::coverage_of_pb(answer.covered.as_ref())?, changes))
    }
}
