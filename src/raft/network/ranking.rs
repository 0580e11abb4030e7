//! Orders the followers of a leader by the time that they take to answer. It sees no clock.
//!
//! Each follower has a smoothed time. An answer that is much later than usual counts at once, so a leader leaves a sick
//! voter quickly and returns to it slowly. Two followers change places only for a clear gain, because noise would
//! otherwise swap equal ones all the time.

use meridian_base::key::ReplicaId;
use std::{collections::BTreeSet, time::Duration};

/// A new time has this part of the smoothed one.
const SMOOTHING: u32 = 8;
/// A follower overtakes another if it saves a quarter of the other's time, and at least this much.
const GAIN_MIN: Duration = Duration::from_millis(2);
/// A follower that has failed gets four times the time of the slowest other one, but within these limits.
const FAILED_TIME: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));

/// The followers that were measured, the quickest first.
#[derive(Default)]
pub(crate) struct Ranking(Vec<Follower>);

#[derive(Clone, Copy)]
struct Follower {
    id: ReplicaId,
    time: Duration,
    /// Whether it has not answered since its last failure. Then it ranks below all that have, whatever their times.
    is_silent: bool,
}

impl Follower {
    fn overtakes(self, other: Self) -> bool {
        let is_clearly_quicker = self.time + GAIN_MIN.max(other.time / 4) <= other.time;
        if self.is_silent == other.is_silent { is_clearly_quicker } else { other.is_silent }
    }
}

impl Ranking {
    pub(super) fn contains(&self, id: ReplicaId) -> bool {
        self.time(id).is_some()
    }

    pub(super) fn retain(&mut self, is_member: impl Fn(ReplicaId) -> bool) {
        self.0.retain(|follower| is_member(follower.id));
    }

    fn time(&self, id: ReplicaId) -> Option<Duration> {
        self.0.iter().find(|follower| follower.id == id).map(|follower| follower.time)
    }

    /// The quickest voters that complete the leader's quorum. Voters that were never measured come last.
    pub(super) fn quorum(&self, leader: ReplicaId, voters: &BTreeSet<u64>) -> impl Iterator<Item = ReplicaId> {
        let measured = self.0.iter().map(|follower| follower.id).filter(|id| voters.contains(&id.0));
        let others = voters.iter().map(|id| ReplicaId(*id)).filter(move |id| *id != leader && !self.contains(*id));
        measured.chain(others).take(voters.len() / 2)
    }

    /// Takes the time of an answer. It replaces the smoothed time if it is later by more than `margin`. Like the other
    /// notes, it returns whether the order has changed.
    pub(super) fn note_answer(&mut self, id: ReplicaId, took: Duration, margin: Duration) -> bool {
        let usual = self.time(id).filter(|usual| took <= *usual + margin);
        let time = usual.map_or(took, |usual| (usual * (SMOOTHING - 1) + took) / SMOOTHING);
        self.set(Follower { id, time, is_silent: false })
    }

    /// Takes the time for which an answer is missing. That says nothing until it is longer than the usual time.
    pub(super) fn note_silence(&mut self, id: ReplicaId, silence: Duration, margin: Duration) -> bool {
        let is_late = silence > self.time(id).unwrap_or_default() + margin;
        is_late && self.set(Follower { id, time: silence, is_silent: true })
    }

    /// Puts a follower behind the others.
    pub(super) fn note_failure(&mut self, id: ReplicaId) -> bool {
        let others = self.0.iter().filter(|other| other.id != id && !other.is_silent);
        let slowest = others.map(|other| other.time).max().unwrap_or_default();
        let time = (4 * slowest).clamp(FAILED_TIME.0, FAILED_TIME.1).max(self.time(id).unwrap_or_default());
        self.set(Follower { id, time, is_silent: true })
    }

    fn set(&mut self, follower: Follower) -> bool {
        let before = self.0.iter().position(|known| known.id == follower.id).unwrap_or_else(|| {
            self.0.push(follower);
            self.0.len() - 1
        });
        self.0[before] = follower;
        let mut place = before;
        while place > 0 && follower.overtakes(self.0[place - 1]) {
            self.0.swap(place, place - 1);
            place -= 1;
        }
        while self.0.get(place + 1).is_some_and(|next| next.overtakes(follower)) {
            self.0.swap(place, place + 1);
            place += 1;
        }
        place != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARGIN: Duration = Duration::from_millis(25);

    fn answer(ranking: &mut Ranking, follower: u64, ms: u64, times: usize) {
        for _ in 0..times {
            ranking.note_answer(ReplicaId(follower), Duration::from_millis(ms), MARGIN);
        }
    }

    fn fast(ranking: &Ranking) -> Vec<u64> {
        ranking.quorum(ReplicaId(1), &BTreeSet::from([1, 2, 3])).map(|id| id.0).collect()
    }

    #[test]
    fn the_quickest_voter_is_chosen_and_kept_against_small_gains() {
        let mut ranking = Ranking::default();
        assert_eq!(fast(&ranking), [2]);
        answer(&mut ranking, 2, 70, 1);
        answer(&mut ranking, 3, 30, 1);
        answer(&mut ranking, 9, 1, 1);
        assert_eq!(fast(&ranking), [3], "9 has no vote");
        answer(&mut ranking, 2, 25, 100);
        assert_eq!(fast(&ranking), [3]);
        answer(&mut ranking, 2, 20, 100);
        assert_eq!(fast(&ranking), [2]);
    }

    #[test]
    fn a_voter_that_fails_or_is_late_leaves_at_once_and_returns_later() {
        let faults: [fn(&mut Ranking) -> bool; 3] = [
            |ranking| ranking.note_failure(ReplicaId(2)),
            |ranking| ranking.note_silence(ReplicaId(2), 6 * MARGIN, MARGIN),
            |ranking| ranking.note_answer(ReplicaId(2), 6 * MARGIN, MARGIN),
        ];
        for fault in faults {
            let mut ranking = Ranking::default();
            answer(&mut ranking, 2, 30, 1);
            answer(&mut ranking, 3, 70, 1);
            assert!(fault(&mut ranking));
            answer(&mut ranking, 2, 30, 3);
            assert_eq!(fast(&ranking), [3]);
            answer(&mut ranking, 2, 30, 20);
            assert_eq!(fast(&ranking), [2]);
        }
    }
}
