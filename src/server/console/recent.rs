//! What a member of the placement driver remembers for the console: the latest figures of each node and partition, the
//! heat map, the chart of requests, the latest decisions of the driver, and the latest changes of the map.
//!
//! Each member has the same, because every node reports to all of them. So the history goes on when the driver's leader
//! dies. Nothing is stored, and a member that starts begins with none.

use super::{
    heat::{Band, Heat},
    messages::{ChangeMessage, DecisionMessage, HistoryQuery, HistoryReply, NodeFigures, NodeReport, PartitionFigures},
    node_events::NodeEvents,
    traffic::Traffic,
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, KeyspaceId, NodeId, PartitionId};
use meridian_client::routing::Leaders;
use meridian_placement::Map;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

/// Pause between two reports of a node.
pub(super) const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Most decisions and most changes that are remembered.
const NOTES_MAX: usize = 2_048;
/// Bytes of a key that are kept with a change.
const KEY_BYTES_MAX: usize = 64;

/// Things that happened, the oldest first. Each has a number that rises with every addition or change, so that a page
/// can be sent what is new.
#[derive(Debug)]
pub(super) struct Notes<T> {
    next: u64,
    pub(super) list: VecDeque<(u64, T)>,
}

impl<T> Default for Notes<T> {
    fn default() -> Self {
        Self { next: 1, list: VecDeque::new() }
    }
}

impl<T> Notes<T> {
    fn add(&mut self, note: T) {
        if self.list.len() >= NOTES_MAX {
            self.list.pop_front();
        }
        self.list.push_back((self.next, note));
        self.next += 1;
    }

    /// The notes with a number above this one, the oldest first.
    pub(super) fn after(&self, number: u64) -> impl Iterator<Item = &T> {
        self.list.iter().filter(move |(own, _)| *own > number).map(|(_, note)| note)
    }

    /// The number of the newest note.
    pub(super) const fn last(&self) -> u64 {
        self.next - 1
    }
}

/// What is remembered of a partition, to notice its changes.
#[derive(Debug)]
struct Known {
    keyspace: KeyspaceId,
    start: Bytes,
    nodes: Vec<NodeId>,
    leader: Option<NodeId>,
}

/// The history.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The latest figures of each node, with the time when they came.
    pub(super) nodes: BTreeMap<NodeId, (u64, NodeFigures)>,
    /// The latest figures of each partition, from its leader.
    pub(super) partitions: BTreeMap<PartitionId, PartitionFigures>,
    pub(super) heat: Heat,
    pub(super) traffic: Traffic,
    pub(super) decisions: Notes<DecisionMessage>,
    pub(super) changes: Notes<ChangeMessage>,
    pub(super) node_events: NodeEvents,
    /// The partitions of the last map.
    known: BTreeMap<PartitionId, Known>,
}

impl History {
    /// Takes the report of a node.
    pub(super) fn receive(&mut self, from: NodeId, report: NodeReport, map: &Map, now_ms: u64) {
        if let Some(figures) = report.node {
            self.traffic.add(&figures);
            self.nodes.insert(from, (now_ms, figures));
        }
        for figures in report.partitions {
            let id = PartitionId(figures.partition);
            self.heat.add(id, figures.reads, figures.writes);
            if figures.is_leader && map.partition(id).is_some() {
                self.partitions.insert(id, figures);
            }
        }
        report.decisions.into_iter().for_each(|decision| self.note_decision(decision));
    }

    /// The figures of the nodes that have reported lately.
    pub(super) fn latest(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &NodeFigures)> {
        let late_ms = 3 * REPORT_EVERY.as_millis() as u64;
        let fresh = self.nodes.iter().filter(move |(_, (at, _))| at + late_ms > now_ms);
        fresh.map(|(id, (_, figures))| (*id, figures))
    }

    /// Adds a decision, unless it is known. If it repeats the latest one about the partition, it replaces that.
    fn note_decision(&mut self, decision: DecisionMessage) {
        let known = &mut self.decisions.list;
        if known.iter().any(|(_, known)| *known == decision) {
            return;
        }
        let latest = known.iter().rposition(|(_, known)| known.partition == decision.partition);
        let is_repeated = |(_, known): &(u64, DecisionMessage)| {
            known.what == decision.what && known.result == decision.result && known.times <= decision.times
        };
        if let Some(at) = latest.filter(|at| is_repeated(&known[*at])) {
            known.remove(at);
        }
        self.decisions.add(decision);
    }

