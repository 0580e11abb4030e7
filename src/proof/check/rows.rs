//! Checks scans: the rows must be in order, without duplicates, within the range and the limit. No row may be missing
//! or stale.
//!
//! A scan counts as a read of every key in the range that it covers. If it says that there is more, that range ends at
//! its last row. Each of these reads took place at some moment during the scan. A scan is not a snapshot, because it
//! reads partitions and pages one after the other.
//!
//! Keys are ordered by their bytes. A key in the form `b64:…` stands for the bytes that it encodes.

use super::{
    CheckResult, Findings,
    levels::check_read,
    ops::{History, Op, Outcome, text},
    writes::{KeyRead, KeyWrites, WriteIndex, bound_ns},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use meridian_base::words::counted;
use serde_json::Value as Json;
use std::{collections::BTreeMap, ops::Bound};

/// A scan that succeeded.
#[derive(Debug)]
pub(super) struct Scan<'a> {
    pub(super) op: Op<'a>,
    /// Keys and values, in the order in which they were returned.
    pub(super) rows: Vec<(String, Option<String>)>,
    /// The number of pages.
    pub(super) pages: usize,
    from: Vec<u8>,
    to: Option<Vec<u8>>,
    is_reverse: bool,
    limit: Option<u64>,
    /// Whether there may be more than it returned.
    has_more: bool,
}

/// The bytes that a key of a history stands for.
fn bytes(key: &str) -> Vec<u8> {
    let decoded = key.strip_prefix("b64:").and_then(|coded| BASE64.decode(coded).ok());
    decoded.unwrap_or_else(|| key.as_bytes().to_vec())
}

/// The scans of a history that succeeded.
pub(super) fn scans<'a>(history: &History<'a>) -> Vec<Scan<'a>> {
    let succeeded = history.ops.iter().filter(|op| op.f() == "scan" && op.outcome() == Outcome::Ok);
    succeeded.filter_map(|op| scan(op, &op.invoke.value, &op.completion?.value)).collect()
}

fn scan<'a>(op: &Op<'a>, argument: &Json, result: &Json) -> Option<Scan<'a>> {
    let row = |row: &Json| Some((row.get(0)?.as_str()?.to_owned(), row.get(1).and_then(text)));
    let rows: Vec<_> = result["kvs"].as_array()?.iter().filter_map(row).collect();
    let limit = argument["limit"].as_u64();
    Some(Scan {
        op: *op,
        pages: result["pages"].as_array().map_or(1, Vec::len),
        from: argument["from"].as_str().map(bytes).unwrap_or_default(),
        to: argument["to"].as_str().map(bytes),
        is_reverse: argument["reverse"].as_bool().unwrap_or_default(),
        limit,
        has_more: result["more"].as_bool().unwrap_or_else(|| limit.is_some_and(|limit| rows.len() as u64 >= limit)),
        rows,
    })
}

/// The keys of a history, ordered by their bytes.
pub(super) fn key_order<'a>(index: &WriteIndex<'a>) -> BTreeMap<Vec<u8>, &'a str> {
    index.keys.keys().map(|key| (bytes(key), *key)).collect()
}

/// All rows that scans returned, as reads of single keys.
pub(super) fn scanned_rows<'a>(scans: &[Scan<'a>]) -> Vec<(String, KeyRead<'a>)> {
    let rows = scans.iter().flat_map(|scan| scan.rows.iter().map(move |row| (scan.op, row)));
    rows.map(|(op, (key, value))| (key.clone(), KeyRead { op, value: value.clone(), version: None })).collect()
}

impl<'a> Scan<'a> {
    /// Whether a key is in the range of the scan.
    fn contains(&self, key: &[u8]) -> bool {
        key >= self.from.as_slice() && self.to.as_ref().is_none_or(|to| key < to.as_slice())
    }

    /// The scan as reads of single keys: one for each returned row, and one for each other key of the history in the
    /// range that the scan covers. The latter have found no row.
    pub(super) fn reads(&self, order: &BTreeMap<Vec<u8>, &'a str>) -> Vec<(String, KeyRead<'a>)> {
        let mut values: BTreeMap<&str, Option<String>> =
            self.rows.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();
        let last = self.rows.last().map(|(key, _)| bytes(key));
        let (mut from, mut to) = (Bound::Included(self.from.clone()), Bound::Unbounded);
        if let Some(end) = &self.to {
            to = Bound::Excluded(end.clone());
        }
        match (self.has_more, last, self.is_reverse) {
            (false, ..) => {}
            (true, Some(last), false) => to = Bound::Included(last),
            (true, Some(last), true) => from = Bound::Included(last),
            (true, None, _) => to = Bound::Excluded(self.from.clone()),
        }
        let is_empty = match (&from, &to) {
            (Bound::Included(from), Bound::Included(to)) => from > to,
            (Bound::Included(from), Bound::Excluded(to)) => from >= to,
            _ => false,
        };
        if !is_empty {
            for key in order.range((from, to)).map(|(_, key)| *key) {
                values.entry(key).or_insert(None);
            }
        }
        let read = |(key, value): (&str, _)| (key.to_owned(), KeyRead { op: self.op, value, version: None });
        values.into_iter().map(read).collect()
    }
}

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
