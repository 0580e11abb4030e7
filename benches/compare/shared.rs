//! What the clients of all systems share: the kinds of requests, the keys of rows, and how to find the node for a request.

use crate::{grpc::Channel, process::Servers};
use arc_swap::ArcSwap;
use bytes::Bytes;
use meridian::tls::Certificates;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Replicas of every row, and nodes of every system.
pub(crate) const REPLICAS: usize = 3;
/// Connections to each node that all callers of plain gRPC share.
const CHANNELS_PER_NODE: usize = 8;
/// How long to wait until a system is ready.
const START_PATIENCE: Duration = Duration::from_secs(60);
/// Time between two checks whether a system is ready.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Maximum age of the state that a bounded read may see.
pub(crate) const STALENESS_MAX: Duration = Duration::from_secs(1);

/// Rows of a page that is found by its position.
pub(crate) const NUMBERED_PAGE_ROWS: u64 = 20;

/// Consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Level {
    Linearizable,
    /// Read from the leader, which does not ask the other replicas each time.
    Lease,
    /// Read from any replica that has all writes acknowledged more than [`STALENESS_MAX`] ago.
    Bounded,
    /// Read from any replica that has everything that this client has seen.
    Session,
    /// Read from any replica. etcd calls this serializable.
    Eventual,
}

/// What a scan returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScanKind {
    Rows,
    /// The last rows, the last one first.
    Reverse,
    /// Rows without their values.
    Keys,
    /// Only the number of rows. The limit is ignored.
    Count,
}

/// The key of a row: 16 bytes that sort like its number. Does not use `format`, which took about 6 % of a client's CPU
/// time.
pub(crate) fn key_of(mut number: u64) -> Bytes {
    let mut key = *b"user000000000000";
    for digit in key[4..].iter_mut().rev() {
        *digit += (number % 10) as u8;
        number /= 10;
    }
    Bytes::copy_from_slice(&key)
}

/// The running nodes of a system.
pub(crate) struct Nodes {
    pub(crate) servers: Servers,
    /// `host:port` of every node, for clients.
    pub(crate) addresses: Vec<String>,
}

/// Connections to all nodes, which all callers share, and the current leaders.
pub(crate) struct Channels {
    nodes: Vec<Vec<Channel>>,
    pub(crate) addresses: Vec<String>,
    pub(crate) leaders: Arc<ArcSwap<Leaders>>,
}

impl Channels {
    pub(crate) fn new(addresses: &[String]) -> anyhow::Result<Self> {
        let channels = |address: &String| (0..CHANNELS_PER_NODE).map(|_| Channel::new(address)).collect();
        let nodes = addresses.iter().map(channels).collect::<Result<_, _>>()?;
        Ok(Self { nodes, addresses: addresses.to_vec(), leaders: Arc::default() })
    }

    /// Other connections to the same nodes, with the same knowledge of the leaders.
    pub(crate) fn separate(&self) -> anyhow::Result<Self> {
        let other = Self::new(&self.addresses)?.encrypted(self.nodes[0][0].tls.as_ref());
        Ok(Self { leaders: Arc::clone(&self.leaders), ..other })
    }

    /// The same, with TLS if there are certificates.
    pub(crate) fn encrypted(mut self, certificates: Option<&Arc<Certificates>>) -> Self {
        self.nodes.iter_mut().flatten().for_each(|channel| channel.tls = certificates.cloned());
        self
    }

    /// One channel to each node, for this client.
    pub(crate) fn of(&self, client: usize) -> Vec<Channel> {
        self.nodes.iter().map(|channels| channels[client / self.nodes.len() % channels.len()].clone()).collect()
    }
}

/// Which node leads which interval of keys.
#[derive(Default)]
pub(crate) struct Leaders {
    /// First key of each interval, in order, and the node's index.
    pub(crate) intervals: Vec<(Bytes, usize)>,
}

impl Leaders {
    pub(crate) fn of(&self, key: &[u8]) -> Option<usize> {
        let after = self.intervals.partition_point(|(start, _)| start <= key);
        self.intervals.get(after.checked_sub(1)?).map(|(_, node)| *node)
    }
}

/// Chooses the node for a request: the leader if the level needs it, otherwise always the same node.
pub(crate) struct NodeChoice {
    leaders: Arc<ArcSwap<Leaders>>,
    home: usize,
}

impl NodeChoice {
    pub(crate) fn new(leaders: &Arc<ArcSwap<Leaders>>, nodes: usize, client: usize) -> Self {
        Self { leaders: Arc::clone(leaders), home: client % nodes }
    }

    /// Index of the node to send the request to.
    pub(crate) fn at(&self, key: &[u8], level: Level) -> usize {
        let by_leader = matches!(level, Level::Linearizable | Level::Lease);
        let leader = if by_leader { self.leaders.load().of(key) } else { None };
        leader.unwrap_or(self.home)
    }
}

/// Calls `look` until it succeeds. Fails with its last error after [`START_PATIENCE`], or when a server has ended.
pub(crate) async fn ready<T>(servers: &mut Servers, look: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + START_PATIENCE;
    loop {
        match look().await {
            Ok(found) => return Ok(found),
            Err(why) if Instant::now() >= deadline => return Err(why.context("not ready in time")),
            Err(_) => servers.check()?,
        }
        sleep(CHECK_EVERY).await;
    }
}
