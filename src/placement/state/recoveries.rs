//! The commands that recover a partition whose quorum is lost for good.

use super::{ChangedIds, State};
use crate::{
    backups::{Incomplete, Marking, Part},
    command::{Answer, RecoverPartition, Refusal, Reply},
    decisions::DecisionRecord,
    is_etcd_store,
    partition::{Partition, Phase},
    recovery::{BeginEmpty, INDEX_GAP, RECOVERIES_MAX, Recovery, TERM_GAP, obstacle},
};
use bytes::Bytes;
use meridian_base::key::{Epoch, NodeId, PartitionId, Replica, Span};

impl State {
    pub(super) fn recover(&mut self, asked: RecoverPartition, change: &mut ChangedIds) -> Answer {
        if let Some(done) = self.recoveries.iter().find(|done| done.asked == asked) {
            return Ok(Reply::Recovering { replica: done.fresh });
        }

        let known = self.recoverable(asked.partition, asked.epoch)?;
        let Some(survivor) = known.replicas().find(|replica| replica.id == asked.survivor) else {
            let why = format!("{} is not one of its replicas", asked.survivor);
            return Err(Refusal::StepOutdated { partition: known.id, why });
        };

        let fresh = self.fresh_replica(survivor.node);
        Ok(self.continue_with(fresh, known, asked, change))
    }

    pub(super) fn begin_empty(&mut self, asked: &BeginEmpty, change: &mut ChangedIds) -> Answer {
        if let Some(done) = self.begun_before(asked) {
            return Ok(Reply::Recovering { replica: done.fresh });
        }

        let mut known = self.recoverable(PartitionId(asked.partition), asked.epoch())?;
        let node = NodeId(asked.node);
        if !self.map().standing_of(node).is_some_and(|standing| standing.is_present()) {
            return Err(Refusal::StepOutdated { partition: known.id, why: format!("{node} has left the cluster") });
        }
        if let Some(at) = &asked.split_at {
            known = self.split_lost(known, at, change)?;
        }

        self.mark_lost(&known, asked);
        if let Some(revision) = asked.revision {
            let name = self.map.keyspaces()[&known.keyspace].name.clone();
            self.map.policies_mut().store_names.get_or_insert_default().raise(&name, known.keyspace, revision);
        }
        change.settings = true;

        let survivor = self.fresh_replica(node);
        let fresh = if asked.has_old_copy { self.fresh_replica(node) } else { survivor };
        let recovery = RecoverPartition { partition: known.id, ..asked.as_recovery(survivor.id) };
        Ok(self.continue_with(fresh, known, recovery, change))
    }

    /// The record of an earlier attempt of the same command.
    fn begun_before(&self, asked: &BeginEmpty) -> Option<&Recovery> {
        let whole = PartitionId(asked.partition);
        let partition = match &asked.split_at {
            Some(at) => self.map().locate(self.map().partition(whole)?.keyspace, at)?.id,
            None => whole,
        };
        let as_recorded = |done: &Recovery| RecoverPartition { partition, ..asked.as_recovery(done.asked.survivor) };
        self.recoveries.iter().find(|done| done.asked == as_recorded(done))
    }

    /// Splits a partition in the map alone. Returns the upper half, which the caller must give a member of its own.
    fn split_lost(&mut self, mut lower: Partition, at: &Bytes, change: &mut ChangedIds) -> Result<Partition, Refusal> {
        self.check_split_point(&lower, at)?;
        self.check_partition_limit()?;

        let span = Span::new(at.clone(), lower.span.end.replace(at.clone()));
        lower.epoch.bounds += 1;
        let upper = Partition { id: self.fresh_partition(), span: span.clone(), initial_span: span, ..lower.clone() };
        self.put_partition(lower, change);
        Ok(upper)
    }

    fn recoverable(&self, id: PartitionId, epoch: Epoch) -> Result<Partition, Refusal> {
        let known = self.map().partition(id).ok_or(Refusal::PartitionUnknown(id))?;
        if let Some(why) = obstacle(known) {
            return Err(Refusal::RecoverImpossible { partition: id, why });
        }
        if known.epoch != epoch {
            let why = format!("decided at {epoch:?}, now it is {:?}", known.epoch);
            return Err(Refusal::StepOutdated { partition: id, why });
        }
        Ok(known.clone())
    }

    /// Marks the rows of a partition as lost, and closes it if it has none.
    fn mark_lost(&mut self, partition: &Partition, asked: &BeginEmpty) {
        let keyspace = self.map.keyspaces()[&partition.keyspace].clone();
        // No backup has leases.
        if keyspace.is_internal() && !self.map.policies().dropped.contains_key(&keyspace.id.0) {
            return;
        }

        let parts = vec![Part::new(keyspace.layout, partition.span.clone())];
        // Any mark closes a store of etcd's API to its clients.
        let closed = if is_etcd_store(&keyspace.name) || asked.has_old_copy { Vec::new() } else { parts.clone() };
        let marking = Marking::Lacks(Incomplete { closed, ..Incomplete::lost(parts, asked.wall_ms) });

        let marks = &mut self.map.policies_mut().incomplete;
        let mark = marking.applied_to(marks.remove(&keyspace.name));
        marks.extend(mark.map(|mark| (keyspace.name, mark)));
    }

    /// Makes a new replica the only member, and records that.
    fn continue_with(
        &mut self,
        fresh: Replica,
        known: Partition,
        asked: RecoverPartition,
        change: &mut ChangedIds,
    ) -> Reply {
        let lost = known.replicas().filter(|replica| replica.id != asked.survivor).collect();
        let begins = known.epoch.members.max(asked.last_index).saturating_add(INDEX_GAP);
        let recovered = Partition {
            epoch: Epoch { members: begins, ..known.epoch },
            members: vec![fresh],
            target: vec![fresh],
            phase: Phase::Recovering(asked.survivor, asked.term.saturating_add(TERM_GAP)),
            initializer: fresh.id,
            cancelled: Vec::new(),
            ..known
        };
        self.put_partition(recovered, change);

        self.note_recovery();
        if self.recoveries.len() >= RECOVERIES_MAX {
            self.recoveries.remove(0);
        }
        self.recoveries.push(Recovery { asked, node: fresh.node, fresh: fresh.id, lost });
        Reply::Recovering { replica: fresh.id }
    }

    /// The recoveries of a partition, the oldest first, in the form that the decision log has for decisions.
    #[must_use]
    pub fn recoveries_of(&self, id: PartitionId) -> Vec<DecisionRecord> {
        self.recoveries.iter().filter(|done| done.asked.partition == id).map(Recovery::record).collect()
    }
}
