//! Checks linearizability: for each key there must be an order of its operations in which each one takes effect between
//! its beginning and its end, and finds what the ones before it have left.
//!
//! Each key is checked by itself, because a history is linearizable exactly if its operations on each key are. The
//! checker takes into account linearizable and lease reads, and all writes. It searches for an order with
//! `search`.
//!
//! If there is no order, it looks for a small part of the history that has none, so that people can understand the
//! violation.
//!
//! Invariants:
//! * an operation with an unknown outcome may take effect at any time after it began, or never. A failed one has no
//!   effect. A `cas` that did not match counts as a read of the value that it found;
//! * the reported operations have no order even without the rest of the history;
//! * the result is unknown if the search exceeds [`CONFIGURATIONS_MAX`].

use super::{
    CheckResult, Findings,
    ops::{History, KeyOp, Op, PENDING, shown},
    search::{Entry, Role, SearchResult, search},
};
use crate::history::Event;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of configurations that the search visits for one key. This many take some seconds and some hundred
/// megabytes.
pub const CONFIGURATIONS_MAX: u64 = 1_000_000;
/// Maximum number of configurations for all keys of a history.
const CONFIGURATIONS_ALL_MAX: u64 = 8_000_000;
/// Maximum number of searches to make a counterexample smaller.
const SHRINKS_MAX: usize = 3_000;

/// The state of an absent row.
const ABSENT: i64 = i64::MIN;
/// Stands for all values that no operation reads.
const UNREAD: i64 = i64::MIN + 1;
/// The first number for texts, if the other values of the key are numbers.
const FIRST_TEXT: i64 = i64::MIN + 2;

/// A [`KeyOp`] whose values are encoded as numbers, so that the search is fast.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EncodedOp {
    Read(i64),
    ReadOther(i64),
    Write(i64),
    Cas(i64, i64),
    Increment(i64, Option<i64>),
}

/// An operation on the key that is checked.
#[derive(Clone, Copy, Debug)]
struct Step<'a> {
    call: u64,
    ret: u64,
    encoded: EncodedOp,
    op: Op<'a>,
}

/// Checks the operations on each key.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let mut findings = Findings::default();
    let mut left = CONFIGURATIONS_ALL_MAX;
    for (key, key_ops) in by_key(history) {
        let steps = encode(&key_ops);
        findings.count("keys", 1);
        findings.count("operations", steps.len() as u64);
        findings.count("unknown outcomes", steps.iter().filter(|step| step.ret == PENDING).count() as u64);
        let reads = |step: &&Step<'_>| !matches!(step.encoded, EncodedOp::Write(_) | EncodedOp::Increment(_, None));
        findings.count("observations", steps.iter().filter(reads).count() as u64);
        let given = left.min(CONFIGURATIONS_MAX);
        let mut budget = given;
        let result = find_order(&steps, &mut budget);
        left -= given - budget;
        findings.count("configurations", given - budget);
        match result {
            SearchResult::Linearizable => {}
            SearchResult::NotLinearizable => report(key, steps, &mut findings),
            SearchResult::GaveUp => {
                let what = format!("gave up after {given} configurations of {} operations", steps.len());
                findings.unknown("gave-up", Some(key), what);
            }
        }
    }
    findings.result("linear", &["observations"])
}

