//! Checks that a history is well-formed: a process has one open operation at most, times do not decrease, a `fail` is
//! definite.
//!
//! [`crate::history::read`] checks some of this when it reads a file. It is repeated here for histories that
//! were never in a file.

use super::{
    CheckResult, Findings,
    ops::{History, Outcome},
};
use crate::history::{Kind, Process};

/// Checks that a history is well-formed.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let mut findings = Findings::default();
    findings.count("events", history.events.len() as u64);
    findings.count("operations", history.ops.len() as u64);
    for pair in history.events.windows(2) {
        if pair[1].index != pair[0].index + 1 {
            findings.violation(
                "index-gap",
                None,
                format!("{} follows {}", pair[1].index, pair[0].index),
                &[&pair[0], &pair[1]],
            );
        }
        if pair[1].time < pair[0].time {
            findings.violation("time-went-back", None, "time goes back".to_owned(), &[&pair[0], &pair[1]]);
        }
    }
    for event in history.events {
        if event.process == Process::Nemesis && event.kind != Kind::Info {
            findings.violation("not-well-formed", None, "the nemesis only ever says \"info\"".to_owned(), &[event]);
        }
    }
    for (what, events) in &history.malformed {
        findings.violation("not-well-formed", None, what.clone(), events);
    }
    for op in &history.ops {
        if op.completion.is_some_and(|done| done.kind == Kind::Fail) && !op.is_definite() {
            let what = "a \"fail\" whose error is not definite".to_owned();
            findings.violation("fail-not-definite", op.invoke.key.as_deref(), what, &op.events());
        }
        if ["read", "write", "cas", "delete", "incr"].contains(&op.f()) && op.invoke.key.is_none() {
            findings.violation("no-key", None, format!("a {:?} without a key", op.f()), &op.events());
        }
        match op.outcome() {
            Outcome::Ok => findings.count("ok", 1),
            Outcome::Fail => findings.count("fail", 1),
            Outcome::Info => findings.count("info", 1),
        }
    }
    findings.result("format", &["operations"])
}
