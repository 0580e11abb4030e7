//! `meridian drill`: injects faults into a cluster, and checks that every answer to its clients was right.
//!
//! Invariant: the exit code is 1 only if the cluster broke a promise. If the drill could not find out, it is 7.

use crate::{
    amounts,
    failure::Failure,
    options::{Format, Level, Options},
    output::{Output, print_message},
};
use clap::Args;
use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use meridian_base::words::counted;
use meridian_drill::{
    self as drill,
    run::Progress,
    settings::{Fault, LOCAL_NODES_MAX, Settings},
};
use meridian_proof::{
    check::Valid,
    history::{Mode, ReadMode},
    report::{self, Outcome, Report},
    workload::Workload,
};
use meridian_telemetry as telemetry;
use serde_json::json;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::{Instant, interval},
};

/// Time between two updates of the progress line.
const DRAW_EVERY: Duration = Duration::from_millis(200);
/// Descriptors for the connections of the default workloads.
const FILES_OF_WORKLOADS: u64 = 200;
/// Violations that are printed for one verdict. The report has more.
const VIOLATIONS_SHOWN: usize = 3;

/// Test a cluster under faults, and check every answer.
///
/// Starts nodes as processes of their own and sends requests. Meanwhile it kills, pauses, disconnects and overloads
/// nodes. Then it checks that every answer was right.
///
/// Exit code 0: the cluster kept every promise. 1: it broke one. 7: the drill could not find out.
#[derive(Args, Debug)]
pub struct Drill {
    /// How long faults are injected; longer if not each of them has come by then
    #[arg(long, default_value_t = 60, value_parser = amounts::run_seconds::<u64>)]
    seconds: u64,
    /// Repeat with new seeds for this long, or until a promise is broken
    #[arg(long, value_name = "HOURS", conflicts_with = "seed", value_parser = amounts::hours)]
    hours: Option<f64>,
    /// Faults to inject: all, none, or some of kill, pause, partition, one-way, ring, isolate-leader, isolate-driver,
    /// slow, stall, clock, disk-full, disk-nearly-full, power-loss, restart-all, divide, merge, drain, replace,
    /// slow-links, slow-disks, reset-leader, separated by commas [default: all; with --endpoints none, and only divide, merge and
    /// drain are possible]. With --beside there is swap, too
    #[arg(long, value_name = "LIST", value_parser = faults)]
    faults: Option<Faults>,
    /// Workloads to run at the same time: all, or some of register, levels, counter, rows, bank, transfers, transactions, leases,
    /// watch, history, keyspaces, separated by commas; keyspaces not with --endpoints
    #[arg(long, default_value = "all", value_name = "LIST", value_parser = workloads)]
    workload: Workloads,
    /// Number of nodes
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=LOCAL_NODES_MAX as i64))]
    nodes: u16,
    /// Replicas of each partition
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=LOCAL_NODES_MAX as i64))]
    replicas: u32,
    /// Number of clients of each workload
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// Seed for random decisions; the same seed gives the same faults [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Folder for histories, logs and the report [default: meridian-drill-SEED]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Disconnect nodes by network namespaces instead of proxies; needs root and iproute2
    #[arg(long)]
    netns: bool,
    /// Encrypt the cluster, and make a user for each workload. With --endpoints: the folder with a node certificate
    // This replaces the option of every command, which needs a folder.
    #[arg(id = "tls.dir", long = "tls", value_name = "DIR", num_args = 0..=1, default_missing_value = "")]
    tls: Option<String>,
    /// The program of another release. Some nodes begin with it, the fault `swap` starts nodes with the other program,
    /// and at the end all nodes run this one
    #[arg(long, value_name = "PROGRAM")]
    beside: Option<PathBuf>,
    /// With --beside: all nodes begin with the other program, and form a cluster with this feature level. Then some are
    /// restarted with this program [default: the highest level that the other program knows]
    #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(u32).range(1..))]
    feature_level: Option<u32>,
}

// A new type, because clap reads a plain `Vec` as an argument that can be repeated.
#[derive(Clone, Debug)]
struct Faults(Vec<Fault>);
#[derive(Clone, Debug)]
struct Workloads {
    with_history: Vec<Workload>,
    /// Whether `keyspaces` is named. `None` for `all`, which has it where it is possible.
    has_keyspaces: Option<bool>,
}

fn faults(text: &str) -> Result<Faults, String> {
    Fault::parse_list(text).map(Faults)
}

