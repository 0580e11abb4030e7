//! Turns the events of a history into operations: the event that begins an operation, and the one that ends it.
//!
//! Invariants:
//! * an operation with an unknown outcome may still take effect, so its end is [`PENDING`];
//! * events that are not well-formed only lead to less knowledge, never to a wrong operation. [`super::format`] reports
//!   them.

use crate::history::{Event, Kind, Moment, Process};
use serde::Deserialize as _;
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// The end of an operation whose outcome is unknown: it may take effect at any later time, or never.
pub(super) const PENDING: u64 = u64::MAX;

/// How an operation ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// It took effect between its beginning and its end.
    Ok,
    /// It had no effect and will have none.
    Fail,
    /// It may have taken effect, or may still.
    Info,
}

/// An operation: the event that begins it, and the one that ends it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Op<'a> {
    pub(super) invoke: &'a Event,
    pub(super) completion: Option<&'a Event>,
}

/// What an operation read from one key, or did to it. Values are text. None means that the row is absent.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum KeyOp {
    /// It read this value.
    Read(Option<String>),
    /// It read another value than this: a `cas` that did not match and does not say what it found.
    ReadOther(Option<String>),
    /// It wrote this value.
    Write(Option<String>),
    /// It replaced the first value by the second one.
    Cas(Option<String>, Option<String>),
    /// It added the first number. The second one is the result, if known.
    Increment(i64, Option<i64>),
}

/// Converts a value of an event to the text that the store holds. None means that the row is absent.
pub(super) fn text(value: &Json) -> Option<String> {
    match value {
        Json::Null => None,
        Json::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    }
}

/// Formats a value for messages.
pub(super) fn shown(value: Option<&str>) -> String {
    value.map_or_else(|| "nothing".to_owned(), |text| format!("{text:?}"))
}

/// Reads a number, which may be given as text.
pub(super) fn number(value: &Json) -> Option<i64> {
    match value {
        Json::String(text) => text.parse().ok(),
        other => other.as_i64(),
    }
}

impl<'a> Op<'a> {
    pub(super) fn outcome(&self) -> Outcome {
        match self.completion {
            Some(event) if event.kind == Kind::Ok => Outcome::Ok,
            Some(event) if event.kind == Kind::Fail && self.is_definite() => Outcome::Fail,
            _ => Outcome::Info,
        }
    }

    /// Whether a `fail` is certain. If its error says otherwise, the outcome is unknown.
    pub(super) fn is_definite(&self) -> bool {
        self.completion.is_some_and(|done| done.error.as_ref().is_none_or(|error| error.definite || self.is_mismatch()))
    }

    /// Whether the condition of a write did not hold.
    pub(super) fn is_mismatch(&self) -> bool {
        let code = |done: &'a Event| done.error.as_ref().map(|error| error.code.as_str());
        self.completion.is_some_and(|done| done.kind == Kind::Fail && code(done) == Some("cas-mismatch"))
    }

    /// The time at which it began.
    pub(super) fn call(&self) -> u64 {
        self.invoke.time
    }

    /// The time at which it ended; [`PENDING`] if the outcome is unknown.
    pub(super) fn ret(&self) -> u64 {
        self.completion.filter(|_| self.outcome() != Outcome::Info).map_or(PENDING, |done| done.time)
    }

