//! Puts the pressure of this node into its condition, and collects that of the others.
//!
//! The process looks at its resources once a second, and calls [`Node::note_shortage`]. The simulation invents shortages.

use crate::{Node, peers::condition::Condition, pressure::Served, reshape::split};
use meridian_base::key::{NodeId, PartitionId};
use meridian_placement::{
    Liveness, Map,
    planner::splits::NoSplitPoint,
    pressure::{Obstacle, Pressure, Pressures},
};

impl Node {
    /// What clients have asked of this node's replicas in the last two seconds.
    #[must_use]
    pub fn served(&self) -> Served {
        *self.served.lock()
    }

    /// Sets a number that all nodes on this machine have, and no others.
    pub fn set_machine(&self, machine: u64) {
        self.conditions.update(|own| own.machine = machine);
    }

    /// Says what this node was short of in the last second. Returns its pressure.
    pub fn note_shortage(&self, shortage: Option<Pressure>) -> Option<Pressure> {
        let mut pressure = self.shortages.lock().add(shortage);
        if let Some(lasting) = pressure.as_mut().filter(|pressure| pressure.is_lasting)
            && let Some((id, obstacle)) = self.obstacle()
        {
            lasting.partition = id.0;
            lasting.set_obstacle(obstacle);
        }
        self.conditions.update(|own| own.pressure = pressure);
        pressure
    }

    /// The partition with most of this node's work, if no split can divide that work.
    fn obstacle(&self) -> Option<(PartitionId, Obstacle)> {
        let id = self.served().main_partition()?;
        let map = self.routing.map();
        if map.is_for_etcd(map.partition(id)?.keyspace) {
            return Some((id, Obstacle::EtcdStore));
        }
        match split::middle_of_work(self, &*self.partition(id)?).1.err()? {
            NoSplitPoint::Unknown => None,
            NoSplitPoint::SingleKey => Some((id, Obstacle::SingleKey)),
            NoSplitPoint::Transactions => Some((id, Obstacle::Transactions)),
            NoSplitPoint::NoPoint => Some((id, Obstacle::MovingKeys)),
        }
    }

    /// What a node has told of itself.
    pub(crate) fn machine_and_pressure(&self, id: NodeId) -> (u64, Option<Pressure>) {
        let read = |told: &Condition| (told.machine, told.pressure);
        if id == self.id() {
            self.conditions.told_here(read)
        } else {
            self.conditions.told_by(id, read).unwrap_or_default()
        }
    }

    /// The pressure of the nodes that can take work. Only members of the placement driver hear all of them.
    pub(crate) fn pressures(&self, map: &Map, health: &Liveness) -> Pressures {
        let mut all = Pressures::default();
        for node in map.nodes().values().filter(|node| node.standing.takes_replicas() && health.is_alive(node.id)) {
            let (machine, pressure) = self.machine_and_pressure(node.id);
            all.machines.insert(node.id, machine);
            all.pressed.extend(pressure.map(|pressure| (node.id, pressure)));
        }
        all
    }
}
