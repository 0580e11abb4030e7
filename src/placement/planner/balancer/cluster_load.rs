//! What each node holds and should hold, and which partitions can move between two nodes.

use super::{Balancer, Measure, WORK_MIN};
use crate::{
    leader_zones::LeaderZones,
    limits,
    liveness::Liveness,
    load::{LEADER_REQUESTS, Loads},
    partition::Partition,
    planner::leader_zones::Needs,
    pressure::Rebalancing,
    ring::{
        Ring,
        partnerships::{PARTNERS_MAX, Partnerships},
        place_of,
    },
    state::State,
};
use meridian_base::key::{DRIVER, NodeId};
use std::{cell::OnceCell, collections::BTreeSet};

/// The load of every node by one measure, and its share of the total.
pub(super) struct NodeLoads {
    pub(super) held: Vec<f64>,
    pub(super) share: Vec<f64>,
}

impl NodeLoads {
    /// The load of a node as a multiple of its share.
    pub(super) fn ratio(&self, slot: usize) -> f64 {
        self.ratio_with(slot, 0.0)
    }

    pub(super) fn ratio_with(&self, slot: usize, more: f64) -> f64 {
        if self.share[slot] > 0.0 { (self.held[slot] + more) / self.share[slot] } else { 1.0 }
    }

    /// Whether there is too little work in the cluster to move anything for it.
    pub(super) fn is_negligible(&self, measure: Measure) -> bool {
        let nodes = self.share.iter().filter(|share| **share > 0.0).count();
        measure == Measure::Work && self.held.iter().sum::<f64>() < WORK_MIN * nodes as f64
    }
}

/// A partition, as the balancer sees it.
pub(super) struct Item<'a> {
    pub(super) partition: &'a Partition,
    /// Replicas that its keyspace asks for.
    pub(super) wanted: u32,
    /// The zones in which its keyspace is to be led.
    zones: LeaderZones<'a>,
    /// Slots of its target, the preferred leader first.
    pub(super) on: Vec<usize>,
    pub(super) size: f64,
    pub(super) member_work: f64,
    pub(super) leader_work: f64,
    /// Whether its replicas may be moved, and whether its preferred leader may be changed.
    pub(super) movable: [bool; 2],
    /// Slots whose replicas have arrived lately.
    arrived: Vec<usize>,
}

impl Item<'_> {
    /// Whether the replica on this slot may be moved.
    pub(super) fn may_leave(&self, slot: usize) -> bool {
        self.movable[0] && !self.arrived.contains(&slot)
    }

    /// What a replica adds to the load of its node.
    pub(super) fn weight(&self, measure: Measure, leads: bool) -> f64 {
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
pub(super) struct ClusterLoad<'a> {
    pub(super) ring: Ring,
    /// Whether a node is pressed. Then only the work of requests counts, so that idle partitions do not hide it.
    pub(super) is_pressed: bool,
    /// Nodes that can take part in moves.
    pub(super) usable: Vec<bool>,
    pub(super) items: Vec<Item<'a>>,
    /// The partitions on each node, by slot, before the moves of this call. The moved ones are marked as not movable.
    pub(super) of_slot: Vec<Vec<usize>>,
    pub(super) node_loads: [NodeLoads; 3],
    /// Counted when the first move is looked for.
    pub(super) partnerships: OnceCell<Partnerships>,
    /// Moves under way by slot, and in total.
    pub(super) moving: Vec<usize>,
    pub(super) moving_all: usize,
    /// Preferred leaders changed by this call.
    pub(super) leaders_changed: usize,
}

