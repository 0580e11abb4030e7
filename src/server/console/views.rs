//! What each page shows, as JSON, for a user with certain rights.
//!
//! A [`View`] remembers what it has sent, and makes events only of what has changed. So an open page costs little, also
//! with 10,000 partitions.

use super::{
    super::{
        Process,
        access::Sender,
        admin::{backups::newest_target, findings},
    },
    figures::{pulse, reads, traffic},
    heat::{Band, TIERS},
    messages::{ChangeMessage, NodeFigures},
    recent::History,
    text,
};
use meridian_base::key::{DRIVER, Epoch, KeyKind, Layout, NodeId, PartitionId};
use meridian_node::Node;
use meridian_placement::{
    self as placement, Map,
    diagnosis::{Diagnosis, Level},
    policies::Owner,
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, hash_map::DefaultHasher},
    hash::{Hash as _, Hasher as _},
    sync::Arc,
};

/// Most problems that are named.
const PROBLEMS_MAX: usize = 20;
/// Bytes of the first key of a partition that are shown in lists.
const KEY_SHOWN_MAX: usize = 48;

/// An event: its name and content.
type Event = (&'static str, Value);

/// What one page shows, and what it has been sent.
#[derive(Default)]
pub(super) struct View {
    show: String,
    /// Name of the keyspace on the heat map. Empty: the busiest one.
    keyspace: String,
    /// The range of time on the heat map or the chart, as a place in [`TIERS`].
    tier: usize,
    overview: u64,
    /// A hash of each partition as it was sent.
    partitions: BTreeMap<u64, u64>,
    order: u64,
    decisions: u64,
    changes: u64,
    /// The bands that were sent, with their numbers.
    bands: HashMap<Arc<Band>, usize>,
    /// The last column of the heat map that was sent, and the last one of the detailed tier then.
    columns: Option<(u64, u64)>,
    /// The last detailed point when the chart of the traffic was sent.
    traffic: Option<u64>,
}

impl View {
    /// The view that the query of an address describes.
    pub(super) fn of(query: &str) -> Self {
        let mut view = Self::default();
        for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            match name {
                "show" => value.clone_into(&mut view.show),
                // Names of keyspaces have no characters that an address would encode.
                "keyspace" => value.clone_into(&mut view.keyspace),
                "range" => view.tier = usize::from(value == "long"),
                _ => {}
            }
        }
        view
    }

    /// What has changed since the last call.
    pub(super) fn changes(&mut self, process: &Process, node: &Node, sender: &Sender, history: &History) -> Vec<Event> {
        let map = node.routing().map();
        let seen = Seen::of(&map, sender);
        let mut events = Vec::new();
        let has_figures = self.show == "nodes";
        let found = findings::gather(process, node, sender, &BTreeSet::new());
        let figures = history.nodes.iter().filter(|_| has_figures);
        let mut overview = overview((process, node), &map, &seen, &found, figures);
        overview["backup"] = backup(&map, sender, node.now_ms());
        overview["checks"] = checks(&found.checks);
        overview["rebalancing"] = json!(found.rebalancing.map(|progress| progress.to_string()));
        overview["events"] = json!(history.node_events.list);
        overview["consoles"] = consoles(history);
        let hash = hash_of(&overview.to_string());
        if std::mem::replace(&mut self.overview, hash) != hash {
            events.push(("overview", overview));
        }
        match self.show.as_str() {
            "overview" => {
                events.extend(self.partitions(&found.figures.leaders, &map, &seen, history));
                events.push(("pulse", pulse(history, &map, node.quotas(), &seen.keyspaces, node.clock().wall_ms())));
            }
            "heat" => events.extend(self.heat(&seen, history)),
            "reads" => events.push(("reads", reads(history, node.clock().wall_ms()))),
            "decisions" => events.extend(self.decisions(&seen, history)),
            _ => {}
        }
        let last_ms = history.traffic.last_ms(0);
        if matches!(&*self.show, "overview" | "reads") && self.traffic.replace(last_ms) != Some(last_ms) {
            events.push(("traffic", traffic(history, self.tier, &seen.keyspaces)));
        }
        events
    }

    /// The partitions that have changed, and their order if that has.
    fn partitions(
        &mut self,
        leaders: &BTreeMap<PartitionId, NodeId>,
        map: &Map,
        seen: &Seen<'_>,
        history: &History,
    ) -> Option<Event> {
        let mut order = Vec::new();
        let (mut set, mut hashes) = (Vec::new(), BTreeMap::new());
        for (keyspace, partition) in seen.keyspaces.iter().flat_map(|k| map.partitions_of(k.id).map(move |p| (k, p))) {
            let id = partition.id;
            let leader = leaders.get(&id).map_or(0, |leader| leader.0);
            let figures = history.partitions.get(&id);
            // Rounded, so that a partition that grows is not sent each time.
            let (bytes, rows) = figures.map_or((0, 0), |found| (rounded(found.bytes), rounded(found.rows)));
            let mut hasher = DefaultHasher::new();
            let Epoch { bounds, members } = partition.epoch;
            (leader, bytes, rows, bounds, members, partition.is_stable()).hash(&mut hasher);
            let hash = hasher.finish();
            if self.partitions.get(&id.0) != Some(&hash) {
                let nodes: Vec<u64> = partition.members.iter().map(|member| member.node.0).collect();
                let start = position(keyspace, &seen.bound(keyspace, &partition.span.start));
                set.push(json!([id.0, keyspace.id.0, leader, nodes, bytes, rows, start, partition.is_stable()]));
            }
            hashes.insert(id.0, hash);
            order.push(id.0);
        }
        self.partitions = hashes;
        let hash = hash_of(&order);
        let is_same = std::mem::replace(&mut self.order, hash) == hash;
        let order = (!is_same).then_some(order);
        (order.is_some() || !set.is_empty()).then(|| ("partitions", json!({ "order": order, "set": set })))
    }

    /// The columns of the heat map that are new.
    fn heat(&mut self, seen: &Seen<'_>, history: &History) -> Vec<Event> {
        let now = history.heat.tiers[0].last_ms();
        let changes = self.new_changes(seen, history);
        let mut events: Vec<Event> = changes.into_iter().map(|changes| ("changes", changes)).collect();
        if self.columns.is_some_and(|(_, short)| short == now) {
            return events;
        }
        if self.keyspace.is_empty() {
            let mut requests = BTreeMap::<u64, u64>::new();
            for cell in history.heat.tiers[self.tier].since(0).flat_map(|column| column.cells.iter()) {
                *requests.entry(cell.band.keyspace).or_default() += cell.reads + cell.writes;
            }
            let used =
                seen.keyspaces.iter().filter_map(|keyspace| Some((requests.get(&keyspace.id.0)?, &keyspace.name)));
            self.keyspace = used.max().map(|(_, name)| name.clone()).unwrap_or_default();
        }
        let chosen =
            seen.keyspaces.iter().find(|keyspace| keyspace.name == self.keyspace).or_else(|| seen.keyspaces.first());
        let Some(keyspace) = chosen else { return events };
        let (tier, since) = (&history.heat.tiers[self.tier], self.columns.map_or(0, |(last, _)| last));
        let (mut bands, mut columns) = (Vec::new(), Vec::new());
        for column in tier.since(since) {
            let mut cells = Vec::new();
            for cell in column.cells.iter().filter(|cell| cell.band.keyspace == keyspace.id.0) {
                let next = self.bands.len();
                let number = *self.bands.entry(Arc::clone(&cell.band)).or_insert_with(|| {
                    let Band { start, end, partition, partitions, .. } = &*cell.band;
                    let start = &seen.bound(keyspace, start);
                    let end = end.as_ref().map(|end| seen.bound(keyspace, end));
                    let end_shown = end.as_ref().map(|end| position(keyspace, end));
                    let end = end.as_ref().map(|end| text::hex(end));
                    bands.push(json!([
                        text::hex(start),
                        end,
                        position(keyspace, start),
                        end_shown,
                        partition,
                        partitions
                    ]));
                    next
                });
                cells.extend([number as u64, cell.reads, cell.writes]);
            }
            columns.push(json!([column.began_ms, cells]));
        }
        self.columns = Some((tier.last_ms(), now));
        // The last column of the long tier is not complete: it ends with the last short one.
        let (every_ms, end_ms) = (TIERS[self.tier].0, now + TIERS[0].0);
        events.push((
            "heat",
            json!({ "keyspace": keyspace.name, "every_ms": every_ms, "end_ms": end_ms, "bands": bands, "columns": columns }),
        ));
        events
    }

    /// Changes of the map that were not sent yet.
    fn new_changes(&mut self, seen: &Seen<'_>, history: &History) -> Option<Value> {
        let last = std::mem::replace(&mut self.changes, history.changes.last());
        let change = |one: &ChangeMessage| {
            let keyspace = seen.keyspaces.iter().find(|keyspace| keyspace.id.0 == one.keyspace)?;
            let bound = seen.bound(keyspace, &one.start);
            let start = text::hex(&bound);
            let at = position(keyspace, &bound);
            Some(json!({
                "ms": one.wall_ms, "kind": one.kind, "partition": one.partition, "keyspace": keyspace.name, "start": start,
                "at": at, "what": one.what,
            }))
        };
        let found: Vec<Value> = history.changes.after(last).filter_map(change).collect();
        (!found.is_empty()).then_some(Value::Array(found))
    }

    fn decisions(&mut self, seen: &Seen<'_>, history: &History) -> Vec<Event> {
        let last = std::mem::replace(&mut self.decisions, history.decisions.last());
        let mut found = Vec::new();
        for one in history.decisions.after(last) {
            let keyspace = seen.keyspaces.iter().find(|keyspace| keyspace.id.0 == one.keyspace);
            if keyspace.is_none() && one.partition != DRIVER.0 && !seen.is_everything {
                continue;
            }
            found.push(json!({
                "ms": one.wall_ms, "partition": one.partition, "keyspace": keyspace.map(|keyspace| &keyspace.name),
                "what": one.what, "why": one.why, "result": one.result, "times": one.times,
            }));
        }
        let changes = self.new_changes(seen, history).map(|changes| ("changes", changes));
        // An empty list tells the page that there is nothing yet.
        let decisions = (!found.is_empty() || last == 0).then_some(("decisions", Value::Array(found)));
        decisions.into_iter().chain(changes).collect()
    }
}

