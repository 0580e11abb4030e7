//! `meridian bench`: measures how fast the cluster answers this machine.
//!
//! There are two ways to send requests:
//! * closed loop: each of `--clients` sends its next request when the last one is answered. A slower cluster gets fewer
//!   requests, and a latency is the time from sending to the answer;
//! * open loop (`--rate`): requests are sent at fixed times, even if earlier ones are not answered yet. A latency
//!   counts from the time at which the request was due. With `--rate 1000`, for example, one request is due every
//!   millisecond, and a cluster that stands still for a second adds up to a second to the latencies of a thousand
//!   requests. Requests that this machine could not send in time are counted as `NOT_SENT`.
//!
//! Percentiles are those of answered requests. Errors are counted by reason. With `--unary` the clients are spread over
//! the endpoints, and each makes plain gRPC calls to its node. Unless a keyspace is named, the command works in one of
//! its own, and drops it at the end.

pub(crate) mod client;
pub(crate) mod keyspace;
pub mod zipf;

use super::kv::load::CONCURRENCY_DEFAULT;
use crate::{
    amounts,
    failure::Failure,
    files::{
        cluster_clock::ClusterClock,
        loader::{Input, LoadOptions, Loader, StopReason},
        records::{Batch, Row},
    },
    options::{Format, Options},
    output::{Output, print_message},
    remote::Remote,
    text::KeyText,
};
use anyhow::Context as _;
use bytes::Bytes;
use clap::{Args, Subcommand};
use client::BenchClient;
use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{self, FuturesUnordered},
};
use hdrhistogram::Histogram;
use indicatif::ProgressBar;
use meridian_base::words::counted;
use meridian_base::{
    error::Error,
    key::{KeyKind, integer_key},
};
use meridian_env as env;
use meridian_proto::v1;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, interval},
};
use zipf::Zipf;

/// Longest latency that is recorded exactly: a minute. Longer ones count as a minute.
const LATENCY_US_MAX: u64 = 60_000_000;
/// How long to try while the cluster accepts none of the rows that are written before the measurement.
const WRITE_KEYS_PATIENCE: Duration = Duration::from_secs(60);

/// Time between two looks at which requests of an open loop are due.
const SEND_EVERY: Duration = Duration::from_millis(1);
/// Most requests of an open loop in flight.
const OPEN_IN_FLIGHT_MAX: usize = 20_000;
/// A request of an open loop that is late by more than this is not sent.
const OVERDUE_MAX: Duration = Duration::from_millis(100);

/// What to measure.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Measure writes of single rows
    Put(Load),
    /// Measure reads of single rows
    Get(Load),
    /// Measure reads of ranges
    Scan(ScanLoad),
    /// Measure a mixture of reads and writes
    Mixed(MixedLoad),
}

impl Command {
    /// Whether the command makes a keyspace for itself.
    pub(crate) fn has_own_keyspace(&self, options: &Options) -> bool {
        let (Command::Put(load)
        | Command::Get(load)
        | Command::Scan(ScanLoad { load, .. })
        | Command::Mixed(MixedLoad { load, .. })) = self;
        !load.prepared && !keyspace::is_named(options)
    }
}

/// The requests to send, and for how long.
#[derive(Args, Debug, Clone)]
pub struct Load {
    /// Number of clients; each sends its next request when the last one is answered
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Send this many requests per second, without waiting for answers; --clients has no effect then
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rate: Option<u32>,
    /// Length of the measurement
    #[arg(long, default_value_t = 10, value_parser = amounts::run_seconds::<u32>)]
    seconds: u32,
    /// Time before the measurement in which requests are sent but not counted
    #[arg(long, default_value_t = 1, value_name = "SECONDS", value_parser = amounts::seconds)]
    warmup: u32,
    /// Number of different keys
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// How the key of the next request is chosen
    #[arg(long, value_enum, default_value_t = Choice::Uniform)]
    choose: Choice,
    /// Length of the values
    #[arg(long, default_value_t = 128, value_parser = amounts::value_bytes)]
    value_bytes: u32,
    /// Use plain gRPC calls, as clients in other languages do, instead of the client library
    #[arg(long)]
    unary: bool,
    /// Do not write the keys before the measurement, because an earlier run with --keyspace has written them
    #[arg(long)]
    prepared: bool,
}

