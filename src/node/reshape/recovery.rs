//! Recovery: after a partition has lost its quorum for good, it continues from one replica that is left, or from none.
//!
//! An operator asks any node, which works in three steps:
//!
//! 1. [`survey_partition`](super::survey::survey_partition) asks the nodes that hold a replica and those of the placement driver what they hold, and
//!    which nodes they are in contact with. If the partition may still have a quorum, it is left alone. Otherwise
//!    [`placement::recovery`] chooses the replica with the latest log. If it has missed a change, all nodes are asked for
//!    [old copies](super::old_copies).
//! 2. [`recover_partition`] ends a pending split or merge, and sends this choice to the placement driver. The next map gives the
//!    node of that replica a new one, as the only member. Parts whose newest rows are on other nodes are split off first.
//! 3. That node builds the new replica from the old one ([`rebuild_replica`]).
//!
//! Invariants:
//! * the old replica stops only when its files have its state, because its memory may have the last copy;
//! * the old replica has stopped before its state is read, and is removed only after the new one is durable. A node
//!   that stops in between continues where it was;
//! * the new replica owns exactly the keys that the map says, whatever splits and merges the old one has seen;
//! * rows that the old replica has of other partitions stay on the node while these need them ([`last_copies`]).

use super::{
    children,
    donors::{self, Donor, DonorState},
    last_copies,
    sources::SourcedPart,
    survey::{RecoverySource, Survey},
};
use crate::{
    Node,
    damage::stopped::reason_of,
    machines::{NewChild, NewChildren, PartitionMachine},
};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, Replica, ReplicaId},
    points::{self, Point},
};
use meridian_kv as kv;
use meridian_placement::{
    self as placement, Command, Map, Phase, RecoverPartition,
    recovery::{BeginEmpty, Survivor},
};
use meridian_raft::{self as raft, LogPosition, Machine as _};
use std::{io, sync::Arc};
use tokio::time::{Instant, timeout, timeout_at};

/// Continues a partition from the replica that was chosen, and waits until it has a leader. Entries that only other
/// replicas had are lost.
///
/// # Errors
/// When the placement driver refuses or does not answer. After `DEADLINE_EXCEEDED` the recovery continues.
pub async fn recover_partition(node: &Node, survey: &Survey, deadline: Instant) -> Result<(), Error> {
    for command in &survey.settling {
        tracing::warn!(partition = %survey.partition.id, ?command, "a recovery ends a pending split or merge");
        node.driver().execute(command, deadline).await?;
    }

    // Each split leaves the lower keys to the partition, so the last part comes first.
    let mut partition = survey.partition.clone();
    for part in survey.split_off.iter().rev() {
        points::pass(Point::RecoveryPrepared, partition.id).await;
        tracing::warn!(partition = %partition.id, ?part, "recovering a part from an old copy; data may be lost");
        let mut asked = begin_empty(node, &partition, part.node);
        asked.has_old_copy = true;
        asked.split_at = Some(part.span.start.clone());
        start(node, &Command::BeginEmpty(asked), deadline).await?;

        partition.span.end = Some(part.span.start.clone());
        partition.epoch.bounds += 1;
    }

    points::pass(Point::RecoveryPrepared, partition.id).await;
    let choice = survey.choice;
    tracing::warn!(partition = %partition.id, ?choice, "recovering a partition; data may be lost");
    start(node, &command_for(node, &partition, choice), deadline).await?;

    let first = SourcedPart { span: partition.span.clone(), node: choice.node() };
    for part in [&first].into_iter().chain(&survey.split_off) {
        until_led(node, &partition, part, deadline).await?;
    }
    Ok(())
}

fn command_for(node: &Node, partition: &placement::Partition, choice: RecoverySource) -> Command {
    match choice {
        RecoverySource::Empty(host) | RecoverySource::OldCopy(host) => {
            let mut asked = begin_empty(node, partition, host);
            asked.has_old_copy = matches!(choice, RecoverySource::OldCopy(_));
            Command::BeginEmpty(asked)
        }
        RecoverySource::Survivor(Survivor { survivor, held, term }) => Command::RecoverPartition(RecoverPartition {
            partition: partition.id,
            epoch: partition.epoch,
            survivor: survivor.id,
            last_term: held.last_term,
            last_index: held.last_index,
            term,
            wall_ms: node.clock.wall_ms(),
        }),
    }
}

