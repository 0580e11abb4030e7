//! Makes the versions of a watched keyspace agree with real time, so that a watch never gets a later write first.
//!
//! Each node keeps a *floor* for the keyspace, and the writes of all its partitions get higher versions. A leader answers a write
//! only when the other nodes of the keyspace have raised their floors to its version. It *announces* that version when it proposes the
//! entry, so the round trip overlaps with the log round. One announcement to each node is under way at a time, for all partitions.
//!
//! That needs no clock. Clocks decide only where waiting would make writes depend on a node outside their quorum:
//!
//! | the other node | a write waits |
//! |---|---|
//! | does not answer | until all clocks that this node hears have passed the version by [`CLOCK_MARGIN_MS`] |
//! | is heard by nobody, or is far away and leads no partition of the keyspace | not at all, because that node gives no versions now |
//!
//! Floors are not stored. Each node repeats its recent ones before each ping, so a node that restarts has them when it has checked its
//! clock.

use super::time::NodeTime;
use crate::peers::{conditions::Conditions, liveness::Liveness};
use bytes::Bytes;
use meridian_base::{
    feature::{ClusterLevel, Level},
    key::{KeyspaceId, NodeId, PartitionId, VERSION_COUNTER_BITS, Version, version_at},
    plant::{Bug, planted},
};
use meridian_client::routing::Routing;
use meridian_transport::{
    Kind,
    endpoint::{Endpoint, Reply, Service},
};
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// A clock can go back by 12 ms at a ping, and again before its next ping has arrived.
const CLOCK_MARGIN_MS: u64 = 25;
/// Longest wait for a node that does not answer, if versions are far ahead of the clocks.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// An announcement without an answer is repeated with the next write after this time.
const REPEAT_AFTER: Duration = Duration::from_millis(20);
/// How often a keyspace with writes looks which nodes it must wait for.
const REVIEW_EVERY: Duration = Duration::from_millis(50);
/// Pings repeat a floor until the clock has passed it by this much.
const REPEATED_FOR_MS: u64 = 1_000;
/// A node is far away from this round trip on.
const FAR_FROM: Duration = Duration::from_millis(10);

/// The body of [`Kind::Floor`]. Never change the number or the type of a field.
#[derive(Clone, PartialEq, prost::Message)]
struct FloorMessage {
    #[prost(uint64, tag = "1")]
    keyspace: u64,
    #[prost(fixed64, tag = "2")]
    version: Version,
    /// Whether the sender has raised its floor. Otherwise it asks the receiver to do so.
    #[prost(bool, tag = "3")]
    is_answer: bool,
}

/// The floors of one node.
pub(crate) struct Floors {
    endpoint: Arc<Endpoint>,
    routing: Arc<Routing>,
    liveness: Liveness,
    conditions: Arc<Conditions>,
    time: Arc<NodeTime>,
    keyspaces: Mutex<BTreeMap<KeyspaceId, Arc<KeyspaceFloor>>>,
}

/// The floor of one keyspace on this node, and what is known of those on other nodes.
pub(crate) struct KeyspaceFloor {
    id: KeyspaceId,
    own: AtomicU64,
    others: Mutex<OtherFloors>,
    answered: Notify,
}

#[derive(Default)]
struct OtherFloors {
    /// The highest version that was announced, or waits for that.
    wanted: Version,
    /// The other nodes with a replica of the keyspace.
    nodes: BTreeMap<NodeId, OtherFloor>,
    reviewed_at: Option<Instant>,
}

#[derive(Clone, Copy, Default)]
struct OtherFloor {
    confirmed: Version,
    /// When the announcement that is under way was sent.
    asked_at: Option<Instant>,
    is_awaited: bool,
}

impl KeyspaceFloor {
    pub(crate) fn get(&self) -> Version {
        self.own.load(Ordering::Acquire)
    }

    fn is_confirmed(&self, version: Version) -> bool {
        self.others.lock().nodes.values().all(|other| other.confirmed >= version || !other.is_awaited)
    }
}

impl Floors {
    /// Answers the announcements of other nodes from now on.
    pub(crate) fn start(
        endpoint: &Arc<Endpoint>,
        routing: &Arc<Routing>,
        liveness: &Liveness,
        conditions: &Arc<Conditions>,
        time: &Arc<NodeTime>,
    ) -> Arc<Self> {
        let floors = Arc::new(Self {
            endpoint: Arc::clone(endpoint),
            routing: Arc::clone(routing),
            liveness: liveness.clone(),
            conditions: Arc::clone(conditions),
            time: Arc::clone(time),
            keyspaces: Mutex::default(),
        });
        endpoint.register(Kind::Floor, Arc::new(FloorService(Arc::downgrade(&floors))));
        floors
    }

    pub(crate) fn level(&self) -> &ClusterLevel {
        self.endpoint.feature_level()
    }

    /// The floor of a partition's keyspace. `None` if the map lacks the partition, or some nodes know no floors.
    pub(crate) fn of_partition(&self, id: PartitionId) -> Option<Arc<KeyspaceFloor>> {
        let keyspace = self.routing.look().partition(id)?.keyspace;
        self.level().is_at_least(Level::ORDERED_WATCHES).then(|| self.of_keyspace(keyspace))
    }

    fn of_keyspace(&self, id: KeyspaceId) -> Arc<KeyspaceFloor> {
        let mut keyspaces = self.keyspaces.lock();
        if let Some(floor) = keyspaces.get(&id) {
            return Arc::clone(floor);
        }

        let map = self.routing.look();
        keyspaces.retain(|id, floor| Arc::strong_count(floor) > 1 || map.keyspaces().contains_key(id));
        let floor = Arc::new(KeyspaceFloor { id, own: 0.into(), others: Mutex::default(), answered: Notify::new() });
        keyspaces.insert(id, Arc::clone(&floor));
        floor
    }

