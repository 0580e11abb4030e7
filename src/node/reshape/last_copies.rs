//! Finds and keeps rows that may be the last copy, although no replica of their partition has them on this node.
//!
//! These rows are in another replica here, the *donor*. If the node has missed a split or a merge, that is the parent of the split, or
//! the right partition of the merge. If the node was replaced while it was down, that is its former replica. Usually donors do not
//! matter, because the members have the rows. But the members may be lost:
//!
//! * a recovery takes the rows that its survivor lacks from the donors;
//! * a donor that the map removes is kept while a replica here lacks its rows, or no member of their partition is in contact.
//!
//! The list of the kept replicas is a value of the node's log, in JSON.

use crate::{
    CONTACT_LOST_AFTER, Node, Partition, damage::stopped::FILES_UNUSABLE, machines::PartitionMachine,
    replicas::Replicas,
};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    key::{DRIVER, KeyspaceId, NodeId, PartitionId, Replica, ReplicaId, Span},
    plant::{Bug, planted},
    points::{self, Point},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_placement::{self as placement, Map, Phase};
use meridian_raft as raft;
use serde::{Deserialize, Serialize};
use std::{cmp::Reverse, io, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The name of the list among the values of the log.
pub(crate) const KEPT_NAME: &str = "kept-replicas";
/// Most time that one attempt waits for a snapshot that repairs a replica. The node follows no map meanwhile. The snapshot
/// continues afterwards, and a later attempt finds it.
const REPAIR_WAIT: Duration = Duration::from_secs(5);

/// A stored replica that has rows for other replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Donor {
    partition: u64,
    replica: u64,
    keyspace: u64,
    /// The span from which its log is replayed, if it has no snapshot.
    initial_span: StoredSpan,
    /// The positions of which it has rows.
    span: StoredSpan,
    pub(super) last_index: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct StoredSpan {
    start: Vec<u8>,
    end: Option<Vec<u8>>,
}

impl StoredSpan {
    fn of(span: &Span) -> Self {
        Self { start: span.start.to_vec(), end: span.end.as_ref().map(|end| end.to_vec()) }
    }

    fn get(&self) -> Span {
        Span { start: self.start.clone().into(), end: self.end.clone().map(Bytes::from) }
    }
}

impl Donor {
    pub(super) fn new(partition: &placement::Partition, replica: ReplicaId, span: &Span, last_index: u64) -> Self {
        Self {
            partition: partition.id.0,
            replica: replica.0,
            keyspace: partition.keyspace.0,
            initial_span: StoredSpan::of(&partition.initial_span),
            span: StoredSpan::of(span),
            last_index,
        }
    }

    pub(crate) const fn key(&self) -> (PartitionId, ReplicaId) {
        (PartitionId(self.partition), ReplicaId(self.replica))
    }

    pub(crate) const fn keyspace(&self) -> KeyspaceId {
        KeyspaceId(self.keyspace)
    }

    /// The state before its first entry. `config` is that of any partition of its keyspace.
    pub(crate) fn first_state(&self, config: kv::StoreConfig) -> kv::Store {
        kv::Store::new(kv::StoreConfig { span: self.initial_span.get(), ..config })
    }

    fn is_replica_of(&self, partition: &placement::Partition) -> bool {
        partition.id.0 == self.partition && names(partition, self.key().1)
    }

    /// Whether a recovery may need rows that this replica has.
    pub(super) fn is_needed(&self, node: &Node, map: &Map) -> bool {
        map.overlapping(self.keyspace(), &self.span.get()).any(|owner| self.is_needed_by(node, owner))
    }

    fn is_needed_by(&self, node: &Node, owner: &placement::Partition) -> bool {
        if self.is_replica_of(owner) {
            return false;
        }

        let is_given = owner.replica_on(node.id()).is_some();
        let is_abandoned = !owner.members.iter().any(|member| node.liveness.is_alive(member.node));
        if owner.id.0 == self.partition {
            return is_abandoned || is_given && matches!(owner.phase, Phase::Recovering(..));
        }
        if !is_given {
            return is_abandoned;
        }

        let first = self.span.start.as_slice().max(&owner.span.start);
        !node.partition(owner.id).is_some_and(|here| has_rows_at(&here, first))
    }
}

/// Whether a replica has neither entries nor a snapshot.
pub(crate) fn is_empty(here: &Partition) -> bool {
    here.group().last_log().index == 0 && here.group().applied().index == 0
}

fn has_rows_at(here: &Partition, position: &[u8]) -> bool {
    !is_empty(here) && here.group().read(|machine, _| machine.store().span().contains(position))
}

/// The donor on this node that has a position of `owner`.
pub(super) fn find(node: &Node, map: &Map, owner: &placement::Partition, position: &[u8]) -> Option<Donor> {
    find_next(node, map, owner, position).filter(|donor| donor.span.get().contains(position))
}

/// The donor on this node that has the first position of `owner` from `from` on that any donor has.
pub(super) fn find_next(node: &Node, map: &Map, owner: &placement::Partition, from: &[u8]) -> Option<Donor> {
    if planted(Bug::RecoveryDropsChild) {
        return None;
    }

    let kept = kept(&node.replicas).unwrap_or_default().into_iter();
    let kept = kept.filter(|donor| donor.keyspace() == owner.keyspace && !donor.is_replica_of(owner));
    let rest = Span { start: Bytes::copy_from_slice(from), end: owner.span.end.clone() };
    let donors = running_donors(node, map, owner).chain(kept).filter(|donor| donor.span.get().overlaps(&rest));

    // Ids rise, so the latest owner of a position has the highest one. Its rows are the newest.
    donors.min_by_key(|donor| (donor.span.get().intersect(&rest).start, Reverse(donor.key())))
}

/// The running replicas of other partitions that have rows of `owner`.
fn running_donors(node: &Node, map: &Map, owner: &placement::Partition) -> impl Iterator<Item = Donor> {
    let others = map.partitions_on(node.id()).filter(|other| other.keyspace == owner.keyspace && other.id != owner.id);
    others.filter_map(|other| running_donor(node, other)).filter(|donor| donor.span.get().overlaps(&owner.span))
}

/// Repairs the files of the running replicas from which `owner` is recovered: its own, and its donors.
pub(super) async fn secure_sources(node: &Node, map: &Map, owner: &placement::Partition) -> Result<(), Error> {
    let donors: Vec<PartitionId> = running_donors(node, map, owner).map(|donor| donor.key().0).collect();
    for id in [owner.id].into_iter().chain(donors) {
        secure(node, id).await?;
    }
    Ok(())
}

/// Repairs the files of a replica from its memory, if it runs.
async fn secure(node: &Node, id: PartitionId) -> Result<(), Error> {
    let Some(running) = node.replicas.any(id).filter(|running| !running.is_stopping()) else { return Ok(()) };

    // The replica keeps its rows meanwhile, so it must not count as damaged.
    running.secure_state(Instant::now() + REPAIR_WAIT).await.map_err(|error| {
        Error::new(
            FILES_UNUSABLE,
            format!("the files of {id} must be repaired first; do not restart the node: {error}"),
        )
    })
}

pub(super) fn running_donor(node: &Node, in_map: &placement::Partition) -> Option<Donor> {
    let here = node.partition(in_map.id).filter(|here| !is_empty(here))?;
    let span = here.group().read(|machine, _| machine.store().span().clone());
    Some(Donor::new(in_map, here.group().replica().id, &span, here.group().last_log().index))
}

/// Adds the rows that donors have to the state from which `owner` is recovered. `own` is `None` if its replica was empty.
pub(super) async fn complete(
    node: &Node,
    map: &Map,
    owner: &placement::Partition,
    mut own: Option<kv::Store>,
    config: &kv::StoreConfig,
) -> io::Result<Option<kv::Store>> {
    // Each round moves the end of the span, and the donors are finite.
    loop {
        let next = own.as_ref().map_or(Some(&owner.span.start), |store| store.span().end.as_ref());
        let Some(next) = next.filter(|next| owner.span.contains(next)).cloned() else { return Ok(own) };
        let Some(donor) = find_next(node, map, owner, &next) else { return Ok(own) };

        let (id, replica) = donor.key();
        let start = donor.span.get().start;
        let part = if start > next {
            // The rows before this donor are lost.
            let span = Span::new(next, Some(start));
            kv::Store::new(kv::StoreConfig { span: span.clone(), ..config.clone() }).into_part(&span)
        } else {
            tracing::warn!(partition = %owner.id, donor = %id, %replica, "a recovery takes rows from another replica");
            let lacking = Span { start: next, end: owner.span.end.clone() };
            read(&node.replicas, &donor, &lacking.start, config).await?.into_part(&lacking)
        };

        match &mut own {
            Some(store) => store.append(part),
            None => own = Some(part),
        }
    }
}

/// Builds the state that has a position from the files of a donor. The donor may be running.
async fn read(replicas: &Replicas, donor: &Donor, position: &[u8], config: &kv::StoreConfig) -> io::Result<kv::Store> {
    let (id, replica) = donor.key();
    let found = replicas.raft.recover(id, replica)?;
    let made = replicas.new_children.detached();
    let store = donor.first_state(config.clone());
    let machine = PartitionMachine::new(store, Arc::clone(&made));
    let raft::Storage { engine, snapshots } = &replicas.raft.storage;
    let (machine, _) = raft::recover_machine(&**engine, snapshots, id, replica, &found, machine).await?;

    // Entries that the donor had not applied may have moved the position to a child. The newest state comes first.
    let children = made.take().into_iter().rev().map(|new| new.child.store);
    let mut stores = std::iter::once(machine.into_store()).chain(children);
    let store = stores.find(|store| store.span().contains(position));
    store.ok_or_else(|| io::Error::other(format!("{replica} of {id} no longer has the rows that a recovery needs")))
}

/// To be called before this node follows the map `new` in place of `old`. `donors` are its [`removed_donors`].
pub(crate) async fn keep_removed(node: &Node, donors: Vec<Donor>, old: &Map, new: &Map) -> io::Result<()> {
    for donor in donors {
        // The replica is about to stop, and its memory may have the last copy.
        secure(node, donor.key().0).await.map_err(io::Error::other)?;
        if let Some(running) = node.replicas.any(donor.key().0) {
            // A stopped replica could not give up damaged entries, and the node could not start with them.
            running.purge_to_snapshot().await;
        }
        keep(&node.replicas, donor)?;
    }

    let merged: Vec<PartitionId> = merged_away(node, old, new).map(|right| right.id).collect();
    for id in merged {
        points::pass(Point::MergeFollowing, id).await;
    }
    Ok(())
}

/// The replicas on this node that the map `new` removes, and that a recovery may need.
pub(crate) fn removed_donors(node: &Node, old: &Map, new: &Map) -> Vec<Donor> {
    let is_removed = |known: &&placement::Partition| {
        let is_gone = |replica: Replica| !is_in_map(new, known.id, replica.id);
        known.id != DRIVER && known.replica_on(node.id()).is_some_and(is_gone)
    };
    let removed = old.partitions_on(node.id()).filter(is_removed).filter_map(|known| running_donor(node, known));

    // Followers often hear of a split or merge a moment after the map. They need nothing while their leader lives.
    let has_leader = |donor: &Donor, owner: &placement::Partition| owner.id.0 != donor.partition && is_led(node, owner);
    let is_needed = |donor: &Donor| {
        let span = donor.span.get();
        let mut owners = new.overlapping(donor.keyspace(), &span);
        owners.any(|owner| donor.is_needed_by(node, owner) && !has_leader(donor, owner))
    };
    removed.filter(is_needed).collect()
}

/// The partitions on this node whose keys belong to a neighbour in the map `new`.
fn merged_away<'a>(node: &Node, old: &'a Map, new: &'a Map) -> impl Iterator<Item = &'a placement::Partition> {
    let gone = old.partitions_on(node.id()).filter(|known| new.partition(known.id).is_none());
    gone.filter(|known| new.keyspaces().contains_key(&known.keyspace))
}

/// Whether the replica of a partition on this node can expect all committed entries: its leader and a quorum are in contact.
fn is_led(node: &Node, partition: &placement::Partition) -> bool {
    let leader = node.partition(partition.id).and_then(|here| here.group().leadership().leader);

    // A leader that was disconnected has not heard of its successor, and has missed the same entries.
    let in_contact = partition.members.iter().filter(|member| is_in_contact(node, member.node)).count();
    leader.is_some_and(|leader| is_in_contact(node, leader.node)) && in_contact > partition.members.len() / 2
}

pub(super) fn is_in_contact(node: &Node, other: NodeId) -> bool {
    node.liveness.contact(other).is_some_and(|silence| silence < CONTACT_LOST_AFTER)
}

/// The donors that the map has removed, and that this node has kept.
pub(crate) fn kept(replicas: &Replicas) -> io::Result<Vec<Donor>> {
    let stored = replicas.raft.storage.engine.get_meta(KEPT_NAME)?;
    decode_kept(stored.as_deref())
}

/// Reads the value [`KEPT_NAME`] of a log.
pub(crate) fn decode_kept(stored: Option<&[u8]>) -> io::Result<Vec<Donor>> {
    stored.map_or(Ok(Vec::new()), |text| serde_json::from_slice(text).map_err(io::Error::other))
}

/// Whether a replica is among the [`kept`] ones. If the list cannot be read, each replica may be.
pub(crate) fn is_kept(replicas: &Replicas, key: (PartitionId, ReplicaId)) -> bool {
    kept(replicas).map_or(true, |kept| kept.iter().any(|donor| donor.key() == key))
}

/// Makes durable that a replica must not be removed.
pub(super) fn keep(replicas: &Replicas, donor: Donor) -> io::Result<()> {
    let mut list = kept(replicas)?;
    list.retain(|other| other.key() != donor.key());
    list.push(donor);
    store(replicas, &list)
}

fn store(replicas: &Replicas, list: &[Donor]) -> io::Result<()> {
    let text = serde_json::to_vec(list)?;
    env::blocking(|| replicas.raft.storage.engine.put_meta(KEPT_NAME, text.into()))
}

/// Whether the map has a replica, or recovers its partition from it.
pub(crate) fn is_in_map(map: &Map, id: PartitionId, replica: ReplicaId) -> bool {
    map.partition(id).is_some_and(|partition| names(partition, replica))
}

fn names(partition: &placement::Partition, replica: ReplicaId) -> bool {
    partition.replicas().any(|known| known.id == replica)
        || matches!(partition.phase, Phase::Recovering(from, _) if from == replica)
}

/// Removes the kept replicas that are no longer needed. Returns whether some are left. `map` must be durable.
pub(crate) async fn remove_unneeded(node: &Node, map: &Map) -> io::Result<bool> {
    let replicas = &node.replicas;
    let mut list = kept(replicas)?;
    for donor in list.clone() {
        // A replica is listed before it is given up, so the map may still ask for it.
        let (id, replica) = donor.key();
        let is_running = node.partition(id).is_some_and(|here| here.group().replica().id == replica);
        if is_running || is_in_map(map, id, replica) || donor.is_needed(node, map) {
            continue;
        }

        tracing::info!(partition = %id, %replica, "the rows of a kept replica are no longer needed; it is destroyed");
        raft::destroy_stored(&replicas.raft.storage, id, replica).await?;
        replicas.forget_recovered(id, replica);
        list.retain(|other| *other != donor);
        store(replicas, &list)?;
    }
    Ok(!list.is_empty())
}
