//! The answer to `Topology.ListLeaders`: the leader of each row, and the addresses of all replicas.

use super::bounds::ShownBounds;
use meridian_base::key::Layout;
use meridian_node::Node;
use meridian_placement::{Keyspace, Map, Partition};
use meridian_proto::v1;
use prost::Message as _;

/// The largest message that gRPC clients accept by default.
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// The leaders of a keyspace, as far as the node `here` knows them.
pub(super) fn of_keyspace(here: &Node, map: &Map, keyspace: &Keyspace, shown: &ShownBounds) -> v1::ListLeadersReply {
    let leader_of = |partition: &Partition| {
        let leader = here.routing().leader(partition.id)?.node;
        map.nodes().get(&leader).filter(|_| !here.liveness().is_silent(leader))
    };
    let mut reply = v1::ListLeadersReply { hashed: keyspace.layout == Layout::Hashed, ..Default::default() };
    for partition in map.partitions_of(keyspace.id) {
        let Some(span) = shown.span(&partition.span) else { continue };
        let leader = leader_of(partition);
        let node = leader.map_or(0, |leader| leader.id.0);
        if reply.ranges.last().is_none_or(|last| last.node != node) {
            reply.ranges.push(v1::LeaderRange { start: span.start, node });
        }
        let members = partition.members.iter().filter_map(|member| map.nodes().get(&member.node));
        for host in members.chain(leader) {
            reply.addresses.entry(host.id.0).or_insert_with(|| host.address.clone());
        }
    }
    if reply.ranges.is_empty() || reply.encoded_len() > ANSWER_BYTES_MAX {
        // Without a hint, the client lets any node route.
        reply.ranges = vec![v1::LeaderRange::default()];
        reply.addresses.clear();
    }
    reply
}
