//! Chooses the balancer's steps while a node is [pressed](crate::pressure).
//!
//! The busiest node then limits the whole cluster, so each tenth above its share counts. The *unevenness* is the sum of the
//! squared loads of all nodes, by three measures: bytes, writes of members, and work of leaders. For each node above its share,
//! the first of these steps that lowers the unevenness is taken:
//!
//! 1. Another member leads one of its partitions, and may pass on one of its own in turn. No rows are copied.
//! 2. A follower moves to another node, and may become the leader there. The old leader stays a member, so clients see one
//!    hand-over instead of two.
//!
//! Rates are noisy. So steps begin only when a node is far from its share, and end [`FINISH_MS`] after none is, or after
//! the loads have stopped changing. A cluster that cannot become even comes to rest, too.
//!
//! Invariant: each step lowers the unevenness. So the steps come to an end if loads do not change.

use super::{GAIN_MIN, HOLD_MS, Measure, Pass};
use crate::load::{Loads, WRITE_COST};
use meridian_base::key::PartitionId;
use std::collections::{BTreeMap, BTreeSet};

/// A preferred leader stays for this long. A node hands over only after it has led for ten seconds.
pub(super) const LEADER_COOLDOWN_MS: u64 = 15_000;
/// A partition stays as it is for this long after a change, because its leader hands over only while it is stable.
const SETTLE_MS: u64 = 2_500;
/// The same after a step that names another leader. A further move could otherwise remove the replica that still leads.
const HAND_OVER_MS: u64 = 11_000;
/// Steps go on for this long after the last node has come near its share.
const FINISH_MS: u64 = 60_000;
/// A node is near its share between these multiples of it.
const NEAR: std::ops::RangeInclusive<f64> = 0.7..=1.2;
/// A load has changed if it differs by this part of itself, or of the share if that is more.
const CHANGE_MIN: f64 = 0.15;
/// A node up to this multiple of its share gives nothing away.
const EVEN: f64 = 1.04;
/// Least fall of the unevenness for two hand-overs. They bring two nodes from 1.04 and 0.96 to their shares.
const PAIR_GAIN_MIN: f64 = 0.003;
/// Most partitions of a node that are considered for a step.
const ITEMS_MAX: usize = 24;
/// Most nodes for which one call looks for a step.
const GIVERS_MAX: usize = 64;

/// An amount for each [`Measure`]. Here, [`Measure::Work`] is without the work of leaders.
type Amounts = [f64; 3];

/// Takes the work of leaders out of [`Measure::Work`].
fn apart([bytes, work, leaders]: [f64; 3]) -> Amounts {
    [bytes, work - leaders, leaders]
}

/// What the balancer remembers of a time of pressure.
#[derive(Clone, Debug, Default)]
pub(super) struct Relief {
    /// Since when a node has been far from its share.
    far_since_ms: Option<u64>,
    active_until_ms: u64,
    /// The loads of the nodes when `active_until_ms` was set, as multiples of their shares.
    ratios: Vec<f64>,
    /// Until when each partition is left alone.
    settles_until_ms: BTreeMap<PartitionId, u64>,
}

