//! The requests of clients, their times and failures, and the outages of the last half day: what the charts show.
//!
//! It has the same columns as the heat map. The heat map shows the load of partitions, where each step of a transaction
//! counts. Here a request counts once, as in the figures above the chart.
//!
//! Invariant: memory is bounded. There are at most 420 points with [`KEYSPACES_MAX`] keyspaces.

use super::{
    heat::TIERS,
    messages::{NodeFigures, TrafficPoint},
};
use meridian_service::request_counts::{Counts, NO_KEYSPACE};
use std::collections::{BTreeMap, VecDeque};

/// Most keyspaces in a point. The requests of further ones count for [`NO_KEYSPACE`].
const KEYSPACES_MAX: usize = 256;

/// The chart.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// The point that has not ended yet.
    current: TrafficPoint,
    /// When the last point ended. `None` before the first tick.
    since_ms: Option<u64>,
    /// The points of each of [`TIERS`], the oldest first.
    pub(super) tiers: [VecDeque<TrafficPoint>; 2],
}

pub(super) fn add_times(sum: &mut Vec<u64>, times: &[u64]) {
    sum.resize(sum.len().max(times.len()), 0);
    sum.iter_mut().zip(times).for_each(|(sum, count)| *sum += count);
}

fn add(point: &mut TrafficPoint, keyspaces: &BTreeMap<u64, Counts>, failures: &BTreeMap<String, u64>) {
    failures.iter().for_each(|(kind, count)| *point.failures.entry(kind.clone()).or_default() += count);
    for (id, counts) in keyspaces {
        let has_room = point.keyspaces.len() < KEYSPACES_MAX || point.keyspaces.contains_key(id);
        point.keyspaces.entry(if has_room { *id } else { NO_KEYSPACE.0 }).or_default().add(*counts);
    }
}

impl Traffic {
    /// Counts the requests of a report.
    pub(super) fn add(&mut self, figures: &NodeFigures) {
        let point = &mut self.current;
        figures.requests.iter().for_each(|requests| add(point, &requests.keyspaces, &requests.failures));
        add_times(&mut point.write_times, &figures.write_times);
        for reads in &figures.reads {
            add_times(&mut point.read_times, &reads.times);
            *point.levels.entry(reads.level).or_default() += reads.by_leaders + reads.by_followers + reads.by_learners;
        }
    }

    /// Notes whether a partition lacks its quorum now, and ends the current point if its time has passed.
    pub(super) fn tick(&mut self, now_ms: u64, is_outage: bool) {
        let since_ms = *self.since_ms.get_or_insert(now_ms);
        self.current.has_outage |= is_outage;
        if now_ms / TIERS[0].0 <= since_ms / TIERS[0].0 {
            return;
        }
        let ended = std::mem::take(&mut self.current);
        self.since_ms = Some(now_ms);
        for (points, (every_ms, points_max)) in self.tiers.iter_mut().zip(TIERS) {
            let began_ms = since_ms - since_ms % every_ms;
            if points.back().is_none_or(|last| last.began_ms < began_ms) {
                points.push_back(TrafficPoint { began_ms, ..TrafficPoint::default() });
            }
            let Some(point) = points.back_mut() else { continue };
            point.covered_ms += now_ms - since_ms;
            point.has_outage |= ended.has_outage;
            add(point, &ended.keyspaces, &ended.failures);
            add_times(&mut point.read_times, &ended.read_times);
            add_times(&mut point.write_times, &ended.write_times);
            ended.levels.iter().for_each(|(level, count)| *point.levels.entry(*level).or_default() += count);
            points.drain(..points.len().saturating_sub(points_max));
        }
    }

    /// When the last point of a tier began. 0: there is none.
    pub(super) fn last_ms(&self, tier: usize) -> u64 {
        self.tiers[tier].back().map_or(0, |point| point.began_ms)
    }

    /// The points of a tier that began at a moment or later.
    pub(super) fn since(&self, tier: usize, since_ms: u64) -> Vec<TrafficPoint> {
        self.tiers[tier].iter().filter(|point| point.began_ms >= since_ms).cloned().collect()
    }

    /// Adds the points that another node has sent.
    pub(super) fn receive(&mut self, tier: usize, sent: Vec<TrafficPoint>) {
        let (points, Some(first)) = (&mut self.tiers[tier], sent.first()) else { return };
        points.retain(|known| known.began_ms < first.began_ms);
        points.extend(sent);
        points.drain(..points.len().saturating_sub(TIERS[tier].1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writes(keyspace: u64, writes: u64) -> NodeFigures {
        let keyspaces = BTreeMap::from([(keyspace, Counts { writes, ..Counts::default() })]);
        let requests =
            Some(crate::console::messages::RequestFigures { keyspaces, failures: [("NO_QUORUM".into(), 1)].into() });
        NodeFigures { requests, write_times: vec![0, writes], ..NodeFigures::default() }
    }

    #[test]
    fn each_point_has_the_requests_and_the_outages_of_the_time_that_it_covers() {
        let mut traffic = Traffic::default();
        for (now_ms, count, is_outage) in
            [(186_000, 0, false), (190_000, 4, false), (195_000, 3, true), (200_000, 7, false)]
        {
            traffic.add(&writes(1, count));
            traffic.tick(now_ms, is_outage);
        }
        let shown = |traffic: &Traffic, tier: usize| {
            let show = |one: &TrafficPoint| (one.began_ms, one.covered_ms, one.keyspaces[&1].writes, one.has_outage);
            traffic.tiers[tier].iter().map(show).collect::<Vec<_>>()
        };
        assert_eq!(shown(&traffic, 0), [(180_000, 4_000, 4, false), (190_000, 10_000, 10, true)]);
        assert_eq!(shown(&traffic, 1), [(180_000, 14_000, 14, true)]);
        let long = &traffic.tiers[1][0];
        assert_eq!((long.failures["NO_QUORUM"], &*long.write_times), (4, &[0, 14][..]));
        let mut copy = Traffic::default();
        for tier in [0, 1, 0, 1] {
            copy.receive(tier, traffic.since(tier, copy.last_ms(tier)));
            assert_eq!(shown(&copy, tier), shown(&traffic, tier));
        }
    }

    #[test]
    fn memory_is_bounded_and_no_request_is_lost() {
        let mut traffic = Traffic::default();
        for point in 1..=TIERS[0].1 as u64 + 20 {
            (1..=300).for_each(|keyspace| traffic.add(&writes(keyspace, 1)));
            traffic.tick(point * TIERS[0].0, false);
        }
        let (points, last) = (&traffic.tiers[0], &traffic.tiers[0][TIERS[0].1 - 1].keyspaces);
        assert_eq!((points.len(), last.len()), (TIERS[0].1, KEYSPACES_MAX));
        assert_eq!(last.values().map(|counts| counts.writes).sum::<u64>(), 300);
    }
}
