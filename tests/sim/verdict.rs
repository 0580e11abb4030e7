//! The failures of a run. Each has a kind, a short text that is the same in all runs with this failure, and a
//! description.

use meridian_proof::{
    check::{CheckResult, Valid, check_history},
    history::Event,
    workload::Workload,
};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

/// Most failures of one kind that are kept.
const OF_A_KIND_MAX: usize = 5;

/// A failure.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
pub(crate) struct Failure {
    pub(crate) kind: String,
    pub(crate) what: String,
}

impl Failure {
    pub(crate) fn new(kind: impl Into<String>, what: impl Into<String>) -> Self {
        Self { kind: kind.into(), what: what.into() }
    }

    /// Something did not happen in time after the faults were healed.
    pub(crate) fn liveness(demand: &str, why: &str) -> Self {
        Self::new(format!("liveness: {demand}"), format!("in vain: {demand}: {why}"))
    }

    /// A panic. Its kind is the first line of the message without numbers, as these differ from run to run.
    pub(crate) fn panic(message: &str) -> Self {
        let first = message.lines().next().unwrap_or_default();
        let kind: String = first.chars().map(|c| if c.is_ascii_digit() { '#' } else { c }).take(120).collect();
        Self::new(format!("panic: {kind}"), message)
    }
}

/// All failures of a run.
#[derive(Default)]
pub(crate) struct Failures {
    found: Mutex<Vec<Failure>>,
    /// Kinds that do not count any more.
    excused: Mutex<BTreeSet<&'static str>>,
}

impl Failures {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Ignores these kinds from now on, because the run has gone beyond a documented limit of their promise.
    pub(crate) fn excuse(&self, kinds: &[&'static str]) {
        self.excused.lock().unwrap().extend(kinds);
    }

    pub(crate) fn add(&self, failure: Failure) {
        if self.excused.lock().unwrap().contains(failure.kind.as_str()) {
            return;
        }
        let mut all = self.found.lock().unwrap();
        if all.iter().filter(|known| known.kind == failure.kind).count() < OF_A_KIND_MAX {
            all.push(failure);
        }
    }

    pub(crate) fn take(&self) -> Vec<Failure> {
        std::mem::take(&mut self.found.lock().unwrap())
    }
}

/// The kinds of failures. Two runs fail in the same way if these are equal.
pub(crate) fn signature(failures: &[Failure]) -> BTreeSet<String> {
    failures.iter().map(|failure| failure.kind.clone()).collect()
}

/// The results of all checkers for a history, and the failures. If a checker could not decide, this is also a failure.
pub(crate) fn judged(workload: Workload, events: &[Event]) -> (Vec<CheckResult>, Vec<Failure>) {
    let verdicts = check_history(workload.name(), events);
    let mut failures = Vec::new();
    for verdict in &verdicts {
        match verdict.valid {
            Valid::True => {}
            Valid::Unknown => {
                let what = format!("{workload}: {} could not decide: {:?}", verdict.checker, verdict.violations);
                failures.push(Failure::new(format!("undecided: {}", verdict.checker), what));
            }
            Valid::False => failures.extend(
                verdict.violations.iter().map(|it| Failure::new(it.kind.clone(), format!("{workload}: {}", it.what))),
            ),
        }
    }
    (verdicts, failures)
}
