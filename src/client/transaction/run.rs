//! The reads of one run of a transaction. No answer reaches the code before it is proved to fit all earlier ones.
//!
//! [`Reads`] proves most answers without a request. For the others the run takes a *step*: it verifies all its reads, or it
//! is [pinned](super::pinning).
//!
//! The code can read concurrently, and can stop polling any of its reads. So no read holds a lock while it waits. A run takes
//! one step at a time, and each read that waits for the step polls it.

use super::{
    deleted::DeletedRanges,
    hot_rows::{HotRows, Place},
    pending::{PendingWrite, Rank},
    pinning::Pinning,
    reads::{Reads, View},
};
use crate::{Client, Error, Session, router::mismatched};
use bytes::Bytes;
use futures_util::{
    FutureExt as _, TryStreamExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use meridian_base::{
    error::{self, ErrorKind, Outcome},
    key::{Version, printable},
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Most time for a snapshot. It also gets at most a quarter of the time that is left.
const SNAPSHOT_MAX: Duration = Duration::from_secs(2);

type StepFuture = BoxFuture<'static, Result<(), Error>>;

/// One run of the code of a transaction.
pub(super) struct Run {
    pub(super) client: Client,
    pub(super) deadline: Instant,
    pub(super) state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) reads: Reads,
    /// The rows that were read by key. A row is read once.
    pub(super) rows: BTreeMap<Place, ReadRow>,
    pub(super) writes: BTreeMap<Place, PendingWrite>,
    pub(super) deleted: DeletedRanges,
    /// The write that leads the commit.
    pub(super) anchor: Option<(Rank, Place)>,
    /// Conditions of the caller. If one does not hold, running again does not help.
    pub(super) required: Vec<v1::RowCheck>,
    /// What has changed, so that this run is in vain.
    pub(super) conflict: Option<String>,
    /// Why the run must not be committed: the code has used an object of another cluster, or misused an increment.
    pub(super) refusal: Option<Error>,
    pub(super) session: Option<Session>,
    pub(super) hot: HotRows,
    /// The rows that the commit has written. That has ended their reservations.
    pub(super) committed: Vec<Place>,
    pub(super) pinning: Pinning,
    /// Whether the code has returned.
    pub(super) has_ended: bool,
    /// The keyspaces of the snapshot, if the run is pinned or is to be pinned before its next read.
    pinned: Option<BTreeSet<String>>,
    /// Counts the snapshots. The answer to a read that was sent before the latest one is dropped: it may be newer.
    snapshots: u32,
    /// The step under way. It is cancelled when no read waits for it.
    step: Option<WeakShared<StepFuture>>,
}

/// The answer to a read by key.
#[derive(Clone)]
pub(super) struct ReadRow {
    /// `None`: there is no such row.
    pub(super) row: Option<v1::Row>,
    /// The code may see it when this many checks are proved.
    pub(super) checks: usize,
}

/// How a read was sent.
#[derive(Clone, Copy)]
struct Sent {
    view: View,
    snapshots: u32,
}

impl State {
    fn step_under_way(&self) -> Option<Shared<StepFuture>> {
        self.step.as_ref()?.upgrade()
    }

    /// Fails if the run has lost or has ended.
    fn check_is_running(&self) -> Result<(), Error> {
        if self.has_ended {
            return Err(
                error::Error::field("transaction", "the transaction has ended: use it only inside its code").into()
            );
        }
        self.conflict.as_deref().map_or(Ok(()), |changed| Err(conflict_error(changed)))
    }

    /// Ends the run because something has changed. Returns the error for the code.
    fn lose(&mut self, changed: String) -> Error {
        let error = conflict_error(&changed);
        if self.conflict.replace(changed).is_none() {
            self.pinning.lost_runs += 1;
        }
        self.hot.is_cut_short = true;
        error
    }
}

impl Run {
    pub(super) fn new(client: Client, deadline: Instant, pinning: Pinning) -> Arc<Self> {
        let pinned = pinning.pins_at_start().then(BTreeSet::new);
        Arc::new(Self { client, deadline, state: Mutex::new(State { pinning, pinned, ..State::default() }) })
    }

    /// Forgets all reads, so that the code makes them again.
    pub(super) fn forget_reads(&self) {
        let mut state = self.state.lock();
        state.reads = Reads::default();
        state.rows.clear();
    }

    /// Gives the error of a read the outcome of the transaction. After its end, the writes may have been applied.
    pub(super) fn with_outcome(&self, error: Error) -> Error {
        if self.state.lock().has_ended { error } else { not_applied(error) }
    }

    fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Reads a row, without proving it.
    pub(super) async fn read_row(self: &Arc<Self>, place: Place) -> Result<ReadRow, Error> {
        Ok(self.read_in_turn(&place, 0).await?.expect("a read without an owner waits for no turn"))
    }

    /// As [`Self::read_row`]. With an `owner` other than 0, waits for its turn at the row. `None`: the turn has not come.
    pub(super) async fn read_in_turn(self: &Arc<Self>, place: &Place, owner: u64) -> Result<Option<ReadRow>, Error> {
        loop {
            let sent = self.prepare_read(&place.0).await?;
            let options = v1::ReadOptions { reserve_for: owner, at: sent.view.at, ..Default::default() };
            let options = (owner != 0 || sent.view.at != 0).then_some(options);
            let mut op = Op::Get(v1::GetRequest { keyspace: place.0.clone(), key: place.1.clone(), options });
            let answer = self.client.execute_op(&mut op, self.left()).await;
            let Answer::Get(reply) = answer.map_err(|error| self.explain(error, &place.0))? else {
                return Err(mismatched().into());
            };
            let is_reserved = reply.read.as_ref().is_some_and(|read| read.is_reserved);
            if is_reserved && owner != 0 {
                return Ok(None);
            }

            let mut state = self.state.lock();
            if state.snapshots != sent.snapshots {
                continue;
            }
            state.reads.add_row(sent.view, &place.0, &place.1, &reply)?;
            if is_reserved {
                state.hot.of_others.insert(place.clone());
            }
            let read = ReadRow { row: reply.row, checks: state.reads.checks() };
            state.rows.insert(place.clone(), read.clone());
            return Ok(Some(read));
        }
    }

    /// Reads and proves the rows of a range.
    pub(super) async fn read_range(self: &Arc<Self>, scan: v1::ScanRequest) -> Result<BTreeMap<Bytes, v1::Row>, Error> {
        loop {
            let sent = self.prepare_read(&scan.keyspace).await?;
            let options = (sent.view.at != 0).then(|| v1::ReadOptions { at: sent.view.at, ..Default::default() });
            let request = v1::ScanRequest { options, with_checks: true, ..scan.clone() };
            let mut pages = pin!(self.client.router().scan_pages(request, self.left()));
            let mut whole = v1::ScanReply::default();
            while let Some(page) = pages.try_next().await.map_err(|error| self.explain(error.into(), &scan.keyspace))? {
                whole.rows.extend(page.rows);
                page.checks.into_iter().for_each(|check| crate::router::add_check(&mut whole.checks, check));
                whole.reads.extend(page.reads);
            }
            let checks = {
                let mut state = self.state.lock();
                if state.snapshots != sent.snapshots {
                    continue;
                }
                state.reads.add_page(sent.view, whole.checks, &whole.reads)?;
                state.reads.checks()
            };
            self.prove(checks).await?;
            return Ok(whole.rows.into_iter().map(|row| (row.key.clone(), row)).collect());
        }
    }

    /// Waits for the step under way. If the run is pinned, makes sure that its snapshot has this keyspace.
    async fn prepare_read(self: &Arc<Self>, keyspace: &str) -> Result<Sent, Error> {
        loop {
            let step = {
                let mut state = self.state.lock();
                state.check_is_running()?;
                state.pinning.add_keyspace(keyspace);
                let needs_snapshot = state.pinned.as_ref().is_some_and(|pinned| !pinned.contains(keyspace));
                match state.step_under_way() {
                    Some(step) => step,
                    None if needs_snapshot => self.begin_step(&mut state, true),
                    None => return Ok(Sent { view: state.reads.view(), snapshots: state.snapshots }),
                }
            };
            step.await?;
        }
    }

    /// Turns the error of a pinned read whose rows are forgotten into a conflict.
    fn explain(&self, error: Error, keyspace: &str) -> Error {
        if error.kind() != ErrorKind::HistoryCompacted {
            return error;
        }
        self.state.lock().lose(format!("a row of {keyspace}"))
    }

    /// Waits until the first `checks` rows and ranges are known to have been valid at one moment.
    pub(super) async fn prove(self: &Arc<Self>, checks: usize) -> Result<(), Error> {
        loop {
            let step = {
                let mut state = self.state.lock();
                if state.reads.are_proved(checks) && !state.has_ended {
                    return Ok(());
                }
                state.check_is_running()?;
                let pins = state.reads.are_verifies_costly() && state.pinning.may_try_snapshot();
                state.step_under_way().unwrap_or_else(|| self.begin_step(&mut state, pins))
            };
            step.await?;
        }
    }

    fn begin_step(self: &Arc<Self>, state: &mut State, pins: bool) -> Shared<StepFuture> {
        state.snapshots += u32::from(pins);
        let run = Arc::clone(self);
        let step = async move {
            let taken = if pins { run.pin().await } else { run.verify(None).await };
            run.state.lock().step = None;
            taken
        };
        let step = step.boxed().shared();
        state.step = step.downgrade();
        step
    }

    /// Pins the run to a new snapshot. If there is none, the run goes on by verifying.
    async fn pin(&self) -> Result<(), Error> {
        let keyspaces = self.state.lock().pinning.keyspaces().clone();
        if let Some(at) = self.snapshot(&keyspaces).await {
            return self.verify(Some((at, keyspaces))).await;
        }
        let mut state = self.state.lock();
        state.pinning.note_failed_snapshot();
        state.pinned = None;
        state.reads.unpin();
        Ok(())
    }

    async fn snapshot(&self, keyspaces: &BTreeSet<String>) -> Option<Version> {
        let request = v1::SnapshotRequest { keyspaces: keyspaces.iter().cloned().collect(), ..Default::default() };
        match self.client.run(Op::Snapshot(request), SNAPSHOT_MAX.min(self.left() / 4)).await {
            Ok(Answer::Snapshot(reply)) => Some(reply.at).filter(|at| *at != 0),
            Ok(_) => None,
            Err(error) => {
                tracing::debug!(error = error.kind().as_str(), "a transaction goes on without a snapshot");
                None
            }
        }
    }

    /// Checks that all reads so far are still valid. Then pins the run to the snapshot, if there is one.
    async fn verify(&self, snapshot: Option<(Version, BTreeSet<String>)>) -> Result<(), Error> {
        let (request, claim) = match snapshot {
            Some(_) => self.state.lock().reads.begin_full_verify(),
            None => self.state.lock().reads.begin_verify(),
        };
        if !request.checks.is_empty() || !request.ranges.is_empty() {
            let reply = self.client.router().end_transaction(request.clone(), self.deadline).await?;
            if !reply.applied {
                let mut state = self.state.lock();
                state.hot.changed.extend(changed_rows(&request, &reply));
                return Err(state.lose(name_of_change(&request, &reply)));
            }
        }
        let mut state = self.state.lock();
        match &snapshot {
            Some((at, _)) => state.reads.pin(claim, *at),
            None => state.reads.confirm(claim),
        }
        state.pinned = snapshot.map(|(_, keyspaces)| keyspaces);
        Ok(())
    }
}

pub(super) fn not_applied(error: impl Into<error::Error>) -> Error {
    error.into().outcome(Outcome::NotApplied).into()
}

fn conflict_error(changed: &str) -> Error {
    let message = format!("{changed} has changed since the transaction has read it: return this error, to run again");
    error::Error::new(ErrorKind::TransactionConflict, message).into()
}

pub(super) fn changed_rows(request: &v1::TransactRequest, reply: &v1::TransactReply) -> impl Iterator<Item = Place> {
    let rows = reply.changed_rows.iter().filter_map(|at| request.checks.get(*at as usize));
    rows.map(|row| (row.keyspace.clone(), row.key.clone()))
}

pub(super) fn name_of_row(keyspace: &str, key: &Bytes) -> String {
    format!("the row {} of {keyspace}", printable(key))
}

/// The first row or range that has changed, for people.
pub(super) fn name_of_change(request: &v1::TransactRequest, reply: &v1::TransactReply) -> String {
    let row = reply.changed_rows.first().and_then(|at| request.checks.get(*at as usize));
    let range = reply.changed_ranges.first().and_then(|at| request.ranges.get(*at as usize));
    match (row, range) {
        (Some(row), _) => name_of_row(&row.keyspace, &row.key),
        (None, Some(range)) => format!("a range of {}", range.keyspace),
        (None, None) => "a row".to_owned(),
    }
}
