//! Checks snapshots and backups: each has exactly the writes up to its time, that time includes all that was acknowledged
//! before it began, and it has no write that took effect after one that it lacks.
//!
//! Every value is written once, and acknowledged writes have their versions. A write with an unknown outcome may have any
//! version.

use super::{
    CheckResult, Findings, History,
    ops::{Op, Outcome, shown, text},
};
use crate::history::Moment;
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// The writes of one key, each with its value; `None` for a deletion.
#[derive(Default)]
struct Writes<'a> {
    acknowledged: BTreeMap<u64, (Option<String>, Op<'a>)>,
    unknown: Vec<(Option<String>, Op<'a>)>,
    /// By version: the last strong read that has found it.
    last_reads: BTreeMap<u64, Op<'a>>,
}

/// Checks the reads at a time.
#[must_use]
pub fn check_snapshots(history: &History<'_>) -> CheckResult {
    check(history, "snapshot").result("history", &["attempts"])
}

/// Checks the rows of backups.
#[must_use]
pub fn check_backups(history: &History<'_>) -> CheckResult {
    check(history, "backup").result("backup", &["attempts"])
}

fn check(history: &History<'_>, f: &str) -> Findings {
    let mut findings = Findings::default();
    let mut keys: BTreeMap<&str, Writes<'_>> = BTreeMap::new();
    for op in history.ops.iter().filter(|op| matches!(op.f(), "write" | "delete")) {
        let (writes, write) =
            (keys.entry(op.invoke.key.as_deref().unwrap_or_default()).or_default(), (text(&op.invoke.value), *op));
        match (op.outcome(), op.version()) {
            (Outcome::Fail, _) => {}
            (Outcome::Ok, Some(version)) => drop(writes.acknowledged.insert(version, write)),
            _ => writes.unknown.push(write),
        }
    }
    for op in history.ops.iter().filter(|op| op.f() == "read" && op.outcome() == Outcome::Ok && op.is_strong()) {
        if let Some((writes, version)) = op.invoke.key.as_deref().and_then(|key| keys.get_mut(key)).zip(op.version()) {
            let last = writes.last_reads.entry(version).or_insert(*op);
            *last = std::cmp::max_by_key(*last, *op, Op::call);
        }
    }

    for op in history.ops.iter().filter(|op| op.f() == f) {
        findings.count("attempts", 1);
        let Some(done) = op.completion else { continue };
        if let Some(error) = done.error.as_ref().filter(|error| error.code == "CORRUPT") {
            findings.violation(&format!("damaged-{f}"), None, error.msg.clone(), &op.events());
        }
        let Some(at) = version(&done.value["at"]).filter(|_| op.outcome() == Outcome::Ok) else { continue };
        findings.count(&format!("{f}s"), 1);
        let mut rows = BTreeMap::new();
        for row in done.value["rows"].as_array().into_iter().flatten() {
            let key = row[0].as_str().unwrap_or_default();
            if rows.insert(key, (text(&row[1]), version(&row[2]))).is_some() || !keys.contains_key(key) {
                findings.violation(
                    &format!("wrong-{f}"),
                    Some(key),
                    "a row comes twice, or was never written".to_owned(),
                    &op.events(),
                );
            }
        }
        for (key, writes) in &keys {
            check_key((op, at), key, rows.remove(key).unwrap_or_default(), writes, &mut findings);
        }
        if op.moment() != Some(Moment::Several) {
            check_order((op, at), &keys, &mut findings);
        }
    }
    findings
}

/// Checks that the writes up to the time `at` were all writes at some moment.
fn check_order((op, at): (&Op<'_>, u64), keys: &BTreeMap<&str, Writes<'_>>, findings: &mut Findings) {
    // A write takes effect after its call, and after the call of each read that has found an older row.
    let before_included = keys.values().filter_map(|writes| {
        let (version, (_, write)) = writes.acknowledged.range(..=at).next_back()?;
        writes.last_reads.range(..version).map(|(_, read)| read).chain([write]).max_by_key(|op| op.call())
    });
    let later = keys.values().filter_map(|writes| writes.acknowledged.range(at.saturating_add(1)..).next());
    let lacking = later.map(|(_, (_, write))| write).min_by_key(|write| write.ret());

    if let Some((witness, lacking)) = before_included.max_by_key(|op| op.call()).zip(lacking)
        && lacking.ret() < witness.call()
    {
        let what = format!("the {} of the time {at} has a write, and lacks one that had ended before", op.f());
        let events = [lacking.events(), witness.events(), op.events()].concat();
        findings.violation(&format!("reversed-{}", op.f()), None, what, &events);
    }
}

fn version(value: &Json) -> Option<u64> {
    value.as_str()?.parse().ok()
}

/// Checks the value and the version that a snapshot or backup of the time `at` has for a key.
fn check_key(
    (op, at): (&Op<'_>, u64),
    key: &str,
    (value, version): (Option<String>, Option<u64>),
    writes: &Writes<'_>,
    findings: &mut Findings,
) {
    let f = op.f();
    // A write that began later has a higher version than all that were acknowledged before.
    let mut later =
        writes.acknowledged.range(at.saturating_add(1)..).take_while(|(_, (_, write))| write.call() < op.call());
    if let Some((version, (_, write))) = later.find(|(_, (_, write))| write.ret() < op.call()) {
        let what = format!("version {version} was acknowledged before the {f} of the time {at} began");
        findings.violation(&format!("stale-{f}"), Some(key), what, &[write.events(), op.events()].concat());
    }
    let last = writes.acknowledged.range(..=at).next_back();
    let (last_version, expected) = last.map_or((0, None), |(version, (value, _))| (*version, value.as_deref()));
    let is_last = value.as_deref() == expected && version.is_none_or(|version| version == last_version);
    let may_be_unknown = version.is_none_or(|version| last_version < version && version <= at)
        && writes.unknown.iter().any(|(written, write)| *written == value && write.call() < op.ret());
    if !is_last && !may_be_unknown {
        let what = format!(
            "the {f} of the time {at} has {}, and the last write until then left {}",
            shown(value.as_deref()),
            shown(expected)
        );
        let events = [last.map(|(_, (_, write))| write.events()).unwrap_or_default(), op.events()].concat();
        findings.violation(&format!("wrong-{f}"), Some(key), what, &events);
    }
}
