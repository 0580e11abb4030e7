//! Ends the deferral of a transaction when a request meets one of its locks.
//!
//! The lock waits for `Decide` in the queue of the anchor, and then for `Finish` in the queue of its own partition. So both
//! leaders are told. Nobody answers: if a message is lost, the deferral ends by itself.

use super::messages::StepRequest;
use meridian_base::key::PartitionId;
use meridian_kv::{self as kv, TransactionId};
use meridian_node::{Node, Partition};
use meridian_transport::Kind;
use prost::Message as _;

/// Most locks that one call looks at. A request calls again for each lock that it still meets.
const LOCKS_MAX: usize = 64;

/// Hurries the transactions for which a request waits at a replica on this node. The caller must not hold the replica's state.
pub(crate) fn hurry(node: &Node, partition: &Partition, lock: &kv::Lock) {
    if partition.is_hurried(lock.holder) {
        return;
    }
    let map = node.routing().map();
    let locate = |anchor: &kv::Anchor| map.locate(anchor.keyspace, &anchor.position).map(|found| found.id);
    let holders: Vec<_> = partition.group().read(|machine, _| {
        machine.store().holders(lock).take(LOCKS_MAX).map(|(id, anchor)| (id, locate(anchor))).collect()
    });
    for (id, anchor) in holders {
        if !partition.hurry(id) {
            continue;
        }
        if !partition.group().is_leader() {
            tell_leader(node, partition.id, id);
        }
        if let Some(anchor) = anchor.filter(|anchor| *anchor != partition.id) {
            tell_leader(node, anchor, id);
        }
    }
}

fn tell_leader(node: &Node, partition: PartitionId, id: TransactionId) {
    let Some(leader) = node.routing().leader(partition) else { return };
    let request = StepRequest { partition: partition.0, hurried: Some(id.into()), ..Default::default() };
    let _lost = node.endpoint().cast(leader.node, Kind::Step, request.encode_to_vec().into());
}
