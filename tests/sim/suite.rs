//! The tests of `cargo test --test sim`: the scenarios, some seeds that are run twice, all plans that once found a bug,
//! and new seeds. The new seeds together must also cover enough ([`Coverage::gaps`]).

use crate::{
    checks, clocks, command,
    coverage::Coverage,
    disconnects, etcd, everywhere, forming, keyspaces, large, leases,
    plan::{KINDS, Plan},
    recoveries, replica_counts, restarts, room,
    run::run,
    splits,
    trace::fnv,
    transfers, upgrades,
};
use libtest_mimic::{Failed, Trial};
use std::{path::Path, process::Command, sync::OnceLock};

/// Number of tests that run new seeds. All but the first run only with `--include-ignored`, as in `.ci/run`.
const CHUNKS: usize = 4;
/// New seeds in each of them.
const CHUNK_SEEDS: usize = 15;
/// If the chunks leave a gap in the coverage, up to this many more seeds run. The rarest events come in about one seed
/// of twenty. So 60 seeds miss such an event in one run of 22, and 300 seeds in one of five million.
const SPARE_SEEDS: usize = 240;
/// The new seeds are chosen among this many.
const CANDIDATES: u64 = 1_000;
/// This many of the chosen plans have a kind of fault, unless fewer candidates have it.
const PLANS_PER_KIND: usize = 5;
/// Seeds that are run twice.
const TWICE: [u64; 4] = [1, 2, 3, 4];
/// A trace of a run with all its messages has more lines than this.
const LINES_MIN: usize = 2_000;

pub(crate) fn trials() -> Vec<Trial> {
    let directed = [
        checks::SCENARIOS,
        clocks::SCENARIOS,
        disconnects::SCENARIOS,
        etcd::SCENARIOS,
        everywhere::SCENARIOS,
        splits::SCENARIOS,
        forming::SCENARIOS,
        transfers::SCENARIOS,
        keyspaces::SCENARIOS,
        large::SCENARIOS,
        leases::SCENARIOS,
        recoveries::SCENARIOS,
        replica_counts::SCENARIOS,
        restarts::SCENARIOS,
        room::SCENARIOS,
        upgrades::SCENARIOS,
    ]
    .concat();
    let mut trials: Vec<Trial> = directed
        .into_iter()
        .map(|(name, run)| {
            Trial::test(name.trim_start_matches("sim::"), move || {
                run();
                Ok(())
            })
        })
        .collect();
    for seed in TWICE {
        trials.push(Trial::test(format!("twice::seed_{seed}_gives_the_same_run_byte_for_byte"), move || twice(seed)));
    }
    for (name, text) in regressions() {
        trials.push(Trial::test(format!("regressions::{name}"), move || regression(&name, &text)));
    }
    for chunk in 0..CHUNKS {
        let trial = Trial::test(format!("seeds::fresh_{chunk}"), move || match &fresh(chunk).1 {
            failed if failed.is_empty() => Ok(()),
            failed => Err(failed.join("\n").into()),
        });
        trials.push(trial.with_ignored_flag(chunk > 0));
    }
    trials.push(Trial::test("seeds::together_they_saw_enough", enough).with_ignored_flag(true));
    #[cfg(debug_assertions)]
    trials.extend(crate::planted::trials());
    trials
}

/// Runs a plan in two threads, and compares every line of the traces. Another thread has other hash keys and addresses,
/// so this detects results that depend on them.
fn twice(seed: u64) -> Result<(), Failed> {
    let lines = move |seed| {
        let outcome = run(&Plan::of(seed), true);
        let events = outcome.results.iter().flat_map(|result| &result.events);
        let events = events.map(|event| serde_json::to_string(event).expect("plain data"));
        outcome.trace.iter().cloned().chain(events).collect::<Vec<String>>()
    };
    let (first, second) = (lines(seed), std::thread::spawn(move || lines(seed)).join().unwrap());
    if let Some(at) = (0..first.len().max(second.len())).find(|at| first.get(*at) != second.get(*at)) {
        let before = first[at.saturating_sub(5)..at].join("\n");
        let (first, second) = (first.get(at), second.get(at));
        return Err(format!("line {at}, after\n{before}\nfirst:  {first:?}\nsecond: {second:?}").into());
    }
    assert!(first.len() > LINES_MIN, "the trace has the messages: {}", first.len());
    assert_ne!(Plan::of(seed), Plan::of(seed + 1), "another seed is another plan");
    Ok(())
}

