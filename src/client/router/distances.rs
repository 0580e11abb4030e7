//! How far the nodes are, and which of them are the nearest. `slow::round_trips` takes the samples.
//!
//! Queues only ever add to a round trip, so the lowest of the recent samples counts. On a busy machine even that one may have
//! waited. So a node counts as far only by what remains after the scatter of its samples is subtracted:
//!
//! | samples in ms | at most | at least | meaning |
//! |---|---|---|---|
//! | 2.1, 2.2, 2.2, 2.3 | 2.1 | 1.9 | another zone |
//! | 2.1, 3.0, 5.5, 9.0 | 2.1 | 0 | busy, and perhaps as near as any other |
//! | 70 | 70 | 55 | far, although there is only one sample |

use crate::consistency::Serve;
use meridian_base::key::NodeId;
use parking_lot::RwLock;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// The recent samples that are kept of each node.
const SAMPLES_MAX: usize = 16;
/// Fewer samples do not show their scatter.
const SAMPLES_MIN: usize = 4;
/// The most that is subtracted for scatter. It is also assumed while there are too few samples.
const SCATTER_MAX: Duration = Duration::from_millis(15);
/// Nodes share the reads with the nearest one if they are farther by this much at most, or by [`EQUAL_PART`] of its round trip.
const EQUAL_WITHIN: Duration = Duration::from_micros(300);
const EQUAL_PART: u32 = 8;
/// A follower serves linearizable reads only if the leader is farther by more than this. The leader needs less CPU time.
const LEADER_FARTHER_MIN: Duration = Duration::from_millis(1);
/// The leader must also be this many times as far. Otherwise the way through the follower can be much longer.
const LEADER_FARTHER_TIMES: u32 = 3;
/// How long reads avoid a node that has not served one. The time doubles if that happens again soon.
const AVOID_FIRST: Duration = Duration::from_secs(1);
const AVOID_LONGEST: Duration = Duration::from_secs(8);
/// A measurement that has not ended after this time was cancelled, and another one may begin.
const MEASUREMENT_MAX: Duration = Duration::from_secs(60);

/// A run has this part of the reads before it, so a few reads are spread evenly, too.
const RUN_PART: u64 = 16;
/// A longer run ends with its message.
const RUN_READS_MAX: u64 = 256;

/// The reads that go to the same one of several equally near replicas. A change for each read would divide each bundle among the
/// replicas, and a lone caller would find each connection in none of the CPU's caches.
#[derive(Debug, Default)]
pub(super) struct Run {
    turn: usize,
    reads: u64,
    ends_at: u64,
    /// How many messages had been sent at the last read.
    messages: u64,
}

impl Run {
    /// The turn of a read, after this many `messages` were sent.
    pub(super) fn turn(&mut self, messages: u64) -> usize {
        if self.reads == 0 {
            // Clients that start together must not all begin at one replica.
            self.turn = usize::from(meridian_env::fast_random_u64() as u16);
        } else if self.reads >= self.ends_at && messages != self.messages {
            self.turn = self.turn.wrapping_add(1);
            self.ends_at = self.reads + (self.reads / RUN_PART).min(RUN_READS_MAX);
        }
        self.reads += 1;
        self.messages = messages;
        self.turn
    }
}

/// The distances of the nodes that reads have needed.
#[derive(Debug, Default)]
pub(super) struct Distances {
    nodes: RwLock<BTreeMap<NodeId, Distance>>,
    /// Whether any node is farther than [`LEADER_FARTHER_MIN`]. If none is, linearizable reads compare nothing.
    is_any_far: AtomicBool,
}

#[derive(Debug)]
struct Distance {
    /// The oldest first.
    samples: VecDeque<Duration>,
    estimate: Option<Estimate>,
    measure_at: Instant,
    /// A replica that cannot reach its leader still serves weak reads, so each kind of read has its own.
    avoided_by_linearizable: Option<Avoidance>,
    avoided_by_weak: Option<Avoidance>,
}

/// The limits of a round trip without queues.
#[derive(Clone, Copy, Debug)]
struct Estimate {
    at_least: Duration,
    at_most: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Avoidance {
    until: Instant,
    lasts: Duration,
}

impl Estimate {
    fn of(mut samples: Vec<Duration>) -> Option<Self> {
        samples.sort_unstable();
        let at_most = *samples.first()?;
        // The slowest quarter may have met a lost packet or a pause.
        let scatter = samples[samples.len() * 3 / 4] - at_most;
        let scatter = if samples.len() < SAMPLES_MIN { SCATTER_MAX } else { scatter.min(SCATTER_MAX) };
        Some(Self { at_least: at_most.saturating_sub(scatter), at_most })
    }
}

impl Distance {
    const fn new(measure_at: Instant) -> Self {
        Self {
            samples: VecDeque::new(),
            estimate: None,
            measure_at,
            avoided_by_linearizable: None,
            avoided_by_weak: None,
        }
    }

