//! Decides which fault comes when. The same seed gives the same schedule.
//!
//! Every requested fault comes once, in random order, before any of them comes again. If the time is over before all of
//! them were installed, the run goes on with the missing ones. So a short run has all of them, too.
//!
//! Faults come in rounds of one or two. In a round of two, the second begins while the first is installed.

use super::settings::Fault;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use std::time::Duration;

/// Minimum duration of a fault. It is long enough for an election.
pub const DURATION_MIN: Duration = Duration::from_millis(1_200);
/// Maximum duration of a fault.
pub const DURATION_MAX: Duration = Duration::from_secs(9);
/// The usual time for a fault, including the time for the cluster to recover.
const SLOT: Duration = Duration::from_secs(6);
/// The least time for a fault, including the time for the cluster to recover.
const SLOT_MIN: Duration = Duration::from_millis(2_400);
/// After the end of the run's time, a missing fault is planned at most this often. The cluster may refuse it each time.
const LATE_ATTEMPTS_MAX: usize = 3;
/// The duration of a fault, as a share of its slot: a random value in this range.
const DURATION_SHARE: (f64, f64) = (0.3, 0.7);
/// The share of faults that last twice as long.
const LONG_SHARE: f64 = 0.15;
/// The share of rounds with a second fault.
const OVERLAP_SHARE: f64 = 0.4;
/// When the second fault begins, as a share of the duration of the first: a random value in this range.
const OVERLAP_BEGINS: (f64, f64) = (0.1, 0.9);

/// A fault in the schedule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedFault {
    /// The kind of fault.
    pub fault: Fault,
    /// When it begins, counted from the beginning of the round.
    pub after: Duration,
    /// How long it lasts.
    pub duration: Duration,
    /// The seed of all its random choices, such as the affected nodes.
    pub seed: u64,
}

/// Chooses faults.
#[derive(Debug)]
pub struct Schedule {
    rng: StdRng,
    /// All requested faults.
    faults: Vec<Fault>,
    /// Faults that come before any comes again. The next one is the last.
    remaining: Vec<Fault>,
    /// The number of faults so far.
    planned: usize,
    /// The faults that were planned after the end of the run's time.
    late: Vec<Fault>,
}

/// Whether this many faults can be expected to come within a time.
#[must_use]
pub fn fits(faults: usize, duration: Duration) -> bool {
    SLOT_MIN * faults as u32 <= duration
}

impl Schedule {
    /// A schedule of these faults.
    #[must_use]
    pub fn new(faults: &[Fault], seed: u64) -> Self {
        let (rng, faults) = (StdRng::seed_from_u64(seed), faults.to_vec());
        Self { rng, faults, remaining: Vec::new(), planned: 0, late: Vec::new() }
    }

    /// Returns the next round. `left` is the time until the end of the run. Returns nothing if no faults were
    /// requested.
    pub fn next(&mut self, left: Duration) -> Vec<PlannedFault> {
        if self.remaining.is_empty() {
            self.remaining.clone_from(&self.faults);
            self.remaining.shuffle(&mut self.rng);
        }
        let time_per_fault = left / self.remaining.len().max(1) as u32;
        let Some(fault) = self.remaining.pop() else { return Vec::new() };
        let first = self.plan(fault, Duration::ZERO, time_per_fault);
        let candidate = self.remaining.iter().rposition(|other| other.may_overlap(fault));
        let candidate = candidate.filter(|_| self.rng.random_bool(OVERLAP_SHARE)).map(|at| self.remaining.remove(at));
        let second = candidate.map(|fault| {
            let after = first.duration.mul_f64(self.rng.random_range(OVERLAP_BEGINS.0..OVERLAP_BEGINS.1));
            self.plan(fault, after, time_per_fault)
        });
        [Some(first), second].into_iter().flatten().collect()
    }

    /// Returns a round for after the end of the run's time, with faults that are still missing. Returns nothing
    /// if none is missing, or if each was tried too often.
    pub fn next_late(&mut self, is_missing: impl Fn(Fault) -> bool) -> Vec<PlannedFault> {
        let attempts = |fault: &Fault| self.late.iter().filter(|late| *late == fault).count();
        let is_due = |fault: &Fault| is_missing(*fault) && attempts(fault) < LATE_ATTEMPTS_MAX;
        self.remaining.retain(is_due);
        if self.remaining.is_empty() {
            self.remaining = self.faults.iter().copied().filter(is_due).collect();
        }
        if self.remaining.is_empty() {
            return Vec::new();
        }
        let round = self.next(Duration::ZERO);
        self.late.extend(round.iter().map(|planned| planned.fault));
        round
    }