/// How the next key is chosen.
#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
enum Choice {
    /// Any key, with the same probability
    Uniform,
    /// The first keys most often, with the distribution of YCSB; popular keys are neighbours
    Zipf,
    /// One key after the other
    Sequential,
}

/// The same as [`Load`], for ranges.
#[derive(Args, Debug, Clone)]
pub struct ScanLoad {
    #[command(flatten)]
    load: Load,
    /// Rows in each range
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rows: u32,
}

/// The same as [`Load`], for reads and writes.
#[derive(Args, Debug, Clone)]
pub struct MixedLoad {
    #[command(flatten)]
    load: Load,
    /// Percentage of reads; the rest are writes
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u64).range(0..=100))]
    read_percent: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Kind {
    Get,
    Put,
    Scan,
}

impl Kind {
    const fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Scan => "scan",
        }
    }
}

/// The requests that all clients send.
struct Workload {
    name: &'static str,
    load: Load,
    read_percent: u64,
    rows: u32,
    keyspace: String,
    options: v1::ReadOptions,
    integers: bool,
    value: Bytes,
    zipf: Option<Zipf>,
    /// Number of the next key with `--choose sequential`.
    next: AtomicU64,
}

/// The results of all clients. They share one histogram for each kind of request, because it stays in the caches of a
/// core. Hundreds of histograms would not, and each answer would wait for the memory.
#[derive(Default)]
struct Measured {
    latency_us: BTreeMap<Kind, Histogram<u64>>,
    errors: BTreeMap<&'static str, u64>,
    rows: u64,
}

impl Measured {
    fn record(&mut self, kind: Kind, took: Duration, result: Result<u64, Error>) {
        match result {
            Ok(rows) => {
                let us = (took.as_micros() as u64).clamp(1, LATENCY_US_MAX);
                self.latency_us.entry(kind).or_insert_with(histogram).saturating_record(us);
                self.rows += rows;
            }
            Err(error) => *self.errors.entry(error.kind().as_str()).or_insert(0) += 1,
        }
    }

    fn operations(&self) -> u64 {
        self.latency_us.values().map(Histogram::len).sum()
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are in order")
}

impl Workload {
    fn new(command: Command, keys: KeyText, options: &Options) -> Result<Self, Failure> {
        let (name, load, read_percent, rows) = match command {
            Command::Put(load) => ("put", load, 0, 0),
            Command::Get(load) => ("get", load, 100, 0),
            Command::Scan(scan) => ("scan", scan.load, 100, scan.rows),
            Command::Mixed(mixed) => ("mixed", mixed.load, mixed.read_percent, 0),
        };
        if let KeyKind::Integer { max } = keys.kind
            && load.keys > max
        {
            return Err(Failure::Usage(format!(
                "error: --keys {}: the keyspace has only {}",
                load.keys,
                counted(max, "key")
            )));
        }
        let value = Bytes::from(vec![b'v'; load.value_bytes as usize]);
        let zipf = (load.choose == Choice::Zipf).then(|| Zipf::new(load.keys));
        Ok(Self {
            name,
            load,
            read_percent,
            rows,
            keyspace: options.keyspace.clone(),
            options: options.consistency.read_options(),
            integers: matches!(keys.kind, KeyKind::Integer { .. }),
            value,
            zipf,
            next: AtomicU64::new(0),
        })
    }

    fn key(&self, n: u64) -> Bytes {
        if self.integers { integer_key(n) } else { format!("bench/{n:010}").into() }
    }

    fn next_key(&self) -> Bytes {
        let n = match (&self.zipf, self.load.choose) {
            // A float has 53 bits for its fraction.
            (Some(zipf), _) => zipf.rank((env::fast_random_u64() >> 11) as f64 / (1_u64 << 53) as f64),
            (None, Choice::Sequential) => self.next.fetch_add(1, Ordering::Relaxed) % self.load.keys,
            (None, _) => env::fast_random_u64() % self.load.keys,
        };
        self.key(n)
    }

    fn next_kind(&self) -> Kind {
        match self.name {
            "scan" => Kind::Scan,
            _ if env::fast_random_u64() % 100 < self.read_percent => Kind::Get,
            _ => Kind::Put,
        }
    }

