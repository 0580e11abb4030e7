//! Writes and deletes the row of a lock, and leaves no row behind that nobody holds.
//!
//! A lease can outlive its locks, so its end does not free them. A write without an answer and a release that has failed
//! therefore go to a *clean-up*, which repeats the deletion until it is answered or the lease has ended.
//!
//! A write without an answer may still be on its way, and could arrive after the deletion. So the clean-up first sends its
//! deletion under the session and sequence of that write. A partition applies only one write for each sequence: either the
//! row was written before, or it never will be.
//!
//! Invariants:
//! * each write has a value of its own, and each deletion names that value or a version. So a clean-up never deletes the row
//!   of a later write;
//! * a clean-up sends only deletions, and does not keep its lease alive.

use crate::{
    Client, Expected, Router,
    router::{Caller, CleanUps},
    writes::millis,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_proto::{op::Op, v1};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    task::AbortHandle,
    time::{Instant, sleep},
};

/// Time limit of one deletion of a clean-up. The deadline of the client may be too short for any.
const DELETION_MAX: Duration = Duration::from_secs(5);
/// Pause after the first deletion that has failed. It doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// While this many clean-ups of a lease have failed and go on, the lease takes no further lock.
const FAILING_MAX: usize = 1_024;

/// Sends writes to one row: a client, or a router of the simulation.
pub trait RowWriter: Send + Sync + 'static {
    /// As [`Router::write_row`]. Once the write may have been sent, `op` has its session.
    fn write<'a>(&'a self, op: &'a mut Op, deadline: Instant) -> BoxFuture<'a, Result<v1::WriteReply, Error>>;

    /// The tasks for which the end of the client waits.
    fn clean_ups(&self) -> &CleanUps;
}

impl<C: Caller> RowWriter for Router<C> {
    fn write<'a>(&'a self, op: &'a mut Op, deadline: Instant) -> BoxFuture<'a, Result<v1::WriteReply, Error>> {
        Box::pin(self.write_row(op, deadline))
    }

    fn clean_ups(&self) -> &CleanUps {
        Self::clean_ups(self)
    }
}

impl RowWriter for Client {
    fn write<'a>(&'a self, op: &'a mut Op, deadline: Instant) -> BoxFuture<'a, Result<v1::WriteReply, Error>> {
        self.router().write(op, deadline)
    }

    fn clean_ups(&self) -> &CleanUps {
        self.router().clean_ups()
    }
}

/// What the rows of locks know of their lease.
#[derive(Debug)]
pub struct LeaseOfRows {
    id: u64,
    ttl: Duration,
    /// The task that renews the lease. After its end, the rows expire.
    renewing: AbortHandle,
    /// Runs the clean-ups, because a guard can be dropped on any thread.
    runtime: Handle,
    /// The clean-ups that have failed at least once, and go on.
    failing: AtomicUsize,
}

impl LeaseOfRows {
    /// Must be called inside the runtime of the task that renews the lease.
    #[must_use]
    pub fn new(id: u64, ttl: Duration, renewing: AbortHandle) -> Arc<Self> {
        Arc::new(Self { id, ttl, renewing, runtime: Handle::current(), failing: AtomicUsize::new(0) })
    }
}

/// The place of a lock, and the lease of the program that wants it.
#[derive(Clone)]
pub struct LockRow {
    /// Reaches the cluster.
    pub writer: Arc<dyn RowWriter>,
    /// The name of the keyspace.
    pub keyspace: String,
    /// The key, as it is stored.
    pub key: Bytes,
    /// The lease that the row is tied to.
    pub lease: Arc<LeaseOfRows>,
}

impl fmt::Debug for LockRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockRow").field("keyspace", &self.keyspace).field("key", &self.key).finish_non_exhaustive()
    }
}

/// How a write of the row has ended.
#[derive(Debug)]
pub enum Taken {
    /// The write has made the row.
    Ours(OwnRow),
    /// There was a row already. A node may leave out its content.
    OfAnother(Option<v1::Row>),
}

/// Tries to take a lock, once or several times. Dropping it cleans up after a write that has no answer.
#[derive(Debug)]
pub struct Attempt {
    row: LockRow,
    holder: Bytes,
    /// The last write, until its outcome is known.
    open: Option<Op>,
}

impl Attempt {
    /// The values of its writes begin with `holder`.
    #[must_use]
    pub const fn new(row: LockRow, holder: Bytes) -> Self {
        Self { row, holder, open: None }
    }

    /// Writes the row, unless there is one. It can be cancelled at any time.
    ///
    /// # Errors
    /// As a put. `OVERLOADED` while too many clean-ups of the lease fail.
    pub async fn write(&mut self, deadline: Instant) -> Result<Taken, Error> {
        self.abandon();
        if self.row.lease.failing.load(Relaxed) >= FAILING_MAX {
            let message = format!("{FAILING_MAX} locks of this lease could not be released yet, the limit");
            return Err(Error::new(ErrorKind::Overloaded, message).outcome(Outcome::NotApplied));
        }
        let value = [&self.holder[..], format!(" {:016x}", env::random_u64()).as_bytes()].concat();
        let put = self.open.insert(self.row.put(value.into()));
        let written = self.row.writer.write(put, deadline).await;
        if !written.as_ref().is_err_and(|error| error.outcome != Some(Outcome::NotApplied)) {
            self.open = None;
        }
        let written = written?;
        Ok(if written.applied { Taken::Ours(self.own(written.version)) } else { Taken::OfAnother(written.previous) })
    }

