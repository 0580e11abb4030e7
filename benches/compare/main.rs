//! Compares Meridian with other systems: same machine, same disk, same rows, same clients.
//!
//! `cargo bench --bench compare` starts three replicas of each system that it finds, on loopback and with syncs on. It
//! fills them with the same rows. Then the same clients send the same requests to one system after the other, round
//! after round. It prints the medians with their spread and stores them in `--dir`, where `benches/run.py` reads them.
//! Clients and servers share the machine, so CPU time per operation says more than the rate does.
//!
//! A file imports only from those above it:
//!
//! | file | what it does |
//! |---|---|
//! | `process` | starts and watches the processes of the systems |
//! | `grpc`, `resp` | clients for gRPC, and for Valkey's protocol |
//! | `shared` | what the clients of all systems share |
//! | `meridian`, `etcd`, `valkey` | one system each |
//! | `system` | all systems behind one interface |
//! | `workload` | which operations clients send |
//! | `load` | runs the clients and measures them |
//! | `figures` | medians and tables of what was measured |
//! | `options` | the command line |
//! | `floor` | measures a bare gRPC stream |
//! | `instructions` | counts the instructions of the nodes |
//! | `watches` | measures watches and times to live |
//! | `long` | measures what takes long: memory, and puts during a long scan |
//! | `report` | writes the results as tables and JSON |
//!
//! Invariants:
//! * in every round all ways get operations from the same random seeds;
//! * a missing row or an error is counted and shown, and its time does not count;
//! * whether a round is repeated depends on what else the machine did, never on the result;
//! * however the comparison ends, no process and no file of a system is left.

mod etcd;
mod figures;
mod floor;
mod grpc;
mod instructions;
mod load;
mod long;
mod meridian;
mod options;
mod process;
mod report;
mod resp;
mod shared;
mod system;
mod valkey;
mod watches;
mod workload;

use anyhow::{Context as _, bail, ensure};
use clap::Parser as _;
use figures::{Row, Sample};
use load::{Data, Plan};
use long::Long;
use options::Options;
use report::{Facts, Report};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::ExitCode,
    sync::Arc,
    time::Duration,
};
use system::{Caller, Cluster, Connector, System, Way};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};
use workload::{Clients, Mix, Workload};

/// A round begins once all systems together have written less than this within one step. Otherwise a system could write
/// the logs or snapshots that it has postponed during the round of another one.
const SETTLED_BYTES: u64 = 64 << 10;
const SETTLE_STEP: Duration = Duration::from_millis(100);
/// Some systems never stop writing. Then a round begins after this time.
const SETTLE_MAX: Duration = Duration::from_secs(30);

/// A round is repeated if the host of this virtual machine gave more than this share of the CPU time to others. A few
/// percent are normal on a quiet host when all cores are busy.
const STOLEN_MAX: f64 = 0.05;
/// Most attempts of a round.
const TRIES_MAX: usize = 4;

/// The clients of hot rows are divided among this many instances of the library, which share nothing, like processes.
const HOT_PROGRAMS: usize = 4;

/// The same allocator as in `meridian`, since the cost of the clients is measured too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let mut options = Options::parse();
    if !options.bench {
        eprintln!("a comparison takes minutes: cargo bench --bench compare");
        return ExitCode::SUCCESS;
    }
    if options.quick {
        (options.rounds, options.seconds) = (1, 1);
    }
    if let Err(error) = run(&options) {
        eprintln!("error: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(options: &Options) -> anyhow::Result<()> {
    // Separate clients need more connections than a shell usually allows.
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files })?;
    // Leaves half of the cores to the servers. With more threads than cores, threads would have to wake each other for
    // every answer.
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = (cores / 2).max(1);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
    runtime.block_on(async {
        let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        // When the comparison is interrupted, its future is dropped here: first the processes, then their directory.
        tokio::select! {
            done = compare(options) => done,
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
        }
    })
}

