//! The rows in the data directories of stopped nodes, for a backup or for a cluster that continues from one node.
//!
//! | module | job |
//! |---|---|
//! | `directory` | builds the state of each replica in one directory |
//! | `copies` | takes replicas from the memory of nodes that have lost their files |
//! | `tiling` | chooses the newest replica for each position of a keyspace |
//! | `survivor` | lets a cluster continue from one directory |
//!
//! The map may be older or newer than the replicas, and a split or a merge may be half done. So the bounds of the replicas
//! count, not those in the map. All entries of a log are applied, also those that the node does not know to be committed:
//! nobody was told that their writes had failed.

mod copies;
mod directory;
mod rebuild;
mod tiling;

pub use rebuild::continue_alone;
pub use tiling::Piece;

use super::identity::DataDir;
use directory::{Directory, Found};
use futures_util::future::BoxFuture;
use meridian_base::{
    error::Error,
    key::{KeyspaceId, PartitionId, ReplicaId, Span},
};
use meridian_placement::{
    Map,
    recovery::{INDEX_GAP, TERM_GAP},
};
use meridian_raft::LogPosition;
use std::collections::BTreeMap;

/// What some data directories of a cluster have.
#[derive(Debug)]
pub struct Stopped {
    /// The newest map.
    pub map: Map,
    /// The rows. No two pieces overlap.
    pub pieces: Vec<Piece>,
    /// The positions of which the directories have no rows.
    pub gaps: Vec<(KeyspaceId, Span)>,
    /// The gaps, and the positions of replicas that were still being copied.
    pub losses: Vec<(KeyspaceId, Span)>,
    /// What could not be read, a sentence each.
    pub faults: Vec<String>,
    /// A position that no log of the cluster can have reached.
    beyond: LogPosition,
    /// The replicas that were read.
    read: Vec<(PartitionId, ReplicaId)>,
}

impl Stopped {
    /// Reads data directories into memory, one after the other. Changes no file.
    ///
    /// # Errors
    /// `INVALID_FIELD` if one has no node or one of another cluster; `CORRUPT` if it has no map that can be read;
    /// `VERSION_MISMATCH` if a newer release has written it.
    #[inline(never)]
    pub fn read<'f>(dirs: &'f [&'f DataDir]) -> BoxFuture<'f, Result<Self, Error>> {
        Box::pin(async move {
            let mut map = Map::default();
            let mut newest = BTreeMap::<PartitionId, Found>::new();
            let mut kept = Vec::new();
            let mut faults = Vec::new();
            let mut read = Vec::new();
            let mut last = LogPosition::default();
            for dir in dirs {
                let mut found = Directory::read(dir).await?;
                if map.version() > 0 && map.cluster_id() != found.map.cluster_id() {
                    return Err(Error::field("data", format!("{} belongs to another cluster", dir.path().display())));
                }
                for replica in found.replicas {
                    let at = |found: &Found| (found.last.term, found.last.index);
                    if newest.get(&replica.id).is_none_or(|other| at(other) < at(&replica)) {
                        newest.insert(replica.id, replica);
                    }
                }
                last = LogPosition { index: last.index.max(found.last.index), term: last.term.max(found.last.term) };
                kept.append(&mut found.kept);
                faults.append(&mut found.faults);
                read.append(&mut found.read);
                if found.map.version() > map.version() {
                    map = found.map;
                }
            }
            let copying = newest.values().filter(|found| found.is_copying);
            let mut losses: Vec<_> =
                copying.clone().map(|found| (found.keyspace, found.store.span().clone())).collect();
            faults.extend(
                copying
                    .map(|found| format!("{} was still being copied to this node, and may lack many rows", found.id)),
            );
            let index =
                map.partition_table().values().map(|partition| partition.epoch.members).fold(last.index, u64::max);
            let beyond = LogPosition { index: index + INDEX_GAP, term: last.term + TERM_GAP };
            let (pieces, gaps) = tiling::choose(&map, newest.into_values().collect(), kept, beyond.index);
            losses.retain(|(id, _)| map.keyspaces().contains_key(id));
            losses.extend(gaps.iter().cloned());
            Ok(Self { map, pieces, gaps, losses, faults, beyond, read })
        })
    }
}
