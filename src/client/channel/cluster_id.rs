//! Checks that a connection leads to the cluster of this client. Another cluster may have the address of a node: on the
//! near side of a tunnel, or after the address was given to another machine.
//!
//! Each call names the cluster in [`CLUSTER_HEADER`]. A node confirms it in its answer, or refuses the call. A proxy may
//! answer the health check itself, or hide it. Then the client asks the node for its id.

use super::{Channel, ConnectLimit, RECEIVED_BYTES_MAX, check};
use meridian_base::error::{Error, ErrorKind};
use meridian_proto::{
    error_of,
    stream::{CLUSTER_HEADER, other_cluster},
    v1::{self, admin_client::AdminClient, topology_client::TopologyClient},
};
use tonic::{Code, Status};

/// Waits until the node has answered, and has shown that it belongs to the cluster that the calls on `channel` name.
///
/// # Errors
/// `CLUSTER_MISMATCH`, `NOT_INITIALIZED`, or why there was no answer.
pub(crate) async fn prove(channel: &Channel, limit: ConnectLimit) -> Result<(), Error> {
    let answer = check(channel, limit).await?;
    let Some(expected) = channel.cluster_id() else { return Ok(()) };
    match answer {
        Ok(headers) if headers.get(CLUSTER_HEADER).is_some_and(|id| id == expected) => return Ok(()),
        Err(refusal) if refusal.kind() == ErrorKind::ClusterMismatch => return Err(refusal),
        _ => {}
    }
    let asked = async { ask(channel).await.map_err(|status| error_of(&status)) };
    match limit.over(channel.round_trip).run(asked).await? {
        id if id == expected => Ok(()),
        id if id.is_empty() => Err(Error::new(ErrorKind::NotInitialized, "the node belongs to no cluster yet")),
        _ => Err(other_cluster(expected)),
    }
}

async fn ask(channel: &Channel) -> Result<String, Status> {
    let mut admin = AdminClient::new(channel.clone()).max_decoding_message_size(RECEIVED_BYTES_MAX);
    match admin.cluster_status(v1::ClusterStatusRequest {}).await {
        // A proxy may pass on only the services that programs need. The map has the id, too, but can be large.
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {}
        answer => return Ok(answer?.into_inner().cluster_id),
    }
    let mut topology = TopologyClient::new(channel.clone()).max_decoding_message_size(RECEIVED_BYTES_MAX);
    let mut updates = topology.watch(v1::WatchRequest { parts: true }).await?.into_inner();
    Ok(updates.message().await?.unwrap_or_default().cluster_id)
}
