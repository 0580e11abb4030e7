//! Measurements that take long: the memory of a million rows, puts during a scan of all rows, the time without answers
//! after the loss of a leader, rates by number of partitions, and watches.
//!
//! Each system is started again for these, alone, so that it has the whole machine and its memory.

use crate::{
    figures::{Figure, Table, thousands},
    instructions, load,
    load::{Data, Plan},
    options::Options,
    partitions,
    process::Memory,
    shared::{Elections, Level, REPLICAS, key_of, ready},
    system::{Caller, Cluster, Connector, System, Way},
    watches,
    workload::Mix,
};
use anyhow::Context as _;
use bytes::Bytes;
use meridian::env;
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

/// The names of the measurements. They can be chosen like workloads.
pub(crate) const ALL: &[&str] = &[MEMORY, SCAN, KILL, STOP, KILL_EQUAL, PARTITIONS, WATCHES, INSTRUCTIONS];
/// Needs valgrind, so it runs only if it is named.
pub(crate) const INSTRUCTIONS: &str = "instructions";
const MEMORY: &str = "memory";
const SCAN: &str = "put-beside-scan";
const KILL: &str = "leader-kill";
const STOP: &str = "leader-stop";
const KILL_EQUAL: &str = "leader-kill-equal";
const PARTITIONS: &str = "partitions";
const WATCHES: &str = "watches";

const VALUE_BYTES: usize = 100;
const KEY_BYTES: usize = 16;
/// Pause before memory is measured, and before puts are timed, so that the system can finish what it does after writes.
const REST: Duration = Duration::from_secs(20);
/// Memory is measured once it has changed by less than one percent in this time, or after [`SETTLE_LOOKS_MAX`] times
/// this time.
const SETTLE_LOOK: Duration = Duration::from_secs(2);
const SETTLE_LOOKS_MAX: u32 = 15;
/// How long the CPU time of an idle system is measured.
const WATCH: Duration = Duration::from_secs(10);
/// Length of a round of puts, first without and then during a scan.
const BESIDE: Duration = Duration::from_secs(5);
/// Time of puts before the first round.
const WARM_UP: Duration = Duration::from_secs(1);
/// Time between two measurements of memory while rows are written again.
const PEAK_LOOK: Duration = Duration::from_millis(50);
/// Rows of a system that only loses its leader.
const LOSS_ROWS: u64 = 10_000;
/// Time under load before the leader is lost.
const BEFORE_LOSS: Duration = Duration::from_secs(1);
/// Clients for each kind of request while the leader is lost.
const PROBERS: usize = 3;
/// A caller that must choose its node tries the next one after this time without an answer.
const PROBE_MAX: Duration = Duration::from_millis(200);
const PROBE_PAUSE: Duration = Duration::from_millis(5);

/// The results of all systems.
pub(crate) struct Long {
    memory: Table,
    scan: Table,
    loss: Table,
    instructions: Table,
    others: Vec<Table>,
    wanted: Vec<&'static str>,
}

impl Long {
    pub(crate) fn new(wanted: Vec<&'static str>, rows: u64) -> Self {
        let rows = thousands(rows as f64);
        let memory = Table::new(
            &format!("Memory of {rows} rows of {KEY_BYTES} + {VALUE_BYTES} bytes, per row and replica"),
            &[
                "System",
                "resident bytes",
                "not backed by a file",
                "of these over key and value",
                "at most until then",
                "idle CPU ms per s",
                "at most while all rows are written again, to that at rest",
            ],
        );
        let scan = Table::new(
            &format!("Puts at a fixed rate beside scans of all {rows} rows"),
            &[
                "Way",
                "p50 ms",
                "p99 ms",
                "p50 ms beside",
                "p99 ms beside",
                "p99 ratio",
                "rows per second scanned beside",
                "rows per second scanned alone",
            ],
        );
        let loss = Table::new(
            "Longest time without an answer when the leader is lost, ms: median (least to most)",
            &["Way", "Loss", "put", "get, linearizable", "lease", "a second old", "session", "eventual"],
        );
        Self { memory, scan, loss, instructions: instructions::table(), others: Vec::new(), wanted }
    }

