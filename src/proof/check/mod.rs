//! The checkers. Each is a pure function that searches a history for violations of one guarantee.
//!
//! | checker | guarantee | time for n operations |
//! |---|---|---|
//! | [`format`](mod@format) | the history is well-formed, so that the other checkers can rely on it | n |
//! | [`linear`] | the operations on each key are linearizable | a search, see there |
//! | [`levels`] | each read is as fresh as its level and its reply say; sessions and versions do not go back | n log n |
//! | [`counter`] | each increment was applied exactly once | n log n |
//! | [`rows`] | scans return the right rows in the right order; scans and queries show states that their partitions had, and strong ones one moment | rows returned · log n |
//! | [`bank`] | atomic batches are visible completely or not at all | n, and a search |
//! | [`cycles`] | transactions are strictly serializable | elements read |
//! | [`leases`] | a row that is tied to a lease ends with it, and not before | n · renewals |
//! | [`watch`] | watchers get every change of a key once and in order | n log n |
//! | [`durable`] | the final reads find every acknowledged write | n log n |
//! | [`replicas`] | replicas that have applied the same log entries are equal | n |
//!
//! [`check_history`] runs all checkers that apply to a workload.
//!
//! What a checker can know: an operation takes effect at some moment between its beginning and its end. So the order of
//! two operations is certain only if one ended before the other began.
//!
//! Invariants:
//! * there are no false alarms: a violation is certain, no matter what clocks and networks did during the run;
//! * a checker that gave up, or that had nothing to check, returns [`Valid::Unknown`]. That is not a pass;
//! * a violation lists the events that prove it, and few others.

mod answers;
pub mod bank;
pub mod counter;
pub mod cycles;
pub mod durable;
pub mod format;
pub mod leases;
pub mod levels;
pub mod linear;
mod moments;
mod ops;
pub mod past;
pub mod replicas;
pub mod rows;
mod scans;
mod search;
mod states;
#[cfg(test)]
mod tests;
pub mod watch;
mod writes;

use super::history::{Event, Phase, Process};
pub use ops::History;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Whether a history keeps a guarantee.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Valid {
    /// The checker found no violation.
    True,
    /// The checker found a violation.
    False,
    /// The checker gave up, or had nothing to check.
    Unknown,
}

/// A violation of a guarantee.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Violation {
    /// A description for people, with the values.
    pub what: String,
    /// The kind of violation, such as `stale-read` or `lost-write`. It stays the same when a smaller run shows the same
    /// error.
    pub kind: String,
    /// The affected key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The indexes of the events that prove it.
    pub events: Vec<u64>,
    /// The times of the first and the last of these events, in nanoseconds since the run began.
    pub window_ns: (u64, u64),
}

/// The result of one checker for one history.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CheckResult {
    /// Name of the checker.
    pub checker: String,
    /// Whether the history keeps the guarantee.
    pub valid: Valid,
    /// The violations, or the reasons why the result is unknown. At most [`VIOLATIONS_MAX`].
    pub violations: Vec<Violation>,
    /// How much was checked: numbers by name, such as `reads`.
    #[serde(rename = "looked_at")]
    pub counts: BTreeMap<String, u64>,
}

/// The most violations that a result lists.
pub const VIOLATIONS_MAX: usize = 20;

/// A checker: its name and its function.
pub type Checker = (&'static str, fn(&History<'_>) -> CheckResult);

/// Names of the workloads that have checkers.
pub const WORKLOADS: &[&str] =
    &["register", "levels", "counter", "rows", "bank", "transfers", "transactions", "leases", "watch", "history"];

