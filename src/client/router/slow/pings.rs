//! Asks the members of a partition who leads it, while requests to it are slow. An answer also shows that its node is alive.
//!
//! All slow requests to a partition share the pings. [`Replicas::ping`] sends one.

use crate::router::{Caller, replicas::Replicas};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, PartitionId},
};
use meridian_env as env;
use meridian_proto::op::Answer;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// Shortest time between two pings to a replica.
const PING_EVERY: Duration = Duration::from_millis(250);
/// Longest wait for the answer to a ping.
const PING_MAX: Duration = Duration::from_secs(5);

/// The pings of one router.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    under_way: Mutex<BTreeSet<(PartitionId, NodeId)>>,
    answered_at: Mutex<BTreeMap<NodeId, Instant>>,
    /// The replicas whose last answer was `NO_QUORUM`.
    without_quorum: Mutex<BTreeMap<(PartitionId, NodeId), (Instant, Error)>>,
}

impl Pings {
    /// Whether the node has answered a ping within this time.
    pub(super) fn has_answered(&self, node: NodeId, within: Duration) -> bool {
        self.answered_at.lock().get(&node).is_some_and(|at| at.elapsed() < within)
    }

    /// The error of a replica that has answered `NO_QUORUM` within this time.
    pub(super) fn no_quorum(&self, partition: PartitionId, node: NodeId, within: Duration) -> Option<Error> {
        let (at, error) = self.without_quorum.lock().get(&(partition, node)).cloned()?;
        (at.elapsed() < within).then_some(error)
    }

    fn note_quorum(&self, replica: (PartitionId, NodeId), answer: &Error) {
        let now = Instant::now();
        let mut replicas = self.without_quorum.lock();
        replicas.retain(|known, (at, _)| *known != replica && now - *at < PING_MAX);
        if answer.kind() == ErrorKind::NoQuorum {
            replicas.insert(replica, (now, answer.clone()));
        }
    }
}

/// Pings each member of the partition that has no ping under way.
pub(in crate::router) fn ping_members<C: Caller>(
    replicas: &Arc<Replicas<C>>,
    pings: &Arc<Pings>,
    partition: PartitionId,
) {
    let map = replicas.routing().look();
    for member in map.partition(partition).into_iter().flat_map(|partition| &partition.members) {
        if pings.under_way.lock().insert((partition, member.node)) {
            env::spawn(ping(Arc::clone(replicas), Arc::clone(pings), partition, member.node));
        }
    }
}

async fn ping<C: Caller>(replicas: Arc<Replicas<C>>, pings: Arc<Pings>, partition: PartitionId, node: NodeId) {
    let began = Instant::now();
    let reply = replicas.ping(node, partition, began + PING_MAX).await;
    let is_alive = match reply.map(|reply| reply.result) {
        Some(Some(Answer::Error(error))) => {
            let error = Error::from(error);
            if let Some(hint) = &error.hint {
                replicas.routing().learn(hint);
            }
            pings.note_quorum((partition, node), &error);
            error.kind() == ErrorKind::NotLeader
        }
        other => other.is_some(),
    };
    if is_alive {
        replicas.note_answer(node);
        pings.answered_at.lock().insert(node, Instant::now());
    }
    // The pause must not keep the connections, or the node of a server, alive.
    drop(replicas);
    sleep_until(began + PING_EVERY).await;
    pings.under_way.lock().remove(&(partition, node));
}
