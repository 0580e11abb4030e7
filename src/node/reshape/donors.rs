//! Finds and reads the rows of a partition in other replicas on this node, the *donors*.
//!
//! If the node has missed a split or a merge, the donor is the parent of the split, or the right partition of the merge. If the node was
//! replaced while it was down, it is its former replica. A recovery takes the rows that its survivor lacks from the donors.
//!
//! A donor runs, or the node has [kept](super::last_copies) its files. The list of the kept ones is a value of the node's log, in JSON.

use super::sources::Offer;
use crate::{
    Node, Partition,
    damage::stopped::FILES_UNUSABLE,
    machines::{NewChildren, PartitionMachine},
    replicas::Replicas,
};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    key::{KeyspaceId, PartitionId, ReplicaId, SEED_INDEX, Span, Version},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_placement::{self as placement, Map, Phase};
use meridian_raft::{self as raft, LogPosition};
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
    /// The states that its log leads to: its own, and one for each child.
    states: Vec<DonorState>,
    applied_version: Version,
    last_term: u64,
    pub(super) last_index: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct DonorState {
    span: StoredSpan,
    version: Version,
}

impl DonorState {
    pub(super) fn of(store: &kv::Store) -> Self {
        Self { span: StoredSpan::of(store.span()), version: store.last_version() }
    }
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
    /// A donor of whose entries none is known to be committed.
    pub(super) fn new(
        partition: &placement::Partition,
        replica: ReplicaId,
        states: Vec<DonorState>,
        last: LogPosition,
    ) -> Self {
        Self {
            partition: partition.id.0,
            replica: replica.0,
            keyspace: partition.keyspace.0,
            initial_span: StoredSpan::of(&partition.initial_span),
            states,
            applied_version: 0,
            last_term: last.term,
            last_index: last.index,
        }
    }

    /// A running replica, with its applied state. `None` if it is empty.
    pub(super) fn running(node: &Node, in_map: &placement::Partition) -> Option<Self> {
        let here = node.partition(in_map.id).filter(|here| !is_empty(here))?;
        let group = here.group();
        let state = group.read(|machine, _| DonorState::of(machine.store()));
        Some(Self {
            applied_version: state.version,
            ..Self::new(in_map, group.replica().id, vec![state], group.last_log())
        })
    }

    /// Adds what the entries lead to that a running donor has not applied. A recovery applies them, and they may have a merge.
    pub(super) async fn with_unapplied(mut self, node: &Node) -> io::Result<Self> {
        let (id, replica) = self.key();
        let Some(here) = node.partition(id).filter(|here| here.group().replica().id == replica) else {
            return Ok(self);
        };

        let (mut outline, applied) = here.group().read(|machine, at| (Outline::of(machine.store()), at.index));
        self.applied_version = outline.version;
        here.group().any().visit_commands(applied, |at, command| outline.apply(at, &command)).await?;
        self.states = outline.into_states();
        Ok(self)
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

    pub(super) fn is_replica_of(&self, partition: &placement::Partition) -> bool {
        partition.id.0 == self.partition && names(partition, self.key().1)
    }

    /// The positions of which it has rows. The spans may overlap.
    pub(super) fn spans(&self) -> impl Iterator<Item = Span> {
        self.states.iter().map(|state| state.span.get())
    }

    /// Its states that have positions of `wanted`.
    pub(super) fn offers(&self, wanted: &Span) -> impl Iterator<Item = Offer> {
        let overlapping = self.states.iter().filter(|state| state.span.get().overlaps(wanted));
        overlapping.map(|state| {
            let Span { start, end } = state.span.get().intersect(wanted);
            let Self { partition, replica, applied_version, last_term, last_index, .. } = *self;
            Offer { partition, replica, start, end, version: state.version, applied_version, last_term, last_index }
        })
    }

    fn overlaps(&self, wanted: &Span) -> bool {
        self.spans().any(|span| span.overlaps(wanted))
    }
}

/// Follows the bounds and the version of a replica through its log, without its rows.
struct Outline {
    bounds: kv::Store,
    version: Version,
    children: Vec<DonorState>,
}

impl Outline {
    fn of(store: &kv::Store) -> Self {
        let span = store.span().clone();
        let config = kv::StoreConfig { layout: store.layout(), span: span.clone(), limits: Default::default() };
        let mut bounds = kv::Store::new(config);
        bounds.reset_bounds(SEED_INDEX, span, store.epoch());
        Self { bounds, version: store.last_version(), children: Vec::new() }
    }

    fn apply(&mut self, at: LogPosition, command: &Bytes) {
        if let Ok(Some(reshape)) = kv::Reshape::decode(command) {
            let child = self.bounds.reshape(self.bounds.applied() + 1, at.term, &reshape);
            self.version = self.version.max(self.bounds.last_version());
            self.children
                .extend(child.map(|child| DonorState { version: self.version, ..DonorState::of(&child.store) }));
        } else if let Ok(entry) = kv::Entry::decode(command) {
            // The first write of the entry gets its stamp, and an entry may have no write.
            self.version = self.version.max(entry.stamp().saturating_sub(1));
        }
    }

