//! A copy of some rows in memory that stays up to date.
//!
//! An ordered watch begins at one version. The rows are read at that version, and a task then applies each batch of the watch
//! at once. After an error of the watch, such as `HISTORY_COMPACTED`, the task begins again in the same way.

use super::{
    BootInstant, Client, Error, Row, Time, Watch,
    keys::{IntoKey, KeyType, RawKeys},
    router::{Caller, Router, RowWatch},
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use meridian_base::error::{self, ErrorKind};
use meridian_env as env;
use meridian_proto::v1;
use std::{
    collections::BTreeMap,
    fmt,
    future::pending,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

/// After an error, the rows are read again after up to this many milliseconds, so that not all programs do so at once.
const RETRY_MS_MAX: u64 = 2_000;
/// A wait for a version reads the keys of the range after this time, and [`COMPARE_AFTER_PER_ROW`] for each row of the copy. So
/// that takes only a part of the time. The pause doubles after each comparison.
const COMPARE_AFTER: Duration = Duration::from_millis(100);
const COMPARE_AFTER_PER_ROW: Duration = Duration::from_micros(1);

type Pages = BoxStream<'static, Result<v1::ScanReply, error::Error>>;

/// A copy of some rows in memory that stays up to date. Made by [`Client::mirror`].
///
/// It always has the rows of one moment, with each transaction whole or not at all, and this moment only moves on. While the
/// cluster does not answer, it keeps the rows that it has. Clones share the copy, which is followed until the last one is
/// dropped.
#[derive(Clone)]
pub struct Mirror<K: KeyType = RawKeys> {
    state: watch::Receiver<State<K>>,
    deadline: Duration,
    /// Scans the keys of the range at a version.
    keys_at: Arc<dyn Fn(u64) -> Pages + Send + Sync>,
    _following: Arc<Following>,
}

struct State<K: KeyType> {
    rows: BTreeMap<K::Key, Row<K>>,
    /// The rows have exactly the writes up to this version.
    version: u64,
    /// The changes up to this version cancel each other, and a wait has returned for that reason. So none may be shown.
    skips_until: AtomicU64,
    /// When the cluster last showed that the rows are up to date.
    confirmed_at: BootInstant,
    error: Option<Error>,
}

struct Following(JoinHandle<()>);

impl Drop for Following {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Client {
    /// Reads the rows of a watch into memory, and keeps them up to date. Of the options of the watch, only
    /// [`keys_only`](Watch::keys_only) counts.
    ///
    /// ```no_run
    /// # async fn example(client: meridian::client::Client) -> Result<(), meridian::client::Error> {
    /// let config = client.mirror(client.keyspace("default").watch_prefix("config/")).await?;
    /// let colour = config.get("config/colour"); // sends no request
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As a scan of these rows. `CLUSTER_MISMATCH` for a watch of another cluster.
    pub async fn mirror<K: KeyType>(&self, watch: Watch<K>) -> Result<Mirror<K>, Error> {
        self.check_same_cluster("keyspace", watch.client())?;
        let v1::WatchRowsRequest { keyspace, range, prefix, keys_only, .. } = watch.into_request();
        let request = v1::WatchRowsRequest { keyspace, range, prefix, keys_only, ordered: true, ..Default::default() };
        let source = Source { router: self.router().clone(), request, deadline: self.deadline() };
        let (state, changes) = source.read().await?;
        let (sender, state) = watch::channel(state);

        let router = source.router.clone();
        let deadline = source.deadline;
        let keys = v1::WatchRowsRequest { keys_only: true, ..source.request.clone() };
        let keys_at = Arc::new(move |version| router.scan_pages(scan_at(&keys, version), deadline).boxed());
        let following = Following(env::spawn(source.follow(changes, sender)));
        Ok(Mirror { state, deadline, keys_at, _following: Arc::new(following) })
    }
}

impl<K: KeyType> Mirror<K> {
    /// The row with this key, if the copy has one.
    pub fn get(&self, key: impl IntoKey<K>) -> Option<Row<K>> {
        let key = K::decode(key.into_key()).ok()?;
        self.read(|rows| rows.get(&key).cloned())
    }

    /// Looks at all rows, as they were at one moment. Changes wait until `look` returns, so it must be short, and must not
    /// use the mirror itself.
    pub fn read<T>(&self, look: impl FnOnce(&BTreeMap<K::Key, Row<K>>) -> T) -> T {
        look(&self.state.borrow().rows)
    }

    /// A moment at which the rows were as in the copy. It stands still while they do not change.
    #[must_use]
    pub fn time(&self) -> Time {
        Time::from_version(self.state.borrow().version)
    }

    /// The time since the cluster last showed that the copy is up to date. It does so with each change, and about every 10 s
    /// without one. So an age far above that means that the copy may be stale.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.state.borrow().confirmed_at.age()
    }

    /// Why the copy is not up to date: the cluster has not answered for half a minute, or has refused. The mirror goes on
    /// trying, and this is `None` again when it has succeeded.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        self.state.borrow().error.clone()
    }

    /// Waits until rows have changed or were read again, since the last call. It can be cancelled at any time.
    pub async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            // The runtime is shutting down.
            pending::<()>().await;
        }
    }

    /// Waits until the copy has the write with this version. If that has changed no row of the copy, the wait ends
    /// after a scan of the keys has shown so.
    ///
    /// # Errors
    /// `DEADLINE_EXCEEDED` after the deadline of the client.
    pub async fn wait_for(&self, version: u64) -> Result<(), Error> {
        let mut state = self.state.clone();
        let arrived = async { state.wait_for(|state| state.version >= version).await.is_ok() };
        let reached = async {
            tokio::select! {
                biased;
                has_arrived = arrived => has_arrived,
                () = self.until_same_at(version) => true,
            }
        };
        if timeout(self.deadline, reached).await == Ok(true) {
            return Ok(());
        }
        let message = format!("the mirror has not received the write with version {version} in time");
        Err(error::Error::new(ErrorKind::DeadlineExceeded, message).into())
    }

    async fn until_same_at(&self, version: u64) {
        let mut pause = COMPARE_AFTER + COMPARE_AFTER_PER_ROW.mul_f64(self.read(BTreeMap::len) as f64);
        loop {
            sleep(pause).await;
            // After an error, the watch may still bring the version.
            if self.skip_to(version).await.unwrap_or(false) {
                return;
            }
            pause = pause.saturating_mul(2);
        }
    }

    /// Succeeds if the range had the rows of the copy at a later version: none is newer, and none is missing.
    async fn skip_to(&self, version: u64) -> Result<bool, Error> {
        let (copied_at, copied_rows) = {
            let state = self.state.borrow();
            (state.version, state.rows.len())
        };

        let mut pages = (self.keys_at)(version);
        let mut rows = 0;
        while let Some(page) = pages.try_next().await? {
            if page.rows.iter().any(|row| row.version > copied_at) {
                return Ok(false);
            }
            rows += page.rows.len();
        }

        // After an error, the rows are being read again, possibly at an earlier version.
        let state = self.state.borrow();
        let is_same = rows == copied_rows && state.version == copied_at && state.error.is_none();
        if is_same {
            state.skips_until.fetch_max(version, Relaxed);
        }
        Ok(is_same)
    }
}

