//! Checks errors that other operations prove wrong. A client that reaches a quorum must get answers, whichever node it asked
//! first.

use super::{
    Findings,
    ops::{History, Op, Outcome},
};
use crate::history::Event;
use std::collections::BTreeMap;

/// A library counts as locked out after this many reads of one key have failed in a row, over [`LOCKED_OUT_NS`].
const LOCKED_OUT_READS: usize = 5;
/// Much longer than a library needs to find a new map or a new leader.
const LOCKED_OUT_NS: u64 = 10_000_000_000;

pub(super) fn check(history: &History<'_>, findings: &mut Findings) {
    check_keyspace(history, findings);

    let mut keys: BTreeMap<&str, Vec<&Op<'_>>> = BTreeMap::new();
    for op in history.ops.iter().filter(|op| op.f() == "read" && op.is_strong()) {
        keys.entry(op.invoke.key.as_deref().unwrap_or_default()).or_default().push(op);
    }
    for (key, reads) in keys {
        check_libraries(key, &reads, findings);
    }
}

fn has_error(op: &Op<'_>, code: &str) -> bool {
    op.completion.and_then(|done| done.error.as_ref()).is_some_and(|error| error.code == code)
}

/// A history has one keyspace. It exists from its first answer to its last one.
fn check_keyspace(history: &History<'_>, findings: &mut Findings) {
    let mut answered = history.ops.iter().filter(|op| op.outcome() == Outcome::Ok && op.is_strong());
    let (Some(first), Some(last)) = (answered.next(), answered.next_back()) else { return };

    for op in history.ops.iter().filter(|op| has_error(op, "KEYSPACE_UNKNOWN")) {
        if first.ret() < op.call() && op.ret() < last.call() {
            let what = format!("a {} got KEYSPACE_UNKNOWN, although the keyspace existed", op.f());
            let events: Vec<&Event> = [first, op, last].into_iter().flat_map(Op::events).collect();
            findings.violation("keyspace-denied", op.invoke.key.as_deref(), what, &events);
        }
    }
}

/// Looks for libraries that keep finding no leader, while single nodes answer reads of the same key. The operations of a
/// library name no node.
fn check_libraries(key: &str, reads: &[&Op<'_>], findings: &mut Findings) {
    let answered: Vec<_> = reads.iter().filter(|op| op.invoke.node.is_some() && op.outcome() == Outcome::Ok).collect();
    let is_answered_during = |failed: &Op<'_>| {
        let next = answered.partition_point(|op| op.call() < failed.call());
        answered.get(next).is_some_and(|op| op.ret() < failed.ret())
    };

    let mut failures: Vec<&Op<'_>> = Vec::new();
    for op in reads.iter().filter(|op| op.invoke.node.is_none()) {
        if op.outcome() == Outcome::Ok {
            failures.clear();
        } else if has_error(op, "LEADER_UNKNOWN") && is_answered_during(op) {
            failures.push(op);
            if failures.len() >= LOCKED_OUT_READS && op.call().saturating_sub(failures[0].call()) >= LOCKED_OUT_NS {
                let what =
                    format!("{} reads of a library in a row found no leader, while nodes answered", failures.len());
                return findings.violation("locked-out", Some(key), what, &[failures[0].invoke, op.invoke]);
            }
        }
    }
}
