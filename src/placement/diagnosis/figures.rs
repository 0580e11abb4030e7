//! What holds for the partitions of the cluster, in numbers and lists.

use super::view::{Availability, View};
use crate::planner::driver_replicas;
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use std::collections::{BTreeMap, BTreeSet};

/// The placement driver's group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DriverFigures {
    /// Members that can vote and take over.
    pub able: usize,
    /// All members.
    pub members: usize,
    /// Members that are not lost for good.
    pub remaining: usize,
    /// The number of members that the nodes allow.
    pub wanted: usize,
    /// Whether it has a quorum.
    pub has_quorum: bool,
    /// Whether it has a leader with a quorum.
    pub is_led: bool,
    /// Whether no change of its members is under way or needed.
    pub is_stable: bool,
}

/// What holds for the partitions. The placement driver's group has figures of its own.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Figures {
    /// All partitions by availability.
    pub partitions: BTreeMap<Availability, Vec<PartitionId>>,
    /// The placement driver.
    pub driver: DriverFigures,
    /// Partitions without a leader that has a quorum.
    pub leaderless: Vec<PartitionId>,
    /// The known leaders that are alive and have a quorum. Includes the placement driver's group.
    pub leaders: BTreeMap<PartitionId, NodeId>,
    /// Partitions with fewer members than their keyspace asks for. Members that are lost for good do not count.
    pub underreplicated: Vec<PartitionId>,
    /// Partitions that are being created or changing: their members, or by a split or merge.
    pub changing: Vec<PartitionId>,
    /// Partitions with several members that are all in one zone, although there are other zones.
    pub in_one_zone: Vec<PartitionId>,
    /// Nodes whose loss would cost partitions their quorum, with the number of these partitions.
    pub needed_nodes: BTreeMap<NodeId, usize>,
    /// Members that have not caught up with their leader, by node. Includes the placement driver's group, but no node that
    /// is loading its replicas and makes progress.
    pub behind: BTreeMap<NodeId, Vec<PartitionId>>,
}

impl Figures {
    /// Looks at every partition.
    #[must_use]
    pub fn of(view: &View<'_>) -> Self {
        let mut found = Self { driver: driver(view), ..Self::default() };
        let zone = |node: NodeId| view.map.node(node).map_or("", |node| node.zone.as_str());
        let present = view.map.nodes().values().filter(|node| node.standing.is_present());
        let zones = present.map(|node| node.zone.as_str()).collect::<BTreeSet<_>>().len();
        for partition in view.map.partition_table().values() {
            let has_own_finding = |node: NodeId| view.is_loading(node) || view.damaged.contains(&(partition.id, node));
            for node in view.behind(partition).into_iter().filter(|node| !has_own_finding(*node)) {
                found.behind.entry(node).or_default().push(partition.id);
            }
            found.leaders.extend(view.working_leader(partition).map(|leader| (partition.id, leader)));
            if partition.id == DRIVER {
                continue;
            }
            let availability = view.availability(partition);
            found.partitions.entry(availability).or_default().push(partition.id);
            if availability == Availability::Fragile {
                view.able(partition).into_iter().for_each(|node| *found.needed_nodes.entry(node).or_default() += 1);
            }
            let wanted = view.map.keyspaces().get(&partition.keyspace).map_or(0, |keyspace| keyspace.replicas as usize);
            let members = partition.members.len();
            let used: BTreeSet<&str> = partition.members.iter().map(|replica| zone(replica.node)).collect();
            let lists = [
                (!view.is_led(partition), &mut found.leaderless),
                (view.remaining(partition) < wanted, &mut found.underreplicated),
                (!partition.is_stable(), &mut found.changing),
                (members > 1 && used.len() == 1 && zones > 1, &mut found.in_one_zone),
            ];
            lists.into_iter().filter(|(holds, _)| *holds).for_each(|(_, list)| list.push(partition.id));
        }
        found
    }

    /// The partitions with this availability.
    #[must_use]
    pub fn with(&self, availability: Availability) -> &[PartitionId] {
        self.partitions.get(&availability).map_or(&[], Vec::as_slice)
    }

    /// The partitions without a quorum, also those without any live member.
    #[must_use]
    pub fn without_quorum(&self) -> Vec<PartitionId> {
        let both = [Availability::Unavailable, Availability::StaleReads];
        let mut all: Vec<PartitionId> = both.into_iter().flat_map(|one| self.with(one)).copied().collect();
        all.sort_unstable();
        all
    }

    /// The number of partitions that each node leads, without the placement driver's group.
    #[must_use]
    pub fn leaderships(&self) -> BTreeMap<NodeId, u64> {
        let mut counts = BTreeMap::new();
        for (_, node) in self.leaders.iter().filter(|(id, _)| **id != DRIVER) {
            *counts.entry(*node).or_default() += 1;
        }
        counts
    }

    /// The number of partitions.
    #[must_use]
    pub fn count(&self) -> usize {
        self.partitions.values().map(Vec::len).sum()
    }
}

fn driver(view: &View<'_>) -> DriverFigures {
    let Some(driver) = view.map.driver() else { return DriverFigures::default() };
    let stays = |node: &NodeId| view.map.node(*node).is_some_and(|node| node.standing.keeps_replicas());
    let wanted = driver_replicas(view.map.nodes().keys().filter(|node| stays(node)).count());
    let able = view.able(driver).len();
    DriverFigures {
        able,
        members: driver.members.len(),
        remaining: view.remaining(driver),
        wanted,
        has_quorum: view.availability(driver) >= Availability::Fragile,
        is_led: view.is_led(driver),
        is_stable: driver.is_stable()
            && driver.members.len() >= wanted
            && driver.members.iter().all(|member| stays(&member.node)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_placement_driver_is_not_counted_as_a_leadership() {
        let leaders = [(DRIVER, NodeId(1)), (PartitionId(1), NodeId(2)), (PartitionId(2), NodeId(2))].into();
        assert_eq!(Figures { leaders, ..Figures::default() }.leaderships(), [(NodeId(2), 2)].into());
    }
}
