//! The balancer: moves replicas and preferred leaders from busy nodes to idle ones.
//!
//! It compares nodes by three measures: the bytes of their replicas, the work of their replicas, and the work of the
//! partitions that they should lead. The *share* of a node is what it would have if all nodes were loaded fairly, by
//! zones and weights ([`crate::ring`]). A node that has more than 1.2 times its share of bytes for
//! [`HOLD_MS`] gives replicas away until it has at most 1.1 times its share.
//!
//! When a node gives something away, the balancer prefers followers to leaders, large partitions to small ones, and
//! those that the ring would place on the receiving node. A preferred leader is changed by the order of the target
//! alone, so no data is copied. Before all that comes that no node gets too many [partners](crate::ring::partnerships).
//!
//! While a node is [pressed](crate::pressure), `relief` chooses the steps instead. It weighs all measures together.
//!
//! The balancer remembers since when nodes have been out of balance, and which partitions it moved lately. This
//! prevents moves because of short peaks. The memory may be lost at any time.
//!
//! Invariants:
//! * it changes a partition only if no other change of it is under way and all its members are alive. So no step lowers
//!   the number of live members above the quorum (`set_target`);
//! * a step never leaves a partition in fewer zones;
//! * it takes no preferred leader out of the [zones of its keyspace](crate::leader_zones), and no last replica out of
//!   one of them. It leaves a partition alone that is yet to be moved there. So it never undoes a step of `plan_members`;
//! * it moves no replica of a partition that is due for a split, because the halves may belong on different nodes;
//! * without pressure, after a step for the load, the receiving node has less than the giving node had before, by at least [`GAIN_MIN`]
//!   of a share ([`WORK_GAIN_MIN`] for work). So the sum of the squared loads falls;
//! * a step that spreads a partition over zones may load the receiving node more than that. But no step for the load
//!   puts the replicas back into one zone. So the balancer comes to an end if loads do not change;
//! * a replica that it has moved stays for [`COOLDOWN_MS`], unless further nodes join.

mod cluster_load;
mod relief;

use super::{members::set_target, times_for};
use crate::{
    command::Step, decisions::Decision, liveness::Liveness, load::Loads, pressure::Rebalancing,
    ring::partnerships::PARTNERS_MAX, state::State,
};
use cluster_load::ClusterLoad;
use meridian_base::key::{NodeId, PartitionId};
use relief::Relief;
use std::collections::{BTreeMap, BTreeSet};

/// Most moves of replicas that are under way at one time, in all partitions together, for each 64 nodes.
pub const MOVES_MAX: usize = 16;
/// Most moves under way at one time that one node takes part in.
pub const MOVES_PER_NODE_MAX: usize = 2;
/// Most preferred leaders that one call changes.
pub const LEADERS_PER_CALL_MAX: usize = 8;
/// A node must be out of balance for this long before anything is moved.
pub const HOLD_MS: u64 = 3_000;
/// A replica or a preferred leader that was moved is not moved again for this long.
pub const COOLDOWN_MS: u64 = 300_000;
/// Least gain of a step, as a part of a node's share.
pub const GAIN_MIN: f64 = 0.05;
/// The same for work, which changes more than bytes.
pub const WORK_GAIN_MIN: f64 = 0.1;
/// If a node's share of the work is less than this many requests per second, only pressure moves replicas because of work.
/// This is about a tenth of a CPU core.
pub const WORK_MIN: f64 = 5_000.0;
/// Most nodes of one zone that are considered as the other end of a move.
const ENDS_PER_ZONE_MAX: usize = 8;
/// The same for all zones together.
const ENDS_MAX: usize = 64;

/// A measure by which nodes are compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Measure {
    /// Bytes of replicas.
    Bytes,
    /// Work of replicas.
    Work,
    /// Work of leaders.
    Leaders,
}

impl Measure {
    const ALL: [Self; 3] = [Self::Bytes, Self::Work, Self::Leaders];

    /// A node above the first limit gives load away until it is below the second. Both are multiples of its share. The
    /// first is not below the imbalance that the ring itself allows
    /// ([`LOAD_SLACK`](crate::ring::LOAD_SLACK)).
    const fn too_much(self) -> (f64, f64) {
        match self {
            Self::Bytes | Self::Leaders => (1.2, 1.1),
            Self::Work => (1.3, 1.15),
        }
    }

    /// A node below the first limit receives load until it is above the second.
    const fn too_little(self) -> (f64, f64) {
        match self {
            Self::Bytes | Self::Leaders => (0.7, 0.95),
            // Never: a node with little work receives some only when another one has too much.
            Self::Work => (0.0, 0.0),
        }
    }

