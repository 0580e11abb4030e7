//! Follows the map: receives its changes, saves it, and runs the replicas that it gives to this node.
//!
//! The placement driver sends every change of the map to every node ([`MapService`]). The node uses the new map at once
//! for routing. One task ([`run`]) then saves the map, and opens and destroys replicas until they match it. It is one
//! task, so that no two of these steps run at the same time. Only at a [`start`] does it open several replicas at once.
//!
//! Invariants:
//! * a replica is created only after the map that contains it is durable here. The exception are children of splits,
//!   which the log of the parent creates ([`children`]);
//! * a replica is destroyed only when a map that is new enough to contain its partition does not give it to this node
//!   any more, and no other replica [needs it](still_needed). Destroying it leaves a tombstone, so that its id is never used again.
//!   [`leftovers`] destroys those that do not run.

pub(super) mod start;
mod still_needed;
mod stored_parents;

use super::{
    Node, driver_leader,
    leadership::leaders,
    machines::{DriverMachine, PartitionMachine},
    maps::{on_own_thread, versions::Versions},
    peers::held,
    replicas::Replicas,
    reshape::{children, donors, held_logs, last_copies, missed_splits, recovery},
};
use crate::{
    damage::stopped::{FILES_UNUSABLE, reason_of},
    upkeep::{leftovers, retention},
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    invariant,
    key::{DRIVER, NodeId, PartitionId, Replica},
    plant::{Bug, planted},
    points::{self, Point},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_placement::{self as placement, DeltaResult, Map, MapDelta, Phase, Standing};
use meridian_raft::{self as raft, Group, Machine};
use meridian_transport::{
    Kind,
    endpoint::{Endpoint, Reply, Service},
};
use std::{
    collections::{BTreeSet, VecDeque},
    io,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Pause before this node checks again whether it still needs a replica that the newest map removes.
const STILL_NEEDED_EVERY: Duration = Duration::from_millis(100);
/// Pause before this node checks again whether it needs its [kept replicas](last_copies).
const KEPT_NEEDED_EVERY: Duration = Duration::from_secs(5);
/// Pause after a replica could not be opened, or a map could not be saved.
pub(super) const RETRY_EVERY: Duration = Duration::from_secs(1);

/// Receives changes of the map from the placement driver's leader, in frames of this kind.
pub(super) struct MapService(pub(super) Weak<Node>, pub(super) Kind);

impl Service for MapService {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        if self.1 == Kind::LongMapChange {
            env::spawn(on_own_thread(move || receive(&node, from, &body, reply)));
        } else {
            receive(&node, from, &body, reply);
        }
    }
}

fn receive(node: &Node, from: NodeId, body: &[u8], reply: Reply) {
    let delta = MapDelta::decode(body).map_err(Error::from);
    match delta.and_then(|delta| delta.feature_level.ensure_known().map(|()| delta)) {
        Ok(delta) => {
            let is_question = delta.to_version == 0;
            if apply(node, delta) == DeltaResult::OtherCluster {
                tracing::error!(%from, "a map of another cluster was offered and refused");
            }
            // Only the map on disk survives a crash. The driver asks again until this node confirms that the change is
            // durable.
            let versions = if is_question { Versions::with_driver(node) } else { Versions::of(node) };
            reply.send(versions.encode());
        }
        Err(error) => tracing::error!(%from, %error, "a change of the map cannot be used"),
    }
}

/// Uses a change of the map for routing, and wakes the task that follows it.
pub fn apply(node: &Node, delta: MapDelta) -> DeltaResult {
    let standing = |map: &Map| map.standing_of(node.id());
    let old = node.routing.map();
    let result = node.routing.apply(delta);
    if result == DeltaResult::Applied {
        let map = node.routing.map();
        invariant!(map.version() > old.version(), "the version of the map only rises");
        if standing(&map) == Some(Standing::Removed) && standing(&old) != standing(&map) {
            tracing::warn!(node = %node.id(), "this node was removed from the cluster; its process can be stopped");
        }
        node.drops.follow(node.id(), &old, &map, |id| node.partition(id).is_some());
        inform_transport(&node.endpoint, &map, &old);
        node.quotas.follow(&map);
        held_logs::review(node);
        // Those who watch a dropped keyspace learn of that at once.
        let dropped: BTreeSet<_> = map.policies().dropped().into_iter().map(|(keyspace, _)| keyspace).collect();
        let dropped = map.partitions_on(node.id()).filter(|partition| dropped.contains(&partition.keyspace));
        dropped.filter_map(|partition| node.partition(partition.id)).for_each(|here| here.watchers().wake_all());
        node.follow_map.notify_one();
        node.reconcile.notify_one();
    }
    result
}

/// Tells the transport where the nodes of this map are, which feature level the cluster has, and whether it requires TLS.
/// It knows the map `old` already.
pub(super) fn inform_transport(endpoint: &Endpoint, map: &Map, old: &Map) {
    endpoint.feature_level().raise(map.feature_level());
    if map.requires_tls() {
        endpoint.transport().require_tls();
    }
    // An unchanged address must not replace a newer one that a node has told itself.
    let is_new = |node: &&placement::Node| old.node(node.id).is_none_or(|before| before.address != node.address);
    let addresses: Vec<_> =
        map.nodes_changed_since(old).filter(is_new).map(|node| (node.id, node.address.clone())).collect();
    endpoint.transport().set_addresses(&addresses);
}

/// Follows the map for as long as the node runs. `map` is the one that it started with, and `stored` its [`start::plan`].
pub(super) async fn run(node: Weak<Node>, mut map: Arc<Map>, stored: VecDeque<start::Stored>) {
    if let Some(this) = node.upgrade() {
        hold_partitions(&this, &map).await;
    }
    if let Some(this) = node.upgrade().filter(|_| !stored.is_empty()) {
        start::run(&this, &map, stored).await;
        this.ping_now.notify_one();
    }
    if let Some(this) = node.upgrade() {
        leftovers::remove_snapshots(&this.replicas).await;
    }
    // Since when a newer map waits because this node still needs a replica that it removes.
    let mut behind_since = None;
    loop {
        let Some(this) = node.upgrade() else { return };
        let settled = follow(&this, &map).await;
        let keeps_replicas = settled && keeps_replicas(&this, &map).await;
        let newest = this.routing.map();
        if newest.version() > map.version() {
            match prepare_for(&this, &map, &newest, &mut behind_since).await {
                Ok(()) => map = newest,
                Err(pause) => {
                    drop(this);
                    sleep(pause).await;
                }
            }
        } else if settled {
            let changed = this.follow_map.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            // If something changed after `follow` began, this returns at once.
            let kept_due = keeps_replicas.then(|| Instant::now() + KEPT_NEEDED_EVERY);
            match [this.saved_map.due(), missed_splits::due(&this, &map), kept_due].into_iter().flatten().min() {
                Some(due) => drop(timeout_at(due, changed).await),
                None => changed.await,
            }
        } else {
            drop(this);
            sleep(RETRY_EVERY).await;
        }
    }
}

/// Runs only the node's replica of the placement driver, for as long as the node is [held](crate::old_level). `saved` is the
/// map on its disk.
///
/// No vote is missed if a newer map adds a replica here: it can become a voter only after this node has saved that map.
async fn hold_partitions(node: &Arc<Node>, saved: &Map) {
    let here = saved.driver().and_then(|driver| Some((driver, driver.replica_on(node.id())?)));
    while held::is_old(&node.routing.map()) && !node.is_stopping() {
        if let Some((driver, replica)) = here.filter(|_| node.lost_files().is_none()) {
            try_replica(node, saved, driver, replica).await;
            node.loading.opening.lock().finish(DRIVER);
        }
        let _opened_again_if_stopped = timeout(RETRY_EVERY, held::released(&node.routing)).await;
    }
}

/// Secures the rows that this node would lose by following the map `new` in place of `old`. The error is the pause before the next try.
async fn prepare_for(
    node: &Arc<Node>,
    old: &Arc<Map>,
    new: &Map,
    behind_since: &mut Option<Instant>,
) -> Result<(), Duration> {
    if !stored_parents::secure(node, old, new).await {
        return Err(RETRY_EVERY);
    }

    // One list serves both steps. A donor that only the second one found might not be durable.
    let removed = while_following(node, old, last_copies::removed_donors(node, old, new)).await;
    if !still_needed::can_follow(node, &removed, new) {
        if behind_since.get_or_insert_with(Instant::now).elapsed() > children::durable_deadline(node) {
            still_needed::leave_unwritten_children(node, new);
            *behind_since = None;
        }
        return Err(STILL_NEEDED_EVERY);
    }
    *behind_since = None;
    still_needed::end_report(node);

    let kept = while_following(node, old, last_copies::keep_removed(node, removed, old, new)).await;
    let error = kept.err().map(|error| format!("the map waits until a removed replica can be kept: {error}"));
    node.damage.keeping_error.lock().clone_from(&error);
    error.map_or(Ok(()), |error| {
        tracing::error!("{error}");
        Err(RETRY_EVERY)
    })
}

/// Goes on following `map` during a step that may take seconds. Clients wait until the child of a split is opened.
async fn while_following<T>(node: &Arc<Node>, map: &Arc<Map>, step: impl Future<Output = T>) -> T {
    tokio::pin!(step);
    loop {
        tokio::select! {
            biased;
            done = &mut step => return done,
            () = node.follow_map.notified() => {}
        }
        let _followed_again_after_the_step = follow(node, map).await;
    }
}

/// Saves the map and makes the replicas on this node match it. False if something must be tried again.
async fn follow(node: &Arc<Node>, map: &Arc<Map>) -> bool {
    // Without its files, a replica that is opened again would lose the rows in its memory.
    if map.version() == 0 || node.is_stopping() || node.lost_files().is_some() {
        return true;
    }
    if let Err(error) = node.saved_map.update(node.id(), map).await {
        tracing::error!(%error, "the map could not be saved; until that works, no replica is created or destroyed");
        return false;
    }
    let mut settled = children::open_new(node, map).await;
    for (partition, replica) in &wanted_replicas(node, map) {
        settled &= try_replica(node, map, partition, *replica).await;
    }
    // The list is made again, because a recovery in the loop above opens the new children of all partitions.
    let wanted = wanted_replicas(node, map).iter().map(|(partition, _)| partition.id).collect();
    destroy_unwanted(node, &wanted, map.version()).await;
    leftovers::destroy_damaged(node, map).await;
    leftovers::destroy_gone(&node.replicas, map).await;
    settled
}

/// Removes the [kept replicas](last_copies) that a map which was followed does not need. Returns whether some are left.
async fn keeps_replicas(node: &Node, map: &Map) -> bool {
    if map.version() == 0 || node.is_stopping() || node.lost_files().is_some() {
        return false;
    }
    last_copies::remove_unneeded(node, map).await.unwrap_or_else(|error| {
        tracing::error!(%error, "the kept replicas were not removed");
        true
    })
}

/// The replicas that should run here: those that the map gives to this node, and those of children that the map does
/// not contain yet but this node has begun or skipped.
fn wanted_replicas(node: &Node, map: &Map) -> Vec<(placement::Partition, Replica)> {
    let here = |partition: &placement::Partition| partition.replica_on(node.id());
    let given = || map.partitions_on(node.id()).filter_map(|partition| Some((partition, here(partition)?)));
    let children = given().filter_map(|(parent, _)| {
        let child = parent.child()?;
        let replica = here(&child)?;
        let is_wanted = node.replicas.has(child.id, replica) || missed_splits::was_skipped(node, parent);
        is_wanted.then_some((child, replica))
    });
    given().map(|(partition, replica)| (partition.clone(), replica)).chain(children).collect()
}

/// Runs a replica unless it is stopped for damage, and keeps the list of stopped replicas. False if that must be tried again soon.
async fn try_replica(node: &Arc<Node>, map: &Map, partition: &placement::Partition, replica: Replica) -> bool {
    let key = (partition.id, replica.id);
    let here = || node.replicas.any(partition.id).filter(|group| group.replica() == replica);
    let was_here = here().is_some();
    if !was_here && !node.damage.stopped.may_open(key, node.damage.may_repair()) {
        return true;
    }
    let Err(error) = run_replica(node, map, partition, replica).await else {
        node.damage.stopped.end_if(key, || here().is_some_and(|group| !group.is_stopping()));
        return true;
    };
    tracing::error!(partition = %partition.id, %replica.id, %error, "the replica does not run");
    if !was_here && here().is_none() {
        node.damage.stopped.note_failure(
            key,
            map.version(),
            error.kind(),
            &format!("{} cannot be opened: {}", partition.id, error.message),
        );
    }
    false
}

/// Makes sure that a replica runs here.
async fn run_replica(
    node: &Arc<Node>,
    map: &Map,
    partition: &placement::Partition,
    replica: Replica,
) -> Result<(), Error> {
    invariant!(node.saved_map.version() >= map.version(), "a replica is created only by a durable map");
    let id = partition.id;
    let replicas = &node.replicas;
    if id == DRIVER {
        open_driver(node, replica).await?;
        return Ok(());
    }
    if let Some(here) = replicas.partition(id).filter(|here| here.group().replica() == replica) {
        if here.group().is_stopping() {
            if !here.group().is_durable() {
                children::restart_parents(node).await;
            }
            replicas.remove(id);
            return reopen_later(replicas, here.group(), || replicas.put_back(&here)).await;
        }
        return initialize_if_asked(node, partition, replica).await;
    }
    if needs_parent(node, id, replica).await? || missed_splits::waits_for_parent(node, map, partition, replica) {
        return Ok(());
    }
    let Some(keyspace) = map.keyspaces().get(&partition.keyspace) else {
        return Err(Error::new(ErrorKind::Internal, format!("the map contains no keyspace {}", partition.keyspace)));
    };
    // The replica begins with the span that the partition had when it was created. If its log is replayed from the
    // beginning, that repeats all later splits and merges.
    let config = kv::StoreConfig {
        layout: keyspace.layout,
        span: partition.initial_span.clone(),
        limits: kv::SessionLimits::default(),
    };
    points::pass(Point::ReplicaOpening, id).await;
    recovery::rebuild_replica(node, map, partition, replica, config.clone()).await?;
    // A node runs only one replica of a partition. So an earlier one is stopped or destroyed first.
    stop_if_kept(replicas, id).await.map_err(|error| Error::new(reason_of(&error), error.to_string()))?;
    replicas.destroy(id).await;
    open_partition(node, id, replica, config, map.version()).await?;
    initialize_if_asked(node, partition, replica).await
}

/// Opens a replica from its files. Maps before the version `known_from` do not remove it.
async fn open_partition(
    node: &Arc<Node>,
    id: PartitionId,
    replica: Replica,
    config: kv::StoreConfig,
    known_from: u64,
) -> Result<(), Error> {
    let replicas = &node.replicas;
    let machine = PartitionMachine::new(kv::Store::new(config), Arc::clone(&replicas.new_children));
    let machine = machine.counted_in(replicas.loaded(id));
    // The log can have more changes than the node may remember.
    machine.watchers().set_history_bytes_max(retention::SHARE_MIN.max(node.admission.memory.history_bytes_max()));

    let group = replicas.open(id, replica, machine).await?;
    env::spawn(leaders::watch(Arc::downgrade(node), group.clone()));
    replicas.add_partition(known_from, group);
    Ok(())
}

/// Whether the replica can only be opened by [`children::open_new`], because the state that it began with is not
/// durable.
async fn needs_parent(node: &Node, id: PartitionId, replica: Replica) -> Result<bool, Error> {
    let replicas = &node.replicas;
    let purged = replicas.purged(id, replica.id);
    let lacks_snapshot = raft::lacks_first_snapshot(&replicas.raft, id, replica.id, purged).await;
    let lacks_snapshot = lacks_snapshot.map_err(|error| Error::new(reason_of(&error), error.to_string()))?;

    if lacks_snapshot && node.damage.stopped.is_any_older_unusable(id) {
        return Err(Error::new(FILES_UNUSABLE, "it needs the partition from which it was split"));
    }
    if lacks_snapshot && replicas.new_children.is_empty() {
        return Err(Error::new(
            ErrorKind::Corrupt,
            "neither its snapshot nor the partition from which it was split is on this node",
        ));
    }
    Ok(lacks_snapshot)
}

/// Prepares a replica that has stopped, because of a failed snapshot, damage or a defect, to be opened again. Always
/// returns an error, so that this happens after a pause.
async fn reopen_later<M: Machine>(replicas: &Replicas, group: &Group<M>, put_back: impl FnOnce()) -> Result<(), Error> {
    let stopped = replicas.shut_down(group).await.inspect_err(|_| put_back());
    stopped.map_err(|error| Error::new(ErrorKind::Corrupt, raft::OpenError::Log(error).to_string()))?;
    Err(Error::new(ErrorKind::Internal, "it has stopped"))
}

/// If the map asks this replica to initialize a new partition, gives the group its first members.
async fn initialize_if_asked(node: &Node, partition: &placement::Partition, replica: Replica) -> Result<(), Error> {
    if partition.phase != Phase::Creating || partition.initializer != replica.id {
        return Ok(());
    }
    let Some(here) = node.partition(partition.id) else { return Ok(()) };
    here.group().initialize(&partition.members).await.map_err(|error| {
        Error::new(ErrorKind::Internal, format!("partition {} could not be initialized: {error}", partition.id))
    })
}

/// Makes sure that this node's replica of the placement driver runs.
pub(super) async fn open_driver(node: &Arc<Node>, replica: Replica) -> Result<Group<DriverMachine>, Error> {
    let replicas = &node.replicas;
    if let Some(group) = replicas.driver().filter(|group| group.replica() == replica) {
        if group.is_stopping() {
            replicas.remove(DRIVER);
            reopen_later(replicas, &group, || replicas.set_driver(group.clone())).await?;
        }
        return Ok(group);
    }
    replicas.destroy(DRIVER).await;
    let group = replicas.open(DRIVER, replica, DriverMachine::default()).await?;
    replicas.set_driver(group.clone());
    env::spawn(leaders::watch(Arc::downgrade(node), group.clone()));
    env::spawn(driver_leader::run(Arc::downgrade(node), group.clone()));
    Ok(group)
}

/// Stops the running replica of a partition if it is [kept](last_copies), and leaves its files. Returns whether it is kept.
async fn stop_if_kept(replicas: &Replicas, id: PartitionId) -> io::Result<bool> {
    let running = replicas.partition(id);
    let Some(here) = running.filter(|here| donors::is_kept(replicas, (id, here.group().replica().id))) else {
        return Ok(false);
    };

    tracing::info!(partition = %id, "the map no longer has this replica; its files stay while a recovery may need them");
    replicas.remove(id);
    replicas.shut_down(here.group()).await.inspect_err(|_| replicas.put_back(&here))?;
    Ok(true)
}

/// Destroys the replicas that a map of this version does not give to this node any more.
async fn destroy_unwanted(node: &Node, wanted: &BTreeSet<PartitionId>, version: u64) {
    invariant!(node.saved_map.version() >= version, "a replica is destroyed only by a durable map");
    for here in node.partitions() {
        if wanted.contains(&here.id) || version < here.known_from || planted(Bug::ReplacedReplicaKept) {
            continue;
        }
        match stop_if_kept(&node.replicas, here.id).await {
            Ok(false) => {}
            Ok(true) => continue,
            Err(error) => {
                tracing::error!(partition = %here.id, %error, "a kept replica was not stopped");
                continue;
            }
        }

        tracing::info!(partition = %here.id, "the map no longer gives this node a replica; it is destroyed");
        points::pass(Point::ReplicaDestroying, here.id).await;
        node.replicas.destroy(here.id).await;
        points::pass(Point::ReplicaDestroyed, here.id).await;
    }
    if !wanted.contains(&DRIVER) && node.driver_group().is_some() {
        tracing::info!("this node is no longer a member of the placement driver");
        node.replicas.destroy(DRIVER).await;
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::testing::{FailingSnapshots, PATIENCE, founder, put, start},
        *,
    };
    use meridian_base::feature::Level;
    use meridian_env::Scope;
    use meridian_log::{memory::MemoryLog, snapshots::MemorySnapshots};

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_stops_by_itself_is_opened_again_with_all_it_had() {
        let log = Arc::new(MemoryLog::immediate());
        let alone = async move {
            let node = start(&log, FailingSnapshots::new(MemorySnapshots::default(), 0), Map::default());
            node.found("c".into(), founder(), 1, Level::LATEST, false, Instant::now() + PATIENCE).await.unwrap();
            node.map_at_least(1).await;
            put(&node, "a").await;
            let last = node.driver_group().unwrap().status().last_log;

            // Until their logs can be read again, they must not pass for new replicas.
            log.set_unreadable(true);
            // As if they had stopped by themselves: they stay in the node's list.
            node.driver_group().unwrap().shutdown().await;
            node.partitions()[0].group().shutdown().await;
            sleep(5 * RETRY_EVERY).await;
            assert!(node.driver_group().unwrap().is_stopping() && node.partitions()[0].group().is_stopping());
            log.set_unreadable(false);

            sleep(5 * RETRY_EVERY).await;
            let (driver, partition) = (node.driver_group().unwrap(), node.partitions()[0].clone());
            assert!(driver.is_leader() && driver.status().last_log > last, "the only member leads");
            assert!(partition.group().is_leader());
            assert_eq!(partition.group().read(|machine, _| machine.store().rows()), 1);
        };
        Scope::seeded(3).run(alone).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_cannot_be_opened_at_first_has_its_log_when_it_can() {
        let log = Arc::new(MemoryLog::immediate());
        let scope = Scope::seeded(1);
        let log_here = Arc::clone(&log);
        let first = async move {
            let node = start(&log_here, FailingSnapshots::new(MemorySnapshots::default(), 0), Map::default());
            node.found("c".into(), founder(), 1, Level::LATEST, false, Instant::now() + PATIENCE).await.unwrap();
            node.map_at_least(1).await;
            let last = node.driver_group().unwrap().status().last_log;
            (Map::clone(&node.routing().map()), last)
        };
        let (map, last) = scope.run(first).await;
        scope.abort_all();
        while scope.live_tasks() > 0 {
            tokio::task::yield_now().await;
        }
        let second = async move {
            let node = start(&log, FailingSnapshots::new(MemorySnapshots::default(), 7), map);
            sleep(5 * RETRY_EVERY).await;
            let group = node.driver_group().expect("opened in the end");
            assert!(group.status().last_log >= last, "{:?}", group.status());
            assert!(group.is_leader(), "the only member leads");
        };
        Scope::seeded(2).run(second).await;
    }
}
