//! Judges the digests that the replicas of one group have told. Pure.
//!
//! Only digests of the same log index are compared. A replica is wrong only if a majority of the members agree on another one.

use meridian_base::key::Replica;
use std::collections::{BTreeMap, BTreeSet};

/// A question names this many of the first indexes, and as many of the last. A replica that lags reaches only the first ones.
const ASKED_INDEXES: usize = 12;

/// For each log index, the digests that replicas had there.
#[derive(Default, Debug)]
pub(super) struct Samples(BTreeMap<u64, BTreeMap<Replica, u64>>);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// No difference is known. These replicas have agreed with the one that judges, which is among them.
    Equal(BTreeSet<Replica>),
    /// These replicas differ from a majority at this index.
    Minority(u64, Vec<Replica>),
    /// These replicas have told digests of one index that are not all equal, and no majority agrees.
    Disputed(BTreeSet<Replica>),
}

impl Samples {
    pub(super) fn add(&mut self, replica: Replica, digests: BTreeMap<u64, u64>) {
        // At index 0, a replica may not have the state yet with which its group began.
        for (index, digest) in digests.into_iter().filter(|(index, _)| *index > 0) {
            self.0.entry(index).or_default().insert(replica, digest);
        }
    }

    /// The indexes whose digests the replicas should tell next.
    pub(super) fn indexes(&self) -> Vec<u64> {
        let mut all = self.0.keys().copied();
        let mut asked: Vec<u64> = all.by_ref().take(ASKED_INDEXES).collect();
        asked.extend(all.rev().take(ASKED_INDEXES));
        asked
    }

    pub(super) fn judge(&self, me: Replica, members: &[Replica]) -> Verdict {
        let mut equal = BTreeSet::from([me]);
        let mut disputed = BTreeSet::new();
        for (index, digests) in &self.0 {
            let Some(own) = digests.get(&me) else { continue };
            if digests.values().all(|digest| digest == own) {
                equal.extend(digests.keys());
                continue;
            }
            let votes = |digest: &u64| members.iter().filter(|member| digests.get(member) == Some(digest)).count();
            if let Some(right) = digests.values().find(|digest| votes(digest) > members.len() / 2) {
                let wrong = digests.iter().filter(|(_, digest)| *digest != right);
                return Verdict::Minority(*index, wrong.map(|(replica, _)| *replica).collect());
            }
            if digests.len() > disputed.len() {
                disputed = digests.keys().copied().collect();
            }
        }
        if disputed.is_empty() { Verdict::Equal(equal) } else { Verdict::Disputed(disputed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{NodeId, ReplicaId};

    const fn replica(n: u64) -> Replica {
        Replica { id: ReplicaId(n), node: NodeId(n) }
    }

    /// The verdict of replica 1. Replica n has told the nth index and digest.
    fn judged(members: u64, told: &[(u64, u64)]) -> Verdict {
        let mut samples = Samples::default();
        (1..).zip(told).for_each(|(n, sample)| samples.add(replica(n), [*sample].into()));
        samples.judge(replica(1), &Vec::from_iter((1..=members).map(replica)))
    }

    #[test]
    fn only_a_majority_at_one_index_makes_a_replica_wrong() {
        let first = |count| BTreeSet::from_iter((1..=count).map(replica));
        assert_eq!(judged(3, &[(5, 7), (5, 7), (5, 7)]), Verdict::Equal(first(3)));
        assert_eq!(judged(3, &[(5, 7), (6, 8), (6, 8)]), Verdict::Equal(first(1)));
        assert_eq!(judged(3, &[(0, 7), (0, 8), (0, 8)]), Verdict::Equal(first(1)));
        assert_eq!(judged(3, &[(5, 9), (5, 7), (5, 7)]), Verdict::Minority(5, vec![replica(1)]));
        assert_eq!(judged(3, &[(5, 7), (5, 7), (5, 9)]), Verdict::Minority(5, vec![replica(3)]));
        assert_eq!(judged(3, &[(5, 9), (5, 7), (6, 7)]), Verdict::Disputed(first(2)));
        assert_eq!(judged(3, &[(5, 7), (5, 8), (5, 9)]), Verdict::Disputed(first(3)));
        assert_eq!(judged(4, &[(5, 9), (5, 7), (5, 7)]), Verdict::Disputed(first(3)));
        assert_eq!(judged(2, &[(5, 9), (5, 7), (5, 7)]), Verdict::Disputed(first(3)), "a learner has no vote");
    }
}