impl<K: KeyType> fmt::Debug for Mirror<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mirror").field("rows", &self.read(BTreeMap::len)).finish_non_exhaustive()
    }
}

/// Where the rows of a mirror come from.
struct Source<C: Caller> {
    router: Router<C>,
    request: v1::WatchRowsRequest,
    deadline: Duration,
}

impl<C: Caller> Source<C> {
    /// Begins to watch, and reads the rows as they were at that moment.
    async fn read<K: KeyType>(&self) -> Result<(State<K>, RowWatch<C>), Error> {
        let mut changes = self.router.watch(self.request.clone()).await?;
        let version = changes.next().await?.resolved;
        let scan = scan_at(&self.request, version);
        let (mut pages, mut rows) = (pin!(self.router.scan_pages(scan, self.deadline)), BTreeMap::new());
        while let Some(page) = pages.try_next().await? {
            for row in page.rows {
                let row = own_row::<K>(&row.key, &row.value, row.version)?;
                rows.insert(row.key.clone(), row);
            }
        }
        Ok((State { rows, version, skips_until: 0.into(), confirmed_at: BootInstant::now(), error: None }, changes))
    }

    async fn follow<K: KeyType>(self, changes: RowWatch<C>, sender: watch::Sender<State<K>>) {
        let mut error = apply_until_error(changes, &sender).await;
        loop {
            tracing::debug!(error = error.kind().as_str(), "a mirror reads its rows again");
            sender.send_if_modified(|state| {
                state.error = Some(error);
                false
            });
            sleep(Duration::from_millis(env::random_u64() % RETRY_MS_MAX)).await;
            error = match self.read().await {
                Ok((state, changes)) => {
                    sender.send_replace(state);
                    apply_until_error(changes, &sender).await
                }
                Err(error) => error,
            };
        }
    }
}

fn scan_at(watch: &v1::WatchRowsRequest, version: u64) -> v1::ScanRequest {
    let v1::WatchRowsRequest { keyspace, range, prefix, keys_only, .. } = watch.clone();
    let options = Some(v1::ReadOptions { at: Time::from_version(version).version(), ..Default::default() });
    v1::ScanRequest { keyspace, range, prefix, keys_only, options, ..Default::default() }
}

async fn apply_until_error<K: KeyType>(mut changes: RowWatch<impl Caller>, sender: &watch::Sender<State<K>>) -> Error {
    loop {
        let batch = match changes.next().await {
            Ok(batch) if batch.changes.is_empty() => {
                sender.send_if_modified(|state| {
                    state.confirmed_at = BootInstant::now();
                    false
                });
                continue;
            }
            Ok(batch) => batch,
            Err(error) => return error.into(),
        };
        let row = |change: &v1::RowChange| Ok((own_row(&change.key, &change.value, change.version)?, change.removed));
        let rows: Vec<(Row<K>, bool)> = match batch.changes.iter().map(row).collect() {
            Ok(rows) => rows,
            Err(error) => return error,
        };
        sender.send_modify(|state| {
            let skips_until = *state.skips_until.get_mut();
            for (row, is_removed) in rows.into_iter().filter(|(row, _)| row.version > skips_until) {
                let _before =
                    if is_removed { state.rows.remove(&row.key) } else { state.rows.insert(row.key.clone(), row) };
            }
            state.version = batch.resolved.max(skips_until);
            state.confirmed_at = BootInstant::now();
        });
    }
}

/// Copies a row out of an answer. Otherwise one small row would keep the whole answer in memory.
fn own_row<K: KeyType>(key: &[u8], value: &[u8], version: u64) -> Result<Row<K>, Error> {
    Ok(Row { key: K::decode(key.to_vec().into())?, value: value.to_vec().into(), version })
}
