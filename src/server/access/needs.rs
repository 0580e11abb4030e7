//! What each gRPC method needs from its callers.
//!
//! Invariant: a method that is not in the table does not exist, for anybody.

use crate::port::kv_methods::Method;
use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use meridian_base::error::{Error, ErrorKind};
use meridian_proto::status_of;
use tonic::{Code, Status};

/// What a method needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    /// Nothing: anybody may call it.
    Nothing,
    /// Any user. The rights on rows and keyspaces are checked when the request has been read.
    User,
    /// `admin` on some keyspace. Which one is checked when the request has been read.
    SomeAdmin,
    /// `admin` on everything.
    Everything,
    /// A node certificate, if the connection is encrypted.
    Certificate,
}

/// What the method at this path needs. `None`: the table does not have it.
pub(crate) fn need_of(path: &str) -> Option<Need> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    Some(match (service, method) {
        ("grpc.health.v1.Health", _) => Need::Nothing,
        ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _) => Need::Nothing,
        ("meridian.v1.Kv", _) if method == "Pipeline" || Method::at(path).is_some() => Need::User,
        ("meridian.v1.Topology", "ListPartitions" | "Locate" | "Watch" | "ListEndpoints" | "ListLeaders") => Need::User,
        ("meridian.v1.Admin", method) => match method {
            "ClusterStatus" | "ListNodes" | "Diagnose" => Need::User,
            "ListKeyspaces" | "GetKeyspace" | "ExplainPartition" | "ListQuotas" => Need::User,
            "CreateKeyspace" | "AlterKeyspace" | "DropKeyspace" | "RestoreKeyspace" | "AdvanceEtcd" => Need::SomeAdmin,
            "SplitPartition" | "MergePartition" | "RecoverPartition" | "SetReplicas" | "PurgeKeyspace" => {
                Need::SomeAdmin
            }
            "SetNodeStanding" | "ReplaceNode" | "RaiseFeatureLevel" | "VerifyCluster" => Need::Everything,
            "RequireTls" | "ListUsers" | "SetUser" | "SetQuota" | "RecoverCluster" => Need::Everything,
            "ListEtcdStores" | "ReportBackup" => Need::User,
            "AdvanceEtcdStore" | "ImportEtcd" | "ReportRestore" | "SetLeaderZones" => Need::SomeAdmin,
            "GetEtcdAccess" => Need::SomeAdmin,
            "SetEtcdUser" | "SetEtcdRole" => Need::Everything,
            "Init" => Need::Certificate,
            _ => return None,
        },
        (service, _) if service.starts_with("meridian.internal.") => Need::Certificate,
        _ => return None,
    })
}

/// The answer to a gRPC call of a method that this release does not have, such as one of a later release. `None`: it has the
/// method, or this is no gRPC call.
pub(crate) fn unknown_method(head: &http::request::Parts) -> Option<Status> {
    let is_grpc = |kind: &HeaderValue| kind.as_bytes().starts_with(b"application/grpc");
    let path = head.uri.path();
    if need_of(path).is_some() || !head.headers.get(CONTENT_TYPE).is_some_and(is_grpc) {
        return None;
    }
    let message = format!("this node has no method {path}; it runs release {}", meridian_base::version::of_build());
    let status = status_of(&Error::new(ErrorKind::VersionMismatch, message));
    // Other libraries know the cause only by this code.
    Some(Status::with_details(Code::Unimplemented, status.message(), Bytes::copy_from_slice(status.details())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proto::{DESCRIPTORS, error_of};
    use prost::Message as _;

    /// The fields of a `FileDescriptorSet` that name the methods.
    #[derive(Clone, PartialEq, prost::Message)]
    struct Files {
        #[prost(message, repeated, tag = "1")]
        files: Vec<ProtoFile>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct ProtoFile {
        #[prost(string, tag = "2")]
        package: String,
        #[prost(message, repeated, tag = "6")]
        services: Vec<Service>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct Service {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(message, repeated, tag = "2")]
        methods: Vec<Method>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct Method {
        #[prost(string, tag = "1")]
        name: String,
    }

    fn paths(descriptors: &[u8]) -> Vec<String> {
        let files = Files::decode(descriptors).unwrap().files.into_iter();
        let services =
            files.flat_map(|file| file.services.into_iter().map(move |service| (file.package.clone(), service)));
        let path = |(package, service): (String, Service)| {
            let service_name = format!("{package}.{}", service.name);
            service.methods.into_iter().map(move |method| format!("/{service_name}/{}", method.name))
        };
        services.flat_map(path).collect()
    }

    #[test]
    fn the_table_has_every_method() {
        let paths = paths(DESCRIPTORS);
        assert!(paths.len() > 30 && paths.iter().any(|path| path == "/meridian.v1.Admin/SetUser"), "{paths:?}");
        for path in &paths {
            let need = need_of(path).unwrap_or_else(|| panic!("{path} is not in the table"));
            assert_ne!(need, Need::Nothing, "{path}");
        }
        for path in self::paths(tonic_health::pb::FILE_DESCRIPTOR_SET) {
            assert_eq!(need_of(&path), Some(Need::Nothing), "{path}");
        }
        assert_eq!(need_of("/meridian.internal.v1.Internode/Join"), Some(Need::Certificate));
        for path in ["", "/", "/x", "/meridian.v1.Admin/New", "/meridian.v2.Kv/Get", "/meridian.v1.Kv/"] {
            assert_eq!(need_of(path), None, "{path}");
        }
    }

    #[test]
    fn an_unknown_method_is_unimplemented_for_programs_in_all_languages() {
        let call = |path: &str, kind: &str| {
            let request = http::Request::post(path).header(CONTENT_TYPE, kind).body(()).unwrap();
            unknown_method(&request.into_parts().0)
        };
        for path in ["/meridian.v1.Kv/GetNewer", "/meridian.v2.Kv/Get", "/"] {
            let status = call(path, "application/grpc+proto").unwrap();
            assert_eq!(status.code(), Code::Unimplemented, "{path}");
            assert_eq!(error_of(&status).kind(), ErrorKind::VersionMismatch, "the client library does not repeat it");
            assert!(call(path, "text/html").is_none(), "an HTTP client needs the status 404");
        }
        assert!(call("/meridian.v1.Kv/Get", "application/grpc").is_none());
    }
}