impl<'a> ClusterLoad<'a> {
    pub(super) fn new(state: &'a State, liveness: &Liveness, loads: &Loads, balancer: &Balancer) -> Self {
        let map = state.map();
        // A node that is down has no share: its replicas are replaced on other nodes.
        let down = map.nodes().keys().copied().filter(|id| liveness.is_down(*id)).collect();
        let ring = Ring::new(map.nodes().values(), &down);
        let slots = ring.slots();
        let usable: Vec<bool> = slots.iter().map(|slot| slot.open && liveness.is_alive(slot.node)).collect();
        let mut of_slot = vec![Vec::new(); slots.len()];
        let (mut moving, mut moving_all) = (vec![0; slots.len()], 0);
        let mut items: Vec<Item<'a>> = Vec::with_capacity(map.partition_table().len());
        let is_pressed = liveness.pressures.is_placement_relevant();
        let idle_work = if is_pressed { LEADER_REQUESTS } else { 0 };
        let needs = Needs::new(map, liveness);
        for partition in map.partition_table().values().filter(|partition| partition.id != DRIVER) {
            let at_rest = partition.is_stable();
            let on: Vec<usize> = partition.target.iter().filter_map(|replica| ring.slot_of(replica.node)).collect();
            if !at_rest {
                moving_all += 1;
                coming_and_going(partition).filter_map(|node| ring.slot_of(node)).for_each(|slot| moving[slot] += 1);
            }
            let wanted = map.keyspaces()[&partition.keyspace].replicas;
            let has_its_number = ((wanted as usize).min(ring.len())..=wanted as usize).contains(&on.len());
            let sound = at_rest && has_its_number && on.iter().all(|slot| usable[*slot]);
            let may_move = sound && needs.of(partition).is_none();
            let waits = [balancer.due_for_split.contains(&partition.id), balancer.led_ms.contains_key(&partition.id)];
            let has_arrived = |slot: &usize| balancer.moved_ms.contains_key(&(partition.id, slots[*slot].node));
            on.iter().for_each(|slot| of_slot[*slot].push(items.len()));
            let load = loads.of(partition.id);
            items.push(Item {
                partition,
                wanted,
                zones: map.leader_zones(partition.keyspace),
                arrived: on.iter().copied().filter(has_arrived).collect(),
                on,
                size: load.size() as f64,
                member_work: load.member_work() as f64,
                leader_work: (load.leader_work() - idle_work) as f64,
                movable: waits.map(|waits| may_move && !waits),
            });
        }
        let node_loads = Measure::ALL.map(|measure| measure_nodes(&ring, &items, measure));
        Self {
            ring,
            is_pressed,
            usable,
            items,
            of_slot,
            node_loads,
            partnerships: OnceCell::new(),
            moving,
            moving_all,
            leaders_changed: 0,
        }
    }

    /// How much of their shares the nodes hold already, and how many partitions move.
    pub(super) fn progress(&self) -> Rebalancing {
        let mut held = vec![0.0; self.ring.slots().len()];
        let mut moving = 0;
        for item in &self.items {
            let members = || item.partition.members.iter().filter_map(|member| self.ring.slot_of(member.node));
            members().for_each(|slot| held[slot] += item.size);
            let keeps_its_number = item.on.len() == item.partition.members.len();
            moving += u64::from(keeps_its_number && item.on.iter().any(|slot| members().all(|member| member != *slot)));
        }
        let shares = &self.node_loads[Measure::Bytes as usize].share;
        let placed: f64 = shares.iter().zip(held).map(|(share, held)| share.min(held)).sum();
        let spread_percent = (100.0 * placed / shares.iter().sum::<f64>().max(1.0)).round() as u32;
        Rebalancing { spread_percent, moving, splitting: 0 }
    }

    pub(super) fn partnerships(&self) -> &Partnerships {
        self.partnerships.get_or_init(|| {
            let mut partnerships = Partnerships::new(self.ring.slots().len());
            self.items.iter().for_each(|item| partnerships.add(&item.on));
            partnerships
        })
    }

    /// By how many partners a move would take nodes beyond their limit.
    pub(super) fn excess(&self, item: usize, from: usize, to: usize) -> usize {
        let others = self.items[item].on.iter().copied().filter(|slot| ![from, to].contains(slot));
        self.partnerships().excess(to, others, PARTNERS_MAX)
    }

    /// The nodes that have a partition on partners of `slot` if it `receives`, or else the partners of its partners.
    pub(super) fn near(&self, slot: usize, receives: bool) -> BTreeSet<usize> {
        let partners = self.partnerships().of(slot);
        if !receives {
            return partners.flat_map(|partner| self.partnerships().of(partner)).collect();
        }
        let items = partners.flat_map(|partner| &self.of_slot[partner]);
        let givers =
            items.flat_map(|item| self.items[*item].on.iter().filter(|from| self.excess(*item, **from, slot) == 0));
        givers.copied().collect()
    }

    pub(super) fn node(&self, slot: usize) -> NodeId {
        self.ring.slots()[slot].node
    }