    /// Chooses the duration of a fault. Slots are shorter than usual if there is not enough time for every fault to
    /// come once.
    fn plan(&mut self, fault: Fault, after: Duration, time_per_fault: Duration) -> PlannedFault {
        self.planned += 1;
        let short_of_time = self.planned <= self.faults.len() && time_per_fault < SLOT;
        // Long faults last until nodes give up connections on which they hear nothing.
        let stretch = if self.rng.random_bool(LONG_SHARE) && !short_of_time { 2.0 } else { 1.0 };
        let slot = if short_of_time { time_per_fault } else { SLOT };
        let share = self.rng.random_range(DURATION_SHARE.0..DURATION_SHARE.1) * stretch;
        let duration = slot.mul_f64(share).clamp(DURATION_MIN, DURATION_MAX);
        PlannedFault { fault, after, duration, seed: self.rng.random() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns rounds until every fault has come `times` times.
    fn rounds(seed: u64, times: usize) -> Vec<Vec<PlannedFault>> {
        let mut schedule = Schedule::new(&Fault::ALL, seed);
        let (mut rounds, mut planned) = (Vec::new(), 0);
        while planned < times * Fault::ALL.len() {
            rounds.push(schedule.next(MINUTE));
            planned += rounds.last().unwrap().len();
        }
        rounds
    }

    #[test]
    fn every_fault_comes_before_any_comes_again_and_equal_seeds_give_equal_schedules() {
        let all = rounds(7, 2).concat();
        for chunk in all.chunks(Fault::ALL.len()) {
            let mut faults: Vec<Fault> = chunk.iter().map(|planned| planned.fault).collect();
            faults.sort_unstable();
            assert_eq!(faults, Fault::ALL);
        }
        assert_eq!(all, rounds(7, 2).concat());
        assert_ne!(all, rounds(8, 2).concat());
        assert!(all.iter().all(|planned| (DURATION_MIN..=DURATION_MAX).contains(&planned.duration)));
    }

    #[test]
    fn some_rounds_have_two_faults_that_may_overlap() {
        let rounds = rounds(7, 20);
        let pairs: Vec<_> = rounds.iter().filter(|round| round.len() == 2).collect();
        assert!(pairs.len() > 20 && rounds.len() > 2 * pairs.len(), "{} of {}", pairs.len(), rounds.len());
        for round in pairs {
            assert!(round[1].fault.may_overlap(round[0].fault));
            assert!(round[1].after > Duration::ZERO && round[1].after < round[0].duration);
        }
    }

    #[test]
    fn all_faults_fit_into_the_time_that_is_left() {
        let mut schedule = Schedule::new(&Fault::ALL, 1);
        let (mut left, mut planned) = (MINUTE, 0);
        while planned < Fault::ALL.len() {
            let round = schedule.next(left);
            planned += round.len();
            let duration = round.iter().map(|fault| fault.after + fault.duration).max().unwrap();
            left = left.saturating_sub(duration + Duration::from_millis(1_200));
        }
        assert!(left > Duration::ZERO);
    }

    #[test]
    fn after_the_time_only_missing_faults_come_and_a_refused_one_is_given_up() {
        let mut schedule = Schedule::new(&Fault::ALL, 1);
        let mut came: Vec<Fault> = schedule.next(Duration::from_secs(1)).iter().map(|planned| planned.fault).collect();
        let refused = Fault::ALL.into_iter().find(|fault| !came.contains(fault)).unwrap();
        for _ in 0..100 {
            let round = schedule.next_late(|fault| fault == refused || !came.contains(&fault));
            came.extend(round.iter().map(|planned| planned.fault));
        }
        for fault in Fault::ALL {
            let expected = if fault == refused { LATE_ATTEMPTS_MAX } else { 1 };
            assert_eq!(came.iter().filter(|one| **one == fault).count(), expected, "{fault}");
        }
        assert!(fits(Fault::ALL.len(), MINUTE) && !fits(Fault::ALL.len(), Duration::from_secs(20)));
    }

    #[test]
    fn without_faults_there_are_no_rounds() {
        assert_eq!(Schedule::new(&[], 1).next(Duration::from_secs(1)), []);
    }
}
