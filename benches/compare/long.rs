//! Measurements that take long: the memory of a million rows, puts during a scan of all rows, and watches.
//!
//! Each system is started again for these, alone, so that it has the whole machine and its memory.

use crate::{
    figures::{Figure, Table, thousands},
    instructions, load,
    load::{Data, Plan},
    options::Options,
    process::Memory,
    shared::REPLICAS,
    system::{Caller, Cluster, Connector, System, Way},
    watches,
    workload::Mix,
};
use anyhow::Context as _;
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
    time::{Instant, sleep, timeout},
};

/// The names of the measurements. They can be chosen like workloads.
pub(crate) const ALL: &[&str] = &[MEMORY, SCAN, WATCHES, INSTRUCTIONS];
/// Needs valgrind, so it runs only if it is named.
pub(crate) const INSTRUCTIONS: &str = "instructions";
const MEMORY: &str = "memory";
const SCAN: &str = "put-beside-scan";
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

/// The results of all systems.
pub(crate) struct Long {
    memory: Table,
    scan: Table,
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
        Self { memory, scan, instructions: instructions::table(), others: Vec::new(), wanted }
    }

    pub(crate) fn results(self) -> Vec<Table> {
        let tables = [self.memory, self.scan, self.instructions].into_iter().chain(self.others);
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
        if self.wanted.iter().all(|wanted| [WATCHES, INSTRUCTIONS].contains(wanted)) {
            return Ok(());
        }
        eprintln!("{}: starting, and writing {} rows", system.name(), options.long_rows);
        let shape = (options.partitions, options.long_rows);
        let mut cluster = system.start(&program, dir, shape).await?;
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
}

/// Scans all rows again and again until it is aborted.
fn scan_on(mut scanner: Caller, rows: u64, seen: Arc<AtomicU64>) -> JoinHandle<anyhow::Result<()>> {
    env::spawn(async move {
        loop {
            scanner.scan_long(0..rows, &seen).await?;
        }
    })
}