/// What a user may know of.
struct Seen<'a> {
    /// Ordered by name.
    keyspaces: Vec<&'a placement::Keyspace>,
    is_everything: bool,
    sender: Sender,
}

impl<'a> Seen<'a> {
    fn of(map: &'a Map, sender: &Sender) -> Self {
        let all = || map.keyspaces().values().filter(|keyspace| !keyspace.is_internal());
        let mut keyspaces: Vec<_> = all().filter(|keyspace| sender.sees(&keyspace.name)).collect();
        // The pages open on the first keyspace. By its name, `_etcd` would be that one.
        keyspaces.sort_by_key(|&keyspace| (placement::is_etcd_store(&keyspace.name), &keyspace.name));
        Self { is_everything: sender.sees(placement::access::ALL), keyspaces, sender: sender.clone() }
    }

    /// The bound of a partition, or the nearest key that the user may know.
    fn bound(&self, keyspace: &placement::Keyspace, bound: &bytes::Bytes) -> bytes::Bytes {
        let shown = crate::topology::bounds::ShownBounds::of(&self.sender, keyspace);
        shown.bound(bound).unwrap_or_else(|| shown.end())
    }
}

fn overview<'a>(
    (process, node): (&Process, &Node),
    map: &Map,
    seen: &Seen<'_>,
    found: &Diagnosis,
    figures: impl Iterator<Item = (&'a NodeId, &'a (u64, NodeFigures))>,
) -> Value {
    let figures: BTreeMap<_, _> = figures.map(|(id, (_, figures))| (*id, figures)).collect();
    let (mut replicas, leaders) = (BTreeMap::<_, u64>::new(), found.figures.leaderships());
    for partition in map.partition_table().values().filter(|partition| partition.id != DRIVER) {
        partition.members.iter().for_each(|member| *replicas.entry(member.node).or_default() += 1);
    }
    let nodes = map.nodes().values().filter(|other| other.standing.is_present()).map(|other| {
        let is_alive = found.alive.contains(&other.id);
        let silent_s =
            (!is_alive).then(|| node.liveness().last_heard(other.id).map(|silence| silence.as_secs())).flatten();
        // It changes often, so only the page with the figures of nodes gets it.
        let round_trip = figures.get(&other.id).and_then(|_| node.liveness().round_trip(other.id));
        json!({
            "id": other.id.0, "name": process.name_of(node, other.id), "address": other.address, "zone": other.zone,
            "is_alive": is_alive, "silent_s": silent_s, "standing": format!("{:?}", other.standing).to_lowercase(),
            "replicas": replicas.get(&other.id).unwrap_or(&0), "leaders": leaders.get(&other.id).unwrap_or(&0),
            "progress": meridian_node::progress_of(node, other.id).map(|progress| progress.to_string()),
            "round_trip_us": round_trip.map(|time| time.as_micros() as u64),
            "figures": figures.get(&other.id).map(|figures| figures_json(figures)),
        })
    });
    let stopped = BTreeSet::from_iter(found.figures.without_quorum());
    let alive =
        |one: &placement::Partition| one.members.iter().filter(|member| found.alive.contains(&member.node)).count();
    let keyspaces = seen.keyspaces.iter().map(|keyspace| {
        let kind = if keyspace.kind == KeyKind::Bytes { "bytes" } else { "integers" };
        let layout = if keyspace.layout == Layout::Hashed { "hashed" } else { "ordered" };
        let partitions = map.partitions_of(keyspace.id).count();
        let with_replicas =
            map.partitions_of(keyspace.id).filter(|one| one.members.len() == keyspace.replicas as usize).count();
        let quota = map.policies().quota(Owner::Keyspace(&keyspace.name));
        json!({
            "id": keyspace.id.0, "name": keyspace.name, "keys": kind, "layout": layout, "replicas": keyspace.replicas,
            "partitions": partitions, "partitions_with_replicas": with_replicas,
            "replicas_alive": map.partitions_of(keyspace.id).map(alive).min(),
            "partitions_without_quorum": map.partitions_of(keyspace.id).filter(|one| stopped.contains(&one.id)).count(),
            "lacks_rows": map.policies().unusable(&keyspace.name).is_some(),
            "quota": { "bytes": quota.bytes_max, "rows": quota.rows_max, "requests": quota.requests_per_s_max },
        })
    });
    let needs_token =
        map.users().account(placement::access::ANONYMOUS).is_some_and(|one| one.user.all_grants().next().is_none());
    json!({
        "cluster": map.cluster_id(), "node": node.id().0, "health": health(found),
        "has_switches": process.switches.get().is_some(), "needs_token": needs_token,
        "nodes": nodes.collect::<Vec<_>>(), "keyspaces": keyspaces.collect::<Vec<_>>(),
    })
}