impl Relief {
    pub(super) fn plan(&mut self, pass: Pass<'_, '_>, loads: &Loads, now_ms: u64) {
        self.settles_until_ms.retain(|_, until_ms| *until_ms > now_ms);
        let has_waiting_item = pass.cluster.items.iter().any(|item| !item.movable[0]);
        for item in &mut pass.cluster.items {
            if !item.partition.is_stable() {
                let until_ms = self.settles_until_ms.entry(item.partition.id).or_default();
                *until_ms = (*until_ms).max(now_ms + SETTLE_MS);
            }
            // The leader of a partition that is due for a split stays, too: it has the samples for the split point.
            if !item.movable[0] || self.settles_until_ms.contains_key(&item.partition.id) {
                item.movable = [false; 2];
            }
        }
        let nodes = pass.cluster.ring.len().max(1) as f64;
        let unit = apart(pass.cluster.node_loads.each_ref().map(|all| all.share.iter().sum::<f64>() / nodes));
        let mut search = Search { pass, handed_over: Vec::new(), unit, weights: [1.0, weight_of_writes(loads), 1.0] };
        let ratios: Vec<f64> = search.slots().flat_map(|slot| search.ratios(slot)).collect();
        let is_any_far = ratios.iter().any(|ratio| !NEAR.contains(ratio));
        self.far_since_ms = is_any_far.then(|| self.far_since_ms.unwrap_or(now_ms));
        let stays_far = self.far_since_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= HOLD_MS);
        if stays_far && (has_waiting_item || have_changed(&self.ratios, &ratios)) {
            self.ratios = ratios;
            self.active_until_ms = now_ms + FINISH_MS;
        }
        if now_ms < self.active_until_ms {
            search.take_steps();
        }
        self.settles_until_ms.extend(search.handed_over.iter().map(|id| (*id, now_ms + HAND_OVER_MS)));
    }
}

fn have_changed(before: &[f64], now: &[f64]) -> bool {
    before.len() != now.len()
        || before.iter().zip(now).any(|(before, now)| (now - before).abs() > CHANGE_MIN * before.max(1.0))
}

/// The part of the work that writes cause. Where they are rare, it does not matter which nodes apply them.
fn weight_of_writes(loads: &Loads) -> f64 {
    let writes: u64 = loads.0.values().map(|load| u64::from(load.writes_per_s) * WRITE_COST).sum();
    let reads: u64 = loads.0.values().map(|load| u64::from(load.reads_per_s)).sum();
    writes as f64 / (writes + reads).max(1) as f64
}

/// A replica or a leadership goes from one slot to another.
#[derive(Clone, Copy)]
struct Shift {
    item: usize,
    from: usize,
    to: usize,
    is_replica: bool,
}

/// One or two shifts, and by how much they lower the unevenness.
type Candidate = (f64, Vec<Shift>);

struct Search<'r, 'a> {
    pass: Pass<'r, 'a>,
    /// The partitions that have got another preferred leader.
    handed_over: Vec<PartitionId>,
    weights: Amounts,
    /// The mean shares of a node.
    unit: Amounts,
}

impl Search<'_, '_> {
    /// What a node has, and its shares.
    fn load(&self, slot: usize) -> (Amounts, Amounts) {
        let loads = self.pass.cluster.node_loads.each_ref();
        (apart(loads.map(|all| all.held[slot])), apart(loads.map(|all| all.share[slot])))
    }

    /// The loads of a node as multiples of its shares. A measure with little weight stays near 1.
    fn ratios(&self, slot: usize) -> Amounts {
        let (held, share) = self.load(slot);
        std::array::from_fn(|i| if share[i] < 1.0 { 1.0 } else { 1.0 + self.weights[i] * (held[i] / share[i] - 1.0) })
    }

    fn highest_ratio(&self, slot: usize) -> f64 {
        self.ratios(slot).into_iter().fold(0.0, f64::max)
    }

    fn slots(&self) -> impl Iterator<Item = usize> {
        (0..self.pass.cluster.usable.len()).filter(|slot| self.pass.cluster.usable[*slot])
    }

    /// Takes steps for the node with the highest load, until no node has one left or the limits are reached.
    fn take_steps(&mut self) {
        let has_starved_node = self.slots().any(|slot| self.highest_ratio(slot) < *NEAR.start());
        let even = if has_starved_node { 1.0 } else { EVEN };
        let mut exhausted = BTreeSet::new();
        while exhausted.len() < GIVERS_MAX {
            let open = self.slots().filter(|slot| !exhausted.contains(slot));
            let highest = open.map(|slot| (self.highest_ratio(slot), slot)).max_by(|a, b| a.0.total_cmp(&b.0));
            let Some((_, giver)) = highest.filter(|(ratio, _)| *ratio > even) else { return };
            if let Some((_, shifts)) = self.best_hand_over(giver).or_else(|| self.best_move(giver)) {
                self.take(giver, &shifts);
            } else {
                exhausted.insert(giver);
            }
        }
    }

