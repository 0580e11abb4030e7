//! The commands of `cargo test --test sim -- COMMAND`: run one plan, run many seeds, make a failing plan smaller, print
//! a plan.

use crate::{
    artifacts::{keep, repeat},
    coverage::Coverage,
    dense, etcd,
    plan::Plan,
    run::{Outcome, run},
    scenarios::large,
    shrink::{Budget, shrink},
    verdict::signature,
};
use clap::{Args, Parser, Subcommand};
use std::{
    path::PathBuf,
    process::ExitCode,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant; // Real time: no runtime is entered here.

/// Names of the commands; anything else is for the test harness.
const COMMANDS: [&str; 8] = ["run", "repeat", "stores", "soak", "shrink", "large", "plan", "help"];

/// A soak of at least this many seeds must have covered enough.
const GATED_SEEDS: u64 = 100;
const GATED_DENSE_SEEDS: u64 = 400;

/// One of this many seeds of a soak also runs the scenario of busy etcd stores.
const STORES_EVERY: u64 = 3;

/// A soak reports its progress after this many seeds.
const PROGRESS_SEEDS: u64 = 50;

/// Simulates whole clusters in one thread; the same seed gives the same run.
#[derive(Parser)]
#[command(name = "cargo test --test sim --", no_binary_name = true)]
struct Cli {
    #[command(subcommand)]
    command: Sim,
}

/// The commands.
#[derive(Subcommand)]
pub(crate) enum Sim {
    /// Run one seed or one plan, and print what is wrong with it
    Run(Which),
    /// Run one seed or one plan several times, and print the first difference
    Repeat(Which),
    /// Run one seed of the scenario of busy etcd stores
    Stores {
        #[arg(long)]
        seed: u64,
    },
    /// Run many seeds; store the failures, and make their plans smaller
    Soak {
        /// Stop after this long
        #[arg(long)]
        hours: Option<f64>,
        /// Stop after this many seeds
        #[arg(long)]
        seeds: Option<u64>,
        /// Number of threads
        #[arg(long, default_value_t = 2)]
        jobs: usize,
        /// First seed
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Store the plans that fail as they are
        #[arg(long)]
        no_shrink: bool,
        /// Run dense plans instead of random ones
        #[arg(long)]
        dense: bool,
    },
    /// Make a failing plan smaller; it still fails in the same way
    Shrink(Which),
    /// Run a large cluster through faults, and compare its idle nodes with those of one that is a tenth as large
    Large {
        #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(400..=5_000))]
        nodes: u64,
    },
    /// Print the plan of a seed
    Plan {
        #[arg(long)]
        seed: u64,
        /// Print a plan that detects this planted bug; for `run`, set `MERIDIAN_PLANT` to the same bug
        #[cfg(debug_assertions)]
        #[arg(long)]
        bug: Option<meridian_base::plant::Bug>,
    },
}

#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Which {
    #[arg(long)]
    seed: Option<u64>,
    /// The seed of a dense plan
    #[arg(long, value_name = "SEED")]
    dense: Option<u64>,
    #[arg(long, value_name = "FILE")]
    plan: Option<PathBuf>,
}

impl Which {
    fn plan(&self) -> (String, Plan) {
        match (&self.plan, self.seed) {
            (Some(path), _) => {
                let text = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
                let plan = Plan::from_json(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
                (path.file_stem().unwrap().to_string_lossy().into_owned(), plan)
            }
            (None, Some(seed)) => Generator::Random.plan(seed),
            (None, None) => Generator::Dense.plan(self.dense.expect("one of the three is required")),
        }
    }
}

/// The two ways to make a plan from a seed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Generator {
    Random,
    Dense,
}

impl Generator {
    /// The plan of a seed, and its name.
    fn plan(self, seed: u64) -> (String, Plan) {
        match self {
            Self::Random => (seed.to_string(), Plan::of(seed)),
            Self::Dense => (format!("dense-{seed}"), dense::plan(seed)),
        }
    }
}

