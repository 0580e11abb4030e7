//! The data in `report.html`. Operations are stored by column, and each text once, to keep the page small.
//!
//! A browser must open the page quickly. So it contains at most [`OPS_MAX`] operations, and long texts are shortened.
//! Operations of violations come first, and complete. Then come failed, unknown and slow ones, and then a sample of the
//! others that is evenly spread over the run. The page says how many it leaves out.

use super::{
    Figures, Report,
    faults::text,
    leaders::{Leadership, leaders},
    ops::{Op, Outcome},
    stats::bucket_ns,
};
use crate::{
    check::{CheckResult, Valid},
    history::{Event, Served},
};
use serde_json::{Value as Json, json};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of operations in the timeline.
pub(super) const OPS_MAX: usize = 60_000;
/// Maximum number of events that the page lists for a violation.
const VIOLATION_EVENTS_MAX: usize = 200;
/// Maximum length of a text, in characters.
const TEXT_CHARS_MAX: usize = 120;
/// The same for operations of violations.
const VIOLATION_TEXT_CHARS_MAX: usize = 4_000;
/// Maximum number of partitions whose leaders are shown. Those with the most changes are chosen.
const PARTITIONS_MAX: usize = 24;

/// Returns all data for the scripts of the page.
pub(super) fn data(report: &Report, figures: &Figures<'_>) -> Json {
    let named: Vec<BTreeSet<u64>> =
        report.workloads.iter().map(|workload| violation_events(&workload.results)).collect();
    let kept = keep(&figures.ops, &named, bucket_ns(figures.duration_ns), OPS_MAX);
    let mut columns = Columns::default();
    let mut lane_base = 0;
    let mut workloads = Vec::new();
    for (at, workload) in report.workloads.iter().enumerate() {
        let ops = &figures.ops[at];
        let lanes = ops.iter().map(|op| op.lane + 1).max().unwrap_or(0);
        let mut position: BTreeMap<u64, usize> = BTreeMap::new();
        for op in kept[at].iter().map(|kept| &ops[*kept]) {
            let in_full = is_named(op, &named[at]);
            if in_full {
                position.insert(op.invoke.index, columns.len());
                position.extend(op.completion.map(|done| (done.index, columns.len())));
            }
            columns.push(op, lane_base + op.lane, in_full);
        }
        workloads.push(json!({
            "name": workload.run.workload,
            "lanes": lanes,
            "asked": ops.len(),
            "promises": workload.run.promises,
            "verdicts": workload.results.iter().map(|result| result_json(result, &workload.events, &position)).collect::<Vec<_>>(),
        }));
        lane_base += lanes;
    }
    let shown: usize = kept.iter().map(Vec::len).sum();
    json!({
        "verdict": report.outcome(),
        "run": report.run,
        "reproduce": report.reproduce,
        "duration_us": figures.duration_ns / 1_000,
        "workloads": workloads,
        "gates": report.requirements,
        "counts": figures.counts,
        "latency": figures.latencies,
        "bucket_us": bucket_ns(figures.duration_ns) / 1_000,
        "series": figures.series,
        "nodes": nodes(report, figures),
        "faults": figures.faults,
        "outages": figures.outages,
        "leaders": leaders_json(figures),
        "shown": shown,
        "asked": figures.all.len(),
        "ops": columns.json(),
    })
}

/// The indexes of all events that violations list.
fn violation_events(results: &[CheckResult]) -> BTreeSet<u64> {
    let violations = results.iter().flat_map(|result| &result.violations);
    violations.flat_map(|violation| violation.events.iter().take(VIOLATION_EVENTS_MAX)).copied().collect()
}

/// Whether an operation has an event in `named`.
fn is_named(op: &Op<'_>, named: &BTreeSet<u64>) -> bool {
    named.contains(&op.invoke.index) || op.completion.is_some_and(|done| named.contains(&done.index))
}

