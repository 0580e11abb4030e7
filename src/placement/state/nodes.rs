//! Commands about nodes: a process registers as a node, and a node drains, leaves and is removed.
//!
//! | standing | can become |
//! |---|---|
//! | active | draining, leaving, gone |
//! | draining | active, leaving, gone |
//! | leaving | active, gone; removed, when it has no replica left |
//! | gone | active, when its own process registers again; removed, when it has no replica left |
//! | removed | nothing else |
//!
//! A node that is gone or removed leaves the map [after an hour](crate::ended). It then counts as removed.
//!
//! A node becomes gone when another process registers with its address. If the node keeps data on disk, that process is
//! refused, until an operator says that the data is lost (`meridian node replace`).
//!
//! A known node with its data may take the address of another. Both then have that address in the
//! map, until the other one registers its new address.

use super::{ChangedIds, State, check_room};
use crate::{
    command::{Answer, Refusal, RegisterNode, Reply},
    limits,
    map::{Node, Standing},
};
use meridian_base::key::NodeId;

impl State {
    pub(super) fn register_node(&mut self, process: &RegisterNode, change: &mut ChangedIds) -> Answer {
        if !process.cluster_id.is_empty() && process.cluster_id != self.map.cluster_id() {
            let (ours, theirs) = (self.map.cluster_id().to_owned(), process.cluster_id.clone());
            return Err(Refusal::ClusterMismatch { ours, theirs });
        }
        let fresh = limits::node(NodeId(self.next.node), process)?;
        if let Some(forgotten) = process.previous.filter(|claimed| self.map.has_forgotten(*claimed)) {
            return Err(Refusal::NodeRemoved(forgotten));
        }
        let known = self.map.nodes().values().find(|node| node.uuid == fresh.uuid);
        if let Some(claimed) = process.previous.filter(|claimed| known.map(|node| node.id) != Some(*claimed)) {
            let known = known.map_or_else(|| "no node".to_owned(), |node| node.id.to_string());
            return Err(Refusal::IdentityMismatch { uuid: fresh.uuid, claimed, known });
        }
        if let Some(removed) = known.filter(|node| node.standing == Standing::Removed) {
            return Err(Refusal::NodeRemoved(removed.id));
        }
        let known = known.cloned();
        let other = |node: &&Node| node.standing.is_present() && node.uuid != fresh.uuid;
        let holds = |node: &&Node| other(node) && node.address == fresh.address;
        let holder = self.map.nodes().values().filter(holds).min_by_key(|holder| holder.ephemeral).cloned();
        let may_share = known.is_some() && self.rules().nodes_may_share_address;
        if let Some(holder) = holder.as_ref().filter(|holder| !holder.ephemeral && !may_share) {
            return Err(Refusal::AddressTaken { address: fresh.address, node: holder.id });
        }
        // All refusals come before the first change.
        let room = known.is_some() || self.map.nodes().len() < limits::NODES_MAX;
        check_room("nodes", room, limits::NODES_MAX)?;
        // `meridian node replace` registers a dead node at its old address. That says nothing about the process there now.
        let is_given_up = may_share && fresh.ephemeral;
        if let Some(holder) = holder.filter(|holder| holder.ephemeral && !is_given_up) {
            self.put_node(Node { standing: Standing::Gone, ..holder }, change);
        }
        if let Some(known) = &known {
            // A node that counted as gone is back.
            let standing = if known.standing == Standing::Gone { Standing::Active } else { known.standing };
            let node = Node { id: known.id, standing, ..fresh };
            let id = node.id;
            if node != *known {
                self.put_node(node, change);
            }
            return Ok(Reply::Registered { node: id, created: false });
        }
        self.next.node += 1;
        let node = fresh.id;
        self.put_node(fresh, change);
        Ok(Reply::Registered { node, created: true })
    }

    pub(super) fn set_standing(&mut self, id: NodeId, asked: Standing, change: &mut ChangedIds) -> Answer {
        if self.map.has_forgotten(id) {
            return Err(Refusal::NodeRemoved(id));
        }
        let node = self.map().node(id).ok_or(Refusal::NodeUnknown(id))?.clone();
        let now = node.standing;
        let refuse = |why: String| Err(Refusal::StandingRefused { node: id, now, asked, why });
        let to = match (now, asked) {
            (now, asked) if now == asked => now,
            (Standing::Removed, _) => return Err(Refusal::NodeRemoved(id)),
            (_, Standing::Gone) => {
                return refuse("a node is gone only when another process has its address".to_owned());
            }
            // Its replicas are being replaced already. It becomes active again only when its own process registers.
            (Standing::Gone, Standing::Active | Standing::Leaving) => now,
            (Standing::Gone, Standing::Draining) => return refuse("it will not come back".to_owned()),
            (Standing::Active | Standing::Draining, Standing::Removed) => {
                return refuse("it has to leave first, see `meridian node decommission`".to_owned());
            }
            (Standing::Leaving, Standing::Draining) => return refuse("resume it first".to_owned()),
            (Standing::Leaving | Standing::Gone, Standing::Removed) => match self.map().partitions_on(id).next() {
                Some(partition) => return refuse(format!("it still has a replica of {}", partition.id)),
                None => asked,
            },
            (Standing::Active | Standing::Draining | Standing::Leaving, _) => asked,
        };
        if to != now {
            self.put_node(Node { standing: to, ..node }, change);
        }
        Ok(Reply::StandingSet { standing: to, changed: to != now })
    }

    /// Leaving nodes that have no replica left. The driver's leader then removes them.
    #[must_use]
    pub fn departed(&self) -> Vec<NodeId> {
        let leaving = self.map().nodes().values().filter(|node| node.standing == Standing::Leaving);
        leaving.map(|node| node.id).filter(|node| self.map().partitions_on(*node).next().is_none()).collect()
    }
}
