//! The latest decisions of the planners and their results. `meridian partition why ID` shows them.
//!
//! The driver's leader keeps them in memory, and a new leader starts with none. Only recoveries are stored, in the
//! driver's state ([`super::Recovery`]), because they may lose data.

use super::{
    codec::{self, DecodeError},
    command::Step,
    load::PartitionLoad,
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Most decisions that are kept. The oldest are dropped first.
pub const ENTRIES_MAX: usize = 4_096;
/// Most decisions in one answer.
pub const ENTRIES_PER_ANSWER_MAX: usize = 64;

/// A step that a planner proposes, and its reason.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    /// The step.
    pub step: Step,
    /// The reason, as text for users.
    pub why: String,
}

impl Decision {
    /// The partition that it is about.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        match self.step {
            Step::SetTarget { partition, .. } | Step::SetInitializer { partition, .. } => partition,
        }
    }
}

/// A decision and its result, as text for users.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DecisionRecord {
    /// When it was last made, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The partition that it is about.
    pub partition: PartitionId,
    /// What should be done.
    pub what: String,
    /// The reason.
    pub why: String,
    /// "done", or why it failed.
    pub result: String,
    /// How many times in a row it was made with the same result.
    pub times: u32,
}

/// The latest decisions about all partitions.
#[derive(Clone, Debug, Default)]
pub struct DecisionLog {
    entries: VecDeque<DecisionRecord>,
}

impl DecisionLog {
    /// Adds a step of a planner and its result. `before` are the nodes that its partition was to have, the leader first.
    pub fn note_step(&mut self, wall_ms: u64, decision: &Decision, before: &[NodeId], result: String) {
        let (partition, what) = (decision.partition(), describe(decision, before));
        self.note(wall_ms, partition, what, &decision.why, result);
    }

    /// Adds a decision. If it repeats the latest one about the partition, with the same result, no entry is added: the
    /// existing one is counted once more, and gets the new time and reason.
    pub fn note(&mut self, wall_ms: u64, partition: PartitionId, what: String, why: &str, result: String) {
        let same =
            |entry: &&mut DecisionRecord| entry.partition == partition && entry.what == what && entry.result == result;
        if let Some(entry) = self.entries.iter_mut().rev().find(|entry| entry.partition == partition).filter(same) {
            entry.wall_ms = wall_ms;
            entry.times = entry.times.saturating_add(1);
            why.clone_into(&mut entry.why);
            return;
        }
        if self.entries.len() >= ENTRIES_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back(DecisionRecord { wall_ms, partition, what, why: why.to_owned(), result, times: 1 });
    }

    /// The latest decisions about a partition together with its `recoveries`, the oldest first.
    #[must_use]
    pub fn with(&self, partition: PartitionId, recoveries: Vec<DecisionRecord>) -> Vec<DecisionRecord> {
        let mut entries = recoveries;
        entries.extend(self.of(partition));
        entries.sort_by_key(|entry| entry.wall_ms);
        entries
    }

    /// The decisions about all partitions that were made at a time or later, the oldest first.
    #[must_use]
    pub fn since(&self, since_ms: u64) -> Vec<DecisionRecord> {
        self.entries.iter().filter(|entry| entry.wall_ms >= since_ms).cloned().collect()
    }

    /// The latest decisions about a partition, the oldest first.
    #[must_use]
    pub fn of(&self, partition: PartitionId) -> Vec<DecisionRecord> {
        let mut entries: Vec<DecisionRecord> = self
            .entries
            .iter()
            .rev()
            .filter(|entry| entry.partition == partition)
            .take(ENTRIES_PER_ANSWER_MAX)
            .cloned()
            .collect();
        entries.reverse();
        entries
    }
}

/// What a step changes, as a sentence.
fn describe(decision: &Decision, before: &[NodeId]) -> String {
    let id = decision.partition();
    let id = if id == DRIVER { "the placement driver".to_owned() } else { id.to_string() };
    let nodes = match &decision.step {
        Step::SetTarget { nodes, .. } => nodes,
        Step::SetInitializer { from, to, .. } => return format!("{to} starts {id} instead of {from}"),
    };
    let without = |all: &[NodeId], others: &[NodeId]| -> Vec<String> {
        all.iter().filter(|node| !others.contains(node)).map(ToString::to_string).collect()
    };
    let (added, removed) = (without(nodes, before), without(before, nodes));
    let (replicas, move_) =
        if added.len().max(removed.len()) > 1 { ("replicas", "move") } else { ("a replica", "moves") };
    match (&*added.join(", "), &*removed.join(", "), before.first().zip(nodes.first())) {
        ("", "", Some((from, to))) if from != to => format!("the leader of {id} moves from {from} to {to}"),
        ("", "", _) => format!("{id} stays on {}", without(nodes, &[]).join(", ")),
        (to, "", _) => format!("{id} gets {replicas} on {to}"),
        ("", from, _) => format!("{id} gives up {replicas} on {from}"),
        (to, from, _) => format!("{replicas} of {id} {move_} from {from} to {to}"),
    }
}

