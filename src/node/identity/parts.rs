//! Decides whether the parts of a data directory belong together. A node starts only if they do.
//!
//! A replica that has lost its log or its snapshot would vote as if it had never acknowledged a write. So the node
//! compares the [`Owners`] of its parts. Earlier releases wrote none, so it also compares the content: the map says which
//! replicas the log must have, and the log says which snapshots must exist.
//!
//! Invariant: no crash, and no run of an earlier release, makes a whole directory fail this check.

use super::owner::{Owners, Part};
use meridian_base::{
    key::{NodeId, PartitionId, ReplicaId, SEED_INDEX},
    plant::{Bug, planted},
};
use meridian_log::{Recovered, segments::LogEnd, snapshots::SnapshotStore};
use meridian_placement::Map;
use meridian_raft::LogPosition;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io};

type ReplicaKey = (PartitionId, ReplicaId);

/// What is wrong with a part.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Flaw {
    /// It does not exist, or is empty.
    Missing,
    /// Another node wrote it.
    Foreign,
    /// It is a copy from an earlier time.
    Older,
}

/// Why a node must not start with these parts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadPart {
    /// The part that does not fit to the others.
    pub part: Part,
    /// What is wrong with it.
    pub flaw: Flaw,
    /// How the node knows.
    pub evidence: String,
}

impl std::fmt::Display for BadPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let part = match self.part {
            Part::Root => "identity.json",
            Part::Log => "log/",
            Part::Snapshots => "snapshots/",
        };
        let flaw = match self.flaw {
            Flaw::Missing => "is missing or empty",
            Flaw::Foreign => "belongs to another node",
            Flaw::Older => "is older than the rest",
        };
        write!(f, "{part} {flaw} ({})", self.evidence)
    }
}

impl std::error::Error for BadPart {}

fn bad(part: Part, flaw: Flaw, evidence: impl Into<String>) -> Result<(), BadPart> {
    Err(BadPart { part, flaw, evidence: evidence.into() })
}

/// The last log index in each stored snapshot. `None` for one that cannot be read: its replica reports that.
///
/// # Errors
/// When the snapshots cannot be listed.
pub fn snapshot_indexes(store: &dyn SnapshotStore) -> io::Result<BTreeMap<ReplicaKey, Option<u64>>> {
    let index = |(group, replica): ReplicaKey| {
        let snapshot = store.latest(group, replica).ok()??;
        LogPosition::of_snapshot(&snapshot).ok().map(|last| last.index)
    };
    Ok(store.list()?.into_iter().map(|key| (key, index(key))).collect())
}

/// What a node finds in its data directory.
#[derive(Clone, Copy, Debug)]
pub struct FoundParts<'a> {
    /// The UUID in the identity. `None`: there is no identity.
    pub uuid: Option<&'a str>,
    /// The node id in the identity. `None`: the process has not joined a cluster.
    pub node: Option<NodeId>,
    /// The saved map. It is empty if there is none.
    pub map: &'a Map,
    /// The `owner.json` of each part.
    pub owners: &'a Owners,
    /// `None`: there is no log.
    pub log: Option<LogEnd>,
    /// What the log has of each replica. The entries are not needed.
    pub replicas: &'a BTreeMap<ReplicaKey, Recovered>,
    /// See [`snapshot_indexes`].
    pub snapshots: &'a BTreeMap<ReplicaKey, Option<u64>>,
}

