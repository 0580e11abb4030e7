//! Seeds: how the replicas of a new group get a state to begin with.
//!
//! A new group begins in one of three ways:
//!
//! * **The child of a split** begins with rows that the parent's log has decided. Every member makes the same seed by
//!   itself: a snapshot of these rows at [`SEED_AT`], a log that begins after it, and a vote.
//! * **A group that is recovered** after it has lost its quorum begins with the state of one remaining replica, see
//!   [`recover_machine`](super::recover::recover_machine()).
//! * **An empty group** begins with an entry that names its members. The replica that wrote this entry may be lost
//!   after the others have voted for it, and before they have the entry. Then one of the others writes it again
//!   ([`write_first_entry`]).
//!
//! The child of a split serves clients before its rows are durable. This is safe because the parent keeps its log until
//! then, and the log can recreate the child ([`seed_log`]).
//!
//! Invariants:
//! * The start of the log is durable before the vote is. The state is durable before both, unless a
//!   [`Claim`](crate::Claim) keeps the data from which it can be built again. So a replica is never opened
//!   without the state that it began with.
//! * A replica that was seeded at [`SEED_AT`] has promised no leader a lease: it may vote and campaign at once.

use crate::{
    replica::hub::RaftHub,
    storage::{
        machine::{LogPosition, Machine},
        snapshots::{FREEZE_BYTES, ReplicaSnapshots},
        stored::Storage,
    },
    types::{Entry, Membership, Payload, SnapshotMeta, StoredMembership, Vote, codec, log_id},
};
use meridian_base::key::{NodeId, PartitionId, Replica, ReplicaId, SEED_INDEX};
use meridian_log::{Record, Recovered};
use openraft::entry::RaftEntry;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

/// Term of a seed. No election has this term.
const SEED_TERM: u64 = 0;

/// Position at which the log of a split's child begins.
pub const SEED_AT: LogPosition = LogPosition { index: SEED_INDEX, term: SEED_TERM };

/// What the replicas of a group begin with, besides the state of their machine. It is the same on all members.
#[derive(Clone, Debug)]
pub struct Seed(SnapshotMeta);

impl Seed {
    /// A seed with `members` as the voters, whose log begins after the given position. `leader` is named as the leader
    /// that wrote it.
    ///
    /// # Errors
    /// When there are no members.
    pub fn new(members: &[Replica], leader: ReplicaId, LogPosition { index, term }: LogPosition) -> io::Result<Self> {
        let at = log_id(term, leader.0, index);
        let last_membership = StoredMembership::new(Some(at), membership(members)?);
        Ok(Self(SnapshotMeta { last_log_id: Some(at), last_membership }))
    }

    pub(crate) fn into_meta(self) -> SnapshotMeta {
        self.0
    }
}

/// Stores the seed of a replica and the state of `machine`. Returns what to open the replica with.
///
/// # Errors
/// When it could not be made durable. It can be tried again.
pub async fn seed<M: Machine>(
    storage: &Storage,
    group: PartitionId,
    replica: ReplicaId,
    seed: &Seed,
    machine: &mut M,
) -> io::Result<Recovered> {
    let snapshots = ReplicaSnapshots::new(group, replica, Arc::clone(&storage.snapshots));
    machine.freeze();
    let stored = snapshots.store(std::iter::from_fn(|| machine.freeze_next(FREEZE_BYTES)), &seed.0).await;
    machine.thaw();
    stored?;
    seed_log(storage, group, replica, seed).await
}

/// Stores where the log of a replica begins, but not its state. Until the state is durable, something else must be able
/// to build it again. Returns what to open the replica with, see
/// [`Group::open_seeded`](crate::Group::open_seeded).
///
/// # Errors
/// When it could not be made durable. It can be tried again.
pub async fn seed_log(
    storage: &Storage,
    group: PartitionId,
    replica: ReplicaId,
    Seed(meta): &Seed,
) -> io::Result<Recovered> {
    let at = meta.last_log_id.expect("a seed has a position");
    let vote = codec::encode_vote(&Vote::new_committed(at.leader_id.term, at.leader_id.node_id));
    let marker = codec::encode_log_id(&at);
    storage.engine.submit(group, replica, Record::Purge { upto: at.index, marker: marker.clone() }, None);
    storage.write_durable(group, replica, Record::Vote(vote.clone())).await?;
    Ok(Recovered { vote: Some(vote), purged: Some((at.index, marker)), ..Recovered::default() })
}

/// Whether a replica was seeded and its state is not durable yet. Such a replica can only be opened with
/// [`Group::open_seeded`](crate::Group::open_seeded). `purged` is the index before the start of its log. A
/// damaged snapshot counts as durable: opening the replica reports the damage.
///
/// # Errors
/// When the snapshot store cannot tell at the moment.
pub async fn lacks_first_snapshot(
    hub: &Arc<RaftHub>,
    group: PartitionId,
    replica: ReplicaId,
    purged: Option<u64>,
) -> io::Result<bool> {
    if purged != Some(SEED_INDEX) {
        return Ok(false);
    }
    match ReplicaSnapshots::new(group, replica, Arc::clone(&hub.storage.snapshots)).latest().await {
        Err(error) if meridian_log::is_damage(&error) => Ok(false),
        latest => Ok(latest?.is_none()),
    }
}

/// Writes the entry that names a group's first members into the empty log of a stopped replica. openraft itself refuses
/// this for a replica that has voted.
///
/// It is safe here. This replica has acknowledged nothing, and its log of one entry is the shortest possible. If
/// anything was ever committed in the group, every quorum has a member with a longer log, which does not vote for this
/// replica; and the leader replaces this entry.
///
/// # Errors
/// When it could not be made durable. It can be tried again.
pub(crate) async fn write_first_entry(
    hub: &RaftHub,
    group: PartitionId,
    replica: ReplicaId,
    members: &[Replica],
) -> io::Result<()> {
    let entry: Entry = RaftEntry::new(log_id(SEED_TERM, replica.0, 0), Payload::Membership(membership(members)?));
    hub.storage
        .write_durable(group, replica, Record::Append { first: 0, entries: vec![codec::encode_entry(&entry)] })
        .await
}

fn membership(members: &[Replica]) -> io::Result<Membership> {
    let voters: BTreeSet<u64> = members.iter().map(|member| member.id.0).collect();
    let nodes: BTreeMap<u64, NodeId> = members.iter().map(|member| (member.id.0, member.node)).collect();
    Membership::new(vec![voters], nodes).map_err(io::Error::other)
}

/// Whether the only vote of a replica is that of its seed: it has followed no leader and voted for no candidate.
#[must_use]
pub(crate) fn has_only_seed_vote(found: &Recovered) -> bool {
    let vote = found.vote.as_ref().and_then(|vote| codec::decode_vote(vote).ok());
    vote.is_some_and(|vote| vote.leader_id.term == SEED_TERM)
}
