//! The placement driver's leader sends each change of the map to every node. [`crate::follow_map`] receives it.
//!
//! Each node is served by itself, so a frozen node delays neither the others nor the planner. A node answers with the
//! version that it has [saved](crate::saved_map), and is asked again until that is the newest one.

use super::{versions::Versions, with_whole};
use crate::{Node, machines::DriverMachine};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::key::NodeId;
use meridian_placement::{Map, MapDelta};
use meridian_raft::Group;
use meridian_transport::Kind;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify, Semaphore},
    time::{Instant, sleep, timeout},
};

/// Pause before a node is asked again that has not answered, or has not saved the newest map yet.
const AGAIN_AFTER: Duration = Duration::from_millis(200);
/// Pause between two looks at whether a node has started again with an older map.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After a change is sent, later ones are collected for this long for each node of the cluster.
const PAUSE_PER_NODE: Duration = Duration::from_micros(200);
/// Most time for a node to answer a change that has arrived. It may have to sync the map twice.
const DEADLINE: Duration = Duration::from_secs(3);
/// A longer change takes the connection for long frames, and is read on a thread of its own.
const SHORT_BYTES_MAX: usize = 512 << 10;
/// Most time to read and save such a change.
const LONG_DEADLINE: Duration = Duration::from_secs(10);
/// Most long changes that are under way.
const LONG_SENDS_MAX: usize = 8;

struct Sender {
    node: Weak<Node>,
    group: Group<DriverMachine>,
    /// Wakes the senders of all nodes.
    changed: Notify,
    /// The version of the newest map, and the changes that lead to it, by the version from which they start.
    encoded: Mutex<(u64, BTreeMap<u64, Bytes>)>,
    long_sends: Semaphore,
}

/// Sends the map for as long as this replica leads. `changed` is notified when the map may have changed.
pub(crate) async fn run(node: Weak<Node>, group: Group<DriverMachine>, changed: Arc<Notify>) {
    let long_sends = Semaphore::new(LONG_SENDS_MAX);
    let sender = &Sender { node, group, changed: Notify::new(), encoded: Mutex::default(), long_sends };
    let (mut serving, mut served, mut version) = (FuturesUnordered::new(), BTreeSet::new(), 0);
    while let Some(node) = sender.node.upgrade().filter(|_| sender.group.is_leader()) {
        let map = sender.map();
        let listeners = map.nodes().values().filter(|to| node.liveness.listens(to) && served.insert(to.id));
        serving.extend(listeners.map(|to| sender.serve(to.id)));
        drop(node);
        let is_new = std::mem::replace(&mut version, map.version()) != version;
        if is_new {
            sender.changed.notify_waiters();
        }
        let mut next = std::pin::pin!(async {
            sleep(PAUSE_PER_NODE * map.nodes().len() as u32).await;
            let _either = timeout(AGAIN_AFTER, changed.notified()).await;
        });
        loop {
            tokio::select! {
                biased;
                () = &mut next => break,
                Some(ended) = serving.next(), if !serving.is_empty() => served.remove(&ended),
            };
        }
    }
}

impl Sender {
    fn map(&self) -> Map {
        self.group.read(|machine, _| machine.state().map().clone())
    }

    fn version(&self) -> u64 {
        self.group.read(|machine, _| machine.state().map().version())
    }

    /// Keeps a node up to date, until it fails to answer or turns out to have an older map. Returns its id.
    async fn serve(&self, to: NodeId) -> NodeId {
        if self.keep_up_to_date(to).await.is_none() {
            sleep(AGAIN_AFTER).await;
        }
        to
    }

    async fn keep_up_to_date(&self, to: NodeId) -> Option<()> {
        let probe = self.group.read(|machine, _| probe(machine.state().map()));
        let mut saved = send(&*self.node.upgrade()?, to, probe).await?.saved;
        // The version that the node should have in memory, and until when it may take to save it.
        let (mut sent, mut saved_by, mut answered_at) = (saved, Instant::now(), Instant::now());
        loop {
            let changed = self.changed.notified();
            if sent >= self.version() {
                let is_saved = saved >= sent;
                let _either = timeout(if is_saved { LOOK_EVERY } else { AGAIN_AFTER }, changed).await;
                let told = self.node.upgrade()?.conditions.map_version(to, answered_at + LOOK_EVERY);
                if told.is_some_and(|told| told < saved) {
                    return Some(());
                } else if is_saved && sent >= self.version() {
                    continue;
                }
            }
            let (version, change) = self.change_since(sent).await;
            let is_long = change.len() > SHORT_BYTES_MAX;
            let _turn = if is_long { self.long_sends.acquire().await.ok() } else { None };
            saved = send(&*self.node.upgrade()?, to, change).await?.saved;
            answered_at = Instant::now();
            if saved < sent && answered_at >= saved_by {
                // It may lack the version from which the change started.
                sent = saved;
                sleep(AGAIN_AFTER).await;
            } else if is_long {
                (sent, saved_by) = (version, answered_at + LONG_DEADLINE);
            } else if version > sent {
                (sent, saved_by) = (version, if saved < sent { saved_by } else { answered_at + AGAIN_AFTER });
            }
        }
    }

    /// The newest version, and what leads to it from the version `from`.
    async fn change_since(&self, from: u64) -> (u64, Bytes) {
        let mut encoded = self.encoded.lock().await;
        if encoded.0 != self.version() || !encoded.1.contains_key(&from) {
            let (map, delta) =
                self.group.read(|machine, _| (machine.state().map().clone(), machine.state().delta_since(from)));
            if encoded.0 != map.version() {
                *encoded = (map.version(), BTreeMap::new());
            }
            let change = match (delta, encoded.1.get(&u64::MAX)) {
                (Some(delta), _) => delta.encode(),
                (None, Some(whole)) => whole.clone(),
                (None, None) => {
                    let whole = encode_whole(&map).await;
                    encoded.1.entry(u64::MAX).or_insert(whole).clone()
                }
            };
            encoded.1.insert(from, change);
        }
        (encoded.0, encoded.1[&from].clone())
    }
}

/// The whole map as a change.
pub(super) async fn encode_whole(map: &Map) -> Bytes {
    let copy = map.clone();
    with_whole(map, move || copy.encode()).await
}

/// A change that changes nothing. The answer to it tells which version the node has saved.
pub(super) fn probe(map: &Map) -> Bytes {
    MapDelta { cluster_id: map.cluster_id().to_owned(), from_version: Some(0), ..MapDelta::default() }.encode()
}

/// Sends a change of the map to a node. Returns the versions that the node has by then.
pub(super) async fn send(node: &Node, to: NodeId, change: Bytes) -> Option<Versions> {
    let is_long = change.len() > SHORT_BYTES_MAX;
    let kind = if is_long { Kind::LongMapChange } else { Kind::MapChange };
    let answer =
        node.endpoint.call_while_moving(to, kind, change, if is_long { LONG_DEADLINE } else { DEADLINE }).await.ok()?;
    Versions::decode(answer)
}
