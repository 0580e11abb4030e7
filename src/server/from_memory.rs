//! Copies the replicas in the memory of running nodes, for a backup after they have lost their files. Both ends are here.
//!
//! A leader applies a write before it acknowledges it. So if all nodes answer, the replica that has applied the most has all
//! acknowledged writes of its partition.

use super::stopped::StoppedRows;
use futures_util::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, PartitionId},
};
use meridian_client::Admin;
use meridian_kv as kv;
use meridian_node::{Node, stopped::Stopped};
use meridian_placement::Map;
use meridian_proto::{
    error_of,
    internal::{self as pb, internode_client::InternodeClient},
};
use std::{cmp::Reverse, collections::BTreeMap, time::Duration};
use tonic::Status;

/// Size of a chunk, unless one row is larger.
const CHUNK_BYTES: usize = 128 << 10;
/// Largest message: a map or a chunk.
const MESSAGE_BYTES_MAX: usize = 1 << 30;
/// Longest wait for the next message of a node.
const SILENCE_MAX: Duration = Duration::from_secs(120);

pub(super) type Chunks = BoxStream<'static, Result<pb::ReplicaChunk, Status>>;

/// Answers `ListReplicas`.
pub(super) fn list(node: &Node) -> pb::ListReplicasReply {
    let applied = node.partitions().iter().map(|one| (one.id.0, one.group().read(|_, at| at.index))).collect();
    pb::ListReplicasReply { node: node.id().0, map: node.routing().map().encode(), applied }
}

/// Answers `CopyReplica`. It works on a copy, because the replica itself may be in a snapshot that never ends.
pub(super) async fn chunks(node: &Node, id: PartitionId) -> Result<Chunks, Error> {
    let gone = || Error::new(ErrorKind::WrongPartition, format!("{} has no replica of {id}", node.id()));
    let partition = node.partition(id).ok_or_else(gone)?;
    let copying = tokio::task::spawn_blocking(move || partition.group().read(|machine, _| machine.store().copy()));
    let mut store = copying.await.map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))?;
    store.freeze();
    let chunks = std::iter::from_fn(move || store.freeze_next(CHUNK_BYTES));
    Ok(stream::iter(chunks.map(|content| pb::ReplicaChunk { content }).map(Ok)).boxed())
}

/// A node that has listed its replicas.
struct Source {
    id: NodeId,
    client: InternodeClient<meridian_client::channel::Channel>,
    applied: BTreeMap<u64, u64>,
}

impl Source {
    /// Connects to a node of this cluster. Also returns its map.
    async fn open(admin: &Admin, cluster_id: &str, id: NodeId, address: &str) -> Result<(Self, Map), Error> {
        let channel = admin.connect_to(address).await?;
        let mut client = InternodeClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let reply = in_time(client.list_replicas(pb::ListReplicasRequest {})).await?.into_inner();
        let map = Map::decode(&reply.map)?;
        map.feature_level().ensure_known()?;
        if map.cluster_id() != cluster_id || reply.node != id.0 {
            return Err(Error::new(ErrorKind::Unreachable, format!("another node answers at {address}")));
        }
        Ok((Self { id, client, applied: reply.applied }, map))
    }

    async fn copy(&self, id: PartitionId) -> Result<kv::Store, Error> {
        let request = pb::CopyReplicaRequest { partition: id.0 };
        let mut chunks = in_time(self.client.clone().copy_replica(request)).await?.into_inner();
        let damaged = |error: kv::SnapshotError| Error::new(ErrorKind::Corrupt, error.to_string());
        let mut restore = kv::Restore::new();
        while let Some(chunk) = in_time(chunks.message()).await? {
            restore.feed(&chunk.content).map_err(damaged)?;
        }
        restore.finish().map_err(damaged)
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
    let late = |_| Error::new(ErrorKind::DeadlineExceeded, "it did not answer in time");
    tokio::time::timeout(SILENCE_MAX, call).await.map_err(late)?.map_err(|status| error_of(&status))
}

impl StoppedRows {
    /// Copies the newest replica of each partition. [`Self::missing`] names the nodes that have failed.
    ///
    /// # Errors
    /// `UNREACHABLE` if no node lists its replicas.
    #[inline(never)]
    pub fn from_memory(admin: &Admin) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let known = admin.map();
            let mut newest = Map::default();
            let mut sources = Vec::new();
            let mut faults = Vec::new();
            for node in known.nodes().values().filter(|node| node.standing.is_present()) {
                match Source::open(admin, known.cluster_id(), node.id, &node.address).await {
                    Ok((source, map)) => {
                        sources.push(source);
                        newest = std::cmp::max_by_key(newest, map, Map::version);
                    }
                    Err(error) => faults.push(format!("{} may have later writes: {}", node.id, error.message)),
                }
            }
            if sources.is_empty() {
                return Err(Error::new(
                    ErrorKind::Unreachable,
                    format!("no node lists its replicas; {}", faults.join("; ")),
                ));
            }
            let copies = copy_newest(&sources, &newest, &mut faults).await;
            Ok(Self::of(Stopped::of_copies(newest, copies, faults)))
        })
    }
}

/// Copies one replica of each partition. If that fails, notes it and takes the next newest.
async fn copy_newest(
    sources: &[Source],
    map: &Map,
    faults: &mut Vec<String>,
) -> BTreeMap<PartitionId, (NodeId, kv::Store)> {
    let mut replicas = Vec::new();
    for source in sources {
        replicas.extend(source.applied.iter().map(|(id, applied)| (PartitionId(*id), *applied, source)));
    }
    let is_member =
        |id, node| map.partition(id).is_some_and(|one| one.members.iter().any(|member| member.node == node));
    replicas.sort_by_key(|(id, applied, source)| Reverse((*applied, is_member(*id, source.id))));
    let mut copies = BTreeMap::new();
    for (id, _, source) in replicas {
        if copies.contains_key(&id) {
            continue;
        }
        match source.copy(id).await {
            Ok(store) => drop(copies.insert(id, (source.id, store))),
            Err(error) => faults.push(format!("{id} was not copied from {}: {}", source.id, error.message)),
        }
    }
    copies
}
