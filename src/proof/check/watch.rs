//! Checks watchers: the events of a key come in the order of its versions, and none is lost or comes twice.
//!
//! A watcher is a series of operations with the same session. Each event has the version of the row before the change. If
//! that is not the version of the last event of this key, an event between them is missing.

use super::{
    CheckResult, Findings, History,
    ops::{Op, Outcome, shown, text},
};
use crate::history::Event;
use std::collections::BTreeMap;

/// A change that a watcher was told of.
#[derive(Clone, Debug)]
struct Change<'a> {
    key: &'a str,
    value: Option<String>,
    version: u64,
    /// Version of the row before; `None` if there was none.
    before: Option<u64>,
    told_by: Op<'a>,
}

/// The changes that an operation returned.
fn changes<'a>(op: &Op<'a>) -> Vec<Change<'a>> {
    let done: Option<&'a Event> = op.completion.filter(|_| op.outcome() == Outcome::Ok);
    let events = done.and_then(|done| done.value.get("events")?.as_array());
    let change = |event: &'a serde_json::Value| {
        let version = |at: usize| event[at].as_str().and_then(|version| version.parse().ok());
        Some(Change {
            key: event[0].as_str()?,
            value: text(&event[1]),
            version: version(2)?,
            before: version(3),
            told_by: *op,
        })
    };
    events.into_iter().flatten().filter_map(change).collect()
}

/// Checks the events of every watcher.
#[must_use]
pub fn check(history: &History<'_>) -> CheckResult {
    let mut findings = Findings::default();
    // What acknowledged writes have written, by key and version.
    let mut written: BTreeMap<(&str, u64), (Option<String>, Op<'_>)> = BTreeMap::new();
    for op in history.ops.iter().filter(|op| op.outcome() == Outcome::Ok) {
        let value = match op.f() {
            "write" => text(&op.invoke.value),
            "cas" => op.invoke.value.get(1).and_then(text),
            _ => continue,
        };
        if let (Some(key), Some(version)) = (op.invoke.key.as_deref(), op.version()) {
            written.insert((key, version), (value, *op));
        }
    }
    let mut last: BTreeMap<(&str, &str), Change<'_>> = BTreeMap::new();
    for op in history.ops.iter().filter(|op| op.f() == "watch") {
        let Some(session) = op.invoke.session.as_deref() else { continue };
        findings.count("watches", u64::from(op.outcome() == Outcome::Ok));
        let compacted = op.completion.and_then(|done| done.error.as_ref()).filter(|e| e.code == "HISTORY_COMPACTED");
        findings.count("compacted", u64::from(compacted.is_some()));
        for change in changes(op) {
            findings.count("changes", 1);
            if let Some((value, write)) = written.get(&(change.key, change.version))
                && *value != change.value
            {
                let (told, value) = (shown(change.value.as_deref()), shown(value.as_deref()));
                let what = format!("a watcher was told of {told} where {value} was written");
                findings.violation("wrong-event", Some(change.key), what, &[write.invoke, op.invoke]);
            }
            if let Some(before) = last.insert((session, change.key), change.clone()) {
                check_next(&before, &change, &mut findings);
            }
        }
    }
    findings.result("watch", &["changes"])
}

/// Checks two successive events of a key.
fn check_next(before: &Change<'_>, next: &Change<'_>, findings: &mut Findings) {
    let events = [before.told_by.events(), next.told_by.events()].concat();
    if next.version <= before.version {
        let kind = if next.version == before.version { "repeated-event" } else { "event-out-of-order" };
        let what = format!("version {} comes after version {}", next.version, before.version);
        return findings.violation(kind, Some(next.key), what, &events);
    }
    let expected = before.value.as_ref().map(|_| before.version);
    if next.before != expected {
        let version = |version: Option<u64>| version.map_or_else(|| "no row".to_owned(), |version| version.to_string());
        let what = format!(
            "an event is missing: version {} replaced {}, and the last event was {}",
            next.version,
            version(next.before),
            version(expected)
        );
        findings.violation("lost-event", Some(next.key), what, &events);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Kind, Process};
    use serde_json::{Value as Json, json};

    /// The kinds of violations in what one watcher was told of the key `a`: value, version, version before.
    fn violations(told: &[(Json, u64, Option<u64>)]) -> Vec<String> {
        let mut events = Vec::new();
        for (value, version, before) in told {
            let event = json!(["a", value, version.to_string(), before.map(|before| before.to_string())]);
            let invoke = Event::new(Process::Client(0), Kind::Invoke, "watch");
            let ok = Event { kind: Kind::Ok, value: json!({ "events": [event] }), ..invoke.clone() };
            events.extend([invoke, ok].map(|event| Event { session: Some("w0.0".to_owned()), ..event }));
        }
        check(&History::of(&events)).violations.into_iter().map(|violation| violation.kind).collect()
    }

    #[test]
    fn lost_repeated_and_disordered_events_are_found() {
        let none: [&str; 0] = [];
        let put = |version, before| (json!("v"), version, before);
        let removed = |version, before| (Json::Null, version, before);
        assert_eq!(violations(&[put(5, Some(3)), put(6, Some(5)), removed(8, Some(6)), put(9, None)]), none);
        assert_eq!(violations(&[put(5, None), put(7, Some(6))]), ["lost-event"]);
        assert_eq!(violations(&[put(5, None), put(7, None)]), ["lost-event"], "a removal");
        assert_eq!(violations(&[removed(5, Some(4)), put(7, Some(6))]), ["lost-event"]);
        assert_eq!(violations(&[put(5, None), put(5, None)]), ["repeated-event"]);
        assert_eq!(violations(&[put(6, Some(5)), put(5, None)]), ["event-out-of-order"]);
    }
}
