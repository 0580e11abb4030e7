//! Notices that the node of a leader has fallen silent: it is frozen, has lost its power, or is disconnected.
//!
//! openraft sees only the messages of one group. These also stop while a leader waits for its disk, so it waits for a
//! lease and then for an election timeout. But a node that is only slow still sends pings, answers, or parts of a long
//! frame. If nothing at all has come from a node for one lease, its followers [campaign](super::campaign) at once.
//!
//! Invariants:
//! * A node counts as silent only after a whole lease, so this shortens no lease.
//! * The time in which this node was paused itself does not count: the frames of that time may still be unread.

use crate::types::watch;
use meridian_base::key::NodeId;
use meridian_env as env;
use meridian_transport::endpoint::Endpoint;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// The shortest silence that counts, also with a shorter lease. It covers the pause between two pings, and the 600 ms
/// that TCP needs for a packet that is lost twice.
const SILENCE_MIN: Duration = Duration::from_millis(900);
/// A silence must last this many round trips longer, because TCP takes longer to replace a packet on a long link.
const ROUND_TRIPS: u32 = 6;
/// Longest time between two looks at the nodes.
const LOOK_EVERY: Duration = Duration::from_millis(150);
/// If a look is this late, this node was paused or is short of CPU time.
const LATE_FROM: Duration = Duration::from_millis(150);

/// Watches the nodes that lead replicas of this node. There is one per node.
pub(crate) struct Silences {
    endpoint: Arc<Endpoint>,
    lease: Duration,
    nodes: Mutex<BTreeMap<NodeId, Watched>>,
}

struct Watched {
    /// Since when this node has listened without a pause.
    since: Instant,
    is_silent: watch::Sender<bool>,
}

impl Silences {
    pub(crate) fn start(endpoint: &Arc<Endpoint>, lease: Duration) -> Arc<Self> {
        let silences = Arc::new(Self { endpoint: Arc::clone(endpoint), lease, nodes: Mutex::default() });
        env::spawn(run(Arc::downgrade(&silences)));
        silences
    }

    /// Time since any bytes have come from a node. `None`: none ever have.
    pub(crate) fn time_of(&self, node: NodeId) -> Option<Duration> {
        let since_part = self.endpoint.link(node).part_arrived_at().map(|at| at.elapsed());
        self.endpoint.last_contact(node).into_iter().chain(since_part).min()
    }

    /// Returns when the node falls silent. A silence that has been reported already does not count.
    pub(crate) async fn until_next(&self, node: NodeId) {
        let mut is_silent = self.subscribe(node);
        while is_silent.changed().await.is_ok() && !*is_silent.borrow() {}
    }

    /// Returns when the node is not silent.
    pub(crate) async fn until_over(&self, node: NodeId) {
        let mut is_silent = self.subscribe(node);
        while *is_silent.borrow_and_update() && is_silent.changed().await.is_ok() {}
    }

    fn subscribe(&self, node: NodeId) -> watch::Receiver<bool> {
        let new = || Watched { since: Instant::now(), is_silent: watch::channel(false).0 };
        self.nodes.lock().entry(node).or_insert_with(new).is_silent.subscribe()
    }

    /// Reports the silences that have begun or ended. Returns the time of the next look.
    fn look(&self, was_paused: bool) -> Instant {
        let now = Instant::now();
        let mut pause = LOOK_EVERY;
        let mut nodes = self.nodes.lock();
        nodes.retain(|_, watched| watched.is_silent.has_receivers());
        for (node, watched) in nodes.iter_mut() {
            if was_paused {
                watched.since = now;
            }
            let silence = self.time_of(*node).unwrap_or_default().min(now - watched.since);
            let limit = self.lease.max(SILENCE_MIN) + ROUND_TRIPS * self.endpoint.link(*node).round_trip();
            let is_silent = silence >= limit;
            watched.is_silent.modify(|known| std::mem::replace(known, is_silent) != is_silent);
            if !is_silent {
                pause = pause.min(limit - silence);
            }
        }
        now + pause
    }
}

/// Ends when `silences` is dropped.
async fn run(silences: Weak<Silences>) {
    let mut due = Instant::now();
    loop {
        sleep_until(due).await;
        let Some(silences) = silences.upgrade() else { return };
        due = silences.look(due.elapsed() >= LATE_FROM);
    }
}