/// The age is rounded up to minutes, so that the overview is not sent again each second.
fn checks(all: &meridian_placement::diagnosis::CheckSummary) -> Value {
    let minutes = all.age_ms.map(|ms| ms / 60_000 + 1);
    json!({ "minutes": minutes, "repairs": all.repairs, "last_repairs": all.last_repairs })
}

fn backup(map: &Map, sender: &Sender, now_ms: u64) -> Value {
    let ms = map.policies().newest_backup().map(|(_, ms)| ms);
    json!({ "ms": ms, "target": newest_target(map, sender), "is_late": map.policies().late_schedules(now_ms) > 0 })
}

/// Where each node has its console. A page needs that when its own node dies.
fn consoles(history: &History) -> Value {
    let known = history.nodes.iter().filter(|(_, (_, figures))| !figures.http.is_empty());
    known.map(|(id, (_, of))| json!({ "id": id.0, "http": of.http, "has_tls": of.certificate_s.is_some() })).collect()
}

/// The state of the cluster in one sentence, with the details.
fn health(found: &Diagnosis) -> Value {
    let (worst, sentence) = found.headline();
    let level = match worst {
        None => "good",
        Some(Level::Outage) => "bad",
        Some(_) => "warn",
    };
    let details = found.findings.iter().map(ToString::to_string);
    json!({ "level": level, "sentence": sentence, "problems": details.take(PROBLEMS_MAX).collect::<Vec<_>>() })
}

