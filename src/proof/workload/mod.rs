//! The workloads. Each is a set of clients whose operations show a particular kind of error to the checkers.
//!
//! Each workload needs a keyspace of its own with keys of bytes. It must be ordered if the workload
//! [needs one partition](Workload::needs_one_partition).
//! [`split_keys`] returns the keys at which to split it. A run calls these functions in this order:
//!
//! 1. [`load`], while the cluster is healthy
//! 2. [`start`], then faults come and go, then [`Running::stop`]
//! 3. [`final_reads`], after the cluster has recovered
//!
//! Values are `<process>:<n>`, and so unique. The values of counters and accounts are numbers.
//!
//! Invariant: the operations of a run depend only on [`Settings::seed`] and on the replies. All random choices come
//! from the seed, and all time from Tokio's clock, which tests can control.

mod bank;
mod client;
mod leases;
mod moments;
mod past;
mod registers;
mod rows;
mod summary;
#[cfg(test)]
mod tests;
mod transactions;
mod watch;

pub use summary::Summary;

use super::{
    gateway::Gateway,
    history::{Kind, Mode, Phase, Process, ReadMode},
    operation::{Op, Scan},
    recorder::Recorder,
};
use bank::Bank;
use bytes::Bytes;
use client::Client;
use leases::Leases;
use meridian_base::error::{Error, ErrorKind};
use meridian_env as env;
use registers::Registers;
use rows::Rows;
use std::{
    collections::BTreeSet,
    fmt,
    ops::RangeInclusive,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinHandle, time::Instant};
use transactions::Lists;
use watch::Watched;

/// The number of the client that writes initial values, and of the first client that reads at the end. Other clients
/// count from 0.
const LOADER: u64 = 1 << 32;
const FIRST_READER: u64 = 1 << 33;
/// Number of clients that read at the end.
const READERS: usize = 8;
/// Rows per page of a scan at the end.
const FINAL_PAGE_ROWS: u32 = 500;
/// Number of scans that together read the whole range at the end. A line of a history cannot hold the result of a
/// single one.
const FINAL_SCANS: u32 = 16;

/// A kind of workload.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Workload {
    /// Reads, writes, conditional writes and deletes of single rows. Reads are linearizable or use the lease.
    Register,
    /// The same, with reads at all consistency levels.
    Levels,
    /// Increments. Many replies are dropped, so that increments are repeated.
    Counter,
    /// Inserts and deletes of rows in a whole range of keys, scans with small pages, counts, offsets and groups.
    Rows,
    /// Atomic transfers between accounts in one partition, and counts of the rows that they move.
    Bank,
    /// The same between accounts in many partitions. Clients add up the balances in snapshots, scans and reads of many keys.
    Transfers,
    /// Transactions that read lists in many partitions at all levels, by key or as ranges, and append to them.
    Transactions,
    /// Rows that are tied to leases. Some leases are renewed, and others given up.
    Leases,
    /// Writes of single rows, while some clients watch all rows.
    Watch,
    /// Writes and deletions beside snapshots and backups.
    History,
}

impl Workload {
    /// Every workload.
    pub const ALL: [Self; 10] = [
        Self::Register,
        Self::Levels,
        Self::Counter,
        Self::Rows,
        Self::Bank,
        Self::Transfers,
        Self::Transactions,
        Self::Leases,
        Self::Watch,
        Self::History,
    ];

    /// Whether all keys have to stay in one partition, which must not be split.
    #[must_use]
    pub const fn needs_one_partition(self) -> bool {
        matches!(self, Self::Bank)
    }