async fn compare(options: &Options) -> anyhow::Result<()> {
    if let Some(address) = &options.serve_floor {
        return floor::serve(address).await;
    }
    if options.floor {
        return floor::measure(options).await;
    }
    let (workloads, long) = chosen(options)?;
    let (ways, facts) = installed(options)?;
    let systems: BTreeSet<System> = ways.iter().map(|way| way.system()).collect();
    if let Some(folder) = &options.tls {
        meridian::encrypt(folder)?;
    }
    std::fs::create_dir_all(&options.dir).with_context(|| format!("creating {}", options.dir.display()))?;
    let dir = || tempfile::Builder::new().prefix("run-").tempdir_in(&options.dir);
    let mut report = Report { facts, rows: Vec::new(), tables: Vec::new(), peaks: BTreeMap::new() };
    if !workloads.is_empty() {
        let dir = dir()?;
        let mut running = BTreeMap::new();
        for system in &systems {
            eprintln!("{}: starting, and writing {} rows", system.name(), options.rows);
            let started = Running::start(*system, options, dir.path()).await;
            running.insert(*system, started.with_context(|| system.name())?);
        }
        if let Some(valkey) = running.get(&System::Valkey)
            && workloads.iter().any(|workload| workload.mix.uses_sorted_sets())
        {
            valkey::fill_sorted_sets(&valkey.cluster.addresses, options.rows, options.value_bytes as usize).await?;
        }
        for workload in &workloads {
            report.rows.extend(measure(workload, &ways, &mut running, options).await?);
        }
        let peak = |running: &Running| running.cluster.servers.memory().peak;
        report.peaks = running.iter().map(|(system, running)| (*system, peak(running))).collect();
    }
    // If one system fails, the results of the others still count.
    let mut failed = Vec::new();
    if !long.is_empty() {
        let mut long = Long::new(long, options.long_rows);
        for system in systems {
            let dir = dir()?;
            if let Err(error) = long.measure(system, &ways, options, dir.path()).await {
                eprintln!("{}: {error:#}; going on without the rest of it", system.name());
                failed.push(format!("{}: {error:#}", system.name()));
            }
        }
        report.tables = long.results();
    }
    println!("\n{}", report.markdown());
    report.write(&options.dir)?;
    ensure!(failed.is_empty(), "not all was measured: {}", failed.join("; "));
    Ok(())
}

/// The workloads and the long measurements that the options ask for.
fn chosen(options: &Options) -> anyhow::Result<(Vec<Workload>, Vec<&'static str>)> {
    let mut names: Vec<&str> = workload::ALL.iter().map(|workload| workload.name).collect();
    names.extend(long::ALL);
    if let Some(unknown) = options.workloads.iter().find(|name| !names.contains(&name.as_str())) {
        bail!("there is no workload {unknown:?}; there are: {}", names.join(", "));
    }
    let wanted = |name: &str, by_default: bool| match options.workloads.as_slice() {
        [] => by_default,
        chosen => chosen.iter().any(|chosen| chosen == name),
    };
    let is_default = |name: &str| !options.quick || workload::QUICK.contains(&name);
    let workloads = workload::ALL.iter().filter(|workload| wanted(workload.name, is_default(workload.name)));
    let long = long::ALL.iter().filter(|name| wanted(name, options.long && **name != long::INSTRUCTIONS));
    Ok((workloads.copied().collect(), long.copied().collect()))
}

/// The ways whose systems are installed, and the facts about this run.
fn installed(options: &Options) -> anyhow::Result<(Vec<Way>, Facts)> {
    let all = [Way::Meridian, Way::MeridianUnary, Way::MeridianEtcd, Way::Etcd, Way::Valkey, Way::ValkeyPipelined];
    let wanted: Vec<Way> =
        all.into_iter().filter(|way| options.only.is_empty() || options.only.contains(way)).collect();
    let mut versions = BTreeMap::new();
    for system in System::ALL.into_iter().filter(|system| wanted.iter().any(|way| way.system() == *system)) {
        match process::version_of(&system.program(&options.binary)) {
            Some(version) => _ = versions.insert(system, version),
            None => eprintln!("{} is not installed and is left out; to get it: {}", system.name(), system.install()),
        }
    }
    let ways: Vec<Way> = wanted.into_iter().filter(|way| versions.contains_key(&way.system())).collect();
    if ways.is_empty() {
        bail!("nothing to measure");
    }
    Ok((ways, Facts::new(options, versions)))
}