/// Returns the checkers that apply to a history of a workload. For an unknown workload, that is only
/// [`format`](mod@format).
///
/// [`durable`] applies only if the history has a final phase, and [`replicas`] only if it contains digests. The tool
/// that recorded the history has to make sure of that.
#[must_use]
pub fn checkers(workload: &str, events: &[Event]) -> Vec<Checker> {
    let mut checkers: Vec<Checker> = vec![("format", format::check)];
    let strong = || events.iter().any(|event| event.f == "read" && event.mode().mode.is_strong());
    match workload {
        "register" => {
            checkers.extend([("linear", linear::check as fn(&History<'_>) -> CheckResult), ("levels", levels::check)])
        }
        // Without strong reads, `linear` has nothing to check.
        "levels" if !strong() => checkers.push(("levels", levels::check)),
        "levels" => {
            checkers.extend([("linear", linear::check as fn(&History<'_>) -> CheckResult), ("levels", levels::check)])
        }
        "counter" => {
            checkers.extend([("linear", linear::check as fn(&History<'_>) -> CheckResult), ("counter", counter::check)])
        }
        "rows" => checkers.push(("rows", rows::check)),
        "bank" => checkers.push(("bank", bank::check)),
        "transfers" => checkers.push(("bank", bank::check_spread)),
        "transactions" => checkers.push(("cycles", cycles::check)),
        "leases" => checkers.push(("leases", leases::check)),
        "history" => checkers.extend([
            ("history", past::check_snapshots as fn(&History<'_>) -> CheckResult),
            ("backup", past::check_backups),
        ]),
        "watch" => {
            checkers.extend([("linear", linear::check as fn(&History<'_>) -> CheckResult), ("watch", watch::check)])
        }
        _ => return checkers,
    }
    // The first two look at the final reads themselves, and rows with leases go away.
    let is_kept = !matches!(workload, "bank" | "transfers" | "transactions" | "leases");
    if is_kept && events.iter().any(|event| event.phase == Phase::Final && event.process != Process::Nemesis) {
        checkers.push(("durable", durable::check));
    }
    if events.iter().any(|event| event.process == Process::Nemesis && event.f == replicas::F) {
        checkers.push(("replicas", replicas::check));
    }
    checkers
}

/// Runs every checker that applies to a history of this workload.
#[must_use]
pub fn check_history(workload: &str, events: &[Event]) -> Vec<CheckResult> {
    let history = History::of(events);
    checkers(workload, events).into_iter().map(|(_, check)| check(&history)).collect()
}

/// Determines the workload of a history from its operations. Returns none if they fit no workload.
#[must_use]
pub fn infer_workload(events: &[Event]) -> Option<&'static str> {
    let clients = || events.iter().filter(|event| event.process != Process::Nemesis);
    let has = |f: &str| clients().any(|event| event.f == f);
    if has("txn") {
        Some("transactions")
    } else if has("snapshot") {
        Some("history")
    } else if has("lease") {
        Some("leases")
    } else if has("batch") {
        Some("bank")
    } else if has("watch") {
        Some("watch")
    } else if has("scan") || has("query") {
        Some("rows")
    } else if has("incr") {
        Some("counter")
    } else if clients().any(|event| event.f == "read" && !event.mode().mode.is_strong()) {
        Some("levels")
    } else {
        ["read", "write", "cas", "delete"].into_iter().any(has).then_some("register")
    }
}

/// Collects what a checker finds.
#[derive(Default)]
struct Findings {
    violations: Vec<Violation>,
    /// Parts of the history that could not be checked, with the reason.
    unknown: Vec<Violation>,
    counts: BTreeMap<String, u64>,
}

impl Findings {
    /// Adds to a count of [`CheckResult::counts`].
    fn count(&mut self, name: &str, more: u64) {
        *self.counts.entry(name.to_owned()).or_default() += more;
    }

    /// Adds a violation that `events` prove.
    fn violation(&mut self, kind: &str, key: Option<&str>, what: String, events: &[&Event]) {
        self.count("violations", 1);
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(new_violation(kind, key, what, events));
        }
    }

    /// Notes that a part of the history could not be checked.
    fn unknown(&mut self, kind: &str, key: Option<&str>, what: String) {
        self.count("unknown", 1);
        if self.unknown.len() < VIOLATIONS_MAX {
            self.unknown.push(new_violation(kind, key, what, &[]));
        }
    }

    /// Returns the result of a checker. It is unknown if all counts in `needed` are zero: then nothing was checked.
    fn result(mut self, checker: &str, needed: &[&str]) -> CheckResult {
        if needed.iter().all(|name| self.counts.get(*name).is_none_or(|count| *count == 0)) {
            self.unknown("nothing-to-judge", None, format!("nothing to judge: no {}", needed.join(", no ")));
        }
        let (valid, violations) = if !self.violations.is_empty() {
            (Valid::False, self.violations)
        } else if !self.unknown.is_empty() {
            (Valid::Unknown, self.unknown)
        } else {
            (Valid::True, Vec::new())
        };
        CheckResult { checker: checker.to_owned(), valid, violations, counts: self.counts }
    }
}

fn new_violation(kind: &str, key: Option<&str>, what: String, events: &[&Event]) -> Violation {
    let mut indexes: Vec<u64> = events.iter().map(|event| event.index).collect();
    indexes.sort_unstable();
    indexes.dedup();
    let from = events.iter().map(|event| event.time).min().unwrap_or_default();
    let to = events.iter().map(|event| event.time).max().unwrap_or_default();
    Violation { what, kind: kind.to_owned(), key: key.map(str::to_owned), events: indexes, window_ns: (from, to) }
}
