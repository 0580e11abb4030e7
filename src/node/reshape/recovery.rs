//! Recovery: after a partition has lost its quorum for good, it continues from one replica that is left, or from none.
//!
//! An operator asks any node, which works in three steps:
//!
//! 1. [`survey_partition`] asks the nodes that hold a replica and those of the placement driver what they hold, and
//!    which nodes they are in contact with. If the partition may still have a quorum, it is left alone. Otherwise
//!    [`placement::recovery`] chooses the replica with the latest log.
//! 2. [`recover_partition`] sends this choice to the placement driver. The next map gives the node of that replica a
//!    new one, as the only member.
//! 3. That node builds the new replica from the old one ([`rebuild_replica`]).
//!
//! Invariants:
//! * the old replica has stopped before its state is read, and is removed only after the new one is durable. A node
//!   that stops in between continues where it was;
//! * the new replica owns exactly the keys that the map says, whatever splits and merges the old one has seen.

use super::children;
use crate::{Node, damage::stopped::reason_of, health, machines::PartitionMachine};
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, Outcome, Reason},
    key::{NodeId, PartitionId, Replica},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_placement::{
    self as placement, Command, Map, Phase, RecoverPartition,
    recovery::{BeginEmpty, SurveyReply, SurveyedReplica, Survivor, choose_survivor, is_all_lost},
};
use meridian_raft::{self as raft, LogPosition, Machine as _, Role};
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, timeout, timeout_at};

/// Most time for the answer of one node to a survey.
const SURVEY_DEADLINE: Duration = Duration::from_millis(1_000);

/// Answers what this node knows about a partition that may have lost its quorum.
pub(crate) struct SurveyService(pub(crate) Weak<Node>);

impl Service for SurveyService {
    fn handle(&self, _from: NodeId, mut body: Bytes, reply: Reply) {
        let (Some(node), Ok(id)) = (self.0.upgrade(), body.try_get_u64()) else { return };
        // In a task of its own: reading the state waits for entries that are being applied, and would delay other
        // frames.
        env::spawn(async move { reply.send(survey_here(&node, PartitionId(id)).encode()) });
    }
}

/// What is left of a partition that may have lost its quorum.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The partition.
    pub partition: placement::Partition,
    /// The replies of the nodes.
    pub replies: BTreeMap<NodeId, SurveyReply>,
    /// How it continues.
    pub choice: RecoverySource,
}

/// The first state of a recovered partition.
#[derive(Clone, Copy, Debug)]
pub enum RecoverySource {
    /// That of a replica.
    Survivor(Survivor),
    /// No rows, on this node.
    Empty(NodeId),
}

impl RecoverySource {
    /// The node of the new replica.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        match self {
            Self::Survivor(chosen) => chosen.survivor.node,
            Self::Empty(node) => *node,
        }
    }
}

/// What this node knows about a partition.
fn survey_here(node: &Node, id: PartitionId) -> SurveyReply {
    let map = node.routing.map();
    let silence = |other: NodeId| {
        let silence =
            if health::is_starting(node, other) { Some(Duration::ZERO) } else { node.liveness.contact(other) };
        (other, silence.map(|silence| silence.as_millis() as u64))
    };
    let replicas = map.partition(id).into_iter().flat_map(placement::Partition::replicas);
    let silence_ms = replicas.map(|replica| silence(replica.node)).collect();
    let running = node.partition(id).filter(|here| !here.group().is_stopping());
    let held = running.map(|here| {
        let (status, last) = (here.group().status(), here.group().last_log());
        let is_recent = |acked: Duration| acked < crate::CONTACT_LOST_AFTER;
        SurveyedReplica {
            replica: here.group().replica().id,
            last_term: last.term,
            last_index: last.index,
            applied: status.applied.index,
            term: status.term,
            bounds: here.group().read(|machine, _| machine.store().epoch()),
            confirmed: status.role == Role::Leader && status.quorum_acked.is_some_and(is_recent),
        }
    });
    SurveyReply { held, silence_ms }
}

