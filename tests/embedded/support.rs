//! Starts clusters for the tests, and helps to send requests to them.

use bytes::Bytes;
use http::Uri;
use hyper_util::rt::TokioIo;
use meridian::{
    client::{Client, ErrorKind},
    env::{VirtualTime, net},
    key::PartitionId,
    node::{Node, config::NodeConfig},
    proto::{
        batch::{Replies, Requests},
        error_of, v1,
    },
    server::dev::{DevCluster, DevConfig},
    telemetry::{LogFormat, install_logs},
};
use metrics::LocalRecorderGuard;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use std::{collections::BTreeMap, fmt::Display, io, sync::Arc, time::Duration};
use tempfile::TempDir;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Status, Streaming,
    transport::{Channel, Endpoint},
};
use v1::{admin_client::AdminClient, kv_client::KvClient, reply, request, topology_client::TopologyClient};

/// Most time that a test waits for something.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Lets the test run in virtual time until it drops the result. The test needs `#[tokio::test(start_paused = true)]`.
pub(crate) fn virtual_time() -> VirtualTime {
    VirtualTime::begin()
}

/// A channel of plain gRPC. It connects for the first call, and again when it has lost its connection.
pub(crate) fn lazy_channel(address: impl Display) -> Channel {
    endpoint(address).connect_with_connector_lazy(tower::service_fn(dial))
}

/// The same, connected at once.
pub(crate) async fn channel(address: impl Display) -> Result<Channel, tonic::transport::Error> {
    endpoint(address).connect_with_connector(tower::service_fn(dial)).await
}

fn endpoint(address: impl Display) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).unwrap()
}

/// tonic's own connector would open a socket, also in virtual time.
async fn dial(uri: Uri) -> io::Result<TokioIo<net::Stream>> {
    let stream = net::Stream::connect(uri.authority().unwrap().as_str()).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}

/// The metrics of the nodes of one test in virtual time. `/metrics` has those of all tests in the process.
pub(crate) struct Metrics {
    recorder: &'static PrometheusRecorder,
    _installed: LocalRecorderGuard<'static>,
}

impl Metrics {
    /// Records what nodes count on this thread. Call it before they start.
    pub(crate) fn of_this_test() -> Self {
        // Otherwise the gauges that a process sets only once could go to the recorder of this test.
        meridian::telemetry::install_metrics();
        let recorder = Box::leak(Box::new(PrometheusBuilder::new().build_recorder()));
        Self { recorder, _installed: metrics::set_default_local_recorder(recorder) }
    }

