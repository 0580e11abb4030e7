//! Runs the clients and measures them. Each client sends its next request when the last one is answered.
//!
//! Measurements cover a *window* that begins after a warm-up. Only operations that end within it count, and CPU times
//! are those of the same window.

use crate::{
    process::{Servers, own_cpu_us, stolen_us},
    shared::{Level, NUMBERED_PAGE_ROWS, key_of},
    system::{Caller, Cluster, Connector},
    workload::{Mix, Operation},
};
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use meridian::cli::commands::bench::zipf::Zipf;
use meridian::env;
use parking_lot::Mutex;
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep_until, timeout},
};

/// Time under load before the window begins.
const WARM_UP: Duration = Duration::from_millis(500);
/// Longer latencies count as this, a minute.
const LATENCY_US_MAX: u64 = 60_000_000;
/// How long to wait for clients after the window has ended.
const END_PATIENCE: Duration = Duration::from_secs(30);
/// Number of clients that fill a system, and of rows in each of their requests.
const FILLERS: u64 = 4;
const FILL_ROWS: u64 = 500;
/// Values are slices of this many random bytes. Random, so that no system gains by compression. Few enough to stay in
/// the caches of a core, like the data that a real application has just produced.
const POOL_BYTES: usize = 64 << 10;

/// The rows of one system.
pub(crate) struct Data {
    /// Number of rows at the beginning.
    pub(crate) rows: u64,
    inserted: AtomicU64,
    value_bytes: usize,
    pool: Bytes,
    zipf: Zipf,
}

impl Data {
    pub(crate) fn new(rows: u64, value_bytes: usize) -> Arc<Self> {
        let mut pool = vec![0; POOL_BYTES + value_bytes];
        StdRng::seed_from_u64(0).fill_bytes(&mut pool);
        Arc::new(Self { rows, inserted: AtomicU64::new(0), value_bytes, pool: pool.into(), zipf: Zipf::new(rows) })
    }

    fn value(&self, rng: &mut StdRng) -> Bytes {
        let from = rng.random_range(0..POOL_BYTES);
        self.pool.slice(from..from + self.value_bytes)
    }

    /// Performs an operation. Returns how many rows it read or wrote. The futures of rare operations are boxed, because
    /// their size would add to the cost of every call.
    async fn perform(&self, operation: Operation, caller: &mut Caller, rng: &mut StdRng) -> anyhow::Result<u64> {
        match operation {
            Operation::Put(number) => caller.put(key_of(number), self.value(rng)).await.map(|()| 1),
            Operation::Get(number, level) => {
                ensure!(caller.get(key_of(number), level).await?, "row {number} is missing");
                Ok(1)
            }
            Operation::GetLatest(number) => caller.get(key_of(number), Level::Linearizable).await.map(|_there| 1),
            Operation::Scan(form, (first, end), rows) => {
                Box::pin(caller.scan(form, (key_of(first), key_of(end)), rows)).await
            }
            Operation::LongScan(first, end) => {
                let seen = AtomicU64::new(0);
                Box::pin(caller.scan_long(first..end, &seen)).await?;
                Ok(seen.into_inner())
            }
            Operation::Rank(number) => {
                let rank = Box::pin(caller.rank(key_of(number))).await?;
                ensure!(rank == number, "row {number} has rank {rank}");
                Ok(1)
            }
            Operation::Page(offset) => {
                let keys = Box::pin(caller.page(offset)).await?;
                let is_right = keys.len() as u64 == NUMBERED_PAGE_ROWS && keys[0].starts_with(&key_of(offset));
                ensure!(is_right, "the page at {offset} has {} rows from {:?}", keys.len(), keys.first());
                Ok(NUMBERED_PAGE_ROWS)
            }
            Operation::ReadModifyWrite(number) => {
                ensure!(caller.get(key_of(number), Level::Linearizable).await?, "row {number} is missing");
                caller.put(key_of(number), self.value(rng)).await.map(|()| 1)
            }
            Operation::Transact(numbers) => caller.transact(numbers.map(key_of), self.value(rng)).await.map(|()| 1),
            Operation::Update(number) => {
                Box::pin(caller.update(key_of(number), self.value(rng))).await?;
                Ok(1)
            }
            Operation::Transfer(numbers) => {
                Box::pin(caller.transfer(numbers.map(key_of), self.value(rng))).await.map(|()| 1)
            }
            Operation::Insert => {
                let number = self.rows + self.inserted.fetch_add(1, Ordering::Relaxed);
                caller.put(key_of(number), self.value(rng)).await.map(|()| 1)
            }
        }
    }
}

/// Writes all rows to a system.
pub(crate) async fn fill(cluster: &Cluster, data: &Arc<Data>) -> anyhow::Result<()> {
    let connector = Connector::open(cluster.system.filler(), cluster).await?;
    let next = Arc::new(AtomicU64::new(0));
    let mut fillers: Vec<JoinHandle<anyhow::Result<()>>> = Vec::new();
    for client in 0..FILLERS {
        let (mut caller, data, next) = (connector.caller(client as usize), Arc::clone(data), Arc::clone(&next));
        fillers.push(env::spawn(async move {
            let mut rng = StdRng::seed_from_u64(client);
            loop {
                let first = next.fetch_add(FILL_ROWS, Ordering::Relaxed);
                if first >= data.rows {
                    return Ok(());
                }
                let numbers = first..(first + FILL_ROWS).min(data.rows);
                let rows = numbers.map(|number| (key_of(number), data.value(&mut rng))).collect();
                caller.put_many(rows).await?;
            }
        }));
    }
    for filler in fillers {
        filler.await.context("filling")??;
    }
    Ok(())
}

