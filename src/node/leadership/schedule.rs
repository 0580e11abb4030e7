//! Decides when a hand-over begins, by its reason.
//!
//! | reason | begins |
//! |---|---|
//! | stop, drain, full disk | at once |
//! | hung disk, missing link | after [`CONFIRMED_AFTER`] |
//! | a preference | when both nodes have been steady for [`STEADY_AFTER`], and the partition is not changing |

use super::{
    rank::{Reason, Successor, Voters},
    voters::{has_trouble, preferred},
};
use crate::Node;
use meridian_base::key::{NodeId, PartitionId};
use meridian_placement::Map;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// By then the others have told if their disks hang, too, or if a silent node is dead.
const CONFIRMED_AFTER: Duration = Duration::from_millis(1_500);
/// For a preference, this node must have led the group this long. The successor must have been in contact as long, and
/// its disk must not have hung.
const STEADY_AFTER: Duration = Duration::from_secs(10);
/// Preferences are followed in rounds. The first ping after this pause begins one, so there is one a second.
const ROUND_AFTER: Duration = Duration::from_millis(900);
/// Most preferences that are followed in one round.
const PER_ROUND_MAX: usize = 4;
/// Pause before this node follows a preference for the same group again.
const RETURN_EVERY: Duration = Duration::from_secs(30);
/// Most hand-overs at the same time.
const RUNNING_MAX: usize = 128;

/// What this node remembers of a term in which it leads a group.
struct Led {
    since: Instant,
    /// Since when each look has found a successor.
    outranked_since: Option<Instant>,
    tried_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Schedule {
    /// By group and term.
    led: BTreeMap<(PartitionId, u64), Led>,
    /// Since when each node has been in contact, with a disk that does not hang.
    works_since: BTreeMap<NodeId, Instant>,
    /// When this node last followed a preference for each group.
    returned_at: BTreeMap<PartitionId, Instant>,
    round_at: Option<Instant>,
    running: BTreeSet<PartitionId>,
}

impl Schedule {
    /// The hand-overs that begin now. To be called with every ping, or more often.
    pub(super) fn begin(&mut self, node: &Node) -> Vec<(PartitionId, Successor)> {
        let now = Instant::now();
        let map = node.routing.map();
        let has_trouble = has_trouble(node, &map);
        let is_round = self.round_at.is_none_or(|at| now - at >= ROUND_AFTER);
        if is_round {
            self.begin_round(node, &map, now);
        } else if !has_trouble {
            return Vec::new();
        }
        let mut before = std::mem::take(&mut self.led);
        let new = || Led { since: now, outranked_since: None, tried_at: None };
        self.led = node.replicas.led().into_iter().map(|key| (key, before.remove(&key).unwrap_or_else(new))).collect();
        let mut groups: Vec<_> = self.led.iter_mut().filter(|((id, _), _)| !self.running.contains(id)).collect();
        // Groups whose hand-overs fail again and again leave room for the others.
        groups.sort_by_key(|(_, led)| led.tried_at);
        let mut returns_left = if is_round { PER_ROUND_MAX } else { 0 };
        let mut due = Vec::new();
        for (&(id, _term), led) in groups {
            if self.running.len() >= RUNNING_MAX {
                break;
            }
            let may_return = returns_left > 0 && now - led.since >= STEADY_AFTER && !self.returned_at.contains_key(&id);
            let is_steady = |to| may_return && self.works_since.get(&to).is_some_and(|at| now - *at >= STEADY_AFTER);
            let is_away = || map.partition(id).and_then(|one| preferred(&map, one)).is_some_and(|to| to != node.id());
            let next = (has_trouble || may_return && is_away()).then(|| successor(node, &map, id, is_steady)).flatten();
            led.outranked_since = next.map(|_| led.outranked_since.unwrap_or(now));
            let Some((next, since)) = next.zip(led.outranked_since) else { continue };
            if matches!(next.reason, Reason::HungDisk | Reason::MissingLink) && now - since < CONFIRMED_AFTER {
                continue;
            }
            if next.reason.is_preference() {
                returns_left -= 1;
                self.returned_at.insert(id, now);
            }
            led.tried_at = Some(now);
            self.running.insert(id);
            due.push((id, next));
        }
        due
    }

    /// Notes that a hand-over has ended, with or without success.
    pub(super) fn end(&mut self, id: PartitionId) {
        self.running.remove(&id);
    }

    /// Whether more hand-overs may be due than have begun.
    pub(super) fn is_at_limit(&self) -> bool {
        self.running.len() >= RUNNING_MAX
    }

    fn begin_round(&mut self, node: &Node, map: &Map, now: Instant) {
        self.round_at = Some(now);
        self.returned_at.retain(|_, at| now - *at < RETURN_EVERY);
        let works = |id: &NodeId| node.liveness.is_alive(*id) && !node.conditions.is_hung(*id);
        self.works_since.retain(|id, _| works(id));
        for id in node.listeners(map).into_iter().filter(works) {
            self.works_since.entry(id).or_insert(now);
        }
    }
}

fn successor(node: &Node, map: &Map, id: PartitionId, is_steady: impl Fn(NodeId) -> bool) -> Option<Successor> {
    let status = node.replicas.status(id)?;

    // A move to a lost node waits until that node counts as down, which takes minutes.
    let is_at_rest = map.partition(id).is_some_and(|partition| {
        let mut added = partition.target.iter().filter(|replica| !partition.members.contains(replica)).peekable();
        partition.is_stable() || added.peek().is_some() && added.all(|replica| node.liveness.is_silent(replica.node))
    });
    Voters::of(node, map, id, &status).successor(|to| is_at_rest && !status.joint && is_steady(to))
}
