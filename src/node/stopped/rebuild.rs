//! Lets a cluster continue from the data directory of one node, after all others are lost for good.
//!
//! 1. Each partition and the placement driver get a new replica, which is the only member of its group.
//! 2. The new map is saved ([`State::of_survivor`]).
//! 3. The old replicas are destroyed.
//!
//! Invariant: until step 2 nothing that the node uses has changed. So after a failure or a crash it starts as before.

use super::{Piece, Stopped};
use crate::{
    identity::DataDir,
    machines::{DriverMachine, NewChildren, PartitionMachine},
};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{DRIVER, NodeId, PartitionId, ReplicaId},
};
use meridian_kv as kv;
use meridian_placement::{
    Partition, State,
    state::{KeptPartition, Survival},
};
use meridian_raft::{self as raft, LogPosition, Machine, Storage};
use std::{io, sync::Arc};

/// Makes `node`, whose directory `stopped` was read from, the only node of its cluster. Gaps become empty partitions.
///
/// # Errors
/// When the new replicas or the map cannot be stored. The directory has the old state then.
pub async fn continue_alone(
    (data, storage): (&DataDir, &Storage),
    node: NodeId,
    stopped: Stopped,
    wall_ms: u64,
    revision_jump: Option<u64>,
) -> Result<(), Error> {
    let failed = |why: String| {
        let message = format!("the cluster was not recovered, and nothing was changed: {why}");
        Error::new(ErrorKind::Corrupt, message).outcome(Outcome::NotApplied)
    };
    let Stopped { map, mut pieces, gaps, losses, beyond, read, .. } = stopped;
    pieces.extend(gaps.into_iter().map(|(keyspace, span)| {
        let layout = map.keyspaces()[&keyspace].layout;
        let mut store = kv::Store::new(kv::StoreConfig { layout, span: span.clone(), limits: Default::default() });
        store.reset_bounds(beyond.index, span, 1);
        Piece { keyspace, store, id: None, last: LogPosition::default() }
    }));
    for piece in pieces.iter_mut().filter(|piece| map.is_for_etcd(piece.keyspace)) {
        let is_old = map.feature_level() < meridian_placement::store_names::SMALL_REVISIONS;
        let least = if is_old { kv::ETCD_REVISION_OF_OLD_COPY } else { 0 };
        let noted = map.noted_revision(piece.keyspace);
        piece.store.resume_etcd(wall_ms, revision_jump, noted.max(least));
    }
    let kept = |Piece { keyspace, store, id, last }: &Piece| {
        let (span, bounds) = (store.span().clone(), store.epoch());
        KeptPartition { id: *id, keyspace: *keyspace, span, bounds, last: (last.term, last.index) }
    };
    let highest = highest_ids(storage).map_err(|error| failed(error.to_string()))?;
    let survival =
        Survival { node, partitions: pieces.iter().map(kept).collect(), highest, index: beyond.index, wall_ms };
    let state = State::of_survivor(&map, &survival).map_err(failed)?.with_losses(&losses, wall_ms);
    let map = state.map().clone();
    if let Err(error) = seed_all(storage, state, pieces, beyond).await {
        destroy(storage, map.partition_table().values().map(|new| (new.id, new.initializer)).collect()).await;
        return Err(failed(format!("{error}; the disk needs room for a second copy of the rows")));
    }
    // After an error the file may be the new one all the same, so the new replicas stay.
    data.save_map(&map.encode())
        .map_err(|error| Error::new(ErrorKind::Corrupt, error.to_string()).outcome(Outcome::Unknown))?;
    destroy(storage, read).await;
    Ok(())
}

/// The highest ids of which anything is stored.
fn highest_ids(storage: &Storage) -> io::Result<(PartitionId, ReplicaId)> {
    let all = storage.engine.recover()?.into_keys().chain(storage.snapshots.list()?);
    Ok(all.fold(Default::default(), |(partition, replica), (p, r)| (p.max(partition), r.max(replica))))
}

async fn seed_all(storage: &Storage, state: State, pieces: Vec<Piece>, at: LogPosition) -> io::Result<()> {
    let map = state.map().clone();
    let children = Arc::<NewChildren>::default();
    for Piece { keyspace, store, .. } in pieces {
        let partition = map.locate(keyspace, &store.span().start).expect("the map was made of these pieces");
        seed(storage, partition, at, PartitionMachine::new(store, Arc::clone(&children))).await?;
    }
    seed(storage, &map.partition_table()[&DRIVER], at, DriverMachine::of(state)).await
}

async fn seed(storage: &Storage, partition: &Partition, at: LogPosition, mut machine: impl Machine) -> io::Result<()> {
    let seed = raft::Seed::new(&partition.members, partition.initializer, at)?;
    raft::seed(storage, partition.id, partition.initializer, &seed, &mut machine).await.map(drop)
}

/// Destroys replicas that no map has. One that stays only takes room.
async fn destroy(storage: &Storage, replicas: Vec<(PartitionId, ReplicaId)>) {
    for (partition, replica) in replicas {
        if let Err(error) = raft::destroy_stored(storage, partition, replica).await {
            tracing::error!(%partition, %replica, %error, "a replica was not removed");
        }
    }
}
