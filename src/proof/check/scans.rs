//! The scans of a history, and the keys that each has read.
//!
//! Keys are ordered by their bytes. A key in the form `b64:…` stands for the bytes that it encodes.

use super::{
    ops::{History, Op, Outcome, text},
    writes::{KeyRead, WriteIndex},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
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
    pub(super) is_reverse: bool,
    pub(super) limit: Option<u64>,
    /// Whether there may be more than it returned.
    has_more: bool,
}

/// The bytes that a key of a history stands for.
pub(super) fn bytes(key: &str) -> Vec<u8> {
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
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        key >= self.from.as_slice() && self.to.as_ref().is_none_or(|to| key < to.as_slice())
    }

    /// The scan as reads of single keys: one for each returned row, and one for each other key of the history in the
    /// range that the scan covers. The latter have found no row.
    pub(super) fn reads(&self, order: &BTreeMap<Vec<u8>, &'a str>) -> Vec<(String, KeyRead<'a>)> {
        let mut values: BTreeMap<&str, Option<String>> =
            self.rows.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();
        let last = self.rows.last().map(|(key, _)| bytes(key));
        let mut from = Bound::Included(self.from.clone());
        let mut to = self.to.clone().map_or(Bound::Unbounded, Bound::Excluded);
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
