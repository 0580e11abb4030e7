//! The part of a replica in keeping the node's log short: it gives the facts to the two rules, takes snapshots and purges.
//!
//! Invariant: the log is purged only up to a stored snapshot.

use crate::replica::{
    compactor::Compacted,
    purge_rule::{Marks, Member, purge_upto},
    running::RunningReplica,
    snapshot_rule::{Debt, Readiness, ReplicaFacts, Room},
};
use meridian_base::{
    hard_invariant,
    key::ReplicaId,
    points::{self, Point},
};
use meridian_env as env;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// While room on the disk is scarce, `log_keep_bytes` is at most this.
const SCARCE_KEEP_BYTES: u64 = 64 << 10;
/// While the disk is full, a log keeps at most this many bytes for replicas that are behind.
pub(crate) const FULL_LOG_BYTES_MAX: u64 = 16 << 20;

/// Time limit for a snapshot. Afterwards its slot goes to another replica.
pub(crate) const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(600);

impl RunningReplica {
    /// Whether the node of another member is absent, or was lately.
    fn is_any_member_absent(&self) -> bool {
        let absent = self.hub.compactor.absent.lock();
        !absent.is_empty()
            && self.metrics(|metrics| {
                metrics.membership_config.membership().nodes().any(|(_, node)| absent.contains_key(node))
            })
    }

    /// What this replica knows of the other members. `near` is the index before the last `log_keep_bytes`.
    fn other_members(&self, near: u64) -> Vec<Member> {
        let known: Option<BTreeMap<ReplicaId, Member>> = self.metrics(|metrics| {
            let membership = metrics.membership_config.membership();
            let others = metrics.replication.as_ref()?.iter().filter(|(id, _)| **id != self.me.id.0);
            let member = |id, matched: Option<u64>| match matched {
                _ if membership.get_node(id).is_some_and(|node| self.withheld.contains(*node)) => {
                    Member::Withheld(matched.unwrap_or(near))
                }
                Some(index) => Member::Has(index),
                None => Member::MayHaveOnly(0),
            };
            Some(others.map(|(id, at)| (ReplicaId(*id), member(id, at.map(|at| at.index)))).collect())
        });
        let matched = known.iter().flatten().filter_map(|(id, member)| match member {
            Member::Has(index) | Member::MayHaveOnly(index) => Some((*id, *index)),
            Member::Withheld(_) | Member::Receives(_) => None,
        });
        let receivers = self.snapshots.receivers.follow(&matched.collect(), near);
        let Some(mut known) = known else {
            let guess = self.guess.lock().index;
            return vec![Member::MayHaveOnly(if self.is_any_member_absent() { guess } else { guess.max(near) })];
        };
        known.extend(receivers.into_iter().map(|(id, index)| (id, Member::Receives(index))));
        known.into_values().collect()
    }

    /// The last purged index, and the index of the snapshot that is stored and that openraft knows.
    pub(crate) fn purged_and_snapshot(&self) -> (u64, u64) {
        let (purged, snapshot) = self.metrics(|metrics| (metrics.purged, metrics.snapshot));
        (purged.map_or(0, |at| at.index), snapshot.map_or(0, |at| at.index).min(self.snapshots.stored_index()))
    }

    /// Purges the entries that the snapshot holds and that no other member needs.
    pub(crate) async fn purge_log(&self) {
        if let Some(upto) = self.purge_target() {
            self.purge_to(upto).await;
        }
    }

    /// Makes a new member begin with a snapshot, if there is one or the log has much that the rows have not. It would get a log
    /// that was never purged from its first entry on, with all rows that were deleted or split off since.
    pub(crate) async fn spare_new_member_the_log(&self) {
        if self.purged_and_snapshot().0 > 0 {
            return;
        }
        if self.snapshots.stored_index() == 0 {
            self.snapshots.freshen().await;
        }
        if self.purged_and_snapshot().1 > 0 {
            self.purge_to(1).await;
        }
    }