/// Returns the operations on each key: all writes, and the reads that must be linearizable.
fn by_key<'a>(history: &History<'a>) -> BTreeMap<&'a str, Vec<(Op<'a>, KeyOp)>> {
    let mut keys: BTreeMap<&str, Vec<(Op<'_>, KeyOp)>> = BTreeMap::new();
    for op in &history.ops {
        for (key, key_op) in op.key_ops() {
            if !matches!(key_op, KeyOp::Read(_)) || op.f() != "read" || op.is_strong() {
                keys.entry(key).or_default().push((*op, key_op));
            }
        }
    }
    keys
}

/// Encodes values as numbers. The values of a counter stand for themselves. Other values are numbered in the order in
/// which they occur.
fn encode<'a>(key_ops: &[(Op<'a>, KeyOp)]) -> Vec<Step<'a>> {
    let is_counter = key_ops.iter().any(|(_, key_op)| matches!(key_op, KeyOp::Increment(..)));
    let mut texts: BTreeMap<String, i64> = BTreeMap::new();
    let mut number_of = |value: &Option<String>| {
        let Some(text) = value else { return ABSENT };
        if let Some(number) = text.parse().ok().filter(|_| is_counter) {
            return number;
        }
        let next = texts.len() as i64 + if is_counter { FIRST_TEXT } else { 0 };
        *texts.entry(text.clone()).or_insert(next)
    };
    key_ops
        .iter()
        .map(|(op, key_op)| {
            let encoded = match key_op {
                KeyOp::Read(value) => EncodedOp::Read(number_of(value)),
                KeyOp::ReadOther(value) => EncodedOp::ReadOther(number_of(value)),
                KeyOp::Write(value) => EncodedOp::Write(number_of(value)),
                KeyOp::Cas(old, new) => EncodedOp::Cas(number_of(old), number_of(new)),
                KeyOp::Increment(by, result) => EncodedOp::Increment(*by, *result),
            };
            Step { call: op.call(), ret: op.ret(), encoded, op: *op }
        })
        .collect()
}

/// Returns the state after an operation. None if the operation cannot take effect in this state.
fn apply(state: i64, op: &EncodedOp) -> Option<i64> {
    match *op {
        EncodedOp::Read(value) => (state == value).then_some(state),
        EncodedOp::ReadOther(value) => (state != value).then_some(state),
        EncodedOp::Write(value) => Some(value),
        EncodedOp::Cas(old, new) => (state == old).then_some(new),
        EncodedOp::Increment(by, result) => {
            let before = if state == ABSENT { 0 } else { state };
            before.checked_add(by).filter(|after| result.is_none_or(|result| result == *after))
        }
    }
}

/// The value that an operation reads.
fn value_read(op: EncodedOp) -> Option<i64> {
    match op {
        EncodedOp::Read(value) | EncodedOp::Cas(value, _) => Some(value),
        EncodedOp::Write(_) | EncodedOp::ReadOther(_) | EncodedOp::Increment(..) => None,
    }
}

/// The value that an operation writes.
fn value_written(op: EncodedOp) -> Option<i64> {
    match op {
        EncodedOp::Write(value) | EncodedOp::Cas(_, value) => Some(value),
        EncodedOp::Read(_) | EncodedOp::ReadOther(_) | EncodedOp::Increment(..) => None,
    }
}