/// The plans under `tests/sim/regressions`.
fn regressions() -> Vec<(String, String)> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/sim/regressions");
    let mut plans: Vec<_> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "json"))
        .map(|path| {
            let name = path.file_stem().unwrap().to_string_lossy().into_owned();
            (name, std::fs::read_to_string(path).unwrap())
        })
        .collect();
    plans.sort();
    plans
}

fn regression(name: &str, text: &str) -> Result<(), Failed> {
    let plan = Plan::from_json(text)?;
    let outcome = run(&plan, false);
    if outcome.failures.is_empty() { Ok(()) } else { Err(command::explain(name, &plan, &outcome).into()) }
}

/// The new seeds depend on these parts of the repository. A commit that changes only documents does not change them.
const CODE: [&str; 4] = ["HEAD:src", "HEAD:proto", "HEAD:tests/sim", "HEAD:Cargo.lock"];

/// The first of the new seeds: `SIM_SEED`, or a number that depends on the committed code. So each change of the code
/// tries other seeds, and everybody who has the same code tries the same ones.
fn base() -> u64 {
    static BASE: OnceLock<u64> = OnceLock::new();
    *BASE.get_or_init(|| {
        let given = std::env::var("SIM_SEED").ok().map(|seed| seed.parse().expect("SIM_SEED is a number"));
        let base = given.unwrap_or_else(|| {
            let code = Command::new("git").arg("rev-parse").args(CODE).output();
            // Without git, the seeds are always the same.
            let code = code.map(|output| output.stdout).unwrap_or_default();
            (fnv(1, &code) % 1_000_000) * 1_000
        });
        eprintln!("fresh seeds from {base} on; SIM_SEED={base} runs them again");
        base
    })
}

/// The new seeds of all chunks, and then the spare ones. The first are chosen so that their plans together have every
/// kind of fault several times. A random choice would need twice as many.
fn chosen() -> &'static [u64] {
    static CHOSEN: OnceLock<Vec<u64>> = OnceLock::new();
    CHOSEN.get_or_init(|| {
        let mut plans = [0; KINDS.len()];
        let mut is_needed = |seed: &u64| {
            let faults = Plan::of(*seed).faults;
            let has = KINDS.map(|kind| faults.iter().any(|planned| planned.fault.kind() == kind));
            let needed = has.iter().zip(plans).any(|(has, plans)| *has && plans < PLANS_PER_KIND);
            if needed {
                plans.iter_mut().zip(has).for_each(|(plans, has)| *plans += usize::from(has));
            }
            needed
        };
        let (mut chosen, others): (Vec<u64>, Vec<u64>) =
            (base()..base() + CANDIDATES).partition(|seed| is_needed(seed));
        chosen.extend(others);
        chosen.truncate(CHUNKS * CHUNK_SEEDS + SPARE_SEEDS);
        chosen
    })
}

/// Runs a chunk of new seeds, only once. Returns what they covered and what failed.
fn fresh(chunk: usize) -> &'static (Coverage, Vec<String>) {
    static RAN: [OnceLock<(Coverage, Vec<String>)>; CHUNKS] = [const { OnceLock::new() }; CHUNKS];
    RAN[chunk].get_or_init(|| {
        let seeds = chosen().iter().take(CHUNKS * CHUNK_SEEDS).skip(chunk).step_by(CHUNKS);
        command::run_seeds(seeds.copied())
    })
}

/// Checks that the new seeds together cover enough. Runs the chunks that no other test has run, and then spare seeds
/// until there is no gap: the plan says which faults come, but not whether they have an effect.
fn enough() -> Result<(), Failed> {
    let mut all = Coverage::default();
    (0..CHUNKS).for_each(|chunk| all.join(&fresh(chunk).0));
    for seed in &chosen()[CHUNKS * CHUNK_SEEDS..] {
        if all.gaps().is_empty() {
            break;
        }
        let (seen, failed) = command::run_seeds(std::iter::once(*seed));
        if !failed.is_empty() {
            return Err(failed.join("\n").into());
        }
        all.join(&seen);
    }
    eprintln!("{all}");
    match all.gaps() {
        gaps if gaps.is_empty() => Ok(()),
        gaps => Err(format!("too little was seen of\n{}", gaps.join("\n")).into()),
    }
}
