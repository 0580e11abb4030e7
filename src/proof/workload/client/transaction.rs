//! Transactions of a client: reads, then one request that checks them and writes. If a list has changed meanwhile, all of
//! it runs again, as the client library does it.

use super::{ATTEMPTS_MAX, Client, RETRY_PAUSE_MS, failure, is_retryable, text, wrong_reply};
use crate::{
    history::{Event, Kind, Mode, ReadMode, Served},
    operation::{Transaction, read_options, served, served_all},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{Span, successor},
};
use meridian_client::{query, transaction_reads::Reads};
use meridian_proto::{
    op::{self, Answer},
    v1::{self, batch_item, condition::Must},
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

/// The share of lists that are read as ranges.
const RANGE_SHARE: f64 = 0.4;
/// The share of runs that reserve the lists that they read by key.
const RESERVING_SHARE: f64 = 0.3;
/// The share of runs that check values instead of versions, and give no times of reads.
const BY_VALUE_SHARE: f64 = 0.25;
/// The share of runs without writes whose reads overlap.
const OVERLAPPING_SHARE: f64 = 0.5;
/// Such reads are sent within this time, so that other transactions commit between them.
const OVERLAP: Duration = Duration::from_millis(80);

/// How a read travels.
#[derive(Clone, Copy)]
struct Via {
    gateway: usize,
    deadline: Instant,
    /// If reads overlap: the delay of the request, up to [`OVERLAP`]. The sooner it arrives, the later its answer does.
    delay: Option<Duration>,
}

/// The row of a list, and the replicas that have answered.
type ReadList = Result<(Option<v1::Row>, Vec<v1::ReadInfo>), Error>;

/// The lists that a run has read.
type Lists = BTreeMap<String, Vec<String>>;

/// What a run has read, and the replicas that have answered.
#[derive(Default)]
struct Found {
    lists: Lists,
    served: Vec<Served>,
}

/// How one run ended.
enum Run {
    /// It took effect.
    Done(Found),
    /// A list had changed. Nothing was written.
    Changed,
    /// `maybe_applied`: its writes may have been made, or may still be.
    Failed { error: Error, maybe_applied: bool },
}

impl Client {
    pub(super) async fn transact(
        &mut self,
        transaction: &Transaction,
        mut gateway: usize,
        deadline: Instant,
        event: &mut Event,
    ) {
        let mut runs = 0;
        loop {
            runs += 1;
            event.attempts = (runs > 1).then_some(runs);
            event.node = self.gateways[gateway].node();
            let (error, maybe_applied) = match Box::pin(self.run_transaction(transaction, gateway, deadline)).await {
                Run::Done(found) => {
                    event.kind = Kind::Ok;
                    event.value = transaction.value(Some(&found.lists));
                    event.srv = served_all(found.served);
                    return;
                }
                Run::Changed => (Error::new(ErrorKind::Overloaded, "a list changed each time"), false),
                Run::Failed { error, maybe_applied } => (error, maybe_applied),
            };
            let pause = Duration::from_millis(self.rng.random_range(RETRY_PAUSE_MS));
            let is_over = runs == ATTEMPTS_MAX || Instant::now() + pause >= deadline;
            if maybe_applied || is_over || !is_retryable(&error) {
                event.kind = if maybe_applied { Kind::Info } else { Kind::Fail };
                event.error = Some(failure(&error, !maybe_applied));
                return;
            }
            sleep(pause).await;
            gateway = self.draw_gateway();
        }
    }

    /// Runs a transaction once.
    async fn run_transaction(&mut self, transaction: &Transaction, gateway: usize, deadline: Instant) -> Run {
        let level = self.draw_level();
        let (found, mut reads) = match self.read_lists(transaction, level, Via { gateway, deadline, delay: None }).await
        {
            Ok(read) => read,
            Err(error) => return Run::Failed { error, maybe_applied: false },
        };
        let is_fresh_reader = transaction.append.is_empty() && matches!(level.mode, Mode::Linearizable | Mode::Lease);
        if is_fresh_reader && reads.are_of_one_moment() {
            return Run::Done(found);
        }
        let mut end = if is_fresh_reader { reads.begin_verify().0 } else { reads.to_request() };
        if self.rng.random_bool(BY_VALUE_SHARE) {
            end.checks.iter_mut().for_each(|check| check_by_value(check, &found.lists));
        }
        end.writes = transaction.append.iter().map(|(key, element)| self.append(key, element, &found.lists)).collect();
        let session = if self.keeps_write_session { self.next_write(gateway).await } else { None };
        let (can_retry, session) = (session.is_some(), session.map(|(_, session)| session));
        let transact = op::Transact { request: v1::TransactRequest { session, ..end }, ..Default::default() };
        let request = op::Request { op: Some(op::Op::Transact(transact)), ..Default::default() };
        let attempts = self.send(&request, can_retry, gateway, deadline).await;
        match attempts.reply {
            Ok(Answer::Transact(reply)) if reply.applied => Run::Done(found),
            Ok(Answer::Transact(_)) => Run::Changed,
            reply => {
                let error = reply.err().unwrap_or_else(wrong_reply);
                if matches!(
                    error.kind(),
                    ErrorKind::SessionExpired | ErrorKind::SessionAhead | ErrorKind::SequenceReused
                ) {
                    self.write_session = None;
                }
                let maybe_applied = attempts.maybe_applied || error.outcome != Some(Outcome::NotApplied);
                Run::Failed { error, maybe_applied: maybe_applied && !transaction.append.is_empty() }
            }
        }
    }

    /// Reads lists, one after the other or all at once.
    async fn read_lists(
        &mut self,
        transaction: &Transaction,
        level: ReadMode,
        via: Via,
    ) -> Result<(Found, Reads), Error> {
        // It releases nothing, and keeps no order. Others have to bear such a client.
        let owner = if self.rng.random_bool(RESERVING_SHARE) { self.rng.random_range(1..u64::MAX) } else { 0 };
        let keys = &transaction.read;
        let overlaps = transaction.append.is_empty() && self.rng.random_bool(OVERLAPPING_SHARE);
        let at_once = if overlaps { keys.len() } else { 1 };
        let draw = |at| {
            let delay = overlaps.then(|| self.rng.random_range(Duration::ZERO..OVERLAP));
            (at, self.rng.random_bool(RANGE_SHARE), Via { delay, ..via })
        };
        let drawn: Vec<_> = (0..keys.len()).map(draw).collect();
        let reads = &Mutex::new(Reads::default());
        let client = &*self;
        let read = |(at, as_range, via): (usize, bool, Via)| async move {
            match as_range {
                true => client.read_as_range(&keys[at], level, reads, via).await,
                false => client.read_by_key(&keys[at], (level, owner), reads, via).await,
            }
        };
        let mut answers = stream::iter(drawn).map(read).buffered(at_once);
        let mut found = Found::default();
        for key in keys {
            let (row, replicas) = answers.next().await.expect("one answer for each key")?;
            found.served.extend(replicas.iter().map(|read| served(read, None)));
            let list = row.map(|row| text(&row.value)).unwrap_or_default();
            found.lists.insert(key.clone(), list.split_whitespace().map(str::to_owned).collect());
        }
        Ok((found, std::mem::take(&mut *reads.lock())))
    }

    /// Reads a list with a get. An `owner` other than 0 reserves it.
    async fn read_by_key(
        &self,
        key: &str,
        (level, owner): (ReadMode, u64),
        reads: &Mutex<Reads>,
        via: Via,
    ) -> ReadList {
        let (keyspace, key) = (self.settings.keyspace.clone(), Bytes::from(key.to_owned()));
        let options = Some(v1::ReadOptions { reserve_for: owner, ..read_options(level, self.token()) });
        let get = v1::GetRequest { keyspace, key: key.clone(), options };
        let sent = reads.lock().view();
        let Answer::Get(reply) = self.ask(op::Op::Get(get), via).await? else { return Err(wrong_reply()) };
        reads.lock().add_row(sent, &self.settings.keyspace, &key, &reply)?;
        Ok((reply.row, Vec::from_iter(reply.read)))
    }

    /// Reads a list with a scan of the range that has only its key.
    async fn read_as_range(&self, key: &str, level: ReadMode, reads: &Mutex<Reads>, via: Via) -> ReadList {
        let key = Bytes::from(key.to_owned());
        let scan = v1::ScanRequest {
            keyspace: self.settings.keyspace.clone(),
            range: Some(query::range_of_span(&Span::new(key.clone(), Some(successor(&key))))),
            options: Some(read_options(level, self.token())),
            page_rows: 2,
            with_checks: true,
            ..Default::default()
        };
        let sent = reads.lock().view();
        let Answer::Scan(mut page) = self.ask(op::Op::Scan(scan), via).await? else { return Err(wrong_reply()) };
        assert!(page.next_page_token.is_empty(), "one row does not fill a page of two");
        reads.lock().add_page(sent, page.checks, &page.reads)?;
        Ok((page.rows.pop(), page.reads))
    }

    async fn ask(&self, op: op::Op, Via { gateway, deadline, delay }: Via) -> Result<Answer, Error> {
        if let Some(delay) = delay {
            sleep_until(deadline.min(Instant::now() + delay)).await;
        }
        let answer = self.gateways[gateway].execute(op::Request { op: Some(op), ..Default::default() }, deadline).await;
        if let Some(delay) = delay {
            sleep_until(deadline.min(Instant::now() + 2 * (OVERLAP - delay))).await;
        }
        answer
    }

    /// The write that appends an element to a list.
    fn append(&self, key: &str, element: &str, lists: &Lists) -> v1::KeyedItem {
        let before = lists.get(key).map(Vec::as_slice).unwrap_or_default();
        let value = [before, &[element.to_owned()]].concat().join(" ");
        let put = v1::PutRequest { key: Bytes::from(key.to_owned()), value: value.into(), ..Default::default() };
        let item = Some(v1::BatchItem { op: Some(batch_item::Op::Put(put)) });
        v1::KeyedItem { keyspace: self.settings.keyspace.clone(), item, delete_range: None }
    }
}

/// Turns a check into one that a program without the client library could send. Lists only grow, so it means the same.
fn check_by_value(check: &mut v1::RowCheck, lists: &Lists) {
    check.read_at = 0;
    if let Some(v1::Condition { must: must @ Some(Must::Version(_)) }) = &mut check.condition {
        *must = Some(Must::Value(lists[&text(&check.key)].join(" ").into()));
    }
}
