//! Finds and keeps the rows that a replica on this node lacks, because the node has missed a split or a merge.
//!
//! These rows are still in another replica here, the *donor*: the parent of a split, or the right partition of a merge. Usually that
//! does not matter, because the leader sends the rows. But after the loss of the other members, the donor has the last copy:
//!
//! * a recovery takes the rows that its survivor lacks from the donors;
//! * a donor that the map removes is kept while a replica here lacks its rows.
//!
//! The list of the kept replicas is a value of the node's log, in JSON.

use crate::{CONTACT_LOST_AFTER, Node, Partition, machines::PartitionMachine, replicas::Replicas};
use bytes::Bytes;
use meridian_base::{
    key::{KeyspaceId, NodeId, PartitionId, ReplicaId, Span},
    plant::{Bug, planted},
    points::{self, Point},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_placement::{self as placement, Map, Phase};
use meridian_raft as raft;
use serde::{Deserialize, Serialize};
use std::{io, sync::Arc};

/// The name of the list among the values of the log.
const KEPT_NAME: &str = "kept-replicas";

/// A stored replica that has rows of other partitions.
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

    /// Whether the map gives this node a replica that lacks rows which this one has.
    pub(super) fn is_needed(&self, node: &Node, map: &Map) -> bool {
        let span = self.span.get();
        let mut owners = map.overlapping(KeyspaceId(self.keyspace), &span);
        owners.any(|owner| {
            let first = (&span.start).max(&owner.span.start);
            let is_given = owner.id.0 != self.partition && owner.replica_on(node.id()).is_some();
            is_given && !node.partition(owner.id).is_some_and(|here| has_rows_at(&here, first))
        })
    }
}

/// Whether a replica has neither entries nor a snapshot.
pub(crate) fn is_empty(here: &Partition) -> bool {
    here.group().last_log().index == 0 && here.group().applied().index == 0
}

fn has_rows_at(here: &Partition, position: &[u8]) -> bool {
    !is_empty(here) && here.group().read(|machine, _| machine.store().span().contains(position))
}

/// The replica of another partition on this node that has a position of `owner`.
pub(super) fn find(node: &Node, map: &Map, owner: &placement::Partition, position: &[u8]) -> Option<Donor> {
    if planted(Bug::RecoveryDropsChild) {
        return None;
    }

    let is_other = |donor: &Donor| donor.keyspace == owner.keyspace.0 && donor.partition != owner.id.0;
    let running = map.partitions_on(node.id()).filter_map(|in_map| running_donor(node, in_map));
    let donors = running.chain(kept(&node.replicas).unwrap_or_default()).filter(is_other);

    // Ids rise, so the latest owner of the position has the highest one. Its rows are the newest.
    donors.filter(|donor| donor.span.get().contains(position)).max_by_key(|donor| donor.partition)
}

fn running_donor(node: &Node, in_map: &placement::Partition) -> Option<Donor> {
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
        let Some(donor) = find(node, map, owner, &next) else { return Ok(own) };

        let (id, replica) = donor.key();
        tracing::warn!(partition = %owner.id, donor = %id, %replica, "a recovery takes rows from the replica of another partition");
        let lacking = Span { start: next, end: owner.span.end.clone() };
        let part = read(&node.replicas, &donor, &lacking.start, config).await?.into_part(&lacking);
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
    let store = kv::Store::new(kv::StoreConfig { span: donor.initial_span.get(), ..config.clone() });
    let machine = PartitionMachine::new(store, Arc::clone(&made));
    let raft::Storage { engine, snapshots } = &replicas.raft.storage;
    let (machine, _) = raft::recover_machine(&**engine, snapshots, id, replica, &found, machine).await?;

    // Entries that the donor had not applied may have moved the position to a child. The newest state comes first.
    let children = made.take().into_iter().rev().map(|new| new.child.store);
    let mut stores = std::iter::once(machine.into_store()).chain(children);
    let store = stores.find(|store| store.span().contains(position));
    store.ok_or_else(|| io::Error::other(format!("{replica} of {id} no longer has the rows that a recovery needs")))
}

/// To be called before this node follows the map `new` in place of `old`. `donors` are its [`missed_merges`].
pub(crate) async fn keep_merged(node: &Node, donors: Vec<Donor>, old: &Map, new: &Map) -> io::Result<()> {
    for donor in donors {
        keep(&node.replicas, donor)?;
    }

    let merged: Vec<PartitionId> = merged_away(node, old, new).map(|right| right.id).collect();
    for id in merged {
        points::pass(Point::MergeFollowing, id).await;
    }
    Ok(())
}

/// The right partitions of merges that the left ones on this node have missed.
pub(crate) fn missed_merges(node: &Node, old: &Map, new: &Map) -> Vec<Donor> {
    // Followers often hear of a merge a moment after the map. They need nothing while their leader lives.
    let is_left_led = |right: &placement::Partition| {
        let left = new.locate(right.keyspace, &right.span.start).and_then(|left| node.partition(left.id));
        left.is_some_and(|left| is_led(node, &left))
    };

    let unled = merged_away(node, old, new).filter(|right| !is_left_led(right));
    unled.filter_map(|right| running_donor(node, right)).filter(|donor| donor.is_needed(node, new)).collect()
}

/// The partitions on this node whose keys belong to a neighbour in the map `new`.
fn merged_away<'a>(node: &Node, old: &'a Map, new: &'a Map) -> impl Iterator<Item = &'a placement::Partition> {
    let gone = old.partitions_on(node.id()).filter(|known| new.partition(known.id).is_none());
    gone.filter(|known| new.keyspaces().contains_key(&known.keyspace))
}

/// Whether a replica knows a leader, and the node of that leader is in contact.
fn is_led(node: &Node, here: &Partition) -> bool {
    here.group().leadership().leader.is_some_and(|leader| is_in_contact(node, leader.node))
}

pub(super) fn is_in_contact(node: &Node, other: NodeId) -> bool {
    node.liveness.contact(other).is_some_and(|silence| silence < CONTACT_LOST_AFTER)
}

/// The donors that the map has removed, and that this node has kept.
pub(crate) fn kept(replicas: &Replicas) -> io::Result<Vec<Donor>> {
    let stored = replicas.raft.storage.engine.get_meta(KEPT_NAME)?;
    stored.map_or(Ok(Vec::new()), |text| serde_json::from_slice(&text).map_err(io::Error::other))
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
    map.partition(id).is_some_and(|partition| {
        partition.replicas().any(|known| known.id == replica)
            || matches!(partition.phase, Phase::Recovering(from, _) if from == replica)
    })
}

/// Removes the kept replicas whose rows no replica here lacks any more. Returns whether some are left. `map` must be durable.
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
