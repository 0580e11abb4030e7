//! The consistent-hash ring: which nodes should hold a new or repaired partition.
//!
//! The ring has 2^64 places. A node has 128 tokens on it ([`TOKENS_PER_NODE`]), or more or fewer by its weight: token i
//! is at the start of SHA-256(UUID, i). A partition has one place: the start of SHA-256(keyspace, partition). Its
//! replicas go to the nodes of the next tokens clockwise, with two rules:
//!
//! * **zones:** no zone gets a second replica before each zone has one;
//! * **load:** a node that has 20 % more replicas than its share ([`LOAD_SLACK`]) is skipped.
//!
//! This is consistent hashing with bounded loads. The load is even, and a node that joins or leaves moves little more
//! than its own share of the replicas.
//!
//! In a cluster of more than [`SMALL_CLUSTER_MAX`] nodes, each replica goes to the least loaded of
//! several candidates, and nodes keep few [partners](partnerships).
//!
//! [`Ring`] has the tokens. [`Placer`] places partitions one after another, and counts what each node has.
//!
//! Invariants:
//! * the replicas of a partition are on distinct nodes, and in as many zones as possible;
//! * zones are more important than load: if no node in the least used zones has room, the one least above its share is
//!   used;
//! * the same nodes and partitions in the same order give the same result on every machine. Shares are computed in
//!   `f64` with only `+ - * /` and `ceil`, whose results IEEE 754 defines exactly.

pub mod partnerships;

use super::map::{Node, WEIGHT_MILLI_DEFAULT};
use meridian_base::key::{KeyspaceId, NodeId, PartitionId, first_u64};
use partnerships::{PLACED_PARTNERS_MAX, Partnerships};
use sha2::{Digest, Sha256};
use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

/// Number of tokens of a node with weight 1.0.
pub const TOKENS_PER_NODE: u32 = 128;
/// A node may have this much more than its share: the ε of consistent hashing with bounded loads.
pub const LOAD_SLACK: f64 = 0.2;
/// Up to this many nodes, the next node on the ring that has room gets a replica.
pub const SMALL_CLUSTER_MAX: usize = 17;
/// In a larger cluster, the nodes of this many next tokens are compared. With few replicas for each node, the first one
/// with room would leave some nodes far below their share, and the balancer would have to move what was just placed.
const CANDIDATES: usize = 16;

/// The place of a partition on the ring.
#[must_use]
pub fn place_of(keyspace: KeyspaceId, partition: PartitionId) -> u64 {
    let mut hash = Sha256::new();
    hash.update(keyspace.0.to_be_bytes());
    hash.update(partition.0.to_be_bytes());
    first_u64(&hash.finalize())
}

fn token_of(uuid: &str, i: u32) -> u64 {
    let mut hash = Sha256::new();
    hash.update(uuid.as_bytes());
    hash.update(i.to_be_bytes());
    first_u64(&hash.finalize())
}

/// A node on the ring.
pub(super) struct Slot {
    pub(super) node: NodeId,
    pub(super) zone: usize,
    weight: f64,
    /// Whether the node may get replicas.
    pub(super) open: bool,
    uuid: String,
    token_count: u32,
    tokens: OnceCell<Vec<u64>>,
}

impl Slot {
    /// The node's tokens, ascending. Empty if it may not get replicas.
    fn tokens(&self) -> &[u64] {
        self.tokens.get_or_init(|| {
            let mut tokens: Vec<u64> = (0..self.token_count).map(|i| token_of(&self.uuid, i)).collect();
            tokens.sort_unstable();
            tokens
        })
    }
}

/// All nodes, and the tokens of those that may get replicas.
pub struct Ring {
    /// Every node, ordered by id. Elsewhere, `slot: usize` is an index into this list.
    slots: Vec<Slot>,
    /// Number of zones.
    zones: usize,
    /// The number of each zone, by its name.
    zone_numbers: BTreeMap<String, usize>,
    /// All tokens with their slots, ascending. They are computed when they are needed, which most plans do not.
    tokens: OnceCell<Vec<(u64, usize)>>,
}