impl FoundParts<'_> {
    /// Checks that the node may start.
    ///
    /// # Errors
    /// The part that does not fit.
    pub fn check(&self) -> Result<(), BadPart> {
        if planted(Bug::MissingPartIgnored) {
            return Ok(());
        }
        let Some((uuid, node)) = self.uuid.zip(self.node) else { return self.check_unused() };
        self.check_uuids(uuid)?;
        self.check_log(uuid)?;
        self.check_rounds(uuid)?;
        if self.owners.complete(uuid) == 0 {
            self.check_log_by_map(node)?;
        }
        self.check_snapshots(node)
    }

    /// A process that has not joined a cluster has stored nothing.
    fn check_unused(&self) -> Result<(), BadPart> {
        let has_owner = self.log.is_some() && self.owners.of(Part::Log).is_some();
        let has_replica = self.replicas.values().any(|replica| !replica.tombstone);
        let used = match (has_owner || has_replica, self.snapshots.is_empty()) {
            (true, _) => "log/",
            (false, false) => "snapshots/",
            (false, true) => return Ok(()),
        };
        match self.uuid {
            None => bad(Part::Root, Flaw::Missing, format!("{used} has the data of a node")),
            Some(_) => bad(Part::Root, Flaw::Older, format!("it names no cluster, but {used} has the data of a node")),
        }
    }

    fn check_uuids(&self, uuid: &str) -> Result<(), BadPart> {
        let stranger = |part| self.owners.of(part).map(|owner| owner.uuid.as_str()).filter(|other| *other != uuid);
        let evidence = |other| format!("its UUID is {other}, and that of this node is {uuid}");
        // A file that an earlier node has left in an emptied folder means nothing.
        let of_log = stranger(Part::Log).filter(|_| self.log.is_some());
        let has_snapshots = self.owners.complete(uuid) > 0 || !self.snapshots.is_empty();
        match (of_log, stranger(Part::Snapshots)) {
            (Some(other), Some(same)) if other == same => {
                bad(Part::Root, Flaw::Foreign, format!("its UUID is {uuid}, but log/ and snapshots/ name {other}"))
            }
            (Some(other), _) => bad(Part::Log, Flaw::Foreign, evidence(other)),
            (None, Some(other)) if has_snapshots => bad(Part::Snapshots, Flaw::Foreign, evidence(other)),
            _ => Ok(()),
        }
    }

    fn check_log(&self, uuid: &str) -> Result<(), BadPart> {
        let Some(known) = self.owners.naming(uuid).max_by_key(|owner| owner.log_next_frame) else { return Ok(()) };
        let Some(log) = self.log else { return bad(Part::Log, Flaw::Missing, "this node has had a log") };
        if log.id != known.log_id {
            let evidence = format!("its id is {:016x}, and this node's log has the id {:016x}", log.id, known.log_id);
            return bad(Part::Log, Flaw::Foreign, evidence);
        }
        if log.next_frame < known.log_next_frame {
            let evidence = format!("it ends before frame {}, and had reached {}", log.next_frame, known.log_next_frame);
            return bad(Part::Log, Flaw::Older, evidence);
        }
        Ok(())
    }

    fn check_rounds(&self, uuid: &str) -> Result<(), BadPart> {
        let complete = self.owners.complete(uuid);
        let round = |part| self.owners.of(part).filter(|owner| owner.uuid == uuid).map_or(0, |owner| owner.round);
        let Some(part) = Part::ALL.into_iter().find(|part| round(*part) < complete) else { return Ok(()) };
        match round(part) {
            0 if part == Part::Snapshots && self.snapshots.is_empty() => {
                bad(part, Flaw::Missing, "it has no owner.json")
            }
            0 => bad(part, Flaw::Older, "its folder has no owner.json of this node"),
            round => bad(part, Flaw::Older, format!("owner.json has round {round} there, and {complete} elsewhere")),
        }
    }

    /// The replicas that the map gives to this node.
    fn own_replicas(&self, node: NodeId) -> impl Iterator<Item = ReplicaKey> {
        self.map.partitions_on(node).filter_map(move |partition| Some((partition.id, partition.replica_on(node)?.id)))
    }

    /// The node to which the map gives a replica, unless that is this one.
    fn other_holder(&self, (partition, replica): &ReplicaKey, node: NodeId) -> Option<NodeId> {
        let found = self.map.partition(*partition)?.replicas().find(|other| other.id == *replica)?;
        Some(found.node).filter(|holder| *holder != node)
    }

    /// Judges the log of an earlier release. It may lack single replicas: the node saves the map before it creates them.
    fn check_log_by_map(&self, node: NodeId) -> Result<(), BadPart> {
        let own: Vec<ReplicaKey> = self.own_replicas(node).collect();
        if own.iter().any(|key| self.replicas.contains_key(key)) {
            return Ok(());
        }
        if self.log.is_none() && !self.snapshots.is_empty() {
            return bad(Part::Log, Flaw::Missing, "this node has snapshots");
        }
        let Some((partition, _)) = own.first() else { return Ok(()) };
        if self.log.is_none() {
            return bad(Part::Log, Flaw::Missing, format!("this node has a replica of {partition}"));
        }
        let holder = |key: &ReplicaKey| self.other_holder(key, node);
        match self.replicas.keys().find_map(holder) {
            Some(other) if self.snapshots.keys().any(|key| holder(key) == Some(other)) => bad(
                Part::Root,
                Flaw::Foreign,
                format!("it names {node}, but log/ and snapshots/ have replicas of {other}"),
            ),
            Some(other) => bad(Part::Log, Flaw::Foreign, format!("it has replicas of {other}, and none of {node}")),
            None if own.iter().any(|key| self.snapshots.contains_key(key)) => {
                bad(Part::Log, Flaw::Older, "it has none of the replicas in snapshots/")
            }
            None => Ok(()),
        }
    }

    /// A log is purged only up to a stored snapshot. The child of a split is the exception: its parent can create it again.
    fn check_snapshots(&self, node: NodeId) -> Result<(), BadPart> {
        let keys: Vec<ReplicaKey> = match self.map.version() {
            0 => self.replicas.keys().copied().collect(),
            _ => self.own_replicas(node).collect(),
        };
        for key @ (partition, replica) in keys {
            let purged = self.replicas.get(&key).and_then(Recovered::purged_upto);
            let Some(purged) = purged.filter(|purged| *purged != SEED_INDEX) else { continue };
            let found = match self.snapshots.get(&key) {
                None => "does not exist".to_owned(),
                Some(Some(index)) if *index < purged => format!("ends at entry {index}"),
                Some(_) => continue,
            };
            let flaw = match self.snapshots.keys().any(|key| self.other_holder(key, node).is_some()) {
                true => Flaw::Foreign,
                false if self.snapshots.is_empty() => Flaw::Missing,
                false => Flaw::Older,
            };
            let file = format!("{}-{}.snapshot", partition.0, replica.0);
            let evidence = format!("the log of {partition} begins after entry {purged}, and {file} {found}");
            return bad(Part::Snapshots, flaw, evidence);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    const LOG: LogEnd = LogEnd { id: 7, next_frame: 100 };
    const KEY: ReplicaKey = (PartitionId(2), ReplicaId(5));

    /// Judges a member whose only replica has this purge point and this snapshot.
    fn check(owners: &Owners, log: LogEnd, purged: Option<u64>, snapshot: Option<Option<u64>>) -> Option<(Part, Flaw)> {
        let replica = Recovered { purged: purged.map(|upto| (upto, Bytes::new())), ..Recovered::default() };
        let found = FoundParts {
            uuid: Some("me"),
            node: Some(NodeId(1)),
            map: &Map::default(),
            owners,
            log: Some(log),
            replicas: &BTreeMap::from([(KEY, replica)]),
            snapshots: &snapshot.map(|index| (KEY, index)).into_iter().collect(),
        };
        found.check().err().map(|bad| (bad.part, bad.flaw))
    }

    fn after_writes(mut owners: Owners, writes: usize) -> Owners {
        for (part, owner) in owners.next_round("me", LOG).into_iter().take(writes) {
            owners.0[part as usize] = Some(owner);
        }
        owners
    }

    #[test]
    fn crashes_within_rounds_leave_parts_that_belong_together() {
        let mut all = vec![Owners::default()];
        for _round in 0..4 {
            all = all.iter().flat_map(|owners| (0..=4).map(|writes| after_writes(owners.clone(), writes))).collect();
            all.iter().for_each(|owners| assert_eq!(check(owners, LOG, None, None), None, "{owners:?}"));
        }
    }

    #[test]
    fn a_part_that_has_missed_one_round_is_named() {
        let before = after_writes(Owners::default(), 4);
        for part in Part::ALL {
            let mut owners = after_writes(before.clone(), 4);
            owners.0[part as usize] = before.of(part).cloned();
            assert_eq!(check(&owners, LOG, None, None), Some((part, Flaw::Older)));
        }
    }

    #[test]
    fn the_log_may_have_grown_under_an_earlier_release_but_not_changed_or_shrunk() {
        let owners = after_writes(Owners::default(), 4);
        assert_eq!(check(&owners, LogEnd { next_frame: 5_000, ..LOG }, None, None), None);
        assert_eq!(check(&owners, LogEnd { next_frame: 99, ..LOG }, None, None), Some((Part::Log, Flaw::Older)));
        assert_eq!(check(&owners, LogEnd { id: 8, ..LOG }, None, None), Some((Part::Log, Flaw::Foreign)));
    }

    #[test]
    fn a_purged_log_needs_a_snapshot_that_reaches_it() {
        let check = |purged, snapshot| check(&Owners::default(), LOG, Some(purged), snapshot);
        assert_eq!(check(50, Some(Some(50))), None);
        assert_eq!(check(50, Some(Some(49))), Some((Part::Snapshots, Flaw::Older)));
        assert_eq!(check(50, None), Some((Part::Snapshots, Flaw::Missing)));
        assert_eq!(check(50, Some(None)), None, "a damaged snapshot stops only its replica");
        assert_eq!(check(SEED_INDEX, None), None, "the parent's log creates this child again");
    }
}
