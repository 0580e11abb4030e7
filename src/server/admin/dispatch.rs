//! Passes each gRPC call of `Admin` to its method of [`AdminService`].
//!
//! The generated `AdminServer` would do the same, but it compiles tonic's server again for each method.

use super::AdminService;
use crate::port::{counted_body::TONIC_BYTES_MAX, methods::Answering};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_proto::{as_bytes::AsBytes, v1};
use prost::Message;
use std::{
    convert::Infallible,
    task::{Context, Poll},
};
use tonic::{
    Request, Status,
    body::Body,
    server::{Grpc, NamedService},
};

/// Decodes a request, executes it, and encodes the reply.
type Handler = fn(&AdminService, Request<Bytes>) -> Answering<'_, Bytes>;

macro_rules! handler {
    ($method:ident) => {
        |service, request| {
            Box::pin(async move {
                let response = service.$method(decode(request)?).await?;
                Ok(response.map(|reply| reply.encode_to_vec().into()))
            })
        }
    };
}

fn handler_of(path: &str) -> Option<Handler> {
    let handler: Handler = match path.strip_prefix("/meridian.v1.Admin/")? {
        "Init" => handler!(init),
        "ClusterStatus" => handler!(cluster_status),
        "ListNodes" => handler!(list_nodes),
        "SetNodeStanding" => handler!(set_node_standing),
        "ReplaceNode" => handler!(replace_node),
        "RaiseFeatureLevel" => handler!(raise_feature_level),
        "RequireTls" => handler!(require_tls),
        "CreateKeyspace" => handler!(create_keyspace),
        "AlterKeyspace" => handler!(alter_keyspace),
        "SetReplicas" => handler!(set_replicas),
        "SetLeaderZones" => handler!(set_leader_zones),
        "ListKeyspaces" => handler!(list_keyspaces),
        "GetKeyspace" => handler!(get_keyspace),
        "SplitPartition" => handler!(split_partition),
        "MergePartition" => handler!(merge_partition),
        "RecoverPartition" => handler!(recover_partition),
        "ExplainPartition" => handler!(explain_partition),
        "Diagnose" => handler!(diagnose),
        "ListUsers" => handler!(list_users),
        "SetUser" => handler!(set_user),
        "DropKeyspace" => handler!(drop_keyspace),
        "PurgeKeyspace" => handler!(purge_keyspace),
        "RestoreKeyspace" => handler!(restore_keyspace),
        "SetQuota" => handler!(set_quota),
        "AdvanceEtcd" => handler!(advance_etcd),
        "AdvanceEtcdStore" => handler!(advance_etcd_store),
        "ListEtcdStores" => handler!(list_etcd_stores),
        "GetEtcdAccess" => handler!(get_etcd_access),
        "SetEtcdUser" => handler!(set_etcd_user),
        "SetEtcdRole" => handler!(set_etcd_role),
        "ListQuotas" => handler!(list_quotas),
        "RecoverCluster" => handler!(recover_cluster),
        "ReportBackup" => handler!(report_backup),
        "ReportRestore" => handler!(report_restore),
        "ImportEtcd" => handler!(import_etcd),
        "VerifyCluster" => handler!(verify_cluster),
        _ => return None,
    };
    Some(handler)
}

/// A malformed message gets the status `INTERNAL`, as from tonic's codec.
fn decode<M: Message + Default>(mut request: Request<Bytes>) -> Result<Request<M>, Status> {
    let message = M::decode(request.get_mut()).map_err(|error| Status::internal(error.to_string()))?;
    Ok(request.map(|_| message))
}

impl NamedService for AdminService {
    const NAME: &'static str = v1::admin_server::SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for AdminService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            let Some(handler) = handler_of(request.uri().path()) else {
                return Ok(Status::unimplemented("").into_http());
            };
            let method = tower::service_fn(|request| handler(&service, request));
            Ok(Grpc::new(AsBytes).max_decoding_message_size(TONIC_BYTES_MAX).unary(method, request).await)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_of_the_proto_file_has_a_handler() {
        let descriptors = prost_reflect::DescriptorPool::decode(meridian_proto::DESCRIPTORS).unwrap();
        for method in descriptors.get_service_by_name(AdminService::NAME).unwrap().methods() {
            let path = format!("/{}/{}", AdminService::NAME, method.name());
            assert!(handler_of(&path).is_some(), "{path}");
            assert!(!method.is_client_streaming() && !method.is_server_streaming(), "{path}");
        }
        assert!(handler_of("/meridian.v1.Admin/Unknown").is_none());
    }

    #[test]
    fn a_malformed_message_is_refused() {
        let refused = decode::<v1::InitRequest>(Request::new(Bytes::from_static(&[0x08]))).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Internal);
    }
}
