//! The news that a member of the placement driver keeps for the nodes of a large cluster.
//!
//! Each topic, such as a node or the leader of a partition, has the number of its last change. A node asks for the topics
//! after the number that it has. So it gets nothing while nothing changes, and only the latest state if it was away.

use super::messages::{Cursor, Label, NodeNews};
use crate::limits::quotas::{QuotaName, Size};
use meridian_base::key::{NodeId, PartitionId};
use meridian_client::routing::Leaders;
use std::collections::{BTreeMap, VecDeque};

/// Most ended leases that are kept. The rows of older ones are removed when they are due.
pub(crate) const LEASES_MAX: usize = 10_000;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Topic {
    Node(NodeId),
    Leader(PartitionId),
    Quota(QuotaName),
    EndedLease(u64),
}

#[derive(Default)]
pub(crate) struct Board {
    /// The place after the latest change.
    end: Cursor,
    by_number: BTreeMap<u64, Topic>,
    numbers: BTreeMap<Topic, u64>,
    /// The state of each node when it was posted.
    nodes: BTreeMap<NodeId, NodeNews>,
    leaders: Leaders,
    quotas: BTreeMap<QuotaName, (Size, u64)>,
    leases: VecDeque<u64>,
    /// What each node has said of itself.
    pub(crate) labels: BTreeMap<NodeId, Label>,
}

impl Board {
    /// An empty board. No other has the same `id`.
    pub(crate) fn new(id: u64) -> Self {
        Self { end: Cursor { board: id, number: 0 }, ..Self::default() }
    }

    fn post(&mut self, topic: Topic) {
        self.remove(&topic);
        self.end.number += 1;
        self.numbers.insert(topic.clone(), self.end.number);
        self.by_number.insert(self.end.number, topic);
    }

    fn remove(&mut self, topic: &Topic) {
        if let Some(number) = self.numbers.remove(topic) {
            self.by_number.remove(&number);
        }
    }

    /// Posts a node, unless only time has passed for it.
    pub(crate) fn post_node(&mut self, news: NodeNews) {
        let runs_ms = |news: &NodeNews| news.condition.as_ref().map(|condition| condition.runs_ms);
        let node = NodeId(news.node);
        let is_same = self.nodes.get_mut(&node).is_some_and(|old| {
            let has_restarted = runs_ms(&news) < runs_ms(old);
            if let (Some(old_ms), Some(ms)) = (&mut old.silent_ms, news.silent_ms) {
                *old_ms = ms;
            }
            old.condition.iter_mut().for_each(|condition| condition.runs_ms = runs_ms(&news).unwrap_or(0));
            !has_restarted && *old == news
        });
        if !is_same {
            self.nodes.insert(node, news);
            self.post(Topic::Node(node));
        }
    }

    /// Drops the nodes that have left the map.
    pub(crate) fn forget(&mut self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        let forgotten: Vec<NodeId> = self.nodes.keys().copied().filter(|node| is_forgotten(*node)).collect();
        for node in forgotten {
            self.nodes.remove(&node);
            self.remove(&Topic::Node(node));
        }
        self.labels.retain(|node, _| !is_forgotten(*node));
    }

    /// The latest state of a node that was posted.
    pub(crate) fn node(&self, node: NodeId) -> Option<&NodeNews> {
        self.nodes.get(&node)
    }

    pub(crate) fn post_leaders(&mut self, leaders: Leaders) {
        for id in leaders.changed_since(&self.leaders) {
            if leaders.get(&id).is_some() { self.post(Topic::Leader(id)) } else { self.remove(&Topic::Leader(id)) }
        }
        self.leaders = leaders;
    }

    /// Posts the quotas whose size or number of requests has changed.
    pub(crate) fn post_quotas(&mut self, quotas: BTreeMap<QuotaName, (Size, u64)>) {
        let mut old = std::mem::take(&mut self.quotas);
        for (name, used) in &quotas {
            if old.remove(name) != Some(*used) {
                self.post(Topic::Quota(name.clone()));
            }
        }
        old.into_keys().for_each(|name| self.remove(&Topic::Quota(name)));
        self.quotas = quotas;
    }

    pub(crate) fn post_ended_lease(&mut self, lease: u64) {
        self.post(Topic::EndedLease(lease));
        self.leases.push_back(lease);
        if let Some(oldest) = (self.leases.len() > LEASES_MAX).then(|| self.leases.pop_front()).flatten() {
            self.remove(&Topic::EndedLease(oldest));
        }
    }

    /// Up to `count_max` topics after a cursor, the cursor after them, and whether there are more. A cursor of another
    /// board stands for the beginning.
    pub(crate) fn after(&self, cursor: Cursor, count_max: usize) -> (Vec<&Topic>, Cursor, bool) {
        let from = if cursor.board == self.end.board { cursor.number.saturating_add(1) } else { 0 };
        let mut later = self.by_number.range(from..);
        let topics = later.by_ref().take(count_max).map(|(_, topic)| topic).collect();
        match later.next() {
            Some((next, _)) => (topics, Cursor { number: next - 1, ..self.end }, true),
            None => (topics, self.end, false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::condition::Condition;

    #[test]
    fn a_reader_gets_each_change_once_and_nothing_because_time_passes() {
        let news = |node, silent_ms, runs_ms| NodeNews {
            node,
            silent_ms,
            condition: Some(Condition { runs_ms, ..Default::default() }),
            ..Default::default()
        };
        let (mut board, mut cursor) = (Board::new(7), Cursor { board: 6, number: 100 });
        let mut read = |board: &Board| {
            let (topics, next, has_more) = board.after(cursor, 2);
            cursor = next;
            (topics.into_iter().cloned().collect::<Vec<_>>(), has_more)
        };
        let [a, b, c] = [1, 2, 3].map(|node| Topic::Node(NodeId(node)));
        (1..=3).for_each(|node| board.post_node(news(node, None, 500)));
        assert_eq!([read(&board), read(&board)], [(vec![a.clone(), b.clone()], true), (vec![c.clone()], false)]);
        [news(1, None, 900), news(2, Some(1_000), 500), news(3, None, 100)]
            .into_iter()
            .for_each(|one| board.post_node(one));
        assert_eq!(read(&board).0, [b.clone(), c], "one is silent, and one has started again");
        board.post_node(news(2, Some(2_000), 500));
        assert_eq!((read(&board).0, board.node(NodeId(2)).unwrap().silent_ms), (vec![], Some(2_000)));
        board.post_node(news(2, None, 3_000));
        assert_eq!(read(&board).0, [b]);
    }
}