/// What all clients have measured in the window.
pub(crate) struct Tally {
    pub(crate) latency_us: Histogram<u64>,
    pub(crate) units: u64,
    pub(crate) errors: u64,
    pub(crate) first_error: Option<String>,
}

impl Tally {
    /// Latencies are exact to one percent. All clients share one histogram, which stays in the caches of a core. With
    /// one for each client, recording a latency would take longer than many of the operations.
    fn new() -> Self {
        let latency_us = Histogram::new_with_bounds(1, LATENCY_US_MAX, 2).expect("the bounds are in order");
        Self { latency_us, units: 0, errors: 0, first_error: None }
    }
}

/// The load of one round.
#[derive(Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) mix: Mix,
    pub(crate) clients: usize,
    pub(crate) length: Duration,
    /// Operations per second of all clients together. `None`: as many as possible.
    pub(crate) rate: Option<u32>,
    /// Seed of the random operations.
    pub(crate) seed: u64,
}

/// One client: its caller, and its share of the plan.
struct Client {
    caller: Caller,
    data: Arc<Data>,
    plan: Plan,
    number: usize,
    from: Instant,
    until: Instant,
    tally: Arc<Mutex<Tally>>,
}

impl Client {
    async fn run(mut self) -> Caller {
        let mut rng = StdRng::seed_from_u64(self.plan.seed * 1_000_000 + self.number as u64);
        let step =
            self.plan.rate.map(|rate| Duration::from_secs(1).mul_f64(self.plan.clients as f64 / f64::from(rate)));
        let mut turn = Instant::now() + step.unwrap_or_default().mul_f64(rng.random());
        loop {
            let mut began = Instant::now();
            if let Some(step) = step {
                if turn > began {
                    sleep_until(turn).await;
                    began = Instant::now();
                } else {
                    began = turn; // The last request took longer than the interval. The latency includes the delay.
                }
                turn += step;
            }
            let rows = self.data.rows;
            let operation = self.plan.mix.next(&mut rng, &self.data.zipf, rows + self.inserted());
            let done = self.data.perform(operation, &mut self.caller, &mut rng).await;
            let ended = Instant::now();
            if ended > self.until {
                return self.caller;
            }
            if ended < self.from {
                continue;
            }
            let mut tally = self.tally.lock();
            match done {
                Ok(rows) => {
                    tally.latency_us.saturating_record((ended - began).as_micros() as u64);
                    tally.units += if self.plan.mix.counts_rows() { rows } else { 1 };
                }
                Err(error) => {
                    tally.errors += 1;
                    tally.first_error.get_or_insert_with(|| format!("{error:#}"));
                }
            }
        }
    }

    /// Rows that were inserted, for the only workload that reads them.
    fn inserted(&self) -> u64 {
        if self.plan.mix == Mix::Latest { self.data.inserted.load(Ordering::Relaxed) } else { 0 }
    }
}

/// The results of one window.
pub(crate) struct Window {
    pub(crate) tally: Tally,
    pub(crate) length: Duration,
    pub(crate) servers_cpu_us: u64,
    pub(crate) client_cpu_us: u64,
    /// See [`crate::process::stolen_us`].
    pub(crate) stolen_us: u64,
}

/// Runs a plan. The callers can be used again afterwards.
pub(crate) async fn run(
    plan: Plan,
    callers: &mut Vec<Caller>,
    data: &Arc<Data>,
    servers: &Servers,
) -> anyhow::Result<Window> {
    let from = Instant::now() + WARM_UP;
    let until = from + plan.length;
    let tally = Arc::new(Mutex::new(Tally::new()));
    let client = |(number, caller)| {
        let (data, tally) = (Arc::clone(data), Arc::clone(&tally));
        env::spawn(Client { caller, data, plan, number, from, until, tally }.run())
    };
    let clients: Vec<_> = callers.drain(..).enumerate().map(client).collect();
    sleep_until(from).await;
    let (began, servers_before, own_before, stolen_before) =
        (Instant::now(), servers.cpu_us(), own_cpu_us(), stolen_us());
    sleep_until(until).await;
    let servers_cpu_us = servers.cpu_us() - servers_before;
    let client_cpu_us = own_cpu_us() - own_before;
    let stolen_us = stolen_us() - stolen_before;
    let length = began.elapsed();
    for client in clients {
        let ended = timeout(END_PATIENCE, client).await.context("a client still waits for its answer")?;
        callers.push(ended.context("a client failed")?);
    }
    let tally = std::mem::replace(&mut *tally.lock(), Tally::new());
    Ok(Window { tally, length, servers_cpu_us, client_cpu_us, stolen_us })
}