fn workloads(text: &str) -> Result<Workloads, String> {
    if text == "all" {
        return Ok(Workloads { with_history: Workload::ALL.to_vec(), has_keyspaces: None });
    }
    let mut found = Vec::new();
    let names = || text.split(',').map(str::trim);
    for name in names().filter(|name| *name != drill::keyspaces::NAME) {
        let workload = name.parse().map_err(|error: meridian_base::error::Error| error.message.into_owned())?;
        if !found.contains(&workload) {
            found.push(workload);
        }
    }
    Ok(Workloads { with_history: found, has_keyspaces: Some(names().any(|name| name == drill::keyspaces::NAME)) })
}

impl Drill {
    fn settings(&self, options: &Options, seed: u64, out: PathBuf) -> Result<Settings, Failure> {
        let binary =
            std::env::current_exe().or_else(|error| std::env::args_os().next().map(PathBuf::from).ok_or(error))?;
        let endpoints = if options.given.endpoints { options.endpoints.clone() } else { Vec::new() };
        let is_own = endpoints.is_empty();
        match self.tls.as_deref() {
            Some("") if !is_own => {
                let message = "error: with --endpoints, --tls needs the folder with a node certificate";
                return Err(Failure::Usage(message.to_owned()));
            }
            Some(folder) if is_own && options.given.tls && !folder.is_empty() => {
                let message =
                    format!("error: --tls {folder}: without --endpoints, the drill makes certificates itself");
                return Err(Failure::Usage(message));
            }
            _ => {}
        }
        let usual = if endpoints.is_empty() { Fault::ALL.as_slice() } else { &[] };
        let mut faults = self.faults.as_ref().map_or(usual, |faults| &faults.0).to_vec();
        if self.beside.is_some() && !faults.is_empty() && !faults.contains(&Fault::Swap) {
            faults.push(Fault::Swap);
        }
        Ok(Settings {
            faults,
            workloads: self.workload.with_history.clone(),
            recreates_keyspaces: self.workload.has_keyspaces.unwrap_or(is_own),
            duration: Duration::from_secs(self.seconds),
            nodes: self.nodes.into(),
            replicas: self.replicas,
            levels: if options.given.consistency { vec![read_mode(&options.consistency)] } else { Vec::new() },
            seed,
            out,
            clients: self.clients,
            endpoints,
            client: options.client(),
            client_options: options.connection(),
            // The variable is for clients of a cluster that runs already.
            tls: is_own && options.given.tls,
            netns: self.netns,
            binary,
            // Without a folder, the system would search for the program in PATH.
            beside: self.beside.as_ref().map(std::path::absolute).transpose()?,
            feature_level: self.feature_level,
        })
    }
}

/// The level as histories name it. Clients open sessions of their own, so a session token has no effect.
const fn read_mode(level: &Level) -> ReadMode {
    match level {
        Level::Linearizable => ReadMode { mode: Mode::Linearizable, bound_ms: None },
        Level::Lease => ReadMode { mode: Mode::Lease, bound_ms: None },
        Level::Bounded { staleness_ms } => ReadMode { mode: Mode::Bounded, bound_ms: Some(*staleness_ms) },
        Level::Session { .. } => ReadMode { mode: Mode::Session, bound_ms: None },
        Level::Eventual => ReadMode { mode: Mode::Eventual, bound_ms: None },
    }
}

/// Runs one drill, or many with `--hours`.
///
/// # Errors
/// When the cluster broke a promise, or the drill could not find out.
pub async fn run(args: Drill, options: &Options, output: &mut Output) -> Result<(), Failure> {
    telemetry::install_logs("error", telemetry::LogFormat::Text);
    crate::open_files::warn_if_few(args.nodes.into(), FILES_OF_WORKLOADS);
    match args.hours {
        Some(hours) => soak(&args, options, hours, output).await,
        None => {
            let seed = args.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
            let out = args.out.clone().unwrap_or_else(|| PathBuf::from(format!("meridian-drill-{seed}")));
            let settings = args.settings(options, seed, out)?;
            if !drill::schedule::fits(settings.faults.len(), settings.duration) {
                let seconds = args.seconds;
                print_message(&format!(
                    "{seconds} s are too short for these faults: the drill runs until each has come"
                ));
            }
            let report = run_with_progress(&settings).await?;
            show(&report, &settings.out, output)?;
            ending(&report, &settings.out)
        }
    }
}