    /// The name on the command line and in histories. The checkers are chosen by it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Levels => "levels",
            Self::Counter => "counter",
            Self::Rows => "rows",
            Self::Bank => "bank",
            Self::Transfers => "transfers",
            Self::Transactions => "transactions",
            Self::Leases => "leases",
            Self::Watch => "watch",
            Self::History => "history",
        }
    }

    /// The default for [`Settings::levels`].
    #[must_use]
    pub fn levels(self) -> Vec<ReadMode> {
        let of = |mode| ReadMode { mode, bound_ms: None };
        let bounded = |ms| ReadMode { mode: Mode::Bounded, bound_ms: Some(ms) };
        match self {
            Self::Register => vec![of(Mode::Linearizable), of(Mode::Linearizable), of(Mode::Lease)],
            Self::Levels => vec![
                of(Mode::Linearizable),
                of(Mode::Lease),
                bounded(20),
                bounded(200),
                bounded(2_000),
                of(Mode::Session),
                of(Mode::Session),
                of(Mode::Eventual),
            ],
            Self::Counter => vec![of(Mode::Linearizable)],
            Self::Rows => {
                let strong = of(Mode::Linearizable);
                let eventual = of(Mode::Eventual);
                vec![strong, strong, bounded(500), of(Mode::Session), eventual, eventual]
            }
            Self::Transactions => {
                let strong = of(Mode::Linearizable);
                vec![strong, strong, of(Mode::Lease), bounded(200), of(Mode::Session), of(Mode::Eventual)]
            }
            Self::Bank | Self::Transfers | Self::Leases | Self::Watch | Self::History => vec![of(Mode::Linearizable)],
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Workload {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::ALL.into_iter().find(|workload| workload.name() == text).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            Error::field("workload", format!("there is no workload \"{text}\"; choose one of {names}"))
        })
    }
}

/// Settings of a workload.
#[derive(Clone, PartialEq, Debug)]
pub struct Settings {
    /// The kind of workload.
    pub workload: Workload,
    /// The keyspace that it uses.
    pub keyspace: String,
    /// Number of clients.
    pub clients: u32,
    /// Number of registers, counters, rows or accounts in use at a time.
    pub keys: u32,
    /// After this number of operations, a register or counter is replaced by a new one. The time to check a key grows
    /// fast with the number of its operations.
    pub ops_per_key_max: u32,
    /// Pause of a client after each operation.
    pub pause: RangeInclusive<Duration>,
    /// Time limit of an operation, including retries.
    pub deadline: Duration,
    /// Levels of reads and scans. Each read picks one at random, so a level that occurs twice is picked twice as often.
    /// Must not be empty.
    pub levels: Vec<ReadMode>,
    /// Rows per page of a scan.
    pub page_rows: RangeInclusive<u32>,
    /// The probability that a client ignores the reply to a write and repeats the write. The cluster must then
    /// recognize it.
    pub drop_replies: f64,
    /// The probability that a write of one row is sent as a part of an atomic batch over several partitions.
    pub across: f64,
    /// The probability that such a batch is not atomic.
    pub separate: f64,
    /// Whether scans may have an offset or a delimiter.
    pub positions: bool,
    /// Whether nodes of release 0.8 answer, too. Their reads of several partitions need not be one moment.
    pub has_old_nodes: bool,
    /// The seed of all random choices.
    pub seed: u64,
    /// The folder for the backups of the workload `history`. `None`: they stay in memory.
    pub backups: Option<String>,
}

impl Settings {
    /// The default settings of a workload.
    #[must_use]
    pub fn new(workload: Workload, keyspace: impl Into<String>, seed: u64) -> Self {
        Self {
            workload,
            keyspace: keyspace.into(),
            clients: 6,
            keys: match workload {
                Workload::Register | Workload::Levels => 12,
                Workload::Counter => 4,
                Workload::Rows => 400,
                Workload::Bank | Workload::Transfers | Workload::Transactions | Workload::Watch => 6,
                Workload::Leases => 20,
                Workload::History => 48,
            },
            ops_per_key_max: 500,
            pause: Duration::from_millis(2)..=Duration::from_millis(40),
            deadline: Duration::from_secs(3),
            levels: workload.levels(),
            page_rows: 1..=50,
            drop_replies: if workload == Workload::Counter { 0.2 } else { 0.02 },
            across: 0.0,
            separate: 0.0,
            positions: false,
            has_old_nodes: false,
            seed,
            backups: None,
        }
    }
}

/// Returns the keys at which to split a keyspace into this number of partitions. Every workload then uses several
/// partitions, except those that [need one partition](Workload::needs_one_partition).
#[must_use]
pub fn split_keys(partitions: u32) -> Vec<Bytes> {
    (1..partitions).map(|n| format!("{:02x}", n * 256 / partitions).into()).collect()
}

