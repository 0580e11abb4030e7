//! The command that recovers a partition whose quorum is lost for good.

use super::{ChangedIds, State};
use crate::{
    command::{Answer, RecoverPartition, Refusal, Reply},
    decisions::DecisionRecord,
    partition::{Partition, Phase},
    recovery::{INDEX_GAP, RECOVERIES_MAX, Recovery, TERM_GAP, obstacle},
};
use meridian_base::key::{Epoch, PartitionId};

impl State {
    pub(super) fn recover(&mut self, asked: RecoverPartition, change: &mut ChangedIds) -> Answer {
        if let Some(done) = self.recoveries.iter().find(|done| done.asked == asked) {
            return Ok(Reply::Recovering { replica: done.fresh });
        }
        let id = asked.partition;
        let known = self.map().partition(id).ok_or(Refusal::PartitionUnknown(id))?.clone();
        let why_not = obstacle(&known);
        if !why_not.is_empty() {
            return Err(Refusal::RecoverImpossible { partition: id, why: why_not.to_owned() });
        }
        let outdated = |why: String| Err(Refusal::StepOutdated { partition: id, why });
        if known.epoch != asked.epoch {
            return outdated(format!("decided at {:?}, now it is {:?}", asked.epoch, known.epoch));
        }
        let Some(survivor) = known.replicas().find(|replica| replica.id == asked.survivor) else {
            return outdated(format!("{} is no replica of it", asked.survivor));
        };
        let fresh = self.fresh_replica(survivor.node);
        let lost = known.replicas().filter(|replica| *replica != survivor).collect();
        let begins = known.epoch.members.max(asked.last_index).saturating_add(INDEX_GAP);
        let recovered = Partition {
            epoch: Epoch { members: begins, ..known.epoch },
            members: vec![fresh],
            target: vec![fresh],
            phase: Phase::Recovering(survivor.id, asked.term.saturating_add(TERM_GAP)),
            initializer: fresh.id,
            cancelled: Vec::new(),
            ..known
        };
        self.put_partition(recovered, change);
        self.note_recovery();
        if self.recoveries.len() >= RECOVERIES_MAX {
            self.recoveries.remove(0);
        }
        self.recoveries.push(Recovery { asked, node: survivor.node, fresh: fresh.id, lost });
        Ok(Reply::Recovering { replica: fresh.id })
    }

    /// The recoveries of a partition, the oldest first, in the form that the decision log has for decisions.
    #[must_use]
    pub fn recoveries_of(&self, id: PartitionId) -> Vec<DecisionRecord> {
        self.recoveries.iter().filter(|done| done.asked.partition == id).map(Recovery::record).collect()
    }
}