impl Ring {
    /// The ring of `nodes`. The nodes in `avoid` get no new replicas, but those that they have still count for their
    /// zones.
    pub fn new<'a>(nodes: impl IntoIterator<Item = &'a Node>, avoid: &BTreeSet<NodeId>) -> Self {
        let mut nodes: Vec<&Node> = nodes.into_iter().collect();
        nodes.sort_by_key(|node| node.id);
        let zones: BTreeSet<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
        let zones: BTreeMap<&str, usize> = zones.into_iter().zip(0..).collect();
        let zone_numbers = zones.iter().map(|(name, number)| ((*name).to_owned(), *number)).collect();
        let slots = Vec::with_capacity(nodes.len());
        let mut ring = Self { slots, zones: zones.len(), zone_numbers, tokens: OnceCell::new() };
        for node in nodes {
            let open = !avoid.contains(&node.id) && node.standing.takes_replicas();
            let token_count =
                if open { (TOKENS_PER_NODE * node.weight_milli / WEIGHT_MILLI_DEFAULT).max(1) } else { 0 };
            let (uuid, tokens) = (node.uuid.clone(), OnceCell::new());
            let (zone, weight) = (zones[node.zone.as_str()], node.weight());
            ring.slots.push(Slot { node: node.id, zone, weight, open, uuid, token_count, tokens });
        }
        ring
    }

    /// Number of nodes that may get replicas.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.iter().filter(|slot| slot.open).count()
    }

    /// Whether no node may get replicas.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.iter().all(|slot| !slot.open)
    }

    /// The slots of all tokens clockwise from `place`, once around. A slot comes up once for each of its tokens.
    fn walk(&self, place: u64) -> impl Iterator<Item = usize> + '_ {
        let tokens = self.tokens.get_or_init(|| {
            let of_slot = |slot: usize| self.slots[slot].tokens().iter().map(move |token| (*token, slot));
            let mut all: Vec<(u64, usize)> = (0..self.slots.len()).flat_map(of_slot).collect();
            all.sort_unstable();
            all
        });
        let (before, after) = tokens.split_at(tokens.partition_point(|(token, _)| *token < place));
        after.iter().chain(before).map(|(_, slot)| *slot)
    }

    pub(super) fn slot_of(&self, node: NodeId) -> Option<usize> {
        self.slots.binary_search_by_key(&node, |slot| slot.node).ok()
    }

    /// Every node, by id.
    pub(super) fn slots(&self) -> &[Slot] {
        &self.slots
    }

    /// The distance from `place` clockwise to the next token of a slot. [`Ring::walk`] meets slots in this order.
    pub(super) fn distance(&self, place: u64, slot: usize) -> u64 {
        let tokens = self.slots[slot].tokens();
        let next = tokens.get(tokens.partition_point(|token| *token < place)).or_else(|| tokens.first());
        next.map_or(u64::MAX, |token| token.wrapping_sub(place))
    }

    /// The share of each slot: how many of a partition's `replicas` it should hold on average, at most 1.
    ///
    /// Each zone gets one replica before any zone gets a second one. If replicas are left for only some of the zones,
    /// the zones share them by weight, and so do the nodes of a zone. Example: with 3 replicas, two zones of one node
    /// each and a zone of two equal nodes, the shares are 1, 1, 0.5 and 0.5.
    pub(super) fn shares(&self, replicas: u32) -> Vec<f64> {
        let mut members = vec![Vec::new(); self.zones];
        for (i, slot) in self.slots.iter().enumerate().filter(|(_, slot)| slot.open) {
            members[slot.zone].push(i);
        }
        let mut left = (replicas as usize).min(self.len());
        let mut of_zone = vec![0.0; self.zones];
        for level in 1.. {
            let open: Vec<usize> = (0..self.zones).filter(|zone| members[*zone].len() >= level).collect();
            let weight = |zone: &usize| members[*zone].iter().map(|i| self.slots[*i].weight).sum();
            let parts = distribute(left.min(open.len()) as f64, &open.iter().map(weight).collect::<Vec<f64>>());
            for (zone, part) in open.iter().zip(parts) {
                of_zone[*zone] += part;
            }
            left -= left.min(open.len());
            if left == 0 {
                break;
            }
        }
        let mut shares = vec![0.0; self.slots.len()];
        for (zone, members) in members.iter().enumerate() {
            let weights: Vec<f64> = members.iter().map(|i| self.slots[*i].weight).collect();
            for (i, part) in members.iter().zip(distribute(of_zone[zone], &weights)) {
                shares[*i] = part;
            }
        }
        shares
    }
}

