//! Stores a failed run in a folder below `target/sim`: the plan, the histories, the results of the checks, and a trace.
//! The trace comes from a second run, so this file also checks that runs repeat.

use crate::{
    plan::Plan,
    run::{Outcome, WorkloadResult, run},
    trace::fnv,
};
use meridian_proof::history::{self, RunInfo, SCHEMA};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The folder of a failed run.
pub(crate) fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().join("target/sim").join(name)
}

/// Runs a failed plan again to get a trace, and stores everything. Returns the folder.
pub(crate) fn keep(name: &str, plan: &Plan, outcome: &Outcome) -> io::Result<PathBuf> {
    let dir = folder(name);
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("plan.json"), plan.to_json())?;
    for result in &outcome.results {
        let workload = result.work.workload.name();
        let mut lines = Vec::new();
        for event in &result.events {
            history::write(&mut lines, event)?;
        }
        fs::write(dir.join(format!("history-{workload}.jsonl")), lines)?;
        let info = serde_json::to_string_pretty(&info(plan, outcome, result))?;
        fs::write(dir.join(format!("run-{workload}.json")), info)?;
    }
    let verdicts: Vec<_> =
        outcome.results.iter().map(|result| (result.work.workload.name(), &result.verdicts)).collect();
    let results = serde_json::json!({"failures": outcome.failures, "verdicts": verdicts, "counts": outcome.counts});
    fs::write(dir.join("results.json"), serde_json::to_string_pretty(&results)?)?;

    let again = run(plan, true);
    fs::write(dir.join("trace.log"), again.trace.join("\n"))?;
    if let Err(difference) = compare(&answers(outcome), &answers(&again)) {
        println!("{name} does not repeat exactly: the stored histories are those of the failure, and the trace is not");
        println!("{difference}");
    }
    Ok(dir)
}

/// Runs a plan twice with a trace, and once without. Returns the number of lines of the trace, or the first difference.
pub(crate) fn repeat(plan: &Plan) -> Result<usize, String> {
    let first = run(plan, true);

    // Another thread has other hash keys and addresses, so this detects results that depend on them.
    let second = std::thread::scope(|scope| scope.spawn(|| run(plan, true)).join().unwrap());
    compare(&first.trace, &second.trace)?;
    compare(&answers(&first), &answers(&second))?;

    compare(&answers(&first), &answers(&run(plan, false))).map_err(|why| format!("without a trace: {why}"))?;
    Ok(first.trace.len())
}

/// One line for each event of the histories, and for each failure.
fn answers(outcome: &Outcome) -> Vec<String> {
    let events = outcome.results.iter().flat_map(|result| &result.events);
    let events = events.map(|event| serde_json::to_string(event).expect("plain data"));
    events.chain(outcome.failures.iter().map(|failure| format!("{failure:?}"))).collect()
}

fn compare(first: &[String], second: &[String]) -> Result<(), String> {
    let Some(at) = (0..first.len().max(second.len())).find(|at| first.get(*at) != second.get(*at)) else {
        return Ok(());
    };
    let before = first[at.saturating_sub(5)..at].join("\n");
    Err(format!("line {at}, after\n{before}\nfirst:  {:?}\nsecond: {:?}", first.get(at), second.get(at)))
}

fn info(plan: &Plan, outcome: &Outcome, result: &WorkloadResult) -> RunInfo {
    RunInfo {
        schema: SCHEMA.to_owned(),
        tool: "sim".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        seed: plan.seed,
        plan_hash: format!("{:016x}", fnv(1, plan.to_json().as_bytes())),
        duration_ns: u64::try_from(outcome.simulated.as_nanos()).unwrap_or(u64::MAX),
        clock: "virtual".to_owned(),
        nodes: outcome.nodes.clone(),
        workload: result.work.workload.name().to_owned(),
        empty_at_start: true,
        config: serde_json::to_value(plan).expect("plain data"),
        ..RunInfo::default()
    }
}