    /// A move because of another measure may load a node up to this multiple of its share.
    const fn tolerable(self) -> f64 {
        let (start, stop) = self.too_much();
        f64::midpoint(start, stop)
    }

    const fn gain_min(self) -> f64 {
        match self {
            Self::Bytes => GAIN_MIN,
            Self::Work | Self::Leaders => WORK_GAIN_MIN,
        }
    }

    const fn what(self) -> &'static str {
        match self {
            Self::Bytes => "data",
            Self::Work => "work",
            Self::Leaders => "work as a leader",
        }
    }
}

/// How much the balancer changes at one time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MoveLimits {
    /// Most moves of replicas under way in the cluster.
    pub moves_max: usize,
    /// Most moves under way that one node takes part in.
    pub moves_per_node_max: usize,
    /// Most preferred leaders that one call changes.
    pub leaders_max: usize,
}

impl Default for MoveLimits {
    fn default() -> Self {
        Self { moves_max: MOVES_MAX, moves_per_node_max: MOVES_PER_NODE_MAX, leaders_max: LEADERS_PER_CALL_MAX }
    }
}

/// How long a node has been out of balance.
#[derive(Clone, Copy, Debug)]
struct Imbalance {
    since_ms: u64,
    /// The node has been out of balance for at least [`HOLD_MS`]. Load is moved until it is near its share.
    acting: bool,
}

/// Proposes moves of replicas and of preferred leaders.
#[derive(Clone, Debug, Default)]
pub struct Balancer {
    move_limits: MoveLimits,
    /// Nodes out of balance, by measure. The flag says whether the node has too much.
    imbalances: BTreeMap<(Measure, bool, NodeId), Imbalance>,
    /// When each replica was moved to its node.
    moved_ms: BTreeMap<(PartitionId, NodeId), u64>,
    /// When the preferred leader of each partition was changed.
    led_ms: BTreeMap<PartitionId, u64>,
    /// The node that has joined last.
    newest: Option<NodeId>,
    due_for_split: BTreeSet<PartitionId>,
    relief: Relief,
    progress: Rebalancing,
}

impl Balancer {
    /// A balancer with other limits than the default.
    #[must_use]
    pub fn with_limits(limits: MoveLimits) -> Self {
        Self { move_limits: limits, ..Self::default() }
    }

    /// The next moves. Empty if every node is near its share, or no move would bring it nearer. `now_ms` comes from any
    /// clock that never goes back.
    pub fn plan(&mut self, state: &State, liveness: &Liveness, loads: &Loads, now_ms: u64) -> Vec<Decision> {
        self.end_cooldowns(state, liveness, now_ms);
        let mut cluster = ClusterLoad::new(state, liveness, loads, self);
        let mut decisions = Vec::new();
        let (MoveLimits { moves_max, leaders_max, .. }, times) = (self.move_limits, times_for(cluster.ring.len()));
        let limits = MoveLimits { moves_max: moves_max * times, leaders_max: leaders_max * times, ..self.move_limits };
        Pass { cluster: &mut cluster, liveness, measure: Measure::Bytes, limits, decisions: &mut decisions }
            .spread_over_zones();
        if cluster.is_pressed {
            self.imbalances.clear();
            let pass =
                Pass { cluster: &mut cluster, liveness, measure: Measure::Bytes, limits, decisions: &mut decisions };
            self.relief.plan(pass, loads, now_ms);
        } else {
            for measure in Measure::ALL {
                let over = self.imbalanced_nodes(&cluster, measure, true, now_ms);
                let under = self.imbalanced_nodes(&cluster, measure, false, now_ms);
                let mut pass = Pass { cluster: &mut cluster, liveness, measure, limits, decisions: &mut decisions };
                pass.relieve(over);
                pass.fill(under);
            }
        }
        decisions.iter().for_each(|decision| self.begin_cooldowns(state, decision, now_ms));
        self.progress = Rebalancing { splitting: self.due_for_split.len() as u64, ..cluster.progress() };
        decisions
    }

    /// Names the partitions that are [due for a split](super::SplitPlanner::due). The next plans leave their replicas alone.
    pub fn wait_for_splits(&mut self, due: BTreeSet<PartitionId>) {
        self.due_for_split = due;
    }

    /// How far the cluster had come at the last plan. `None` if nothing was moving or due for a split.
    #[must_use]
    pub fn progress(&self) -> Option<Rebalancing> {
        Some(self.progress).filter(|progress| progress.moving + progress.splitting > 0)
    }