/// A system that is running and has its rows.
struct Running {
    cluster: Cluster,
    data: Arc<Data>,
}

impl Running {
    async fn start(system: System, options: &Options, dir: &Path) -> anyhow::Result<Self> {
        let program = system.program(&options.binary);
        let mut cluster = system.start(&program, dir, (options.partitions, options.rows)).await?;
        let data = Data::new(options.rows, options.value_bytes as usize);
        load::fill(&cluster, &data).await?;
        cluster.servers.check()?;
        Ok(Self { cluster, data })
    }
}

/// Waits until the systems have stopped writing to the disk.
async fn settle(running: &BTreeMap<System, Running>) {
    let written = || running.values().map(|running| running.cluster.servers.written()).sum::<u64>();
    let until = Instant::now() + SETTLE_MAX;
    let mut before = written();
    while Instant::now() < until {
        sleep(SETTLE_STEP).await;
        let now = written();
        if now < before + SETTLED_BYTES {
            return;
        }
        before = now;
    }
}

/// Runs one round of one way, several times if the host is busy. Returns the attempt in which others took the least CPU
/// time.
async fn round(
    workload: &Workload,
    way: Way,
    plan: &Plan,
    connector: &mut Connector,
    callers: &mut Vec<Caller>,
    running: &mut BTreeMap<System, Running>,
) -> anyhow::Result<Sample> {
    let mut best: Option<Sample> = None;
    for _ in 0..TRIES_MAX {
        settle(running).await;
        let system = running.get_mut(&way.system()).expect("it was started");
        connector.refresh_leaders().await?;
        let window = load::run(*plan, callers, &system.data, &system.cluster.servers).await;
        system.cluster.servers.check()?;
        let sample = Sample::of(&window.with_context(|| format!("{}: {}", way.name(), workload.name))?);
        eprintln!("{}: {}", workload.name, sample.line(way));
        let quiet = sample.stolen_share() <= STOLEN_MAX;
        if best.as_ref().is_none_or(|best| sample.stolen_share() < best.stolen_share()) {
            best = Some(sample);
        }
        if quiet {
            break;
        }
    }
    best.context("a round is tried at least once")
}

/// Runs all rounds of one workload. The ways take turns.
async fn measure(
    workload: &Workload,
    ways: &[Way],
    running: &mut BTreeMap<System, Running>,
    options: &Options,
) -> anyhow::Result<Vec<Row>> {
    let mut ways_to_measure = Vec::new();
    for way in ways.iter().copied().filter(|way| workload.is_for(*way)) {
        let connector = Connector::open(way, &running[&way.system()].cluster).await?;
        let clients = workload.clients(way, options.clients as usize);
        let mut callers = connector.callers(clients);
        if workload.clients == Clients::Separate {
            for (client, caller) in callers.iter_mut().enumerate() {
                *caller = connector.separate_caller(&running[&way.system()].cluster, client).await?;
            }
        }
        if way == Way::Meridian && matches!(workload.mix, Mix::Update | Mix::Transfer(true)) {
            callers.clear();
            for program in 0..HOT_PROGRAMS {
                let own = Connector::open(way, &running[&way.system()].cluster).await?;
                callers.extend((program..clients).step_by(HOT_PROGRAMS).map(|client| own.caller(client)));
            }
        }
        ways_to_measure.push((connector, callers, Row { workload: *workload, way, samples: Vec::new() }));
    }
    let rate = (workload.clients == Clients::Paced).then_some(options.rate);
    for seed in 0..options.rounds {
        for (connector, callers, row) in &mut ways_to_measure {
            let length = Duration::from_secs(options.seconds);
            let plan = Plan { mix: workload.mix, clients: callers.len(), length, rate, seed };
            row.samples.push(round(workload, row.way, &plan, connector, callers, running).await?);
        }
    }
    Ok(ways_to_measure.into_iter().map(|(_, _, row)| row).collect())
}