    /// The heaviest partitions of a node that may be changed. With [`Measure::Leaders`], only those that it leads.
    fn heaviest(&self, slot: usize, measure: Measure) -> Vec<usize> {
        let all = &self.pass.cluster.items;
        let weight = |item: &usize| all[*item].weight(measure, all[*item].on[0] == slot);
        let mut items = self.pass.cluster.of_slot[slot].clone();
        items.retain(|item| all[*item].movable[usize::from(measure == Measure::Leaders)] && weight(item) > 0.0);
        items.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
        items.truncate(ITEMS_MAX);
        items
    }

    /// The shift that lets `to` lead a partition, if that is allowed.
    fn hand_over(&self, item: usize, to: usize) -> Option<Shift> {
        let cluster = &self.pass.cluster;
        let from = cluster.items[item].on[0];
        let is_allowed =
            cluster.items[item].movable[1] && !cluster.leaves_leader_zone(item, from, to) && !self.is_full(to);
        is_allowed.then_some(Shift { item, from, to, is_replica: false })
    }

    fn is_full(&self, slot: usize) -> bool {
        self.pass.liveness.full.contains(&self.pass.cluster.node(slot))
    }

    fn hand_overs(&self, from: usize) -> impl Iterator<Item = Shift> {
        self.heaviest(from, Measure::Leaders).into_iter().flat_map(move |item| {
            self.pass.cluster.items[item].on[1..].iter().filter_map(move |to| self.hand_over(item, *to))
        })
    }

    fn best_hand_over(&self, giver: usize) -> Option<Candidate> {
        let room = self.pass.limits.leaders_max.saturating_sub(self.pass.cluster.leaders_changed);
        if room < 2 || self.ratios(giver)[Measure::Leaders as usize] <= EVEN {
            return None;
        }
        // While nodes wait for rows, the others are all above their shares, and hand-overs between them would not last.
        let has_empty_node = self.slots().any(|slot| self.ratios(slot)[Measure::Bytes as usize] < *NEAR.start());
        if has_empty_node && self.pass.cluster.moving_all > 0 {
            let lacks = |shift: &Shift| self.ratios(shift.to)[Measure::Leaders as usize] < 1.0;
            return self.best(self.hand_overs(giver).filter(lacks).map(|shift| vec![shift]));
        }
        let pairs = |first: Shift| self.hand_overs(first.to).map(move |second| vec![first, second]);
        self.best(self.hand_overs(giver).map(|shift| vec![shift]))
            .or_else(|| self.best(self.hand_overs(giver).flat_map(pairs)).filter(|(gain, _)| *gain >= PAIR_GAIN_MIN))
    }

    fn best_move(&mut self, giver: usize) -> Option<Candidate> {
        let mut takers = BTreeSet::new();
        let mut items = BTreeSet::new();
        for measure in [Measure::Work, Measure::Bytes] {
            self.pass.measure = measure;
            // A node near its shares would have to pass rows on.
            let lacks = |slot: &usize| self.ratios(*slot).iter().sum::<f64>() < 3.0 / EVEN && !self.is_full(*slot);
            takers.extend(self.pass.ends(self.slots().filter(lacks), giver, false));
            items.extend(self.heaviest(giver, measure));
        }
        let ends = items.iter().flat_map(|item| takers.iter().map(|to| (*item, *to)));
        let (within, beyond): (Vec<_>, Vec<_>) = ends
            .flat_map(|(item, to)| self.moves(item, giver, to))
            .partition(|shifts| self.pass.cluster.excess(shifts[0].item, shifts[0].from, shifts[0].to) == 0);
        self.best(within.into_iter()).or_else(|| self.best(beyond.into_iter()))
    }

