//! The replicas on this node: those that run, and what the log contains of those that do not.
//!
//! [`super::follow_map`] decides which replicas run here. This type only opens, stops and destroys them.

use super::{
    loading::Loaded,
    machines::{DriverMachine, NewChildren, PartitionMachine},
    partition::{Partition, PartitionContext},
};
use crate::damage::stopped::FILES_UNUSABLE;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{DRIVER, PartitionId, Replica, ReplicaId},
};
use meridian_log::Recovered;
use meridian_raft::{AnyGroup, Group, Machine, OpenError, RaftHub, Role, Status};
use parking_lot::{Mutex, RwLock};
use std::{collections::BTreeMap, io, sync::Arc};
use tokio::{sync::Notify, time::Instant};

/// The replicas on this node.
pub(super) struct Replicas {
    /// Opens replicas, and gives access to their logs and snapshots.
    pub(super) raft: Arc<RaftHub>,
    /// Children that splits have created on this node and that are not open yet.
    pub(super) new_children: Arc<NewChildren>,
    /// By child: the parents that have yet to apply a split which the map shows already.
    pub(super) awaited_parents: Mutex<BTreeMap<PartitionId, ParentProgress>>,
    context: PartitionContext,
    partitions: RwLock<BTreeMap<PartitionId, Arc<Partition>>>,
    driver: RwLock<Option<Group<DriverMachine>>>,
    /// What the log contains of replicas that do not run.
    recovered: Mutex<BTreeMap<(PartitionId, ReplicaId), Recovered>>,
    /// What the replicas have taken in, also while they are being opened.
    loaded: Mutex<BTreeMap<PartitionId, Arc<Loaded>>>,
}

/// A log index that a parent has applied, and since when.
pub(super) struct ParentProgress {
    pub(super) applied: u64,
    pub(super) since: Instant,
}

impl Replicas {
    /// Begins without a running replica. `recovered` is what the log contained at start.
    pub(super) fn new(
        raft: Arc<RaftHub>,
        recovered: BTreeMap<(PartitionId, ReplicaId), Recovered>,
        new_children: Arc<NewChildren>,
        context: PartitionContext,
    ) -> Self {
        let (partitions, driver) = Default::default();
        Self {
            raft,
            new_children,
            awaited_parents: Mutex::default(),
            context,
            partitions,
            driver,
            recovered: Mutex::new(recovered),
            loaded: Mutex::default(),
        }
    }

    /// Notified when a row was written that ends before all others of its partition.
    pub(super) fn rows_end_sooner(&self) -> Arc<Notify> {
        self.new_children.rows_end_sooner()
    }

    /// The partition with this id, if a replica of it runs here.
    pub(super) fn partition(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.partitions.read().get(&id).cloned()
    }

    /// All partitions of which a replica runs here.
    pub(super) fn partitions(&self) -> Vec<Arc<Partition>> {
        self.partitions.read().values().cloned().collect()
    }

    /// The counter for a replica that is about to be opened.
    pub(super) fn loaded(&self, id: PartitionId) -> Arc<Loaded> {
        Arc::clone(self.loaded.lock().entry(id).or_default())
    }

    /// The counter of a replica, if it has one.
    pub(super) fn loaded_so_far(&self, id: PartitionId) -> Option<Arc<Loaded>> {
        self.loaded.lock().get(&id).cloned()
    }

    /// The replicas that have decoded a part of a snapshot.
    pub(super) fn restoring(&self) -> Vec<(PartitionId, Arc<Loaded>)> {
        let loaded = self.loaded.lock();
        loaded.iter().filter(|(_, one)| one.restoring_bytes() > 0).map(|(id, one)| (*id, Arc::clone(one))).collect()
    }

    /// The replica of the placement driver, if one runs here.
    pub(super) fn driver(&self) -> Option<Group<DriverMachine>> {
        self.driver.read().clone()
    }

    /// The replica of a group, which may be the placement driver.
    pub(super) fn any(&self, id: PartitionId) -> Option<AnyGroup> {
        if id == DRIVER {
            return self.driver().map(|group| group.any());
        }
        self.partition(id).map(|partition| partition.group().any())
    }

    /// The lowest id from this one on that has a replica here. That of the placement driver always counts.
    pub(super) fn first_from(&self, id: PartitionId) -> Option<PartitionId> {
        if id == DRIVER { Some(id) } else { self.partitions.read().range(id..).next().map(|(id, _)| *id) }
    }

    /// Whether a replica is stored here, and neither runs nor is being opened or stopped.
    pub(super) fn is_shut_down(&self, id: PartitionId, replica: ReplicaId) -> bool {
        self.recovered.lock().contains_key(&(id, replica))
    }

    /// The state of the replica of a group, which may be the placement driver.
    pub(super) fn status(&self, id: PartitionId) -> Option<Status> {
        if id == DRIVER {
            return self.driver().map(|group| group.status());
        }
        self.partition(id).map(|partition| partition.group().status())
    }

    /// See [`super::Node::acknowledged`].
    pub(super) fn acknowledged(&self, id: PartitionId, replica: ReplicaId, term: u64) -> Option<u64> {
        let status = self.status(id).filter(|status| status.role == Role::Leader && status.term >= term)?;
        status.lag.get(&replica).map(|lag| status.last_log.saturating_sub(*lag))
    }

    /// The groups that this node leads, with their terms.
    pub(super) fn led(&self) -> Vec<(PartitionId, u64)> {
        let partitions = self.partitions();
        let led = partitions.iter().filter(|partition| partition.group().is_leader());
        let mut led: Vec<_> = led.map(|partition| (partition.id, partition.group().leadership().term)).collect();
        if let Some(driver) = self.driver().filter(Group::is_leader) {
            led.push((DRIVER, driver.leadership().term));
        }
        led
    }

