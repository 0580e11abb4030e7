//! The faults of a run, and for each of them the longest time without a reply.
//!
//! Invariants:
//! * the events `installed` and `healed` with the same id belong to one fault. A fault without `healed` lasts to the
//!   end of the run;
//! * an outage begins when the fault begins, or with the last reply after that. It ends with the next reply, even if
//!   the fault was healed long before;
//! * a time in which no client sent requests is no outage.

use super::ops::{Class, Op};
use crate::{
    check::replicas,
    history::{Event, Process},
};
use serde::Serialize;
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};

/// A fault.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Fault {
    /// The id that the nemesis gave it.
    pub id: String,
    /// The kind of fault, such as `kill` or `partition`.
    pub f: String,
    /// The affected nodes. Empty if all are affected.
    pub nodes: Vec<String>,
    /// A description for people.
    pub what: String,
    /// Whether it could not be installed.
    pub skipped: bool,
    /// When it was installed.
    pub from_ns: u64,
    /// When it was healed. None if that never happened.
    pub to_ns: Option<u64>,
}

/// The effect of a fault on a class of operations.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Outage {
    /// The index of the fault in [`faults`]. None for the time without any fault, for comparison.
    pub fault: Option<usize>,
    /// The class.
    pub class: Class,
    /// Operations that were open at some time during the fault.
    pub asked: u64,
    /// Replies during the fault.
    pub answered: u64,
    /// The longest time without a reply, in microseconds.
    pub longest_gap_us: u64,
    /// Whether that time lasts until the end of the run.
    pub never_ended: bool,
    /// The time from the beginning of the fault to the first reply to a request that was sent after it, in
    /// microseconds.
    pub first_ok_us: Option<u64>,
}

/// Returns all faults in the order in which they were installed. The histories of several workloads may contain the
/// same fault; it is returned once.
#[must_use]
pub fn faults<'a>(events: impl IntoIterator<Item = &'a Event>) -> Vec<Fault> {
    let is_fault = |event: &&Event| event.process == Process::Nemesis && event.f != replicas::F;
    let mut events: Vec<&Event> = events.into_iter().filter(is_fault).collect();
    events.sort_by_key(|event| event.time);
    let mut found: Vec<Fault> = Vec::new();
    let mut seen = BTreeSet::new();
    for event in events {
        let field = |name| event.value.get(name).map(text).unwrap_or_default();
        let (id, state) = (field("id"), field("state"));
        if !id.is_empty() && !seen.insert((id.clone(), state.clone())) {
            continue;
        }
        if state == "healed" {
            let healed = found.iter_mut().find(|fault| fault.id == id && !fault.skipped && fault.to_ns.is_none());
            if let Some(fault) = healed {
                fault.to_ns = Some(event.time);
            }
            continue;
        }
        let nodes = event.value.get("nodes").and_then(Json::as_array);
        found.push(Fault {
            id,
            f: event.f.clone(),
            nodes: nodes.map(|nodes| nodes.iter().map(text).collect()).unwrap_or_default(),
            what: field("what"),
            skipped: state == "skipped",
            from_ns: event.time,
            // An event without a state describes something that took no time.
            to_ns: (state != "installed").then_some(event.time),
        });
    }
    found
}

/// Formats a JSON value for people: strings have no quotes.
pub(super) fn text(value: &Json) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns the effect of each fault on each class, and for comparison the longest time without a reply when there was
/// no fault.
#[must_use]
pub fn outages(faults: &[Fault], ops: &[Op<'_>]) -> Vec<Outage> {
    let mut classes: BTreeMap<Class, Vec<&Op<'_>>> = BTreeMap::new();
    for op in ops {
        classes.entry(op.class).or_default().push(op);
    }
    let mut found = Vec::new();
    for (class, mut ops) in classes {
        ops.sort_by_key(|op| op.end_ns);
        let answers: Vec<(u64, u64)> =
            ops.iter().filter(|op| op.outcome.answered()).map(|op| (op.invoke.time, op.end_ns)).collect();
        let gap_ns = longest_gap_without_fault(faults, &answers);
        found.push(Outage {
            asked: ops.len() as u64,
            answered: answers.len() as u64,
            ..no_outage(None, class, gap_ns)
        });
        for (at, fault) in faults.iter().enumerate().filter(|(_, fault)| !fault.skipped) {
            found.push(outage(at, fault, class, &ops, &answers));
        }
    }
    found.sort_by_key(|outage| (outage.fault, outage.class));
    found
}

fn no_outage(fault: Option<usize>, class: Class, longest_gap_ns: u64) -> Outage {
    let longest_gap_us = longest_gap_ns / 1_000;
    Outage { fault, class, asked: 0, answered: 0, longest_gap_us, never_ended: false, first_ok_us: None }
}

/// The longest time between two replies during which there was no fault.
fn longest_gap_without_fault(faults: &[Fault], answers: &[(u64, u64)]) -> u64 {
    let has_fault = |from: u64, to: u64| {
        let overlaps = |fault: &Fault| fault.from_ns <= to && fault.to_ns.is_none_or(|end| from <= end);
        faults.iter().any(|fault| !fault.skipped && overlaps(fault))
    };
    let pairs = answers.windows(2).map(|pair| (pair[0].1, pair[1].1));
    pairs.filter(|(from, to)| !has_fault(*from, *to)).map(|(from, to)| to - from).max().unwrap_or(0)
}

/// The effect of a fault on a class of operations. `answers` has the beginning and end of all `ops` that got a reply.
/// Both are ordered by the end.
fn outage(at: usize, fault: &Fault, class: Class, ops: &[&Op<'_>], answers: &[(u64, u64)]) -> Outage {
    let from = fault.from_ns;
    let to = fault.to_ns.unwrap_or(u64::MAX);
    let mut outage = no_outage(Some(at), class, 0);
    outage.asked = ops.iter().filter(|op| op.end_ns >= from && op.invoke.time <= to).count() as u64;
    if outage.asked == 0 {
        return outage;
    }
    let after = &answers[answers.partition_point(|(_, end)| *end <= from)..];
    outage.first_ok_us = after.iter().find(|(asked, _)| *asked >= from).map(|(_, end)| (end - from) / 1_000);
    let mut since = from;
    let mut longest = 0;
    for (_, end) in after {
        longest = longest.max(end - since);
        since = *end;
        if *end > to {
            break;
        }
        outage.answered += 1;
    }
    // There was no reply after `since`. The outage lasts as long as clients went on sending requests.
    let last = ops.iter().map(|op| op.end_ns).max().unwrap_or(0);
    if since <= to && last.saturating_sub(since) > longest {
        longest = last - since;
        outage.never_ended = true;
    }
    outage.longest_gap_us = longest / 1_000;
    outage
}
