//! A cluster with etcd's port, a real etcd, and a client for both.

use crate::support::{Cluster, PATIENCE, eventually, lazy_channel};
use bytes::Bytes;
use meridian::{
    etcd::{Method, pb},
    node::config::NodeConfig,
};
use prost::Message;
use std::{
    net::{SocketAddr, TcpListener},
    process::{Child, Command, Stdio},
};
use tempfile::TempDir;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

/// Settings with the port.
pub(crate) fn with_port() -> NodeConfig {
    NodeConfig { etcd_listen: vec!["127.0.0.1:0".parse().unwrap()], etcd_progress_ms: 200, ..NodeConfig::default() }
}

/// Starts nodes with the port, and connects to each.
pub(super) async fn start(nodes: usize) -> (Cluster, Vec<Caller>) {
    connected(Cluster::start_with(nodes, nodes.min(3) as u32, with_port()).await)
}

/// The same with data directories.
pub(super) async fn on_disk(nodes: usize) -> (Cluster, Vec<Caller>) {
    connected(Cluster::on_disk_with(nodes, nodes.min(3) as u32, with_port()).await)
}

fn connected(cluster: Cluster) -> (Cluster, Vec<Caller>) {
    let callers = cluster.dev.etcd_addresses().into_iter().map(Caller::of).collect();
    (cluster, callers)
}

/// A process of etcd. It ends when this is dropped.
pub(super) struct RealEtcd {
    child: Child,
    pub(super) address: SocketAddr,
    _data: TempDir,
}

impl RealEtcd {
    pub(super) async fn start() -> Self {
        // Another test can take a port between the moment at which it is chosen and the start of etcd.
        eventually("etcd starts", async || {
            let mut etcd = Self::spawn();
            let caller = Caller::of(etcd.address);
            eventually("etcd answers", async || match etcd.child.try_wait().unwrap() {
                Some(_) => Some(false),
                None => caller.call::<pb::RangeResponse>(Method::Range, range("a", "")).await.ok().map(|_| true),
            })
            .await
            .then_some(etcd)
        })
        .await
    }

    fn spawn() -> Self {
        let [address, peer] =
            [0; 2].map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).map(|port| port.local_addr().unwrap());
        let data = TempDir::new().unwrap();
        let urls = format!(
            "--listen-client-urls http://{address} --advertise-client-urls http://{address} --listen-peer-urls http://{peer} \
             --initial-advertise-peer-urls http://{peer} --initial-cluster default=http://{peer}"
        );
        let mut command = Command::new("etcd");
        command
            .args(urls.split_whitespace())
            .arg("--data-dir")
            .arg(data.path())
            .stderr(Stdio::null())
            .stdout(Stdio::null());
        Self {
            child: command.spawn().expect("this test needs the program etcd (Debian: etcd-server)"),
            address,
            _data: data,
        }
    }
}

impl Drop for RealEtcd {
    fn drop(&mut self) {
        let _gone = self.child.kill().and_then(|()| self.child.wait());
    }
}

pub(super) fn range(key: &str, range_end: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), range_end: bytes(range_end), ..Default::default() }
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A client of one node.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(super) channel: Channel,
    /// Sent with each call.
    pub(crate) headers: Vec<(&'static str, String)>,
}

impl Caller {
    pub(crate) fn of(address: SocketAddr) -> Self {
        Self { channel: lazy_channel(address), headers: Vec::new() }
    }

    async fn prepare<T>(
        &self,
        method: Method,
        message: T,
    ) -> Result<(Grpc<Channel>, Request<T>, http::uri::PathAndQuery), Status> {
        let (mut grpc, mut request, (service, name)) =
            (Grpc::new(self.channel.clone()), Request::new(message), method.names());
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let package = match service {
            "Lock" => "v3lockpb",
            "Election" => "v3electionpb",
            _ => "etcdserverpb",
        };
        for (name, value) in &self.headers {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        Ok((
            grpc.max_decoding_message_size(usize::MAX),
            request,
            format!("/{package}.{service}/{name}").parse().unwrap(),
        ))
    }

    pub(crate) async fn call<R: Message + Default + 'static>(
        &self,
        method: Method,
        message: impl Message + 'static,
    ) -> Result<R, Status> {
        let (mut grpc, request, path) = self.prepare(method, message).await?;
        Ok(grpc.unary(request, path, ProstCodec::default()).await?.into_inner())
    }

    /// Calls a method with one request and a stream of replies.
    pub(super) async fn stream<R: Message + Default + 'static>(
        &self,
        method: Method,
        message: impl Message + 'static,
    ) -> Streaming<R> {
        let (mut grpc, request, path) = self.prepare(method, message).await.unwrap();
        grpc.server_streaming(request, path, ProstCodec::default()).await.unwrap().into_inner()
    }

    /// Returns the revision of the put.
    pub(crate) async fn put(&self, key: &str, value: &str, lease: i64) -> Result<i64, Status> {
        let put = pb::PutRequest { key: bytes(key), value: bytes(value), lease, ..Default::default() };
        Ok(self.call::<pb::PutResponse>(Method::Put, put).await?.header.unwrap().revision)
    }

    pub(super) async fn read(&self, range: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.call(Method::Range, range).await
    }

    /// Opens a stream with a first renewal. It stays open as long as the sender exists.
    pub(super) async fn renewals(&self, id: i64) -> (mpsc::Sender<pb::LeaseId>, Streaming<pb::LeaseResponse>) {
        let (requests, sent) = mpsc::channel(64);
        requests.send(pb::LeaseId { id }).await.unwrap();
        let (mut grpc, request, path) = self.prepare(Method::LeaseKeepAlive, ReceiverStream::new(sent)).await.unwrap();
        (requests, grpc.streaming(request, path, ProstCodec::default()).await.unwrap().into_inner())
    }

    /// Opens a stream with a first watch.
    pub(crate) async fn watch(&self, create: pb::WatchCreateRequest) -> Result<Watching, Status> {
        let (requests, sent) = mpsc::channel(64);
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        requests.send(pb::WatchRequest { request_union }).await.unwrap();
        let (mut grpc, request, path) = self.prepare(Method::Watch, ReceiverStream::new(sent)).await?;
        Ok(Watching { requests, replies: grpc.streaming(request, path, ProstCodec::default()).await?.into_inner() })
    }
}

/// A stream of watches.
pub(crate) struct Watching {
    requests: mpsc::Sender<pb::WatchRequest>,
    replies: Streaming<pb::WatchResponse>,
}

impl Watching {
    pub(super) async fn send(&self, request: pb::watch_request::RequestUnion) {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).await.unwrap();
    }

    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        Ok(timeout(PATIENCE, self.replies.message()).await.expect("a message comes")?.expect("the stream goes on"))
    }
}
