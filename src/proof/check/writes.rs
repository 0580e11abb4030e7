//! An index of all writes to each key. It answers whether a read may return a certain value, in the time of a binary
//! search.
//!
//! Example: the write of 1 ended at 5 ms, the write of 2 began at 6 ms and ended at 10 ms. A linearizable read that
//! began at 12 ms must not return 1, because the write of 2 came later and ended before the read began.
//!
//! Every violation that it finds is certain. If the values written to a key are unique, it finds nearly all stale
//! reads. A write with an unknown outcome has taken effect at the latest when the first read of its value ended.
//!
//! Counters are not in the index; see [`super::counter`].

use super::ops::{History, KeyOp, Op, Outcome, PENDING, shown};
use crate::history::{Event, Mode};
use std::collections::{BTreeMap, BTreeSet};

const NS_PER_MS: u64 = 1_000_000;

/// A read of one key, by itself or as part of a scan.
#[derive(Clone, Debug)]
pub(super) struct KeyRead<'a> {
    pub(super) op: Op<'a>,
    pub(super) value: Option<String>,
    /// The version of the row, if the reply contains it.
    pub(super) version: Option<u64>,
}

/// Why a read cannot have returned its value.
#[derive(Debug)]
pub(super) struct Anomaly<'a> {
    pub(super) kind: &'static str,
    pub(super) what: String,
    pub(super) events: Vec<&'a Event>,
}

/// Summarizes all writes that were known to have taken effect at a time.
#[derive(Clone, Copy, Debug)]
struct Prefix {
    time: u64,
    /// The write that began last: its beginning and its index.
    latest: (u64, usize),
    /// The write with the highest version: the version and its index.
    highest: (u64, usize),
}

#[derive(Debug)]
pub(super) struct Write<'a> {
    pub(super) op: Op<'a>,
    /// The value written. None if it deleted the row.
    pub(super) value: Option<String>,
    /// The time by which it had certainly taken effect. [`PENDING`] if that is unknown, or if it failed.
    pub(super) effective_by: u64,
}

/// The writes to one key.
#[derive(Debug, Default)]
pub(super) struct KeyWrites<'a> {
    pub(super) writes: Vec<Write<'a>>,
    by_value: BTreeMap<String, Vec<usize>>,
    /// Writes that were acknowledged, by the time of the acknowledgement.
    acked: Vec<Prefix>,
    /// Writes that were acknowledged or whose value a strong read returned, by the time of either.
    observed: Vec<Prefix>,
    /// The same as `acked` and `observed`, without deletes.
    acked_rows: Vec<Prefix>,
    observed_rows: Vec<Prefix>,
    /// Deletes by the time at which they began, with the latest time at which any delete up to this one took effect.
    deletes: Vec<(u64, u64)>,
}

/// The writes to all keys.
#[derive(Debug)]
pub(super) struct WriteIndex<'a> {
    pub(super) keys: BTreeMap<&'a str, KeyWrites<'a>>,
    /// Keys that are used as counters.
    pub(super) counters: BTreeSet<&'a str>,
}

impl<'a> WriteIndex<'a> {
    /// Builds the index. `scanned` are the rows that scans returned; they show which writes have taken effect.
    pub(super) fn of(history: &History<'a>, scanned: &[(String, KeyRead<'a>)]) -> Self {
        let mut index = Self { keys: BTreeMap::new(), counters: BTreeSet::new() };
        let mut reads: BTreeMap<&str, Vec<KeyRead<'a>>> = BTreeMap::new();
        for op in &history.ops {
            index.add_failed(op);
            for (key, key_op) in op.key_ops() {
                let value = match key_op {
                    KeyOp::Write(value) | KeyOp::Cas(_, value) => value,
                    KeyOp::Read(value) => {
                        let version = (op.f() == "read").then(|| op.version()).flatten();
                        reads.entry(key).or_default().push(KeyRead { op: *op, value, version });
                        continue;
                    }
                    KeyOp::ReadOther(_) => continue,
                    KeyOp::Increment(..) => {
                        index.counters.insert(key);
                        continue;
                    }
                };
                index.keys.entry(key).or_default().writes.push(Write { op: *op, value, effective_by: op.ret() });
            }
        }
        for (key, row) in scanned {
            if let Some((key, _)) = index.keys.get_key_value(key.as_str()) {
                reads.entry(key).or_default().push(row.clone());
            }
        }
        for counter in &index.counters {
            index.keys.remove(counter);
        }
        for (key, writes) in &mut index.keys {
            writes.build(reads.get(key).map(Vec::as_slice).unwrap_or_default());
        }
        index
    }

    /// Adds a failed write. A read that returns its value is a violation.
    fn add_failed(&mut self, op: &Op<'a>) {
        if op.outcome() != Outcome::Fail {
            return;
        }
        let invoke = op.invoke;
        let value = match op.f() {
            "write" => super::ops::text(&invoke.value),
            "cas" => invoke.value.get(1).and_then(super::ops::text),
            "batch" => {
                for (key, value) in op.batch().1 {
                    self.keys.entry(key).or_default().writes.push(Write { op: *op, value, effective_by: PENDING });
                }
                return;
            }
            _ => return,
        };
        if let Some(key) = invoke.key.as_deref() {
            self.keys.entry(key).or_default().writes.push(Write { op: *op, value, effective_by: PENDING });
        }
    }
}