/// The command, if the arguments have one. Otherwise they are for the test harness.
pub(crate) fn asked() -> Option<Sim> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    COMMANDS.contains(&args.first()?.as_str()).then(|| Cli::parse_from(args).command)
}

impl Sim {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            #[cfg(debug_assertions)]
            Self::Plan { seed, bug: Some(bug) } => {
                print!("{}", crate::planted::plan(bug, seed).to_json());
                ExitCode::SUCCESS
            }
            Self::Plan { seed, .. } => {
                print!("{}", Plan::of(seed).to_json());
                ExitCode::SUCCESS
            }
            Self::Large { nodes } => run_large(nodes),
            Self::Stores { seed } => ExitCode::from(u8::from(!run_stores(seed))),
            Self::Repeat(which) => {
                let repeated = repeat(&which.plan().1).inspect_err(|difference| println!("{difference}"));
                ExitCode::from(u8::from(repeated.is_err()))
            }
            Self::Run(which) => {
                let (name, plan) = which.plan();
                let began = Instant::now();
                let outcome = run(&plan, false);
                let mut seen = Coverage::default();
                seen.add(&outcome, began.elapsed());
                println!("{seen}");
                for (result, verdict) in
                    outcome.results.iter().flat_map(|result| result.verdicts.iter().map(move |v| (result, v)))
                {
                    let (workload, checker) = (result.work.workload, &verdict.checker);
                    println!("{workload}: {checker}: {:?}, looked at {:?}", verdict.valid, verdict.counts);
                }
                if outcome.failures.is_empty() {
                    return ExitCode::SUCCESS;
                }
                println!("{}", explain(&name, &plan, &outcome));
                ExitCode::FAILURE
            }
            Self::Shrink(which) => {
                let (name, plan) = which.plan();
                match shrink(&plan, Budget::PATIENT) {
                    Some(small) => println!("{}", keep_small(&name, &small)),
                    None => println!("it does not fail"),
                }
                ExitCode::SUCCESS
            }
            Self::Soak { hours, seeds, jobs, from, no_shrink, dense } => {
                let generator = if dense { Generator::Dense } else { Generator::Random };
                soak(generator, hours, seeds, jobs, from, !no_shrink)
            }
        }
    }
}

/// Text that says what is wrong with a run, and how to repeat it. Stores the run.
pub(crate) fn explain(name: &str, plan: &Plan, outcome: &Outcome) -> String {
    let mut lines = vec![format!("{name}: {} failures", outcome.failures.len())];
    lines.extend(outcome.failures.iter().map(|failure| format!("  [{}] {}", failure.kind, failure.what)));
    match keep(name, plan, outcome) {
        Ok(dir) => lines.push(format!("again: cargo sim run --plan {}/plan.json", dir.display())),
        Err(error) => lines.push(format!("it could not be kept: {error}")),
    }
    lines.join("\n")
}

fn keep_small(name: &str, small: &Plan) -> String {
    let path = crate::artifacts::folder(name).join("plan.min.json");
    let kept =
        std::fs::create_dir_all(crate::artifacts::folder(name)).and_then(|()| std::fs::write(&path, small.to_json()));
    match kept {
        Ok(()) => format!("small: cargo sim run --plan {}", path.display()),
        Err(error) => format!("{}: {error}", path.display()),
    }
}

/// Seeds for several threads, which take one after another.
pub(crate) struct Seeds {
    next: AtomicU64,
    end: u64,
    until: Option<Instant>,
}

impl Seeds {
    pub(crate) fn range(first: u64, count: u64) -> Self {
        Self { next: first.into(), end: first.saturating_add(count), until: None }
    }

    fn take(&self) -> Option<u64> {
        if self.until.is_some_and(|until| Instant::now() >= until) {
            return None;
        }
        Some(self.next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < self.end)
    }
}