    fn end_cooldowns(&mut self, state: &State, liveness: &Liveness, now_ms: u64) {
        let newest = state.map().nodes().keys().copied().max();
        if newest > self.newest {
            self.newest = newest;
            self.moved_ms.clear();
            self.led_ms.clear();
        }
        let leader_ms =
            if liveness.pressures.is_placement_relevant() { relief::LEADER_COOLDOWN_MS } else { COOLDOWN_MS };
        self.moved_ms.retain(|_, at| now_ms.saturating_sub(*at) < COOLDOWN_MS);
        self.led_ms.retain(|_, at| now_ms.saturating_sub(*at) < leader_ms);
    }

    fn begin_cooldowns(&mut self, state: &State, decision: &Decision, now_ms: u64) {
        let Step::SetTarget { partition, nodes, .. } = &decision.step else { return };
        let Some(known) = state.map().partition(*partition) else { return };
        if let Some(new) = nodes.iter().find(|node| known.target.iter().all(|replica| replica.node != **node)) {
            self.moved_ms.insert((*partition, *new), now_ms);
            // The new member may be the better leader.
            self.led_ms.remove(partition);
        } else {
            self.led_ms.insert(*partition, now_ms);
        }
    }

    /// The nodes that have been out of balance for at least [`HOLD_MS`], the worst first. With `above`, those with too
    /// much.
    fn imbalanced_nodes(
        &mut self,
        cluster: &ClusterLoad<'_>,
        measure: Measure,
        above: bool,
        now_ms: u64,
    ) -> Vec<usize> {
        let node_loads = &cluster.node_loads[measure as usize];
        let (start, stop) = if above { measure.too_much() } else { measure.too_little() };
        let beyond = |rel: f64, limit: f64| if above { rel > limit } else { rel < limit };
        let quiet = node_loads.is_negligible(measure);
        let mut acting = Vec::new();
        for slot in 0..cluster.ring.slots().len() {
            let (key, rel) = ((measure, above, cluster.node(slot)), node_loads.ratio(slot));
            let known = self.imbalances.get(&key).copied();
            let stays = if known.is_some_and(|known| known.acting) { beyond(rel, stop) } else { beyond(rel, start) };
            if quiet || !stays || !cluster.usable[slot] {
                self.imbalances.remove(&key);
                continue;
            }
            let since_ms = known.map_or(now_ms, |known| known.since_ms);
            let imbalance = Imbalance { since_ms, acting: now_ms.saturating_sub(since_ms) >= HOLD_MS };
            self.imbalances.insert(key, imbalance);
            if imbalance.acting {
                acting.push(slot);
            }
        }
        acting.sort_by(|a, b| node_loads.ratio(*a).total_cmp(&node_loads.ratio(*b)));
        if above {
            acting.reverse();
        }
        acting
    }
}

/// Balances the cluster by one measure.
struct Pass<'r, 'a> {
    cluster: &'r mut ClusterLoad<'a>,
    liveness: &'r Liveness,
    measure: Measure,
    limits: MoveLimits,
    decisions: &'r mut Vec<Decision>,
}

impl Pass<'_, '_> {
    /// Moves a replica if one zone has at least two more replicas of the partition than another zone with room.
    fn spread_over_zones(&mut self) {
        for item in 0..self.cluster.items.len() {
            if self.cluster.moving_all >= self.limits.moves_max {
                return;
            }
            let this = &self.cluster.items[item];
            let crowd = |slot: &usize| self.cluster.in_zone_of(item, *slot);
            // Of several replicas in this zone, take the last in the target, so that the preferred leader stays.
            let Some(from) = this.on.iter().copied().max_by_key(crowd).filter(|from| crowd(from) > 1) else { continue };
            if !this.may_leave(from) || !self.has_room(from) {
                continue;
            }
            let (node_loads, crowd_from) = (&self.cluster.node_loads[Measure::Bytes as usize], crowd(&from));
            let to = (0..self.cluster.ring.slots().len())
                .filter(|to| self.has_room(*to) && !this.on.contains(to) && crowd(to) + 1 < crowd_from)
                .min_by(|a, b| node_loads.ratio(*a).total_cmp(&node_loads.ratio(*b)));
            if let Some(to) = to {
                let (id, giver, taker) = (this.partition.id, self.cluster.node(from), self.cluster.node(to));
                let why =
                    format!("{id} had {crowd_from} replicas in the zone of {giver}, and fewer in that of {taker}");
                self.decide(item, from, to, why);
            }
        }
    }