    fn is_avoided(&self, serve: Serve) -> bool {
        let avoidance = if serve == Serve::NearestFirst { self.avoided_by_weak } else { self.avoided_by_linearizable };
        avoidance.is_some_and(|avoidance| Instant::now() < avoidance.until)
    }
}

/// What reads ask.
impl Distances {
    /// Whether [`Self::is_much_nearer`] can be true for any node.
    #[inline]
    pub(super) fn is_any_far(&self) -> bool {
        self.is_any_far.load(Ordering::Relaxed)
    }

    /// Chooses one of the nearest `candidates` by the number that `turn` gives. With `tries_unknown`, those without a sample
    /// get their turns too. `None`: no candidate has a sample, or all that have one are avoided.
    pub(super) fn nearest(
        &self,
        candidates: impl Iterator<Item = NodeId> + Clone,
        serve: Serve,
        tries_unknown: bool,
        turn: impl FnOnce() -> usize,
    ) -> Option<NodeId> {
        let nodes = self.nodes.read();
        let usable = candidates.filter_map(|node| match nodes.get(&node) {
            Some(distance) if distance.is_avoided(serve) => None,
            distance => Some((node, distance.and_then(|distance| distance.estimate))),
        });
        let best = usable.clone().filter_map(|(_, estimate)| Some(estimate?.at_most)).min()?;
        let limit = best + EQUAL_WITHIN.max(best / EQUAL_PART);
        let mut near = usable.filter(|(_, estimate)| estimate.map_or(tries_unknown, |known| known.at_least <= limit));
        let count = near.clone().count();
        near.nth(turn().checked_rem(count)?).map(|(node, _)| node)
    }

    /// Whether a linearizable read should go to `follower` instead of `leader`.
    pub(super) fn is_much_nearer(&self, follower: NodeId, leader: NodeId) -> bool {
        let nodes = self.nodes.read();
        let estimate = |node| nodes.get(&node).and_then(|distance| distance.estimate);
        estimate(follower).zip(estimate(leader)).is_some_and(|(near, far)| {
            far.at_least > near.at_most + LEADER_FARTHER_MIN && far.at_least >= near.at_most * LEADER_FARTHER_TIMES
        })
    }

    /// Lets reads of this kind prefer other nodes for a while.
    pub(super) fn avoid(&self, node: NodeId, serve: Serve) {
        let now = Instant::now();
        let mut nodes = self.nodes.write();
        let Some(distance) = nodes.get_mut(&node) else { return };
        let avoidance = match serve {
            Serve::NearestFirst => &mut distance.avoided_by_weak,
            _ => &mut distance.avoided_by_linearizable,
        };
        let lasts = match *avoidance {
            // Many reads can fail at once. That counts as one failure.
            Some(last) if now < last.until => return,
            Some(last) if now < last.until + AVOID_LONGEST => (last.lasts * 2).min(AVOID_LONGEST),
            _ => AVOID_FIRST,
        };
        *avoidance = Some(Avoidance { until: now + lasts, lasts });
    }
}

/// What measurements ask and tell.
impl Distances {
    /// Whether one of these nodes is new, or should be measured again.
    #[inline]
    pub(super) fn is_any_due(&self, mut wanted: impl Iterator<Item = NodeId>, now: Instant) -> bool {
        let nodes = self.nodes.read();
        wanted.any(|node| nodes.get(&node).is_none_or(|distance| distance.measure_at <= now))
    }

    /// Adds a node, and returns whether it is new. Then forgets the nodes that no longer `exist`.
    pub(super) fn add(&self, node: NodeId, now: Instant, exists: impl Fn(NodeId) -> bool) -> bool {
        let mut nodes = self.nodes.write();
        let is_new = !nodes.contains_key(&node);
        if is_new {
            nodes.retain(|known, _| exists(*known));
            nodes.insert(node, Distance::new(now));
        }
        is_new
    }

    /// Begins a measurement, if one is due. Returns the number of samples so far.
    pub(super) fn begin_measurement(&self, node: NodeId, now: Instant) -> Option<usize> {
        let mut nodes = self.nodes.write();
        let distance = nodes.get_mut(&node).filter(|distance| distance.measure_at <= now)?;
        distance.measure_at = now + MEASUREMENT_MAX;
        Some(distance.samples.len())
    }

    /// Ends a measurement. The next one is due after `pause`.
    pub(super) fn end_measurement(&self, node: NodeId, pause: Duration) {
        self.change(node, |distance| distance.measure_at = Instant::now() + pause);
    }