    /// Opens a replica with what the log contains of it.
    pub(super) async fn open<M: Machine>(
        &self,
        id: PartitionId,
        replica: Replica,
        machine: M,
    ) -> Result<Group<M>, Error> {
        let found = self.recovered.lock().remove(&(id, replica.id)).unwrap_or_default();
        let opened = Group::open(&self.raft, id, replica.id, &found, machine).await;
        if let Err(error) = &opened {
            // An earlier attempt may have purged entries that `found` still names.
            let newer = matches!(error, OpenError::Log(_) | OpenError::Unusable(_))
                .then(|| self.raft.recover(id, replica.id).ok())
                .flatten();
            // The next attempt needs it. Without its vote and its log, a replica could vote twice in a term, or lack
            // entries that it has acknowledged.
            self.set_recovered(id, replica.id, newer.unwrap_or(found));
        }
        opened.map_err(|error| {
            let kind = if matches!(error, OpenError::Unusable(_)) { FILES_UNUSABLE } else { ErrorKind::Corrupt };
            Error::new(kind, error.to_string())
        })
    }

    /// Starts to serve a partition whose replica was opened. Maps older than `known_from` may not contain the
    /// partition.
    pub(super) fn add_partition(&self, known_from: u64, group: Group<PartitionMachine>) {
        let id = group.id();
        let partition = Partition::start(id, known_from, group, self.context.clone());
        self.partitions.write().insert(id, partition);
    }

    pub(super) fn set_driver(&self, group: Group<DriverMachine>) {
        *self.driver.write() = Some(group);
    }

    /// Takes a replica out of service, without stopping it.
    pub(super) fn remove(&self, id: PartitionId) -> Option<Arc<Partition>> {
        if id == DRIVER {
            *self.driver.write() = None;
            return None;
        }
        self.partitions.write().remove(&id)
    }

    /// Undoes [`Self::remove`].
    pub(super) fn put_back(&self, partition: &Arc<Partition>) {
        self.partitions.write().insert(partition.id, Arc::clone(partition));
    }

    /// Stops a replica that is out of service, and reads again what the log contains of it, so that it can be opened
    /// again. After an error, the caller must put it back. Otherwise it would pass for a new one, and open without its vote and log.
    pub(super) async fn shut_down<M: Machine>(&self, group: &Group<M>) -> io::Result<()> {
        group.shutdown().await;
        group.any().until_stored().await?;
        let replica = group.replica().id;
        let found = self.raft.recover(group.id(), replica)?;
        self.set_recovered(group.id(), replica, found);
        Ok(())
    }

    /// Stops the replica of a group, if one runs here, and deletes everything that is stored of it.
    pub(super) async fn destroy(&self, id: PartitionId) {
        if id == DRIVER {
            let group = self.driver.write().take();
            if let Some(group) = group {
                destroy(&group).await;
            }
            return;
        }
        let partition = self.partitions.write().remove(&id);
        if let Some(partition) = partition {
            self.loaded.lock().remove(&id);
            destroy(partition.group()).await;
        }
    }

    pub(super) async fn stop(&self) {
        let partitions = std::mem::take(&mut *self.partitions.write());
        for partition in partitions.into_values() {
            partition.group().shutdown().await;
        }
        let driver = self.driver.write().take();
        if let Some(driver) = driver {
            driver.shutdown().await;
        }
    }

    /// Whether this replica runs here, or the log contains something of it.
    pub(super) fn has(&self, id: PartitionId, replica: Replica) -> bool {
        self.partition(id).is_some_and(|here| here.group().replica() == replica)
            || self.recovered.lock().contains_key(&(id, replica.id))
    }

    /// What the log contains of a replica that does not run.
    pub(super) fn recovered(&self, id: PartitionId, replica: ReplicaId) -> Option<Recovered> {
        self.recovered.lock().get(&(id, replica)).cloned()
    }

    /// The last log index that was purged of a replica that does not run.
    pub(super) fn purged(&self, id: PartitionId, replica: ReplicaId) -> Option<u64> {
        self.recovered.lock().get(&(id, replica)).and_then(Recovered::purged_upto)
    }

    /// Whether the log contains a vote of a replica that does not run.
    pub(super) fn has_voted(&self, id: PartitionId, replica: ReplicaId) -> bool {
        self.recovered.lock().get(&(id, replica)).is_some_and(|found| found.vote.is_some())
    }

    /// Whether the log had a tombstone of this replica when the node started.
    pub(super) fn is_destroyed(&self, id: PartitionId, replica: ReplicaId) -> bool {
        self.recovered.lock().get(&(id, replica)).is_some_and(|found| found.tombstone)
    }

    /// The replicas that are stored here and do not run.
    pub(super) fn not_running(&self) -> Vec<(PartitionId, ReplicaId)> {
        self.recovered.lock().iter().filter(|(_, found)| !found.tombstone).map(|(key, _)| *key).collect()
    }

    /// Sets what the log contains of a replica that does not run.
    pub(super) fn set_recovered(&self, id: PartitionId, replica: ReplicaId, found: Recovered) {
        self.recovered.lock().insert((id, replica), found);
    }

    /// Forgets what the log contained of a replica, because it runs now or was destroyed.
    pub(super) fn forget_recovered(&self, id: PartitionId, replica: ReplicaId) {
        self.recovered.lock().remove(&(id, replica));
    }
}

/// Destroys a replica, and only logs an error if that fails. The replica is not opened again in any case, because the
/// map does not contain it any more.
async fn destroy<M: Machine>(group: &Group<M>) {
    if let Err(error) = group.destroy().await {
        tracing::error!(partition = %group.id(), replica = %group.replica().id, %error, "a replica was not removed");
    }
}