/// Distributes `total` by weight, at most 1 to each. What would be above 1 goes to the others.
fn distribute(total: f64, weights: &[f64]) -> Vec<f64> {
    let mut parts = vec![0.0; weights.len()];
    let mut full = vec![false; weights.len()];
    loop {
        let taken = full.iter().filter(|full| **full).count() as f64;
        let weight: f64 = weights.iter().zip(&full).filter(|(_, full)| !**full).map(|(weight, _)| weight).sum();
        let mut overflow = false;
        for i in (0..weights.len()).filter(|i| !full[*i]).collect::<Vec<_>>() {
            parts[i] = (total - taken) * weights[i] / weight;
            if parts[i] >= 1.0 {
                (parts[i], full[i], overflow) = (1.0, true, true);
            }
        }
        if !overflow {
            return parts;
        }
    }
}

/// How many replicas and preferred leaders a node has, and how many it may have.
#[derive(Clone, Copy, Default)]
struct Load {
    replicas: u64,
    replicas_max: u64,
    /// Its share of the replicas, in thousandths.
    share_milli: u64,
    leaders: u64,
    leaders_max: u64,
}

impl Load {
    const fn has_room(&self) -> bool {
        self.replicas < self.replicas_max
    }
}

/// The number of nodes in each zone, of all nodes with a certain property.
struct ZoneCount {
    of_zone: Vec<usize>,
    /// Number of zones with at least one such node.
    zones: usize,
}

impl ZoneCount {
    fn add(&mut self, zone: usize) {
        self.zones += usize::from(self.of_zone[zone] == 0);
        self.of_zone[zone] += 1;
    }

    fn remove(&mut self, zone: usize) {
        self.of_zone[zone] -= 1;
        self.zones -= usize::from(self.of_zone[zone] == 0);
    }
}

/// Places partitions one after another, and counts what each node has.
pub struct Placer {
    ring: Ring,
    loads: Vec<Load>,
    /// Nodes that may get replicas.
    open: ZoneCount,
    /// Those of them that have fewer than `replicas_max`.
    with_room: ZoneCount,
    /// For each slot, the last walk that met it. Saves clearing a list of flags for each partition.
    seen: Vec<u64>,
    walks: u64,
    /// `None`: the cluster is small, or [`Self::among_partners`] was not called.
    partnerships: Option<Partnerships>,
}

