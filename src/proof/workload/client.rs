//! A client of a workload. It invokes one operation at a time and records how it ended.
//!
//! Half of the clients keep a write session and retry failed writes themselves. The others send each write once, and
//! leave retries to the gateway.
//!
//! Invariants:
//! * an operation is one pair of events in the history, no matter how often it was sent;
//! * a write ends as `fail` only if no attempt can have been applied. If any attempt had an unknown outcome and the
//!   last one failed, the write ends as `info`;
//! * after an `info` the client continues under a new process number;
//! * a write is repeated only with the same session and sequence number, so that nodes can recognize the repetition.

use super::{Settings, Workload};
use crate::{
    gateway::Gateway,
    history::{Event, Failure, Kind, Mode, Process, ReadMode},
    operation::{Op, Scan, WriteResult, moment_of, served, served_all, states_of, watched},
    recorder::Recorder,
};
use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_client::token::SessionToken;
use meridian_proto::{
    op::{self, Answer},
    v1,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value as Json, json};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Attempts for one write, or for one page of a scan.
const ATTEMPTS_MAX: u32 = 16;
/// A retryable attempt may take one part in this many of the time left, so that there is time for others.
const ATTEMPT_SHARE: u32 = 3;
/// Replies to one write that the client ignores on purpose; see [`Settings::drop_replies`].
const DROPS_MAX: u32 = 3;
/// Pause between attempts, in milliseconds.
const RETRY_PAUSE_MS: std::ops::RangeInclusive<u64> = 5..=80;
/// Pages of one scan. After them it ends and reports that there is more.
const PAGES_MAX: usize = 200;
/// The probability that the next page of a scan is requested from a random gateway.
const SWITCH_GATEWAY_SHARE: f64 = 0.3;

/// One client.
pub(crate) struct Client {
    pub(crate) rng: StdRng,
    number: u64,
    settings: Arc<Settings>,
    gateways: Arc<[Arc<dyn Gateway>]>,
    recorder: Arc<Recorder>,
    process: Process,
    /// How many values this process has written.
    values: u64,
    /// Whether this client keeps a write session and retries writes itself.
    keeps_write_session: bool,
    write_session: Option<WriteSession>,
    read_session: Option<ReadSession>,
    short_sessions: short_sessions::ShortSessions,
}

/// Identifies the writes of a client, so that nodes apply a repeated write once.
struct WriteSession {
    name: String,
    opened: v1::OpenSessionReply,
    sequence: u64,
}

/// Collects what a client has seen, for reads at the level `session`.
struct ReadSession {
    name: String,
    token: SessionToken,
}

/// How the attempts for one write ended.
struct Attempts {
    reply: Result<Answer, Error>,
    /// Whether a failed attempt may have been applied, or may still be.
    maybe_applied: bool,
    count: u32,
    gateway: usize,
}