/// What another node knows. `None` if it does not answer.
async fn survey_node(node: &Node, of: NodeId, id: PartitionId) -> Option<(NodeId, SurveyReply)> {
    if of == node.id() {
        return Some((of, survey_here(node, id)));
    }
    let body = Bytes::copy_from_slice(&id.0.to_be_bytes());
    let answer = node.endpoint.call_while_moving(of, Kind::Survey, body, SURVEY_DEADLINE).await.ok()?;
    Some((of, SurveyReply::decode(&answer).ok()?))
}

/// Finds out what is left of a partition, and from which replica it would continue: the one whose last log entry is the
/// latest by term and index, or the one on node `from`. Changes nothing.
///
/// # Errors
/// `INVALID_FIELD` if there is no such partition, if it may have a quorum or is being split or merged, or if no replica
/// runs yet. `NO_QUORUM` if the placement driver has no quorum, because it must decide a recovery.
pub async fn survey_partition(node: &Node, id: PartitionId, from: Option<NodeId>) -> Result<Survey, Error> {
    let map = node.routing.map();
    let partition = map.partition(id).cloned().ok_or_else(|| {
        let message = format!("there is no partition {id}; `meridian partition list` shows those of a keyspace");
        Error::field("partition", message)
    })?;
    let driver: BTreeSet<NodeId> = node.driver().members().iter().map(|member| member.node).collect();
    let asked: BTreeSet<NodeId> = partition.replicas().map(|replica| replica.node).chain(driver.clone()).collect();
    let answers: FuturesUnordered<_> = asked.into_iter().map(|of| survey_node(node, of, id)).collect();
    let replies: BTreeMap<NodeId, SurveyReply> = answers.filter_map(std::future::ready).collect().await;
    let answered = driver.iter().filter(|node| replies.contains_key(node)).count();
    if answered <= driver.len() / 2 {
        let message = format!(
            "{answered} of the {} members of the placement driver answer, which is no quorum, and without it nothing can be \
             recovered; start their nodes again: {}; if they are lost for good, see `meridian cluster recover`",
            driver.len(),
            driver.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        );
        return Err(Error::new(Reason::NoQuorum, message).outcome(Outcome::NotApplied));
    }

    let choice = match node_for_empty(node, &map, &partition, &replies).filter(|_| from.is_none()) {
        Some(host) => {
            let what =
                format!("no replica of {id} is left; start one of its nodes if you can, because beginning it empty");
            node.feature_level().require(BeginEmpty::LEVEL, &what)?;
            RecoverySource::Empty(host)
        }
        None => RecoverySource::Survivor(choose_survivor(
            &partition,
            &replies,
            from,
            &unsound(node, &map, &partition, from),
        )?),
    };
    Ok(Survey { partition, replies, choice })
}

/// The node on which a partition begins empty. `None`: a replica may still have its rows.
fn node_for_empty(
    node: &Node,
    map: &Map,
    partition: &placement::Partition,
    replies: &BTreeMap<NodeId, SurveyReply>,
) -> Option<NodeId> {
    let facts = health::node_facts(node, map);
    let unreadable = placement::diagnosis::View::new(map, &facts, &BTreeSet::new()).unreadable(partition);
    if !is_all_lost(partition, replies, &unreadable) {
        return None;
    }

    // The node of an old replica is in the right zone, and had the memory for the rows.
    let takes_replicas = |host: &NodeId| {
        let is_full = facts.nodes.get(host).is_some_and(|known| known.is_full || known.is_disk_full);
        !is_full && map.standing_of(*host).is_some_and(|standing| standing.takes_replicas())
    };
    replies.keys().copied().max_by_key(|host| (takes_replicas(host), unreadable.contains(host)))
}

/// The nodes whose replicas make no quorum, although they run. Of replicas that differ, the operator must have chosen one.
fn unsound(node: &Node, map: &Map, partition: &placement::Partition, chosen: Option<NodeId>) -> Vec<NodeId> {
    let facts = health::node_facts(node, map);
    let view = placement::diagnosis::View::new(map, &facts, &BTreeSet::new());
    if chosen.is_some() && view.disputed.contains(&partition.id) {
        view.live(partition)
    } else {
        view.damaged(partition)
    }
}

