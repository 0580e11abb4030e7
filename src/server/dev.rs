//! A whole cluster in one process, for development, demonstrations and tests. Each node is the server that runs in
//! production, on loopback ports of its own.

pub use super::process::Switch;

use super::{ServerHandle, StartError, start};
use futures_util::future::BoxFuture;
use meridian_base::error::{Error, ErrorKind};
use meridian_base::words::counted;
use meridian_node::{
    config::{NodeConfig, SettingError, Storage},
    diagnose,
    identity::DataDirError,
};
use meridian_proto::v1;
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

/// Largest number of nodes.
pub const LOCAL_NODES_MAX: usize = 15;
/// How long [`DevCluster::healthy`] waits while no node makes progress with loading its replicas.
const HEALTHY_DEADLINE: Duration = Duration::from_secs(30);
/// How long [`DevCluster::restart`] waits for a killed node to release its data directory, its log and its ports.
/// Requests that it was executing can hold them until their deadline.
const RELEASE_DEADLINE: Duration = Duration::from_secs(60);
/// Most HTTP ports that are tried for a node.
const HTTP_PORTS_TRIED: u16 = 100;
/// Pause between two attempts while waiting.
const HEALTHY_EVERY: Duration = Duration::from_millis(20);

/// Settings of the cluster.
#[derive(Clone, Debug)]
pub struct DevConfig {
    /// Number of nodes, from 1 to [`LOCAL_NODES_MAX`].
    pub nodes: usize,
    /// Directory for the data, with a directory for each node in it. `None` keeps all data in memory.
    pub data: Option<PathBuf>,
    /// gRPC port of the first node; the other nodes use the next ports. 0 takes any free ports. A cluster that is
    /// started again on its data may have other ports than before.
    pub base_port: u16,
    /// HTTP port of the first node. Each other node has a higher one than the node before it. Ports that are in use are
    /// skipped, up to a hundred of them. 0 takes any free ports.
    pub http_port: u16,
    /// Number of replicas for keyspaces that are created without a number. 0 means 3.
    pub replicas: u32,
    /// Feature level with which the cluster begins. 0 means the newest.
    pub feature_level: u32,
    /// All other settings of the nodes: everything but addresses, data directory and storage. `etcd_listen` is the
    /// address of the first node, and the others use the next ports.
    pub template: NodeConfig,
}

impl Default for DevConfig {
    fn default() -> Self {
        let template = NodeConfig::default();
        Self { nodes: 3, data: None, base_port: 0, http_port: 0, replicas: 0, feature_level: 0, template }
    }
}

/// A running cluster. [`DevCluster::stop`] stops its nodes. If it is only dropped, they run until the runtime ends.
#[derive(Debug)]
pub struct DevCluster {
    nodes: Vec<Option<ServerHandle>>,
    addresses: Vec<SocketAddr>,
    http_addresses: Vec<SocketAddr>,
    configs: Vec<NodeConfig>,
}

