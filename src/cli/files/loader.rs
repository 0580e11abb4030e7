//! Writes many rows to a cluster, as fast as the cluster accepts them.
//!
//! A [`Loader`] sends several batches at the same time. When the cluster refuses rows because it is busy, the loader
//! halves the number of batches, pauses, and sends the refused rows again; while all goes well, it adds one batch at a
//! time. With 8 batches at the start, one refusal leaves 4, and 4 written batches make it 5. On a thin link, a [`Window`]
//! also keeps the batches few enough to meet their deadlines.
//!
//! Invariants:
//! * rows with the same key are written in the order of the file: a batch waits until all earlier rows with one of its
//!   keys are written;
//! * refused rows are sent before new ones;
//! * a load ends if no row at all was written for the time of `--patience`;
//! * a load that ends early names a line. All rows before it are written, or were replaced by a later row with the same
//!   key. A second load that begins at that line gives the same rows as one whole load.

use super::{cluster_clock::ClusterClock, key_hash::KeyHasher, records::Row, rows::LineError};
use crate::{output::print_message, remote::Remote};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream::FuturesUnordered};
use indicatif::{HumanCount, ProgressBar};
use meridian_base::error::{Code, Error, ErrorKind, Outcome};
use meridian_base::words::counted;
use meridian_client::router::Window;
use meridian_env as env;
use meridian_proto::v1;
use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    future::Future,
    pin::Pin,
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

/// First pause after a refusal; it doubles with each that follows.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long to try while the memory of nodes is full. That passes only if rows move to other nodes at the moment.
const MEMORY_PATIENCE: Duration = Duration::from_secs(10);
/// A load prints a note if it has not written any row for this long.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Batches in flight before the rate of the link is known.
const BATCHES_FIRST: usize = 2;
/// The time that a batch should take, well within the default deadline.
const BATCH_TIME: Duration = Duration::from_millis(2_500);

/// What the loader receives.
pub(crate) enum Input {
    /// Rows to write, and the line after them.
    Rows(Vec<Row>, u64),
    /// Rows of the file that are not to be written.
    Skipped(Skipped),
    /// A line that cannot be read. No more rows follow.
    Error(LineError),
    /// The end of the rows.
    End,
}

/// Sends a batch to the cluster. Tests replace it.
type WriteBatch = Box<dyn Fn(v1::BatchRequest) -> BatchAnswer + Send + Sync>;
type BatchAnswer = Pin<Box<dyn Future<Output = Result<v1::BatchReply, Error>> + Send>>;
type Sent = Pin<Box<dyn Future<Output = (SentBatch, Result<v1::BatchReply, Error>)> + Send>>;

/// A batch in flight.
struct SentBatch {
    number: u64,
    rows: Vec<Row>,
    at: Instant,
    /// The step of the [`Pace`] then.
    step: u64,
    /// The batches in flight then, with this one.
    in_flight: usize,
}

/// Why a load ended before the end of its file.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum StopReason {
    /// The file has an error.
    LineError(LineError),
    /// The cluster refused a row. The row is named if the cluster can never accept it.
    Refused(Box<Error>, Option<Row>),
    /// The process received the signal with this number.
    Signal(u8),
}

/// Rows that were read and do not come back, because their end belongs to them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Skipped {
    /// Their time to live has passed.
    pub(crate) ended: u64,
    /// They are tied to a lease, as services and locks are.
    pub(crate) leased: u64,
}

/// Rows and bytes written so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) skipped: Skipped,
}

/// How many batches may be in flight: half as many after a refusal, and one more after a round without refusals.
#[derive(Debug)]
struct Pace {
    batches_max: usize,
    batches: usize,
    /// Batches written since `batches` changed.
    written: usize,
    /// Refusals in a row.
    refusals: u32,
    /// Goes up when `batches` is halved. If several batches of one round are refused, only the first halves it.
    step: u64,
    pause_until: Instant,
}

impl Pace {
    fn new(batches_max: usize) -> Self {
        Self { batches_max, batches: batches_max, written: 0, refusals: 0, step: 0, pause_until: Instant::now() }
    }