    /// Notes a round trip that counts until there is a sample.
    pub(super) fn guess(&self, node: NodeId, round_trip: Duration) {
        self.change(node, |distance| distance.estimate = distance.estimate.or_else(|| Estimate::of(vec![round_trip])));
    }

    /// Adds a sample.
    pub(super) fn record(&self, node: NodeId, round_trip: Duration) {
        self.change(node, |distance| {
            if distance.samples.len() == SAMPLES_MAX {
                distance.samples.pop_front();
            }
            distance.samples.push_back(round_trip);
            distance.estimate = Estimate::of(distance.samples.iter().copied().collect());
        });
    }

    fn change(&self, node: NodeId, change: impl FnOnce(&mut Distance)) {
        let mut nodes = self.nodes.write();
        let Some(distance) = nodes.get_mut(&node) else { return };
        change(distance);
        let mut estimates = nodes.values().filter_map(|distance| distance.estimate);
        self.is_any_far.store(estimates.any(|estimate| estimate.at_least > LEADER_FARTHER_MIN), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes 1, 2, … with these samples in microseconds.
    fn measured(samples: &[&[u64]]) -> Distances {
        let distances = Distances::default();
        for (node, times) in (1..).map(NodeId).zip(samples) {
            distances.add(node, Instant::now(), |_| true);
            times.iter().for_each(|us| distances.record(node, Duration::from_micros(*us)));
        }
        distances
    }

    /// The nodes that take turns.
    fn near(samples: &[&[u64]], tries_unknown: bool) -> Vec<u64> {
        let distances = measured(samples);
        let nodes = (1..=samples.len() as u64).map(NodeId);
        let choose = |turn| distances.nearest(nodes.clone(), Serve::NearestFirst, tries_unknown, || turn);
        let mut chosen: Vec<u64> = (0..samples.len()).filter_map(choose).map(|node| node.0).collect();
        chosen.sort_unstable();
        chosen.dedup();
        chosen
    }

    #[test]
    fn runs_divide_no_message_and_spread_few_reads_as_well_as_many() {
        for (messages, reads) in [(30, 1), (10_000, 1), (300, 100)] {
            let mut run = Run::default();
            let mut served = [0_u64; 3];
            for message in 0..messages {
                let turn = run.turn(message);
                assert!((1..reads).all(|_| run.turn(message) == turn));
                served[turn % 3] += 1;
            }
            assert!(served.iter().all(|count| count.abs_diff(messages / 3) <= messages / 20), "{served:?}");
        }
    }

    #[test]
    fn nodes_share_the_reads_unless_their_samples_show_that_they_are_farther() {
        let beside: &[u64] = &[100; 4];
        assert_eq!(near(&[beside, &[390; 4], &[410; 4]], false), [1, 2]);
        assert_eq!(near(&[&[80_000; 4], &[89_000; 4], &[91_000; 4]], false), [1, 2]);
        assert_eq!(near(&[beside, &[2_100, 2_200, 2_200, 2_300], &[2_100, 3_000, 5_500, 9_000]], false), [1, 3]);
        assert_eq!(near(&[beside, &[9_000], &[30_000]], false), [1, 2], "one sample may have waited");
        assert_eq!(near(&[beside, &[30_000, 90_000, 200_000, 400_000]], false), [1], "far and busy");
        assert_eq!(near(&[beside, &[2_000, 2_000, 2_000, 2_000, 200_000]], false), [1], "a lost packet");
        assert_eq!(near(&[beside, &[]], false), [1]);
        assert_eq!(near(&[beside, &[]], true), [1, 2]);
        assert!(near(&[&[], &[]], true).is_empty());
    }

    #[test]
    fn old_samples_are_forgotten() {
        let moved = [[100; SAMPLES_MAX], [50_000; SAMPLES_MAX]].concat();
        assert_eq!(near(&[&moved, &[2_000; 4]], false), [2]);
    }

    #[test]
    fn a_follower_replaces_the_leader_only_if_it_is_much_nearer() {
        let is_nearer = |follower: &[u64], leader: &[u64]| {
            let distances = measured(&[follower, leader]);
            distances.is_any_far() && distances.is_much_nearer(NodeId(1), NodeId(2))
        };
        assert!(is_nearer(&[100; 4], &[2_000; 4]));
        assert!(is_nearer(&[100], &[30_000]));
        assert!(!is_nearer(&[100; 4], &[1_050; 4]));
        assert!(!is_nearer(&[100; 4], &[2_000, 3_000, 4_000, 6_000]), "the leader is only busy");
        assert!(!is_nearer(&[60_000; 4], &[65_000; 4]));
        assert!(!is_nearer(&[100; 4], &[]));
    }
}
