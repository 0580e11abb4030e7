//! Makes the versions of a watched keyspace agree with real time, so that a watch never gets a later write first.
//!
//! Each node keeps a *floor* for the keyspace, and the writes of all its partitions get higher versions. Floors are like a register
//! with quorums and read leases:
//!
//! | a leader | first |
//! |---|---|
//! | acknowledges a write | raises the floors of a quorum of each partition to its version, and those of all nodes that hold its lease |
//! | gives a write its version | reads the floors of a quorum of each partition, unless it holds the leases of all other nodes |
//!
//! One message, the *announcement*, raises a floor, reads it and asks for a lease. A leader sends it when it proposes an entry, so the
//! round trip overlaps with the log round. Pings renew the leases for some seconds after the last write.
//!
//! Two groups of nodes that exchange no message can order their writes only by clocks. So while the quorum of another partition is
//! silent, a node holds the offset of its [clock](super::time), and a write waits until all clocks have passed its version. That is
//! Spanner's commit wait, and assumes only that the clocks keep their rates. A quorum that is heard, but answers very late, counts as
//! silent, too. The pings of its nodes tell their clocks then, so no offset is held.
//!
//! A node that restarts neither uses nor tells a floor before the clocks have passed its old one, unless it has
//! [stored](super::stored_floors) that. The clocks may have been set back, so it also waits until its replicas have applied their logs.

use super::{
    floor_hosts::{Announcement, FLOOR_LEASE, FloorHosts, FloorNeed, QuorumsMet, REPEAT_AFTER, VoterNodes},
    stored_floors::{StoredFloors, UNSTORED_AHEAD_MS},
    time::NodeTime,
};
use crate::peers::liveness::{CONTACT_LOST_AFTER, Liveness};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    feature::{ClusterLevel, Level},
    key::{KeyspaceId, NodeId, PartitionId, VERSION_COUNTER_BITS, Version, version_at},
    plant::{Bug, planted},
};
use meridian_client::routing::Routing;
use meridian_log::LogEngine;
use meridian_placement::Partition;
use meridian_transport::{
    Kind,
    endpoint::{Endpoint, Reply, Service},
};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout_at},
};

/// A clock can go back by 12 ms at each ping: six times between its last notice and the moment when its node notices the silence.
/// That leaves 25 ms for the drift of the clocks.
const CLOCK_MARGIN_MS: u64 = 100;
/// After this time, all clocks have passed the floors that an earlier process of this node has not stored.
const UNSTORED_PASSED_AFTER: Duration = Duration::from_millis(UNSTORED_AHEAD_MS + CLOCK_MARGIN_MS);
/// Pings renew the leases of a node for this long after its last write.
const RENEWED_FOR: Duration = Duration::from_secs(10);

/// The body of [`Kind::Floor`]. Never change the number or the type of a field.
#[derive(Clone, PartialEq, prost::Message)]
struct FloorMessage {
    #[prost(uint64, tag = "1")]
    keyspace: u64,
    /// In an announcement, the version that the receiver's floor must reach. In an answer, that floor.
    #[prost(fixed64, tag = "2")]
    version: Version,
    #[prost(bool, tag = "3")]
    is_answer: bool,
    /// The number of the announcement.
    #[prost(fixed64, tag = "4")]
    number: u64,
    /// Asks for a lease, or grants it. An announcement without it ends the sender's lease.
    #[prost(bool, tag = "5")]
    has_lease: bool,
    /// In an announcement, the version of the map from which the sender knows the nodes of the keyspace.
    #[prost(uint64, tag = "6")]
    map_version: u64,
}

/// The floors of one node.
pub(crate) struct Floors {
    endpoint: Arc<Endpoint>,
    routing: Arc<Routing>,
    liveness: Liveness,
    time: Arc<NodeTime>,
    stored: Arc<StoredFloors>,
    started_at: Instant,
    keyspaces: Mutex<BTreeMap<KeyspaceId, Arc<KeyspaceFloor>>>,
    /// The keyspaces whose floors may lack versions from before the start. `None` stands for all.
    starting: Mutex<Option<BTreeSet<KeyspaceId>>>,
    /// False from the moment when the node begins to stop.
    uses_leases: AtomicBool,
}