    fn on_written(&mut self) {
        self.refusals = 0;
        self.written += 1;
        if self.written >= self.batches && self.batches < self.batches_max {
            self.batches += 1;
            self.written = 0;
        }
    }

    /// `step` is that of the refused batch, and `retry_after` the pause that the cluster asks for.
    fn on_refused(&mut self, step: u64, retry_after: Duration) {
        if step == self.step {
            self.step += 1;
            self.batches = (self.batches / 2).max(1);
            self.written = 0;
            self.refusals += 1;
        }
        let pause = PAUSE_MIN.saturating_mul(1 << self.refusals.saturating_sub(1).min(6));
        let pause = pause.max(retry_after).min(PAUSE_MAX);
        let random = env::jitter(pause / 4);
        self.pause_until = self.pause_until.max(Instant::now() + pause + random);
    }
}

/// Where and how to write.
pub(crate) struct LoadOptions {
    pub(crate) keyspace: String,
    /// Most batches in flight.
    pub(crate) concurrency: usize,
    /// How long to try while the cluster accepts no row at all.
    pub(crate) patience: Duration,
    /// First line of the file to load.
    pub(crate) from_line: u64,
    pub(crate) clock: ClusterClock,
}

/// A load in progress.
pub(crate) struct Loader {
    write: WriteBatch,
    keyspace: String,
    patience: Duration,
    clock: ClusterClock,
    pace: Pace,
    window: Window,
    in_flight: FuturesUnordered<Sent>,
    /// First line of each batch in flight, by the number of the batch.
    in_flight_lines: BTreeMap<u64, u64>,
    /// Batches sent so far.
    sent: u64,
    /// Rows that were refused, to be sent again.
    refused: VecDeque<Vec<Row>>,
    /// Rows that were received and not sent yet.
    next: Option<Vec<Row>>,
    /// The line after the last row that was received.
    next_line: u64,
    /// Keys of the rows that are in flight or refused.
    unwritten_keys: HashSet<Bytes, KeyHasher>,
    totals: Totals,
    /// Time of the first refusal since a row was written.
    refused_since: Option<Instant>,
    /// Whether the note about [`SILENCE_MAX`] was printed since a row was written.
    is_silence_noted: bool,
    stop: Option<StopReason>,
    progress: ProgressBar,
}

impl Loader {
    pub(crate) fn new(remote: Remote, options: LoadOptions, progress: ProgressBar) -> Self {
        let write = Box::new(move |request| {
            let remote = remote.clone();
            let answer: BatchAnswer = Box::pin(async move { remote.write(request).await });
            answer
        });
        Self { window: Window::new(BATCHES_FIRST, BATCH_TIME), ..Self::with_writer(write, options, progress) }
    }

    fn with_writer(write: WriteBatch, options: LoadOptions, progress: ProgressBar) -> Self {
        let LoadOptions { keyspace, concurrency, patience, from_line, clock } = options;
        Self {
            write,
            keyspace,
            patience,
            clock,
            pace: Pace::new(concurrency),
            window: Window::new(concurrency, BATCH_TIME),
            in_flight: FuturesUnordered::new(),
            in_flight_lines: BTreeMap::new(),
            sent: 0,
            refused: VecDeque::new(),
            next: None,
            next_line: from_line,
            unwritten_keys: HashSet::default(),
            totals: Totals::default(),
            refused_since: None,
            is_silence_noted: false,
            stop: None,
            progress,
        }
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }

