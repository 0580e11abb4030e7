//! Transactions: code that reads and writes several rows as if nobody else used the cluster meanwhile.
//!
//! While the code runs, nothing is locked. Reads go to the leaders of the partitions, and writes stay here. At the end the
//! partitions compare all that was read with their rows, and make the writes if nothing has changed. Otherwise the code
//! runs again. Before that, it waits for its turn at the rows that others want, too ([`HotRows`]).
//!
//! The code never sees rows that did not exist at the same time: [`Run`] proves each read before the code gets it.

mod deleted;
mod hot_rows;
mod pending;
mod pinning;
#[doc(hidden)]
pub mod reads;
mod run;

use super::{
    Client, Error, Expected, Expiry, Guard, Keyspace, Lease, Session,
    keys::{IntoBytes, IntoKey, IntoRange, KeyType, Row},
    query::{BATCH_ITEMS_MAX, span_of_range},
    router::outcome_unknown,
    writes::millis,
};
use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join_all, try_join_all},
};
use hot_rows::Place;
use meridian_base::{
    error::{ErrorKind, Outcome},
    key::Span,
};
use meridian_env as env;
use meridian_proto::{
    op::Op,
    v1::{self, Order},
};
use pending::PendingWrite;
use pinning::Pinning;
use run::{Run, changed_rows, name_of_change, name_of_row, not_applied};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// After this many runs, the client pauses before the next one.
const RUNS_WITHOUT_PAUSE: u32 = 2;
/// This many runs give way to the owner of a row that they write. Later ones try their luck, because code that reads
/// other rows each time would never end.
const RUNS_THAT_YIELD: u32 = 2;
/// Longest pause after the first of these runs. It doubles with each further run.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_millis(64);
/// Another run needs as much time as the last one took, but at most this. A commit that the deadline cuts off has an unknown
/// outcome.
const RUN_NEEDS_MAX: Duration = Duration::from_millis(125);
/// A transaction stops asking for its turn when only this part of its time is left. The rest is for its run and its commit.
const RUN_PART: u32 = 4;
/// Shortest time between two gets for one turn. A full queue answers at once.
const TURN_ASK_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for ending a turn. It has ended by itself long before.
const RELEASE_MAX: Duration = Duration::from_secs(1);

/// A transaction that is under way. [`Client::transaction`] makes it. Cheap to clone.
///
/// Its writes are kept in this process until the transaction ends. Its reads see them.
#[derive(Clone)]
pub struct Transaction {
    run: Arc<Run>,
}

/// The turns of one run at hot rows. Dropping this ends those that no write has ended.
struct Reserved {
    transaction: Transaction,
    owner: u64,
    rows: Vec<Place>,
}

impl Reserved {
    /// The requests that end its turns.
    fn releases(&mut self) -> Vec<BoxFuture<'static, ()>> {
        let Run { client, state, .. } = &*self.transaction.run;
        let committed = std::mem::take(&mut state.lock().committed);
        let release = |(keyspace, key): Place| {
            let options = Some(v1::ReadOptions { reserve_for: self.owner, release: true, ..Default::default() });
            let request = Op::Get(v1::GetRequest { keyspace, key, options });
            let client = client.clone();
            async move { drop(client.run(request, RELEASE_MAX).await) }.boxed()
        };
        self.rows.drain(..).filter(|place| !committed.contains(place)).map(release).collect()
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        // Without a runtime, the turns end by themselves.
        if tokio::runtime::Handle::try_current().is_ok() {
            for release in self.releases() {
                self.transaction.run.client.router().clean_ups().spawn(release);
            }
        }
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("deadline", &self.run.deadline).finish_non_exhaustive()
    }
}

