//! The tests of `cargo test --test sim`: the scenarios, some seeds that are run twice, all plans that once found a bug,
//! and the random plans of fixed seeds. These together must also cover enough ([`Coverage::gaps`]).

use crate::{
    artifacts,
    command::{self, Generator},
    coverage::Coverage,
    damage, dense, ended,
    etcd::{self, outages as etcd_outages},
    faults::{replica_counts, timings},
    missed_changes, moments,
    plan::{KINDS, Plan},
    room,
    run::run,
    scenarios::{
        catching_up, checks, clocks, disconnects, everywhere, forming, hindered, keyspaces, large, leaders, leases,
        recoveries, restarts, snapshots, splits, starts, transfers, upgrades,
    },
};
use libtest_mimic::{Failed, Trial};
use std::{path::Path, sync::OnceLock};

/// Number of random plans. Their seeds are fixed; `.ci/soak` tries others.
const SEEDS: usize = 60;
/// This many of them do not count as slow.
const QUICK_SEEDS: usize = 3;
/// This many further ones are the sample of the slow tests that a plain `.ci/run` runs.
const SAMPLE_SEEDS: usize = 12;
/// If the plans leave a gap in the coverage, up to this many more seeds run. The rarest events come in about one seed
/// of twenty. So 60 seeds miss such an event in one run of 22, and 300 seeds in one of five million.
const SPARE_SEEDS: usize = 240;
/// Number of dense plans, and of those among them that are in the sample of a plain `.ci/run`.
const DENSE_SEEDS: u64 = 80;
const DENSE_SAMPLE_SEEDS: u64 = 24;
/// The lowest seed that can be chosen.
const FIRST_SEED: u64 = 1_000;
/// The seeds are chosen among this many.
const CANDIDATES: u64 = 1_000;
/// This many of the chosen plans have a kind of fault, unless fewer candidates have it.
const PLANS_PER_KIND: usize = 5;
/// Seeds that are run twice.
const TWICE: [u64; 4] = [1, 2, 3, 4];
/// A trace of a run with all its messages has more lines than this.
const LINES_MIN: usize = 2_000;
/// Tests whose names begin like this are slow.
const SLOW: &[&str] = &[
    "planted::",
    "regressions::",
    "large::",
    "etcd::the_planted",
    "leases::no_renewed_lease_is_lost",
    "twice::seed_2",
    "twice::seed_3",
    "twice::seed_4",
];