/// State that the clients of a workload share.
enum Shared {
    Registers(Registers),
    Rows(Rows),
    Bank(Bank),
    Transactions(Lists),
    Leases(Leases),
    Watched(Watched),
    Past(past::Past),
}

impl Shared {
    fn new(settings: &Settings) -> Self {
        match settings.workload {
            Workload::Register | Workload::Levels | Workload::Counter => Self::Registers(Registers::new(settings)),
            Workload::Rows => Self::Rows(Rows::default()),
            Workload::Bank => Self::Bank(Bank::new(settings.keys)),
            Workload::Transfers => Self::Bank(Bank::spread(settings.keys)),
            Workload::Transactions => Self::Transactions(Lists::new(settings.keys)),
            Workload::Leases => Self::Leases(Leases::default()),
            Workload::Watch => Self::Watched(Watched::new(settings)),
            Workload::History => Self::Past(past::Past::new(settings)),
        }
    }

    /// Lets a client invoke one random operation.
    async fn step(&self, client: &mut Client) {
        match self {
            Self::Registers(registers) => registers.step(client).await,
            Self::Rows(rows) => rows.step(client).await,
            Self::Bank(bank) => bank.step(client).await,
            Self::Transactions(lists) => lists.step(client).await,
            Self::Leases(leases) => leases.step(client).await,
            Self::Watched(watched) => watched.step(client).await,
            Self::Past(past) => past.step(client).await,
        }
    }
}

/// A running workload. When it is dropped, its clients stop after their current operation.
#[derive(Debug)]
#[must_use = "dropping it stops its clients"]
pub struct Running {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
    recorder: Arc<Recorder>,
}

/// Writes the initial values of a workload, in [`Phase::Load`]. Only the banks have some: their accounts and an index.
///
/// # Errors
/// When a write did not succeed before `until`.
pub async fn load(
    settings: &Settings,
    gateways: &[Arc<dyn Gateway>],
    recorder: &Arc<Recorder>,
    until: Instant,
) -> Result<(), Error> {
    let Shared::Bank(bank) = Shared::new(settings) else { return Ok(()) };
    recorder.set_phase(Phase::Load);
    let mut client = Client::new(Arc::new(settings.clone()), gateways.into(), Arc::clone(recorder), LOADER);
    for write in bank.initial_writes() {
        retry_until_ok(&mut client, &write, None, until).await?;
    }
    recorder.set_phase(Phase::Main);
    Ok(())
}

/// Starts the clients. Each picks a random gateway for each operation. They stop when the history is full.
pub fn start(settings: Settings, gateways: Vec<Arc<dyn Gateway>>, recorder: Arc<Recorder>) -> Running {
    let stop = Arc::new(AtomicBool::new(false));
    let (settings, gateways) = (Arc::new(settings), Arc::from(gateways));
    let shared = Arc::new(Shared::new(&settings));
    let clients = (0..u64::from(settings.clients)).map(|number| {
        let mut client = Client::new(Arc::clone(&settings), Arc::clone(&gateways), Arc::clone(&recorder), number);
        let (stop, shared, recorder) = (Arc::clone(&stop), Arc::clone(&shared), Arc::clone(&recorder));
        env::spawn(async move {
            client.pause().await;
            while !stop.load(Ordering::Relaxed) && !recorder.is_full() {
                Box::pin(shared.step(&mut client)).await;
                client.pause().await;
            }
        })
    });
    Running { clients: clients.collect(), stop, recorder }
}