    /// Moves load away from nodes that have too much.
    fn relieve(&mut self, over: Vec<usize>) {
        let stop = self.measure.too_much().1;
        for from in over {
            while self.has_room(from) && self.cluster.node_loads[self.measure as usize].ratio(from) > stop {
                let Some((item, to)) = self.find_move(from, false) else { break };
                self.decide(item, from, to, self.why(from, to));
            }
        }
    }

    /// Moves load to nodes that have too little.
    fn fill(&mut self, under: Vec<usize>) {
        let stop = self.measure.too_little().1;
        for to in under {
            while self.has_room(to) && self.cluster.node_loads[self.measure as usize].ratio(to) < stop {
                let Some((item, from)) = self.find_move(to, true) else { break };
                self.decide(item, from, to, self.why(from, to));
            }
        }
    }

    /// A partition that the node `of` can give away or, if it `receives`, take. Also returns the other node.
    fn find_move(&self, of: usize, receives: bool) -> Option<(usize, usize)> {
        let find = |ends: &[usize], excess_max| {
            let between = |end: usize| if receives { (end, of) } else { (of, end) };
            ends.iter().find_map(|end| Some((self.cluster.best(between(*end), self.measure, excess_max)?, *end)))
        };
        let all = self.cluster.ring.slots().len();
        if self.measure == Measure::Leaders {
            return find(&self.ends(self.cluster.partnerships().of(of), of, receives), usize::MAX);
        }
        let ends = self.ends(0..all, of, receives);
        let near = || self.ends(self.cluster.near(of, receives), of, receives);
        find(&ends, 0).or_else(|| find(&near(), 0).filter(|_| all > PARTNERS_MAX)).or_else(|| find(&ends, usize::MAX))
    }

    /// Whether the node may take part in another move.
    fn has_room(&self, slot: usize) -> bool {
        if self.measure == Measure::Leaders {
            return self.cluster.usable[slot] && self.cluster.leaders_changed < self.limits.leaders_max;
        }
        self.cluster.usable[slot]
            && self.cluster.moving_all < self.limits.moves_max
            && self.cluster.moving[slot] < self.limits.moves_per_node_max
    }

    /// Those of these nodes to consider as the other end of a move: the most loaded first, or the least loaded. Unless a
    /// leader changes, only a few of each zone.
    fn ends(&self, among: impl IntoIterator<Item = usize>, of: usize, most_first: bool) -> Vec<usize> {
        let (slots, node_loads) = (self.cluster.ring.slots(), &self.cluster.node_loads[self.measure as usize]);
        let mut ends = Vec::from_iter(among);
        ends.retain(|slot| *slot != of && self.has_room(*slot));
        let order = |a: &usize, b: &usize| node_loads.ratio(*a).total_cmp(&node_loads.ratio(*b));
        ends.sort_by(|a, b| if most_first { order(b, a) } else { order(a, b) });
        if self.measure == Measure::Leaders {
            return ends;
        }
        let mut of_zone: BTreeMap<usize, usize> = BTreeMap::new();
        ends.retain(|slot| {
            let tried = of_zone.entry(slots[*slot].zone).or_default();
            *tried += 1;
            *tried <= ENDS_PER_ZONE_MAX
        });
        ends.truncate(ENDS_MAX);
        ends
    }

    fn why(&self, from: usize, to: usize) -> String {
        let node_loads = &self.cluster.node_loads[self.measure as usize];
        let (giver, taker) = (self.cluster.node(from), self.cluster.node(to));
        let (held, lacking, what) = (node_loads.ratio(from), node_loads.ratio(to), self.measure.what());
        format!("{giver} had more {what}: {:.0} % of its share, and {taker} {:.0} %", held * 100.0, lacking * 100.0)
    }

    fn decide(&mut self, item: usize, from: usize, to: usize, why: String) {
        self.cluster.record_move(item, from, to, self.measure);
        self.push_target(item, self.measure == Measure::Leaders, why);
    }

    /// Adds the step that gives a partition the nodes on which it is counted now.
    fn push_target(&mut self, item: usize, has_same_nodes: bool, why: String) {
        let partition = self.cluster.items[item].partition;
        let nodes = self.cluster.items[item].on.iter().map(|slot| self.cluster.node(*slot)).collect();
        if has_same_nodes {
            let step = Step::SetTarget { partition: partition.id, epoch: partition.epoch, nodes };
            self.decisions.push(Decision { step, why });
        } else {
            self.decisions.extend(set_target(partition, nodes, self.liveness, why));
        }
    }
}

#[cfg(test)]
#[path = "balancer_tests.rs"]
mod tests;