impl Placer {
    /// A placer for `demand`: the number of partitions for each replication factor, including those that are placed
    /// already. The nodes' shares follow from it.
    #[must_use]
    pub fn new(ring: Ring, demand: &BTreeMap<u32, u64>) -> Self {
        let mut replicas = vec![0.0; ring.slots.len()];
        let mut leaders = vec![0.0; ring.slots.len()];
        for (wanted, partitions) in demand {
            let members = (*wanted as usize).min(ring.len()).max(1) as f64;
            for (slot, share) in ring.shares(*wanted).into_iter().enumerate() {
                replicas[slot] += *partitions as f64 * share;
                leaders[slot] += *partitions as f64 * share / members;
            }
        }
        let most = |share: f64| (share * (1.0 + LOAD_SLACK)).ceil() as u64;
        let load = |(replicas, leaders): (&f64, &f64)| Load {
            replicas_max: most(*replicas),
            share_milli: (replicas * 1_000.0).ceil() as u64,
            leaders_max: most(*leaders),
            ..Load::default()
        };
        let loads: Vec<Load> = replicas.iter().zip(&leaders).map(load).collect();
        let mut open = ZoneCount { of_zone: vec![0; ring.zones], zones: 0 };
        let mut with_room = ZoneCount { of_zone: vec![0; ring.zones], zones: 0 };
        for (slot, load) in ring.slots.iter().zip(&loads).filter(|(slot, _)| slot.open) {
            open.add(slot.zone);
            if load.has_room() {
                with_room.add(slot.zone);
            }
        }
        let seen = vec![0; ring.slots.len()];
        Self { ring, loads, open, with_room, seen, walks: 0, partnerships: None }
    }

    /// The same placer with the rules for large clusters, if the ring is large. To be called before anything is counted.
    #[must_use]
    pub fn among_partners(self) -> Self {
        let partnerships = (self.ring.len() > SMALL_CLUSTER_MAX).then(|| Partnerships::new(self.ring.slots.len()));
        Self { partnerships, ..self }
    }