/// Continues a partition from the replica that was chosen, and waits until it has a leader. Entries that only other
/// replicas had are lost.
///
/// # Errors
/// When the placement driver refuses or does not answer. After `DEADLINE_EXCEEDED` the recovery continues.
pub async fn recover_partition(node: &Node, survey: &Survey, deadline: Instant) -> Result<(), Error> {
    let Survey { partition, choice, .. } = survey;
    let command = match *choice {
        RecoverySource::Empty(host) => {
            let map = node.routing.map();
            let now_ms = node.now_ms();
            let mut asked = BeginEmpty::new(&map, partition, host, now_ms);
            if map.is_for_etcd(partition.keyspace) {
                let noted = map.noted_revision(partition.keyspace);
                asked.revision = Some(meridian_kv::etcd_revision_after_copy(noted.cast_signed(), now_ms, now_ms));
            }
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
    };

    tracing::warn!(partition = %partition.id, ?choice, "recovering a partition; data may be lost");
    let new = match node.driver().execute(&command, deadline).await? {
        placement::Reply::Recovering { replica } => Replica { id: replica, node: choice.node() },
        other => return Err(Error::new(Reason::Internal, format!("the placement driver answered {other:?}"))),
    };

    loop {
        let seen = node.routing.changes();
        let map = node.routing.map();
        // The driver adds other members soon after, and one of them may lead by now.
        let leader = node.routing.leader(partition.id).map(|leader| leader.node);
        let is_done = |now: &placement::Partition| {
            let has_leader = now.members.iter().any(|member| Some(member.node) == leader);
            has_leader && now.phase == Phase::Active && now.epoch.members > partition.epoch.members
        };
        if map.partition(partition.id).is_some_and(is_done) {
            return Ok(());
        }
        timeout_at(deadline, node.routing.changed_since(seen)).await.map_err(|_elapsed| {
            let message = format!(
                "{} continues from the replica on {}, but has not elected a leader yet; the recovery goes on, and `meridian \
                 partition why {}` shows the leader once there is one",
                partition.id, new.node, partition.id
            );
            Error::new(Reason::DeadlineExceeded, message).outcome(Outcome::Unknown)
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
    let io = |error: std::io::Error| Error::new(reason_of(&error), format!("{from} of {id}: {error}"));
    let at = LogPosition { index: partition.epoch.members, term };
    if from == replica.id {
        if !replicas.has_voted(id, replica.id) {
            let store = kv::Store::after_loss(config, node.stamp());
            let machine = PartitionMachine::new(store, Arc::clone(&replicas.new_children));
            seed(node, partition, replica, at, machine).await.map_err(io)?;
        }
        return Ok(());
    }

    if let Some(running) = replicas.remove(id) {
        replicas.shut_down(running.group()).await.inspect_err(|_| replicas.put_back(&running)).map_err(io)?;
    }
    if !replicas.has_voted(id, replica.id) {
        let found = replicas.recovered(id, from).unwrap_or_default();
        let raft::Storage { engine, snapshots } = &replicas.raft.storage;
        let machine = PartitionMachine::new(kv::Store::new(config), Arc::clone(&replicas.new_children));
        let (machine, last) =
            raft::recover_machine(&**engine, snapshots, id, from, &found, machine).await.map_err(io)?;
        // The old replica's log is removed below. It may be the only place from which its children can be created
        // again.
        let durable = children::open_new(node, map).await
            && timeout(children::durable_deadline(node), machine.freezable()).await.is_ok();
        if !durable {
            return Err(Error::new(
                Reason::Internal,
                format!("a partition that was split from {id} is not durable yet"),
            ));
        }
        let rows = seed(node, partition, replica, at, machine).await.map_err(io)?;
        tracing::warn!(partition = %id, %from, ?last, rows, map = map.version(), "the partition continues from this node");
    }
    raft::destroy_stored(&replicas.raft.storage, id, from).await.map_err(io)?;
    replicas.forget_recovered(id, from);
    Ok(())
}

/// Stores the first state of a recovered partition. Returns the number of its rows.
async fn seed(
    node: &Node,
    partition: &placement::Partition,
    replica: Replica,
    at: LogPosition,
    mut machine: PartitionMachine,
) -> std::io::Result<u64> {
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
    use meridian_base::feature::Level;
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
