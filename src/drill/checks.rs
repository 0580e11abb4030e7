//! Checks of a run that do not belong to a single workload: whether the cluster stayed available, and whether enough
//! happened for a judgement.
//!
//! Invariant: if too little happened, the run is neither a pass nor a violation.

use super::settings::Fault;
use meridian_proof::{
    check::{CheckResult, VIOLATIONS_MAX, Valid, Violation},
    history::{Event, Kind, Phase, Process},
    report::Requirement,
    workload::{Summary, Workload},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The longest time for which a workload may get no reply to a write or strong read while each partition has a quorum.
pub const UNAVAILABLE_MAX: Duration = Duration::from_secs(15);
/// Minimum number of successful operations of each kind.
const OK_MIN: u64 = 10;
/// Maximum share of operations with an unknown outcome.
const UNKNOWN_MAX: f64 = 0.3;

/// Returns the result of a check of the whole cluster, with a violation for each of `problems`. `count` says what was
/// checked, and how many of it.
#[must_use]
pub fn check_result(checker: &str, problems: &[String], count: (&str, u64)) -> CheckResult {
    let violation = |what: &String| Violation {
        what: what.clone(),
        kind: checker.to_owned(),
        key: None,
        events: Vec::new(),
        window_ns: (0, 0),
    };
    CheckResult {
        checker: checker.to_owned(),
        valid: if problems.is_empty() { Valid::True } else { Valid::False },
        violations: problems.iter().take(VIOLATIONS_MAX).map(violation).collect(),
        counts: BTreeMap::from([(count.0.to_owned(), count.1)]),
    }
}

/// Checks that each workload got replies to writes or strong reads at least every [`UNAVAILABLE_MAX`]. Times in which a
/// fault hit all nodes do not count.
#[must_use]
pub fn availability(workloads: &[(String, Vec<Event>)]) -> CheckResult {
    let mut problems = Vec::new();
    let mut replies = 0;
    for (name, events) in workloads {
        let answered =
            |event: &&Event| event.kind == Kind::Ok && event.phase == Phase::Main && event.mode().mode.is_strong();
        let outage = |event: &&Event| event.process == Process::Nemesis && event.value["outage"] == true;
        let excused: Vec<u64> = events.iter().filter(outage).map(|event| event.time).collect();
        let times: Vec<u64> = events.iter().filter(answered).map(|event| event.time).collect();
        replies += times.len() as u64;
        for (from, to) in times.iter().zip(times.iter().skip(1)) {
            let length = Duration::from_nanos(to - from);
            let excused = excused.iter().any(|at| at >= from && at <= to);
            if length > UNAVAILABLE_MAX && !excused {
                problems.push(format!(
                    "{name}: no strong answer for {:.1} s, from {:.1} s on, although a majority was whole",
                    length.as_secs_f64(),
                    Duration::from_nanos(*from).as_secs_f64()
                ));
            }
        }
    }
    check_result("availability", &problems, ("strong answers", replies))
}

/// Counts how often partitions changed their leader, as far as replies show it: each further term of a partition is a
/// change.
#[must_use]
pub fn leader_changes<'a>(events: impl Iterator<Item = &'a Event>) -> u64 {
    let served = events.filter_map(|event| event.srv.as_ref());
    let terms: BTreeSet<(u64, u64)> = served.filter_map(|srv| srv.part.zip(srv.term)).collect();
    let partitions: BTreeSet<u64> = terms.iter().map(|(part, _)| *part).collect();
    (terms.len() - partitions.len()) as u64
}

/// What happened during a run.
#[derive(Debug)]
pub struct RunFacts<'a> {
    /// The requested faults.
    pub requested: &'a [Fault],
    /// How often each fault was installed.
    pub installed: &'a BTreeMap<Fault, u64>,
    /// Faults that are not possible with these settings, and why.
    pub skipped: &'a BTreeMap<Fault, String>,
    /// Faults that could not be installed at some time, each with its latest reason.
    pub failed: &'a BTreeMap<Fault, String>,
    /// How often partitions changed their leader.
    pub leader_changes: u64,
    /// How many snapshots replicas received.
    pub snapshots: u64,
    /// How often each client that the cluster must refuse was refused.
    pub refused: &'a BTreeMap<&'static str, u64>,
    /// The operations of each workload.
    pub summaries: &'a [(Workload, Summary)],
}

