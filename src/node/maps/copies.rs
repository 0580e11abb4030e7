//! Waits until the nodes have a version of the map, for changes that must hold everywhere.
//!
//! The placement driver's leader sends each new map to all nodes. Any node can find out by itself which of them have it.
//! Perhaps the leader does not reach a node. So a node that lacks the map for long is [offered](super::offer) it from here,
//! and by other nodes that hear it.
//!
//! Invariant: the wait for a node ends early only if no node in contact hears it, or if its disk hangs.

use super::{
    offer::{ask, offer, offer_through},
    versions::Versions,
};
use crate::Node;
use futures_util::{StreamExt as _, stream};
use meridian_base::key::{KeyspaceId, NodeId};
use meridian_placement::{Map, diagnosis::Contact};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// How long [`map_where`] waits.
const SHOWN_WITHIN: Duration = Duration::from_secs(2);
/// Nodes that are asked at the same time.
const ASKED_MAX: usize = 128;
/// First pause before a node is asked again. It doubles each time.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(4);
/// The longest such pause, and the pause between two looks at whether a node is alive.
const ASK_PAUSE_MAX: Duration = Duration::from_millis(100);
/// Time after which a node that still lacks the map is offered it, and is offered it again.
const OFFER_EVERY: Duration = Duration::from_millis(500);
/// Other nodes that offer the map to one node at the same time. Not each of them may reach it.
const RELAYS_MAX: usize = 3;
/// Most time for the driver's leader to tell its version.
const DRIVER_VERSION_MAX: Duration = Duration::from_millis(1_500);

/// What a node must have done with a map.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Used,
    Saved,
}

/// One wait for one version of the map.
struct Wait<'a> {
    node: &'a Node,
    version: u64,
    stage: Stage,
    /// The latest answer of each node.
    answers: Mutex<BTreeMap<NodeId, Versions>>,
}

/// Waits until `holds` is true for the map of this node, but not for long. Returns the map.
pub async fn map_where(node: &Node, deadline: Instant, holds: impl Fn(&Map) -> bool) -> Arc<Map> {
    let shown = async {
        while let map = node.routing.map()
            && !holds(&map)
        {
            node.routing.newer_than(map.version()).await;
        }
    };
    let _late = timeout_at(deadline.min(Instant::now() + SHOWN_WITHIN), shown).await;
    node.routing.map()
}

/// A version of the map that has the effects of all commands that the placement driver has answered to this node. If its
/// leader does not tell its version, this is the version of this node's own map.
pub async fn version_after_commands(node: &Node, deadline: Instant) -> u64 {
    let mut of_driver = 0;
    if let Some(leader) = node.driver().last_answerer().filter(|leader| !node.liveness.is_silent(*leader)) {
        let answer = timeout_at(deadline.min(Instant::now() + DRIVER_VERSION_MAX), ask(node, leader)).await;
        of_driver = answer.ok().flatten().map_or(0, |versions| versions.of_driver);
    }
    of_driver.max(node.routing.look().version())
}

/// Waits until every node that may be alive has saved the map of this version, at most until `deadline`. Returns the nodes
/// of the cluster that have not confirmed it.
pub async fn nodes_behind(node: &Node, version: u64, deadline: Instant) -> Vec<NodeId> {
    let map = node.routing.map();
    let present = map.nodes().values().filter(|other| other.standing.is_present()).map(|other| other.id);
    Wait::new(node, version, Stage::Saved).for_all(present.collect(), deadline).await
}

/// Waits until no living member of a dropped keyspace takes it for the keyspace `name`, at most until `deadline`. Returns the
/// members that may still do so. `restored` is a dropped keyspace that is about to get this name.
pub async fn members_without_drop(
    node: &Node,
    name: &str,
    restored: Option<KeyspaceId>,
    deadline: Instant,
) -> Vec<NodeId> {
    let (version, members) = node.drops.of_name(name, restored);
    let map = node.routing.map();
    let is_present = |id: &NodeId| map.node(*id).is_some_and(|member| member.standing.is_present());
    let members = members.into_iter().filter(is_present).collect();
    let mut behind = Wait::new(node, version, Stage::Used).for_all(members, deadline).await;
    behind.retain(|id| may_be_alive(node, *id));
    behind
}

impl<'a> Wait<'a> {
    fn new(node: &'a Node, version: u64, stage: Stage) -> Self {
        Self { node, version, stage, answers: Mutex::default() }
    }