/// Searches for an order in which all operations can take effect.
fn find_order(steps: &[Step<'_>], budget: &mut u64) -> SearchResult {
    search(entries(steps), ABSENT, apply, budget)
}

/// Prepares the operations for the search. Values are mostly unique, which allows three simplifications that make the
/// search faster and do not change its result:
/// * a write whose value is read must have taken effect when the first such read ended, so its interval ends there;
/// * a write with an unknown outcome whose value is never read is left out;
/// * all other values that are never read become [`UNREAD`].
fn entries(steps: &[Step<'_>]) -> Vec<Entry<EncodedOp>> {
    // These operations depend on the value that they find without naming it. So it matters which value that is.
    let reads_any_value = |step: &Step<'_>| matches!(step.encoded, EncodedOp::Increment(..) | EncodedOp::ReadOther(_));
    let every_value_matters = steps.iter().any(reads_any_value);
    let mut writers: BTreeMap<i64, usize> = BTreeMap::new();
    let mut first_reads: BTreeMap<i64, u64> = BTreeMap::new();
    for step in steps {
        if let Some(value) = value_written(step.encoded) {
            *writers.entry(value).or_default() += 1;
        }
        if let Some(value) = value_read(step.encoded) {
            let first = first_reads.entry(value).or_insert(PENDING);
            *first = step.ret.min(*first);
        }
    }
    let entry = |step: &Step<'_>| {
        let mut entry = Entry { call: step.call, ret: step.ret, op: step.encoded, role: role(step.encoded) };
        let Some(value) = value_written(step.encoded).filter(|_| !every_value_matters) else { return Some(entry) };
        match first_reads.get(&value) {
            Some(first_read) if value != ABSENT && writers[&value] == 1 => entry.ret = step.ret.min(*first_read),
            Some(_) => {}
            None if step.ret == PENDING => return None,
            None => match step.encoded {
                EncodedOp::Cas(old, _) => entry.op = EncodedOp::Cas(old, UNREAD),
                _ => (entry.op, entry.role) = (EncodedOp::Write(UNREAD), Role::UnreadWrite),
            },
        }
        Some(entry)
    };
    steps.iter().filter_map(entry).collect()
}

fn role(op: EncodedOp) -> Role {
    match op {
        EncodedOp::Read(_) | EncodedOp::ReadOther(_) => Role::Read,
        EncodedOp::Write(_) => Role::BlindWrite,
        EncodedOp::Cas(..) | EncodedOp::Increment(..) => Role::Conditional,
    }
}

/// The operations on a key as they were known at a time. Those that had not ended then are pending.
fn until<'a>(steps: &[Step<'a>], time: u64) -> Vec<Step<'a>> {
    let known = steps.iter().filter(|step| step.call <= time);
    let known = known.map(|step| if step.ret <= time { *step } else { pending(*step) });
    known
        .filter(|step| step.ret != PENDING || !matches!(step.encoded, EncodedOp::Read(_) | EncodedOp::ReadOther(_)))
        .collect()
}

/// The operation as it was known before it ended.
fn pending(mut step: Step<'_>) -> Step<'_> {
    step.ret = PENDING;
    if let EncodedOp::Increment(_, result) = &mut step.encoded {
        *result = None;
    }
    step
}

fn has_no_order(steps: &[Step<'_>], budget: &mut u64) -> bool {
    *budget > 0 && find_order(steps, budget) == SearchResult::NotLinearizable
}

/// Reports a violation, with a part of the operations that is as small as possible and still has no order.
fn report(key: &str, steps: Vec<Step<'_>>, findings: &mut Findings) {
    let mut rets: Vec<u64> = steps.iter().map(|step| step.ret).filter(|ret| *ret != PENDING).collect();
    rets.sort_unstable();
    rets.dedup();
    let mut budget = CONFIGURATIONS_MAX;
    // The end of the first operation with which there is no order any more.
    let at = rets.partition_point(|ret| !has_no_order(&until(&steps, *ret), &mut budget));
    let time = rets.get(at).copied().unwrap_or(PENDING);
    let prefix = until(&steps, time);
    let prefix = if has_no_order(&prefix, &mut budget) { prefix } else { steps };
    let ended_before = prefix.iter().filter(|step| step.ret < time).count();
    let proof = shrink(prefix, &mut budget);
    let last = proof.iter().find(|step| step.ret == time).or_else(|| proof.last());
    let what = last.map_or_else(String::new, |step| {
        let others = proof.len() - 1;
        format!(
            "{} cannot take effect within its interval, after {ended_before} operations that can: it contradicts {others} of them",
            describe(step)
        )
    });
    let events: Vec<&Event> = proof.iter().flat_map(|step| step.op.events()).collect();
    findings.violation("not-linearizable", Some(key), what, &events);
}

/// Removes operations that are not needed to prove that there is no order.
///
/// Each attempt only removes constraints: a read, the condition of a `cas`, all operations on a value, or a write whose
/// value is never read. So if the rest has no order, the whole history has none either.
fn shrink<'a>(steps: Vec<Step<'a>>, budget: &mut u64) -> Vec<Step<'a>> {
    let mut shrink = Shrink { steps, budget, attempts_left: SHRINKS_MAX };
    if shrink.steps.iter().any(|step| matches!(step.encoded, EncodedOp::Increment(..) | EncodedOp::ReadOther(_))) {
        shrink.drop_each(|_, step| matches!(step.encoded, EncodedOp::Read(_) | EncodedOp::ReadOther(_)));
        return shrink.steps;
    }
    let without_condition = |step: &Step<'a>| match step.encoded {
        EncodedOp::Cas(_, new) => Step { encoded: EncodedOp::Write(new), ..*step },
        _ => *step,
    };
    shrink.attempt(shrink.steps.iter().map(without_condition).collect());
    for at in 0..shrink.steps.len() {
        if matches!(shrink.steps[at].encoded, EncodedOp::Cas(..)) {
            let mut rest = shrink.steps.clone();
            rest[at] = without_condition(&rest[at]);
            shrink.attempt(rest);
        }
    }
    let values: BTreeSet<i64> = shrink.steps.iter().filter_map(|step| value_written(step.encoded)).collect();
    for value in values.into_iter().filter(|value| *value != ABSENT) {
        let group = connected(&shrink.steps, value);
        let is_of = |value: Option<i64>| value.is_some_and(|value| group.contains(&value));
        let touches = |step: &&Step<'a>| is_of(value_written(step.encoded)) || is_of(value_read(step.encoded));
        if !group.contains(&ABSENT) {
            shrink.attempt(shrink.steps.iter().filter(|step| !touches(step)).copied().collect());
        }
    }
    shrink.drop_each(|_, step| matches!(step.encoded, EncodedOp::Read(_)));
    shrink.drop_each(|steps, step| match step.encoded {
        EncodedOp::Write(value) => steps.iter().all(|step| value_read(step.encoded) != Some(value)),
        _ => false,
    });
    shrink.steps
}