    /// The sum of a metric over its labels.
    pub(crate) fn sum(&self, name: &str) -> f64 {
        let of_name = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{']));
        let text = self.recorder.handle().render();
        text.lines().filter(of_name).map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }
}

/// Starts a development cluster, after a check that the test is named for its clock.
pub(crate) async fn start_dev(config: DevConfig) -> DevCluster {
    let is_named_real = std::thread::current().name().unwrap().contains("::real_clock::");
    assert_ne!(VirtualTime::is_on(), is_named_real, "a test calls `virtual_time`, or stands in a module `real_clock`");
    assert!(is_named_real || config.data.is_none(), "virtual time does not wait for a log on disk");
    install_logs(&std::env::var("RUST_LOG").unwrap_or_else(|_| "error".to_owned()), LogFormat::Text);
    meridian_env::os::raise_open_files_limit();
    DevCluster::start(config).await.unwrap()
}

/// Calls `look` until it returns something.
pub(crate) async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(Instant::now() < deadline, "this did not happen in time: {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until the running nodes have this number of replicas of the partition, and all replicas have the same content.
pub(crate) async fn equal_digests(cluster: &Cluster, partition: u64, replicas: usize) {
    eventually("equal replicas", async || {
        let held: Vec<(u64, u64)> = cluster
            .running()
            .into_iter()
            .filter_map(|index| cluster.dev.node(index)?.node()?.partition(PartitionId(partition)))
            .map(|held| held.group().read(|machine, at| (at.index, machine.store().digest())))
            .collect();
        (held.len() == replicas && held.iter().all(|one| *one == held[0])).then_some(())
    })
    .await;
}

/// Whether a node knows the leader of each partition of a keyspace, and its own replicas know them, too.
fn knows_leaders(node: &Node, keyspace: &str) -> bool {
    let map = node.routing().map();
    let Some(keyspace) = map.keyspace_by_name(keyspace) else { return false };
    map.partitions_of(keyspace.id).all(|partition| {
        let is_member = partition.members.iter().any(|member| member.node == node.id());
        let replica_knows = node.partition(partition.id).is_some_and(|held| held.group().leadership().leader.is_some());
        node.routing().leader(partition.id).is_some() && (replica_knows || !is_member)
    })
}

/// A cluster.
pub(crate) struct Cluster {
    pub(crate) dev: DevCluster,
    /// Ids of the nodes as they started.
    ids: Vec<u64>,
    _data: Option<TempDir>,
}

impl Cluster {
    /// Starts nodes that store everything in memory.
    pub(crate) async fn start(nodes: usize, replicas: u32) -> Self {
        Self::start_with(nodes, replicas, NodeConfig::default()).await
    }

    /// Starts nodes that store everything in memory, with these settings.
    pub(crate) async fn start_with(nodes: usize, replicas: u32, template: NodeConfig) -> Self {
        Self::new(nodes, replicas, None, template).await
    }

    /// Starts nodes with data directories, so that they can be restarted. This needs the real clock.
    pub(crate) async fn on_disk(nodes: usize, replicas: u32) -> Self {
        Self::on_disk_with(nodes, replicas, NodeConfig::default()).await
    }

    /// Starts nodes with data directories and these settings.
    pub(crate) async fn on_disk_with(nodes: usize, replicas: u32, template: NodeConfig) -> Self {
        Self::new(nodes, replicas, Some(TempDir::new().unwrap()), template).await
    }

    async fn new(nodes: usize, replicas: u32, data: Option<TempDir>, template: NodeConfig) -> Self {
        Self::of(DevConfig { nodes, replicas, template, ..DevConfig::default() }, data).await
    }

    /// Starts the cluster that `config` describes, with its data in this directory, if there is one.
    pub(crate) async fn of(config: DevConfig, data: Option<TempDir>) -> Self {
        let folder = data.as_ref().map(|data| data.path().to_owned());
        let nodes = config.nodes;
        let dev = start_dev(DevConfig { data: folder, ..config }).await;
        let ids = (0..nodes).map(|index| dev.node(index).unwrap().node().unwrap().id().0).collect();
        Self { dev, ids, _data: data }
    }

    /// The client library, with the addresses of all running nodes.
    pub(crate) async fn client(&self) -> Client {
        let running = self.running().into_iter().map(|index| self.dev.addresses()[index].clone());
        Client::builder(running).connect_deadline(PATIENCE).connect().await.unwrap()
    }

    pub(crate) async fn channel(&self, index: usize) -> Channel {
        channel(&self.dev.addresses()[index]).await.unwrap()
    }

    /// A plain gRPC client of one node.
    pub(crate) async fn kv(&self, index: usize) -> KvClient<Channel> {
        KvClient::new(self.channel(index).await)
    }

    pub(crate) async fn topology(&self, index: usize) -> TopologyClient<Channel> {
        TopologyClient::new(self.channel(index).await)
    }

    pub(crate) async fn admin(&self, index: usize) -> AdminClient<Channel> {
        AdminClient::new(self.channel(index).await)
    }

    /// Indices of the running nodes.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.ids.len()).filter(|index| self.dev.node(*index).is_some()).collect()
    }

    /// Index of the node with this id.
    pub(crate) fn index_of(&self, id: u64) -> usize {
        self.ids.iter().position(|known| *known == id).unwrap()
    }

    pub(crate) fn id_of(&self, index: usize) -> u64 {
        self.ids[index]
    }

    /// The running nodes that have joined the cluster.
    fn nodes(&self) -> impl Iterator<Item = Arc<Node>> {
        (0..self.ids.len()).filter_map(|index| self.dev.node(index)?.node())
    }

    /// Waits until each running node has the newest map that any of them has now. This is for changes that the cluster makes
    /// by itself: a command needs no such wait. The placement driver needs a quorum for this.
    pub(crate) async fn same_map(&self) {
        let newest = self.nodes().map(|node| node.routing().map()).max_by_key(|map| map.version()).unwrap();
        let is_behind = |node: Arc<Node>| {
            let is_present = newest.node(node.id()).is_some_and(|known| known.standing.is_present());
            is_present && node.routing().map().version() < newest.version()
        };
        eventually("the newest map at each node", async || (!self.nodes().any(is_behind)).then_some(())).await;
    }

    /// Creates a keyspace, and waits until each running node and its replicas know the leaders.
    pub(crate) async fn create(&self, request: v1::CreateKeyspaceRequest) {
        let mut admin = self.admin(self.running()[0]).await;
        let name = request.name.clone();
        assert!(admin.create_keyspace(request).await.unwrap().into_inner().created);
        eventually("the leaders of the new keyspace at each node", async || {
            self.nodes().all(|node| knows_leaders(&node, &name)).then_some(())
        })
        .await;
    }

    /// Creates an ordered keyspace that is split at these keys.
    pub(crate) async fn create_split(&self, name: &str, at: &[&str], replicas: u32) {
        let split_at = at.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        self.create(v1::CreateKeyspaceRequest { name: name.into(), split_at, replicas, ..Default::default() }).await;
    }

    /// Creates a keyspace with partitions of equal size. Its keys are integers in `[0, max)`, or bytes if `max` is 0.
    pub(crate) async fn create_even(&self, name: &str, max: u64, layout: v1::Layout, partitions: u32) {
        let keys = if max > 0 { v1::KeyKind::Integer } else { v1::KeyKind::Bytes };
        let (name, keys, layout) = (name.into(), keys as i32, layout as i32);
        self.create(v1::CreateKeyspaceRequest { name, keys, max, layout, partitions, ..Default::default() }).await;
    }

    /// The partitions of a keyspace, with each move or split that any running node knows of. See [`Self::same_map`].
    pub(crate) async fn partitions(&self, keyspace: &str) -> Vec<v1::Partition> {
        self.same_map().await;
        self.known_partitions(keyspace).await
    }

    /// The partitions of a keyspace, according to the first running node, whose map can be behind.
    pub(crate) async fn known_partitions(&self, keyspace: &str) -> Vec<v1::Partition> {
        let request = v1::ListPartitionsRequest { keyspace: keyspace.into(), ..Default::default() };
        let mut topology = self.topology(self.running()[0]).await;
        topology.list_partitions(request).await.unwrap().into_inner().partitions
    }

    /// The only partition of a keyspace. Waits until a running node leads it.
    pub(crate) async fn led(&self, keyspace: &str) -> v1::Partition {
        eventually("a leader that runs", async || {
            let partition = self.partitions(keyspace).await.remove(0);
            let runs = partition.leader != 0 && self.dev.node(self.index_of(partition.leader)).is_some();
            runs.then_some(partition)
        })
        .await
    }

    /// The only partition of a keyspace. Waits until each of its replicas knows the leader: the last one may learn it
    /// only after the first writes were answered.
    pub(crate) async fn followed(&self, keyspace: &str) -> v1::Partition {
        let partition = self.led(keyspace).await;
        let id = PartitionId(partition.id);
        eventually("a leader that every replica knows", async || {
            let here = |index| self.dev.node(index)?.node()?.partition(id);
            let known: Vec<_> =
                self.running().into_iter().filter_map(here).map(|here| here.group().leadership()).collect();
            let agreed = known.iter().all(|one| one.leader.is_some() && *one == known[0]);
            (agreed && known.len() == partition.replicas.len()).then_some(())
        })
        .await;
        self.led(keyspace).await
    }

    /// Kills the leader of a keyspace's only partition. Returns its index.
    pub(crate) async fn kill_leader(&mut self, keyspace: &str) -> usize {
        let leader = self.index_of(self.led(keyspace).await.leader);
        self.dev.kill(leader);
        leader
    }

    /// A pipeline to one node.
    pub(crate) async fn pipe(&self, index: usize) -> Pipe {
        Pipe::new(self.kv(index).await).await
    }
}

/// A pipeline to one node, as a client in another language would use it: one message at a time.
pub(crate) struct Pipe {
    requests: mpsc::Sender<Requests>,
    replies: Streaming<Replies>,
    last: u64,
}

impl Pipe {
    async fn new(mut kv: KvClient<Channel>) -> Self {
        let (requests, sent) = mpsc::channel(16);
        let replies = kv.pipeline(ReceiverStream::new(sent)).await.unwrap().into_inner();
        Self { requests, replies, last: 0 }
    }

