//! Splits and merges that an operator asks for.
//!
//! If a connection is lost, the client library sends its request to another node, although the first node may have
//! executed it. Such a request must not be executed twice:
//!
//! | request | when it is repeated |
//! |---|---|
//! | split at a key | a partition begins at this key already, and the answer names it |
//! | merge of two partitions | one of them is part of the other already, and the answer says so |
//! | split without a key, merge without a second partition | each one asks for another split or merge, so the client library does not repeat it |

use crate::{process::finished::PastChanges, topology::find_keyspace};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    key::{KeyspaceId, PartitionId, Span, position},
};
use meridian_client::query;
use meridian_node::{Node, SplitAt, merge_partitions, split_partition};
use meridian_placement::{Map, SplitBy};
use meridian_proto::v1;
use tokio::time::Instant;

/// Splits a partition at a key or in its middle, and waits until the map shows both halves.
pub(crate) async fn split(
    node: &Node,
    request: v1::SplitPartitionRequest,
    deadline: Instant,
) -> Result<v1::SplitPartitionReply, Error> {
    let name = query::keyspace_name(&request.keyspace);
    let (map, keyspace) = find_keyspace(node, name).await?;
    let at = (!request.at.is_empty()).then(|| position(keyspace.layout, &request.at));
    if let Some(done) = at.as_ref().and_then(|at| boundary_at(&map, keyspace.id, at))
        && [0, done.partition].contains(&request.partition)
    {
        return Ok(done);
    }
    let named = match (request.partition, &at) {
        (0, None) => return Err(Error::field("partition", "name a partition, or a key to split at")),
        (0, Some(at)) => map.locate(keyspace.id, at),
        (id, _) => map.partition(PartitionId(id)).filter(|partition| partition.keyspace == keyspace.id),
    };
    let id = named.map(|partition| partition.id).ok_or_else(|| {
        let message =
            format!("keyspace {name:?} has no partition {}; `meridian partition list` shows them", request.partition);
        Error::field("partition", message)
    })?;
    let at = at.map_or(SplitAt::Middle(SplitBy::Bytes), SplitAt::Position);
    let child = split_partition(node, id, at, deadline).await?;
    Ok(v1::SplitPartitionReply { partition: id.0, child: child.0 })
}

/// The two partitions that meet at this position.
fn boundary_at(map: &Map, keyspace: KeyspaceId, at: &Bytes) -> Option<v1::SplitPartitionReply> {
    let right = map.locate(keyspace, at).filter(|partition| partition.span.start == *at)?;
    let left = map.overlapping(keyspace, &Span::new(Bytes::new(), Some(at.clone()))).next_back()?;
    Some(v1::SplitPartitionReply { partition: left.id.0, child: right.id.0 })
}

/// Merges two neighbours, and waits until the map shows one partition in their place.
pub(crate) async fn merge(
    node: &Node,
    changes: &PastChanges,
    request: v1::MergePartitionRequest,
    deadline: Instant,
) -> Result<v1::MergePartitionReply, Error> {
    if request.partition == 0 {
        return Err(Error::field("partition", "name a partition; `meridian partition list` shows all"));
    }
    let (id, with) = (PartitionId(request.partition), PartitionId(request.with));
    let [left, right] = match changes.merged(&node.routing().map(), id, with) {
        Some(done) => done,
        None => merge_partitions(node, id, (request.with != 0).then_some(with), deadline).await?,
    };
    Ok(v1::MergePartitionReply { partition: left.0, absorbed: right.0 })
}
