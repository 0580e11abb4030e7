//! The balancer: moves replicas and preferred leaders from busy nodes to idle ones.
//!
//! It compares nodes by three measures: the bytes of their replicas, the work of their replicas, and the work of the
//! partitions that they should lead. The *share* of a node is what it would have if all nodes were loaded fairly, by
//! zones and weights ([`crate::ring`]). A node that has more than 1.2 times its share of bytes for
//! [`HOLD_MS`] gives replicas away until it has at most 1.1 times its share.
//!
//! When a node gives something away, the balancer prefers followers to leaders, large partitions to small ones, and
//! those that the ring would place on the receiving node. A preferred leader is changed by the order of the target
//! alone, so no data is copied.
//!
//! The balancer remembers since when nodes have been out of balance, and which partitions it moved lately. This
//! prevents moves because of short peaks. The memory may be lost at any time.
//!
//! Invariants:
//! * it changes a partition only if no other change of it is under way and all its members are alive. So no step lowers
//!   the number of live members above the quorum (`set_target`);
//! * it never changes the store of etcd's API ([`super::etcd`]);
//! * a step never leaves a partition in fewer zones;
//! * after a step for the load, the receiving node has less than the giving node had before, by at least [`GAIN_MIN`]
//!   of a share ([`WORK_GAIN_MIN`] for work). So the sum of the squared loads falls;
//! * a step that spreads a partition over zones may load the receiving node more than that. But no step for the load
//!   puts the replicas back into one zone. So the balancer comes to an end if loads do not change;
//! * it moves a replica of a partition at most once in [`COOLDOWN_MS`], and likewise its leader.

use super::members::set_target;
use crate::{
    command::Step,
    decisions::Decision,
    limits,
    liveness::Liveness,
    load::Loads,
    partition::Partition,
    ring::{Ring, place_of},
    state::State,
};
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use std::collections::{BTreeMap, BTreeSet};

/// Most moves of replicas that are under way at one time, in all partitions together.
pub const MOVES_MAX: usize = 16;
/// Most moves under way at one time that one node takes part in.
pub const MOVES_PER_NODE_MAX: usize = 2;
/// Most preferred leaders that one call changes.
pub const LEADERS_PER_CALL_MAX: usize = 8;
/// A node must be out of balance for this long before anything is moved.
pub const HOLD_MS: u64 = 3_000;
/// A partition that was moved is not moved again for this long.
pub const COOLDOWN_MS: u64 = 300_000;
/// Least gain of a step, as a part of a node's share.
pub const GAIN_MIN: f64 = 0.05;
/// The same for work, which changes more than bytes.
pub const WORK_GAIN_MIN: f64 = 0.1;
/// If a node's share of the work is less than this many requests per second, nothing is moved because of work. This is
/// about a tenth of a CPU core.
pub const WORK_MIN: f64 = 5_000.0;
/// Most nodes of one zone that are considered as the other end of a move.
const PARTNERS_PER_ZONE_MAX: usize = 8;
/// The same for all zones together.
const PARTNERS_MAX: usize = 64;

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
    /// When a replica of a partition (false) or its preferred leader (true) was last moved.
    moved_ms: BTreeMap<(PartitionId, bool), u64>,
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
        self.moved_ms.retain(|_, at| now_ms.saturating_sub(*at) < COOLDOWN_MS);
        let mut cluster = ClusterLoad::new(state, liveness, loads, &self.moved_ms);
        let mut decisions = Vec::new();
        let bytes = Measure::Bytes;
        Pass { cluster: &mut cluster, liveness, measure: bytes, limits: self.move_limits, decisions: &mut decisions }
            .spread_over_zones();
        for measure in Measure::ALL {
            let (over, under) = (
                self.imbalanced_nodes(&cluster, measure, true, now_ms),
                self.imbalanced_nodes(&cluster, measure, false, now_ms),
            );
            let mut pass =
                Pass { cluster: &mut cluster, liveness, measure, limits: self.move_limits, decisions: &mut decisions };
            pass.relieve(over);
            pass.fill(under);
        }
        let moved = |decision: &Decision| {
            let Step::SetTarget { partition, nodes, .. } = &decision.step else { return None };
            let known = state.map().partition(*partition)?;
            // A step without a new node only changes the preferred leader.
            let leader = nodes.iter().all(|node| known.target.iter().any(|replica| replica.node == *node));
            Some((*partition, leader))
        };
        self.moved_ms.extend(decisions.iter().filter_map(moved).map(|key| (key, now_ms)));
        decisions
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