/// A node's request to the driver's leader for loads and decisions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExplainQuery {
    /// Partitions whose loads are wanted.
    pub loads_of: Vec<PartitionId>,
    /// The partition whose decisions are wanted, if any.
    pub decisions_of: Option<PartitionId>,
}

/// The answer to an [`ExplainQuery`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExplainReply {
    /// The loads, without partitions that have not been reported yet.
    pub loads: Vec<(PartitionId, PartitionLoad)>,
    /// Decisions, the oldest first.
    pub decisions: Vec<DecisionRecord>,
}

impl ExplainQuery {
    /// The message as bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// Reads what [`ExplainQuery::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are damaged or have another format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode("question to the driver", bytes)
    }
}

impl ExplainReply {
    /// The message as bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        crate::load::encode_with_answers(self, &self.loads)
    }

    /// Reads what [`ExplainReply::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are damaged or have another format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        crate::load::decode_with_answers("answer of the driver", bytes, |reply: &mut Self| &mut reply.loads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::Epoch;

    fn decision(partition: u64, node: u64) -> Decision {
        let nodes = vec![NodeId(node), NodeId(9)];
        let step = Step::SetTarget { partition: PartitionId(partition), epoch: Epoch::default(), nodes };
        Decision { step, why: "n5 is down".to_owned() }
    }

    #[test]
    fn a_step_is_described_by_what_it_changes() {
        for (before, expected) in [
            (&[9, 2][..], "the leader of p3 moves from n9 to n2"),
            (&[5, 9], "a replica of p3 moves from n5 to n2"),
            (&[9], "p3 gets a replica on n2"),
            (&[2, 9, 4], "p3 gives up a replica on n4"),
            (&[2, 9], "p3 stays on n2, n9"),
        ] {
            assert_eq!(describe(&decision(3, 2), &before.iter().copied().map(NodeId).collect::<Vec<_>>()), expected);
        }
    }

    #[test]
    fn repeated_decisions_are_counted_and_the_oldest_are_dropped() {
        let mut decision_log = DecisionLog::default();
        for wall_ms in 1..=3 {
            decision_log.note_step(wall_ms, &decision(1, 2), &[], "refused".to_owned());
        }
        decision_log.note_step(4, &decision(2, 2), &[], "done".to_owned());
        decision_log.note_step(5, &decision(1, 2), &[], "done".to_owned());
        let of_one = decision_log.of(PartitionId(1));
        let shown: Vec<_> = of_one.iter().map(|entry| (entry.wall_ms, entry.times, entry.result.as_str())).collect();
        assert_eq!(shown, [(3, 3, "refused"), (5, 1, "done")]);
        assert_eq!(of_one[0].what, "p1 gets replicas on n2, n9");
        let since: Vec<u64> = decision_log.since(4).iter().map(|entry| entry.wall_ms).collect();
        assert_eq!(since, [4, 5]);
        for i in 0..ENTRIES_MAX as u64 {
            decision_log.note_step(i, &decision(3, i), &[], "done".to_owned());
        }
        assert_eq!(decision_log.of(PartitionId(1)), []);
        assert_eq!(decision_log.of(PartitionId(3)).len(), ENTRIES_PER_ANSWER_MAX);
        assert_eq!(decision_log.entries.len(), ENTRIES_MAX);
    }

    #[test]
    fn queries_and_replies_can_be_read_again() {
        let question = ExplainQuery { loads_of: vec![PartitionId(4)], decisions_of: Some(PartitionId(7)) };
        assert_eq!(ExplainQuery::decode(&question.encode()), Ok(question));
        let mut decision_log = DecisionLog::default();
        decision_log.note_step(1, &decision(1, 2), &[], "done".to_owned());
        let loads = vec![(PartitionId(4), PartitionLoad { bytes: 9, ..PartitionLoad::default() })];
        let reply = ExplainReply { loads, decisions: decision_log.of(PartitionId(1)) };
        assert_eq!(ExplainReply::decode(&reply.encode()), Ok(reply));
    }
}
