//! Checks rows that are tied to leases: none ends before its lease, and none stays long after it.
//!
//! A lease that was renewed lasts at least for its duration, counted from the beginning of the renewal. The clocks of the
//! nodes can run at different speeds, and differ a little. So a violation is only reported if more than a part of the
//! duration was left (`sure_ns`).
//!
//! A lease that nobody renews can last longer while its partition has no leader. So only the reads of the final phase
//! show whether a row stays too long.

use super::{
    CheckResult, Findings,
    ops::{History, Op, Outcome, number},
};
use crate::history::Phase;
use serde_json::Value as Json;
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;
/// A row that is read this long after the last attempt to renew its lease, and after its duration, stays too long.
const LATE_NS: u64 = 30_000 * MS;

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
    for (key, ops) in keys {
        check_key(key, &ops, &mut findings);
    }
    let is_refused = |op: &&Op<'_>| {
        let error = op.completion.and_then(|done| done.error.as_ref());
        op.f() == "lease" && error.is_some_and(|error| error.code == "VERSION_MISMATCH")
    };
    findings.count("refused before an upgrade", history.ops.iter().filter(is_refused).count() as u64);
    findings.result("leases", &["answers while the lease was sure to last", "refused before an upgrade"])
}

fn check_key(key: &str, ops: &[&Op<'_>], findings: &mut Findings) {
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
            "read"
                if op.invoke.phase == Phase::Final
                    && op.call() > last_attempt.saturating_add(ttl_ms * MS + LATE_NS) =>
            {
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