fn figures_json(figures: &NodeFigures) -> Value {
    let syncs = figures.syncs.map(|syncs| {
        let mean_us = syncs.total_us.checked_div(syncs.count);
        json!({ "count": syncs.count, "mean_us": mean_us, "longest_us": syncs.longest_us })
    });
    let budget =
        |one: &super::messages::BudgetFigures| json!({ "name": one.name, "used": one.used, "limit": one.limit });
    json!({
        "version": figures.version, "syncs": syncs, "certificate_s": figures.certificate_s,
        "budgets": figures.budgets.iter().map(budget).collect::<Vec<_>>(),
        "memory": figures.memory.map(|uses| uses.by_name()),
    })
}

/// The first key of a partition, for people. In a hashed keyspace it is a position among the hashes.
fn position(keyspace: &placement::Keyspace, start: &[u8]) -> String {
    if start.is_empty() {
        return String::new();
    }
    if keyspace.layout == Layout::Hashed {
        return format!("0x{}", text::hex(&start[..start.len().min(8)]));
    }
    let shown = match keyspace.kind {
        KeyKind::Integer { .. } => text::key(keyspace.kind, start),
        KeyKind::Bytes => text::bytes(start, KEY_SHOWN_MAX),
    };
    let prefix = if shown["form"] == "hex" { "0x" } else { "" };
    let more = if shown["is_cut"] == true { "…" } else { "" };
    format!("{prefix}{}{more}", shown["text"].as_str().unwrap_or_default())
}

/// The nearest number that has only zeros after its first two digits.
const fn rounded(number: u64) -> u64 {
    let mut unit = 1;
    while number / unit >= 100 {
        unit *= 10;
    }
    number.saturating_add(unit / 2) / unit * unit
}

fn hash_of(value: &impl std::hash::Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