    /// Sends one request. Returns the number of rows read or written.
    async fn send(&self, kind: Kind, client: &BenchClient) -> Result<u64, Error> {
        let key = self.next_key();
        let keyspace = self.keyspace.clone();
        match kind {
            Kind::Get => {
                let request = v1::GetRequest { keyspace, key, options: Some(self.options.clone()) };
                client.get(request).await.map(|reply| u64::from(reply.found))
            }
            Kind::Put => {
                let request = v1::PutRequest { keyspace, key, value: self.value.clone(), ..Default::default() };
                client.put(request).await.map(|_| 1)
            }
            Kind::Scan => {
                let lower = Some(v1::Bound { key, inclusive: true });
                let request = v1::ScanRequest {
                    keyspace,
                    range: Some(v1::KeyRange { lower, upper: None }),
                    limit: Some(self.rows.into()),
                    page_rows: self.rows,
                    options: Some(self.options.clone()),
                    ..Default::default()
                };
                client.scan(request).await.map(|page| page.rows.len() as u64)
            }
        }
    }

    /// Writes every key once. Like `kv load`, it slows down and tries again while the cluster is busy.
    async fn write_keys(&self, remote: &Remote, options: &Options) -> Result<(), Failure> {
        let (to, mut rows) = mpsc::channel(1);
        let load_options = LoadOptions {
            clock: ClusterClock::default(),
            keyspace: self.keyspace.clone(),
            concurrency: CONCURRENCY_DEFAULT,
            patience: options.retry_for(WRITE_KEYS_PATIENCE),
            from_line: 1,
        };
        let mut loader = Loader::new(remote.clone(), load_options, ProgressBar::hidden());
        // Drops `rows` at its end, so that `send_keys` ends as well.
        let load = async move { loader.run(&mut rows, &mut stream::pending()).await };
        let ((), result) = tokio::join!(self.send_keys(to), load);
        result.map_err(|(reason, _)| match reason {
            StopReason::Refused(error, _) => Failure::Api(*error),
            other => Failure::Other(anyhow::anyhow!("cannot write the keys: {other:?}")),
        })
    }

    /// Sends a row for every key to the loader.
    async fn send_keys(&self, to: mpsc::Sender<Input>) {
        let mut batch = Batch::default();
        for line in 1..=self.load.keys {
            let row = Row { key: self.key(line - 1), value: self.value.clone(), line, ..Row::default() };
            if batch.is_full_for(row.key.len() + row.value.len()) {
                let full = std::mem::take(&mut batch).into_rows();
                if to.send(Input::Rows(full, line)).await.is_err() {
                    return; // the loader has ended with an error
                }
            }
            batch.push(row);
        }
        for input in [Input::Rows(batch.into_rows(), self.load.keys + 1), Input::End] {
            let _ = to.send(input).await;
        }
    }

