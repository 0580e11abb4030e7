//! Ends a stream of pages where its rows are on other nodes, so that they need not cross two links. See `ScanRequest.hands_over`.

use meridian_base::key::{Layout, PartitionId};
use meridian_client::query::keyspace_name;
use meridian_node::Node;
use meridian_proto::v1;

/// Whether this node lacks some partitions of an ordered keyspace. A page of a hashed one has rows of all partitions.
pub(crate) fn may_help(node: &Node, keyspace: &str) -> bool {
    let map = node.routing().look();
    let ordered = map.keyspace_by_name(keyspace_name(keyspace)).filter(|found| found.layout == Layout::Ordered);
    ordered.is_some_and(|found| map.partitions_of(found.id).any(|partition| partition.replica_on(node.id()).is_none()))
}

/// Whether one partition without a replica here has filled this page. Smaller partitions are not worth a new stream.
pub(crate) fn is_due(node: &Node, page: &v1::ScanReply) -> bool {
    let Some((first, last)) = page.reads.first().zip(page.reads.last()) else { return false };
    first.partition == last.partition && node.partition(PartitionId(last.partition)).is_none()
}
