//! Checks that each acknowledged increment was applied exactly once, although clients repeat increments whose replies
//! are lost.
//!
//! A value of the counter must lie between two sums: that of all increments that had certainly been applied, and that
//! of all increments that had begun. Example: three increments by 1 have begun, and two of them were acknowledged. Then
//! a read must return 2 or 3. With 1, an increment was lost; with 4, one was applied twice. Two increments never return
//! the same value.
//!
//! All increments must be positive. Otherwise the result is unknown. A value that is written in the load phase is the
//! initial value.

use super::{
    CheckResult, Findings,
    ops::{History, KeyOp, Op, Outcome, number},
    writes::bound_ns,
};
use crate::history::{Event, Phase};
use std::collections::BTreeMap;

/// The operations on one counter.
#[derive(Default)]
struct Counter<'a> {
    initial: i64,
    /// All increments that have or may have been applied, with the number that they add.
    increments: Vec<(Op<'a>, i64)>,
    values: Vec<Value<'a>>,
    /// An operation that is not allowed on a counter.
    unsupported: Option<Op<'a>>,
}

/// A value that a read or an increment returned.
#[derive(Clone, Copy)]
struct Value<'a> {
    op: Op<'a>,
    /// None if the row was absent.
    value: Option<i64>,
    /// The number that the operation itself added. 0 for reads.
    added: i64,
}

/// Checks every counter.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let mut findings = Findings::default();
    check_values(history, |_| true, &mut findings);
    findings.result("counter", &["increments"])
}

/// Checks the values that some of the operations returned: those for which `which` is true.
pub(super) fn check_values(history: &History<'_>, which: impl Fn(&Op<'_>) -> bool, findings: &mut Findings) {
    for (key, mut counter) in counters(history) {
        counter.values.retain(|value| which(&value.op));
        check_counter(key, &counter, findings);
    }
}

fn counters<'a>(history: &History<'a>) -> BTreeMap<&'a str, Counter<'a>> {
    let mut counters: BTreeMap<&str, Counter<'a>> = BTreeMap::new();
    for op in &history.ops {
        for (key, key_op) in op.key_ops() {
            let counter = counters.entry(key).or_default();
            match key_op {
                KeyOp::Increment(by, result) => {
                    if by <= 0 {
                        counter.unsupported = Some(*op);
                    }
                    counter.increments.push((*op, by));
                    if result.is_some() {
                        counter.values.push(Value { op: *op, value: result, added: by });
                    }
                }
                KeyOp::Write(Some(value)) if op.invoke.phase == Phase::Load && op.outcome() == Outcome::Ok => {
                    match value.parse() {
                        Ok(value) => counter.initial = value,
                        Err(_) => counter.unsupported = Some(*op),
                    }
                }
                KeyOp::Read(None) => counter.values.push(Value { op: *op, value: None, added: 0 }),
                KeyOp::Read(Some(text)) => match number(&text.into()) {
                    value @ Some(_) => counter.values.push(Value { op: *op, value, added: 0 }),
                    None => counter.unsupported = Some(*op),
                },
                KeyOp::Write(_) | KeyOp::Cas(..) | KeyOp::ReadOther(_) => counter.unsupported = Some(*op),
            }
        }
    }
    counters.retain(|_, counter| !counter.increments.is_empty());
    counters
}

/// Turns (time, increment) into (time, sum of all increments up to this time).
fn sums(mut increments: Vec<(u64, i64)>) -> Vec<(u64, i64)> {
    increments.sort_unstable();
    let mut sum = 0;
    increments
        .into_iter()
        .map(|(time, by)| {
            sum += by;
            (time, sum)
        })
        .collect()
}

/// The sum of all increments whose time is `included`, which must be true up to some time and false after it.
fn sum_until(sums: &[(u64, i64)], included: impl Fn(u64) -> bool) -> i64 {
    sums.partition_point(|(time, _)| included(*time)).checked_sub(1).map_or(0, |last| sums[last].1)
}