fn begin_empty(node: &Node, partition: &placement::Partition, host: NodeId) -> BeginEmpty {
    let map = node.routing.map();
    let now_ms = node.now_ms();
    let mut asked = BeginEmpty::new(&map, partition, host, now_ms);
    if map.is_for_etcd(partition.keyspace) {
        let noted = map.noted_revision(partition.keyspace);
        asked.revision = Some(meridian_kv::etcd_revision_after_copy(noted.cast_signed(), now_ms, now_ms));
    }
    asked
}

async fn start(node: &Node, command: &Command, deadline: Instant) -> Result<(), Error> {
    match node.driver().execute(command, deadline).await? {
        placement::Reply::Recovering { .. } => Ok(()),
        other => Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}"))),
    }
}

/// Waits until a part of the partition `lost` has a new group with a leader.
async fn until_led(
    node: &Node,
    lost: &placement::Partition,
    part: &SourcedPart,
    deadline: Instant,
) -> Result<(), Error> {
    // The driver adds other members soon after, and one of them may lead by now.
    let is_done = |now: &placement::Partition| {
        let leader = node.routing.leader(now.id).map(|leader| leader.node);
        let has_leader = now.members.iter().any(|member| Some(member.node) == leader);
        has_leader && now.phase == Phase::Active && now.epoch.members > lost.epoch.members
    };

    loop {
        let seen = node.routing.changes();
        let map = node.routing.map();
        let owner = map.locate(lost.keyspace, &part.span.start);
        // An old map may still have the parent of `lost`, whose id is lower.
        let owner = owner.filter(|owner| owner.id >= lost.id);
        if owner.is_some_and(is_done) {
            return Ok(());
        }

        let id = owner.map_or(lost.id, |owner| owner.id);
        timeout_at(deadline, node.routing.changed_since(seen)).await.map_err(|_elapsed| {
            let message = format!(
                "{id} continues from the replica on {}, but has not elected a leader yet; the recovery goes on, and `meridian \
                 partition why {id}` shows the leader once there is one",
                part.node
            );
            Error::new(ErrorKind::DeadlineExceeded, message).outcome(Outcome::Unknown)
        })?;
    }
}

/// If the map asks for it, builds `replica` from the old replica on this node, and removes the old one. `config`
/// describes the empty state from which the old replica's log can be replayed.
pub(crate) async fn rebuild_replica(
    node: &Arc<Node>,
    map: &Map,
    partition: &placement::Partition,
    replica: Replica,
    config: kv::StoreConfig,
) -> Result<(), Error> {
    let (id, Phase::Recovering(from, term)) = (partition.id, partition.phase) else { return Ok(()) };
    let replicas = &node.replicas;
    let io = |error: io::Error| Error::new(reason_of(&error), format!("{from} of {id}: {error}"));
    let at = LogPosition { index: partition.epoch.members, term };
    if from == replica.id {
        if !replicas.has_voted(id, replica.id) {
            let store = kv::Store::after_loss(config, node.stamp());
            let machine = PartitionMachine::new(store, Arc::clone(&replicas.new_children));
            seed(node, partition, replica, at, machine).await.map_err(io)?;
        }
        return Ok(());
    }

    donors::secure_sources(node, map, partition).await?;
    if let Some(running) = replicas.remove(id) {
        replicas.shut_down(running.group()).await.inspect_err(|_| replicas.put_back(&running)).map_err(io)?;
    }
    points::pass(Point::RecoveryStopped, id).await;

    if !replicas.has_voted(id, replica.id) {
        let store = read_rows(node, map, partition, from, config).await.map_err(io)?;
        points::pass(Point::RecoveryRead, id).await;
        let machine = PartitionMachine::new(store, Arc::clone(&replicas.new_children));
        let rows = seed(node, partition, replica, at, machine).await.map_err(io)?;
        tracing::warn!(partition = %id, %from, rows, map = map.version(), "the partition continues from this node");
        points::pass(Point::RecoverySeeded, id).await;
    }

    if !donors::is_kept(replicas, (id, from)) {
        raft::destroy_stored(&replicas.raft.storage, id, from).await.map_err(io)?;
        replicas.forget_recovered(id, from);
    }
    Ok(())
}