impl Client {
    /// Creates the client with this number. Each client of a run needs another number, because its choices follow from
    /// it.
    pub(crate) fn new(
        settings: Arc<Settings>,
        gateways: Arc<[Arc<dyn Gateway>]>,
        recorder: Arc<Recorder>,
        number: u64,
    ) -> Self {
        assert!(!gateways.is_empty(), "a workload needs a gateway");
        let has_session = settings.levels.iter().any(|level| level.mode == Mode::Session);
        let read_session =
            has_session.then(|| ReadSession { name: format!("s{number}"), token: SessionToken::default() });
        Self {
            rng: StdRng::seed_from_u64(settings.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(number)),
            number,
            process: recorder.new_process(),
            values: 0,
            keeps_write_session: number.is_multiple_of(2),
            write_session: None,
            read_session,
            short_sessions: short_sessions::ShortSessions::default(),
            settings,
            gateways,
            recorder,
        }
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The number that the client was created with.
    pub(crate) const fn number(&self) -> u64 {
        self.number
    }

    /// Returns a value that no client has written before.
    pub(crate) fn fresh_value(&mut self) -> String {
        let Process::Client(process) = self.process else { unreachable!("clients are not the nemesis") };
        self.values += 1;
        format!("{process}:{}", self.values)
    }

    /// Returns a random level out of those in the settings.
    pub(crate) fn draw_level(&mut self) -> ReadMode {
        let n = self.rng.random_range(0..self.settings.levels.len());
        self.settings.levels[n]
    }

    /// Waits for a random time within [`Settings::pause`].
    pub(crate) async fn pause(&mut self) {
        let (min, max) = (*self.settings.pause.start(), *self.settings.pause.end());
        let us = self.rng.random_range(min.as_micros() as u64..=max.as_micros() as u64);
        sleep(Duration::from_micros(us)).await;
    }

    /// Invokes an operation through a random gateway. Returns the event that ended it.
    pub(crate) async fn invoke(&mut self, op: &Op) -> Event {
        let gateway = self.draw_gateway();
        self.invoke_at(op, gateway).await
    }

    /// Invokes an operation through the gateway with this index. Retries go to random gateways. Returns the event that
    /// ended the operation.
    pub(crate) async fn invoke_at(&mut self, op: &Op, gateway: usize) -> Event {
        let write_session = match op.mode() {
            // Each run of a transaction has a number of its own.
            None if matches!(op, Op::Transaction(_)) => None,
            None if self.keeps_write_session => self.next_write(gateway).await,
            _ => None,
        };
        let mut event = op.event(self.process);
        event.node = self.gateways[gateway].node();
        event.req = write_session.as_ref().map(|(req, _)| req.clone());
        let read_session = self.read_session.as_ref().filter(|_| uses_session(op)).map(|session| session.name.clone());
        event.session = event.session.or(read_session);
        self.recorder.invoke(event.clone());
        let deadline = Instant::now() + self.settings.deadline;
        match op {
            Op::Read { .. } => self.read(op, gateway, deadline, &mut event).await,
            Op::Scan(scan) => self.scan(op, scan, gateway, deadline, &mut event).await,
            Op::Query(..) => self.query(op, gateway, deadline, &mut event).await,
            Op::Transaction(transaction) => self.transact(transaction, gateway, deadline, &mut event).await,
            Op::Watch { .. } => self.watch(op, gateway, deadline, &mut event).await,
            _ => self.write(op, write_session.map(|(_, session)| session), gateway, deadline, &mut event).await,
        }
        self.recorder.complete(event.clone());
        if event.kind == Kind::Info {
            self.process = self.recorder.new_process();
            self.values = 0;
        }
        event
    }

    /// Grants a lease for the row of a key, or renews it if it has an id. Returns the event that ended the operation.
    pub(crate) async fn lease(&mut self, key: &str, id: u64, ttl_ms: u64) -> Event {
        let mut event = Event::new(self.process, Kind::Invoke, "lease");
        (event.key, event.value) = (Some(key.to_owned()), json!({ "ttl_ms": ttl_ms }));
        self.recorder.invoke(event.clone());
        let deadline = Instant::now() + self.settings.deadline;
        let request = v1::LeaseRequest { id, ttl_ms: if id == 0 { ttl_ms } else { 0 }, revoke: false };
        let first = self.draw_gateway();
        let gateways = self.gateways.iter().cycle().skip(first).take(self.gateways.len());
        let (node, asked) = gateways
            .filter_map(|gateway| Some((gateway.node(), gateway.lease(request, deadline)?)))
            .next()
            .expect("this workload needs a gateway that grants leases");
        event.node = node;
        let answer = asked.await;
        match answer {
            Ok(lease) => {
                event.kind = Kind::Ok;
                event.value = json!({ "id": lease.id.to_string(), "ttl_ms": lease.ttl_ms });
            }
            Err(error) => {
                let definite = error.outcome == Some(Outcome::NotApplied);
                event.kind = if definite { Kind::Fail } else { Kind::Info };
                event.error = Some(failure(&error, definite));
            }
        }
        self.recorder.complete(event.clone());
        if event.kind == Kind::Info {
            self.process = self.recorder.new_process();
            self.values = 0;
        }
        event
    }

    /// Records an operation `f` that only reads, and whose result `read` returns.
    pub(crate) async fn observe(&mut self, f: &str, read: impl Future<Output = Result<Json, Error>>) {
        let mut event = Event::new(self.process, Kind::Invoke, f);
        self.recorder.invoke(event.clone());
        match read.await {
            Ok(value) => (event.kind, event.value) = (Kind::Ok, value),
            Err(error) => fail_read(&mut event, &error),
        }
        self.recorder.complete(event);
    }

    /// A random gateway.
    pub(crate) fn any_gateway(&mut self) -> Arc<dyn Gateway> {
        let index = self.draw_gateway();
        Arc::clone(&self.gateways[index])
    }

    fn draw_gateway(&mut self) -> usize {
        self.rng.random_range(0..self.gateways.len())
    }

    /// Returns the identity of the next write: as text for the history, and for the request. Opens a write session
    /// first if there is none. Returns none if that fails.
    async fn next_write(&mut self, gateway: usize) -> Option<(String, v1::WriteSession)> {
        if self.write_session.is_none() {
            let open = op::Op::OpenSession(v1::OpenSessionRequest {});
            let request = op::Request { op: Some(open), ..Default::default() };
            let deadline = Instant::now() + self.settings.deadline;
            if let Ok(Answer::OpenSession(opened)) = self.gateways[gateway].execute(request, deadline).await {
                let name = opened.client_id.iter().map(|byte| format!("{byte:02x}")).collect();
                self.write_session = Some(WriteSession { name, opened, sequence: 0 });
            }
        }
        let session = self.write_session.as_mut()?;
        session.sequence += 1;
        let next = v1::WriteSession {
            client_id: session.opened.client_id.clone(),
            opened: session.opened.opened,
            sequence: session.sequence,
            acknowledged_below: session.sequence,
        };
        Some((format!("{}/{}", session.name, session.sequence), next))
    }

    async fn read(&mut self, op: &Op, gateway: usize, deadline: Instant, event: &mut Event) {
        let request = op.request(&self.settings.keyspace, None, self.token(), Bytes::new());
        match self.gateways[gateway].execute(request, deadline).await {
            Ok(Answer::Get(get)) => {
                event.kind = Kind::Ok;
                event.value = get.row.as_ref().map_or(Json::Null, |row| self.value_of(&row.value));
                let version = get.row.as_ref().map(|row| row.version);
                event.srv = get.read.as_ref().map(|read| served(read, version));
                if event.session.is_some() {
                    self.add_token(get.read.map(|read| read.session_token).unwrap_or_default());
                }
            }
            Ok(_) => fail_read(event, &wrong_reply()),
            Err(error) => fail_read(event, &error),
        }
    }

    async fn watch(&mut self, op: &Op, gateway: usize, deadline: Instant, event: &mut Event) {
        let request = op.request(&self.settings.keyspace, None, Bytes::new(), Bytes::new());
        match self.gateways[gateway].execute(request, deadline).await {
            Ok(Answer::Scan(answer)) => {
                event.kind = Kind::Ok;
                event.value = watched(&answer);
            }
            Ok(_) => fail_read(event, &wrong_reply()),
            Err(error) => fail_read(event, &error),
        }
    }

    async fn write(
        &mut self,
        op: &Op,
        session: Option<v1::WriteSession>,
        gateway: usize,
        deadline: Instant,
        event: &mut Event,
    ) {
        let can_retry = session.is_some();
        let mut request = op.request(&self.settings.keyspace, session, Bytes::new(), Bytes::new());
        let is_across = self.settings.across > 0.0 && self.rng.random_bool(self.settings.across);
        let is_atomic = !(is_across && self.settings.separate > 0.0 && self.rng.random_bool(self.settings.separate));
        let place =
            request.op.as_mut().filter(|_| is_across).and_then(|op| across::widen(op, is_atomic, &mut self.rng));
        let mut attempts = self.send(&request, can_retry, gateway, deadline).await;
        attempts.reply = attempts.reply.and_then(|answer| across::narrow(answer, place));
        event.node = self.gateways[attempts.gateway].node();
        event.attempts = (attempts.count > 1).then_some(attempts.count);
        match attempts.reply.and_then(|reply| WriteResult::from_reply(reply).ok_or_else(wrong_reply)) {
            Ok(result) => {
                self.record_result(op, &result, event);
                event.srv = result.srv;
                if event.session.is_some() {
                    self.add_token(result.token);
                }
            }
            Err(error) => {
                // Partitions would refuse the next write of this session, too.
                if matches!(
                    error.kind(),
                    ErrorKind::SessionExpired | ErrorKind::SessionAhead | ErrorKind::SequenceReused
                ) {
                    self.write_session = None;
                }
                let definite = !attempts.maybe_applied && error.outcome == Some(Outcome::NotApplied);
                event.kind = if definite { Kind::Fail } else { Kind::Info };
                event.error = Some(failure(&error, definite));
            }
        }
    }

    /// Fills in the event that ends a write which got a reply: `ok`, or `fail` if its condition did not hold.
    fn record_result(&self, op: &Op, result: &WriteResult, event: &mut Event) {
        event.kind = if result.applied { Kind::Ok } else { Kind::Fail };
        if result.applied {
            if let Some(number) = result.number {
                event.value = json!(number);
            }
            return;
        }
        let msg = String::new();
        event.error = Some(Failure { code: "cas-mismatch".to_owned(), definite: true, msg });
        if matches!(op, Op::Cas { .. }) {
            event.observed = Some(result.previous.as_ref().map_or(Json::Null, |value| self.value_of(value)));
        }
    }

    /// Sends a write. If `can_retry`, repeats it through random gateways until there is a reply. The request must then
    /// have a sequence number.
    async fn send(
        &mut self,
        request: &op::Request,
        can_retry: bool,
        mut gateway: usize,
        deadline: Instant,
    ) -> Attempts {
        let (mut maybe_applied, mut count) = (false, 0);
        loop {
            count += 1;
            let now = Instant::now();
            let left = deadline.saturating_duration_since(now);
            let attempt_deadline = if can_retry { now + left / ATTEMPT_SHARE } else { deadline };
            let reply = self.gateways[gateway].execute(request.clone(), attempt_deadline).await;
            let drop_reply = can_retry && count <= DROPS_MAX && self.rng.random_bool(self.settings.drop_replies);
            let error = match reply {
                Ok(_) if drop_reply => {
                    Error::new(ErrorKind::Unreachable, "the reply was lost").outcome(Outcome::Unknown)
                }
                Ok(result) => return Attempts { reply: Ok(result), maybe_applied, count, gateway },
                Err(error) => error,
            };
            maybe_applied |= error.outcome != Some(Outcome::NotApplied);
            let pause = Duration::from_millis(self.rng.random_range(RETRY_PAUSE_MS));
            if !can_retry || !is_retryable(&error) || count == ATTEMPTS_MAX || Instant::now() + pause >= deadline {
                return Attempts { reply: Err(error), maybe_applied, count, gateway };
            }
            sleep(pause).await;
            gateway = self.draw_gateway();
        }
    }

    /// Reads a range page by page. A page that fails is requested again. If that is in vain, the scan ends with the
    /// pages it has, or as `fail` if it has none.
    async fn scan(&mut self, op: &Op, scan: &Scan, mut gateway: usize, deadline: Instant, event: &mut Event) {
        let (mut rows, mut pages, mut token) = (Vec::new(), Vec::new(), Bytes::new());
        let mut reads = Vec::new();
        let mut attempts = 0;
        let more = loop {
            let request = op.request(&self.settings.keyspace, None, self.token(), token.clone());
            let error = match self.gateways[gateway].execute(request, deadline).await {
                Ok(Answer::Scan(page)) => {
                    let srv = served_all(page.reads.iter().map(|read| served(read, None)));
                    event.srv = served_all(event.srv.take().into_iter().chain(srv.clone()));
                    pages.push(json!({"n": page.rows.len(), "srv": srv}));
                    rows.extend(page.rows);
                    reads.extend_from_slice(&page.reads);
                    if event.session.is_some() {
                        page.reads.into_iter().for_each(|read| self.add_token(read.session_token));
                    }
                    token = page.next_page_token;
                    if token.is_empty() || pages.len() == PAGES_MAX {
                        break !token.is_empty() || scan.limit == Some(rows.len() as u64);
                    }
                    attempts = 0;
                    if self.rng.random_bool(SWITCH_GATEWAY_SHARE) {
                        gateway = self.draw_gateway();
                    }
                    continue;
                }
                Ok(_) => wrong_reply(),
                Err(error) => error,
            };
            attempts += 1;
            let pause = Duration::from_millis(self.rng.random_range(RETRY_PAUSE_MS));
            if !is_retryable(&error) || attempts == ATTEMPTS_MAX || Instant::now() + pause >= deadline {
                if pages.is_empty() {
                    return fail_read(event, &error);
                }
                break true;
            }
            sleep(pause).await;
            gateway = self.draw_gateway();
        };
        let kvs = rows.iter().map(|row| json!([text(&row.key), self.value_of(&row.value)])).collect::<Json>();
        let moment = moment_of(&reads, pages.len(), self.settings.has_old_nodes);
        event.kind = Kind::Ok;
        event.value = json!({"kvs": kvs, "more": more, "pages": pages, "states": states_of(&reads), "moment": moment});
    }

    fn token(&self) -> Bytes {
        self.read_session.as_ref().map(|session| session.token.encode()).unwrap_or_default()
    }

    /// Adds the token of a reply to the client's session, so that later reads of the session see at least as much.
    fn add_token(&mut self, token: Bytes) {
        if let Some(session) = &mut self.read_session {
            session.token.join(&SessionToken::decode(token).expect("nodes hand out well-formed tokens"));
        }
    }

    fn value_of(&self, bytes: &[u8]) -> Json {
        let text = text(bytes);
        match self.settings.workload {
            Workload::Counter => text.parse::<i64>().map_or_else(|_| json!(text), |number| json!(number)),
            _ => json!(text),
        }
    }
}

/// Whether an operation is part of its client's session: it sees what the session has seen, and adds to it. Bounded and
/// eventual reads are not.
fn uses_session(op: &Op) -> bool {
    op.mode().is_none_or(|read| matches!(read.mode, Mode::Linearizable | Mode::Lease | Mode::Session))
}

fn is_retryable(error: &Error) -> bool {
    error.is_retryable() || matches!(error.kind(), ErrorKind::DeadlineExceeded | ErrorKind::TransactionConflict)
}

fn wrong_reply() -> Error {
    Error::new(ErrorKind::Internal, "the reply does not fit the request").outcome(Outcome::Unknown)
}

/// Fills in the event that ends a failed read. The failure is always definite, because a read changes nothing.
fn fail_read(event: &mut Event, error: &Error) {
    event.kind = Kind::Fail;
    event.error = Some(failure(error, true));
}

fn failure(error: &Error, definite: bool) -> Failure {
    Failure { code: error.kind().as_str().to_owned(), definite, msg: error.message.to_string() }
}

/// Keys and values of the workloads are text.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

mod across;
mod query;
mod short_sessions;
mod transaction;

#[cfg(test)]
mod tests;