impl Client {
    /// Runs `body` as a transaction: all its writes are applied together, or none.
    ///
    /// If a row that `body` has read changes before the end, the writes are dropped and `body` runs again, until the
    /// client's deadline. So it must not have other effects. If it returns an error, nothing is written.
    ///
    /// ```no_run
    /// # async fn example(client: meridian::client::Client) -> Result<(), meridian::client::Error> {
    /// let stock = client.keyspace("stock");
    /// let left = client
    ///     .transaction(async |t| {
    ///         let apples = t.get(&stock, "apples").await?.map_or(0, |row| row.value.len());
    ///         if apples > 0 {
    ///             t.put(&stock, "apples", vec![b'*'; apples - 1]);
    ///             t.put(&stock, "sold", "an apple");
    ///         }
    ///         Ok(apples)
    ///     })
    ///     .await?;
    /// # drop(left);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The rows can lie in any partitions and keyspaces. If `body` only reads and has lost twice, it reads a
    /// [snapshot](Self::snapshot), so that writers cannot starve it.
    ///
    /// # Errors
    /// Those of `body`; `TRANSACTION_CONFLICT` if rows kept changing until the deadline; `ROW_LOCKED` if another
    /// transaction kept one locked; `CLUSTER_MISMATCH` for a keyspace or a lock of another cluster. See
    /// [`Error::outcome`].
    pub async fn transaction<T, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.transaction_within(self.deadline(), body).await
    }

    /// As [`Self::transaction`], with a deadline for all runs together.
    ///
    /// # Errors
    /// As [`Self::transaction`].
    pub async fn transaction_within<T, F>(
        &self,
        deadline: Duration,
        mut body: impl FnMut(Transaction) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let time_to_wait = deadline - deadline / RUN_PART;
        let wait_until = Instant::now() + time_to_wait;
        let deadline = Instant::now() + deadline;
        let mut conflict = None;
        let mut hot = Vec::new();
        // All runs have one owner, so that the leaders can give a slow transaction a longer turn.
        let mut owner = None;
        let mut pinning = Pinning::default();
        for run in 1_u32.. {
            let began = Instant::now();
            let transaction = Transaction { run: Run::new(self.clone(), deadline, pinning) };
            let reserved = match hot.is_empty() {
                true => None,
                false => {
                    let owner = *owner.get_or_insert_with(|| env::fast_random_u64().max(1));
                    Some(Box::pin(transaction.reserve(hot, owner, wait_until)).await?)
                }
            };
            let committed = match transaction.conflict() {
                Some(conflict) => Err(conflict),
                None if reserved.is_some() && Instant::now() >= deadline => break,
                None => {
                    let result = timeout_at(deadline, body(transaction.clone())).await;
                    transaction.run.state.lock().has_ended = true;
                    let Ok(result) = result else { break };
                    match (transaction.conflict(), result) {
                        (None, Ok(value)) => transaction.commit(run <= RUNS_THAT_YIELD).await?.map(|()| value),
                        (None, Err(error)) => return Err(error),
                        (Some(conflict), _) => Err(conflict),
                    }
                }
            };
            match committed {
                Ok(value) => return Ok(value),
                Err(changed) => conflict = Some(changed),
            }

            // The next run has the same owner, so a late release would end its turn.
            if let Some(mut reserved) = reserved {
                let _late = timeout_at(deadline, join_all(reserved.releases())).await;
            }
            hot = transaction.run.state.lock().hot.to_reserve();
            pinning = transaction.run.state.lock().pinning.clone();
            let pause = pause_after(run);
            if Instant::now() + pause + began.elapsed().min(RUN_NEEDS_MAX) >= deadline {
                break;
            }
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
        Err(late(conflict.as_deref()))
    }
}

/// How long to wait after this many runs.
fn pause_after(run: u32) -> Duration {
    if run <= RUNS_WITHOUT_PAUSE {
        return Duration::ZERO;
    }
    let longest = PAUSE_FIRST.saturating_mul(1 << (run - RUNS_WITHOUT_PAUSE).min(10)).min(PAUSE_MAX);
    env::jitter(longest)
}

fn too_many_waiters((keyspace, key): &Place) -> Error {
    let message = format!("too many transactions wait for {}", name_of_row(keyspace, key));
    not_applied(meridian_base::error::Error::new(ErrorKind::TransactionConflict, message))
}

/// The error of a transaction that did not come to an end.
fn late(conflict: Option<&str>) -> Error {
    let error = match conflict {
        Some(changed) => {
            let message =
                format!("the deadline passed, and {changed} had changed each time that the transaction ended");
            meridian_base::error::Error::new(ErrorKind::TransactionConflict, message)
        }
        None => meridian_base::error::Error::new(
            ErrorKind::DeadlineExceeded,
            "the deadline passed before the transaction ended",
        ),
    };
    error.outcome(Outcome::NotApplied).into()
}

impl Transaction {
    /// Reads a row; `None` if there is none with this key. Sees the writes of this transaction: such a row has the
    /// version 0.
    ///
    /// # Errors
    /// As [`Keyspace::get`], with the outcome `NotApplied`. If a row that was read before has changed meanwhile, the error
    /// is `TRANSACTION_CONFLICT`. Return it: the transaction then runs again.
    pub async fn get<K: KeyType>(&self, keyspace: &Keyspace<K>, key: impl IntoKey<K>) -> Result<Option<Row<K>>, Error> {
        Ok(self.get_with_expiry(keyspace, key).await?.map(|(row, _)| row))
    }