    /// How many of the item's replicas are in the zone of `slot`.
    pub(super) fn in_zone_of(&self, item: usize, slot: usize) -> usize {
        let zone = |slot: usize| self.ring.slots()[slot].zone;
        self.items[item].on.iter().filter(|on| zone(**on) == zone(slot)).count()
    }

    /// Whether a replica of a partition may move from one node to another:
    ///
    /// * the receiving node has no replica of the partition yet;
    /// * the partition stays in as many zones as before, and in the zones of its leaders;
    /// * the receiving node ends below the load that the giving node had;
    /// * it does not get too much by another measure. Otherwise the replica would be moved away again.
    ///
    /// The preferred leader may only change to a node that has a replica.
    pub(super) fn can_move(&self, item: usize, from: usize, to: usize, measure: Measure) -> bool {
        let this = &self.items[item];
        let leads = this.on.first() == Some(&from);
        let gains = |measure: Measure| {
            let (node_loads, weight) = (&self.node_loads[measure as usize], this.weight(measure, leads));
            weight > 0.0 && node_loads.ratio_with(to, weight) + measure.gain_min() <= node_loads.ratio(from)
        };
        if self.leaves_leader_zone(item, from, to) {
            return false;
        }
        if measure == Measure::Leaders {
            return this.movable[1] && leads && this.on.contains(&to) && gains(measure);
        }
        let other = if measure == Measure::Bytes { Measure::Work } else { Measure::Bytes };
        let tolerable = || {
            let node_loads = &self.node_loads[other as usize];
            node_loads.is_negligible(other) || node_loads.ratio_with(to, this.weight(other, leads)) <= other.tolerable()
        };
        this.may_leave(from)
            && !this.on.contains(&to)
            && self.keeps_zones(item, from, to)
            && gains(measure)
            && tolerable()
    }

    /// Whether a partition is spread over the zones as well after a move as before.
    pub(super) fn keeps_zones(&self, item: usize, from: usize, to: usize) -> bool {
        let slots = self.ring.slots();
        slots[from].zone == slots[to].zone || self.in_zone_of(item, to) < self.in_zone_of(item, from)
    }

    /// Whether a move takes the preferred leader, or the only replica, out of a zone in which the keyspace is to be led.
    pub(super) fn leaves_leader_zone(&self, item: usize, from: usize, to: usize) -> bool {
        let this = &self.items[item];
        let slots = self.ring.slots();
        slots[from].zone != slots[to].zone
            && this.zones.includes(self.node(from))
            && (this.on.first() == Some(&from) || self.in_zone_of(item, from) == 1)
    }

    /// The best partition to move from one node to another. Followers come before leaders, and large partitions before
    /// small ones, as this takes fewer moves. Among those of about the same size (within a factor of two), the one that
    /// the ring would place on the receiving node comes first.
    pub(super) fn best(&self, (from, to): (usize, usize), measure: Measure, excess_max: usize) -> Option<usize> {
        let rank = |item: &usize| {
            let this = &self.items[*item];
            let leads = this.on.first() == Some(&from);
            let class = this.weight(measure, leads).log2() as u64;
            let place = place_of(this.partition.keyspace, this.partition.id);
            (leads, std::cmp::Reverse(class), self.ring.distance(place, to))
        };
        let items = self.of_slot[from].iter().copied().filter(|item| self.can_move(*item, from, to, measure));
        items.filter(|item| self.excess(*item, from, to) <= excess_max).min_by_key(rank)
    }

    /// Counts a partition on `to` instead of `from`. If the leader is moved, `to` becomes the first node of the target.
    pub(super) fn record_move(&mut self, item: usize, from: usize, to: usize, measure: Measure) {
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
        self.partnerships.get_mut().into_iter().for_each(|partnerships| partnerships.remove(&this.on));
        this.on.iter_mut().filter(|slot| **slot == from).for_each(|slot| *slot = to);
        self.partnerships.get_mut().into_iter().for_each(|partnerships| partnerships.add(&this.on));
        for slot in [from, to] {
            self.moving[slot] += 1;
        }
        self.moving_all += 1;
    }
}

/// The nodes that get or lose a replica of the partition.
fn coming_and_going(partition: &Partition) -> impl Iterator<Item = NodeId> {
    let coming = partition.target.iter().filter(|replica| !partition.members.contains(replica));
    let going = partition.members.iter().filter(|replica| !partition.target.contains(replica));
    coming.chain(going).map(|replica| replica.node)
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