/// Runs the plan of a seed. Returns what it covered and whether it passed.
pub(crate) fn run_seed(generator: Generator, seed: u64) -> (Coverage, Result<(), String>) {
    let (name, plan) = generator.plan(seed);
    let began = Instant::now();
    let outcome = run(&plan, false);
    let mut seen = Coverage::default();
    seen.add(&outcome, began.elapsed());
    let passed = if outcome.failures.is_empty() { Ok(()) } else { Err(explain(&name, &plan, &outcome)) };
    (seen, passed)
}

/// Runs the scenario of busy etcd stores, and prints what is wrong. Returns whether it passed.
fn run_stores(seed: u64) -> bool {
    let faults = etcd::search(seed);
    if let Some(first) = faults.first() {
        println!("stores {seed}: {} failures, first {first}\nagain: cargo sim stores --seed {seed}", faults.len());
    }
    faults.is_empty()
}

fn soak(
    generator: Generator,
    hours: Option<f64>,
    count: Option<u64>,
    jobs: usize,
    from: u64,
    shrinks: bool,
) -> ExitCode {
    let until = hours.map(|hours| Instant::now() + Duration::from_secs_f64(hours * 3_600.0));
    let usual = if until.is_some() { u64::MAX } else { GATED_SEEDS };
    let count = count.unwrap_or(usual);
    let seeds = Seeds { until, ..Seeds::range(from, count) };
    let all = Mutex::new(Coverage::default());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| soak_seeds(generator, &seeds, &all, shrinks));
        }
    });
    let all = all.into_inner().unwrap();
    println!("{all}");
    println!("{}", serde_json::to_string(&all).expect("plain data"));
    let (gaps, gated_seeds) = match generator {
        Generator::Random => (all.gaps(), GATED_SEEDS),
        Generator::Dense => (all.gaps_of_dense(), GATED_DENSE_SEEDS),
    };
    let vacuous = all.seeds >= gated_seeds && !gaps.is_empty();
    if vacuous {
        println!("too little was seen of\n  {}", gaps.join("\n  "));
    }
    if all.failed > 0 || vacuous { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// One thread of a soak. The first plan that fails in a new way is made smaller at once.
fn soak_seeds(generator: Generator, seeds: &Seeds, all: &Mutex<Coverage>, shrinks: bool) {
    static KNOWN: Mutex<Vec<std::collections::BTreeSet<String>>> = Mutex::new(Vec::new());
    while let Some(seed) = seeds.take() {
        if generator == Generator::Random && seed.is_multiple_of(STORES_EVERY) && !run_stores(seed) {
            all.lock().unwrap().failed += 1;
        }
        let (name, plan) = generator.plan(seed);
        let began = Instant::now();
        let outcome = run(&plan, false);
        {
            let mut all = all.lock().unwrap();
            all.add(&outcome, began.elapsed());
            if all.seeds.is_multiple_of(PROGRESS_SEEDS) {
                eprintln!("{} seeds, {} failed", all.seeds, all.failed);
            }
        }
        if outcome.failures.is_empty() {
            continue;
        }
        println!("{}", explain(&name, &plan, &outcome));
        let signature = signature(&outcome.failures);
        let new = {
            let mut known = KNOWN.lock().unwrap();
            let new = !known.contains(&signature);
            known.push(signature);
            new
        };
        if new
            && shrinks
            && let Some(small) = shrink(&plan, Budget::QUICK.ending_by(seeds.until))
        {
            println!("{}", keep_small(&name, &small));
        }
    }
}

fn run_large(nodes: u64) -> ExitCode {
    let few = large::idle_traffic(nodes / 10);
    println!("an idle node among {}, each second: {few:?}", nodes / 10);
    let many = large::outlast(nodes, |step| println!("{step}"));
    println!("an idle node among {nodes}, each second: {many:?}");
    if many.is_within(large::GROWTH_MAX, few) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