    /// Asks the other nodes to raise their floors to this version.
    pub(crate) fn announce(&self, floor: &KeyspaceFloor, version: Version) {
        let now = Instant::now();
        let others = &mut *floor.others.lock();
        if others.reviewed_at.is_none_or(|at| now >= at + REVIEW_EVERY) {
            self.review(floor.id, &mut others.nodes);
            others.reviewed_at = Some(now);
        }

        others.wanted = others.wanted.max(version);
        for (node, other) in others.nodes.iter_mut().filter(|(_, other)| other.confirmed < version) {
            if other.asked_at.is_none_or(|at| now >= at + REPEAT_AFTER) {
                other.asked_at = Some(now);
                self.send(*node, floor.id, others.wanted, false);
            }
        }
    }

    /// Returns when all writes that begin from now on get higher versions, or at the deadline.
    pub(crate) async fn pass(&self, floor: &KeyspaceFloor, version: Version, deadline: Instant) {
        if planted(Bug::FloorNotRaised) {
            return;
        }
        floor.own.fetch_max(version, Ordering::AcqRel);

        let until = deadline.min(Instant::now() + WAIT_MAX);
        let passed_ms = (version >> VERSION_COUNTER_BITS) + CLOCK_MARGIN_MS;
        loop {
            let mut answered = pin!(floor.answered.notified());
            answered.as_mut().enable();
            self.announce(floor, version);
            if floor.is_confirmed(version) {
                return;
            }

            let left = Duration::from_millis(passed_ms.saturating_sub(self.time.earliest_ms()));
            let now = Instant::now();
            if left.is_zero() || now >= until {
                return;
            }
            let _silent = timeout_at(until.min(now + left.min(REPEAT_AFTER)), answered).await;
        }
    }

    /// Tells the other nodes of each keyspace its floor again, if their clocks may not have passed it.
    pub(crate) fn repeat_recent(&self) {
        let oldest = version_at(self.time.now_ms().saturating_sub(REPEATED_FOR_MS));
        let recent: Vec<_> = self.keyspaces.lock().values().filter(|floor| floor.get() > oldest).cloned().collect();
        for floor in recent {
            let nodes = &mut floor.others.lock().nodes;
            self.review(floor.id, nodes);
            nodes.keys().for_each(|node| self.send(*node, floor.id, floor.get(), false));
        }
    }

    /// Brings the nodes of a keyspace up to date, and decides which of them a write waits for.
    fn review(&self, keyspace: KeyspaceId, nodes: &mut BTreeMap<NodeId, OtherFloor>) {
        let map = self.routing.look();
        let mut hosts = BTreeSet::new();
        let mut leaders = BTreeSet::new();
        for partition in map.partitions_of(keyspace) {
            hosts.extend(partition.replicas().map(|replica| replica.node));
            match self.routing.leader(partition.id) {
                Some(leader) => leaders.extend([leader.node]),
                None => leaders.extend(partition.replicas().map(|replica| replica.node)),
            }
        }
        hosts.remove(&self.endpoint.me());

        nodes.retain(|node, _| hosts.contains(node));
        for node in &hosts {
            let is_far = self.liveness.round_trip(*node).is_some_and(|time| time >= FAR_FROM);
            let may_lead = (leaders.contains(node) || !is_far) && self.is_heard_by_any(*node, &hosts);
            nodes.entry(*node).or_default().is_awaited = may_lead;
        }
    }

    /// Whether this node hears `node`, or one of the `witnesses` says so.
    fn is_heard_by_any(&self, node: NodeId, witnesses: &BTreeSet<NodeId>) -> bool {
        let hears = |witness: &NodeId| {
            let told = self.conditions.told_by(*witness, |told| !told.may_miss_more && !told.unheard.contains(&node.0));
            told == Some(true) && self.liveness.is_heard(*witness)
        };
        !self.liveness.is_silent(node) || witnesses.iter().filter(|witness| **witness != node).any(hears)
    }

    fn send(&self, to: NodeId, keyspace: KeyspaceId, version: Version, is_answer: bool) {
        let message = FloorMessage { keyspace: keyspace.0, version, is_answer };
        let _repeated_if_lost = self.endpoint.cast(to, Kind::Floor, message.encode_to_vec().into());
    }

    fn take_answer(&self, floor: &KeyspaceFloor, from: NodeId, version: Version) {
        let mut others = floor.others.lock();
        let wanted = others.wanted;
        let Some(other) = others.nodes.get_mut(&from) else { return };
        other.confirmed = other.confirmed.max(version);

        // Entries were proposed while the announcement was under way.
        other.asked_at = (other.confirmed < wanted).then(Instant::now);
        if other.asked_at.is_some() {
            self.send(from, floor.id, wanted, false);
        }
        drop(others);
        floor.answered.notify_waiters();
    }
}

/// Receives the frames of [`Kind::Floor`].
struct FloorService(Weak<Floors>);

impl Service for FloorService {
    fn handle(&self, from: NodeId, body: Bytes, _reply: Reply) {
        let Some(floors) = self.0.upgrade() else { return };
        let message = match FloorMessage::decode(body) {
            Ok(message) => message,
            Err(error) => return tracing::error!(%from, %error, "a floor cannot be decoded; it is ignored"),
        };

        let floor = floors.of_keyspace(KeyspaceId(message.keyspace));
        if message.is_answer {
            floors.take_answer(&floor, from, message.version);
        } else {
            floor.own.fetch_max(message.version, Ordering::AcqRel);
            floors.send(from, floor.id, message.version, true);
        }
    }
}