/// The rows from which a partition continues. Afterwards the old replica `from` is either kept, or no other replica needs it.
async fn read_rows(
    node: &Arc<Node>,
    map: &Map,
    partition: &placement::Partition,
    from: ReplicaId,
    config: kv::StoreConfig,
) -> io::Result<kv::Store> {
    let id = partition.id;
    let replicas = &node.replicas;
    let found = replicas.recovered(id, from).unwrap_or_default();
    let raft::Storage { engine, snapshots } = &replicas.raft.storage;
    let made = Arc::<NewChildren>::default();
    let machine = PartitionMachine::new(kv::Store::new(config.clone()), Arc::clone(&made));
    let (machine, last) = raft::recover_machine(&**engine, snapshots, id, from, &found, machine).await?;

    let mut donors = donors::of_recovery(node, map, partition).await?;
    if last.index == 0 {
        let of_donors = donors::complete(replicas, &donors, partition, None, &config).await?;
        return Ok(of_donors.unwrap_or_else(|| machine.into_store()));
    }

    let mut states = vec![DonorState::of(machine.store())];
    for new in made.take() {
        states.push(DonorState::of(&new.child.store));
        // Another child may come from an entry that was never committed. Its members could then begin with different rows.
        if has_begun(node, &new) {
            replicas.new_children.add(new);
        }
    }

    // The old replica's log may be the only place from which these children can be created again.
    let is_durable = children::open_new(node, map).await
        && timeout(children::durable_deadline(node), machine.freezable()).await.is_ok();
    if !is_durable {
        return Err(io::Error::other(format!("a partition that was split from {id} is not durable yet")));
    }

    let old = Donor::new(partition, from, states, last);
    if last_copies::is_needed(node, map, &old).await {
        tracing::warn!(partition = %id, %from, "the old replica is kept, because it has rows of other partitions");
        donors::keep(replicas, vec![old.clone()])?;
    }

    // A child in its log may have been merged back since.
    donors.push(old);
    let whole = donors::complete(replicas, &donors, partition, Some(machine.into_store()), &config).await?;
    Ok(whole.expect("it has at least its own rows"))
}

/// Whether this node has stored something of a child.
fn has_begun(node: &Node, new: &NewChild) -> bool {
    let split = &new.child.split;
    split.members.iter().any(|member| member.node == node.id() && node.replicas.has(split.child, *member))
}

