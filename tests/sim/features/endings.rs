//! Programs that take locks and write rows with the code of the client library, and whose calls end badly: they are cancelled,
//! their answers are lost, or their writes arrive seconds late. The leases of the programs outlive the run.
//!
//! What must hold:
//! * a lock that nobody holds becomes free;
//! * no clean-up deletes the row of a lock that is held;
//! * no write is sent after its call has ended, and a write that was not sent is not applied.

use super::context::{Context, key_of, pause};
use crate::{
    client::DEADLINE,
    gateways::{self, Links},
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::NodeId,
};
use meridian_client::{
    Caller, Question, Router, Routing, holder_of,
    lock_row::{Attempt, LeaseOfRows, LockRow, OwnRow, Taken},
    router::Outgoing,
};
use meridian_env::spawn;
use meridian_proto::{
    op::{self, Op},
    v1,
};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

pub(super) const KEYSPACE: &str = "endings";
/// Number of programs.
pub(super) const CLIENTS: u64 = 2;
/// Number of locks.
const LOCKS: u64 = 3;
/// The longest lease. It needs no renewal in a run.
const TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// A late write arrives after this time, when its call has ended.
const LATE_BY: Duration = Duration::from_millis(2_500);

/// What all programs have done.
#[derive(Default)]
pub(super) struct Seen {
    /// The keys of plain puts that were never sent, or were reported as not applied.
    unapplied: Mutex<BTreeSet<Bytes>>,
    /// The writes that arrive late.
    late: Mutex<Vec<JoinHandle<()>>>,
    /// For each program, the task that stands for the renewal of its lease. It also follows the map.
    renewing: Mutex<Vec<JoinHandle<()>>>,
}

/// What the link of a program does to its writes.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    /// They are refused before they are sent.
    Down,
    /// They arrive, and their answers are lost.
    Deaf,
    /// Puts arrive after [`LATE_BY`].
    Late,
}

/// The call of a program that is under way.
struct Call {
    /// The values of its puts begin with this.
    name: Bytes,
    was_sent: bool,
}

/// The links of one program. They judge what the library sends.
struct BadLinks {
    context: Arc<Context>,
    seen: Arc<Seen>,
    links: Arc<Links>,
    /// The current trouble, and its end.
    trouble: Mutex<Option<(Trouble, Instant)>>,
    call: Mutex<Option<Call>>,
}

impl BadLinks {
    fn note_put(&self, put: &v1::PutRequest, deadline: Instant) {
        match &mut *self.call.lock() {
            Some(call) if call.name == holder_of(&put.value) && Instant::now() <= deadline => call.was_sent = true,
            _ => self.context.fail("sent-after-the-end", format!("{put:?}")),
        }
    }

    fn send_late(&self, to: NodeId, request: Outgoing<'_>) {
        let links = Arc::clone(&self.links);
        let route = request.route;
        let op = request.op.clone();
        self.context.world.count("endings/late");
        self.seen.late.lock().push(spawn(async move {
            sleep(LATE_BY).await;
            let _nobody_waits = links.send(to, Outgoing { route, op: &op }, Instant::now() + DEADLINE).await;
        }));
    }
}

impl Caller for BadLinks {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        question.send_by(self, to, deadline).await
    }

    async fn send(&self, to: NodeId, request: Outgoing<'_>, deadline: Instant) -> Result<op::Reply, Error> {
        let is_write = matches!(request.op, Op::Put(_) | Op::Delete(_));
        let trouble = self.trouble.lock().filter(|(_, until)| is_write && Instant::now() < *until);
        let trouble = trouble.map(|(trouble, _)| trouble);
        if trouble == Some(Trouble::Down) {
            return Err(Error::new(ErrorKind::Unreachable, "the link is down").outcome(Outcome::NotApplied));
        }
        if let Op::Put(put) = request.op {
            self.note_put(put, deadline);
        }
        match (trouble, request.op) {
            (Some(Trouble::Late), Op::Put(_)) => self.send_late(to, request),
            (Some(Trouble::Deaf), _) => {
                let _lost = self.links.send(to, request, deadline).await;
                self.context.world.count("endings/answers-lost");
            }
            _ => return self.links.send(to, request, deadline).await,
        }
        sleep_until(deadline).await;
        Err(Error::new(ErrorKind::DeadlineExceeded, "no answer has come").outcome(Outcome::Unknown))
    }

    fn routing(&self) -> &Routing {
        self.links.routing()
    }

    async fn refresh(&self, than: u64) {
        self.links.refresh(than).await;
    }

    fn prefer(&self) -> Option<NodeId> {
        None
    }
}

struct Program {
    router: Router<BadLinks>,
    lease: Arc<LeaseOfRows>,
    rng: StdRng,
}

/// A program.
pub(super) async fn work(context: Arc<Context>, seen: Arc<Seen>, client: u64) {
    let mut rng = context.stream(&format!("endings {client}"));
    let Some(lease) = grant(&context, &mut rng).await else { return };
    let links = Arc::new(gateways::links(&context.world).await);
    let renewing = spawn(follow_map(Arc::clone(&links)));
    let lease = LeaseOfRows::new(lease, TTL, renewing.abort_handle());
    seen.renewing.lock().push(renewing);
    let links = BadLinks { context: Arc::clone(&context), seen, links, trouble: None.into(), call: None.into() };
    let mut program = Program { router: Router::new(links), lease, rng };
    for number in 0.. {
        if !context.goes_on() {
            return;
        }
        program.choose_trouble();
        let name = Bytes::from(format!("{client}/{number}"));
        if program.rng.random_bool(0.25) {
            program.put(name, key_of("row", number * CLIENTS + client)).await;
        } else if let Some(row) = program.try_lock(name).await {
            program.hold(row).await;
        }
        // A long pause leaves time for a late write. The next put of the program would make the partition refuse it.
        let longest_ms = if program.rng.random_bool(0.3) { 4_000 } else { 300 };
        pause(&mut program.rng, longest_ms / 2..longest_ms).await;
    }
}

