//! Makes a failing plan smaller, so that the cause is easier to see.
//!
//! It removes or simplifies one part of the plan after another, and keeps the change if the plan still fails in the
//! same way. Two runs fail in the same way if they have the same kinds of failures ([`signature`]). The result of a run
//! depends only on the plan, so one run is enough to decide.

use crate::{
    faults::Fault,
    features::Features,
    plan::{Disks, Links, Plan, Raft, usual_down_after_ms},
    run::run,
    verdict::signature,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant; // Real time: no runtime is entered here.

/// How much to try.
#[derive(Clone, Copy)]
pub(crate) struct Budget {
    runs: u32,
    time: Duration,
}

impl Budget {
    /// For the first failure of a kind during a soak.
    pub(crate) const QUICK: Self = Self { runs: 120, time: Duration::from_secs(180) };
    /// For the command `shrink`.
    pub(crate) const PATIENT: Self = Self { runs: 600, time: Duration::from_secs(600) };

    /// The same, but no longer than until `end`.
    pub(crate) fn ending_by(self, end: Option<Instant>) -> Self {
        let left = end.map_or(self.time, |end| end.saturating_duration_since(Instant::now()));
        Self { time: self.time.min(left), ..self }
    }
}

struct Shrinker {
    wanted: BTreeSet<String>,
    best: Plan,
    runs_left: u32,
    until: Instant,
}

/// A smaller plan that fails in the same way. `None` if the plan does not fail.
pub(crate) fn shrink(plan: &Plan, budget: Budget) -> Option<Plan> {
    let wanted = signature(&run(plan, false).failures);
    if wanted.is_empty() {
        return None;
    }
    let until = Instant::now() + budget.time;
    let mut shrinker = Shrinker { wanted, best: plan.clone(), runs_left: budget.runs, until };
    loop {
        let before = shrinker.best.clone();
        shrinker.drop_faults();
        shrinker.shorten_the_end();
        shrinker.drop_workloads();
        shrinker.simplify();
        shrinker.shorten();
        if shrinker.best == before || shrinker.is_over() {
            return Some(shrinker.best);
        }
    }
}

impl Shrinker {
    fn is_over(&self) -> bool {
        self.runs_left == 0 || Instant::now() >= self.until
    }

    /// Keeps a smaller plan if it still fails in the same way.
    fn take(&mut self, smaller: Plan) -> bool {
        if smaller == self.best || self.is_over() {
            return false;
        }
        self.runs_left -= 1;
        let same = signature(&run(&smaller, false).failures) == self.wanted;
        if same {
            let size = |plan: &Plan| (plan.faults.len(), plan.workloads.len(), plan.nodes, plan.chaos_ms);
            println!("  smaller: {:?} (faults, workloads, nodes, ms)", size(&smaller));
            self.best = smaller;
        }
        same
    }

    fn attempt(&mut self, change: impl FnOnce(&mut Plan)) -> bool {
        let mut smaller = self.best.clone();
        change(&mut smaller);
        self.take(smaller)
    }

    /// Removes half of the faults at once, then a quarter, down to single ones.
    fn drop_faults(&mut self) {
        let mut size = self.best.faults.len().div_ceil(2);
        while size > 0 {
            let mut at = 0;
            while at < self.best.faults.len() {
                let end = (at + size).min(self.best.faults.len());
                if !self.attempt(|plan| drop(plan.faults.drain(at..end))) {
                    at = end;
                }
            }
            size /= 2;
        }
    }

    /// Ends the run soon after the last fault.
    fn shorten_the_end(&mut self) {
        let last = self.best.faults.iter().map(|planned| planned.at_ms + planned.for_ms).max().unwrap_or(0);
        self.attempt(|plan| plan.chaos_ms = (last + 100).min(plan.chaos_ms));
        while self.best.chaos_ms > 500 && self.attempt(|plan| plan.chaos_ms = plan.chaos_ms * 3 / 4) {}
    }

    /// Removes or simplifies workloads. Faults refer to workloads by number, so some then affect another workload, or
    /// none.
    fn drop_workloads(&mut self) {
        for at in (0..self.best.workloads.len()).rev() {
            if self.best.workloads.len() > 1 {
                self.attempt(|plan| {
                    plan.workloads.remove(at);
                });
            }
        }
        for at in 0..self.best.workloads.len() {
            self.attempt(|plan| plan.workloads[at].clients = 1);
            self.attempt(|plan| plan.workloads[at].clients = 2);
            self.attempt(|plan| plan.workloads[at].keys = 1.max(plan.workloads[at].keys / 4));
            self.attempt(|plan| plan.workloads[at].partitions = 1);
            self.attempt(|plan| plan.workloads[at].hashed = false);
            self.attempt(|plan| plan.workloads[at].routers = 0);
            self.attempt(|plan| plan.workloads[at].drop_replies = 0.0);
        }
    }

    fn simplify(&mut self) {
        self.attempt(|plan| plan.lasting = None);
        self.attempt(|plan| plan.spell = None);
        self.attempt(|plan| plan.first_node = None);
        self.attempt(|plan| plan.servers = plan.first_node.is_some());
        for remove in Features::REMOVALS {
            self.attempt(|plan| remove(&mut plan.features));
        }
        self.attempt(|plan| (plan.nodes, plan.replicas) = (3, 3));
        self.attempt(|plan| plan.clocks.clear());
        self.attempt(|plan| plan.timings.clear());
        self.attempt(|plan| plan.down_after_ms = usual_down_after_ms());
        self.attempt(|plan| plan.room.histories = false);
        self.attempt(|plan| plan.room.crowd = false);
        self.attempt(|plan| plan.room.past = false);
        self.attempt(|plan| plan.room.large_rows = false);
        self.attempt(|plan| plan.room.memory.clear());
        self.attempt(|plan| plan.room.disks = None);
        self.attempt(|plan| plan.room.disks.iter_mut().for_each(|disks| disks.filled.clear()));
        self.attempt(|plan| plan.backups = None);
        let quiet = Links { delay_min_us: 100, delay_max_us: 2_000, loss: 0.0, duplicate: 0.0, reorder: 0.0 };
        self.attempt(|plan| plan.links = quiet);
        self.attempt(|plan| plan.disks = Disks { min_us: 300, max_us: 3_000, slow_share: 0.0, slow_max_us: 3_000 });
        self.attempt(|plan| plan.raft = Raft { heartbeat_ms: 150, election_ms: (600, 900), ..plan.raft.clone() });
        let (snapshot_bytes, log_keep_bytes, log_bytes_max) = (16 << 20, 4 << 20, 128 << 20);
        self.attempt(|plan| plan.raft = Raft { snapshot_bytes, log_keep_bytes, log_bytes_max, ..plan.raft.clone() });
        for at in 0..self.best.faults.len() {
            self.attempt(|plan| match &mut plan.faults[at].fault {
                Fault::Crash { torn, .. } | Fault::PowerLoss { torn } => *torn = false,
                _ => {}
            });
        }
    }

    /// Makes faults shorter, and starts them earlier.
    fn shorten(&mut self) {
        for at in 0..self.best.faults.len() {
            while self.best.faults[at].for_ms > 20 && self.attempt(|plan| plan.faults[at].for_ms /= 2) {}
        }
        let first = self.best.faults.iter().map(|planned| planned.at_ms).min().unwrap_or(0);
        self.attempt(|plan| {
            plan.faults.iter_mut().for_each(|planned| planned.at_ms -= first.saturating_sub(100));
            plan.chaos_ms -= first.saturating_sub(100);
        });
    }
}