/// The load of every node by one measure, and its share of the total.
struct NodeLoads {
    held: Vec<f64>,
    share: Vec<f64>,
}

impl NodeLoads {
    /// The load of a node as a multiple of its share.
    fn ratio(&self, slot: usize) -> f64 {
        self.ratio_with(slot, 0.0)
    }

    fn ratio_with(&self, slot: usize, more: f64) -> f64 {
        if self.share[slot] > 0.0 { (self.held[slot] + more) / self.share[slot] } else { 1.0 }
    }

    /// Whether there is too little work in the cluster to move anything for it.
    fn is_negligible(&self, measure: Measure) -> bool {
        let nodes = self.share.iter().filter(|share| **share > 0.0).count();
        measure == Measure::Work && self.held.iter().sum::<f64>() < WORK_MIN * nodes as f64
    }
}

/// A partition, as the balancer sees it.
struct Item<'a> {
    partition: &'a Partition,
    /// Replicas that its keyspace asks for.
    wanted: u32,
    /// Slots of its target, the preferred leader first.
    on: Vec<usize>,
    size: f64,
    member_work: f64,
    leader_work: f64,
    /// Whether its replicas may be moved, and whether its preferred leader may be changed.
    movable: [bool; 2],
}

impl Item<'_> {
    /// What a replica adds to the load of its node.
    fn weight(&self, measure: Measure, leads: bool) -> f64 {
        let leader_work = if leads { self.leader_work } else { 0.0 };
        match measure {
            Measure::Bytes => self.size,
            Measure::Work => self.member_work + leader_work,
            Measure::Leaders => leader_work,
        }
    }
}

/// The load of the whole cluster: which node has which partitions, and how much they cost. Moves that are decided in
/// this call are included at once.
struct ClusterLoad<'a> {
    ring: Ring,
    /// Nodes that can take part in moves.
    usable: Vec<bool>,
    items: Vec<Item<'a>>,
    /// The partitions on each node, by slot, before the moves of this call. The moved ones are marked as not movable.
    of_slot: Vec<Vec<usize>>,
    node_loads: [NodeLoads; 3],
    /// Moves under way by slot, and in total.
    moving: Vec<usize>,
    moving_all: usize,
    /// Preferred leaders changed by this call.
    leaders_changed: usize,
}

impl<'a> ClusterLoad<'a> {
    fn new(
        state: &'a State,
        liveness: &Liveness,
        loads: &Loads,
        moved_ms: &BTreeMap<(PartitionId, bool), u64>,
    ) -> Self {
        let map = state.map();
        // A node that is down has no share: its replicas are replaced on other nodes.
        let down = map.nodes().keys().copied().filter(|id| liveness.is_down(*id)).collect();
        let ring = Ring::new(map.nodes().values(), &down);
        let slots = ring.slots();
        let usable: Vec<bool> = slots.iter().map(|slot| slot.open && liveness.is_alive(slot.node)).collect();
        let mut of_slot = vec![Vec::new(); slots.len()];
        let (mut moving, mut moving_all) = (vec![0; slots.len()], 0);
        let mut items: Vec<Item<'a>> = Vec::with_capacity(map.partitions().len());
        for partition in map.partitions().values().filter(|partition| partition.id != DRIVER) {
            let at_rest = partition.is_stable();
            let on: Vec<usize> = partition.target.iter().filter_map(|replica| ring.slot_of(replica.node)).collect();
            if !at_rest {
                moving_all += 1;
                partition
                    .replicas()
                    .filter_map(|replica| ring.slot_of(replica.node))
                    .for_each(|slot| moving[slot] += 1);
            }
            let wanted = map.keyspaces()[&partition.keyspace].replicas;
            let has_its_number = ((wanted as usize).min(ring.len())..=wanted as usize).contains(&on.len());
            let sound = at_rest && has_its_number && on.iter().all(|slot| usable[*slot]);
            let may_move = sound && !map.is_for_etcd(partition.keyspace);
            let movable = [false, true].map(|leader| may_move && !moved_ms.contains_key(&(partition.id, leader)));
            on.iter().for_each(|slot| of_slot[*slot].push(items.len()));
            let load = loads.of(partition.id);
            items.push(Item {
                partition,
                wanted,
                on,
                size: load.size() as f64,
                member_work: load.member_work() as f64,
                leader_work: load.leader_work() as f64,
                movable,
            });
        }
        let node_loads = Measure::ALL.map(|measure| measure_nodes(&ring, &items, measure));
        Self { ring, usable, items, of_slot, node_loads, moving, moving_all, leaders_changed: 0 }
    }