    /// Sends a request to the node's own replica of a partition.
    pub(crate) async fn send(&mut self, partition: u64, op: request::Op) -> Result<reply::Result, v1::Error> {
        self.send_all(partition, vec![op]).await.remove(0)
    }

    /// Sends several requests to the same replica in one message. Returns the answers in the order of the requests.
    pub(crate) async fn send_all(
        &mut self,
        partition: u64,
        ops: Vec<request::Op>,
    ) -> Vec<Result<reply::Result, v1::Error>> {
        let first = self.last + 1;
        self.last += ops.len() as u64;
        let route = Some(v1::Route { partition, tokens: None });
        let request = |(id, op)| v1::Request { id, deadline_ms: 5_000, route, op: Some(op) };
        let requests: Vec<v1::Request> = (first..).zip(ops).map(request).collect();
        self.requests.send(Requests::of(&requests)).await.unwrap();
        let mut answers = BTreeMap::new();
        while answers.len() as u64 <= self.last - first {
            let batch = timeout(PATIENCE, self.replies.message()).await.expect("an answer in time");
            for reply in batch.unwrap().expect("an answer").items().unwrap() {
                assert!((first..=self.last).contains(&reply.id), "{} was not asked", reply.id);
                let answer = match reply.result.unwrap() {
                    reply::Result::Error(error) => Err(error),
                    result => Ok(result),
                };
                assert!(answers.insert(reply.id, answer).is_none(), "{} was answered twice", reply.id);
            }
        }
        answers.into_values().collect()
    }

