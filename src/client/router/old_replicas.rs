//! Weak reads at replicas that are older than the map by which they were routed.
//!
//! A node compares its replica with its own map. Only the router knows whether its map is newer still, so it compares the answer
//! again, and asks another replica.
//!
//! An eventual read must work with any one replica. So an old state is its last resort, even that of the partition from which
//! the rows were split off.

use super::{
    attempts::ATTEMPT_MIN,
    caller::Caller,
    map_version,
    partition_request::{PartitionReply, PartitionRequest},
    replicas::Replicas,
    slow::open_attempts::Destination,
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, Span},
    plant::{Bug, planted},
};
use meridian_map::{Map, Partition};
use meridian_proto::v1::{self, Consistency};
use tokio::time::Instant;

/// Most partitions that a node is asked for in the place of one.
const ANCESTORS_MAX: usize = 4;
/// They are looked for among this many neighbours.
const NEIGHBOURS_MAX: usize = 256;

/// Whether a weak read was answered by a replica without its rows, or from before the bounds by which it was routed.
#[inline]
pub(super) fn is_outdated(read: &v1::ReadInfo, to: &Destination) -> bool {
    let is_weak = || matches!(read.consistency(), Consistency::Session | Consistency::Eventual) && read.at == 0;
    if is_without_rows(read) {
        return is_weak() && !planted(Bug::EmptyReplicaAnswers);
    }

    let is_older = read.epoch.is_some_and(|epoch| epoch.bounds < to.bounds) && !to.is_forwarded;
    is_older && is_weak() && !planted(Bug::OldBoundsAnswer)
}

/// Only the first members of a new keyspace rightly begin empty.
#[inline]
fn is_without_rows(read: &v1::ReadInfo) -> bool {
    read.applied_index == 0 && read.epoch.is_some_and(|epoch| epoch.members > 0)
}

/// Whether an outdated answer still keeps the promise of its request.
pub(super) fn may_be_last_resort(read: &v1::ReadInfo, request: &PartitionRequest<'_>) -> bool {
    !is_without_rows(read) && map_version::needed_by(request.op.options()) == Ok(0)
}

/// The error in the place of an outdated answer.
pub(super) fn refusal(from: &Destination) -> Error {
    let message = format!("the replica of {} on {} has not caught up with the map yet", from.partition, from.node);
    Error::new(ErrorKind::TooStale, message)
}

/// Asks nodes that lack a partition for those from which it may have been split. A replica answers only for keys that it has.
pub(super) async fn ask_ancestors<C: Caller>(
    replicas: &Replicas<C>,
    request: &PartitionRequest<'_>,
    (map, child): (&Map, &Partition),
    nodes: &[NodeId],
) -> Option<PartitionReply> {
    let deadline = request.deadline.min(Instant::now() + ATTEMPT_MIN + replicas.distance());
    for ancestor in ancestors(map, child) {
        for &node in nodes {
            let Ok(mut result) = replicas.ask(node, ancestor.id, request.op, request.tokens, deadline).await else {
                continue;
            };
            if super::fields::first_read(&result).is_some_and(is_without_rows) {
                continue;
            }

            map_version::add_to_tokens(&mut result, &Destination::of(map, ancestor, node));
            return Some(PartitionReply { partition: ancestor.id, node, result, attempts: 1 });
        }
    }
    None
}

/// A parent keeps the lower keys, and has a lower id than its child. The nearest comes first.
fn ancestors<'a>(map: &'a Map, child: &Partition) -> Vec<&'a Partition> {
    let mut found: Vec<&Partition> = Vec::new();
    let lower_keys = Span::new(Bytes::new(), Some(child.span.start.clone()));
    for neighbour in map.overlapping(child.keyspace, &lower_keys).rev().take(NEIGHBOURS_MAX) {
        if neighbour.epoch.bounds <= map_version::AS_CREATED || found.len() == ANCESTORS_MAX {
            break;
        }
        if neighbour.id < found.last().map_or(child.id, |last| last.id) {
            found.push(neighbour);
        }
    }
    found
}
