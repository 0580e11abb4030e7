//! Ends the leases of etcd's API that were not renewed. The leader of the store decides that, by the rules of `lease_time`.
//!
//! Its entry names the end of the lease as it has seen it, and does nothing if the lease was renewed meanwhile.

use super::{bundles::Bundles, replica::Replica};
use crate::leases::time::{Leadership, last_calls};
use futures_util::future::join_all;
use meridian_base::key::PartitionId;
use meridian_env as env;
use meridian_etcd::{Action, Request, Revoke};
use std::{collections::BTreeMap, time::Duration};
use tokio::{task::JoinHandle, time::Instant};

/// Time between two looks.
pub(super) const LOOK_EVERY_MS: u64 = 250;
/// Limit of the writes of one look.
const DEADLINE_MS: u64 = 2_000;
/// Most leases that are ended together.
const LEASES_MAX: usize = 1_000;

/// What a node remembers of the stores with a replica here. Each has a task of its own while it ends leases, so that a store
/// without a quorum delays no other.
#[derive(Default)]
pub(super) struct LeaseEnds {
    stores: BTreeMap<PartitionId, (Leadership, Option<JoinHandle<()>>)>,
    /// When the next look should be.
    planned_ms: u64,
}

impl LeaseEnds {
    /// Looks after the leases of these replicas.
    pub(super) fn look(&mut self, replicas: impl Iterator<Item = Replica>, now_ms: u64) {
        let mut before = std::mem::take(&mut self.stores);
        for replica in replicas {
            let id = replica.partition.id;
            let (mut leadership, mut ending) = before.remove(&id).unwrap_or_default();
            leadership.note_delay(now_ms, self.planned_ms);
            leadership.note(&replica.node, &replica.partition, now_ms);
            let is_free = ending.as_ref().is_none_or(JoinHandle::is_finished);
            if leadership.leads() && is_free && !due(&replica, leadership, now_ms).is_empty() {
                ending = Some(env::spawn(async move { end_leases(&replica, leadership, now_ms).await }));
            }
            self.stores.insert(id, (leadership, ending));
        }
        self.planned_ms = now_ms + LOOK_EVERY_MS;
    }
}

fn due(replica: &Replica, leadership: Leadership, now_ms: u64) -> Vec<Request> {
    // During an import the holders renew their leases at the source. Its last step gives each lease its whole TTL.
    if replica.node.routing().look().policies().unusable(&replica.name).is_some_and(|mark| mark.import.is_some()) {
        return Vec::new();
    }
    let revokes = replica.look(|view| {
        let due = view.leases().take_while(|(_, lease)| lease.ends_ms <= now_ms);
        let due = due.filter(|(_, lease)| leadership.end_of(lease.ends_ms, lease.ttl_s * 1_000) <= now_ms);
        due.take(LEASES_MAX)
            .map(|(id, lease)| Request::Write(Action::Revoke(Revoke { id, ends_ms: lease.ends_ms })))
            .collect()
    });
    revokes.unwrap_or_default()
}

/// Ends the leases that are due at `now_ms`, and that nobody renews while the store works a little longer.
async fn end_leases(replica: &Replica, leadership: Leadership, now_ms: u64) {
    if !last_calls(&replica.partition).await {
        return;
    }
    let deadline = Instant::now() + Duration::from_millis(DEADLINE_MS);
    while leadership.is_in_term_of(&replica.partition) {
        let revokes = due(replica, leadership, now_ms);
        let bundles = Bundles::default();
        let ended = join_all(revokes.iter().map(|revoke| replica.execute(revoke, &bundles, deadline))).await;
        if revokes.len() < LEASES_MAX || ended.iter().any(Result::is_err) {
            return;
        }
    }
}