/// Returns what must have happened in a run, and whether it did.
#[must_use]
pub fn requirements(facts: &RunFacts<'_>) -> Vec<Requirement> {
    let requirement = |name: String, want: String, got: String, ok: bool| Requirement { name, want, got, ok };
    let mut requirements = Vec::new();
    for fault in facts.requested {
        let count = facts.installed.get(fault).copied().unwrap_or(0);
        let got = match facts.skipped.get(fault) {
            Some(why) if count == 0 => format!("skipped: {why}"),
            _ => match facts.failed.get(fault) {
                Some(why) if count == 0 => format!("0, in vain: {why}"),
                _ => count.to_string(),
            },
        };
        let ok = count > 0 || facts.skipped.contains_key(fault);
        requirements.push(requirement(format!("fault {fault}"), "at least 1".to_owned(), got, ok));
    }
    let any = |has_effect: fn(Fault) -> bool| facts.installed.keys().any(|fault| has_effect(*fault));
    for (name, count, is_required) in [
        ("leaders changed", facts.leader_changes, any(Fault::moves_leaders)),
        ("snapshots installed", facts.snapshots, any(Fault::needs_snapshots)),
    ] {
        if is_required {
            requirements.push(requirement(name.to_owned(), "at least 1".to_owned(), count.to_string(), count > 0));
        }
    }
    for (shows, count) in facts.refused {
        let name = format!("refused: {shows}");
        requirements.push(requirement(name, "at least 1".to_owned(), count.to_string(), *count > 0));
    }
    for (workload, summary) in facts.summaries {
        for f in operations(*workload) {
            let count = summary.ok_of(f);
            requirements.push(requirement(
                format!("{workload}: {f}"),
                format!("{OK_MIN} ok"),
                count.to_string(),
                count >= OK_MIN,
            ));
        }
        if *workload == Workload::Levels {
            let count = summary.follower_reads;
            let name = format!("{workload}: reads served by followers");
            requirements.push(requirement(name, "at least 1".to_owned(), count.to_string(), count > 0));
        }
        let share = summary.unknown_ratio();
        let name = format!("{workload}: outcome unknown");
        let (want, got) = (format!("below {:.0} %", UNKNOWN_MAX * 100.0), format!("{:.1} %", share * 100.0));
        requirements.push(requirement(name, want, got, share < UNKNOWN_MAX));
    }
    requirements
}

/// The operations that a workload consists of.
const fn operations(workload: Workload) -> &'static [&'static str] {
    match workload {
        Workload::Register | Workload::Levels => &["read", "write", "cas", "delete"],
        Workload::Counter => &["read", "incr"],
        Workload::Rows => &["write", "delete", "scan"],
        Workload::Bank => &["scan", "batch", "count"],
        Workload::Transfers => &["read", "batch", "snapshot", "count"],
        Workload::Transactions => &["txn"],
        Workload::Leases => &["lease", "write", "read"],
        Workload::History => &["write", "delete", "snapshot", "backup"],
        Workload::Watch => &["write", "delete", "watch"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proof::history::Served;
    use serde_json::json;

    fn ok_at(seconds: u64) -> Event {
        let event = Event::new(Process::Client(0), Kind::Ok, "write");
        Event { time: seconds * 1_000_000_000, ..event }
    }

    #[test]
    fn a_long_time_without_replies_is_a_violation_unless_a_fault_hit_all_nodes() {
        let events = vec![ok_at(1), ok_at(10), ok_at(40)];
        let verdict = availability(&[("register".to_owned(), events.clone())]);
        assert_eq!(verdict.valid, Valid::False);
        assert!(verdict.violations[0].what.contains("30.0 s"), "{:?}", verdict.violations);
        let mut excused = events;
        let hit = Event::new(Process::Nemesis, Kind::Info, "restart-all");
        excused.insert(2, Event { time: 11_000_000_000, value: json!({ "outage": true }), ..hit });
        assert_eq!(availability(&[("register".to_owned(), excused)]).valid, Valid::True);
    }

    #[test]
    fn each_further_term_of_a_partition_is_a_leader_change() {
        let served = |part, term| {
            let srv = Served { part: Some(part), term: Some(term), ..Served::default() };
            Event { srv: Some(srv), ..ok_at(1) }
        };
        assert_eq!(leader_changes([served(1, 1), served(2, 4), served(1, 1)].iter()), 0);
        assert_eq!(leader_changes([served(1, 1), served(2, 4), served(1, 2)].iter()), 1);
    }

    #[test]
    fn missing_faults_and_operations_fail_a_requirement() {
        let (installed, skipped) = (BTreeMap::from([(Fault::Kill, 1)]), BTreeMap::new());
        let failed = BTreeMap::from([(Fault::Split, "too small".to_owned())]);
        let summaries = [(Workload::Counter, Summary::default())];
        let requirements = requirements(&RunFacts {
            requested: &[Fault::Kill, Fault::Pause, Fault::Split],
            installed: &installed,
            skipped: &skipped,
            failed: &failed,
            leader_changes: 0,
            snapshots: 0,
            refused: &BTreeMap::from([("no token", 0), ("a plain connection", 1)]),
            summaries: &summaries,
        });
        let unmet: Vec<&str> = requirements.iter().filter(|one| !one.ok).map(|one| one.name.as_str()).collect();
        let of_counter = ["counter: read", "counter: incr"];
        assert_eq!(unmet[..4], ["fault pause", "fault divide", "leaders changed", "snapshots installed"]);
        assert_eq!((unmet[4], &unmet[5..]), ("refused: no token", &of_counter[..]));
        assert!(requirements.iter().any(|requirement| requirement.got.contains("too small")), "{requirements:?}");
    }
}