    fn node(&self, slot: usize) -> NodeId {
        self.ring.slots()[slot].node
    }

    /// How many of the item's replicas are in the zone of `slot`.
    fn in_zone_of(&self, item: usize, slot: usize) -> usize {
        let zone = |slot: usize| self.ring.slots()[slot].zone;
        self.items[item].on.iter().filter(|on| zone(**on) == zone(slot)).count()
    }

    /// Whether a replica of a partition may move from one node to another:
    ///
    /// * the receiving node has no replica of the partition yet;
    /// * the partition stays in as many zones as before;
    /// * the receiving node ends below the load that the giving node had;
    /// * it does not get too much by another measure. Otherwise the replica would be moved away again.
    ///
    /// The preferred leader may only change to a node that has a replica.
    fn can_move(&self, item: usize, from: usize, to: usize, measure: Measure) -> bool {
        let this = &self.items[item];
        let leads = this.on.first() == Some(&from);
        let gains = |measure: Measure| {
            let (node_loads, weight) = (&self.node_loads[measure as usize], this.weight(measure, leads));
            weight > 0.0 && node_loads.ratio_with(to, weight) + measure.gain_min() <= node_loads.ratio(from)
        };
        if measure == Measure::Leaders {
            return this.movable[1] && leads && this.on.contains(&to) && gains(measure);
        }
        let other = if measure == Measure::Bytes { Measure::Work } else { Measure::Bytes };
        let tolerable = || {
            let node_loads = &self.node_loads[other as usize];
            node_loads.is_negligible(other) || node_loads.ratio_with(to, this.weight(other, leads)) <= other.tolerable()
        };
        let zones = self.ring.slots();
        this.movable[0]
            && !this.on.contains(&to)
            && (zones[from].zone == zones[to].zone || self.in_zone_of(item, to) < self.in_zone_of(item, from))
            && gains(measure)
            && tolerable()
    }

    /// The best partition to move from one node to another. Followers come before leaders, and large partitions before
    /// small ones, as this takes fewer moves. Among those of about the same size (within a factor of two), the one that
    /// the ring would place on the receiving node comes first.
    fn best(&self, from: usize, to: usize, measure: Measure) -> Option<usize> {
        let rank = |item: &usize| {
            let this = &self.items[*item];
            let leads = this.on.first() == Some(&from);
            let class = this.weight(measure, leads).log2() as u64;
            let place = place_of(this.partition.keyspace, this.partition.id);
            (leads, std::cmp::Reverse(class), self.ring.distance(place, to))
        };
        self.of_slot[from].iter().copied().filter(|item| self.can_move(*item, from, to, measure)).min_by_key(rank)
    }

    /// Counts a partition on `to` instead of `from`. If the leader is moved, `to` becomes the first node of the target.
    fn record_move(&mut self, item: usize, from: usize, to: usize, measure: Measure) {
        let this = &mut self.items[item];
        let leads = this.on.first() == Some(&from);
        for (node_loads, counted) in self.node_loads.iter_mut().zip(Measure::ALL) {
            let weight = match measure {
                Measure::Leaders => this.weight(counted, true) - this.weight(counted, false),
                _ => this.weight(counted, leads),
            };
            node_loads.held[from] -= weight;
            node_loads.held[to] += weight;
        }
        this.movable = [false, false];
        if measure == Measure::Leaders {
            this.on.retain(|slot| *slot != to);
            this.on.insert(0, to);
            self.leaders_changed += 1;
            return;
        }
        for slot in &mut this.on {
            if *slot == from {
                *slot = to;
            }
        }
        for slot in [from, to] {
            self.moving[slot] += 1;
        }
        self.moving_all += 1;
    }
}