    fn slots_of(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<usize> {
        nodes.into_iter().filter_map(|node| self.ring.slot_of(node)).collect()
    }

    /// Counts a partition that is on `nodes`, the preferred leader first. Nodes that are not on the ring are ignored.
    pub fn occupy(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.add(&self.slots_of(nodes));
    }

    /// Reverts [`Placer::occupy`] with the same nodes in the same order.
    pub fn vacate(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.remove(&self.slots_of(nodes));
    }

    /// Chooses `replicas` nodes for a new partition, or fewer if there are fewer. The preferred leader comes first.
    pub fn place(&mut self, keyspace: KeyspaceId, partition: PartitionId, replicas: u32) -> Vec<NodeId> {
        self.extend(keyspace, partition, &[], replicas)
    }

    /// Chooses further nodes for a partition that is on the nodes `kept`, so that it has `replicas`. Returns all of
    /// them.
    ///
    /// The partition must have been counted with [`Placer::occupy`]. The first node stays the preferred leader, unless
    /// it has more than its share of leaders.
    pub fn extend(
        &mut self,
        keyspace: KeyspaceId,
        partition: PartitionId,
        kept: &[NodeId],
        replicas: u32,
    ) -> Vec<NodeId> {
        self.extend_in(keyspace, partition, kept, replicas, &[])
    }

    /// The same for a keyspace with [zones for its leaders](meridian_map::leader_zones). These zones get a replica first, in
    /// their order. The preferred leader is in the first of them that has one.
    pub fn extend_in(
        &mut self,
        keyspace: KeyspaceId,
        partition: PartitionId,
        kept: &[NodeId],
        replicas: u32,
        leader_zones: &[String],
    ) -> Vec<NodeId> {
        let mut chosen = self.slots_of(kept.iter().copied());
        self.remove(&chosen);
        let place = place_of(keyspace, partition);
        let zones: Vec<usize> =
            leader_zones.iter().filter_map(|name| self.ring.zone_numbers.get(name)).copied().collect();
        for zone in &zones {
            if chosen.len() < replicas as usize && self.used(&chosen, *zone) == 0 {
                chosen.extend(self.best_in_zone(place, *zone));
            }
        }
        if let Some(partnerships) = &self.partnerships {
            self.choose_partners(partnerships, place, &mut chosen, replicas as usize);
        } else {
            self.choose(place, &mut chosen, replicas as usize);
        }
        self.lead_in(&mut chosen, &zones);
        self.add(&chosen);
        chosen.into_iter().map(|slot| self.ring.slots[slot].node).collect()
    }

    /// Adds slots clockwise from `place` to `chosen` until there are `replicas`.
    ///
    /// `level` is the number of replicas that one zone may have. It goes up when all zones with further nodes have
    /// reached it.
    fn choose(&mut self, place: u64, chosen: &mut Vec<usize>, replicas: usize) {
        self.walks += 1;
        let walk_id = self.walks;
        for slot in chosen.iter() {
            self.seen[*slot] = walk_id;
        }
        let mut seen = std::mem::take(&mut self.seen);
        let mut walk = self.ring.walk(place).filter(|slot| std::mem::replace(&mut seen[*slot], walk_id) != walk_id);
        // Slots that the walk has met and that are not chosen yet. A higher `level` may allow them.
        let mut passed: Vec<usize> = Vec::new();
        let mut level = 1;
        while chosen.len() < replicas && level <= replicas {
            let allowed = |slot: usize| self.used(chosen, self.ring.slots[slot].zone) < level;
            if !self.has_zone(chosen, level, true) {
                if self.has_zone(chosen, level, false) {
                    chosen.push(self.least_loaded(chosen));
                } else {
                    level += 1;
                }
            } else if let Some(i) = passed.iter().position(|slot| allowed(*slot)) {
                chosen.push(passed.remove(i));
            } else {
                // Walks on to the next slot that is allowed. It is in `passed` then, and the next round chooses it.
                let with_room = walk.by_ref().filter(|slot| self.loads[*slot].has_room());
                let found = with_room.inspect(|slot| passed.push(*slot)).find(|slot| allowed(*slot));
                assert!(found.is_some(), "a zone with room has a node on the ring");
            }
        }
        drop(walk);
        self.seen = seen;
    }

    /// The same in a large cluster. The candidates are the next nodes on the ring and the partners of the chosen ones.
    fn choose_partners(&self, partnerships: &Partnerships, place: u64, chosen: &mut Vec<usize>, replicas: usize) {
        while chosen.len() < replicas
            && let Some(level) = (1..=replicas).find(|level| self.has_zone(chosen, *level, false))
        {
            let slots = &self.ring.slots;
            let allowed = |slot: &usize| {
                slots[*slot].open && !chosen.contains(slot) && self.used(chosen, slots[*slot].zone) < level
            };
            let partners = chosen.iter().flat_map(|slot| partnerships.of(*slot)).filter(allowed);
            let candidates = self.ring.walk(place).filter(allowed).take(CANDIDATES).chain(partners);
            let best = candidates.filter(|slot| self.loads[*slot].has_room()).min_by_key(|slot| {
                let Load { replicas, share_milli, .. } = self.loads[*slot];
                let excess = partnerships.excess(*slot, chosen.iter().copied(), PLACED_PARTNERS_MAX);
                (excess, (replicas + 1) * 1_000_000 / share_milli.max(1))
            });
            chosen.push(best.unwrap_or_else(|| self.least_loaded(chosen)));
        }
    }

    /// How many of `chosen` are in `zone`.
    fn used(&self, chosen: &[usize], zone: usize) -> usize {
        chosen.iter().filter(|slot| self.ring.slots[**slot].zone == zone).count()
    }

    /// Whether any zone with fewer than `level` chosen nodes has another open node. With `room`, that node must have
    /// room.
    fn has_zone(&self, chosen: &[usize], level: usize, room: bool) -> bool {
        let count = if room { &self.with_room } else { &self.open };
        let touched: BTreeSet<usize> = chosen.iter().map(|slot| self.ring.slots[*slot].zone).collect();
        let mut left = count.zones;
        for zone in touched.into_iter().filter(|zone| count.of_zone[*zone] > 0) {
            let here = chosen.iter().filter(|slot| self.ring.slots[**slot].zone == zone);
            let counts = |slot: &usize| self.ring.slots[*slot].open && (!room || self.loads[*slot].has_room());
            let taken = here.filter(|slot| counts(slot)).count();
            if self.used(chosen, zone) >= level || count.of_zone[zone] == taken {
                left -= 1;
            }
        }
        left > 0
    }

    /// The slot to use if no zone has room at this level: in the least used zone, the node that is least above its
    /// share.
    fn least_loaded(&self, chosen: &[usize]) -> usize {
        let slots = &self.ring.slots;
        let open = (0..slots.len()).filter(|slot| slots[*slot].open && !chosen.contains(slot));
        let above = |slot: usize| self.loads[slot].replicas * 1_000 / self.loads[slot].replicas_max.max(1);
        open.min_by_key(|slot| (self.used(chosen, slots[*slot].zone), above(*slot), *slot))
            .expect("some zone has an open node that is not chosen")
    }

    /// The node of a zone that is least loaded for its share, and of those the next on the ring. Each partition of the
    /// keyspace has its leader in this zone, so the slack of [`Self::choose`] would make the leaders uneven.
    fn best_in_zone(&self, place: u64, zone: usize) -> Option<usize> {
        let slots = &self.ring.slots;
        let open = (0..slots.len()).filter(|slot| slots[*slot].open && slots[*slot].zone == zone);
        open.min_by_key(|slot| {
            let Load { replicas, share_milli, .. } = self.loads[*slot];
            ((replicas + 1) * 1_000_000 / share_milli.max(1), self.ring.distance(place, *slot))
        })
    }

    /// Moves the preferred leader to the front. It is in the first of `zones` that has a chosen node, if any has.
    fn lead_in(&self, chosen: &mut [usize], zones: &[usize]) {
        let Some(zone) = zones.iter().find(|zone| self.used(chosen, **zone) > 0) else { return self.lead(chosen) };
        chosen.sort_by_key(|slot| self.ring.slots[*slot].zone != *zone);
        let in_zone = self.used(chosen, *zone);
        self.lead(&mut chosen[..in_zone]);
    }

    /// Moves the preferred leader to the front: the first node with room for another leader. If none has room, the one
    /// with the fewest leaders for its share.
    fn lead(&self, chosen: &mut [usize]) {
        let open = |i: &usize| self.ring.slots[chosen[*i]].open;
        let load = |i: &usize| self.loads[chosen[*i]];
        let first = (0..chosen.len()).filter(open).find(|i| load(i).leaders < load(i).leaders_max);
        let least =
            || (0..chosen.len()).filter(open).min_by_key(|i| load(i).leaders * 1_000 / load(i).leaders_max.max(1));
        if let Some(i) = first.or_else(least) {
            chosen[..=i].rotate_right(1);
        }
    }

    /// Counts a partition on these slots, the preferred leader first.
    fn add(&mut self, group: &[usize]) {
        for (i, slot) in group.iter().copied().enumerate() {
            let had_room = self.loads[slot].has_room();
            self.loads[slot].replicas += 1;
            self.loads[slot].leaders += u64::from(i == 0);
            self.count_room(slot, had_room);
        }
        self.partnerships.iter_mut().for_each(|partnerships| partnerships.add(group));
    }

    fn remove(&mut self, group: &[usize]) {
        for (i, slot) in group.iter().copied().enumerate() {
            let had_room = self.loads[slot].has_room();
            self.loads[slot].replicas -= 1;
            self.loads[slot].leaders -= u64::from(i == 0);
            self.count_room(slot, had_room);
        }
        self.partnerships.iter_mut().for_each(|partnerships| partnerships.remove(group));
    }

    fn count_room(&mut self, slot: usize, had_room: bool) {
        let zone = self.ring.slots[slot].zone;
        match (had_room, self.loads[slot].has_room()) {
            (true, false) => self.with_room.remove(zone),
            (false, true) => self.with_room.add(zone),
            (true, true) | (false, false) => {}
        }
    }
}

#[cfg(test)]
#[path = "tests/ring.rs"]
mod tests;