impl<'a> KeyWrites<'a> {
    /// Fills in all fields but `writes`.
    fn build(&mut self, reads: &[KeyRead<'a>]) {
        for (at, write) in self.writes.iter().enumerate() {
            if let Some(value) = &write.value {
                self.by_value.entry(value.clone()).or_default().push(at);
            }
        }
        let mut observed: Vec<(u64, usize)> = Vec::new();
        for read in reads {
            let Some(at) = read.value.as_deref().and_then(|value| self.writer(value)) else { continue };
            self.writes[at].effective_by = self.writes[at].effective_by.min(read.op.ret());
            if read.op.is_strong() {
                observed.push((read.op.ret(), at));
            }
        }
        let is_acked = |at: &usize| self.writes[*at].op.outcome() == Outcome::Ok;
        let acked: Vec<(u64, usize)> =
            (0..self.writes.len()).filter(is_acked).map(|at| (self.writes[at].op.ret(), at)).collect();
        observed.extend(&acked);
        let is_row = |(_, at): &(u64, usize)| self.writes[*at].value.is_some();
        let rows = |of: &[(u64, usize)]| of.iter().copied().filter(is_row).collect::<Vec<_>>();
        let (acked_rows, observed_rows) = (rows(&acked), rows(&observed));
        self.acked_rows = self.prefixes(acked_rows);
        self.observed_rows = self.prefixes(observed_rows);
        self.acked = self.prefixes(acked);
        self.observed = self.prefixes(observed);
        let deletes = self.writes.iter().filter(|write| write.value.is_none() && write.op.outcome() != Outcome::Fail);
        let mut deletes: Vec<(u64, u64)> = deletes.map(|write| (write.op.call(), write.effective_by)).collect();
        deletes.sort_unstable();
        let mut latest = 0;
        for delete in &mut deletes {
            latest = latest.max(delete.1);
            delete.1 = latest;
        }
        self.deletes = deletes;
    }

    /// Summarizes the writes up to each time. `effective` has the time at which each write was known to have taken
    /// effect.
    fn prefixes(&self, mut effective: Vec<(u64, usize)>) -> Vec<Prefix> {
        effective.sort_unstable();
        let (mut latest, mut highest) = ((0, usize::MAX), (0, usize::MAX));
        let mut prefix = |(time, at): (u64, usize)| {
            let op = self.writes[at].op;
            if latest.1 == usize::MAX || op.call() > latest.0 {
                latest = (op.call(), at);
            }
            if op.version().is_some_and(|version| version > highest.0) {
                highest = (op.version().unwrap_or_default(), at);
            }
            Prefix { time, latest, highest }
        };
        effective.into_iter().map(&mut prefix).collect()
    }

    /// The index of the write that wrote this value. None if there are several, or none.
    pub(super) fn writer(&self, value: &str) -> Option<usize> {
        match self.by_value.get(value)?.as_slice() {
            [only] => Some(*only),
            _ => None,
        }
    }

    /// Whether a delete can have taken effect after a write that began at `call`, and before a read that ended at
    /// `ret`.
    pub(super) fn may_be_deleted(&self, call: u64, ret: u64) -> bool {
        let before = self.deletes.partition_point(|(called, _)| *called <= ret);
        before > 0 && self.deletes[before - 1].1 >= call
    }

    /// Whether a write of this value can have taken effect after another write that began at `call`.
    pub(super) fn may_follow(&self, value: &str, call: u64) -> bool {
        self.by_value.get(value).is_none_or(|writers| writers.iter().any(|at| self.writes[*at].effective_by >= call))
    }

    /// Checks the value that a read returned. `bound_ns` is the maximum staleness of the read; none if there is no
    /// limit.
    pub(super) fn check_read(&self, read: &KeyRead<'a>, bound_ns: Option<u64>) -> Option<Anomaly<'a>> {
        let ret = read.op.ret();
        if let Some(value) = read.value.as_deref() {
            let anomaly = self.check_origin(value, read);
            if anomaly.is_some() {
                return anomaly;
            }
        }
        let strong = read.op.is_strong();
        let time = read.op.call().checked_sub(bound_ns?)?;
        let newer = match read.value.as_deref() {
            Some(value) => {
                let known = before(if strong { &self.observed } else { &self.acked }, time)?;
                let version = read.version.or_else(|| self.writes[self.writer(value)?].op.version());
                if !self.may_follow(value, known.latest.0) {
                    known.latest.1
                } else if version.is_some_and(|version| version < known.highest.0) {
                    known.highest.1
                } else {
                    return None;
                }
            }
            None => {
                let known = before(if strong { &self.observed_rows } else { &self.acked_rows }, time)?;
                if self.may_be_deleted(known.latest.0, ret) {
                    return None;
                }
                known.latest.1
            }
        };
        Some(self.stale_read(read, newer, bound_ns.unwrap_or_default()))
    }

    /// Checks that the value comes from a write that can have taken effect before the read ended.
    fn check_origin(&self, value: &str, read: &KeyRead<'a>) -> Option<Anomaly<'a>> {
        let none = Vec::new();
        let writers = self.by_value.get(value).unwrap_or(&none);
        let (kind, what) = if writers.is_empty() {
            ("phantom-read", "which nobody has written")
        } else if writers.iter().all(|at| self.writes[*at].op.outcome() == Outcome::Fail) {
            ("aborted-read", "whose write was refused")
        } else if writers.iter().all(|at| self.writes[*at].op.call() > read.op.ret()) {
            ("future-read", "before its write was called")
        } else {
            return None;
        };
        let events =
            writers.iter().take(1).flat_map(|at| self.writes[*at].op.events()).chain(read.op.events()).collect();
        Some(Anomaly { kind, what: format!("found {value:?}, {what}"), events })
    }

    /// Describes a read that should have seen the write with the index `newer`.
    fn stale_read(&self, read: &KeyRead<'a>, newer: usize, bound_ns: u64) -> Anomaly<'a> {
        let newer = &self.writes[newer];
        let seen = read.value.as_deref();
        let kind = match (&newer.value, seen) {
            _ if bound_ns > 0 => "stale-beyond-bound",
            (None, Some(_)) => "resurrected",
            (Some(_), None) => "lost-write",
            _ => "stale-read",
        };
        let known = newer.effective_by.min(newer.op.ret());
        let mut what = format!(
            "found {}, though {} was in effect {} ms before the read was called",
            shown(seen),
            newer.value.as_deref().map_or_else(|| "a delete".to_owned(), |value| format!("{value:?}")),
            read.op.call().saturating_sub(known) / NS_PER_MS
        );
        if bound_ns > 0 {
            what += &format!(", beyond its bound of {} ms", bound_ns / NS_PER_MS);
        }
        let older = seen.and_then(|value| self.writer(value)).map(|at| self.writes[at].op);
        let ops = older.into_iter().chain([newer.op, read.op]);
        Anomaly { kind, what, events: ops.flat_map(|op| op.events()).collect() }
    }
}

/// The last prefix whose time is before `time`.
fn before(prefixes: &[Prefix], time: u64) -> Option<Prefix> {
    let count = prefixes.partition_point(|prefix| prefix.time < time);
    count.checked_sub(1).map(|last| prefixes[last])
}

/// The maximum staleness of a read: the lower one of the limit of its level and the staleness that the reply reports.
/// None if there is no limit.
pub(super) fn bound_ns(op: &Op<'_>) -> Option<u64> {
    let mode = op.invoke.mode();
    let requested = match mode.mode {
        _ if op.is_degraded() => None,
        Mode::Linearizable | Mode::Lease => Some(0),
        Mode::Bounded => mode.bound_ms.map(|bound_ms| bound_ms.saturating_mul(NS_PER_MS)),
        Mode::Session | Mode::Eventual => None,
    };
    let reported = op.completion.and_then(|done| done.srv.as_ref()?.lag_ms);
    let reported = reported.map(|lag_ms| lag_ms.saturating_mul(NS_PER_MS));
    requested.into_iter().chain(reported).min()
}
