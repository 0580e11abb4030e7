//! Requests to single nodes. Each uses a new connection and has a time limit.

use super::access::Access;
use meridian_client::channel::Channel;
use meridian_proto::{
    internal::{DigestsRequest, ReplicaDigest, internode_client::InternodeClient},
    v1::{self, admin_client::AdminClient, topology_client::TopologyClient},
};
use std::{future::Future, time::Duration};
use tokio::time::timeout;

/// The time limit of most requests.
pub const PATIENCE: Duration = Duration::from_secs(3);

async fn request<T, F>(
    access: &Access,
    address: &str,
    patience: Duration,
    call: impl FnOnce(Channel) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let reply = async {
        let channel = access.connector().connect(address).await.map_err(|error| error.to_string())?;
        let reply = call(channel).await.map_err(|status| format!("{address}: {}", status.message()))?;
        Ok(reply.into_inner())
    };
    timeout(patience, reply).await.unwrap_or_else(|_| Err(format!("{address} gave no answer in {patience:?}")))
}

/// Returns the status of the cluster, as this node sees it.
///
/// # Errors
/// Why it did not answer.
pub async fn status(access: &Access, address: &str) -> Result<v1::ClusterStatusReply, String> {
    request(access, address, PATIENCE, |channel| async move {
        AdminClient::new(channel).cluster_status(v1::ClusterStatusRequest {}).await
    })
    .await
}

/// Forms the cluster.
///
/// # Errors
/// Why it could not be formed.
pub async fn init(access: &Access, address: &str, message: v1::InitRequest) -> Result<v1::InitReply, String> {
    request(access, address, PATIENCE * 5, |channel| async move { AdminClient::new(channel).init(message).await }).await
}

/// Raises the feature level of the cluster.
///
/// # Errors
/// Why it could not be raised.
pub async fn raise_feature_level(access: &Access, address: &str) -> Result<v1::RaiseFeatureLevelReply, String> {
    request(access, address, PATIENCE * 5, |channel| async move {
        AdminClient::new(channel).raise_feature_level(v1::RaiseFeatureLevelRequest { dry_run: false }).await
    })
    .await
}

/// Returns all partitions, as this node sees them.
///
/// # Errors
/// Why it did not answer.
pub async fn partitions(access: &Access, address: &str) -> Result<Vec<v1::Partition>, String> {
    let message = v1::ListPartitionsRequest::default();
    let list = |channel| async move { TopologyClient::new(channel).list_partitions(message).await };
    Ok(request(access, address, PATIENCE, list).await?.partitions)
}

/// Returns a digest of each replica on this node.
///
/// # Errors
/// Why it did not answer.
pub async fn digests(access: &Access, address: &str) -> Result<Vec<ReplicaDigest>, String> {
    let digests = |channel| async move { InternodeClient::new(channel).digests(DigestsRequest {}).await };
    Ok(request(access, address, PATIENCE, digests).await?.replicas)
}

/// Begins a check of all data, or asks how far it has come.
///
/// # Errors
/// Why it did not answer.
pub async fn verify(access: &Access, address: &str, run: u64) -> Result<Vec<v1::VerifiedNode>, String> {
    let verify = |channel| async move {
        AdminClient::new(channel).verify_cluster(v1::VerifyClusterRequest { run, repair: false }).await
    };
    Ok(request(access, address, PATIENCE, verify).await?.nodes)
}