    /// Ends a column of the heat map and of the chart when its time has come, and forgets what no longer exists.
    pub(super) fn tick(&mut self, map: &Map, now_ms: u64, is_outage: bool) {
        self.heat.tick(now_ms, map);
        self.traffic.tick(now_ms, is_outage);
        self.partitions.retain(|id, _| map.partition(*id).is_some());
        self.nodes.retain(|id, _| map.node(*id).is_some_and(|node| node.standing.is_present()));
    }

    /// Compares the map and the leaders with the last ones, and notes splits, merges and moves.
    pub(super) fn follow(&mut self, map: &Map, leaders: &Leaders, now_ms: u64) {
        let is_first = self.known.is_empty();
        let before = std::mem::take(&mut self.known);
        let keyspaces: BTreeSet<KeyspaceId> = before.values().map(|known| known.keyspace).collect();
        let mut found = Vec::new();
        for partition in map.partition_table().values().filter(|partition| partition.id != DRIVER) {
            let (id, keyspace, start) = (partition.id, partition.keyspace, &partition.span.start);
            let mut nodes: Vec<NodeId> = partition.members.iter().map(|member| member.node).collect();
            nodes.sort_unstable();
            let leader = leaders.get(&id).map(|leader| leader.node);
            let mut note = |kind: &str, what: String| found.push(change(now_ms, kind, (id, keyspace, start), what));
            match before.get(&id) {
                Some(known) => {
                    if known.nodes != nodes {
                        note("move", format!("members: {} → {}", list(&known.nodes), list(&nodes)));
                    }
                    if let (Some(from), Some(to)) = (known.leader, leader)
                        && from != to
                    {
                        note("lead", format!("leader: {from} → {to}"));
                    }
                }
                // A new keyspace begins with partitions that were never split.
                None if keyspaces.contains(&keyspace) => {
                    note("split", format!("{id} has the keys from here on"));
                }
                None => {}
            }
            let leader = leader.or_else(|| before.get(&id)?.leader);
            self.known.insert(id, Known { keyspace, start: start.clone(), nodes, leader });
        }
        for (id, known) in before {
            if map.partition(id).is_none()
                && let Some(heir) = map.locate(known.keyspace, &known.start)
            {
                let what = format!("{id} was merged into {}", heir.id);
                found.push(change(now_ms, "merge", (id, known.keyspace, &known.start), what));
            }
        }
        if !is_first {
            found.into_iter().for_each(|change| self.changes.add(change));
        }
    }

    /// What this history has, for a node that is no member of the driver.
    pub(super) fn answer(&self, query: HistoryQuery, now_ms: u64) -> HistoryReply {
        let mut bands = Vec::new();
        let short = self.heat.to_messages(0, query.short_since_ms, &mut bands);
        let long = self.heat.to_messages(1, query.long_since_ms, &mut bands);
        let (decisions, changes) = (self.decisions.after(0), self.changes.after(0));
        HistoryReply {
            // The other node takes these figures for new, so those of a dead node are left out.
            nodes: self.latest(now_ms).map(|(id, figures)| (id.0, figures.clone())).collect(),
            partitions: self.partitions.values().copied().collect(),
            decisions: decisions.filter(|one| one.wall_ms >= query.decisions_since_ms).cloned().collect(),
            changes: changes.filter(|one| one.wall_ms >= query.changes_since_ms).cloned().collect(),
            bands,
            short,
            long,
            short_traffic: self.traffic.since(0, query.short_traffic_since_ms),
            long_traffic: self.traffic.since(1, query.long_traffic_since_ms),
        }
    }

    /// What to ask a member of the driver for, so that this history becomes like that of the member.
    pub(super) fn query(&self) -> HistoryQuery {
        let [short, long] = &self.heat.tiers;
        HistoryQuery {
            short_since_ms: short.last_ms(),
            long_since_ms: long.last_ms(),
            decisions_since_ms: self.decisions.list.iter().map(|(_, one)| one.wall_ms).max().unwrap_or(0),
            changes_since_ms: self.changes.list.back().map_or(0, |(_, one)| one.wall_ms),
            short_traffic_since_ms: self.traffic.last_ms(0),
            long_traffic_since_ms: self.traffic.last_ms(1),
        }
    }