    pub(crate) fn results(self) -> Vec<Table> {
        let tables = [self.memory, self.scan, self.loss, self.instructions].into_iter().chain(self.others);
        tables.filter(|table| !table.rows.is_empty()).collect()
    }

    /// Starts a system, measures it and ends it.
    pub(crate) async fn measure(
        &mut self,
        system: System,
        ways: &[Way],
        options: &Options,
        dir: &Path,
    ) -> anyhow::Result<()> {
        let program = system.program(&options.binary);
        if self.wanted.contains(&KILL_EQUAL) {
            let dir = dir.join("equal");
            std::fs::create_dir(&dir)?;
            let shape = (options.partitions, LOSS_ROWS);
            let mut cluster = system.start(&program, &dir, shape, Elections::Equal).await?;
            let data = Data::new(LOSS_ROWS, VALUE_BYTES);
            load::fill(&cluster, &data).await?;
            for way in ways.iter().copied().filter(|way| way.system() == system) {
                self.loss(way, &mut cluster, &data, KILL_EQUAL, options.rounds).await.context(KILL_EQUAL)?;
            }
        }
        if self.wanted.contains(&PARTITIONS) && system == System::Meridian {
            let table = partitions::measure(options, dir).await.context(PARTITIONS)?;
            self.others.push(table);
        }
        if self.wanted.contains(&WATCHES) && system == System::Meridian {
            let dir = dir.join("watches");
            std::fs::create_dir(&dir)?;
            let table = watches::measure(options, &dir).await.context(WATCHES)?;
            self.others.push(table);
        }
        if self.wanted.contains(&INSTRUCTIONS) && matches!(system, System::Meridian | System::MeridianEtcd) {
            let ways: Vec<Way> = ways.iter().copied().filter(|way| way.system() == system).collect();
            instructions::measure(&mut self.instructions, &ways, options, dir).await.context(INSTRUCTIONS)?;
        }
        if self.wanted.iter().all(|wanted| [KILL_EQUAL, PARTITIONS, WATCHES, INSTRUCTIONS].contains(wanted)) {
            return Ok(());
        }
        eprintln!("{}: starting, and writing {} rows", system.name(), options.long_rows);
        let shape = (options.partitions, options.long_rows);
        let mut cluster = system.start(&program, dir, shape, Elections::Default).await?;
        let empty = cluster.servers.memory();
        let data = Data::new(options.long_rows, VALUE_BYTES);
        load::fill(&cluster, &data).await?;
        if self.wanted.contains(&MEMORY) {
            self.memory(&cluster, empty, &data).await.context(MEMORY)?;
        }
        for way in ways.iter().copied().filter(|way| way.system() == system) {
            if self.wanted.contains(&SCAN) && way.can_scan() {
                self.scan(way, &cluster, &data, options).await.context(SCAN)?;
            }
            for loss in [KILL, STOP] {
                if self.wanted.contains(&loss) {
                    self.loss(way, &mut cluster, &data, loss, options.rounds).await.context(loss)?;
                }
            }
        }
        cluster.servers.check()
    }

    async fn memory(&mut self, cluster: &Cluster, empty: Memory, data: &Arc<Data>) -> anyhow::Result<()> {
        sleep(REST).await;
        let mut full = cluster.servers.memory();
        for _ in 0..SETTLE_LOOKS_MAX {
            sleep(SETTLE_LOOK).await;
            let now = cluster.servers.memory();
            let settled = now.resident.abs_diff(full.resident) * 100 < full.resident;
            full = now;
            if settled {
                break;
            }
        }
        let cpu_us = cluster.servers.cpu_us();
        sleep(WATCH).await;
        let idle = (cluster.servers.cpu_us() - cpu_us) as f64 / 1e3 / WATCH.as_secs_f64();
        let mut again = std::pin::pin!(load::fill(cluster, data));
        let mut most = full.resident;
        loop {
            match timeout(PEAK_LOOK, &mut again).await {
                Ok(written) => break written?,
                Err(_goes_on) => most = most.max(cluster.servers.memory().resident),
            }
        }
        let peak = most as f64 / full.resident as f64;
        let each = |full: u64, empty: u64| full.saturating_sub(empty) as f64 / (data.rows * REPLICAS as u64) as f64;
        let anonymous = each(full.anonymous, empty.anonymous);
        let overhead = anonymous - (KEY_BYTES + VALUE_BYTES) as f64;
        self.memory.push(vec![
            cluster.system.name().to_owned(),
            format!("{:.0}", each(full.resident, empty.resident)),
            format!("{anonymous:.0}"),
            format!("{overhead:.0}"),
            format!("{:.0}", each(full.peak, empty.resident)),
            format!("{idle:.1}"),
            format!("{peak:.2}"),
        ]);
        Ok(())
    }