/// Operations without an order, from which [`shrink`] removes some.
struct Shrink<'a, 'b> {
    steps: Vec<Step<'a>>,
    budget: &'b mut u64,
    attempts_left: usize,
}

impl<'a> Shrink<'a, '_> {
    /// Continues with `rest` if it has no order either.
    fn attempt(&mut self, rest: Vec<Step<'a>>) {
        if self.attempts_left > 0 {
            self.attempts_left -= 1;
            if has_no_order(&rest, self.budget) {
                self.steps = rest;
            }
        }
    }

    /// Tries to remove each operation for which `which` is true, beginning with the last.
    fn drop_each(&mut self, which: impl Fn(&[Step<'a>], &Step<'a>) -> bool) {
        for at in (0..self.steps.len()).rev() {
            if which(&self.steps, &self.steps[at]) {
                let mut rest = self.steps.clone();
                rest.remove(at);
                self.attempt(rest);
            }
        }
    }
}

/// All values that are connected to this one by `cas` operations, directly or through other values.
fn connected(steps: &[Step<'_>], value: i64) -> BTreeSet<i64> {
    let mut group = BTreeSet::from([value]);
    loop {
        let before = group.len();
        for step in steps {
            if let EncodedOp::Cas(old, new) = step.encoded
                && (group.contains(&old) || group.contains(&new))
            {
                group.extend([old, new]);
            }
        }
        if group.len() == before {
            return group;
        }
    }
}

fn describe(step: &Step<'_>) -> String {
    let process = match step.op.invoke.process {
        crate::history::Process::Client(number) => number,
        crate::history::Process::Nemesis => 0,
    };
    let what = step.op.key_ops().into_iter().next().map(|(_, key_op)| match key_op {
        KeyOp::Read(value) => format!("finds {}", shown(value.as_deref())),
        KeyOp::ReadOther(value) => format!("does not find {}", shown(value.as_deref())),
        KeyOp::Write(value) => format!("leaves {}", shown(value.as_deref())),
        KeyOp::Cas(old, new) => format!("finds {} and leaves {}", shown(old.as_deref()), shown(new.as_deref())),
        KeyOp::Increment(by, Some(result)) => format!("adds {by} and gets {result}"),
        KeyOp::Increment(by, None) => format!("adds {by}"),
    });
    format!("the {} of process {process}, which {},", step.op.f(), what.unwrap_or_default())
}
