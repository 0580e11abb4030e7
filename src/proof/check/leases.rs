//! Checks rows that are tied to leases: none ends before its lease, and none stays long after it.
//!
//! A lease that was renewed lasts at least for its duration, counted from the beginning of the renewal. The clocks of the
//! nodes can run at different speeds, and differ a little. So a violation is only reported if more than a part of the
//! duration was left (`sure_ns`).
//!
//! A lease that nobody renews lasts longer with each election and each stall of its leader. So only the reads of the final phase
//! show whether a row stays too long, and only if the cluster has worked long enough without a break.

use super::{
    CheckResult, Findings,
    ops::{History, Op, Outcome, number},
};
use crate::history::Phase;
use serde_json::Value as Json;
use std::{collections::BTreeMap, ops::Range};

const MS: u64 = 1_000_000;
/// A row that is read this long after the last attempt to renew its lease, and after its duration, stays too long.
const LATE_NS: u64 = 30_000 * MS;
/// An operation that takes this long shows a stall.
const STALL_NS: u64 = 1_000 * MS;
/// After an election or a stall, holders get time to renew. The rows of overdue leases are removed within this time.
const GRACE_NS: u64 = 3_000 * MS;

/// How long a lease with this duration lasts even if the clocks of the nodes are wrong by as much as the tests make them.
const fn sure_ns(ttl_ms: u64) -> u64 {
    (ttl_ms * 3 / 4).saturating_sub(500) * MS
}

fn ttl_ms(value: Option<&Json>) -> u64 {
    value.and_then(|value| number(&value["ttl_ms"])).map_or(0, i64::unsigned_abs)
}

/// Whether the operation is an answered renewal, or the grant, of a lease that goes on.
fn renewed_ms(op: &Op<'_>) -> Option<u64> {
    let done = op.completion.filter(|_| op.f() == "lease" && op.outcome() == Outcome::Ok)?;
    Some(ttl_ms(Some(&done.value))).filter(|ttl_ms| *ttl_ms > 0)
}

/// Checks all rows with leases. Each key has one lease and is written once.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let mut findings = Findings::default();
    let mut keys: BTreeMap<&str, Vec<&Op<'_>>> = BTreeMap::new();
    for op in &history.ops {
        if let Some(key) = &op.invoke.key {
            keys.entry(key).or_default().push(op);
        }
    }
    let calm = calm_times(history);
    for (key, ops) in keys {
        check_key(key, &ops, &calm, &mut findings);
    }
    findings.result("leases", &["answers while the lease was sure to last"])
}

/// The times in which leases can end: no operation has failed or stalled for [`GRACE_NS`].
fn calm_times(history: &History<'_>) -> Vec<Range<u64>> {
    let mut calm = Vec::new();
    let mut since = 0;
    for op in &history.ops {
        let end = op.completion.map_or_else(|| op.call(), |done| done.time);
        if op.outcome() != Outcome::Ok || end.saturating_sub(op.call()) >= STALL_NS {
            calm.extend((since < op.call()).then(|| since..op.call()));
            since = since.max(end.saturating_add(GRACE_NS));
        }
    }

    calm.push(since..u64::MAX);
    calm
}

/// Whether a lease with this duration must have ended in a time without renewals.
fn is_overdue(unrenewed: Range<u64>, ttl_ms: u64, calm: &[Range<u64>]) -> bool {
    let overlap = |time: &Range<u64>| time.end.min(unrenewed.end).saturating_sub(time.start.max(unrenewed.start));
    unrenewed.end.saturating_sub(unrenewed.start) > ttl_ms * MS + LATE_NS
        && calm.iter().map(overlap).sum::<u64>() > ttl_ms * MS
}

fn check_key(key: &str, ops: &[&Op<'_>], calm: &[Range<u64>], findings: &mut Findings) {
    let written = ops.iter().find(|op| op.f() == "write" && op.outcome() == Outcome::Ok);
    let last_attempt = ops.iter().filter(|op| matches!(op.f(), "lease" | "write"));
    let last_attempt =
        last_attempt.map(|op| op.completion.map_or(u64::MAX, |done| done.time)).max().unwrap_or(u64::MAX);
    for op in ops.iter().filter(|op| op.outcome() == Outcome::Ok) {
        let Some(done) = op.completion else { continue };
        // The latest renewal that was answered before this operation began.
        let renewal = ops.iter().rfind(|renewal| renewal.ret() < op.call() && renewed_ms(renewal).is_some());
        let Some((renewal, ttl_ms)) = renewal.and_then(|renewal| Some((renewal, renewed_ms(renewal)?))) else {
            continue;
        };
        let is_sure = done.time < renewal.call() + sure_ns(ttl_ms);
        let left_ms = (renewal.call() + ttl_ms * MS).saturating_sub(done.time) / MS;
        match op.f() {
            "lease" if is_sure => {
                findings.count("answers while the lease was sure to last", 1);
                if renewed_ms(op).is_none() {
                    let what = format!("the lease has ended {left_ms} ms too early");
                    findings.violation("lease-ended-early", Some(key), what, &[renewal.invoke, done]);
                }
            }
            "read" if is_sure && op.is_strong() => {
                let Some(written) = written.filter(|written| written.ret() < op.call()) else { continue };
                findings.count("answers while the lease was sure to last", 1);
                if done.value.is_null() {
                    let what = format!("the row has ended {left_ms} ms before its lease");
                    findings.violation("row-ended-early", Some(key), what, &[written.invoke, renewal.invoke, done]);
                }
            }
            "read" if op.invoke.phase == Phase::Final && is_overdue(last_attempt..op.call(), ttl_ms, calm) => {
                findings.count("reads long after the end of the lease", 1);
                if !done.value.is_null() {
                    let what = "the row stays although its lease was given up long ago".to_owned();
                    findings.violation("row-ended-late", Some(key), what, &[renewal.invoke, done]);
                }
            }
            _ => {}
        }
    }
}