    /// Takes the answer to [`Self::query`].
    pub(super) fn merge(&mut self, reply: HistoryReply, now_ms: u64) {
        self.nodes = reply.nodes.into_iter().map(|(id, figures)| (NodeId(id), (now_ms, figures))).collect();
        self.partitions = reply.partitions.into_iter().map(|one| (PartitionId(one.partition), one)).collect();
        reply.decisions.into_iter().for_each(|decision| self.note_decision(decision));
        for change in reply.changes {
            if !self.changes.list.iter().any(|(_, known)| *known == change) {
                self.changes.add(change);
            }
        }
        let bands: Vec<Arc<Band>> = reply.bands.into_iter().map(Arc::new).collect();
        self.heat.receive(0, reply.short, &bands);
        self.heat.receive(1, reply.long, &bands);
        self.traffic.receive(0, reply.short_traffic);
        self.traffic.receive(1, reply.long_traffic);
    }
}

fn change(
    wall_ms: u64,
    kind: &str,
    (id, keyspace, start): (PartitionId, KeyspaceId, &Bytes),
    what: String,
) -> ChangeMessage {
    let start = Bytes::copy_from_slice(&start[..start.len().min(KEY_BYTES_MAX)]);
    ChangeMessage { wall_ms, kind: kind.to_owned(), partition: id.0, keyspace: keyspace.0, start, what }
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::{super::heat::tests::map, *};
    use meridian_client::routing::Leader;

    fn leaders(of: &[(u64, u64)]) -> Leaders {
        let mut leaders = Leaders::default();
        for (partition, node) in of {
            leaders.insert(PartitionId(*partition), Leader { node: NodeId(*node), term: 1 });
        }
        leaders
    }

    #[test]
    fn changes_of_the_map_are_noted_once() {
        let mut history = History::default();
        let kinds = |history: &History, after| {
            let found = history.changes.after(after).map(|change| format!("{} p{}", change.kind, change.partition));
            found.collect::<Vec<_>>()
        };
        history.follow(&map(1, &[(1, "", 1)]), &leaders(&[(1, 1)]), 1);
        assert_eq!(kinds(&history, 0), Vec::<String>::new(), "nothing is known of the time before");
        history.follow(&map(2, &[(1, "", 1), (2, "m", 1)]), &leaders(&[(1, 1)]), 2);
        assert_eq!(kinds(&history, 0), ["split p2"]);
        history.follow(&map(3, &[(1, "", 2), (2, "m", 1)]), &leaders(&[(1, 2), (2, 1)]), 3);
        assert_eq!(kinds(&history, 1), ["move p1", "lead p1"]);
        history.follow(&map(4, &[(1, "", 2)]), &leaders(&[]), 4);
        history.follow(&map(4, &[(1, "", 2)]), &leaders(&[(1, 2)]), 5);
        assert_eq!(kinds(&history, 3), ["merge p2"], "a leader that was unknown for a while is not new");
        let mut copy = History::default();
        copy.merge(history.answer(copy.query(), 6), 6);
        copy.merge(history.answer(copy.query(), 7), 7);
        assert_eq!(kinds(&copy, 0), kinds(&history, 0));
    }

    #[test]
    fn the_last_figures_of_a_dead_node_do_not_count_on_a_node_that_asks_a_member() {
        let (mut member, mut copy, map) = (History::default(), History::default(), map(1, &[(1, "", 1)]));
        for (node, now_ms) in [(1, 1_000), (2, 9_000)] {
            let report = NodeReport { node: Some(NodeFigures::default()), ..Default::default() };
            member.receive(NodeId(node), report, &map, now_ms);
        }
        copy.merge(member.answer(copy.query(), 10_000), 10_000);
        assert_eq!(copy.latest(10_000).map(|(id, _)| id).collect::<Vec<_>>(), [NodeId(2)]);
    }

    #[test]
    fn a_repeated_decision_replaces_the_one_before() {
        let decision = |wall_ms, times, result: &str| DecisionMessage {
            wall_ms,
            partition: 1,
            what: "it is split".to_owned(),
            result: result.to_owned(),
            times,
            ..Default::default()
        };
        let mut history = History::default();
        let made = [decision(1, 1, "busy"), decision(2, 2, "busy"), decision(3, 1, "done")];
        // Each is sent again with the next report.
        for one in [&made[0], &made[1], &made[1], &made[2], &made[1]] {
            history.note_decision(one.clone());
        }
        let found: Vec<_> = history.decisions.after(0).map(|one| (one.wall_ms, one.times)).collect();
        assert_eq!((found, history.decisions.last()), (vec![(2, 2), (3, 1)], 3));
    }
}