/// The floor of one keyspace on this node, and what is known of those on other nodes.
pub(crate) struct KeyspaceFloor {
    id: KeyspaceId,
    own: AtomicU64,
    state: Mutex<FloorState>,
    answered: Notify,
}

struct FloorState {
    hosts: FloorHosts,
    /// The version of the map that `hosts` follows.
    map_version: u64,
    /// When this node has last needed the others for a write.
    written_at: Option<Duration>,
}

impl KeyspaceFloor {
    pub(crate) fn get(&self) -> Version {
        self.own.load(Ordering::SeqCst)
    }

    /// Returns the new floor.
    fn raise(&self, version: Version) -> Version {
        self.own.fetch_max(version, Ordering::SeqCst).max(version)
    }
}

impl Floors {
    /// Answers the announcements of other nodes from now on.
    pub(crate) fn start(
        endpoint: &Arc<Endpoint>,
        routing: &Arc<Routing>,
        liveness: &Liveness,
        time: &Arc<NodeTime>,
        engine: &Arc<dyn LogEngine>,
    ) -> Arc<Self> {
        let floors = Arc::new(Self {
            endpoint: Arc::clone(endpoint),
            routing: Arc::clone(routing),
            liveness: liveness.clone(),
            time: Arc::clone(time),
            stored: StoredFloors::load(engine, routing),
            started_at: Instant::now(),
            keyspaces: Mutex::default(),
            starting: Mutex::new(None),
            uses_leases: AtomicBool::new(true),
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

        let hosts = FloorHosts::new(self.endpoint.me(), version_at(self.time.now_ms()));
        let state = Mutex::new(FloorState { hosts, map_version: 0, written_at: None });
        let own = self.stored.bound_of(id).into();
        let floor = Arc::new(KeyspaceFloor { id, own, state, answered: Notify::new() });
        keyspaces.insert(id, Arc::clone(&floor));
        floor
    }

    /// Whether the floor has the version of each write that was acknowledged until now. If not, a write must [`Self::read`] first.
    pub(crate) fn is_current(&self, floor: &KeyspaceFloor) -> bool {
        !self.is_starting(floor) && self.has_leases(&self.state_of(floor)) || planted(Bug::FloorNotRead)
    }

    fn has_leases(&self, state: &FloorState) -> bool {
        self.uses_leases.load(Ordering::SeqCst) && state.hosts.has_all_leases(self.time.elapsed())
    }

    /// Raises the floor to the version of each write that was acknowledged until now, for a write to `partition`.
    ///
    /// # Errors
    /// `NO_QUORUM` at the deadline.
    pub(crate) async fn read(
        &self,
        floor: &KeyspaceFloor,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<(), Error> {
        while self.is_starting(floor) && Instant::now() < deadline {
            sleep_until(deadline.min(Instant::now() + REPEAT_AFTER)).await;
        }

        let need = self.state_of(floor).hosts.want_answers();
        let is_done = |state: &FloorState| {
            self.has_leases(state) || self.quorums_met(state, partition, need) != QuorumsMet::NotYet
        };
        if !self.is_starting(floor) && self.ask_until(floor, deadline, is_done).await {
            return Ok(());
        }

        let message = format!(
            "partition {partition} is watched, so a write needs the latest version of its keyspace, and too few nodes have \
             told that in time; run `meridian doctor`"
        );
        Err(Error::new(ErrorKind::NoQuorum, message).outcome(Outcome::NotApplied))
    }

    /// Asks the other nodes to raise their floors to this version.
    pub(crate) fn announce(&self, floor: &KeyspaceFloor, version: Version) {
        let state = &mut *self.state_of(floor);
        state.hosts.want_version(version);
        self.send_due(floor, state);
    }

    /// Returns when all writes that begin from now on get higher versions than this write to `partition`.
    ///
    /// # Errors
    /// `OUTCOME_UNKNOWN` at the deadline.
    pub(crate) async fn pass(
        &self,
        floor: &KeyspaceFloor,
        partition: PartitionId,
        version: Version,
        deadline: Instant,
    ) -> Result<(), Error> {
        if planted(Bug::FloorNotRaised) {
            return Ok(());
        }
        floor.raise(version);
        self.state_of(floor).hosts.want_version(version);

        // A lease that is granted from now on comes with the new floor.
        let leases_end = self.time.elapsed() + FLOOR_LEASE;
        let passed_ms = (version >> VERSION_COUNTER_BITS) + CLOCK_MARGIN_MS;
        let is_done = |state: &FloorState| {
            if !self.stored.outlasts_restart(floor.id, version, self.time.now_ms()) {
                return false;
            }

            let now = self.time.elapsed();
            let awaits_holder = now < leases_end && state.hosts.holders_below(version, now).next().is_some();
            match self.quorums_met(state, partition, FloorNeed::Raise(version)) {
                QuorumsMet::All => !awaits_holder,
                QuorumsMet::AllInReach => !awaits_holder && self.time.earliest_settled_ms() >= passed_ms,
                QuorumsMet::NotYet => false,
            }
        };
        if self.ask_until(floor, deadline, is_done).await {
            return Ok(());
        }

        let message = format!(
            "partition {partition} is watched, so the other partitions of its keyspace must learn the version of a write, and \
             have not in time; run `meridian doctor`, and retry with the same session and sequence"
        );
        Err(Error::new(ErrorKind::OutcomeUnknown, message).outcome(Outcome::Unknown))
    }

    /// Sends and repeats announcements for a write. Returns false at the deadline.
    async fn ask_until(&self, floor: &KeyspaceFloor, deadline: Instant, is_done: impl Fn(&FloorState) -> bool) -> bool {
        loop {
            let mut answered = pin!(floor.answered.notified());
            answered.as_mut().enable();
            {
                let state = &mut *self.state_of(floor);
                state.written_at = Some(self.time.elapsed());
                self.send_due(floor, state);
                if is_done(state) {
                    return true;
                }
            }

            let now = Instant::now();
            if now >= deadline {
                return false;
            }
            let _silent = timeout_at(deadline.min(now + REPEAT_AFTER), answered).await;
        }
    }

    /// The quorum of the write's own partition is never left out. To a node that was paused, all others look silent.
    fn quorums_met(&self, state: &FloorState, own: PartitionId, need: FloorNeed) -> QuorumsMet {
        let is_silent = |node| self.liveness.silence(node) >= CONTACT_LOST_AFTER;
        let has_own_met = || {
            let map = self.routing.look();
            map.partition(own).into_iter().flat_map(voters_of).any(|voters| state.hosts.has_quorum_met(&voters, need))
        };

        match state.hosts.quorums_met(need, self.time.elapsed(), is_silent) {
            QuorumsMet::AllInReach if !has_own_met() => QuorumsMet::NotYet,
            met => met,
        }
    }

    /// Renews leases, and repeats lost announcements. To be called with each ping, with the times of the watched replicas.
    pub(crate) fn keep_up(&self, watched: impl Iterator<Item = (PartitionId, Version)>) {
        let mut floors = BTreeMap::new();
        for (floor, time) in watched.filter_map(|(id, time)| Some((self.of_partition(id)?, time))) {
            floor.raise(time);
            floors.insert(floor.id, floor);
        }

        let now = self.time.elapsed();
        let mut is_divided = false;
        for floor in floors.values() {
            let state = &mut *self.state_of(floor);
            state.hosts.forget_former_hosts(now);
            if state.written_at.is_some_and(|at| now < at + RENEWED_FOR) {
                state.hosts.want_answers();
            }
            self.send_due(floor, state);
            is_divided |= state.hosts.is_divided(|node| self.liveness.absence(node).is_some());
        }
        self.time.hold_offset(is_divided && !planted(Bug::DividedClockSlews));
    }

    fn is_starting(&self, floor: &KeyspaceFloor) -> bool {
        self.starting.lock().as_ref().is_none_or(|starting| starting.contains(&floor.id))
    }

    pub(crate) fn is_any_starting(&self) -> bool {
        self.starting.lock().as_ref().is_none_or(|starting| !starting.is_empty())
    }

    /// Says that the floors of all other keyspaces have the versions from before the start.
    pub(crate) fn end_start_except(&self, mut keyspaces: BTreeSet<KeyspaceId>) {
        if self.started_at.elapsed() < UNSTORED_PASSED_AFTER {
            return;
        }

        let mut starting = self.starting.lock();
        keyspaces.retain(|id| starting.as_ref().is_none_or(|before| before.contains(id)));
        *starting = Some(keyspaces);
    }

    /// Ends this node's leases, so that no write waits for them when it has stopped.
    pub(crate) fn end_leases(&self) {
        self.uses_leases.store(false, Ordering::SeqCst);
        let floors: Vec<_> = self.keyspaces.lock().values().cloned().collect();
        for floor in floors.iter().filter(|floor| floor.state.lock().written_at.is_some()) {
            let state = &mut *self.state_of(floor);
            state.hosts.want_answers();
            self.send_due(floor, state);
        }
    }

    /// Locks the state of a floor, and brings its nodes up to date.
    fn state_of<'a>(&self, floor: &'a KeyspaceFloor) -> MutexGuard<'a, FloorState> {
        let mut state = floor.state.lock();
        let map = self.routing.look();
        if state.map_version != map.version() {
            let hosts = map.partitions_of(floor.id).flat_map(Partition::replicas).map(|replica| replica.node).collect();
            let voters: BTreeSet<_> = map.partitions_of(floor.id).flat_map(voters_of).collect();
            state.hosts.set_nodes(hosts, voters, self.time.elapsed());
            state.map_version = map.version();
        }
        state
    }

    fn send_due(&self, floor: &KeyspaceFloor, state: &mut FloorState) {
        let has_lease = self.uses_leases.load(Ordering::SeqCst);
        let map_version = state.map_version;
        state.hosts.send_due(self.time.elapsed(), |Announcement { to, number, version }| {
            let keyspace = floor.id.0;
            self.send(to, &FloorMessage { keyspace, version, is_answer: false, number, has_lease, map_version });
        });
    }

    fn send(&self, to: NodeId, message: &FloorMessage) {
        let _repeated_if_lost = self.endpoint.cast(to, Kind::Floor, message.encode_to_vec().into());
    }

    /// The sender repeats an announcement that gets no answer.
    fn take_announcement(&self, floor: &KeyspaceFloor, from: NodeId, announcement: &FloorMessage) {
        if self.is_starting(floor) {
            floor.raise(announcement.version);
            return;
        }

        let mut state = self.state_of(floor);
        if !announcement.has_lease {
            state.hosts.end_lease(from);
        }
        // With an older map, the sender may not know all nodes whose leases it needs.
        let may_have_lease = announcement.has_lease && announcement.map_version >= state.map_version;
        let has_lease = may_have_lease && state.hosts.grant_lease(from, self.time.elapsed());
        drop(state);

        // Read after the grant, so that each write here is in the answer or waits for the holder.
        let version = floor.raise(announcement.version);
        if self.stored.outlasts_restart(floor.id, version, self.time.now_ms()) {
            self.send(from, &FloorMessage { version, is_answer: true, has_lease, map_version: 0, ..*announcement });
        }
    }

    fn take_answer(&self, floor: &KeyspaceFloor, from: NodeId, answer: &FloorMessage) {
        floor.raise(answer.version);
        let mut state = self.state_of(floor);
        state.hosts.take_answer(from, answer.number, answer.version, answer.has_lease);

        // Entries may have been proposed while the announcement was under way.
        self.send_due(floor, &mut state);
        drop(state);
        floor.answered.notify_waiters();
    }
}

/// The voters of a partition. While it moves, its group may have the old ones or the new ones.
fn voters_of(partition: &Partition) -> impl Iterator<Item = VoterNodes> {
    let groups = [&partition.members, &partition.target].into_iter().filter(|replicas| !replicas.is_empty());
    groups.map(|replicas| replicas.iter().map(|replica| replica.node).collect())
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
            floors.take_answer(&floor, from, &message);
        } else {
            floors.take_announcement(&floor, from, &message);
        }
    }
}