/// Chooses at most `max` operations for the page. Returns their indexes for each workload.
pub(super) fn keep(ops: &[Vec<Op<'_>>], named: &[BTreeSet<u64>], slow_ns: u64, max: usize) -> Vec<Vec<usize>> {
    let rank = |workload: usize, op: &Op<'_>| match op.outcome {
        _ if is_named(op, &named[workload]) => 0,
        Outcome::Fail | Outcome::Info => 1,
        // Without slow operations, the timeline would show long gaps.
        _ if op.took_ns() >= slow_ns => 1,
        Outcome::Ok | Outcome::Mismatch => 2,
    };
    let mut ranks: [Vec<(usize, usize)>; 3] = [Vec::new(), Vec::new(), Vec::new()];
    for (workload, ops) in ops.iter().enumerate() {
        for (at, op) in ops.iter().enumerate() {
            ranks[rank(workload, op)].push((workload, at));
        }
    }
    let mut kept: Vec<Vec<usize>> = vec![Vec::new(); ops.len()];
    let mut left = max;
    for found in ranks {
        let take = found.len().min(left);
        left -= take;
        // The sample is spread evenly, so that no part of the run looks empty.
        for nth in 0..take {
            let (workload, at) = found[nth * found.len() / take];
            kept[workload].push(at);
        }
    }
    kept.iter_mut().for_each(|kept| kept.sort_unstable());
    kept
}

/// Returns the result of a checker. Its violations refer to operations by their `position` in the timeline.
fn result_json(result: &CheckResult, events: &[Event], position: &BTreeMap<u64, usize>) -> Json {
    let violations = result.violations.iter().map(|violation| {
        let listed = || violation.events.iter().take(VIOLATION_EVENTS_MAX);
        let ops: BTreeSet<usize> = listed().filter_map(|index| position.get(index)).copied().collect();
        let others = listed().filter(|index| !position.contains_key(index));
        let others: Vec<Json> = others.map(|index| event_json(*index, events)).collect();
        json!({
            "kind": violation.kind,
            "what": violation.what,
            "key": violation.key,
            "from_us": violation.window_ns.0 / 1_000,
            "to_us": violation.window_ns.1 / 1_000,
            "ops": ops,
            "others": others,
            "left_out": violation.events.len().saturating_sub(VIOLATION_EVENTS_MAX),
        })
    });
    json!({
        "checker": result.checker,
        "valid": match result.valid { Valid::True => "true", Valid::False => "false", Valid::Unknown => "unknown" },
        "looked_at": result.counts,
        "violations": violations.collect::<Vec<_>>(),
    })
}

/// Describes an event that does not belong to a client, or that is not in the history.
fn event_json(index: u64, events: &[Event]) -> Json {
    let event = usize::try_from(index).ok().and_then(|at| events.get(at));
    let said = event.map(|event| format!("{} {}", event.f, shorten(&text(&event.value), TEXT_CHARS_MAX)));
    json!({ "index": index, "time_us": event.map(|event| event.time / 1_000), "said": said })
}

fn shorten(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((at, _)) => format!("{}… ({} bytes)", &text[..at], text.len()),
        None => text.to_owned(),
    }
}

/// The names of all nodes that occur in the run.
fn nodes(report: &Report, figures: &Figures<'_>) -> BTreeSet<String> {
    let runs = report.workloads.iter().map(|workload| &workload.run).chain([&report.run]);
    let mut nodes: BTreeSet<String> = runs.flat_map(|run| run.nodes.iter().cloned()).collect();
    nodes.extend(figures.faults.iter().flat_map(|fault| fault.nodes.iter().cloned()));
    nodes
}

fn leaders_json(figures: &Figures<'_>) -> Vec<Json> {
    let mut partitions: Vec<(u64, Vec<Leadership>)> = leaders(&figures.all).into_iter().collect();
    partitions.sort_by_key(|(_, leaderships)| std::cmp::Reverse(leaderships.len()));
    partitions.truncate(PARTITIONS_MAX);
    partitions.sort_by_key(|(part, _)| *part);
    partitions.into_iter().map(|(part, leaderships)| json!({ "part": part, "leaderships": leaderships })).collect()
}

