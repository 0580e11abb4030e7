//! The runs of `meridian cluster verify` on one node, and the results of its latest checks.
//!
//! Runs are numbered as they arrive. A check that begins after a run has arrived counts for it, and for all earlier ones.

use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// Most runs that are remembered.
const RUNS_MAX: usize = 32;
/// An order to repair holds for this long after the last question of its run.
const ORDER_HOLDS: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(crate) struct Run {
    /// Chosen by the client.
    id: u64,
    pub(crate) number: u64,
    pub(crate) began: Instant,
}

/// The result of a check.
#[derive(Default)]
pub(crate) struct Checked {
    /// The number of the latest run when the check began.
    pub(crate) run: u64,
    /// The bytes that a scrub has read, or the replicas that were compared.
    pub(crate) amount: u64,
    /// Why something was left out.
    pub(crate) obstacle: Option<String>,
}

#[derive(Default)]
pub(crate) struct Runs {
    known: VecDeque<Run>,
    repair_ordered_at: Option<Instant>,
    pub(crate) scrubbed: Checked,
    pub(crate) compared: Checked,
    /// The last file that a scrub could not read although it may be sound, until a pass reads all.
    pub(crate) file_error: Option<String>,
    /// The progress of the running scrub.
    pub(crate) done_bytes: u64,
    pub(crate) due_bytes: u64,
    /// How long the node had run when its last whole scrub began.
    pub(crate) whole_at: Option<Duration>,
}

impl Runs {
    /// The number of the latest run; 0 if there was none.
    pub(crate) fn latest(&self) -> u64 {
        self.known.back().map_or(0, |run| run.number)
    }

    pub(crate) fn find(&self, id: u64) -> Option<Run> {
        self.known.iter().find(|run| run.id == id).copied()
    }

    /// The run with this id. It begins now if it is not known.
    pub(crate) fn join(&mut self, id: u64, orders_repair: bool) -> Run {
        if orders_repair {
            self.repair_ordered_at = Some(Instant::now());
        }
        if let Some(run) = self.find(id) {
            return run;
        }
        let run = Run { id, number: self.latest() + 1, began: Instant::now() };
        if self.known.len() == RUNS_MAX {
            self.known.pop_front();
        }
        self.known.push_back(run);
        self.done_bytes = 0;
        run
    }

    pub(crate) fn is_repair_ordered(&self) -> bool {
        self.repair_ordered_at.is_some_and(|at| at.elapsed() < ORDER_HOLDS)
    }
}