pub(crate) fn trials() -> Vec<Trial> {
    let directed = [
        catching_up::SCENARIOS,
        checks::SCENARIOS,
        clocks::SCENARIOS,
        clocks::watch_order::SCENARIOS,
        dense::contention::SCENARIOS,
        damage::SCENARIOS,
        dense::scenarios::SCENARIOS,
        disconnects::SCENARIOS,
        etcd::SCENARIOS,
        etcd_outages::SCENARIOS,
        ended::SCENARIOS,
        everywhere::SCENARIOS,
        snapshots::SCENARIOS,
        splits::SCENARIOS,
        starts::SCENARIOS,
        forming::SCENARIOS,
        transfers::SCENARIOS,
        hindered::SCENARIOS,
        keyspaces::SCENARIOS,
        large::SCENARIOS,
        leaders::SCENARIOS,
        leases::SCENARIOS,
        missed_changes::SCENARIOS,
        moments::SCENARIOS,
        moments::long_scans::SCENARIOS,
        recoveries::SCENARIOS,
        recoveries::halves::SCENARIOS,
        replica_counts::SCENARIOS,
        restarts::SCENARIOS,
        room::SCENARIOS,
        room::upkeep::SCENARIOS,
        timings::SCENARIOS,
        upgrades::SCENARIOS,
    ]
    .concat();
    let mut trials: Vec<Trial> = directed
        .into_iter()
        .map(|(name, run)| {
            Trial::test(name.trim_start_matches("sim::").trim_start_matches("scenarios::"), move || {
                run();
                Ok(())
            })
        })
        .collect();
    assert!(TWICE.iter().any(|seed| Plan::of(*seed).servers), "runs with servers must repeat as well");
    for seed in TWICE {
        trials.push(Trial::test(format!("twice::seed_{seed}_gives_the_same_run_byte_for_byte"), move || twice(seed)));
    }
    for (name, text) in regressions() {
        trials.push(Trial::test(format!("regressions::{name}"), move || regression(&name, &text)));
    }
    for (index, seed) in chosen()[..SEEDS].iter().enumerate() {
        let is_sample = (QUICK_SEEDS..QUICK_SEEDS + SAMPLE_SEEDS).contains(&index);
        let module = if is_sample { "seeds::sample" } else { "seeds" };
        let trial = Trial::test(format!("{module}::seed_{seed}"), move || Ok(ran(index).1.clone()?));
        trials.push(if index < QUICK_SEEDS { trial } else { slow(trial) });
    }
    trials.push(slow(Trial::test("seeds::together_they_saw_enough", enough)));
    for seed in 1..=DENSE_SEEDS {
        let module = if seed <= DENSE_SAMPLE_SEEDS { "seeds::sample" } else { "seeds" };
        trials.push(slow(Trial::test(format!("{module}::dense_{seed}"), move || {
            Ok(command::run_seed(Generator::Dense, seed).1?)
        })));
    }
    #[cfg(debug_assertions)]
    trials.extend(crate::planted::trials());
    let is_slow = |trial: &Trial| SLOW.iter().any(|prefix| trial.name().starts_with(prefix));
    trials.into_iter().map(|trial| if is_slow(&trial) { slow(trial) } else { trial }).collect()
}

/// Leaves a test to `cargo test-all`.
fn slow(trial: Trial) -> Trial {
    trial.with_ignored_flag(!cfg!(feature = "slow-tests"))
}

fn twice(seed: u64) -> Result<(), Failed> {
    let lines = artifacts::repeat(&Plan::of(seed))?;
    assert!(lines > LINES_MIN, "the trace has the messages: {lines}");
    assert_ne!(Plan::of(seed), Plan::of(seed + 1), "another seed is another plan");
    Ok(())
}

/// The plans in the folders of `tests/sim/regressions`, one folder for each subject.
fn regressions() -> Vec<(String, String)> {
    let entries = |folder: &Path| std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut plans: Vec<_> = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions"))
        .flat_map(|subject| entries(&subject))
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

/// The seeds of the random plans, and then the spare ones. The first are chosen so that their plans together have every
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
            (FIRST_SEED..FIRST_SEED + CANDIDATES).partition(|seed| is_needed(seed));
        chosen.extend(others);
        chosen.truncate(SEEDS + SPARE_SEEDS);
        chosen
    })
}

/// Runs the chosen seed with this index, only once. Returns what it covered and whether it passed.
fn ran(index: usize) -> &'static (Coverage, Result<(), String>) {
    static RAN: [OnceLock<(Coverage, Result<(), String>)>; SEEDS] = [const { OnceLock::new() }; SEEDS];
    RAN[index].get_or_init(|| command::run_seed(Generator::Random, chosen()[index]))
}

/// Checks that the seeds together cover enough. Runs those that no other test has run, and then spare seeds until there
/// is no gap: the plan says which faults come, but not whether they have an effect.
fn enough() -> Result<(), Failed> {
    let mut all = Coverage::default();
    (0..SEEDS).for_each(|index| all.join(&ran(index).0));
    for seed in &chosen()[SEEDS..] {
        if all.gaps().is_empty() {
            break;
        }
        let (seen, passed) = command::run_seed(Generator::Random, *seed);
        passed?;
        all.join(&seen);
    }
    eprintln!("{all}");
    match all.gaps() {
        gaps if gaps.is_empty() => Ok(()),
        gaps => Err(format!("too little was seen of\n{}", gaps.join("\n")).into()),
    }
}