    async fn scan(&mut self, way: Way, cluster: &Cluster, data: &Arc<Data>, options: &Options) -> anyhow::Result<()> {
        let connector = Connector::open(way, cluster).await?;
        let clients = options.clients as usize;
        let mut callers = connector.callers(clients);
        let (alone, began) = (AtomicU64::new(0), Instant::now());
        connector.caller(0).scan_long(0..options.long_rows, &alone).await?;
        let alone = alone.into_inner() as f64 / began.elapsed().as_secs_f64();
        let plan = Plan { mix: Mix::Put, clients, length: BESIDE, rate: Some(options.rate), seed: 0 };
        // The rows have just been written. Without the pause, the work that follows writes would count as latency of
        // the puts. Without the warm-up, so would the time in which sleeping partitions wake up.
        sleep(REST).await;
        load::run(Plan { length: WARM_UP, ..plan }, &mut callers, data, &cluster.servers).await?;
        let mut found: [Vec<f64>; 5] = Default::default();
        for seed in 0..options.rounds {
            let plan = Plan { seed, ..plan };
            let idle = load::run(plan, &mut callers, data, &cluster.servers).await?;
            let seen = Arc::new(AtomicU64::new(0));
            let scanning = scan_on(connector.caller(0), options.long_rows, Arc::clone(&seen));
            let began = Instant::now();
            let beside = load::run(plan, &mut callers, data, &cluster.servers).await?;
            let rate = seen.load(Ordering::Relaxed) as f64 / began.elapsed().as_secs_f64();
            if scanning.is_finished() {
                scanning.await.context("the scanner")??;
            } else {
                scanning.abort();
            }
            let ms = |window: &load::Window, percentile| {
                window.tally.latency_us.value_at_percentile(percentile) as f64 / 1e3
            };
            let round = [ms(&idle, 50.0), ms(&idle, 99.0), ms(&beside, 50.0), ms(&beside, 99.0), rate];
            eprintln!("{}: {round:.2?}", way.name());
            found.iter_mut().zip(round).for_each(|(all, figure)| all.push(figure));
        }
        let [p50, p99, p50_beside, p99_beside, rate] = found.map(|all| Figure::of(all).map_or(f64::NAN, |f| f.median));
        let mut row = vec![way.name().to_owned()];
        row.extend([p50, p99, p50_beside, p99_beside].map(|ms| format!("{ms:.2}")));
        row.extend([format!("{:.1}", p99_beside / p99), thousands(rate), thousands(alone)]);
        self.scan.push(row);
        Ok(())
    }

    async fn loss(
        &mut self,
        way: Way,
        cluster: &mut Cluster,
        data: &Arc<Data>,
        loss: &str,
        rounds: u64,
    ) -> anyhow::Result<()> {
        let mut gaps: Vec<Vec<f64>> = vec![Vec::new(); Probe::ALL.len()];
        for _ in 0..rounds {
            for (all, gap) in gaps.iter_mut().zip(lose_once(way, cluster, data, loss).await?) {
                all.extend(gap.map(|gap| gap.as_secs_f64() * 1e3));
            }
        }
        let what = match loss {
            KILL => "kill -9",
            KILL_EQUAL => "kill -9, election timeouts of a second",
            _ => "SIGSTOP",
        };
        let mut row = vec![way.name().to_owned(), what.to_owned()];
        row.extend(gaps.into_iter().map(|gaps| match Figure::of(gaps) {
            Some(f) => format!("{:.0} ({:.0} to {:.0})", f.median, f.least, f.most),
            None => "–".to_owned(),
        }));
        eprintln!("{}", row.join(", "));
        self.loss.push(row);
        Ok(())
    }
}