/// Runs one drill and shows its progress on standard error. An interruption ends the drill and its processes.
async fn run_with_progress(settings: &Settings) -> Result<Report, Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (progress, mut seen) = watch::channel(Progress::default());
    let began = Instant::now();
    let bar = ProgressBar::new_spinner();
    bar.set_style(ProgressStyle::with_template("{spinner} {wide_msg}").expect("the template is well-formed"));
    let is_hidden = bar.is_hidden();
    let mut printed = (String::new(), String::new());
    let mut tick = interval(DRAW_EVERY);
    let mut drilling = Box::pin(drill::run::run(settings, &progress));
    let done = loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => break Err(Failure::Inconclusive("interrupted; nothing was judged".to_owned())),
            _ = interrupt.recv() => break Err(Failure::Inconclusive("interrupted; nothing was judged".to_owned())),
            done = &mut drilling => break done.map_err(Failure::from),
            _ = tick.tick() => {
                let now = seen.borrow_and_update().clone();
                let line = line(&now, began.elapsed());
                if !is_hidden {
                    bar.set_message(line);
                    bar.tick();
                } else if printed != (now.phase.clone(), now.fault.clone()) {
                    print_message(&line);
                    printed = (now.phase, now.fault);
                }
            }
        }
    };
    bar.finish_and_clear();
    done
}

fn line(progress: &Progress, elapsed: Duration) -> String {
    let Progress { phase, ops, faults, fault } = progress;
    let mut line = format!("{:>4} s  {phase}", elapsed.as_secs());
    if *ops > 0 {
        line.push_str(&format!("  {}  {}", counted(HumanCount(*ops), "operation"), counted(faults, "fault")));
    }
    if !fault.is_empty() {
        line.push_str(&format!("  {fault}"));
    }
    line
}

/// Runs drills with new seeds until the time is over or the cluster breaks a promise. The folders of passed drills are
/// removed.
async fn soak(args: &Drill, options: &Options, hours: f64, output: &mut Output) -> Result<(), Failure> {
    if !(hours > 0.0 && hours <= 10_000.0) {
        return Err(Failure::Usage(format!("error: --hours {hours}: must be above 0 and at most 10000")));
    }
    let began = Instant::now();
    let lasts = Duration::from_secs_f64(hours * 3_600.0);
    let folder = args.out.clone().unwrap_or_else(|| PathBuf::from("meridian-drill-soak"));
    let (mut passes, mut others, mut operations) = (0_u64, Vec::new(), 0_u64);
    let mut installed = std::collections::BTreeMap::<String, u64>::new();
    loop {
        let seed = u64::from(rand::random::<u32>());
        let out = folder.join(format!("seed-{seed}"));
        let settings = args.settings(options, seed, out.clone())?;
        let report = run_with_progress(&settings).await?;
        let results = report::results(&report);
        let (ops, faults) = figures(&report);
        operations += ops;
        faults.into_iter().for_each(|fault| *installed.entry(fault).or_default() += 1);
        match report.outcome() {
            Outcome::Pass => {
                passes += 1;
                std::fs::remove_dir_all(&out)?;
            }
            outcome => others.push(json!({ "seed": seed, "verdict": outcome, "out": out })),
        }
        let summary = json!({
            "passes": passes, "others": others, "operations": operations, "faults": installed,
            "seconds": began.elapsed().as_secs(),
        });
        std::fs::write(folder.join("summary.json"), format!("{summary:#}\n"))?;
        match output.format {
            Format::Json => output.json(&json!({ "seed": seed, "verdict": results["verdict"], "operations": ops }))?,
            Format::Table | Format::Plain => {
                let verdict = results["verdict"].as_str().unwrap_or_default();
                output.line(&format!(
                    "{:>6} s  seed {seed}: {verdict}, {}",
                    began.elapsed().as_secs(),
                    counted(ops, "operation")
                ))?;
            }
        }
        output.flush()?;
        if report.outcome() == Outcome::Violation {
            show(&report, &out, output)?;
            return ending(&report, &out);
        }
        if began.elapsed() >= lasts {
            let text =
                format!("{passes} passes, {} others; see {}", others.len(), folder.join("summary.json").display());
            return if others.is_empty() { output.line(&text) } else { Err(Failure::Inconclusive(text)) };
        }
    }
}

/// Number of operations that ended, and the kind of each fault that was injected.
fn figures(report: &Report) -> (u64, Vec<String>) {
    use meridian_proof::history::{Kind, Process};
    let events = || report.workloads.iter().flat_map(|workload| &workload.events);
    let ended = events().filter(|event| event.process != Process::Nemesis && event.kind != Kind::Invoke).count();
    // Every workload records the same faults.
    let events = report.workloads.last().map(|workload| workload.events.as_slice()).unwrap_or_default();
    let installed = events.iter().filter(|event| event.value["state"] == "installed").map(|event| event.f.clone());
    (ended as u64, installed.collect())
}