    /// Reads a row from the node's own replica.
    pub(crate) async fn get(&mut self, partition: u64, get: v1::GetRequest) -> Result<v1::GetReply, v1::Error> {
        match self.send(partition, request::Op::Get(get)).await? {
            reply::Result::Get(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }
}

/// Read options with this consistency level.
pub(crate) fn level(consistency: v1::Consistency) -> Option<v1::ReadOptions> {
    Some(v1::ReadOptions { consistency: consistency as i32, ..Default::default() })
}

pub(crate) fn get(keyspace: &str, key: &str, options: Option<v1::ReadOptions>) -> v1::GetRequest {
    v1::GetRequest { keyspace: keyspace.into(), key: key.to_owned().into(), options }
}

pub(crate) fn put(keyspace: &str, key: &str, value: &str) -> v1::PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    v1::PutRequest { keyspace: keyspace.into(), key, value, ..Default::default() }
}

pub(crate) fn increment(keyspace: &str, key: &str, delta: i64) -> v1::IncrementRequest {
    v1::IncrementRequest { keyspace: keyspace.into(), key: key.to_owned().into(), delta, ..Default::default() }
}

/// The keys from `lower` to `upper`. The `bool` says whether the range includes that key.
pub(crate) fn between(lower: (&[u8], bool), upper: (&[u8], bool)) -> Option<v1::KeyRange> {
    let bound = |(key, inclusive): (&[u8], bool)| Some(v1::Bound { key: Bytes::copy_from_slice(key), inclusive });
    Some(v1::KeyRange { lower: bound(lower), upper: bound(upper) })
}

pub(crate) fn scan(keyspace: &str, range: Option<v1::KeyRange>) -> v1::ScanRequest {
    v1::ScanRequest { keyspace: keyspace.into(), range, ..Default::default() }
}

/// Every page of a streamed scan.
pub(crate) async fn pages(kv: &mut KvClient<Channel>, request: v1::ScanRequest) -> Result<Vec<v1::ScanReply>, Status> {
    let mut stream = kv.scan_stream(request).await?.into_inner();
    let mut pages = Vec::new();
    while let Some(page) = stream.message().await? {
        pages.push(page);
    }
    Ok(pages)
}

/// The keys of pages, as text.
pub(crate) fn keys_of(pages: &[v1::ScanReply]) -> Vec<String> {
    pages.iter().flat_map(|page| &page.rows).map(|row| text(&row.key)).collect()
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// The reason of a refused unary call.
#[track_caller]
pub(crate) fn kind_of<T: std::fmt::Debug>(answer: Result<tonic::Response<T>, Status>) -> ErrorKind {
    refusal(answer).kind()
}

/// The error behind a refused unary call.
#[track_caller]
pub(crate) fn refusal<T: std::fmt::Debug>(answer: Result<tonic::Response<T>, Status>) -> meridian::error::Error {
    error_of(&answer.expect_err("the call must be refused"))
}
