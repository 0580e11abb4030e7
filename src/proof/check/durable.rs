//! Checks that no acknowledged write is lost: the strong reads and scans of the final phase must find all of them. That
//! phase comes after all faults, and after a restart of all nodes.
//!
//! If no strong read or scan of the final phase covers a key with an acknowledged write, the result is unknown.

use super::{
    CheckResult, Findings, counter,
    levels::check_read,
    ops::{History, KeyOp, Op, Outcome},
    rows::check_rows,
    scans::{key_order, scanned_rows, scans},
    writes::WriteIndex,
};
use crate::history::Phase;
use std::collections::BTreeSet;

fn is_final(op: &Op<'_>) -> bool {
    op.invoke.phase == Phase::Final && op.is_strong() && op.outcome() == Outcome::Ok
}

/// Checks the reads and scans of the final phase.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let scans = scans(history);
    let index = WriteIndex::of(history, &scanned_rows(&scans));
    let order = key_order(&index);
    let mut findings = Findings::default();
    let mut keys_read: BTreeSet<String> = BTreeSet::new();
    for op in history.ops.iter().filter(|op| op.f() == "read" && is_final(op)) {
        keys_read.extend(op.invoke.key.clone());
        check_read(&index, op, &mut findings);
    }
    for scan in scans.iter().filter(|scan| is_final(&scan.op)) {
        keys_read.extend(scan.reads(&order).into_iter().map(|(key, _)| key));
        check_rows(scan, &index, &order, &mut findings);
    }
    counter::check_values(history, |op| op.f() == "read" && is_final(op), &mut findings);
    let mut written: BTreeSet<&str> = BTreeSet::new();
    for op in history.ops.iter().filter(|op| op.outcome() == Outcome::Ok) {
        let is_write = |key_op: &KeyOp| matches!(key_op, KeyOp::Write(_) | KeyOp::Cas(..) | KeyOp::Increment(..));
        written.extend(op.key_ops().into_iter().filter(|(_, key_op)| is_write(key_op)).map(|(key, _)| key));
    }
    findings.count("keys written", written.len() as u64);
    findings.count("keys looked at", keys_read.len() as u64);
    for key in written.into_iter().filter(|key| !keys_read.contains(*key)) {
        findings.unknown("not-looked-at", Some(key), "no strong read of the final phase looked at it".to_owned());
    }
    findings.result("durable", &["keys looked at"])
}
