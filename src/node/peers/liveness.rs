//! Which nodes this one is in contact with, and whether a group may have a quorum.
//!
//! A node pings others four times a second, and says whether its memory or its disk is full. Any message counts as contact.
//!
//! In a large cluster, a node hears only those that it [watches](super::watched). So silence does not mean death:
//!
//! | question | answer | for |
//! |---|---|---|
//! | [`Liveness::may_answer`], [`Liveness::quorum_lost`] | from this node's own pings; it begins to watch the node | requests |
//! | [`Liveness::is_alive`], [`Liveness::is_silent`] | also from [hearsay](super::hearsay); without any, both are false | diagnosis, placement |
//! | [`Liveness::until_current`] | watches the nodes, and waits until this node knows by itself | commands that give up a node |
//!
//! This only decides how long a request waits and which error it gets: `NO_QUORUM` at once, or `LEADER_UNKNOWN` while
//! an election may still succeed. Correctness depends on Raft alone.

use super::{hearsay::Hearsay, watched::Watched};
use crate::limits::full::Full;
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId, Replica},
    plant::{Bug, planted},
};
use meridian_placement::{self as placement, Health, diagnosis::Contact};
use meridian_transport::{
    Kind,
    endpoint::{Endpoint, Reply, Service},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Pause between two pings.
pub(crate) const PING_EVERY: Duration = Duration::from_millis(250);
/// A node that has sent nothing for this long is out of contact.
pub const CONTACT_LOST_AFTER: Duration = Duration::from_millis(1_000);
/// If a node pings this late, its threads or its whole machine were paused. It may not have read yet what the others
/// sent meanwhile.
const PAUSED_AFTER: Duration = PING_EVERY.saturating_mul(2);

/// A node that has just started may need this long until it has heard from all others.
const CONNECTING: Duration = Duration::from_secs(3);

/// Body of a ping from a node whose memory is full. A node of 0.8 also sends it after each [`DISK_FULL`].
const FULL: &[u8] = &[1];
/// Body of a ping from a node whose disk is full.
const DISK_FULL: &[u8] = &[2];

/// A node that a request has needed is watched for this long.
const NEEDED_FOR: Duration = Duration::from_secs(10);
/// The same after [`Liveness::until_current`]. Its callers go on to watch the silence.
const EXAMINED_FOR: Duration = Duration::from_secs(60);

/// A node is out of reach when it has said for this long that it does not hear this one. After a start or a pause, it says so
/// for about a round trip and the time to connect.
const UNREACHED_AFTER: Duration = Duration::from_secs(3);

/// What is known of a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Alive,
    Silent(Duration),
    /// This node does not watch it, and has no news of it.
    Unknown,
}

/// What this node knows about the others.
#[derive(Clone)]
pub struct Liveness {
    endpoint: Arc<Endpoint>,
    started: Instant,
    /// Nodes that are full, each with the time at which it last said that its disk is.
    full: Arc<Mutex<BTreeMap<NodeId, Option<Instant>>>>,
    own_pings: Arc<Mutex<OwnPings>>,
    /// For how long the disk of this node has hung; 0 if it does not hang.
    hung_ms: Arc<AtomicU64>,
    watched: Arc<Mutex<Watched>>,
    /// Nodes that are heard here but do not hear this one, and since when.
    unreached: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    pub(crate) hearsay: Arc<Hearsay>,
}

/// When this node sent pings, which shows whether it was paused.
struct OwnPings {
    last: Instant,
    /// The first ping after the latest pause, or the start of the node.
    running_since: Instant,
}

impl OwnPings {
    fn record(&mut self) {
        let now = Instant::now();
        if now - self.last > PAUSED_AFTER {
            self.running_since = now;
        }
        self.last = now;
    }

    /// How long this node has run without a pause.
    fn running_for(&self) -> Duration {
        if self.last.elapsed() > PAUSED_AFTER { Duration::ZERO } else { self.running_since.elapsed() }
    }
}