/// The load of all nodes by `measure`, and their shares.
fn measure_nodes(ring: &Ring, items: &[Item<'_>], measure: Measure) -> NodeLoads {
    let mut node_loads = NodeLoads { held: vec![0.0; ring.slots().len()], share: vec![0.0; ring.slots().len()] };
    // Load by replication factor, because the shares depend on it.
    let mut demand = [0.0; *limits::REPLICAS.end() as usize + 1];
    for item in items {
        for (i, slot) in item.on.iter().enumerate() {
            let weight = item.weight(measure, i == 0);
            node_loads.held[*slot] += weight;
            demand[item.wanted as usize] += weight;
        }
    }
    for (replicas, sum) in demand.into_iter().enumerate().filter(|(_, sum)| *sum > 0.0) {
        // The ring's shares add up to the number of members.
        let members = replicas.min(ring.len()).max(1) as f64;
        for (slot, share) in ring.shares(replicas as u32).into_iter().enumerate() {
            node_loads.share[slot] += sum * share / members;
        }
    }
    node_loads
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
            if !this.movable[0] || !self.has_room(from) {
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
                let partners = self.partners(from, false);
                let found = partners.into_iter().find_map(|to| Some((self.cluster.best(from, to, self.measure)?, to)));
                let Some((item, to)) = found else { break };
                self.decide(item, from, to, self.why(from, to));
            }
        }
    }

    /// Moves load to nodes that have too little.
    fn fill(&mut self, under: Vec<usize>) {
        let stop = self.measure.too_little().1;
        for to in under {
            while self.has_room(to) && self.cluster.node_loads[self.measure as usize].ratio(to) < stop {
                let partners = self.partners(to, true);
                let found =
                    partners.into_iter().find_map(|from| Some((self.cluster.best(from, to, self.measure)?, from)));
                let Some((item, from)) = found else { break };
                self.decide(item, from, to, self.why(from, to));
            }
        }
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

    /// Nodes to consider as the other end of a move, a few of each zone: the most loaded first, or the least loaded.
    /// For a change of the leader, only the other members.
    fn partners(&self, of: usize, most_first: bool) -> Vec<usize> {
        let (slots, node_loads) = (self.cluster.ring.slots(), &self.cluster.node_loads[self.measure as usize]);
        let mut partners: Vec<usize> = if self.measure == Measure::Leaders {
            let beside = self.cluster.of_slot[of].iter().flat_map(|item| self.cluster.items[*item].on.iter().copied());
            beside.collect::<BTreeSet<_>>().into_iter().collect()
        } else {
            (0..slots.len()).collect()
        };
        partners.retain(|slot| *slot != of && self.has_room(*slot));
        let order = |a: &usize, b: &usize| node_loads.ratio(*a).total_cmp(&node_loads.ratio(*b));
        partners.sort_by(|a, b| if most_first { order(b, a) } else { order(a, b) });
        if self.measure == Measure::Leaders {
            return partners;
        }
        let mut of_zone: BTreeMap<usize, usize> = BTreeMap::new();
        partners.retain(|slot| {
            let tried = of_zone.entry(slots[*slot].zone).or_default();
            *tried += 1;
            *tried <= PARTNERS_PER_ZONE_MAX
        });
        partners.truncate(PARTNERS_MAX);
        partners
    }

    fn why(&self, from: usize, to: usize) -> String {
        let node_loads = &self.cluster.node_loads[self.measure as usize];
        let (giver, taker) = (self.cluster.node(from), self.cluster.node(to));
        let (held, lacking, what) = (node_loads.ratio(from), node_loads.ratio(to), self.measure.what());
        format!("{giver} had more {what}: {:.0} % of its share, and {taker} {:.0} %", held * 100.0, lacking * 100.0)
    }

    fn decide(&mut self, item: usize, from: usize, to: usize, why: String) {
        self.cluster.record_move(item, from, to, self.measure);
        let partition = self.cluster.items[item].partition;
        let nodes = self.cluster.items[item].on.iter().map(|slot| self.cluster.node(*slot)).collect();
        if self.measure == Measure::Leaders {
            // The same members in another order.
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
