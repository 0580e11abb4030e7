//! What the leader of the placement driver knows besides the driver's log: the loads of partitions, and its latest
//! decisions.
//!
//! This is soft state. It is in memory only, and a new leader begins with none: loads are reported again every two
//! seconds, and everything that must not be forgotten is in the driver's log.

use meridian_base::key::PartitionId;
use meridian_placement::{
    Loads, Map, MergePlanner, SplitPlanner,
    decisions::{DecisionLog, DecisionRecord, ExplainQuery, ExplainReply},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A load that no leader has reported in this many rounds of two seconds counts as unknown. Otherwise a partition without a quorum
/// would look idle for ever.
const UNREPORTED_ROUNDS_MAX: u32 = 15;

/// Settings of the placement driver's leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlannerSettings {
    /// A node that has been silent for this long counts as down. Its replicas are replaced.
    pub down_after: Duration,
    /// A partition whose rows take this many bytes is split. `None`: the size follows the cluster.
    pub split_bytes: Option<u64>,
    /// Two neighbours that have been small and idle for this long are merged.
    pub merge_after: Duration,
}

/// The soft state.
#[derive(Debug)]
pub(super) struct SoftState {
    /// Size and traffic of the partitions.
    pub(super) loads: Loads,
    /// For each load, the rounds since its last report.
    unreported_rounds: BTreeMap<PartitionId, u32>,
    /// Decisions, for operators who ask why.
    pub(super) decision_log: DecisionLog,
    /// Plans splits.
    pub(super) splits: SplitPlanner,
    /// Plans merges.
    pub(super) merges: MergePlanner,
    began: Instant,
}

impl SoftState {
    /// The state of a new leader.
    pub(super) fn new(settings: &PlannerSettings) -> Self {
        Self {
            loads: Loads::default(),
            unreported_rounds: BTreeMap::new(),
            decision_log: DecisionLog::default(),
            splits: SplitPlanner::new(settings.split_bytes),
            merges: MergePlanner::new(settings.split_bytes, settings.merge_after.as_millis() as u64),
            began: Instant::now(),
        }
    }

    /// Takes a report that covers `period_ms`.
    pub(super) fn note_loads(&mut self, report: &Loads, period_ms: u64) {
        self.loads.update(report, period_ms);
        self.unreported_rounds.extend(report.0.keys().map(|id| (*id, 0)));
    }

    /// To be called in each round of reports. Forgets the old loads, and those of partitions that are gone.
    pub(super) fn expire_loads(&mut self, map: &Map) {
        let rounds = &mut self.unreported_rounds;
        self.loads.0.retain(|id, _| {
            let unreported = rounds.entry(*id).or_default();
            *unreported += 1;
            *unreported <= UNREPORTED_ROUNDS_MAX && map.partition(*id).is_some()
        });
        rounds.retain(|id, _| self.loads.0.contains_key(id));
    }

    /// The time for the planners, which read no clock.
    pub(super) fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// Answers a question. `logged` are the decisions about the partition that the driver's log contains.
    pub(super) fn answer(&self, query: &ExplainQuery, logged: Vec<DecisionRecord>) -> ExplainReply {
        let load = |id: &PartitionId| Some((*id, *self.loads.0.get(id)?));
        ExplainReply {
            loads: query.loads_of.iter().filter_map(load).collect(),
            decisions: query.decisions_of.map(|id| self.decision_log.with(id, logged)).unwrap_or_default(),
        }
    }
}