impl Liveness {
    /// Watches the messages that arrive at `endpoint`.
    #[must_use]
    pub fn new(endpoint: Arc<Endpoint>) -> Self {
        let started = Instant::now();
        let own_pings = Arc::new(Mutex::new(OwnPings { last: started, running_since: started }));
        Self {
            endpoint,
            started,
            full: Arc::default(),
            own_pings,
            hung_ms: Arc::default(),
            watched: Arc::default(),
            unreached: Arc::default(),
            hearsay: Arc::default(),
        }
    }

    /// Time since the last message from `node`. Zero for this node itself, `None` if there was no message yet.
    #[must_use]
    pub fn contact(&self, node: NodeId) -> Option<Duration> {
        if node == self.endpoint.me() { Some(Duration::ZERO) } else { self.endpoint.last_contact(node) }
    }

    /// The round trip to another node, if this one hears it.
    #[must_use]
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.contact(node).filter(|silence| node != self.endpoint.me() && *silence < CONTACT_LOST_AFTER)?;
        self.endpoint.link(node).figures().round_trip
    }

    /// For how long a sync of this node has not returned, if its disk hangs.
    #[inline]
    #[must_use]
    pub fn disk_hung_for(&self) -> Option<Duration> {
        Some(self.hung_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0).map(Duration::from_millis)
    }

    pub(crate) fn set_disk_hung_for(&self, time: Option<Duration>) {
        self.hung_ms.store(time.unwrap_or_default().as_millis() as u64, Ordering::Relaxed);
    }

    /// For how long this node has waited for a message from `node` in vain.
    fn missed_for(&self, node: NodeId) -> Duration {
        let silence = self.contact(node).unwrap_or_else(|| self.started.elapsed());
        if planted(Bug::UnwatchedCountsAsDead) { silence } else { silence.min(self.watched.lock().time_of(node)) }
    }

    fn presence(&self, node: NodeId) -> Presence {
        let contact = self.contact(node);
        if contact.is_some_and(|silence| silence < CONTACT_LOST_AFTER) {
            return Presence::Alive;
        }
        let missed_for = self.missed_for(node);
        let told = self.hearsay.of(node, |news, age| news.silent_ms.map(|ms| Duration::from_millis(ms) + age));
        match told {
            Some(Some(told)) => Presence::Silent(told.min(contact.unwrap_or(told)).max(missed_for)),
            _ if missed_for >= CONTACT_LOST_AFTER || !self.watched.lock().is_in_use() => Presence::Silent(missed_for),
            Some(None) => Presence::Alive,
            None => Presence::Unknown,
        }
    }

    /// For how long `node` is known to be silent: since its last message, or since this node began to listen.
    #[must_use]
    pub fn silence(&self, node: NodeId) -> Duration {
        if let Presence::Silent(silence) = self.presence(node) { silence } else { self.missed_for(node) }
    }

    /// Time since this node, or the placement driver, has last heard from `node`. `None`: that is not known.
    #[must_use]
    pub fn last_heard(&self, node: NodeId) -> Option<Duration> {
        let told = self
            .hearsay
            .of(node, |news, age| news.silent_ms.map_or(Duration::ZERO, |ms| Duration::from_millis(ms) + age));
        let own = self.contact(node);
        own.filter(|silence| *silence < CONTACT_LOST_AFTER).or_else(|| own.into_iter().chain(told).min())
    }

    /// Whether `node` is known to be in contact.
    #[must_use]
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.presence(node) == Presence::Alive
    }

    /// Whether `node` is known to be out of contact.
    #[must_use]
    pub fn is_silent(&self, node: NodeId) -> bool {
        matches!(self.presence(node), Presence::Silent(_))
    }

    /// For how long the messages of this node have not reached a node that is heard here, if that is more than a moment.
    pub(crate) fn unreached_for(&self, node: NodeId) -> Option<Duration> {
        self.unreached.lock().get(&node).map(Instant::elapsed).filter(|time| *time >= UNREACHED_AFTER)
    }

    pub(crate) fn set_unreached(&self, nodes: impl Iterator<Item = NodeId>) {
        let mut unreached = self.unreached.lock();
        *unreached = nodes.map(|node| (node, unreached.get(&node).copied().unwrap_or_else(Instant::now))).collect();
    }

    /// For how long `node` has been out of contact in one direction or both. `None`: it can take replicas.
    pub(crate) fn absence(&self, node: NodeId) -> Option<Duration> {
        if self.is_alive(node) { self.unreached_for(node) } else { Some(self.silence(node)) }
    }

    /// Whether a request to `node` is worth sending. From now on, this node watches it for a while.
    #[must_use]
    pub fn may_answer(&self, node: NodeId) -> bool {
        let hears_all = !self.need(node, NEEDED_FOR);
        if hears_all { self.is_alive(node) } else { self.missed_for(node) < CONTACT_LOST_AFTER }
    }

    /// Watches a node for this long. Returns false if all nodes are watched anyway.
    fn need(&self, node: NodeId, time: Duration) -> bool {
        let mut watched = self.watched.lock();
        if node != self.endpoint.me() {
            watched.need(node, time);
        }
        watched.is_in_use()
    }

    /// Watches `nodes`, and waits until each has sent a message since this call, or is out of contact. A node that has died
    /// a moment ago is still in contact, so this takes about a second then.
    pub async fn until_current(&self, nodes: &[NodeId]) {
        for node in nodes {
            self.need(*node, EXAMINED_FOR);
        }
        // The last messages of a dead node may still be on their way.
        let round_trip = nodes.iter().filter_map(|node| self.round_trip(*node)).max().unwrap_or_default();
        sleep(CONTACT_LOST_AFTER / 5 + round_trip / 2).await;
        let asked = Instant::now();
        let has_sent = |node: &NodeId| self.contact(*node).is_some_and(|silence| silence <= asked.elapsed());
        while nodes.iter().any(|node| !has_sent(node) && self.may_answer(*node)) {
            sleep(CONTACT_LOST_AFTER / 50).await;
        }
    }

    /// Says which nodes this one keeps in contact with. Unless the cluster `is_large`, these are all.
    pub(crate) fn set_partners(&self, partners: &BTreeSet<NodeId>, is_large: bool) {
        let mut watched = self.watched.lock();
        if is_large || watched.is_in_use() {
            watched.set_partners(partners, self.started);
            drop(watched);
            self.full.lock().retain(|node, _| self.is_alive(*node));
        }
    }

    /// In a large cluster: the nodes to ping, each with whether it is asked for pings in turn.
    pub(crate) fn listeners(&self) -> BTreeMap<NodeId, bool> {
        self.watched.lock().listeners()
    }

    /// Takes a ping of a large cluster.
    pub(crate) fn receive_beat(&self, from: NodeId, full: Option<Full>, wants_pings: bool) {
        if wants_pings {
            self.watched.lock().note_asker(from);
        }
        match full {
            Some(full) => self.full.lock().insert(from, (full == Full::Disk).then(Instant::now)),
            None => self.full.lock().remove(&from),
        };
    }

    /// Whether a node is to get pings and maps. A removed node gets them for as long as its process runs. It must learn
    /// of its removal, and it still answers clients: without pings, it would report the other nodes as lost.
    pub(crate) fn listens(&self, node: &placement::Node) -> bool {
        node.standing.is_present() || self.is_alive(node.id)
    }

    /// How long this node has run.
    #[must_use]
    pub fn runs_for(&self) -> Duration {
        self.started.elapsed()
    }

    /// Whether the messages of a node arrive, for the diagnosis. A node that has just started or was paused does not
    /// conclude from silence that another one is lost.
    pub(crate) fn contact_of(&self, node: NodeId) -> Contact {
        let presence = self.presence(node);
        if presence == Presence::Alive {
            return Contact::Heard;
        }
        let has_never_been_heard = self.contact(node).is_none();
        let is_connecting = has_never_been_heard && self.runs_for() < CONNECTING;
        if is_connecting || self.own_pings.lock().running_for() < CONTACT_LOST_AFTER {
            return Contact::NotYet;
        }
        match presence {
            Presence::Silent(silence) => Contact::Silent { for_ms: silence.as_millis() as u64 },
            // It has just joined, or the placement driver has just started.
            _ if self.hearsay.of(self.endpoint.me(), |_, _| ()).is_some() || !self.missed_for(node).is_zero() => {
                Contact::NotYet
            }
            _ => Contact::Unwatched,
        }
    }

    /// The health of these nodes in the form that the planner needs.
    #[must_use]
    pub fn known(&self, nodes: impl IntoIterator<Item = NodeId>) -> placement::Liveness {
        let health = |id: NodeId| match self.absence(id) {
            None => Health::Alive { for_ms: placement::liveness::ALIVE_AFTER_MS },
            Some(absence) => Health::Silent { for_ms: absence.as_millis() as u64 },
        };
        nodes.into_iter().map(|id| (id, health(id))).collect()
    }

    /// Whether too few of `members` are in contact for a quorum. False if `members` is empty, because they are not
    /// known yet, and if this node was started or paused within the last second.
    #[must_use]
    pub fn quorum_lost(&self, members: &[Replica]) -> bool {
        if members.is_empty() || self.own_pings.lock().running_for() < CONTACT_LOST_AFTER {
            return false;
        }
        for member in members {
            self.need(member.node, NEEDED_FOR);
        }
        let alive = members.iter().filter(|member| self.missed_for(member.node) < CONTACT_LOST_AFTER).count();
        alive < members.len() / 2 + 1
    }

    /// One of the members that is full, other than this node. Full disks count only `with_disks`.
    pub(crate) fn full_among(&self, members: &[Replica], with_disks: bool) -> Option<(NodeId, Full)> {
        let alive = members.iter().map(|member| member.node).filter(|node| self.is_alive(*node));
        alive.filter_map(|node| Some((node, self.full(node)?))).find(|(_, full)| with_disks || *full != Full::Disk)
    }

    /// Whether the memory or the disk of any other node is full.
    pub(crate) fn is_any_full(&self) -> bool {
        !self.full.lock().is_empty()
    }

    /// What is full on another node.
    pub(crate) fn full(&self, node: NodeId) -> Option<Full> {
        let told = || self.hearsay.of(node, |news, _| Full::of_number(news.full)).filter(|_| !self.is_heard(node));
        told().unwrap_or_else(|| self.full.lock().get(&node).copied().map(what_is_full))
    }

    /// Whether this node gets the pings of `node` itself.
    pub(crate) fn is_heard(&self, node: NodeId) -> bool {
        self.missed_for(node) < CONTACT_LOST_AFTER && self.watched.lock().time_of(node) >= CONTACT_LOST_AFTER
    }

    /// Pings `nodes` once. `full` says what is full on this node. Must be called every `PING_EVERY`.
    pub fn ping(&self, nodes: impl IntoIterator<Item = NodeId>, full: Option<Full>) {
        self.own_pings.lock().record();
        let body = Bytes::from_static(match full {
            Some(Full::Memory) => FULL,
            Some(Full::Disk) => DISK_FULL,
            None => &[],
        });
        for node in nodes {
            if node != self.endpoint.me() {
                // If the ping is lost, the other node notices the silence.
                let _lost = self.endpoint.cast(node, Kind::Ping, body.clone());
            }
        }
    }

    /// The error for a request to a partition without a leader: `NO_QUORUM` with the members and their last contact, or
    /// `LEADER_UNKNOWN` while an election may still succeed.
    #[must_use]
    pub fn no_leader(&self, partition: PartitionId, members: &[Replica], outcome: Option<Outcome>) -> Error {
        let contacts: Vec<String> = members
            .iter()
            .map(|member| match self.contact(member.node) {
                Some(silence) if silence.is_zero() => format!("{} (this node)", member.node),
                Some(silence) => format!("{} heard {} ms ago", member.node, silence.as_millis()),
                None => format!("{} never heard", member.node),
            })
            .collect();
        let lost = self.quorum_lost(members);
        let need = members.len() / 2 + 1;
        let mut error = if lost {
            Error::new(
                ErrorKind::NoQuorum,
                format!(
                    "partition {partition} needs {need} of its {} members and has too few in contact: {}; restart the \
                     missing nodes; EVENTUAL reads are still answered",
                    members.len(),
                    contacts.join(", ")
                ),
            )
            .retry_after(500)
        } else {
            let why = match self.disk_hung_for() {
                Some(_) => format!("the disk of {} hangs or has lost files", self.endpoint.me()),
                None => "an election is under way".to_owned(),
            };
            Error::new(ErrorKind::LeaderUnknown, format!("partition {partition} has no leader at the moment; {why}"))
                .retry_after(100)
        };
        error = error.with("partition", partition.0).with("members", contacts.join(", "));
        error.outcome = outcome;
        error
    }
}

