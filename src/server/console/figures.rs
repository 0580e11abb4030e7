//! Sums what the nodes have reported, for the pages Overview and Reads.

use super::{
    messages::{NodeFigures, ReadFigures},
    recent::History,
    traffic::add_times,
};
use meridian_node::Quotas;
use meridian_placement::{Keyspace, Map, policies::Owner};
use meridian_service::{
    read_stats,
    request_counts::{Counts, NO_KEYSPACE},
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The figures of the nodes that have reported lately, each with the seconds that it covers.
fn latest(history: &History, now_ms: u64) -> impl Iterator<Item = (&NodeFigures, f64)> {
    history.latest(now_ms).map(|(_, figures)| (figures, seconds(figures.elapsed_ms)))
}

fn seconds(ms: u64) -> f64 {
    ms.max(1) as f64 / 1_000.0
}

/// Reads, writes, transactions, conflicts and failures per second.
#[derive(Clone, Copy, Default)]
struct Rates([f64; 5]);

impl Rates {
    fn add(&mut self, counts: &Counts, seconds: f64) {
        let counts = [counts.reads, counts.writes, counts.transactions, counts.conflicts, counts.failures];
        self.0.iter_mut().zip(counts).for_each(|(rate, count)| *rate += count as f64 / seconds);
    }
}

/// The ids under which the requests to these keyspaces are counted.
fn counted(keyspaces: &[&Keyspace]) -> BTreeSet<u64> {
    keyspaces.iter().map(|keyspace| keyspace.id.0).chain([NO_KEYSPACE.0]).collect()
}

/// The requests to these keyspaces and their rows at this moment, together and for each, and the memory of all nodes.
pub(super) fn pulse(history: &History, map: &Map, quotas: &Quotas, keyspaces: &[&Keyspace], now_ms: u64) -> Value {
    let (ids, mut all, mut rates) = (counted(keyspaces), Rates::default(), BTreeMap::<u64, Rates>::new());
    let (mut read_times, mut write_times, mut memory) = (Vec::new(), Vec::new(), (0, Some(0)));
    for (figures, seconds) in latest(history, now_ms) {
        let requests = figures.requests.iter().flat_map(|requests| &requests.keyspaces);
        for (id, counts) in requests.filter(|(id, _)| ids.contains(id)) {
            all.add(counts, seconds);
            rates.entry(*id).or_default().add(counts, seconds);
        }
        figures.reads.iter().for_each(|level| add_times(&mut read_times, &level.times));
        add_times(&mut write_times, &figures.write_times);
        for budget in figures.budgets.iter().filter(|budget| budget.name == "memory") {
            memory = (memory.0 + budget.used, memory.1.filter(|_| budget.limit > 0).map(|sum| sum + budget.limit));
        }
    }
    let (mut all_rows, mut all_bytes, mut each) = (0, 0, BTreeMap::new());
    for keyspace in keyspaces {
        let sizes = map.partitions_of(keyspace.id).filter_map(|partition| history.partitions.get(&partition.id));
        let (rows, bytes) = sizes.fold((0, 0), |(rows, bytes), one| (rows + one.rows, bytes + one.bytes));
        (all_rows, all_bytes) = (all_rows + rows, all_bytes + bytes);
        let Rates([reads, writes, ..]) = rates.get(&keyspace.id.0).copied().unwrap_or_default();
        // A quota counts each row of a batch as a request.
        let of_quota = quotas.used(Owner::Keyspace(&keyspace.name)).requests_per_s;
        let figures = json!({ "rows": rows, "bytes": bytes, "per_s": reads + writes, "quota_per_s": of_quota });
        each.insert(keyspace.id.0.to_string(), figures);
    }
    let requests = |per_s: f64, times: &[u64]| {
        let [half_us, most_us] = [0.5, 0.99].map(|part| (!times.is_empty()).then(|| time_of(times, part)));
        json!({ "per_s": per_s, "half_us": half_us, "most_us": most_us })
    };
    let Rates([reads, writes, transactions, conflicts, failures]) = all;
    json!({
        "reads": requests(reads, &read_times), "writes": requests(writes, &write_times),
        "transactions_per_s": transactions, "conflicts_per_s": conflicts, "failures_per_s": failures,
        "rows": all_rows, "bytes": all_bytes, "keyspaces": each,
        "memory": { "used": memory.0, "limit": memory.1, "nodes": history.latest(now_ms).count() },
    })
}

/// The requests per second to these keyspaces, for each point of a tier of the chart.
pub(super) fn traffic(history: &History, tier: usize, keyspaces: &[&Keyspace]) -> Value {
    let ids = counted(keyspaces);
    let points = history.traffic.tiers[tier].iter().map(|point| {
        let mut rates = Rates::default();
        for (_, counts) in point.keyspaces.iter().filter(|(id, _)| ids.contains(id)) {
            rates.add(counts, seconds(point.covered_ms));
        }
        let per_s = |level| point.levels.get(&level).map_or(0.0, |count| *count as f64 / seconds(point.covered_ms));
        let levels: Vec<f64> = (1..=read_stats::LEVELS.len() as u32).map(per_s).collect();
        let times = [&point.read_times, &point.write_times]
            .map(|times| [0.5, 0.99].map(|part| (!times.is_empty()).then(|| time_of(times, part))));
        json!({
            "ms": point.began_ms, "covered_ms": point.covered_ms, "per_s": rates.0, "has_outage": point.has_outage,
            "failures": point.failures, "times_us": times.concat(), "levels_per_s": levels,
        })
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
