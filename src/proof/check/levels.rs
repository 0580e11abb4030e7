//! Checks reads at every consistency level:
//! * the value comes from a write that can have taken effect;
//! * it is not older than the level allows, nor older than the reply says;
//! * a session never sees an older state than before;
//! * the versions of a key increase with each write, and each version belongs to one value.
//!
//! An event may have a `session` only if the request contained the session's token and the session took the token of
//! the reply, at any level.
//!
//! A violation is certain: the times, the versions or the log indexes prove it. If a value was written several times,
//! or its write was not acknowledged, the checker may miss a stale read. For strong reads, [`super::linear`] finds it.

use super::{
    CheckResult, Findings,
    ops::{History, KeyOp, Op, Outcome, shown, text},
    writes::{KeyRead, KeyWrites, WriteIndex, bound_ns},
};
use crate::history::Event;
use std::collections::BTreeMap;

/// Checks every read.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let index = WriteIndex::of(history, &[]);
    let mut findings = Findings::default();
    // Versions come first. If they decrease, many reads seem stale, and would fill the list of violations.
    check_versions(history, &index, &mut findings);
    for op in history.ops.iter().filter(|op| op.f() == "read") {
        check_read(&index, op, &mut findings);
    }
    check_sessions(history, &index, &mut findings);
    super::answers::check(history, &mut findings);
    findings.result("levels", &["reads"])
}

/// Checks the value of a single read. Does nothing if the read failed, or if its key is a counter.
pub(super) fn check_read<'a>(index: &WriteIndex<'a>, op: &Op<'a>, findings: &mut Findings) {
    let Some((key, KeyOp::Read(value))) = op.key_ops().into_iter().next() else { return };
    if index.counters.contains(key) {
        return;
    }
    findings.count("reads", 1);
    findings.count(&format!("{:?} reads", op.invoke.mode().mode).to_lowercase(), 1);
    let bound_ns = bound_ns(op);
    findings.count("reads that say how stale they are", u64::from(!op.is_strong() && bound_ns.is_some()));
    let read = KeyRead { op: *op, version: op.version(), value };
    let no_writes = KeyWrites::default();
    if let Some(anomaly) = index.keys.get(key).unwrap_or(&no_writes).check_read(&read, bound_ns) {
        findings.violation(anomaly.kind, Some(key), format!("{} read {}", level(op), anomaly.what), &anomaly.events);
    }
}

/// The name of a read's level, for messages.
fn level(op: &Op<'_>) -> String {
    format!("{:?}", op.invoke.mode().mode).to_lowercase()
}

/// The newest state of a key that a session has seen. Later reads of the session must not return an older one.
#[derive(Clone, Copy, Default)]
struct SeenKey<'a> {
    /// The write that began last, of all that the session has seen or done.
    write: Option<Op<'a>>,
    /// Whether that write left a row. False if it deleted the row.
    is_row: bool,
    /// The highest version that the session has seen.
    version: u64,
}

/// The highest log index that a session has seen of each partition, and the operation that saw it.
type SeenLogs<'a> = BTreeMap<u64, (u64, Option<Op<'a>>)>;

/// Everything that a session has seen.
#[derive(Default)]
struct Session<'a> {
    keys: BTreeMap<&'a str, SeenKey<'a>>,
    logs: SeenLogs<'a>,
}

/// An operation, with what its session had seen when it began.
struct SessionOp<'a> {
    op: Op<'a>,
    seen_key: SeenKey<'a>,
    seen_logs: SeenLogs<'a>,
}

/// Checks that no session sees an older state than before.
fn check_sessions<'a>(history: &History<'a>, index: &WriteIndex<'a>, findings: &mut Findings) {
    let mut sessions: BTreeMap<&str, Session<'a>> = BTreeMap::new();
    let mut open: BTreeMap<u64, SessionOp<'a>> = BTreeMap::new();
    // Operations by the index of each of their events. True for the event that begins the operation.
    let mut ops: BTreeMap<u64, (Op<'a>, bool)> = BTreeMap::new();
    for op in history.ops.iter().filter(|op| op.invoke.session.is_some() && op.outcome() == Outcome::Ok) {
        ops.insert(op.invoke.index, (*op, true));
        if let Some(done) = op.completion {
            ops.insert(done.index, (*op, false));
        }
    }
    for (op, begins) in ops.values() {
        let session = sessions.entry(op.invoke.session.as_deref().unwrap_or_default()).or_default();
        if *begins {
            let seen_key = op.invoke.key.as_deref().and_then(|key| session.keys.get(key)).copied().unwrap_or_default();
            open.insert(op.invoke.index, SessionOp { op: *op, seen_key, seen_logs: session.logs.clone() });
        } else if let Some(session_op) = open.remove(&op.invoke.index) {
            findings.count("session operations", 1);
            check_session_op(index, &session_op, findings);
            session.add(index, op);
        }
    }
}

