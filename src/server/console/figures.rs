//! Sums what the nodes have reported, for the pages Overview and Reads.

use super::{
    super::read_stats,
    heat::TIERS,
    history::History,
    messages::{NodeFigures, ReadFigures},
    reports::REPORT_EVERY,
};
use meridian_placement::{Keyspace, Map};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The figures of the nodes that have reported lately, each with the seconds that it covers.
fn latest(history: &History, now_ms: u64) -> impl Iterator<Item = (&NodeFigures, f64)> {
    let late_ms = 3 * REPORT_EVERY.as_millis() as u64;
    let fresh = history.nodes.values().filter(move |(at, _)| at + late_ms > now_ms);
    fresh.map(|(_, figures)| (figures, figures.elapsed_ms.max(1) as f64 / 1_000.0))
}

fn add_times(sum: &mut Vec<u64>, times: &[u64]) {
    sum.resize(sum.len().max(times.len()), 0);
    sum.iter_mut().zip(times).for_each(|(sum, count)| *sum += count);
}

/// The requests and the memory of all nodes at this moment, and the rows of these keyspaces.
pub(super) fn pulse(history: &History, map: &Map, keyspaces: &[&Keyspace], now_ms: u64) -> Value {
    let (mut reads, mut writes, mut memory) = ((0.0, Vec::new()), (0.0, Vec::new()), (0, Some(0)));
    for (figures, seconds) in latest(history, now_ms) {
        let add = |(per_s, sum): &mut (f64, Vec<u64>), times: &[u64]| {
            *per_s += times.iter().sum::<u64>() as f64 / seconds;
            add_times(sum, times);
        };
        figures.reads.iter().for_each(|level| add(&mut reads, &level.times));
        add(&mut writes, &figures.write_times);
        for budget in figures.budgets.iter().filter(|budget| budget.name == "memory") {
            memory = (memory.0 + budget.used, memory.1.filter(|_| budget.limit > 0).map(|sum| sum + budget.limit));
        }
    }
    let requests = |(per_s, times): (f64, Vec<u64>)| {
        let [half_us, most_us] = [0.5, 0.99].map(|part| (per_s > 0.0).then(|| time_of(&times, part)));
        json!({ "per_s": per_s, "half_us": half_us, "most_us": most_us })
    };
    let partitions = keyspaces.iter().flat_map(|keyspace| map.partitions_of(keyspace.id));
    let sizes = partitions.filter_map(|partition| history.partitions.get(&partition.id));
    let (rows, bytes) = sizes.fold((0, 0), |(rows, bytes), one| (rows + one.rows, bytes + one.bytes));
    json!({
        "reads": requests(reads), "writes": requests(writes), "rows": rows, "bytes": bytes,
        "memory": { "used": memory.0, "limit": memory.1 },
    })
}

/// The reads and writes per second of these keyspaces, for each column of a tier of the heat map.
pub(super) fn traffic(history: &History, tier: usize, keyspaces: &[&Keyspace]) -> Value {
    let (ids, every_ms): (BTreeSet<u64>, _) = (keyspaces.iter().map(|keyspace| keyspace.id.0).collect(), TIERS[tier].0);
    // The last column of the long tier is not complete.
    let end_ms = history.heat.tiers[0].last_ms() + TIERS[0].0;
    let points = history.heat.tiers[tier].columns.iter().map(|column| {
        let seconds = end_ms.saturating_sub(column.began_ms).clamp(TIERS[0].0, every_ms) as f64 / 1_000.0;
        let cells = column.cells.iter().filter(|cell| ids.contains(&cell.band.keyspace));
        let (reads, writes) = cells.fold((0, 0), |(reads, writes), cell| (reads + cell.reads, writes + cell.writes));
        json!([column.began_ms, reads as f64 / seconds, writes as f64 / seconds])
    });
    points.collect()
}

/// The reads of all nodes together, by level.
pub(super) fn reads(history: &History, now_ms: u64) -> Value {
    let mut levels: BTreeMap<u32, (ReadFigures, [f64; 3])> = BTreeMap::new();
    for (figures, seconds) in latest(history, now_ms) {
        for reads in &figures.reads {
            let (sum, per_s) = levels.entry(reads.level).or_default();
            let by = [reads.by_leaders, reads.by_followers, reads.by_learners];
            per_s.iter_mut().zip(by).for_each(|(sum, count)| *sum += count as f64 / seconds);
            add_times(&mut sum.times, &reads.times);
            sum.staleness_us = sum.staleness_us.max(reads.staleness_us);
        }
    }
    let level = |(at, name): (usize, &&str)| {
        let Some((sum, [leaders, followers, learners])) = levels.get(&(at as u32 + 1)) else {
            return json!({ "level": name, "leaders_per_s": 0, "followers_per_s": 0, "learners_per_s": 0 });
        };
        json!({
            "level": name, "leaders_per_s": leaders, "followers_per_s": followers, "learners_per_s": learners,
            "half_us": time_of(&sum.times, 0.5), "most_us": time_of(&sum.times, 0.99),
            "staleness_us": (*name == "bounded").then_some(sum.staleness_us),
        })
    };
    json!({ "ms": now_ms, "levels": read_stats::LEVELS.iter().enumerate().map(level).collect::<Vec<_>>() })
}

/// The time within which this part of the requests was answered.
fn time_of(times: &[u64], part: f64) -> u64 {
    let wanted = (times.iter().sum::<u64>() as f64 * part).ceil() as u64;
    let mut sum = 0;
    let class = times.iter().position(|count| {
        sum += count;
        sum >= wanted.max(1)
    });
    read_stats::time_of_class(class.unwrap_or(0) + 1)
}