fn check_counter(key: &str, counter: &Counter<'_>, findings: &mut Findings) {
    if let Some(op) = counter.unsupported {
        findings.unknown("not-a-counter", Some(key), format!("{:?} is not what a counter takes", op.f()));
        return;
    }
    let acked = counter.increments.iter().filter(|(op, _)| op.outcome() == Outcome::Ok);
    let acked = sums(acked.map(|(op, by)| (op.ret(), *by)).collect());
    let begun = sums(counter.increments.iter().map(|(op, by)| (op.call(), *by)).collect());
    findings.count("increments", counter.increments.len() as u64);
    findings.count("reads", counter.values.iter().filter(|value| value.op.f() == "read").count() as u64);
    let mut results: BTreeMap<i64, Op<'_>> = BTreeMap::new();
    for Value { op, value, added } in &counter.values {
        let value = value.unwrap_or(counter.initial);
        let events = op.events();
        if op.f() == "incr"
            && let Some(other) = results.insert(value, *op)
        {
            let what = format!("two increments were both told {value}: one of them is lost");
            let events: Vec<&Event> = other.events().into_iter().chain(events.iter().copied()).collect();
            findings.violation("lost-increment", Some(key), what, &events);
        }
        let max = counter.initial + sum_until(&begun, |time| time <= op.ret());
        if value > max {
            let what = format!("{} {value}, but at most {max} had been called for: one was applied twice", told(op));
            findings.violation("applied-twice", Some(key), what, &events);
        }
        let Some(time) = bound_ns(op).and_then(|bound_ns| op.call().checked_sub(bound_ns)) else { continue };
        let min = counter.initial + added + sum_until(&acked, |ret| ret < time);
        if value < min {
            let what = format!("{} {value}, but at least {min} had been acknowledged", told(op));
            findings.violation("lost-increment", Some(key), what, &events);
        }
    }
    check_order(key, counter, findings);
}

fn told(op: &Op<'_>) -> String {
    format!("a {} was told", op.f())
}

/// Checks that the values of all strong operations increase, and those of each session.
fn check_order(key: &str, counter: &Counter<'_>, findings: &mut Findings) {
    let strong: Vec<_> = counter.values.iter().filter(|value| value.op.is_strong()).copied().collect();
    check_increasing(key, "went-back", &strong, findings);
    let mut sessions: BTreeMap<&str, Vec<Value<'_>>> = BTreeMap::new();
    for value in counter.values.iter().filter(|value| !value.op.is_degraded()) {
        if let Some(session) = value.op.invoke.session.as_deref() {
            sessions.entry(session).or_default().push(*value);
        }
    }
    for values in sessions.values() {
        check_increasing(key, "session-went-back", values, findings);
    }
}

/// Checks that no operation returns less than another one that ended before it began. An increment must return more.
fn check_increasing(key: &str, kind: &str, values: &[Value<'_>], findings: &mut Findings) {
    let (mut calls, mut rets) = (values.to_vec(), values.to_vec());
    calls.sort_by_key(|value| value.op.call());
    rets.sort_by_key(|value| value.op.ret());
    let mut rets = rets.into_iter().peekable();
    let mut highest: Option<Value<'_>> = None;
    for Value { op, value, .. } in calls {
        while let Some(earlier) = rets.next_if(|earlier| earlier.op.ret() < op.call()) {
            if highest.is_none_or(|highest| highest.value < earlier.value) {
                highest = Some(earlier);
            }
        }
        if let Some(earlier) = highest
            && (value < earlier.value || (value == earlier.value && op.f() == "incr"))
        {
            let show = |value: Option<i64>| value.map_or_else(|| "nothing".to_owned(), |value| value.to_string());
            let what = format!("{} {} after {}", told(&op), show(value), show(earlier.value));
            let events: Vec<&Event> = earlier.op.events().into_iter().chain(op.events()).collect();
            findings.violation(kind, Some(key), what, &events);
        }
    }
}