    /// Takes over a row that was read, if the write without an answer has made it.
    pub fn recognize(&mut self, row: &v1::Row) -> Option<OwnRow> {
        self.open.take_if(|open| matches!(open, Op::Put(put) if put.value == row.value))?;
        Some(self.own(row.version))
    }

    fn own(&self, version: u64) -> OwnRow {
        OwnRow { row: self.row.clone(), version, is_deleted: false }
    }

    /// Cleans up after the write without an answer. One without a session was never sent.
    fn abandon(&mut self) {
        let Some(Op::Put(put)) = self.open.take() else { return };
        if planted(Bug::CancelledLockWriteSent) {
            let row = self.row.clone();
            let mut again = Op::Put(put.clone());
            env::spawn(async move { drop(row.writer.write(&mut again, Instant::now() + DELETION_MAX).await) });
        }
        if let Some(session) = put.session {
            let session = v1::WriteSession { acknowledged_below: 0, ..session };
            let open_write = (!planted(Bug::LateLockWriteIgnored)).then_some(session);
            CleanUp { row: self.row.clone(), expected: Expected::Value(put.value), open_write }.start();
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.abandon();
    }
}

/// A row that this program has written. Dropping it deletes the row in the background.
#[derive(Debug)]
pub struct OwnRow {
    row: LockRow,
    version: u64,
    is_deleted: bool,
}

impl OwnRow {
    /// The version of the row.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Deletes the row. Returns false if it was deleted or overwritten before.
    ///
    /// # Errors
    /// As a delete. Then the deletion goes on in the background, as it does if this is cancelled.
    pub async fn delete(mut self, deadline: Instant) -> Result<bool, Error> {
        let is_applied = self.row.delete(Expected::Version(self.version), None, deadline).await?;
        self.is_deleted = true;
        Ok(is_applied)
    }
}

impl Drop for OwnRow {
    fn drop(&mut self) {
        if !self.is_deleted {
            CleanUp { row: self.row.clone(), expected: Expected::Version(self.version), open_write: None }.start();
        }
    }
}

impl LockRow {
    fn put(&self, value: Bytes) -> Op {
        Op::Put(v1::PutRequest {
            keyspace: self.keyspace.clone(),
            key: self.key.clone(),
            value,
            condition: Expected::Absent.into_pb(),
            ttl_ms: millis(self.lease.ttl),
            lease: self.lease.id,
            return_previous: true,
            ..Default::default()
        })
    }

    /// Deletes the row if it is as expected, and returns whether it was.
    async fn delete(
        &self,
        expected: Expected,
        session: Option<v1::WriteSession>,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let mut delete = Op::Delete(v1::DeleteRequest {
            keyspace: self.keyspace.clone(),
            key: self.key.clone(),
            condition: expected.into_pb(),
            session,
            ..Default::default()
        });
        Ok(self.writer.write(&mut delete, deadline).await?.applied)
    }
}

/// Removes a row that may exist, and that nobody holds.
struct CleanUp {
    row: LockRow,
    expected: Expected,
    /// The session and sequence of the row's write, while that write may still be applied.
    open_write: Option<v1::WriteSession>,
}

impl CleanUp {
    fn start(self) {
        let lease = Arc::clone(&self.row.lease);
        let _inside = lease.runtime.enter();
        self.row.writer.clean_ups().clone().spawn(self.run());
    }

    async fn run(mut self) {
        if self.is_done().await || planted(Bug::LockCleanedUpOnce) {
            return;
        }
        self.row.lease.failing.fetch_add(1, Relaxed);
        let mut pause = PAUSE_FIRST;
        loop {
            sleep(pause / 2 + env::jitter(pause / 2)).await;
            if self.row.lease.renewing.is_finished() || self.is_done().await {
                break;
            }
            pause = (2 * pause).min(PAUSE_MAX);
        }
        self.row.lease.failing.fetch_sub(1, Relaxed);
    }

    /// Tries once. Returns whether the row is gone for good, or another try would fail in the same way.
    async fn is_done(&mut self) -> bool {
        let Err(error) = self.delete().await else { return true };
        let is_final = matches!(error.kind(), ErrorKind::KeyspaceUnknown | ErrorKind::PermissionDenied);
        tracing::debug!(error = error.kind().as_str(), is_final, "the row of a lock could not be deleted");
        is_final
    }

    async fn delete(&mut self) -> Result<bool, Error> {
        let deadline = Instant::now() + DELETION_MAX;
        if self.open_write.is_some() {
            match self.row.delete(self.expected.clone(), self.open_write.clone(), deadline).await {
                // The write has used the sequence, or the partition refuses the sequence for good.
                Err(error) if matches!(error.kind(), ErrorKind::SequenceReused | ErrorKind::SessionExpired) => {
                    self.open_write = None;
                }
                answer => return answer,
            }
        }
        self.row.delete(self.expected.clone(), None, deadline).await
    }
}