    /// The index up to which the log can be purged; `None` if it is purged that far.
    fn purge_target(&self) -> Option<u64> {
        let (purged, snapshot) = self.purged_and_snapshot();
        if purged >= snapshot && self.snapshots.receivers.is_empty() {
            return None;
        }
        let config = &self.hub.config;
        let room = *self.hub.compactor.room.lock();
        let near_bytes = config.log_keep_bytes.min(if room == Room::Enough { u64::MAX } else { SCARCE_KEEP_BYTES });
        let far_bytes = match room {
            Room::Full => FULL_LOG_BYTES_MAX,
            _ => config.log_bytes_max.max(self.snapshots.stored_bytes().min(self.cell.bytes())),
        };
        let before_last = |bytes| (self.log.bytes() > bytes).then(|| self.log.index_before_last(bytes)).flatten();
        let near = before_last(near_bytes).unwrap_or(purged);
        let marks = Marks { purged, near, far: before_last(far_bytes).unwrap_or(purged), snapshot };
        Some(purge_upto(marks, room, self.other_members(near))).filter(|upto| *upto > purged)
    }

    pub(crate) fn purge_to(&self, upto: u64) -> impl Future<Output = ()> + use<> {
        hard_invariant!(
            upto <= self.snapshots.stored_index(),
            "the log is purged only up to a stored snapshot: {upto}"
        );
        self.server.network.purge_wanted.fetch_max(upto, Ordering::AcqRel);
        let raft = self.raft.clone();
        let group = self.snapshots.group;
        async move {
            points::pass(Point::LogPurging, group).await;
            // Fails if the replica has stopped; then there is nothing to purge.
            let _ = raft.trigger().purge_log(upto).await;
        }
    }

    pub(crate) fn debt(&self) -> Debt {
        Debt { rows: self.cell.snapshot_bytes(), stored: self.snapshots.state_bytes(), log: self.snapshots.growth() }
    }

    pub(crate) fn is_snapshotting(&self) -> bool {
        self.snapshotting.load(Ordering::Acquire)
    }

    pub(super) fn end_snapshotting(&self) {
        self.snapshotting.store(false, Ordering::Release);
        self.hub.compactor.growth.wake();
    }
}

impl Compacted for RunningReplica {
    fn next_round(&self) {
        let applied = self.cell.applied_index().applied();
        let is_any_absent = self.is_any_member_absent();
        self.guess.lock().next_round(applied, self.reads.sleeper.is_asleep(), is_any_absent);
        self.look_after_transfer();
    }

    fn facts(&self) -> Option<ReplicaFacts> {
        if self.is_stopping() {
            return None;
        }
        let holds_log = self.cell.holds_log();
        let readiness = if self.is_snapshotting() {
            Readiness::Taking
        } else if self.snapshots.has_failed_lately() || !self.cell.may_freeze() || holds_log {
            Readiness::Blocked
        } else {
            Readiness::Ready
        };
        let debt = self.debt();
        let is_wanted_for_transfer = self.snapshots.decide_on_fresh(|is_repeated| {
            // The parent of a new child is blocked only for a moment, and has most to gain. But a held log may wait for this very
            // receiver.
            let may_come = !self.snapshots.has_failed_lately() && !holds_log;
            may_come && debt.is_stale_for_transfer(&self.hub.config, is_repeated)
        });
        Some(ReplicaFacts {
            debt,
            readiness,
            is_idle: self.guess.lock().is_idle(self.cell.applied_index().applied()),
            is_awaited: is_wanted_for_transfer || !self.snapshots.is_durable(),
            holds_oldest: false,
            stagger: super::snapshot_rule::stagger(self.me.id),
        })
    }

    fn snapshot_index(&self) -> u64 {
        self.snapshots.stored_index()
    }

    fn begin_snapshot(self: Arc<Self>) {
        self.snapshotting.store(true, Ordering::Release);
        env::spawn(async move {
            match self.take_snapshot(Instant::now() + SNAPSHOT_DEADLINE).await {
                Some(_) => self.purge_log().await,
                None => self.snapshots.pause(),
            }
            self.snapshots.answer_fresh();
            self.end_snapshotting();
        });
    }

    fn hurry(&self) {
        self.snapshots.hurry();
    }

    fn purge(&self) {
        if let Some(upto) = self.purge_target() {
            env::spawn(self.purge_to(upto));
        }
    }

    fn kept_bytes(&self) -> u64 {
        let (purged, snapshot) = self.purged_and_snapshot();
        let is_purging = purged < self.server.network.purge_wanted.load(Ordering::Acquire);
        if purged >= snapshot || is_purging || self.is_snapshotting() || !self.snapshots.receivers.is_empty() {
            return 0;
        }
        self.log.bytes().saturating_sub(self.snapshots.growth().bytes)
    }

    fn purge_kept(&self) {
        let (_, snapshot) = self.purged_and_snapshot();
        env::spawn(self.purge_to(snapshot));
    }
}