    pub(super) fn f(&self) -> &'a str {
        &self.invoke.f
    }

    /// Whether it must see every write that was acknowledged before it began.
    pub(super) fn is_strong(&self) -> bool {
        self.invoke.mode().mode.is_strong() && !self.is_degraded()
    }

    /// Whether the reply says that the read was served at a weaker level than it asked for.
    pub(super) fn is_degraded(&self) -> bool {
        self.completion.and_then(|done| done.srv.as_ref()).is_some_and(|srv| srv.degraded == Some(true))
    }

    /// What the answer to a strong read of many rows promises. `None` at weak levels, and in histories of older releases.
    pub(super) fn moment(&self) -> Option<Moment> {
        Moment::deserialize(&self.completion.filter(|_| self.is_strong())?.value["moment"]).ok()
    }

    /// The version of the row that was written or found.
    pub(super) fn version(&self) -> Option<u64> {
        self.completion.and_then(|done| done.srv.as_ref()).and_then(|srv| srv.version).filter(|version| *version > 0)
    }

    /// The events that begin and end it.
    pub(super) fn events(&self) -> Vec<&'a Event> {
        std::iter::once(self.invoke).chain(self.completion).collect()
    }

    /// What it did to each key. Returns nothing for scans, which [`super::rows`] handles.
    pub(super) fn key_ops(&self) -> Vec<(&'a str, KeyOp)> {
        let outcome = self.outcome();
        if self.f() == "batch" {
            return if outcome == Outcome::Fail { Vec::new() } else { self.batch_key_ops(outcome) };
        }
        let Some(key) = self.invoke.key.as_deref() else { return Vec::new() };
        let pair = |at: usize| self.invoke.value.get(at).and_then(text);
        let key_op = match (self.f(), outcome) {
            ("read", Outcome::Ok) => self.completion.map(|done| KeyOp::Read(text(&done.value))),
            ("write", Outcome::Ok | Outcome::Info) => Some(KeyOp::Write(text(&self.invoke.value))),
            ("delete", Outcome::Ok | Outcome::Info) => Some(KeyOp::Write(None)),
            ("cas", Outcome::Ok | Outcome::Info) => Some(KeyOp::Cas(pair(0), pair(1))),
            ("cas", Outcome::Fail) if self.is_mismatch() => {
                let observed = self.completion.and_then(|done| done.observed.as_ref());
                Some(observed.map_or_else(|| KeyOp::ReadOther(pair(0)), |found| KeyOp::Read(text(found))))
            }
            ("incr", Outcome::Ok) => {
                let result = self.completion.and_then(|done| number(&done.value));
                number(&self.invoke.value).map(|by| KeyOp::Increment(by, result))
            }
            ("incr", Outcome::Info) => number(&self.invoke.value).map(|by| KeyOp::Increment(by, None)),
            _ => None,
        };
        key_op.map(|key_op| (key, key_op)).into_iter().collect()
    }

    /// What a batch did to each key.
    fn batch_key_ops(&self, outcome: Outcome) -> Vec<(&'a str, KeyOp)> {
        let (read, written) = self.batch();
        let mut key_ops = Vec::new();
        for (key, new) in &written {
            let write = || KeyOp::Write(new.clone());
            key_ops.push((*key, read.get(key).map_or_else(write, |old| KeyOp::Cas(old.clone(), new.clone()))));
        }
        let only_read = read.into_iter().filter(|(key, _)| outcome == Outcome::Ok && !written.contains_key(key));
        key_ops.extend(only_read.map(|(key, old)| (key, KeyOp::Read(old))));
        key_ops
    }

    /// The values that a batch expects, and the values that it writes.
    #[allow(clippy::type_complexity, reason = "two maps of the same kind")]
    pub(super) fn batch(&self) -> (BTreeMap<&'a str, Option<String>>, BTreeMap<&'a str, Option<String>>) {
        let mut parts = (BTreeMap::new(), BTreeMap::new());
        for item in self.invoke.value.as_array().into_iter().flatten() {
            let (Some(kind), Some(key), Some(value)) = (item[0].as_str(), item[1].as_str(), item.get(2)) else {
                continue;
            };
            let part = if kind == "r" { &mut parts.0 } else { &mut parts.1 };
            part.insert(key, text(value));
        }
        parts
    }
}

/// A history, as the checkers use it.
#[derive(Debug)]
pub struct History<'a> {
    /// All events.
    pub events: &'a [Event],
    /// All operations of clients, in the order in which they began.
    pub(super) ops: Vec<Op<'a>>,
    /// Events that are not well-formed, with the reason.
    pub(super) malformed: Vec<(String, Vec<&'a Event>)>,
}

/// The state of a process.
enum State {
    Idle,
    /// The operation with this index in [`History::ops`] is open.
    Busy(usize),
    /// An operation ended as `info`. The process number must not be used again.
    Retired,
}

impl<'a> History<'a> {
    /// Finds the operations in `events`.
    #[must_use]
    pub fn of(events: &'a [Event]) -> Self {
        let mut history = Self { events, ops: Vec::new(), malformed: Vec::new() };
        let mut states: BTreeMap<u64, State> = BTreeMap::new();
        for event in events {
            let Process::Client(process) = event.process else { continue };
            let state = states.entry(process).or_insert(State::Idle);
            *state = history.add(event, state);
        }
        history
    }

    /// Adds an event of a process in this state. Returns the new state.
    fn add(&mut self, event: &'a Event, state: &State) -> State {
        let process = match event.process {
            Process::Client(process) => process,
            Process::Nemesis => return State::Idle,
        };
        let open = match state {
            State::Busy(at) => Some(*at),
            State::Idle | State::Retired => None,
        };
        if event.kind == Kind::Invoke {
            match (state, open.map(|at| self.ops[at].invoke)) {
                (State::Retired, _) => {
                    self.malformed.push((format!("process {process} goes on after an \"info\""), vec![event]));
                }
                (_, Some(first)) => {
                    self.malformed.push((format!("process {process} is busy already"), vec![first, event]))
                }
                _ => {}
            }
            self.ops.push(Op { invoke: event, completion: None });
            return State::Busy(self.ops.len() - 1);
        }
        let Some(at) = open else {
            self.malformed.push((format!("process {process} completes what it has not begun"), vec![event]));
            return State::Idle;
        };
        let invoke = self.ops[at].invoke;
        if (&invoke.f, &invoke.key) != (&event.f, &event.key) {
            let what = format!("process {process} began {:?} and completes {:?}", invoke.f, event.f);
            self.malformed.push((what, vec![invoke, event]));
            return State::Retired;
        }
        self.ops[at].completion = Some(event);
        if event.kind == Kind::Info { State::Retired } else { State::Idle }
    }
}