impl DevCluster {
    /// Starts the nodes, forms the cluster, and waits until it is healthy.
    ///
    /// # Errors
    /// When a node does not start, the data is that of a cluster with more nodes, or the cluster does not become
    /// healthy in time. No node keeps running then.
    #[inline(never)]
    pub fn start(config: DevConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let mut cluster = Self { nodes: vec![], addresses: vec![], http_addresses: vec![], configs: vec![] };
            match cluster.start_nodes(&config).await {
                Ok(()) => Ok(cluster),
                Err(error) => {
                    cluster.stop().await;
                    Err(error)
                }
            }
        })
    }

    async fn start_nodes(&mut self, config: &DevConfig) -> Result<(), StartError> {
        let nodes = config.nodes.clamp(1, LOCAL_NODES_MAX);
        for index in 0..nodes {
            let settings = self.settings(config, index);
            let handle = start(settings.clone()).await?;
            self.addresses.push(handle.address());
            self.http_addresses.push(handle.http_address());
            let (listen, http, etcd_listen) = (handle.address(), handle.http_address(), handle.etcd_ports().to_vec());
            self.configs.push(NodeConfig { listen, http, etcd_listen, ..settings });
            self.nodes.push(Some(handle));
            if let Some(first) = self.node(0).filter(|_| index == 0) {
                if let Some(fault) = too_few(nodes, config, first) {
                    return Err(StartError::Config(vec![fault]));
                }
                let DevConfig { replicas, feature_level, .. } = *config;
                let request = v1::InitRequest { replicas, feature_level };
                first.process.init(request).await.map_err(StartError::Unhealthy)?;
            }
        }
        self.healthy().await.map_err(StartError::Unhealthy)
    }

    fn settings(&self, config: &DevConfig, index: usize) -> NodeConfig {
        let loopback = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let port = if config.base_port == 0 { 0 } else { config.base_port + index as u16 };
        let next = self.http_addresses.last().map_or(config.http_port, |last| last.port().saturating_add(1));
        let http_port = if config.http_port == 0 { 0 } else { free_port(next) };
        NodeConfig {
            data: config.data.clone().unwrap_or_default().join(format!("node{}", index + 1)),
            storage: if config.data.is_some() { Storage::Disk } else { Storage::Memory },
            listen: loopback(port),
            http: loopback(http_port),
            etcd_listen: config
                .template
                .etcd_listen
                .iter()
                .cloned()
                .map(|mut one| {
                    if let first @ 1.. = one.address.port() {
                        one.address.set_port(first.saturating_add(index as u16));
                    }
                    one
                })
                .collect(),
            join: self.addresses.iter().map(ToString::to_string).collect(),
            ..config.template.clone()
        }
    }

    /// gRPC addresses of all nodes, in order. Killed nodes are included.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.addresses.iter().map(ToString::to_string).collect()
    }

    /// Addresses of etcd's API on all nodes, in order. None unless the template has one.
    #[must_use]
    pub fn etcd_addresses(&self) -> Vec<SocketAddr> {
        self.configs.iter().filter_map(|config| Some(config.etcd_listen.first()?.address)).collect()
    }

    /// HTTP addresses of all nodes, in order.
    #[must_use]
    pub fn http_addresses(&self) -> &[SocketAddr] {
        &self.http_addresses
    }

    /// The node at `index`, unless it was killed.
    #[must_use]
    pub fn node(&self, index: usize) -> Option<&ServerHandle> {
        self.nodes.get(index).and_then(Option::as_ref)
    }

    /// Waits until every living node finds the cluster healthy.
    ///
    /// # Errors
    /// The remaining problems, when the cluster does not become healthy in time.
    pub async fn healthy(&self) -> Result<(), Error> {
        let mut deadline = Instant::now() + HEALTHY_DEADLINE;
        let mut most_bytes = vec![0; self.nodes.len()];
        loop {
            for (handle, most) in self.nodes.iter().zip(&mut most_bytes) {
                let progress = handle.as_ref().and_then(|handle| handle.process.progress());
                if let Some(progress) = progress.filter(|progress| progress.done_bytes > *most) {
                    *most = progress.done_bytes;
                    deadline = Instant::now() + HEALTHY_DEADLINE;
                }
            }
            let problems: Vec<String> = self.nodes.iter().flatten().flat_map(|handle| self.problems(handle)).collect();
            if problems.is_empty() {
                return Ok(());
            }
            self.exchange_addresses();
            if Instant::now() >= deadline {
                return Err(Error::new(ErrorKind::LeaderUnknown, format!("not healthy: {}", problems.join("; "))));
            }
            sleep(HEALTHY_EVERY).await;
        }
    }

    /// Tells each node the addresses of the others.
    ///
    /// This is needed when a cluster is started again on its data with other ports. The map still has the old
    /// addresses, and the members of the placement driver, who have to agree on a new map, could not reach each other
    /// at these. Each new map replaces the addresses that a node was told here, so [`Self::healthy`] repeats this until
    /// the map is right.
    fn exchange_addresses(&self) {
        let nodes: Vec<_> = self.nodes.iter().flatten().filter_map(|handle| Some((handle, handle.node()?))).collect();
        let addresses: Vec<_> =
            nodes.iter().map(|(handle, node)| (node.id(), handle.process.advertised.clone())).collect();
        for (_, node) in &nodes {
            node.endpoint().transport().set_addresses(&addresses);
        }
    }

    /// What keeps a node from calling the cluster healthy.
    fn problems(&self, handle: &ServerHandle) -> Vec<String> {
        let Some(node) = handle.node() else { return vec![format!("{} has not joined yet", handle.address())] };
        let (map, expected) = (node.routing().map(), self.addresses.len());
        let found = diagnose(&node, &BTreeSet::new());
        let mut problems = found.problems();
        // Those who wait for this want to begin with a cluster at rest.
        problems.extend(found.changes());
        if map.nodes().len() < expected {
            problems.push(format!("{} knows {} of {}", handle.address(), map.nodes().len(), counted(expected, "node")));
        }
        for other in self.nodes.iter().flatten() {
            let known = other.node().and_then(|node| map.node(node.id()));
            if known.is_some_and(|known| known.address != other.process.advertised) {
                problems.push(format!("{} does not know the address {} yet", handle.address(), other.address()));
            }
        }
        problems
    }

    /// Lets the consoles of the running nodes send requests to kill or restart a node.
    pub fn offer_switches(&self, to: &mpsc::Sender<Switch>) {
        for handle in self.nodes.iter().flatten() {
            handle.process.switches.get_or_init(|| to.clone());
        }
    }

    /// Ends a node without warning, as a crash would.
    pub fn kill(&mut self, index: usize) {
        if let Some(handle) = self.nodes.get_mut(index).and_then(Option::take) {
            handle.kill();
        }
    }

    /// Stops a node after it has handed over the partitions that it leads.
    #[inline(never)]
    pub fn stop_node(&mut self, index: usize) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(handle) = self.nodes.get_mut(index).and_then(Option::take) {
                handle.hand_over().await;
                handle.stop().await;
            }
        })
    }

    /// Waits until a node fails, and returns why.
    pub async fn failed(&mut self, index: usize) -> StartError {
        match self.nodes.get_mut(index).and_then(Option::as_mut) {
            Some(handle) => handle.failed().await,
            None => std::future::pending().await,
        }
    }

    /// Starts a killed node again, with its addresses and its data. First waits until the killed node has released
    /// them, because its tasks do not end at once.
    ///
    /// # Errors
    /// When it does not start.
    #[inline(never)]
    pub fn restart(&mut self, index: usize) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            let mut config = self.configs[index].clone();
            let others = self.addresses.iter().enumerate().filter(|(other, _)| *other != index);
            config.join = others.map(|(_, address)| address.to_string()).collect();
            let deadline = Instant::now() + RELEASE_DEADLINE;
            let held = |error: &StartError| {
                // The log is released when the last task of the killed node has ended.
                matches!(
                    error,
                    StartError::DataDir(DataDirError::InUse(_)) | StartError::Listen { .. } | StartError::Log { .. }
                )
            };
            let node = loop {
                match start(config.clone()).await {
                    Err(error) if held(&error) && Instant::now() < deadline => sleep(HEALTHY_EVERY).await,
                    started => break started?,
                }
            };
            self.nodes[index] = Some(node);
            Ok(())
        })
    }

    /// Changes the settings with which a node is started again.
    pub fn configure(&mut self, index: usize, change: impl FnOnce(&mut NodeConfig)) {
        if let Some(config) = self.configs.get_mut(index) {
            change(config);
        }
    }

    /// Stops all nodes.
    #[inline(never)]
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            for handle in self.nodes.into_iter().flatten() {
                handle.stop().await;
            }
        })
    }
}

/// The first free port on loopback from `first` on. If there is none among the next ones, `first`, so that the error
/// names it.
fn free_port(first: u16) -> u16 {
    let mut ports = first..=first.saturating_add(HTTP_PORTS_TRIED);
    ports.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()).unwrap_or(first)
}

/// The error if the data belongs to a cluster with more nodes than are to be started. Partitions on the missing nodes
/// could not work.
fn too_few(nodes: usize, config: &DevConfig, first: &ServerHandle) -> Option<SettingError> {
    let map = first.node()?.routing().map();
    let known = map.nodes().values().filter(|node| node.standing.is_present()).count();
    (known > nodes).then(|| {
        let data = config.data.as_deref().unwrap_or_else(|| Path::new("")).display();
        let message = format!(
            "the cluster in {data} has {}, but {nodes} were asked for; start it with --nodes {known}, or use another \
             directory for a new cluster",
            counted(known, "node")
        );
        SettingError { setting: "nodes".to_owned(), message }
    })
}