impl Running {
    /// Waits until every client has finished its operation. Returns a summary of the history so far.
    pub async fn stop(mut self) -> Summary {
        self.stop.store(true, Ordering::Relaxed);
        for client in std::mem::take(&mut self.clients) {
            if let Err(error) = client.await
                && error.is_panic()
            {
                std::panic::resume_unwind(error.into_panic());
            }
        }
        self.recorder.with_events(Summary::of)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Reads every key of the history in [`Phase::Final`], with linearizable reads through every gateway. In
/// [`Workload::Rows`] and [`Workload::Leases`], which have many keys, each key is read through one gateway. Workloads with scans also scan the
/// whole range through every gateway.
///
/// # Errors
/// When a read did not succeed before `until`. The history then contains the other reads.
pub async fn final_reads(
    settings: Settings,
    gateways: Vec<Arc<dyn Gateway>>,
    recorder: Arc<Recorder>,
    until: Instant,
) -> Result<(), Error> {
    recorder.set_phase(Phase::Final);
    let (settings, gateways): (_, Arc<[Arc<dyn Gateway>]>) = (Arc::new(settings), gateways.into());
    if settings.workload == Workload::Watch {
        Box::pin(watch::finish(&settings, &gateways, &recorder, until)).await?;
    }
    let reads = plan_final_reads(&settings, gateways.len(), &recorder);
    let readers: Vec<_> = (0..READERS)
        .map(|reader| {
            let reads: Vec<_> = reads.iter().skip(reader).step_by(READERS).cloned().collect();
            let number = FIRST_READER + reader as u64;
            let mut client = Client::new(Arc::clone(&settings), Arc::clone(&gateways), Arc::clone(&recorder), number);
            env::spawn(async move {
                let mut result = Ok(());
                for (gateway, op) in reads {
                    let read = Box::pin(retry_until_ok(&mut client, &op, Some(gateway), until)).await;
                    result = result.and(read);
                }
                result
            })
        })
        .collect();
    let mut result = Ok(());
    for reader in readers {
        match reader.await {
            Ok(read) => result = result.and(read),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return Err(Error::new(ErrorKind::Stopping, "the final reads were ended")),
        }
    }
    result
}

/// Returns the reads and scans of the final phase, each with the index of its gateway.
fn plan_final_reads(settings: &Settings, gateways: usize, recorder: &Recorder) -> Vec<(usize, Op)> {
    let mode = ReadMode::default();
    let keys: BTreeSet<String> = recorder.with_events(|events| {
        let clients = events.iter().filter(|event| event.process != Process::Nemesis);
        clients.flat_map(|event| event.key.clone().into_iter().chain(transactions::keys_of(event))).collect()
    });
    let mut plan = Vec::new();
    for (n, key) in keys.into_iter().enumerate() {
        let read = Op::Read { key, mode };
        match settings.workload {
            Workload::Rows | Workload::Leases | Workload::History => plan.push((n % gateways, read)),
            _ => plan.extend((0..gateways).map(|gateway| (gateway, read.clone()))),
        }
    }
    let ranges = match settings.workload {
        Workload::Rows => rows::split_range(FINAL_SCANS),
        Workload::Bank => vec![bank::range()],
        Workload::Register | Workload::Levels | Workload::Counter | Workload::History => Vec::new(),
        Workload::Transfers | Workload::Transactions | Workload::Leases | Workload::Watch => Vec::new(),
    };
    for (from, to) in ranges {
        let page_rows = FINAL_PAGE_ROWS;
        let scan = Scan { from, to, limit: None, page_rows, reverse: false, mode };
        plan.extend((0..gateways).map(|gateway| (gateway, Op::Scan(scan.clone()))));
    }
    plan
}

/// Invokes an operation until it succeeds. Each attempt is an operation of its own in the history.
async fn retry_until_ok(client: &mut Client, op: &Op, gateway: Option<usize>, until: Instant) -> Result<(), Error> {
    loop {
        let event = match gateway {
            Some(gateway) => client.invoke_at(op, gateway).await,
            None => client.invoke(op).await,
        };
        if event.kind == Kind::Ok {
            return Ok(());
        }
        if Instant::now() >= until {
            let what = event.key.unwrap_or_else(|| event.value.to_string());
            let via = event.node.map_or_else(String::new, |node| format!(" through {node}"));
            let why = event.error.map_or_else(String::new, |error| format!(": {}: {}", error.code, error.msg));
            let message = format!("{} of {what}{via} did not succeed in time{why}", event.f);
            return Err(Error::new(ErrorKind::DeadlineExceeded, message));
        }
        client.pause().await;
    }
}