/// The text fields of an operation, each with at most `chars_max` characters.
fn texts(op: &Op<'_>, chars_max: usize) -> [(&'static str, Option<String>); 13] {
    let (invoke, done) = (op.invoke, op.completion);
    let srv = done.and_then(|done| done.srv.as_ref());
    let read = invoke.read.map(|read| match read.bound_ms {
        Some(bound_ms) => format!("{} ≤ {bound_ms} ms", read.mode.name()),
        None => read.mode.name().to_owned(),
    });
    let answer = done.filter(|_| op.outcome.answered()).map(|done| done.observed.as_ref().unwrap_or(&done.value));
    // A reply that equals the argument is left out. But null in the reply to a read means that the row is absent.
    let answer = answer.filter(|answer| **answer != invoke.value || invoke.f == "read");
    let said = done.and_then(|done| done.error.as_ref()).map(|error| match error.msg.as_str() {
        "" => error.code.clone(),
        msg => format!("{}: {msg}", error.code),
    });
    [
        ("f", Some(invoke.f.clone())),
        ("class", Some(op.class.to_string())),
        ("read", read),
        ("key", invoke.key.as_ref().map(|key| shorten(key, chars_max))),
        ("arg", (!invoke.value.is_null()).then(|| shorten(&text(&invoke.value), chars_max))),
        ("res", answer.map(|answer| shorten(&text(answer), chars_max))),
        ("error", said.map(|said| shorten(&said, chars_max))),
        ("session", invoke.session.clone()),
        ("req", invoke.req.clone()),
        ("asked_node", invoke.node.clone()),
        ("node", srv.and_then(|srv| srv.node.clone())),
        ("role", srv.and_then(|srv| srv.role.clone())),
        // As text, because numbers in JavaScript have only 53 bits.
        ("version", srv.and_then(|srv| srv.version).map(|version| version.to_string())),
    ]
}

/// The numeric fields of an operation.
fn numbers(op: &Op<'_>) -> [(&'static str, Option<i64>); 12] {
    let done = op.completion;
    let srv = done.and_then(|done| done.srv.as_ref());
    let of_srv = |field: fn(&Served) -> Option<u64>| srv.and_then(field).map(u64::cast_signed);
    [
        ("took", Some((op.took_ns() / 1_000).cast_signed())),
        ("process", Some(op.process.cast_signed())),
        ("outcome", Some(op.outcome as i64)),
        ("index", Some(op.invoke.index.cast_signed())),
        ("done", done.map(|done| done.index.cast_signed())),
        ("attempts", done.and_then(|done| done.attempts).map(i64::from)),
        ("part", of_srv(|srv| srv.part)),
        ("epoch", of_srv(|srv| srv.epoch)),
        ("term", of_srv(|srv| srv.term)),
        ("log", of_srv(|srv| srv.log)),
        ("lag_ms", of_srv(|srv| srv.lag_ms)),
        ("degraded", of_srv(|srv| srv.degraded.filter(|degraded| *degraded).map(u64::from))),
    ]
}

/// Operations by column: one list for each field. A text is stored as its position in `texts`, counted from 1. 0 means
/// none.
#[derive(Default)]
struct Columns {
    texts: Vec<String>,
    index_of: BTreeMap<String, usize>,
    columns: BTreeMap<&'static str, Vec<Json>>,
    last_start_us: u64,
}

impl Columns {
    fn len(&self) -> usize {
        self.columns.get("start").map_or(0, Vec::len)
    }

    fn text(&mut self, text: Option<String>) -> usize {
        let Some(text) = text else { return 0 };
        if let Some(index) = self.index_of.get(&text) {
            return *index;
        }
        self.texts.push(text.clone());
        self.index_of.insert(text, self.texts.len());
        self.texts.len()
    }

    fn push(&mut self, op: &Op<'_>, lane: usize, in_full: bool) {
        for (name, text) in texts(op, if in_full { VIOLATION_TEXT_CHARS_MAX } else { TEXT_CHARS_MAX }) {
            let index = self.text(text);
            self.columns.entry(name).or_default().push(index.into());
        }
        let start_us = op.invoke.time / 1_000;
        // The difference to the operation before is shorter than the time itself.
        let start = Some(start_us.wrapping_sub(self.last_start_us).cast_signed());
        self.last_start_us = start_us;
        let placed = [("start", start), ("lane", Some(lane as i64))];
        for (name, number) in placed.into_iter().chain(numbers(op)) {
            self.columns.entry(name).or_default().push(number.map_or_else(|| Json::from(""), Json::from));
        }
    }

    /// Returns the columns. A column with the same value for all operations is stored as that value.
    fn json(self) -> Json {
        let length = self.len();
        let columns = self.columns.into_iter().map(|(name, column)| {
            let all_same = column.windows(2).all(|pair| pair[0] == pair[1]);
            let value = match column.first() {
                Some(first) if all_same && length > 1 => first.clone(),
                _ => Json::from(column),
            };
            (name.to_owned(), value)
        });
        json!({ "length": length, "columns": columns.collect::<serde_json::Map<_, _>>(), "texts": self.texts })
    }
}
