//! Counts the operations of a history. The simulation and the drill use the counts to reject runs in which too little
//! happened.

use crate::history::{Event, Kind, Process};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Counts of a history.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Operations by name and outcome, as in `write/ok`. Reads and scans also have their level, as in
    /// `scan/bounded/fail`.
    pub ops: BTreeMap<String, u64>,
    /// Errors by operation and code, as in `read/NO_QUORUM`.
    pub errors: BTreeMap<String, u64>,
    /// Reads and pages of scans that were served by a follower or learner.
    pub follower_reads: u64,
    /// Operations that were sent more than once.
    pub repeated: u64,
    /// Operations that ended, with any outcome.
    pub ended: u64,
    /// Operations that ended as `info`.
    pub unknown: u64,
}

impl Summary {
    /// Counts the operations of a history.
    #[must_use]
    pub fn of(events: &[Event]) -> Self {
        let mut sum = Self::default();
        for event in events {
            if event.process != Process::Nemesis && event.kind != Kind::Invoke {
                sum.add(event);
            }
        }
        sum
    }

    /// How many operations with this name ended as `ok`, at all levels: `ok_of("read")`.
    #[must_use]
    pub fn ok_of(&self, f: &str) -> u64 {
        let of = |name: &str| name.split('/').next() == Some(f) && name.ends_with("/ok");
        self.ops.iter().filter(|(name, _)| of(name)).map(|(_, count)| count).sum()
    }

    /// The share of operations whose outcome is unknown, from 0 to 1.
    #[must_use]
    pub fn unknown_ratio(&self) -> f64 {
        self.unknown as f64 / self.ended.max(1) as f64
    }

    /// Adds the counts of another history.
    pub fn join(&mut self, other: &Self) {
        for (to, from) in [(&mut self.ops, &other.ops), (&mut self.errors, &other.errors)] {
            for (name, count) in from {
                *to.entry(name.clone()).or_default() += count;
            }
        }
        self.follower_reads += other.follower_reads;
        self.repeated += other.repeated;
        self.ended += other.ended;
        self.unknown += other.unknown;
    }

    fn add(&mut self, event: &Event) {
        let kind = match event.kind {
            Kind::Invoke | Kind::Ok => "ok",
            Kind::Fail => "fail",
            Kind::Info => "info",
        };
        let name = match event.f.as_str() {
            "read" | "scan" | "query" => format!("{}/{}/{kind}", event.f, event.mode().mode.name()),
            f => format!("{f}/{kind}"),
        };
        *self.ops.entry(name).or_default() += 1;
        if let Some(error) = &event.error {
            *self.errors.entry(format!("{}/{}", event.f, error.code)).or_default() += 1;
        }
        let is_follower = |role: &str| matches!(role, "follower" | "learner");
        self.follower_reads += match event.f.as_str() {
            "read" => u64::from(event.srv.as_ref().and_then(|srv| srv.role.as_deref()).is_some_and(is_follower)),
            "scan" => {
                let pages = event.value.get("pages").and_then(|pages| pages.as_array()).into_iter().flatten();
                pages.filter(|page| page["srv"]["role"].as_str().is_some_and(is_follower)).count() as u64
            }
            _ => 0,
        };
        self.repeated += u64::from(event.attempts.is_some_and(|attempts| attempts > 1));
        self.ended += 1;
        self.unknown += u64::from(event.kind == Kind::Info);
    }
}
