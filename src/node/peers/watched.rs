//! The nodes that this one exchanges pings with, once its cluster is large.
//!
//! A node watches its [partners](meridian_placement::Map::partners_of), and for a while each node that a request has needed.
//! It asks these for pings, and it pings all that ask. So two nodes need not agree on whether they are partners.
//!
//! Invariant: silence counts only for the time in which a node was watched without a break.

use meridian_base::key::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// A node that has asked for pings gets them for this long.
const ASKED_FOR: Duration = Duration::from_secs(2);

struct Watch {
    since: Instant,
    /// It is watched until then, even if it is no partner.
    needed_until: Instant,
}

#[derive(Default)]
pub(super) struct Watched {
    /// Whether this node has ever watched fewer than all nodes. Until then, `watches` is empty.
    is_in_use: bool,
    watches: BTreeMap<NodeId, Watch>,
    /// When each node has last asked for pings.
    askers: BTreeMap<NodeId, Instant>,
}

impl Watched {
    pub(super) const fn is_in_use(&self) -> bool {
        self.is_in_use
    }

    /// Watches the partners, and stops to watch nodes that are no longer needed. All were watched since `started` so far.
    pub(super) fn set_partners(&mut self, partners: &BTreeSet<NodeId>, started: Instant) {
        let now = Instant::now();
        let since = if std::mem::replace(&mut self.is_in_use, true) { now } else { started };
        self.watches.retain(|node, watch| watch.needed_until > now || partners.contains(node));
        self.askers.retain(|_, at| now - *at < ASKED_FOR);
        for partner in partners {
            self.watches.entry(*partner).or_insert(Watch { since, needed_until: now });
        }
    }

    /// Watches a node for at least this long.
    pub(super) fn need(&mut self, node: NodeId, time: Duration) {
        if self.is_in_use {
            let now = Instant::now();
            let watch = self.watches.entry(node).or_insert(Watch { since: now, needed_until: now });
            watch.needed_until = watch.needed_until.max(now + time);
        }
    }

    pub(super) fn note_asker(&mut self, node: NodeId) {
        if self.is_in_use {
            self.askers.insert(node, Instant::now());
        }
    }

    /// For how long a node has been watched.
    pub(super) fn time_of(&self, node: NodeId) -> Duration {
        match self.watches.get(&node) {
            _ if !self.is_in_use => Duration::MAX,
            watch => watch.map_or(Duration::ZERO, |watch| watch.since.elapsed()),
        }
    }

    /// The nodes to ping, each with whether it is asked for pings in turn.
    pub(super) fn listeners(&self) -> BTreeMap<NodeId, bool> {
        self.askers.keys().map(|node| (*node, false)).chain(self.watches.keys().map(|node| (*node, true))).collect()
    }
}