    /// Sends one request after the other until `until`, and records those that begin after `from`.
    async fn run_client(
        self: Arc<Self>,
        client: BenchClient,
        from: Instant,
        until: Instant,
        measured: Arc<Mutex<Measured>>,
    ) {
        loop {
            let began = Instant::now();
            if began >= until {
                return;
            }
            let kind = self.next_kind();
            let result = self.send(kind, &client).await;
            let took = began.elapsed();
            if began >= from {
                measured.lock().record(kind, took, result);
            }
        }
    }
}

/// Runs all clients, and measures their requests from `from` to `until`.
async fn closed_loop(
    workload: &Arc<Workload>,
    clients: &[BenchClient],
    from: Instant,
    until: Instant,
) -> Result<Measured, Failure> {
    let measured = Arc::new(Mutex::new(Measured::default()));
    let start = |client: &BenchClient| {
        env::spawn(Arc::clone(workload).run_client(client.clone(), from, until, Arc::clone(&measured)))
    };
    let count = workload.load.clients as usize;
    for running in clients.iter().cycle().take(count).map(start).collect::<Vec<_>>() {
        running.await.context("a client of the benchmark failed")?;
    }
    Ok(std::mem::take(&mut *measured.lock()))
}

/// Sends requests at a fixed rate, and measures those that are due from `from` to `until`.
async fn open_loop(
    workload: &Arc<Workload>,
    clients: &[BenchClient],
    rate: u32,
    from: Instant,
    until: Instant,
) -> Measured {
    let (began, mut sent, mut ticks) = (Instant::now(), 0_u64, interval(SEND_EVERY));
    let (mut measured, mut in_flight) = (Measured::default(), FuturesUnordered::new());
    let mut record = |answered: Result<(Instant, Kind, Duration, Result<u64, Error>), _>| {
        let (due, kind, took, result) = answered.expect("a request of the benchmark does not panic");
        if due >= from {
            measured.record(kind, took, result);
        }
    };
    let mut unsent = 0;
    while Instant::now() < until {
        ticks.tick().await;
        let due_by_now = due_after(began.elapsed(), rate);
        for n in sent..due_by_now {
            let due = began + Duration::from_secs_f64(n as f64 / f64::from(rate));
            if in_flight.len() >= OPEN_IN_FLIGHT_MAX || due.elapsed() > OVERDUE_MAX {
                unsent += u64::from(due >= from);
                continue;
            }
            let client = clients[n as usize % clients.len()].clone();
            let (workload, kind) = (Arc::clone(workload), workload.next_kind());
            in_flight.push(env::spawn(async move {
                let result = workload.send(kind, &client).await;
                (due, kind, due.elapsed(), result)
            }));
        }
        sent = sent.max(due_by_now);
        while let Some(Some(answered)) = in_flight.next().now_or_never() {
            record(answered);
        }
    }
    while let Some(answered) = in_flight.next().await {
        record(answered);
    }
    if unsent > 0 {
        measured.errors.insert("NOT_SENT", unsent);
    }
    measured
}

/// How many requests are due after this time, at a number of them per second. The first is due at once.
fn due_after(elapsed: Duration, rate: u32) -> u64 {
    (elapsed.as_secs_f64() * f64::from(rate)) as u64 + 1
}

/// Runs one measurement and prints it.
///
/// # Errors
/// When the keys cannot be written before the measurement, or no request was answered.
pub async fn run(command: Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    if !command.has_own_keyspace(options) {
        return measure(command, options, output).await;
    }
    Box::pin(keyspace::in_own(options, async |options| measure(command, options, output).await)).await
}

async fn measure(command: Command, options: &Options, output: &mut Output) -> Result<(), Failure> {
    if let Some(warning) = crate::profile::warning() {
        print_message(&format!("warning: {warning}"));
    }
    let remote = Remote::connect(options).await?;
    let keys = remote.key_text(options).await?;
    let workload = Arc::new(Workload::new(command, keys, options)?);
    let load = &workload.load;
    if workload.name != "put" && !load.prepared {
        print_message(&format!("writing {}", counted(load.keys, "key")));
        workload.write_keys(&remote, options).await?;
    }
    let clients =
        if load.unary { BenchClient::unary(options, &remote).await? } else { vec![BenchClient::Library(remote)] };
    let from = Instant::now() + Duration::from_secs(load.warmup.into());
    let until = from + Duration::from_secs(load.seconds.into());
    let measured = if let Some(rate) = load.rate {
        print_message(&format!("{} at {rate} per second for {} s", workload.name, load.seconds));
        open_loop(&workload, &clients, rate, from, until).await
    } else {
        print_message(&format!("{} with {} for {} s", workload.name, counted(load.clients, "client"), load.seconds));
        closed_loop(&workload, &clients, from, until).await?
    };
    report(&workload, &measured, options, output)?;
    if measured.operations() == 0 {
        return Err(Failure::Other(anyhow::anyhow!("no request was answered")));
    }
    Ok(())
}

fn report(workload: &Workload, measured: &Measured, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let load = &workload.load;
    let seconds = f64::from(load.seconds);
    let rate = measured.operations() as f64 / seconds;
    let errors: u64 = measured.errors.values().sum();
    if output.format == Format::Json {
        let latency: BTreeMap<_, _> =
            measured.latency_us.iter().map(|(kind, histogram)| (kind.name(), latency_json(histogram))).collect();
        return output.json(&json!({
            "workload": workload.name,
            "clients": load.clients,
            "rate": load.rate,
            "unary": load.unary,
            "seconds": load.seconds,
            "keyspace": workload.keyspace,
            "consistency": options.consistency.to_string(),
            "keys": load.keys,
            "choose": format!("{:?}", load.choose).to_lowercase(),
            "value_bytes": load.value_bytes,
            "operations": measured.operations(),
            "ops_per_second": rate.round(),
            "rows_per_second": (measured.rows as f64 / seconds).round(),
            "errors": errors,
            "errors_by_reason": measured.errors,
            "latency_us": latency,
            "machine": machine(),
            "version": meridian_base::version::of_build(),
        }));
    }
    let rows = measured
        .latency_us
        .iter()
        .map(|(kind, histogram)| {
            let mut row = vec![kind.name().to_owned(), format!("{:.0}", histogram.len() as f64 / seconds)];
            row.extend(PERCENTILES.iter().map(|(_, p)| ms(histogram.value_at_percentile(*p))));
            row.push(ms(histogram.max()));
            row
        })
        .collect();
    output.table(&["", "OPS/S", "P50 MS", "P90 MS", "P99 MS", "P99.9 MS", "MAX MS"], rows)?;
    let reasons: Vec<String> = measured.errors.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    let reasons = if reasons.is_empty() { String::new() } else { format!(" ({})", reasons.join(", ")) };
    output.sentence(&format!("errors: {errors}{reasons}"))
}

const PERCENTILES: [(&str, f64); 4] = [("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99.9", 99.9)];

fn ms(us: u64) -> String {
    format!("{:.2}", us as f64 / 1_000.0)
}

fn latency_json(histogram: &Histogram<u64>) -> Value {
    let mut object = json!({ "count": histogram.len(), "mean": histogram.mean().round(), "max": histogram.max() });
    for (name, percentile) in PERCENTILES {
        object[name] = histogram.value_at_percentile(percentile).into();
    }
    object
}

/// The machine that runs the benchmark. Results say little without it.
fn machine() -> Value {
    json!({
        "cpus": std::thread::available_parallelism().map_or(0, usize::from),
        "cpu": meridian_env::os::processor_model(),
        "os": std::env::consts::OS,
        "arch": std::env::consts::ARCH,
        "debug_build": crate::profile::warning().is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::error::ErrorKind;

    #[test]
    fn a_request_is_due_at_the_beginning_of_its_interval() {
        let due = [0, 199, 200, 999, 1_000].map(|ms| due_after(Duration::from_millis(ms), 5));
        assert_eq!(due, [1, 1, 2, 5, 6]);
    }

    #[test]
    fn answers_count_by_kind_and_errors_by_reason() {
        let mut all = Measured::default();
        (1..=100).for_each(|ms| all.record(Kind::Get, Duration::from_millis(ms), Ok(1)));
        all.record(Kind::Put, Duration::from_secs(600), Ok(1));
        all.record(Kind::Put, Duration::ZERO, Err(Error::new(ErrorKind::NoQuorum, "")));
        assert_eq!((all.operations(), all.rows), (101, 101));
        assert_eq!(all.errors, BTreeMap::from([("NO_QUORUM", 1)]));
        let get = latency_json(&all.latency_us[&Kind::Get]);
        let p50 = get["p50"].as_u64().unwrap();
        assert!((49_900..=50_100).contains(&p50), "{p50}");
        assert!(get["p99.9"].as_u64().unwrap() >= 99_900);
        assert!(all.latency_us[&Kind::Put].max() >= LATENCY_US_MAX, "it counts as the longest latency");
    }

    #[tokio::test]
    async fn every_key_is_written_once_before_a_measurement() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            load: Load,
            #[command(flatten)]
            options: Options,
        }
        let line: Line = clap::Parser::parse_from(["bench", "--keys", "1201"]);
        let workload = Workload::new(Command::Get(line.load), KeyText::new(KeyKind::Bytes), &line.options).unwrap();
        let (to, mut inputs) = mpsc::channel(10);
        workload.send_keys(to).await;
        let mut lines = Vec::new();
        while let Some(Input::Rows(rows, next_line)) = inputs.recv().await {
            lines.extend(rows.iter().map(|row| row.line));
            assert_eq!(lines.last(), Some(&(next_line - 1)));
        }
        assert_eq!(lines, (1..=1_201).collect::<Vec<u64>>());
    }
}
