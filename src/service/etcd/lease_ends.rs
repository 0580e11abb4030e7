//! Ends the leases of etcd's API that were not renewed. The leader of the store decides that, by the rules of `lease_time`.
//!
//! Its entry names the end of the lease as it has seen it, and does nothing if the lease was renewed meanwhile.

use super::{bundles::Bundles, replica::Replica};
use crate::leases::time::{LAST_CALLS, Leadership, last_call};
use futures_util::future::join_all;
use meridian_base::{error::Error, key::PartitionId};
use meridian_env as env;
use meridian_etcd::{Action, Revoke, pb};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

/// Time between two looks.
pub(super) const LOOK_EVERY_MS: u64 = 250;
/// Limit of the writes of one look.
const DEADLINE_MS: u64 = 2_000;
/// Most leases that are ended together.
const LEASES_MAX: usize = 1_000;

/// A new leader waits this often for its first look, before it says how long a lease lasts.
const FIRST_LOOK_WAITS: u64 = 10;

/// What the last look has found out about the leadership of a store.
#[derive(Clone, Default)]
pub(super) struct LastLook(Arc<Mutex<(PartitionId, Leadership)>>);

impl LastLook {
    /// Corrects the time that a lease has left by what this leader adds to it.
    pub(super) async fn correct(
        &self,
        replica: &Replica,
        reply: &mut pb::LeaseTimeToLiveResponse,
    ) -> Result<(), Error> {
        let current = || {
            let (store, leadership) = *self.0.lock();
            let is_current = store == replica.partition.id && leadership.is_in_term_of(&replica.partition);
            Some(leadership).filter(|leadership| is_current && leadership.leads())
        };
        for _ in (0..FIRST_LOOK_WAITS).take_while(|_| current().is_none()) {
            sleep(Duration::from_millis(2 * LOOK_EVERY_MS / FIRST_LOOK_WAITS)).await;
        }
        replica.partition.group().until_free().await;
        let Some(lease) = replica.look(|view| view.lease(reply.id))?.filter(|_| reply.ttl >= 0) else { return Ok(()) };
        // Without a leader that may end leases, no time passes for them.
        let ends_ms = current().map_or(u64::MAX, |leadership| leadership.end_of(lease.ends_ms, lease.ttl_s * 1_000));
        reply.ttl = lease.seconds_left(ends_ms, replica.node.now_ms());
        Ok(())
    }
}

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
    pub(super) fn look<'a>(&mut self, replicas: impl Iterator<Item = (Replica, &'a LastLook)>, now_ms: u64) {
        let mut before = std::mem::take(&mut self.stores);
        for (replica, last_look) in replicas {
            let id = replica.partition.id;
            let (mut leadership, mut ending) = before.remove(&id).unwrap_or_default();
            leadership.note_delay(now_ms, self.planned_ms);
            leadership.note(&replica.node, &replica.partition, now_ms);
            *last_look.0.lock() = (id, leadership);
            let is_free = ending.as_ref().is_none_or(JoinHandle::is_finished);
            if leadership.leads() && is_free && is_any_due_soon(&replica, leadership) {
                ending = Some(env::spawn(end_leases(replica, leadership, last_look.clone())));
            }
            self.stores.insert(id, (leadership, ending));
        }
        self.planned_ms = now_ms + LOOK_EVERY_MS;
    }
}

/// None while the replica applies a long entry.
fn due(replica: &Replica, leadership: Leadership, now_ms: u64) -> Vec<Revoke> {
    // During an import the holders renew their leases at the source. Its last step gives each lease its whole TTL.
    if replica.node.routing().look().policies().unusable(&replica.name).is_some_and(|mark| mark.import.is_some()) {
        return Vec::new();
    }
    let revokes = replica.partition.group().try_read(|machine| {
        let leases = machine.store().etcd().into_iter().flat_map(|view| view.leases());
        let due = leases.take_while(|(_, lease)| lease.ends_ms <= now_ms);
        let due = due.filter(|(_, lease)| leadership.end_of(lease.ends_ms, lease.ttl_s * 1_000) <= now_ms);
        due.take(LEASES_MAX).map(|(id, lease)| Revoke { id, ends_ms: lease.ends_ms }).collect()
    });
    revokes.unwrap_or_default()
}

fn is_any_due_soon(replica: &Replica, leadership: Leadership) -> bool {
    !due(replica, leadership, replica.node.now_ms() + LOOK_EVERY_MS).is_empty()
}

/// Ends each lease that is still due [`LAST_CALLS`] confirmations of the quorum later. The waits of leases overlap, so that each
/// ends less than half a second late, as in etcd.
async fn end_leases(replica: Replica, leadership: Leadership, last_look: LastLook) {
    let mut calls_ms = VecDeque::new();
    while is_any_due_soon(&replica, leadership) {
        calls_ms.push_back(replica.node.now_ms());
        if !last_call(&replica.partition).await || *last_look.0.lock() != (replica.partition.id, leadership) {
            return;
        }

        if calls_ms.len() == LAST_CALLS
            && let Some(first_ms) = calls_ms.pop_front()
        {
            revoke_due(&replica, leadership, first_ms).await;
        }
        replica.partition.group().until_free().await;
    }
}

async fn revoke_due(replica: &Replica, leadership: Leadership, now_ms: u64) {
    let deadline = Instant::now() + Duration::from_millis(DEADLINE_MS);
    while leadership.is_in_term_of(&replica.partition) {
        let revokes = due(replica, leadership, now_ms);
        let bundles = Bundles::default();
        let ended =
            join_all(revokes.iter().map(|revoke| replica.write(Action::Revoke(*revoke), &bundles, deadline))).await;
        if revokes.len() < LEASES_MAX || ended.iter().any(Result::is_err) {
            return;
        }
    }
}
