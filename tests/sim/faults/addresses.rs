//! Nodes come back at the addresses of other nodes.
//!
//! A frame arrives only if its sender has the current address of the receiver. As over TCP, a frame that arrives tells the
//! address of its sender. A request to join reaches the node that is at an address, whichever it is.

use crate::{
    faults::Fault,
    plan::{Planned, stream},
    world::{Life, World},
};
use futures_util::future::join_all;
use meridian_base::key::NodeId;
use meridian_env::spawn;
use meridian_node::apply_map;
use meridian_transport::{Frame, Inbox, endpoint::Endpoint};
use rand::{RngExt as _, seq::SliceRandom as _};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// The address with the number n is this port plus n, in the network of virtual time.
const PORTS_FROM: u64 = 1_000;
const JOIN_DEADLINE: Duration = Duration::from_secs(5);
const JOIN_EVERY: Duration = Duration::from_secs(2);

/// The number of the address of each node that is not at its first one. That has the number of the node.
#[derive(Default)]
pub(crate) struct Addresses(Mutex<BTreeMap<NodeId, u64>>);

impl Addresses {
    fn number_of(&self, node: NodeId) -> u64 {
        self.0.lock().unwrap().get(&node).copied().unwrap_or(node.0)
    }

    pub(crate) fn of(&self, n: u64) -> String {
        format!("127.0.0.1:{}", PORTS_FROM + self.number_of(NodeId(n)))
    }

    pub(crate) fn set(&self, node: NodeId, address: &str) {
        if let Ok(address) = address.parse::<SocketAddr>() {
            self.0.lock().unwrap().insert(node, u64::from(address.port()) - PORTS_FROM);
        }
    }

    /// Gives each of the nodes the address of the next one.
    pub(crate) fn rotate(&self, nodes: &[u64]) {
        let mut numbers: Vec<u64> = nodes.iter().map(|n| self.number_of(NodeId(*n))).collect();
        numbers.rotate_left(1);
        self.0.lock().unwrap().extend(nodes.iter().copied().map(NodeId).zip(numbers));
    }

    fn have_changed(&self) -> bool {
        !self.0.lock().unwrap().is_empty()
    }
}

/// Where one node believes that the others are, and where they are.
pub(crate) struct Book {
    pub(crate) believed: Addresses,
    pub(crate) real: Arc<Addresses>,
}

impl Book {
    pub(crate) fn finds(&self, node: NodeId) -> bool {
        !self.real.have_changed() || self.believed.number_of(node) == self.real.number_of(node)
    }
}

/// Delivers frames, and learns the addresses of their senders.
pub(crate) struct Learning(pub(crate) Arc<Endpoint>, pub(crate) Arc<Book>);

impl Inbox for Learning {
    fn deliver(&self, from: NodeId, frame: Frame) {
        let Self(endpoint, book) = self;
        if !book.finds(from) {
            book.believed.set(from, &book.real.of(from.0));
        }
        endpoint.deliver(from, frame);
    }
}

/// In a quarter of the plans, two or more nodes exchange their addresses, once or twice.
pub(crate) fn faults(seed: u64, node_count: u64, chaos_ms: u64) -> Vec<Planned> {
    let rng = &mut stream(seed, "addresses");
    let count = if rng.random_bool(0.25) { rng.random_range(1..=2) } else { 0 };
    let draw = |_| {
        let mut nodes: Vec<u64> = (1..=node_count).collect();
        nodes.shuffle(rng);
        nodes.truncate(rng.random_range(2..=nodes.len()));
        let at_ms = rng.random_range(2_000..chaos_ms - 2_000);
        Planned { at_ms, for_ms: rng.random_range(200..1_500), seed: 0, fault: Fault::SwapAddresses { nodes } }
    };
    (0..count).map(draw).collect()
}

/// Lets a node that has started tell its address, as `forming::announce` of the server does.
pub(crate) fn announce(world: &World, life: &Life) {
    if !world.addresses().have_changed() {
        return;
    }
    let world = world.clone();
    let node = Arc::clone(&life.node);
    let task = async move {
        let process = world.process(node.id().0, Some(node.id()));
        let ask = async |address: String| {
            let there = world.awake().into_iter().find(|n| world.addresses().of(*n) == address)?;
            let Life { scope, node: other, .. } = world.life(there)?;
            let process = process.clone();
            let deadline = Instant::now() + JOIN_DEADLINE;
            let admitted = scope.enter(|| spawn(async move { other.admit(process, deadline).await }));
            let (_, map) = timeout_at(deadline, admitted).await.ok()?.ok()?.ok()?;
            Some(apply_map(&node, map.full()))
        };
        let mut is_known = false;
        loop {
            if !is_known || node.has_moved_to(&process.address) {
                is_known = join_all(node.addresses_to_search().into_iter().map(ask)).await.iter().any(Option::is_some);
            }
            sleep(JOIN_EVERY).await;
        }
    };
    life.scope.enter(|| spawn(task));
}

/// Checks that the map has the address of each running member.
pub(crate) fn check(world: &World) -> Result<(), String> {
    let moved = world.running().into_iter().find(|n| world.node(*n).has_moved_to(&world.addresses().of(*n)));
    moved.map_or(Ok(()), |n| Err(format!("node {n} is at {}", world.addresses().of(n))))
}