/// Stores the first state of a recovered partition. Returns the number of its rows.
async fn seed(
    node: &Node,
    partition: &placement::Partition,
    replica: Replica,
    at: LogPosition,
    mut machine: PartitionMachine,
) -> io::Result<u64> {
    machine.reset_bounds(at.index, partition.span.clone(), partition.epoch.bounds);
    let seed = raft::Seed::new(&[replica], replica.id, at)?;
    let seeded = raft::seed(&node.replicas.raft.storage, partition.id, replica.id, &seed, &mut machine).await?;
    node.replicas.set_recovered(partition.id, replica.id, seeded);
    Ok(machine.store().rows())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Disk, PATIENCE, founder, put};
    use meridian_base::{feature::Level, key::PartitionId};
    use meridian_log::{LogEngine as _, Recovered};

    impl Disk {
        fn recovered(&self, id: PartitionId, replica: Replica) -> Recovered {
            self.log.recover().unwrap().remove(&(id, replica.id)).unwrap_or_default()
        }
    }

    /// Kills a node that has written a row to its only partition, before it learns that the partition is to be
    /// recovered. Returns the map that says so, the partition as it was, and the command for the driver.
    async fn lose_partition(disk: &Disk) -> (Map, placement::Partition, RecoverPartition) {
        disk.run_node(1, Map::default(), 0, async |node| {
            let deadline = Instant::now() + PATIENCE;
            node.found("c".into(), founder(), 1, Level::LATEST, false, deadline).await.unwrap();
            node.map_at_least(1).await;
            put(&node, "a").await;
            let group = node.driver_group().unwrap();
            let at_rest = async {
                loop {
                    let map = node.routing().map();
                    if let Some(partition) = map.partition_table().values().find(|partition| partition.id.0 > 0)
                        && partition.is_stable()
                    {
                        return partition.clone();
                    }
                    node.routing().newer_than(map.version()).await;
                }
            };
            let before = at_rest.await;
            let request = RecoverPartition {
                partition: before.id,
                epoch: before.epoch,
                survivor: before.members[0].id,
                last_term: 1,
                last_index: 2,
                term: 1,
                wall_ms: 7,
            };
            let mut state = group.read(|machine, _| machine.state().clone());
            state.apply(Command::RecoverPartition(request.clone())).unwrap();
            (state.map().clone(), before, request)
        })
        .await
    }

    /// Starts a node with a map that recovers the partition, and checks that it does, whatever an earlier node has
    /// done.
    async fn check_recovers(disk: &Disk, failures: u32, map: Map, old: Replica, request: RecoverPartition) {
        let id = request.partition;
        let now = map.partition(id).unwrap().clone();
        disk.run_node(3, map, failures, async |node| {
            let deadline = Instant::now() + PATIENCE;
            // With the same command, the driver arrives at the same map.
            node.driver().execute(&Command::RecoverPartition(request), deadline).await.unwrap();
            loop {
                let seen = node.routing().changes();
                let map = node.routing().map();
                let active = map.partition(id).is_some_and(|now| now.phase == Phase::Active);
                if active && node.partition(id).is_some_and(|here| here.group().is_leader()) {
                    break;
                }
                timeout_at(deadline, node.routing().changed_since(seen)).await.expect("it is recovered");
            }
            put(&node, "b").await;
            let here = node.partition(id).unwrap();
            assert_eq!(here.group().replica(), now.members[0]);
            assert!(here.group().applied().index > now.epoch.members && here.group().leadership().term > 1 << 20);
            assert_eq!(here.group().read(|machine, _| machine.store().rows()), 2);
        })
        .await;
        assert!(disk.recovered(id, old).tombstone, "the old one is never opened again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_killed_between_any_two_steps_continues_where_it_was() {
        for (killed_after, failures) in [(0, 0), (0, 2), (1, 0), (1, 2), (2, 0)] {
            let disk = Disk::new();
            let (map, before, request) = lose_partition(&disk).await;
            let (id, old) = (before.id, before.members[0]);
            let now = map.partition(id).unwrap().clone();
            let new = now.members[0];
            // Takes the first steps by hand, on a node that has no map and so does nothing itself.
            let (found, now) = (disk.recovered(id, old), now.clone());
            disk.run_node(2, Map::default(), 0, async |node| {
                let Phase::Recovering(from, term) = now.phase else { panic!("{now:?}") };
                let config = kv::StoreConfig {
                    layout: meridian_base::key::Layout::Ordered,
                    span: now.initial_span.clone(),
                    limits: kv::SessionLimits::default(),
                };
                let (raft, children) = (&node.replicas.raft, Arc::clone(&node.replicas.new_children));
                let machine = PartitionMachine::new(kv::Store::new(config), children);
                let (mut machine, _) =
                    raft::recover_machine(&*raft.storage.engine, &raft.storage.snapshots, id, from, &found, machine)
                        .await
                        .unwrap();
                machine.reset_bounds(now.epoch.members, now.span.clone(), now.epoch.bounds);
                let at = LogPosition { index: now.epoch.members, term };
                if killed_after >= 1 {
                    let seed = raft::Seed::new(&[new], new.id, at).unwrap();
                    raft::seed(&raft.storage, id, new.id, &seed, &mut machine).await.unwrap();
                }
                if killed_after >= 2 {
                    raft::destroy_stored(&raft.storage, id, from).await.unwrap();
                }
            })
            .await;
            check_recovers(&disk, failures, map, old, request).await;
        }
    }
}
