//! Checks that replicas which have applied the same log entries hold the same rows.
//!
//! The tool that runs the cluster asks all replicas for digests, and records them as events with the name `digest` and
//! the value `{"part", "epoch", "applied": n | {node: n}, "digests": {node: hex}}`. `applied` is the last applied log
//! index, of all nodes or of each one.
//!
//! Invariant: only digests at the same log index are compared.

use super::{CheckResult, Findings, ops::History};
use crate::history::{Event, Process};
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// The name of the events that contain digests.
pub const F: &str = "digest";

/// Compares every digest.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let mut findings = Findings::default();
    let mut known: BTreeMap<(u64, u64), (&str, &str, &Event)> = BTreeMap::new();
    for event in history.events.iter().filter(|event| event.process == Process::Nemesis && event.f == F) {
        let Some((part, digests)) = event.value["part"].as_u64().zip(event.value["digests"].as_object()) else {
            findings.unknown("not-a-digest", None, format!("event {} names no partition or no digests", event.index));
            continue;
        };
        for (node, digest) in digests {
            let Some((applied, digest)) = applied(&event.value["applied"], node).zip(digest.as_str()) else { continue };
            let (other, first, by) = *known.entry((part, applied)).or_insert((node, digest, event));
            if std::ptr::eq(by, event) && other == node {
                continue;
            }
            findings.count("comparisons", 1);
            if first != digest {
                let what = format!("p{part} at {applied}: {other} has {first}, {node} has {digest}");
                findings.violation("replicas-differ", None, what, &[by, event]);
            }
        }
    }
    findings.result("replicas", &["comparisons"])
}

fn applied(value: &Json, node: &str) -> Option<u64> {
    value.as_u64().or_else(|| value.get(node)?.as_u64())
}