fn what_is_full(disk_full_at: Option<Instant>) -> Full {
    if disk_full_at.is_some_and(|at| at.elapsed() < 2 * CONTACT_LOST_AFTER) { Full::Disk } else { Full::Memory }
}

/// Receives pings. The endpoint records the contact; the body says whether the sender is full.
pub(crate) struct PingService(pub(crate) Liveness);

impl Service for PingService {
    fn handle(&self, from: NodeId, body: Bytes, _reply: Reply) {
        // The sender does not know yet that the cluster is large, and expects pings from all.
        self.0.watched.lock().note_asker(from);
        let mut full = self.0.full.lock();
        match &*body {
            FULL => drop(full.entry(from).or_default()),
            DISK_FULL => drop(full.insert(from, Some(Instant::now()))),
            _ => drop(full.remove(&from)),
        }
    }
}

impl std::fmt::Debug for Liveness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Liveness").field("me", &self.endpoint.me()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::ReplicaId;
    use meridian_transport::memory::MemoryNetwork;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_was_paused_does_not_conclude_that_the_others_are_lost() {
        let endpoint = Endpoint::new(NodeId(1), MemoryNetwork::new(1).port(NodeId(1)));
        let liveness = Liveness::new(endpoint);
        let members = [1, 2, 3].map(|n| Replica { id: ReplicaId(n), node: NodeId(n) });
        let run = async |pings| {
            for _ in 0..pings {
                sleep(PING_EVERY).await;
                liveness.ping([], None);
            }
        };
        run(3).await;
        assert!(!liveness.quorum_lost(&members), "it has run for less than a second");
        run(1).await;
        assert!(liveness.quorum_lost(&members));
        sleep(CONTACT_LOST_AFTER * 2).await;
        assert!(!liveness.quorum_lost(&members), "it was paused and has not even pinged");
        liveness.ping([], None);
        assert!(!liveness.quorum_lost(&members), "it has just continued");
        run(4).await;
        assert!(liveness.quorum_lost(&members));
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_only_while_a_node_is_watched() {
        let liveness = Liveness::new(Endpoint::new(NodeId(1), MemoryNetwork::new(1).port(NodeId(1))));
        let (partner, other) = (NodeId(2), NodeId(3));
        let run = async |pings| {
            for _ in 0..pings {
                liveness.set_partners(&[partner].into(), true);
                liveness.ping([], None);
                sleep(PING_EVERY).await;
            }
        };
        run(40).await;
        assert!(liveness.is_silent(partner) && !liveness.may_answer(partner));
        assert_eq!((liveness.contact_of(other), liveness.silence(other)), (Contact::Unwatched, Duration::ZERO));
        let told =
            |silent_ms| vec![super::super::messages::NodeNews { node: other.0, silent_ms, ..Default::default() }];
        liveness.hearsay.receive(told(None), true);
        assert!(liveness.is_alive(other));
        liveness.hearsay.receive(told(Some(5_000)), true);
        assert!(liveness.is_silent(other) && liveness.may_answer(other), "requests do not rely on the driver");
        liveness.hearsay.receive(told(None), true);
        liveness.until_current(&[other]).await;
        assert!(liveness.is_silent(other) && !liveness.may_answer(other), "this node has looked by itself");
        run(4 * 61).await;
        assert_eq!((liveness.contact_of(other), liveness.listeners().len()), (Contact::Unwatched, 1));
    }
}
