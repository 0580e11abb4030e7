//! The operations of a history, as the report shows them. Each has a lane, which is a row of the timeline.
//!
//! Invariants:
//! * every `invoke` of a client is one operation, even if the history does not say how it ended;
//! * each client has one lane. It keeps the lane when it continues under a new process number after an `info`.

use crate::history::{Event, Kind, Mode, Process};
use serde::{Serialize, Serializer};
use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
};

/// The error code if the condition of a write did not hold.
const MISMATCH: &str = "cas-mismatch";

/// How an operation ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    /// It succeeded.
    Ok,
    /// Its condition did not hold. The cluster worked as it should.
    Mismatch,
    /// It failed and had no effect.
    Fail,
    /// Its outcome is unknown.
    Info,
}

impl Outcome {
    /// Whether the cluster gave a proper reply.
    #[must_use]
    pub fn answered(self) -> bool {
        matches!(self, Self::Ok | Self::Mismatch)
    }
}

/// Classes of operations. The operations of a class have similar latencies, and so share a plot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Class {
    /// All kinds of writes.
    Writes,
    /// Reads of single keys, at this level.
    Reads(Mode),
    /// Scans, at this level.
    Scans(Mode),
}

impl Class {
    fn of(invoke: &Event) -> Self {
        match invoke.f.as_str() {
            "read" => Self::Reads(invoke.mode().mode),
            "scan" | "query" => Self::Scans(invoke.mode().mode),
            _ => Self::Writes,
        }
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Writes => f.write_str("writes"),
            Self::Reads(mode) => write!(f, "{} reads", mode.name()),
            Self::Scans(mode) => write!(f, "{} scans", mode.name()),
        }
    }
}

impl Serialize for Class {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// An operation.
#[derive(Clone, Copy, Debug)]
pub struct Op<'a> {
    /// The event that begins it.
    pub invoke: &'a Event,
    /// The event that ends it, if there is one.
    pub completion: Option<&'a Event>,
    /// When it ended. The end of the history if it has no event that ends it.
    pub end_ns: u64,
    /// The class that it belongs to.
    pub class: Class,
    /// How it ended.
    pub outcome: Outcome,
    /// The lane of its client, from 0.
    pub lane: usize,
    /// The process number of its client.
    pub process: u64,
}

impl Op<'_> {
    /// How long it took, in nanoseconds.
    #[must_use]
    pub fn took_ns(&self) -> u64 {
        self.end_ns - self.invoke.time
    }
}

/// Returns all operations of a history, in the order in which they began.
#[must_use]
pub fn ops(events: &[Event]) -> Vec<Op<'_>> {
    let end_ns = events.last().map_or(0, |last| last.time);
    let mut found: Vec<Op<'_>> = Vec::with_capacity(events.len() / 2);
    let mut open: BTreeMap<u64, usize> = BTreeMap::new();
    let mut lanes = Lanes::default();
    for event in events {
        let Process::Client(process) = event.process else { continue };
        if event.kind == Kind::Invoke {
            open.insert(process, found.len());
            let lane = lanes.lane(process);
            let class = Class::of(event);
            let (invoke, outcome) = (event, Outcome::Info);
            found.push(Op { invoke, completion: None, end_ns, class, outcome, lane, process });
        } else if let Some(at) = open.remove(&process) {
            let op = &mut found[at];
            op.completion = Some(event);
            op.end_ns = event.time;
            op.outcome = outcome(event);
            if event.kind == Kind::Info {
                lanes.retire(process);
            }
        }
    }
    found
}

fn outcome(done: &Event) -> Outcome {
    match done.kind {
        Kind::Ok => Outcome::Ok,
        Kind::Fail if done.error.as_ref().is_some_and(|error| error.code == MISMATCH) => Outcome::Mismatch,
        Kind::Fail => Outcome::Fail,
        Kind::Info | Kind::Invoke => Outcome::Info,
    }
}

/// Assigns process numbers to lanes.
#[derive(Default)]
struct Lanes {
    of: BTreeMap<u64, usize>,
    /// Lanes whose process number is used up, in the order in which that happened. A new number takes the first of
    /// them.
    free: VecDeque<usize>,
    count: usize,
}

impl Lanes {
    fn lane(&mut self, process: u64) -> usize {
        if let Some(lane) = self.of.get(&process) {
            return *lane;
        }
        let lane = self.free.pop_front().unwrap_or_else(|| {
            self.count += 1;
            self.count - 1
        });
        self.of.insert(process, lane);
        lane
    }

    fn retire(&mut self, process: u64) {
        if let Some(lane) = self.of.remove(&process) {
            self.free.push_back(lane);
        }
    }
}