    /// Waits for these nodes. Returns those that have not reached the stage.
    async fn for_all(&self, mut nodes: Vec<NodeId>, deadline: Instant) -> Vec<NodeId> {
        let waits: Vec<_> = nodes.iter().map(|id| self.for_one(*id)).collect();
        let _late = timeout_at(deadline, stream::iter(waits).buffer_unordered(ASKED_MAX).count()).await;
        nodes.retain(|id| !self.has_reached(*id, self.stage));
        nodes
    }

    async fn for_one(&self, id: NodeId) {
        tokio::select! {
            biased;
            () = self.until_needless(id) => {}
            () = self.ask_directly(id) => {}
            () = self.ask_through_others(id) => {}
        }
    }

    fn has_reached(&self, id: NodeId, stage: Stage) -> bool {
        let versions = match id == self.node.id() {
            true => Versions::of(self.node),
            false => self.answers.lock().get(&id).copied().unwrap_or_default(),
        };
        // A node that receives nothing can still tell its version with its pings.
        let told = || self.node.conditions.told_by(id, |told| told.map_version).flatten().unwrap_or(0);
        match stage {
            Stage::Used => versions.used.max(told()) >= self.version,
            Stage::Saved => versions.saved >= self.version,
        }
    }

    /// Notes an answer. Returns whether the node has reached the stage.
    fn note(&self, id: NodeId, answer: Option<Versions>) -> bool {
        self.answers.lock().extend(answer.map(|versions| (id, versions)));
        self.has_reached(id, self.stage)
    }

    /// Returns when no answer of a node is needed, or none that would end the wait can come.
    async fn until_needless(&self, id: NodeId) {
        let node = self.node;
        let is_hung = || match id == node.id() {
            true => node.liveness.disk_hung_for().is_some(),
            false => node.conditions.is_hung(id),
        };
        let needs_no_more = || (self.stage == Stage::Used || is_hung()) && self.has_reached(id, Stage::Used);
        while may_be_alive(node, id) && !needs_no_more() {
            sleep(ASK_PAUSE_MAX).await;
        }
    }

    async fn ask_directly(&self, id: NodeId) {
        let mut pause = ASK_PAUSE_MIN;
        let mut offer_at = Instant::now() + OFFER_EVERY;
        loop {
            let offers = Instant::now() >= offer_at;
            let answer = if offers { offer(self.node, id, self.version).await } else { ask(self.node, id).await };
            if self.note(id, answer) {
                return;
            }
            if offers {
                offer_at = Instant::now() + OFFER_EVERY;
            }
            sleep(pause).await;
            pause = (2 * pause).min(ASK_PAUSE_MAX);
        }
    }

    async fn ask_through_others(&self, id: NodeId) {
        // A slow link needs this long for two answers.
        sleep(OFFER_EVERY + 2 * self.node.liveness.round_trip(id).unwrap_or_default()).await;
        loop {
            // A node that uses the map is reached, and only its disk is slow.
            let needs_help = id != self.node.id() && !self.answers.lock().get(&id).is_some_and(|it| self.is_used(it));
            let relays = if needs_help { hearers(self.node, id) } else { Vec::new() };
            let offers = relays.into_iter().take(RELAYS_MAX).map(|relay| self.ask_through(relay, id));
            let mut offers: stream::FuturesUnordered<_> = offers.collect();
            while let Some(has_reached) = offers.next().await {
                if has_reached {
                    return;
                }
            }
            sleep(OFFER_EVERY).await;
        }
    }

    const fn is_used(&self, versions: &Versions) -> bool {
        versions.used >= self.version
    }

    /// Asks through `relay` for as long as the node answers there and uses the map. Returns whether it has reached the stage.
    async fn ask_through(&self, relay: NodeId, id: NodeId) -> bool {
        loop {
            let answer = offer_through(self.node, relay, id, self.version).await;
            if self.note(id, answer) {
                return true;
            }
            if !answer.is_some_and(|versions| self.is_used(&versions)) {
                return false;
            }
            sleep(ASK_PAUSE_MAX).await;
        }
    }
}

/// Whether this node or another one hears a node, or it is too early to say.
fn may_be_alive(node: &Node, id: NodeId) -> bool {
    !matches!(node.liveness.contact_of(id), Contact::Silent { .. }) || !hearers(node, id).is_empty()
}

/// The other nodes in contact that have lately said that they hear a node.
fn hearers(node: &Node, id: NodeId) -> Vec<NodeId> {
    let hears = |other: &NodeId| {
        let told = node.conditions.of(*other, true);
        told.hears_the_rest && told.unheard.is_some_and(|unheard| !unheard.contains(&id))
    };
    let map = node.routing.map();
    let others = map.nodes().values().filter(|other| other.standing.is_present()).map(|other| other.id);
    others.filter(|other| ![id, node.id()].contains(other) && node.liveness.is_heard(*other)).filter(hears).collect()
}