    /// The ways in which a new replica on `to` can take load from `giver`.
    fn moves(&self, item: usize, giver: usize, to: usize) -> Vec<Vec<Shift>> {
        let cluster = &self.pass.cluster;
        let this = &cluster.items[item];
        let replica = |from: usize| {
            let keeps_zones = cluster.keeps_zones(item, from, to) && !cluster.leaves_leader_zone(item, from, to);
            let is_allowed = this.may_leave(from) && !this.on.contains(&to) && keeps_zones && self.pass.has_room(from);
            is_allowed.then_some(Shift { item, from, to, is_replica: true })
        };
        let with_leader = |from: &usize| Some(vec![replica(*from)?, self.hand_over(item, to)?]);
        if this.on[0] != giver {
            return with_leader(&giver).into_iter().chain(replica(giver).map(|shift| vec![shift])).collect();
        }
        let can_go = |from: &usize| this.may_leave(*from) && cluster.keeps_zones(item, *from, to);
        let (leader, followers) = this.on.split_at(1);
        let leaving = if followers.iter().any(can_go) { followers } else { leader };
        leaving.iter().filter_map(with_leader).collect()
    }

    fn best(&self, steps: impl Iterator<Item = Vec<Shift>>) -> Option<Candidate> {
        steps.filter_map(|shifts| Some((self.gain(&shifts)?, shifts))).max_by(|a, b| a.0.total_cmp(&b.0))
    }

    /// By how much a step lowers the unevenness. `None` if that is too little for the load that it shifts.
    fn gain(&self, shifts: &[Shift]) -> Option<f64> {
        let mut changes = BTreeMap::<(usize, usize), f64>::new();
        for shift in shifts {
            let item = &self.pass.cluster.items[shift.item];
            let amounts =
                if shift.is_replica { [item.size, item.member_work, 0.0] } else { [0.0, 0.0, item.leader_work] };
            for (measure, amount) in amounts.into_iter().enumerate().filter(|(_, amount)| *amount > 0.0) {
                *changes.entry((shift.from, measure)).or_default() -= amount;
                *changes.entry((shift.to, measure)).or_default() += amount;
            }
        }
        let mut gain = 0.0;
        let mut shifted = 0.0;
        for ((slot, measure), change) in changes {
            let (held, share) = self.load(slot);
            // All nodes use the same unit, so that nodes of different weights end at equal ratios.
            let part = self.weights[measure] * change / self.unit[measure].max(1.0);
            gain -= part * (2.0 * held[measure] + change) / share[measure].max(1.0);
            shifted += part.abs();
        }
        (gain > GAIN_MIN * shifted).then_some(gain)
    }

    fn take(&mut self, giver: usize, shifts: &[Shift]) {
        let ratios = self.ratios(giver);
        let highest = Measure::ALL.into_iter().max_by(|a, b| ratios[*a as usize].total_cmp(&ratios[*b as usize]));
        let measure = highest.filter(|_| shifts[0].is_replica).unwrap_or(Measure::Leaders);
        let node = self.pass.cluster.node(giver);
        let percent = 100.0 * ratios[measure as usize];
        let why = format!("a node was overloaded, and {node} had more {}: {percent:.0} % of its share", measure.what());
        for of_item in shifts.chunk_by(|a, b| a.item == b.item) {
            for &Shift { item, from, to, is_replica } in of_item {
                if is_replica {
                    self.pass.cluster.record_move(item, from, to, Measure::Bytes);
                } else if self.pass.cluster.items[item].on[0] != to {
                    self.pass.cluster.record_move(item, from, to, Measure::Leaders);
                    self.handed_over.push(self.pass.cluster.items[item].partition.id);
                }
            }
            let first = self.pass.cluster.items[shifts[0].item].partition.id;
            let why =
                if of_item[0].item == shifts[0].item { why.clone() } else { format!("its leader takes over {first}") };
            self.pass.push_target(of_item[0].item, !of_item[0].is_replica, why);
        }
    }
}