impl<'a> Session<'a> {
    /// Adds what an operation has seen or written.
    fn add(&mut self, index: &WriteIndex<'a>, op: &Op<'a>) {
        if let Some(srv) = op.completion.and_then(|done| done.srv.as_ref())
            && let (Some(part), Some(log)) = (srv.part, srv.log)
        {
            let seen = self.logs.entry(part).or_default();
            if log > seen.0 {
                *seen = (log, Some(*op));
            }
        }
        for (key, key_op) in op.key_ops() {
            let (write, is_row) = match &key_op {
                KeyOp::Write(value) | KeyOp::Cas(_, value) => (Some(*op), value.is_some()),
                KeyOp::Read(Some(value)) => {
                    let key = index.keys.get(key);
                    (key.and_then(|key| Some(key.writes[key.writer(value)?].op)), true)
                }
                KeyOp::Read(None) | KeyOp::ReadOther(_) | KeyOp::Increment(..) => (None, false),
            };
            let seen = self.keys.entry(key).or_default();
            seen.version = seen.version.max(op.version().unwrap_or_default());
            if let Some(write) = write
                && seen.write.is_none_or(|latest| latest.call() < write.call())
            {
                (seen.write, seen.is_row) = (Some(write), is_row);
            }
        }
    }
}

/// Checks that a read returned no older state than its session had seen before.
fn check_session_op<'a>(index: &WriteIndex<'a>, session_op: &SessionOp<'a>, findings: &mut Findings) {
    let SessionOp { op, seen_key, seen_logs } = session_op;
    if op.is_degraded() || op.f() != "read" {
        return;
    }
    let srv = op.completion.and_then(|done| done.srv.as_ref());
    if let Some((part, log)) = srv.and_then(|srv| Some((srv.part?, srv.log?)))
        && let Some((seen, Some(by))) = seen_logs.get(&part)
        && log < *seen
    {
        let what = format!("read p{part} at {log} after its session had seen it at {seen}");
        let events: Vec<&Event> = by.events().into_iter().chain(op.events()).collect();
        findings.violation("session-went-back", op.invoke.key.as_deref(), what, &events);
        return;
    }
    let Some((name, KeyOp::Read(value))) = op.key_ops().into_iter().next() else { return };
    let Some((key, write)) = index.keys.get(name).zip(seen_key.write) else { return };
    let is_older = match value.as_deref() {
        Some(value) => {
            let has_older_version = op.version().is_some_and(|version| version < seen_key.version);
            has_older_version || !key.may_follow(value, write.call())
        }
        None => seen_key.is_row && !key.may_be_deleted(write.call(), op.ret()),
    };
    if is_older {
        let what = format!(
            "{} read found {} after its session had seen or written {}",
            level(op),
            shown(value.as_deref()),
            value_written(&write, name)
        );
        let older = value.as_deref().and_then(|value| key.writer(value)).map(|at| key.writes[at].op);
        let ops = older.into_iter().chain([write, *op]);
        let events: Vec<&Event> = ops.flat_map(|op| op.events()).collect();
        findings.violation("session-went-back", Some(name), what, &events);
    }
}

/// The value that a write left in this key, for messages.
fn value_written(op: &Op<'_>, key: &str) -> String {
    let value = op.key_ops().into_iter().find_map(|(name, key_op)| match key_op {
        KeyOp::Write(value) | KeyOp::Cas(_, value) if name == key => Some(value),
        _ => None,
    });
    value.map_or_else(|| text(&op.invoke.value).unwrap_or_default(), |value| shown(value.as_deref()))
}

/// Checks that the versions of a key increase: a write that began after another had ended has a higher version.
fn check_versions<'a>(history: &History<'a>, index: &WriteIndex<'a>, findings: &mut Findings) {
    for (name, key) in &index.keys {
        let versioned = key.writes.iter().filter(|write| write.op.outcome() == Outcome::Ok);
        let mut calls: Vec<Op<'a>> = versioned.map(|write| write.op).filter(|op| op.version().is_some()).collect();
        let mut rets = calls.clone();
        calls.sort_by_key(Op::call);
        rets.sort_by_key(Op::ret);
        findings.count("versions", calls.len() as u64);
        let mut rets = rets.into_iter().peekable();
        let mut highest: Option<Op<'a>> = None;
        for op in calls {
            while let Some(earlier) = rets.next_if(|earlier| earlier.ret() < op.call()) {
                if highest.is_none_or(|highest| highest.version() < earlier.version()) {
                    highest = Some(earlier);
                }
            }
            if let Some(earlier) = highest.filter(|earlier| earlier.version() >= op.version()) {
                let (before, after) = (earlier.version().unwrap_or_default(), op.version().unwrap_or_default());
                let what = format!("version {after} was given after version {before}");
                let events: Vec<&Event> = earlier.events().into_iter().chain(op.events()).collect();
                findings.violation("version-went-back", Some(name), what, &events);
            }
        }
    }
    check_values_of_versions(history, index, findings);
}

/// Checks that each version of a key belongs to one value only.
fn check_values_of_versions<'a>(history: &History<'a>, index: &WriteIndex<'a>, findings: &mut Findings) {
    let mut values: BTreeMap<(&str, u64), (String, Op<'a>)> = BTreeMap::new();
    for op in history.ops.iter().filter(|op| op.outcome() == Outcome::Ok && op.f() != "batch") {
        let Some(version) = op.version() else { continue };
        for (key, key_op) in op.key_ops() {
            let (KeyOp::Write(Some(value)) | KeyOp::Cas(_, Some(value)) | KeyOp::Read(Some(value))) = key_op else {
                continue;
            };
            if index.counters.contains(key) {
                continue;
            }
            let (known, by) = values.entry((key, version)).or_insert_with(|| (value.clone(), *op));
            if *known != value {
                let what = format!("version {version} is of {known:?} and of {value:?}");
                let events: Vec<&Event> = by.events().into_iter().chain(op.events()).collect();
                findings.violation("version-of-two-values", Some(key), what, &events);
            }
        }
    }
}
