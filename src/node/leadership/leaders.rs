//! Tells the nodes which one leads each partition, so that requests go there.
//!
//! A node that is elected tells all others at once. It repeats all its notices to a node that comes back into contact,
//! and every few seconds to everybody ([`crate::upkeep::heartbeat`]), in case one was lost. A wrong guess costs little: the
//! node that is asked answers with a hint. In a large cluster, only the nodes that it pings get its notices, and the others
//! get [news](crate::upkeep::news).

use crate::Node;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use meridian_base::{
    error::Hint,
    key::{NodeId, PartitionId},
};
use meridian_raft::{Group, Machine};
use meridian_telemetry as telemetry;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use std::sync::Weak;

/// Most partitions in one notice.
const NOTICE_PARTITIONS_MAX: usize = 4096;

/// Receives the notices of other nodes.
pub(crate) struct LeaderService(pub(crate) Weak<Node>);

impl Service for LeaderService {
    fn handle(&self, from: NodeId, mut body: Bytes, _reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        while let (Ok(partition), Ok(term)) = (body.try_get_u64(), body.try_get_u64()) {
            learn(&node, PartitionId(partition), from, term);
        }
    }
}

fn learn(node: &Node, partition: PartitionId, leader: NodeId, term: u64) {
    node.routing.learn(&Hint { partition, leader: Some(leader), term, map_version: 0 });
}

/// Tells one node, or every node if `to` is `None`, that this node leads these partitions in these terms.
pub(crate) fn announce(node: &Node, led: &[(PartitionId, u64)], to: Option<NodeId>) {
    let to: Vec<NodeId> = match to {
        Some(to) => vec![to],
        None if node.is_large() => node.liveness.listeners().into_keys().collect(),
        None => node.routing.map().nodes().keys().copied().filter(|id| *id != node.id()).collect(),
    };
    for notices in led.chunks(NOTICE_PARTITIONS_MAX) {
        let mut body = BytesMut::with_capacity(notices.len() * 16);
        for (partition, term) in notices {
            body.put_u64(partition.0);
            body.put_u64(*term);
        }
        let body = body.freeze();
        for to in &to {
            let _lost = node.endpoint.cast(*to, Kind::LeaderNotice, body.clone());
        }
    }
}

/// Follows the leadership of one group until its replica stops. The task of each replica on this node.
pub(crate) async fn watch<M: Machine>(node: Weak<Node>, group: Group<M>) {
    let id = group.id();
    let mut leadership = group.watch_leadership();
    let mut led_term = None;
    loop {
        let now = *leadership.borrow_and_update();
        let Some(this) = node.upgrade() else { return };
        if led_term.take_if(|term| *term < now.term).is_some() {
            this.elections.lock().note_end_of_term(id);
        }
        if let Some(leader) = now.leader {
            learn(&this, id, leader.node, now.term);
            if leader == group.replica() {
                led_term = Some(now.term);
                metrics::counter!(telemetry::RAFT_LEADER_CHANGES_TOTAL).increment(1);
                announce(&this, &[(id, now.term)], None);
                this.reconcile.notify_one();
            }
        }
        if group.is_stopping() {
            // If it stopped because of an error, it must be opened again.
            this.follow_map.notify_one();
            return;
        }
        drop(this);
        if leadership.changed().await.is_err() {
            return;
        }
    }
}