    fn into_states(mut self) -> Vec<DonorState> {
        self.children.push(DonorState { version: self.version, ..DonorState::of(&self.bounds) });
        self.children
    }
}

/// Whether a replica has neither entries nor a snapshot.
pub(crate) fn is_empty(here: &Partition) -> bool {
    here.group().last_log().index == 0 && here.group().applied().index == 0
}

/// A partition of the map, or the child of a pending split.
pub(super) fn described_by(map: &Map, id: PartitionId) -> Option<placement::Partition> {
    map.partition(id).cloned().or_else(|| map.parent_of(id)?.child())
}

/// The running replicas whose applied states have positions of a span.
pub(super) fn running(node: &Node, map: &Map, keyspace: KeyspaceId, span: &Span) -> Vec<Donor> {
    let described = node.partitions().into_iter().filter_map(|here| described_by(map, here.id));
    let donors = described.filter(|known| known.keyspace == keyspace).filter_map(|known| Donor::running(node, &known));
    donors.filter(|donor| donor.overlaps(span)).collect()
}

/// The running and the kept replicas that have positions of a span.
pub(super) fn stored(node: &Node, map: &Map, keyspace: KeyspaceId, span: &Span) -> io::Result<Vec<Donor>> {
    // In this order, because a replica is listed as kept before it stops.
    let mut donors = running(node, map, keyspace, span);
    donors
        .extend(kept(&node.replicas)?.into_iter().filter(|donor| donor.keyspace() == keyspace && donor.overlaps(span)));
    Ok(donors)
}

/// The newest of `donors` at the first position of `owner`, from `from` on, that any of them has. Returns that position, too.
fn find_next<'d>(donors: &'d [Donor], owner: &placement::Partition, from: &Bytes) -> Option<(&'d Donor, Bytes)> {
    if planted(Bug::RecoveryDropsChild) {
        return None;
    }

    let rest = Span { start: from.clone(), end: owner.span.end.clone() };
    let offers = donors.iter().flat_map(|donor| donor.offers(&rest).map(move |offer| (donor, offer)));
    let (donor, offer) = offers.min_by_key(|(_, offer)| (offer.start.clone(), Reverse(offer.rank())))?;
    Some((donor, offer.start))
}

/// The newest of `donors` that has the first position of `owner`, besides its own replica.
pub(super) fn find(mut donors: Vec<Donor>, owner: &placement::Partition) -> Option<Donor> {
    donors.retain(|donor| !donor.is_replica_of(owner));
    let (donor, first) = find_next(&donors, owner, &owner.span.start)?;
    (first == owner.span.start).then(|| donor.clone())
}

/// Repairs the files of the running replicas from which `owner` is recovered: its own, and its donors.
pub(super) async fn secure_sources(node: &Node, map: &Map, owner: &placement::Partition) -> Result<(), Error> {
    secure(node, owner.id).await?;
    for donor in running(node, map, owner.keyspace, &owner.span).iter().filter(|donor| donor.key().0 != owner.id) {
        secure(node, donor.key().0).await?;
    }
    Ok(())
}

/// Repairs the files of a replica from its memory, if it runs.
pub(super) async fn secure(node: &Node, id: PartitionId) -> Result<(), Error> {
    let Some(running) = node.replicas.any(id).filter(|running| !running.is_stopping()) else { return Ok(()) };

    // The replica keeps its rows meanwhile, so it must not count as damaged.
    running.secure_state(Instant::now() + REPAIR_WAIT).await.map_err(|error| {
        Error::new(
            FILES_UNUSABLE,
            format!("the files of {id} must be repaired first; do not restart the node: {error}"),
        )
    })
}

/// The donors from which `owner` may be recovered, besides the survivor.
pub(super) async fn of_recovery(node: &Node, map: &Map, owner: &placement::Partition) -> io::Result<Vec<Donor>> {
    let mut donors = Vec::new();
    for donor in stored(node, map, owner.keyspace, &owner.span)?.into_iter().filter(|donor| !donor.is_replica_of(owner))
    {
        donors.push(donor.with_unapplied(node).await?);
    }
    Ok(donors)
}

/// Adds the rows that donors have to the state from which `owner` is recovered. `own` is `None` if its replica was empty.
pub(super) async fn complete(
    replicas: &Replicas,
    donors: &[Donor],
    owner: &placement::Partition,
    mut own: Option<kv::Store>,
    config: &kv::StoreConfig,
) -> io::Result<Option<kv::Store>> {
    // Each round moves the end of the span, and the donors are finite.
    loop {
        let next = own.as_ref().map_or(Some(&owner.span.start), |store| store.span().end.as_ref());
        let Some(next) = next.filter(|next| owner.span.contains(next)).cloned() else { return Ok(own) };
        let Some((donor, start)) = find_next(donors, owner, &next) else { return Ok(own) };

        let (id, replica) = donor.key();
        let part = if start > next {
            // The rows before this donor are lost.
            let span = Span::new(next, Some(start));
            kv::Store::new(kv::StoreConfig { span: span.clone(), ..config.clone() }).into_part(&span)
        } else {
            tracing::warn!(partition = %owner.id, donor = %id, %replica, "a recovery takes rows from another replica");
            let lacking = Span { start: next, end: owner.span.end.clone() };
            read(replicas, donor, &lacking.start, config).await?.into_part(&lacking)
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
    let made = Arc::<NewChildren>::default();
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

/// The donors that the map has removed, and that this node has kept.
pub(crate) fn kept(replicas: &Replicas) -> io::Result<Vec<Donor>> {
    let stored = replicas.raft.storage.engine.get_meta(KEPT_NAME);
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

/// Makes durable that these replicas must not be removed.
pub(super) fn keep(replicas: &Replicas, donors: Vec<Donor>) -> io::Result<()> {
    let mut list = kept(replicas)?;
    list.retain(|other| donors.iter().all(|donor| donor.key() != other.key()));
    list.extend(donors);
    set_kept(replicas, &list)
}

pub(super) fn set_kept(replicas: &Replicas, list: &[Donor]) -> io::Result<()> {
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