fn show(report: &Report, out: &Path, output: &mut Output) -> Result<(), Failure> {
    if output.format == Format::Json {
        output.json(&report::results(report))?;
        return output.flush();
    }
    let promise = |valid| match valid {
        Valid::True => "kept",
        Valid::False => "BROKEN",
        Valid::Unknown => "unknown",
    };
    let rows = report.workloads.iter().flat_map(|workload| {
        workload.results.iter().map(|verdict| {
            let checked: Vec<String> =
                verdict.counts.iter().map(|(name, count)| format!("{name}: {}", HumanCount(*count))).collect();
            let name = workload.run.workload.clone();
            vec![name, verdict.checker.clone(), promise(verdict.valid).to_owned(), checked.join(", ")]
        })
    });
    output.table(&["WORKLOAD", "CHECKER", "PROMISE", "CHECKED"], rows.collect())?;
    for workload in &report.workloads {
        for verdict in workload.results.iter().filter(|verdict| verdict.valid != Valid::True) {
            for violation in verdict.violations.iter().take(VIOLATIONS_SHOWN) {
                output.sentence(&format!("{}, {}: {}", workload.run.workload, verdict.checker, violation.what))?;
            }
        }
    }
    for one in report.requirements.iter().filter(|one| !one.ok) {
        output.sentence(&format!("too little happened: {}: expected {}, got {}", one.name, one.want, one.got))?;
    }
    let (ops, faults) = figures(report);
    output.line(&format!("{}, {}", counted(HumanCount(ops), "operation"), counted(faults.len(), "fault")))?;
    output.line(&format!("report: {}", out.join("report.html").display()))?;
    output.line(&format!("repeat: {}", report.reproduce))?;
    output.flush()
}

/// The result of the command for a finished drill.
fn ending(report: &Report, out: &Path) -> Result<(), Failure> {
    let see_report = format!("see {}", out.join("report.html").display());
    match report.outcome() {
        Outcome::Pass => Ok(()),
        Outcome::Violation => Err(Failure::Other(anyhow::anyhow!("a promise was broken; {see_report}"))),
        Outcome::Vacuous => Err(Failure::Inconclusive(format!("too little happened for a verdict; {see_report}"))),
        Outcome::Unknown => Err(Failure::Inconclusive(format!("a checker could not finish; {see_report}"))),
    }
}

impl From<drill::Error> for Failure {
    fn from(error: drill::Error) -> Self {
        Self::Inconclusive(format!("the drill itself failed: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cli, Command};
    use clap::{CommandFactory as _, FromArgMatches as _};

    fn settings(line: &str) -> Result<Settings, String> {
        let matches = Cli::command().try_get_matches_from(line.split(' ')).unwrap();
        let mut cli = Cli::from_arg_matches(&matches).unwrap();
        cli.options.complete(&matches);
        let Command::Drill(drill) = cli.command else { panic!("{line}") };
        drill.settings(&cli.options, 7, "out".into()).map_err(|failure| failure.to_string())
    }

    #[test]
    fn tls_needs_a_folder_only_for_a_cluster_that_runs_already() {
        let own = settings("meridian drill --tls --nodes 3").unwrap();
        assert!(own.tls && own.command().ends_with(" --nodes 3 --replicas 3 --tls"), "{}", own.command());
        assert!(!settings("meridian drill").unwrap().tls);
        let running = settings("meridian drill --endpoints a:1 --tls certs/node").unwrap();
        assert!(!running.tls && running.command().ends_with(" --endpoints a:1 --tls certs/node"));
        assert!(settings("meridian drill --endpoints a:1 --tls").unwrap_err().contains("needs the folder"));
        assert!(settings("meridian drill --tls certs/node").unwrap_err().contains("makes certificates itself"));
    }

    #[test]
    fn keyspaces_are_dropped_only_in_a_cluster_of_the_drill() {
        let recreates = |options: &str| settings(&format!("meridian drill{options}")).unwrap().recreates_keyspaces;
        assert!(recreates("") && recreates(" --workload rows,keyspaces") && recreates(" --beside old"));
        assert!(!recreates(" --workload rows") && !recreates(" --endpoints a:1"));
        assert!(settings("meridian drill").unwrap().command().contains(",keyspaces --clients"));
    }

    #[test]
    fn all_workloads_run_beside_another_release_at_the_chosen_level() {
        let beside = settings("meridian drill --beside /old --feature-level 7").unwrap();
        assert_eq!(beside.workloads, Workload::ALL);
        assert!(beside.command().ends_with(" --beside /old --feature-level 7"), "{}", beside.command());
    }
}