    /// As [`Self::get`], and also returns when the row expires. A row that this transaction has written has no expiry yet.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_with_expiry<K: KeyType>(
        &self,
        keyspace: &Keyspace<K>,
        key: impl IntoKey<K>,
    ) -> Result<Option<(Row<K>, Expiry)>, Error> {
        self.check_cluster("keyspace", keyspace)?;
        let place = (keyspace.name(), key.into_key());
        let found = self.get_at(place).await.and_then(|row| row.map(Expiry::with_row).transpose());
        found.map_err(|error| self.run.with_outcome(error))
    }

    /// Reads many rows concurrently. The answer has one item for each key, in the order of the keys.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_many<K: KeyType, Q: IntoKey<K>>(
        &self,
        keyspace: &Keyspace<K>,
        keys: impl IntoIterator<Item = Q>,
    ) -> Result<Vec<Option<Row<K>>>, Error> {
        self.check_cluster("keyspace", keyspace)?;
        let places: Vec<Place> = keys.into_iter().map(|key| (keyspace.name(), key.into_key())).collect();
        self.get_all(&places).await.map_err(|error| self.run.with_outcome(error))
    }

    async fn get_all<K: KeyType>(&self, places: &[Place]) -> Result<Vec<Option<Row<K>>>, Error> {
        // All rows arrive before the first one is proved, so one verify covers them.
        for some in places.chunks(BATCH_ITEMS_MAX) {
            let reads: Vec<_> = self.unknown_of(some).into_iter().map(|place| self.run.read_row(place)).collect();
            try_join_all(reads).await?;
        }

        let mut rows = Vec::with_capacity(places.len());
        for place in places {
            rows.push(self.get_at(place.clone()).await?.map(Row::of_pb).transpose()?);
        }
        Ok(rows)
    }

    /// The rows that the run has neither read nor written.
    fn unknown_of(&self, places: &[Place]) -> BTreeSet<Place> {
        let state = self.run.state.lock();
        let is_known = |place: &Place| {
            state.rows.contains_key(place) || state.writes.contains_key(place) || state.deleted.has(place)
        };
        places.iter().filter(|place| !is_known(place)).cloned().collect()
    }

    async fn get_at(&self, place: Place) -> Result<Option<v1::Row>, Error> {
        let written = self.run.state.lock().writes.get(&place).map(|write| write.row(&place.1));
        if let Some(written) = written {
            return self.or_refuse(written);
        }

        if self.run.state.lock().deleted.has(&place) {
            return Ok(None);
        }

        let known = self.run.state.lock().rows.get(&place).cloned();
        let read = match known {
            Some(read) => read,
            None => self.run.read_row(place).await?,
        };
        self.run.prove(read.checks).await?;
        Ok(read.row)
    }

    /// Reads hot rows before the code runs, each when it is the turn of this run.
    ///
    /// # Errors
    /// `TRANSACTION_CONFLICT` if a turn has not come `until` then. A commit out of turn would make the owner of the row lose,
    /// and the deadline could leave its own outcome unknown.
    async fn reserve(&self, rows: Vec<Place>, owner: u64, until: Instant) -> Result<Reserved, Error> {
        let mut reserved = Reserved { transaction: self.clone(), owner, rows: Vec::new() };
        for place in rows {
            match self.wait_for_turn(&place, owner, until).await {
                Ok(true) => {}
                Ok(false) => return Err(too_many_waiters(&place)),
                // The code gets the error when it reads the row itself.
                Err(_) => break,
            }
            self.run.state.lock().hot.rewritten.insert(place.clone());
            reserved.rows.push(place);
        }
        let checks = self.run.state.lock().reads.checks();
        if self.run.prove(checks).await.is_err() {
            self.run.forget_reads();
        }
        Ok(reserved)
    }

    /// Reads a row when it is the turn of `owner`. Returns false if that has not come `until` then.
    async fn wait_for_turn(&self, place: &Place, owner: u64, until: Instant) -> Result<bool, Error> {
        loop {
            let earliest_next = Instant::now() + TURN_ASK_INTERVAL;
            if self.run.read_in_turn(place, owner).await?.is_some() {
                return Ok(true);
            }
            if earliest_next.max(Instant::now()) >= until {
                return Ok(false);
            }
            sleep_until(earliest_next).await;
        }
    }

    /// Reads the rows whose keys are in a range, in the order of their keys. Sees the writes of this transaction.
    ///
    /// The transaction also fails to end, and runs again, if a row was added to the range. All its ranges together can
    /// have up to 16,384 rows.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn scan<K: KeyType>(
        &self,
        keyspace: &Keyspace<K>,
        range: impl IntoRange<K>,
    ) -> Result<Vec<Row<K>>, Error> {
        self.scan_first(keyspace, range, usize::MAX).await
    }

    /// As [`Self::scan`], with the first `limit` rows of the range. The transaction depends only on the range up to the
    /// last of them.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn scan_first<K: KeyType>(
        &self,
        keyspace: &Keyspace<K>,
        range: impl IntoRange<K>,
        limit: usize,
    ) -> Result<Vec<Row<K>>, Error> {
        let rows = self.scan_range(keyspace, range.into_range(), limit, Order::Ascending).await;
        rows.map_err(|error| self.run.with_outcome(error))
    }

    /// As [`Self::scan_first`], in reverse: returns the last `limit` rows of the range, the highest key first.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn scan_last<K: KeyType>(
        &self,
        keyspace: &Keyspace<K>,
        range: impl IntoRange<K>,
        limit: usize,
    ) -> Result<Vec<Row<K>>, Error> {
        let rows = self.scan_range(keyspace, range.into_range(), limit, Order::Descending).await;
        rows.map_err(|error| self.run.with_outcome(error))
    }

    async fn scan_range<K: KeyType>(
        &self,
        keyspace: &Keyspace<K>,
        range: v1::KeyRange,
        limit: usize,
        order: Order,
    ) -> Result<Vec<Row<K>>, Error> {
        self.check_cluster("keyspace", keyspace)?;
        let name = keyspace.name();
        let written = self.or_refuse(self.writes_in(&name, &span_of_range(&range)))?;
        if limit == 0 {
            return Ok(Vec::new());
        }

        // Each deletion can hide one row. So `limit` stored rows remain before any key that the scan has not reached.
        let deleted = written.iter().filter(|(_, row)| row.is_none()).count();
        let wanted = limit.saturating_add(deleted);
        let mut pieces = self.run.state.lock().deleted.rest_of(&name, range);
        if order == Order::Descending {
            pieces.reverse();
        }

        let mut rows = BTreeMap::new();
        for piece in pieces {
            let limit = (wanted < usize::MAX).then(|| wanted.saturating_sub(rows.len()) as u64);
            if limit == Some(0) {
                break;
            }
            let keyspace = name.clone();
            let scan =
                v1::ScanRequest { keyspace, range: Some(piece), limit, order: order.into(), ..Default::default() };
            rows.append(&mut self.run.read_range(scan).await?);
        }

        for (key, row) in written {
            match row {
                Some(row) => drop(rows.insert(key, row)),
                None => drop(rows.remove(&key)),
            }
        }
        match order {
            Order::Descending => rows.into_values().rev().take(limit).map(Row::of_pb).collect(),
            _ => rows.into_values().take(limit).map(Row::of_pb).collect(),
        }
    }

    /// The written rows of a range; `None` for rows that are deleted.
    fn writes_in(&self, name: &str, span: &Span) -> Result<Vec<(Bytes, Option<v1::Row>)>, Error> {
        let state = self.run.state.lock();
        let from_start = state.writes.range((name.to_owned(), span.start.clone())..);
        let in_span = from_start.take_while(|((keyspace, key), _)| keyspace == name && span.contains(key));
        in_span.map(|((_, key), write)| Ok((key.clone(), write.row(key)?))).collect()
    }

    /// Sets the value of a row when the transaction ends, and creates the row if there is none.
    pub fn put<K: KeyType>(&self, keyspace: &Keyspace<K>, key: impl IntoKey<K>, value: impl IntoBytes) {
        self.write(keyspace, key.into_key(), PendingWrite::Put { value: value.into_bytes(), ttl_ms: 0, lease: 0 });
    }

    /// As [`Self::put`], for a row that is removed after `ttl`.
    pub fn put_for<K: KeyType>(
        &self,
        keyspace: &Keyspace<K>,
        key: impl IntoKey<K>,
        value: impl IntoBytes,
        ttl: Duration,
    ) {
        self.write(
            keyspace,
            key.into_key(),
            PendingWrite::Put { value: value.into_bytes(), ttl_ms: millis(ttl), lease: 0 },
        );
    }

    /// As [`Self::put`], for a row that is removed when the lease ends.
    pub fn put_with_lease<K: KeyType>(
        &self,
        keyspace: &Keyspace<K>,
        key: impl IntoKey<K>,
        value: impl IntoBytes,
        lease: &Lease,
    ) {
        if self.or_refuse(self.run.client.check_same_cluster("lease", lease.client())).is_ok() {
            let put = PendingWrite::Put { value: value.into_bytes(), ttl_ms: millis(lease.ttl()), lease: lease.id() };
            self.write(keyspace, key.into_key(), put);
        }
    }

    /// Adds to a counter when the transaction ends. It reads nothing, so concurrent increments cause no conflict.
    ///
    /// The transaction fails with `INVALID_FIELD` if it also puts or deletes the row, or reads it afterwards.
    pub fn increment<K: KeyType>(&self, keyspace: &Keyspace<K>, key: impl IntoKey<K>, delta: i64) {
        self.write(keyspace, key.into_key(), PendingWrite::Increment { delta, ttl_ms: 0 });
    }

    /// As [`Self::increment`]. A counter that does not expire yet is removed after `ttl`.
    pub fn increment_for<K: KeyType>(&self, keyspace: &Keyspace<K>, key: impl IntoKey<K>, delta: i64, ttl: Duration) {
        self.write(keyspace, key.into_key(), PendingWrite::Increment { delta, ttl_ms: millis(ttl) });
    }

    /// Deletes a row when the transaction ends, if there is one.
    pub fn delete<K: KeyType>(&self, keyspace: &Keyspace<K>, key: impl IntoKey<K>) {
        self.write(keyspace, key.into_key(), PendingWrite::Delete);
    }

    /// Deletes all rows of a range when the transaction ends, however many they are, and drops its earlier writes to them.
    ///
    /// It reads nothing, so a row that another client adds meanwhile causes no conflict, and is deleted too. As in
    /// [`Keyspace::delete_range`], an empty prefix is an error.
    pub fn delete_range<K: KeyType>(&self, keyspace: &Keyspace<K>, range: impl IntoRange<K>) {
        if self.check_cluster("keyspace", keyspace).is_err() {
            return;
        }
        let name = keyspace.name();
        let mut state = self.run.state.lock();
        if state.has_ended {
            tracing::error!(keyspace = name, "a write after the end of its transaction is dropped");
            return;
        }

        let range = range.into_range();
        let span = span_of_range(&range);
        state.writes.retain(|(keyspace, key), _| *keyspace != name || !span.contains(key));
        state.pinning.has_written = true;
        state.deleted.add(name, range);
    }

    /// Lets the transaction end only if the lock is still held. Otherwise nothing is written, and the error is
    /// `REQUIREMENT_FAILED`. So a program that has lost the lock without knowing it changes nothing.
    ///
    /// ```no_run
    /// # async fn example(client: meridian::client::Client) -> Result<(), meridian::client::Error> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// let guard = client.lock("report/lock", &lease).await?;
    /// let rows = client.keyspace("default");
    /// client
    ///     .transaction(async |t| {
    ///         t.require_lock(&guard);
    ///         t.put(&rows, "report/result", "42");
    ///         Ok(())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn require_lock<K: KeyType>(&self, guard: &Guard<K>) {
        if self.check_cluster("lock", &guard.keyspace).is_ok() {
            // Any key can be given as bytes.
            let keyspace: Keyspace = guard.keyspace.client().keyspace(guard.keyspace.name());
            self.require(&keyspace, &guard.key, Expected::Version(guard.version()));
        }
    }

    /// Refuses a keyspace of another cluster. `what` is the keyspace or its lock, for the message.
    fn check_cluster<K: KeyType>(&self, what: &str, keyspace: &Keyspace<K>) -> Result<(), Error> {
        self.or_refuse(self.run.client.check_same_cluster(what, keyspace.client()))
    }

    /// Lets an error also fail the commit, because a write cannot return it, and the code may ignore that of a read.
    fn or_refuse<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect_err(|refusal| self.run.state.lock().refusal = Some(refusal.clone()))
    }

    fn write<K: KeyType>(&self, keyspace: &Keyspace<K>, key: Bytes, write: PendingWrite) {
        if self.check_cluster("keyspace", keyspace).is_ok() {
            self.write_at((keyspace.name(), key), write);
        }
    }

    fn write_at(&self, place: Place, write: PendingWrite) {
        let mut state = self.run.state.lock();
        if state.has_ended {
            tracing::error!(keyspace = place.0, "a write after the end of its transaction is dropped");
            return;
        }
        state.pinning.has_written = true;
        let is_read = state.rows.contains_key(&place);
        if is_read {
            state.hot.rewritten.insert(place.clone());
        }
        let rank = write.rank(is_read);
        if state.anchor.as_ref().is_none_or(|(highest, _)| rank > *highest) {
            state.anchor = Some((rank, place.clone()));
        }
        match write.after(state.writes.get(&place)) {
            Ok(write) => drop(state.writes.insert(place, write)),
            Err(refusal) => state.refusal = Some(refusal),
        }
    }

    /// Forgets all writes so far. Return `Ok` afterwards to end without changing anything.
    pub fn discard_writes(&self) {
        let mut state = self.run.state.lock();
        state.writes.clear();
        state.deleted.take_items();
        state.anchor = None;
        state.hot.rewritten.clear();
    }

    /// Makes the end of the transaction depend on a row, without reading it. If the row is not as expected then, nothing
    /// is written, and the error is `REQUIREMENT_FAILED`. The transaction does not run again.
    pub fn require<K: KeyType>(&self, keyspace: &Keyspace<K>, key: impl IntoKey<K>, expected: Expected) {
        if self.check_cluster("keyspace", keyspace).is_ok() {
            let condition = expected.into_pb();
            let check = v1::RowCheck { keyspace: keyspace.name(), key: key.into_key(), condition, read_at: 0 };
            self.run.state.lock().required.push(check);
        }
    }

    /// Adds the writes to a session: later reads in that session see them.
    pub fn session(&self, session: &Session) {
        self.run.state.lock().session = Some(session.clone());
    }

    /// Whether the code of this run has returned, or has passed its deadline. Later reads fail, and later writes are dropped.
    #[doc(hidden)]
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.run.state.lock().has_ended
    }

    /// What has changed since it was read, if anything is known to have.
    fn conflict(&self) -> Option<String> {
        self.run.state.lock().conflict.clone()
    }

    /// Ends the transaction. If something has changed, returns what. With `yields`, a row that it writes counts as changed
    /// if another transaction had its turn there.
    async fn commit(&self, yields: bool) -> Result<Result<(), String>, Error> {
        let (request, required, session, written) = {
            let mut state = self.run.state.lock();
            if let Some(refusal) = state.refusal.take() {
                return Err(refusal);
            }
            if let Some((keyspace, key)) = state.hot.first_to_wait_for().filter(|_| yields) {
                return Ok(Err(name_of_row(keyspace, key)));
            }
            let written: Vec<Place> =
                state.hot.rewritten.iter().filter(|place| state.writes.contains_key(*place)).cloned().collect();
            let required = std::mem::take(&mut state.required);
            let mut writes = std::mem::take(&mut state.writes);
            let deletions = state.deleted.take_items();
            // The code has seen only proved reads.
            if writes.is_empty() && deletions.is_empty() && required.is_empty() {
                return Ok(Ok(()));
            }
            let mut request = state.reads.to_request();
            let anchor = state.anchor.take().and_then(|(_, place)| writes.remove_entry(&place));
            request.writes = anchor.into_iter().chain(writes).map(|(place, write)| write.into_item(place)).collect();
            request.writes.extend(deletions);
            let count = required.len();
            request.checks.splice(0..0, required);
            (request, count, state.session.clone(), written)
        };
        let reply = match self.run.client.router().end_transaction(request.clone(), self.run.deadline).await {
            Err(error) if request.writes.is_empty() => return Err(not_applied(error)),
            ended => ended?,
        };
        if !reply.applied {
            let changed = name_of_change(&request, &reply);
            if reply.changed_rows.first().is_some_and(|at| (*at as usize) < required) {
                let message = format!("{changed} is not as the transaction requires it");
                let error = meridian_base::error::Error::new(ErrorKind::RequirementFailed, message);
                return Err(error.outcome(Outcome::NotApplied).into());
            }
            self.run.state.lock().hot.changed.extend(changed_rows(&request, &reply));
            return Ok(Err(changed));
        }
        self.run.state.lock().committed = written;
        if let (Some(session), Some(info)) = (session, &reply.info) {
            session
                .see(&info.session_token)
                .map_err(|error| outcome_unknown(error.into()).outcome(Outcome::Applied))?;
        }
        Ok(Ok(()))
    }
}