    /// Writes all rows. After a signal it waits for the batches in flight. A second signal ends the load at once.
    ///
    /// # Errors
    /// Why the load ended early, and the first line whose row may be missing.
    pub(crate) async fn run(
        &mut self,
        rows: &mut mpsc::Receiver<Input>,
        signals: &mut (impl Stream<Item = u8> + Unpin),
    ) -> Result<(), (StopReason, u64)> {
        let mut line_error = None;
        let mut is_at_end = false;
        loop {
            self.send();
            let has_rows = !self.refused.is_empty() || self.next.is_some();
            if self.in_flight.is_empty() && (self.stop.is_some() || (is_at_end && !has_rows)) {
                let stop = self.stop.take().or_else(|| line_error.take().map(StopReason::LineError));
                return stop.map_or(Ok(()), |reason| Err((reason, self.first_missing_line())));
            }
            tokio::select! {
                biased;
                Some(signal) = signals.next() => {
                    if matches!(self.stop, Some(StopReason::Signal(_))) {
                        return Err((StopReason::Signal(signal), self.first_missing_line()));
                    }
                    self.stop = Some(StopReason::Signal(signal));
                    if !self.in_flight.is_empty() {
                        self.progress.suspend(|| print_message("stopping; waiting for the rows that were sent"));
                    }
                }
                Some((batch, answer)) = self.in_flight.next() => {
                    self.in_flight_lines.remove(&batch.number);
                    self.window.record(batch.in_flight, batch.at.elapsed());
                    self.on_answer(batch.step, batch.rows, answer);
                }
                () = sleep_until(self.pace.pause_until), if self.stop.is_none() && has_rows && self.is_pausing() => {}
                input = rows.recv(), if self.stop.is_none() && !is_at_end && self.next.is_none() => match input {
                    Some(Input::Rows(rows, next_line)) => (self.next, self.next_line) = (Some(rows), next_line),
                    Some(Input::Skipped(skipped)) => {
                        self.totals.skipped.ended += skipped.ended;
                        self.totals.skipped.leased += skipped.leased;
                    }
                    Some(Input::Error(error)) => {
                        self.next_line = self.next_line.max(error.line);
                        (line_error, is_at_end) = (Some(error), true);
                    }
                    Some(Input::End) => is_at_end = true,
                    None => {
                        let message = "the file was not read to its end".to_owned();
                        (line_error, is_at_end) = (Some(LineError { line: self.next_line, message }), true);
                    }
                },
            }
        }
    }

    fn is_pausing(&self) -> bool {
        self.pace.pause_until > Instant::now()
    }

    /// Sends refused rows, then new ones, as far as the pace allows.
    fn send(&mut self) {
        let batches = self.pace.batches.min(self.window.pieces());
        while self.stop.is_none() && self.in_flight.len() < batches && !self.is_pausing() {
            let rows = match self.refused.pop_front() {
                Some(rows) => rows,
                None => {
                    match self.next.take_if(|rows| !rows.iter().any(|row| self.unwritten_keys.contains(&row.key))) {
                        Some(rows) => rows,
                        None => return,
                    }
                }
            };
            self.unwritten_keys.extend(rows.iter().map(|row| row.key.clone()));
            self.sent += 1;
            self.in_flight_lines.insert(self.sent, first_line(&rows));
            let now_ms = self.clock.now_ms();
            let items = rows.iter().map(|row| item_of(row, now_ms)).collect();
            let request = v1::BatchRequest { keyspace: self.keyspace.clone(), items, ..Default::default() };
            let answer = (self.write)(request);
            let in_flight = self.in_flight.len() + 1;
            let batch = SentBatch { number: self.sent, rows, at: Instant::now(), step: self.pace.step, in_flight };
            self.in_flight.push(Box::pin(async move { (batch, answer.await) }));
        }
    }

    /// Counts the written rows of a batch, and keeps the refused ones.
    fn on_answer(&mut self, step: u64, mut rows: Vec<Row>, answer: Result<v1::BatchReply, Error>) {
        let results: Vec<Result<(), Error>> = match answer {
            Ok(reply) => reply.items.into_iter().map(result_of).collect(),
            // The cluster can never accept one of the rows, and has written none. Sending the halves of the batch finds
            // the row.
            Err(error) if error.kind().code() == Code::InvalidArgument && rows.len() > 1 => {
                let upper = rows.split_off(rows.len() / 2);
                self.refused.extend([rows, upper]);
                return;
            }
            Err(error) => vec![Err(error); rows.len()],
        };
        let results = results.into_iter().chain(std::iter::repeat_with(|| Err(no_answer())));
        let (before, mut refused) = (self.totals.rows, Vec::new());
        let mut worst: Option<(Error, Row)> = None;
        for (row, result) in rows.into_iter().zip(results) {
            match result {
                Ok(()) => {
                    self.unwritten_keys.remove(&row.key);
                    self.totals.rows += 1 + row.replaced;
                    self.totals.bytes += (row.key.len() + row.value.len()) as u64;
                }
                Err(error) => {
                    if worst.as_ref().is_none_or(|(worst, _)| severity(&error) > severity(worst)) {
                        worst = Some((error, row.clone()));
                    }
                    refused.push(row);
                }
            }
        }
        if self.totals.rows > before {
            (self.refused_since, self.is_silence_noted) = (None, false);
            self.progress.set_message(counted(HumanCount(self.totals.rows), "row"));
        }
        let Some((error, row)) = worst else { return self.pace.on_written() };
        self.refused.push_back(refused);
        self.slow_down_or_stop(step, error, row);
    }

