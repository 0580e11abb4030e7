//! Checks scans: the rows must be in order, without duplicates, within the range and the limit. No row may be missing
//! or stale.
//!
//! A scan counts as a read of every key in the range that it covers. If it says that there is more, that range ends at
//! its last row. Each of these reads took place at some moment during the scan. A strong scan of one page must also
//! be one moment (`moments.rs`).

use super::{
    CheckResult, Findings,
    levels::check_read,
    ops::History,
    scans::{Scan, bytes, key_order, scanned_rows, scans},
    writes::{KeyWrites, WriteIndex, bound_ns},
};
use meridian_base::words::counted;
use std::collections::BTreeMap;

/// Checks every scan and every read.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let scans = scans(history);
    let index = WriteIndex::of(history, &scanned_rows(&scans));
    let mut findings = Findings::default();
    let order = key_order(&index);
    for scan in &scans {
        findings.count("scans", 1);
        findings.count("rows", scan.rows.len() as u64);
        findings.count("pages", scan.pages as u64);
        check_shape(scan, &mut findings);
        check_rows(scan, &index, &order, &mut findings);
    }
    for op in history.ops.iter().filter(|op| op.f() == "read") {
        check_read(&index, op, &mut findings);
    }
    super::states::check(history, &scans, &index, &mut findings);
    super::moments::check(history, &scans, &index, &mut findings);
    super::answers::check(history, &mut findings);
    findings.result("rows", &["scans", "queries"])
}

/// Checks the order, duplicates, the range and the limit.
fn check_shape(scan: &Scan<'_>, findings: &mut Findings) {
    let events = scan.op.events();
    for pair in scan.rows.windows(2) {
        let (one, two) = (bytes(&pair[0].0), bytes(&pair[1].0));
        if one == two {
            findings.violation(
                "duplicate-row",
                Some(&pair[1].0),
                format!("a scan returned {:?} twice", pair[1].0),
                &events,
            );
        } else if (one > two) != scan.is_reverse {
            let what = format!("a scan returned {:?} before {:?}", pair[0].0, pair[1].0);
            findings.violation("out-of-order", Some(&pair[1].0), what, &events);
        }
    }
    for (key, _) in scan.rows.iter().filter(|(key, _)| !scan.contains(&bytes(key))) {
        let what = format!("a scan returned {key:?}, which is not in the range asked for");
        findings.violation("out-of-range", Some(key), what, &events);
    }
    if let Some(limit) = scan.limit.filter(|limit| scan.rows.len() as u64 > *limit) {
        let what = format!("a scan returned {} with a limit of {limit}", counted(scan.rows.len(), "row"));
        findings.violation("over-limit", None, what, &events);
    }
}

/// Checks that a scan returned the right value for each key: no row is missing, stale, or never written.
pub(super) fn check_rows<'a>(
    scan: &Scan<'a>,
    index: &WriteIndex<'a>,
    order: &BTreeMap<Vec<u8>, &'a str>,
    findings: &mut Findings,
) {
    let bound_ns = bound_ns(&scan.op);
    let no_writes = KeyWrites::default();
    for (name, read) in scan.reads(order) {
        if index.counters.contains(name.as_str()) {
            continue;
        }
        findings.count("keys judged", 1);
        let key = index.keys.get(name.as_str()).unwrap_or(&no_writes);
        if let Some(anomaly) = key.check_read(&read, bound_ns) {
            let kind = match anomaly.kind {
                "phantom-read" => "phantom-row",
                "aborted-read" => "aborted-row",
                "future-read" => "future-row",
                "lost-write" => "missing-row",
                "resurrected" => "resurrected-row",
                "stale-read" => "stale-row",
                other => other,
            };
            findings.violation(kind, Some(&name), format!("a scan {}", anomaly.what), &anomaly.events);
        }
    }
}
