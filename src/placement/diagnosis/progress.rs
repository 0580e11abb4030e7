//! How far a node has come with its start, or with the replicas that it receives.

use super::words;

/// A node stands still when its number of bytes has not grown for this long.
pub const STALLED_MS: u64 = 60_000;
/// Most replicas that a node lists as [unready](super::NodeFacts::unready). A list of this length stands for all.
pub const UNREADY_LISTED_MAX: usize = 1_000;
/// From this many bytes on, amounts are shown in MiB.
const MIB_FROM: u64 = 10 << 20;

/// What a node does before all its replicas work. The numbers are sent between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// It scans its log. It accepts no connections and sends no pings yet.
    Log = 1,
    /// It opens its stored replicas. Those that are open serve.
    Replicas = 2,
    /// It gets snapshots or log entries from leaders.
    CatchUp = 3,
}

impl Stage {
    /// Its name in the API. Never change one.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Replicas => "replicas",
            Self::CatchUp => "catch_up",
        }
    }

    const fn activity(self) -> &'static str {
        match self {
            Self::Log => "reading its log",
            Self::Replicas => "opening its replicas",
            Self::CatchUp => "catching up",
        }
    }
}

/// How far a node has come. The bytes are counted on through all stages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// What it does now.
    pub stage: Stage,
    /// Bytes that it has read or received. Work that is repeated after a failure counts once.
    pub done_bytes: u64,
    /// `done_bytes`, and an estimate of what is left.
    pub due_bytes: u64,
    /// The time that is left at the recent rate. `None`: there is no rate.
    pub left_ms: Option<u64>,
    /// For how long `done_bytes` has not grown.
    pub still_ms: u64,
}

impl Progress {
    /// Whether it has lately made progress. Nothing may give up on the node then.
    #[must_use]
    pub const fn advances(&self) -> bool {
        self.still_ms < STALLED_MS
    }

    /// Whether the node still reads its own disk.
    #[must_use]
    pub const fn is_start(&self) -> bool {
        !matches!(self.stage, Stage::CatchUp)
    }
}

/// A sentence without its subject, such as `is reading its log: 120 of 590 MiB, about 8 s left`.
impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.advances() {
            write!(f, "is {}", self.stage.activity())?;
        } else {
            write!(f, "has made no progress for {} while {}", words::time(self.still_ms), self.stage.activity())?;
        }
        if self.due_bytes == 0 {
            return Ok(());
        }
        let (shift, unit) = if self.due_bytes >= MIB_FROM { (20, "MiB") } else { (10, "KiB") };
        write!(f, ": {} of {} {unit}", self.done_bytes >> shift, self.due_bytes.div_ceil(1 << shift))?;
        match self.left_ms.filter(|_| self.advances()) {
            Some(ms) => write!(f, ", about {} left", words::time(ms.max(2_000))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_reads_as_a_sentence() {
        let log = Progress {
            stage: Stage::Log,
            done_bytes: 120 << 20,
            due_bytes: 590 << 20,
            left_ms: Some(8_000),
            still_ms: 0,
        };
        assert_eq!(log.to_string(), "is reading its log: 120 of 590 MiB, about 8 s left");
        let small = Progress { stage: Stage::CatchUp, done_bytes: 0, due_bytes: 100, left_ms: None, ..log };
        assert_eq!(small.to_string(), "is catching up: 0 of 1 KiB");
        let stalled = Progress { still_ms: 180_000, ..log };
        assert_eq!(stalled.to_string(), "has made no progress for 3 min while reading its log: 120 of 590 MiB");
    }
}