    /// Slows down after a refusal that may pass. Ends the load after others, or if nothing was written for too long.
    fn slow_down_or_stop(&mut self, step: u64, error: Error, row: Row) {
        let silence = self.refused_since.get_or_insert_with(Instant::now).elapsed();
        let is_full = matches!(error.kind(), ErrorKind::MemoryFull | ErrorKind::DiskFull | ErrorKind::QuotaExceeded);
        let patience = if is_full { self.patience.min(MEMORY_PATIENCE) } else { self.patience };
        if !is_temporary(&error) || silence >= patience {
            if self.stop.is_none() {
                let row = (error.kind().code() == Code::InvalidArgument).then_some(row);
                self.stop = Some(StopReason::Refused(Box::new(error), row));
            }
            return;
        }
        self.pace.on_refused(step, Duration::from_millis(error.retry_after_ms.into()));
        if silence >= SILENCE_MAX && !self.is_silence_noted && self.stop.is_none() {
            self.is_silence_noted = true;
            let (silence, left) = (silence.as_secs(), patience.saturating_sub(silence).as_secs());
            let note = format!("note: no row was written for {silence} s, trying for {left} s more: {error}");
            self.progress.suspend(|| print_message(&note));
        }
    }

    /// The first line whose row may be missing in the cluster.
    fn first_missing_line(&self) -> u64 {
        let waiting = self.refused.iter().chain(&self.next).map(|rows| first_line(rows));
        waiting.chain(self.in_flight_lines.values().copied()).fold(self.next_line, u64::min)
    }
}

fn first_line(rows: &[Row]) -> u64 {
    rows.iter().map(|row| row.line).min().unwrap_or(u64::MAX)
}

/// The write of a row. A row that ends by itself gets the time that is left. If that has passed since the row was read,
/// the row ends at once: a time to live of 0 would make it stay.
pub(crate) fn item_of(row: &Row, now_ms: u64) -> v1::BatchItem {
    let Row { key, value, expires, .. } = row.clone();
    let ttl_ms = expires.map_or(0, |at_ms| at_ms.saturating_sub(now_ms).max(1));
    let put = v1::PutRequest { key, value, ttl_ms, ..Default::default() };
    v1::BatchItem { op: Some(v1::batch_item::Op::Put(put)) }
}

pub(crate) fn result_of(item: v1::BatchItemReply) -> Result<(), Error> {
    match item.result {
        Some(v1::batch_item_reply::Result::Write(_)) => Ok(()),
        Some(v1::batch_item_reply::Result::Error(error)) => Err(error.into()),
        None => Err(no_answer()),
    }
}

fn no_answer() -> Error {
    Error::new(ErrorKind::Internal, "an item without an answer").outcome(Outcome::Unknown)
}

/// Whether the same request may succeed later. A load overwrites rows, whoever has written them.
pub(crate) fn is_temporary(error: &Error) -> bool {
    match error.kind() {
        ErrorKind::NotInitialized => false,
        ErrorKind::DeadlineExceeded
        | ErrorKind::TransactionConflict
        | ErrorKind::SessionExpired
        | ErrorKind::HistoryCompacted => true,
        _ => error.is_retryable() || error.outcome == Some(Outcome::Unknown),
    }
}

/// The error of a batch with the highest severity is reported: 2 ends the load, 1 leaves open whether the row was
/// written.
fn severity(error: &Error) -> u8 {
    if is_temporary(error) { u8::from(error.outcome == Some(Outcome::Unknown)) } else { 2 }
}

#[cfg(test)]
#[path = "loader_tests.rs"]
mod tests;