/// Scans all rows again and again until it is aborted.
fn scan_on(mut scanner: Caller, rows: u64, seen: Arc<AtomicU64>) -> JoinHandle<anyhow::Result<()>> {
    env::spawn(async move {
        loop {
            scanner.scan_long(0..rows, &seen).await?;
        }
    })
}

/// The kinds of requests that are sent while the leader is lost.
#[derive(Clone, Copy, PartialEq)]
enum Probe {
    Put,
    Get(Level),
}

impl Probe {
    const ALL: [Self; 6] = [
        Self::Put,
        Self::Get(Level::Linearizable),
        Self::Get(Level::Lease),
        Self::Get(Level::Bounded),
        Self::Get(Level::Session),
        Self::Get(Level::Eventual),
    ];

    fn is_for(self, way: Way) -> bool {
        match self {
            Self::Put => true,
            Self::Get(level) => way.can_read(level),
        }
    }
}

/// Stops or kills the leader under load, and brings it back. Returns for each probe the longest time in which a client
/// had no answer.
async fn lose_once(
    way: Way,
    cluster: &mut Cluster,
    data: &Arc<Data>,
    loss: &str,
) -> anyhow::Result<Vec<Option<Duration>>> {
    let mut connector = Connector::open(way, cluster).await?;
    let lost = Instant::now() + BEFORE_LOSS;
    let until = lost + cluster.system.loss_patience();
    let mut probers = Vec::new();
    for probe in Probe::ALL {
        let mut group = Vec::new();
        for client in 0..PROBERS * usize::from(probe.is_for(way)) {
            let caller = connector.caller(client);
            group.push(env::spawn(probe_until(probe, caller, Arc::clone(data), until)));
        }
        probers.push(group);
    }
    sleep_until(lost).await;
    let leader = cluster.leader().await?;
    if loss == STOP {
        cluster.servers.stop(leader)?
    } else {
        cluster.servers.kill(leader)?
    }
    sleep_until(until).await;
    if loss == STOP {
        cluster.servers.resume(leader)?
    } else {
        cluster.servers.start_again(leader)?
    }
    let mut gaps = Vec::new();
    for group in probers {
        let mut longest = None;
        for prober in group {
            longest = longest.max(Some(prober.await.context("a prober failed")?));
        }
        gaps.push(longest);
    }
    let addresses = cluster.addresses.clone();
    let system = cluster.system;
    ready(&mut cluster.servers, async || system.is_whole(&addresses).await).await?;
    connector.refresh_leaders().await?;
    Ok(gaps)
}

/// Sends requests until `until`. Returns the longest time between two answers, or between the last one and the end.
async fn probe_until(probe: Probe, mut caller: Caller, data: Arc<Data>, until: Instant) -> Duration {
    let mut number = 1;
    let (mut answered, mut longest) = (Instant::now(), Duration::ZERO);
    while Instant::now() < until {
        let (key, value) = (key_of(number), Bytes::from_static(&[b'v'; VALUE_BYTES]));
        debug_assert!(number < data.rows);
        // The library tries other nodes by itself.
        let patience = if caller.finds_nodes_itself() { until - Instant::now() } else { PROBE_MAX };
        let asked = async {
            match probe {
                Probe::Put => caller.put(key, value).await.is_ok(),
                Probe::Get(level) => caller.get(key, level).await.is_ok_and(|found| found),
            }
        };
        if timeout(patience, asked).await.unwrap_or(false) {
            longest = longest.max(answered.elapsed());
            answered = Instant::now();
            // Keeps asking for the same row until it is answered: another row may belong to a partition that has a
            // leader.
            number += 1;
        } else {
            caller.turn();
        }
        sleep(PROBE_PAUSE).await;
    }
    longest.max(answered.elapsed())
}