/// Returns the id of a new lease, or `None` if the run ends first.
async fn grant(context: &Context, rng: &mut StdRng) -> Option<u64> {
    while context.goes_on() {
        pause(rng, 50..400).await;
        let Some(n) = context.any_node(rng) else { continue };
        let gateway = gateways::gateways(&context.world, &[n], 0).await.remove(0);
        let request = v1::LeaseRequest { ttl_ms: TTL.as_millis() as u64, ..Default::default() };
        if let Ok(granted) = gateway.lease(request, Instant::now() + DEADLINE)?.await {
            return Some(granted.id);
        }
    }
    None
}

async fn follow_map(links: Arc<Links>) {
    loop {
        sleep(Duration::from_secs(1)).await;
        links.learn().await;
    }
}

impl Program {
    fn context(&self) -> &Context {
        &self.router.caller().context
    }

    /// Sometimes begins a trouble. It can outlast the first deletion of a clean-up.
    fn choose_trouble(&mut self) {
        if self.rng.random_bool(0.3) {
            let trouble = *[Trouble::Down, Trouble::Deaf, Trouble::Late].choose(&mut self.rng).expect("not empty");
            let until = Instant::now() + Duration::from_millis(self.rng.random_range(100..4_000));
            *self.router.caller().trouble.lock() = Some((trouble, until));
        }
    }

    /// Half of the calls are cancelled after this time, which is about that of an answer. The others have their deadline.
    fn patience(&mut self) -> Duration {
        if self.rng.random_bool(0.5) { Duration::from_millis(self.rng.random_range(0..20)) } else { 2 * DEADLINE }
    }

    /// Makes a call. Returns its result unless it was cancelled, and whether a put was sent.
    async fn call<T>(&mut self, name: Bytes, call: impl Future<Output = T>) -> (Option<T>, bool) {
        *self.router.caller().call.lock() = Some(Call { name, was_sent: false });
        let result = timeout(self.patience(), call).await.ok();
        if result.is_none() {
            self.context().world.count("endings/cancelled");
        }
        (result, self.router.caller().call.lock().take().is_some_and(|call| call.was_sent))
    }

    async fn put(&mut self, name: Bytes, key: Bytes) {
        let router = self.router.clone();
        let put =
            v1::PutRequest { keyspace: KEYSPACE.into(), key: key.clone(), value: name.clone(), ..Default::default() };
        let (result, was_sent) = self.call(name, router.write_row(&mut Op::Put(put), Instant::now() + DEADLINE)).await;
        let outcome = result.and_then(Result::err).and_then(|error| error.outcome);
        if !was_sent && outcome == Some(Outcome::Unknown) {
            self.context().fail("unsent-write-unknown", format!("the put of {key:?} was never sent"));
        }
        if !was_sent || outcome == Some(Outcome::NotApplied) {
            self.router.caller().seen.unapplied.lock().insert(key);
        }
    }

    async fn try_lock(&mut self, name: Bytes) -> Option<OwnRow> {
        let row = LockRow {
            writer: Arc::new(self.router.clone()),
            keyspace: KEYSPACE.into(),
            key: key_of("lock", self.rng.random_range(0..LOCKS)),
            lease: Arc::clone(&self.lease),
        };
        let mut attempt = Attempt::new(row, name.clone());
        match self.call(name, attempt.write(Instant::now() + DEADLINE)).await {
            (Some(Ok(Taken::Ours(row))), _) => Some(row),
            _ => None,
        }
    }

    /// Holds a lock for a while, and releases it. The release may fail, or be cancelled.
    async fn hold(&mut self, row: OwnRow) {
        self.context().world.count("endings/taken");
        pause(&mut self.rng, 10..600).await;
        self.choose_trouble();
        let version = row.version();
        let released = timeout(self.patience(), row.delete(Instant::now() + DEADLINE)).await;
        // A wrong clock can end the lease.
        if released == Ok(Ok(false)) && self.context().has_right_clocks {
            self.context().fail("held-lock-deleted", format!("the row with version {version} was gone at its release"));
        }
    }
}

/// Checks the rows when the programs have stopped, while their leases live on.
pub(super) async fn judge(context: &Context, seen: &Seen) {
    let mut late = std::mem::take(&mut *seen.late.lock());
    super::join(&mut late).await;
    let is_free = || async {
        let rows = context.rows(KEYSPACE).await?;
        match rows.values().find(|row| row.lease != 0) {
            Some(row) => Err(format!("{row:?} stays")),
            None => Ok(rows),
        }
    };
    let rows = context.demand("a lock that nobody holds becomes free", is_free).await.unwrap_or_default();
    for key in seen.unapplied.lock().iter().filter(|key| rows.contains_key(*key)) {
        context.fail("unsent-write-applied", format!("{:?}", rows[key]));
    }
    seen.renewing.lock().drain(..).for_each(|task| task.abort());
}
