//! Opens a replica, and looks after it while it runs.
//!
//! Each replica has one task, which runs no timer. It publishes who leads the group, and lets the replica campaign when the
//! leader's process has died or is silent (`campaign`). Snapshots and purges are the job of the node's `compactor`.

use crate::{
    replica::{
        campaign::Sign,
        hub::{RaftHub, Voter},
        running::{OpenError, RunningReplica},
        seed, server,
    },
    storage::{
        machine::AnyMachine,
        snapshots::{Claim, ReplicaSnapshots},
        taker::SnapshotTaker,
    },
    types::{Leadership, SnapshotMeta, Types, watch},
};
use futures_util::future::BoxFuture;
use meridian_base::key::{NodeId, PartitionId, Replica, ReplicaId};
use meridian_env as env;
use meridian_log::Recovered;
use openraft::ServerState;
use std::sync::{Arc, atomic::Ordering};
use tokio::sync::mpsc;

impl RunningReplica {
    /// Opens the replica and lets it take part in its group.
    ///
    /// The future is boxed, so that openraft is compiled in this crate, and not in each crate that opens a group.
    #[inline(never)]
    pub(crate) fn open<'a>(
        hub: &'a Arc<RaftHub>,
        group: PartitionId,
        replica: ReplicaId,
        found: &'a Recovered,
        cell: Arc<dyn AnyMachine>,
        begun: Option<(SnapshotMeta, Claim)>,
    ) -> BoxFuture<'a, Result<Arc<Self>, OpenError>> {
        Box::pin(Self::open_and_join(hub, group, replica, found, cell, begun))
    }

    async fn open_and_join(
        hub: &Arc<RaftHub>,
        group: PartitionId,
        replica: ReplicaId,
        found: &Recovered,
        cell: Arc<dyn AnyMachine>,
        begun: Option<(SnapshotMeta, Claim)>,
    ) -> Result<Arc<Self>, OpenError> {
        if found.tombstone {
            return Err(OpenError::Destroyed);
        }
        if found.vote.is_some() && !seed::has_only_seed_vote(found) {
            hub.leases.until_earlier_promises_are_covered().await;
        }
        let (requests, queue) = mpsc::channel(server::QUEUE_REQUESTS);
        if !hub.add(group, replica, requests) {
            return Err(OpenError::AlreadyOpen);
        }
        let snapshots = ReplicaSnapshots::new(group, replica, Arc::clone(&hub.storage.snapshots));
        let snapshots = Arc::new(snapshots.counted_in(&hub.compactor.growth).reporting_to(&hub.snapshot_faults));
        let meta = begun.as_ref().map(|(meta, _)| meta.clone()).unwrap_or_default();
        // This snapshot must hold the state as it is now, before any entry is applied to it.
        let first = begun.and_then(|(meta, claim)| SnapshotTaker::first(&cell, &snapshots, meta, claim));
        let built = Self::build(hub, (group, replica), found, cell, snapshots, meta).await;
        let running = built.inspect_err(|_| hub.remove(group, replica))?;
        if let Some(first) = first {
            // No other snapshot is begun meanwhile: it would only wait for this one.
            running.snapshotting.store(true, Ordering::Release);
            let running = Arc::clone(&running);
            env::spawn(async move {
                let _slot = running.hub.first_snapshot_slots.acquire().await;
                first.store().await;
                running.end_snapshotting();
            });
        }
        // Requests of other replicas have waited until here; now they are answered.
        running.raft.run();
        running.end_lease_of_seed(found).await;
        hub.idle.add(group, Arc::clone(&running.reads.sleeper));
        hub.add_voter(group, replica, Voter { log: running.log.clone(), sleeper: Arc::clone(&running.reads.sleeper) });
        hub.compactor.add(group, replica, Arc::downgrade(&running) as _);
        env::spawn(server::run(Arc::clone(&running.server), queue));
        env::spawn(Arc::clone(&running).watch_over());
        Ok(running)
    }

    async fn watch_over(self: Arc<Self>) {
        let mut server = self.raft.server_metrics();
        // These metrics also have the time of the last append, which would wake this task and one of openraft each time.
        server.report_only(|now| {
            let members = (*now.membership_config.log_id(), *now.committed_membership_config.log_id());
            (now.vote, now.state, now.current_leader, members)
        });
        let mut ended = self.hub.endpoint.lost_connections();
        self.publish(&server);
        while !self.is_stopping() {
            tokio::select! {
                biased;
                changed = server.changed() => {
                    self.publish(&server);
                    if changed.is_err() {
                        break;
                    }
                }
                // It fails only if this task has missed some nodes. A node that stays away is reported again.
                node = ended.recv() => node.into_iter().for_each(|node| self.replace_leader(node, Sign::ConnectionEnded)),
                node = self.until_leader_is_silent() => self.replace_leader(node, Sign::Silence),
            }
        }
        if !self.stopping.swap(true, Ordering::AcqRel) {
            tracing::error!(group = %self.group, replica = %self.me.id, "replica has stopped by itself");
        }
        self.cell.applied_index().close();
        self.leadership.set(Leadership::default());
    }

    fn publish(&self, server: &watch::Receiver<openraft::metrics::RaftServerMetrics<Types>>) {
        let now = {
            let server = server.borrow();
            let membership = server.membership_config.membership();
            // The term is that of the durable vote, so the leader must be, too.
            let leader = server.current_leader.filter(|id| *id == server.vote.leader_id.node_id).and_then(|id| {
                // While a leader is being added or removed, it may be missing from the membership. It knows its own
                // node all the same.
                let node = membership.get_node(&id).copied().or_else(|| (id == self.me.id.0).then_some(self.me.node));
                node.map(|node: NodeId| Replica { id: ReplicaId(id), node })
            });
            let leader = leader.filter(|_| server.state != ServerState::Shutdown);
            Leadership { term: server.vote.leader_id.term, leader }
        };
        let changed = self.leadership.modify(|current| {
            // While the core was blocked, a later leader may have been published without it.
            let changed = *current != now && current.term <= now.term;
            if changed {
                *current = now;
            }
            changed
        });
        if changed {
            self.reads.sleeper.wake();
        }
    }
}
