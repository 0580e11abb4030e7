//! Builds the state of each replica in the data directory of a stopped node, from its snapshot and its log.

use crate::{
    identity::DataDir,
    machines::{DriverMachine, NewChildren, PartitionMachine},
    reshape::{
        children::is_expected,
        donors::{KEPT_NAME, decode_kept},
    },
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{DRIVER, KeyspaceId, NodeId, PartitionId, ReplicaId, Span},
};
use meridian_kv as kv;
use meridian_log::{
    Recovered,
    segments::StoppedLog,
    snapshots::{FileSnapshots, SnapshotStore},
};
use meridian_placement::{Map, Phase};
use meridian_raft::{self as raft, LogPosition, Machine};
use std::{collections::BTreeMap, sync::Arc};

/// The state of one replica.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) id: PartitionId,
    pub(super) keyspace: KeyspaceId,
    /// Its last entry.
    pub(super) last: LogPosition,
    /// Whether the node was no member of the partition yet.
    pub(super) is_copying: bool,
    /// The version of the map that asked for the split which made it. 0 if the split is no longer in a log.
    pub(super) known_from: u64,
    pub(super) store: kv::Store,
}

/// What one directory has.
pub(super) struct Directory {
    /// The newer of the saved map and that of the placement driver's replica.
    pub(super) map: Map,
    pub(super) replicas: Vec<Found>,
    /// The replicas that the map has removed, and that the node has [kept](crate::reshape::last_copies).
    pub(super) kept: Vec<Found>,
    /// The highest index and the highest term in any log.
    pub(super) last: LogPosition,
    /// The replicas that were read without a fault.
    pub(super) read: Vec<(PartitionId, ReplicaId)>,
    pub(super) faults: Vec<String>,
    log: BTreeMap<(PartitionId, ReplicaId), Recovered>,
    entries: StoppedLog,
    snapshots: Arc<dyn SnapshotStore>,
    path: String,
}

/// A replica that the node should have.
struct Wanted {
    replica: ReplicaId,
    keyspace: KeyspaceId,
    is_copying: bool,
    known_from: u64,
    /// The state before its first entry.
    first: kv::Store,
    /// Whether that state is whole without any entry: it comes from a split, or nothing was written yet.
    has_begun: bool,
}

impl Directory {
    pub(super) async fn read(dir: &DataDir) -> Result<Self, Error> {
        let path = dir.path().display().to_string();
        let identity = dir.identity().map_err(|error| Error::new(ErrorKind::Corrupt, error.to_string()))?;
        let Some(node) = identity.and_then(|identity| identity.node) else {
            return Err(Error::field(
                "data",
                format!("{path} is not the data directory of a node that has joined a cluster"),
            ));
        };
        let saved = dir
            .map()
            .map_err(|error| error.to_string())
            .and_then(|bytes| Map::decode(&bytes.ok_or("it is missing")?).map_err(|error| error.to_string()));
        saved.iter().try_for_each(|map| map.feature_level().ensure_known())?;
        let (entries, damage) = StoppedLog::scan(&dir.join("log"));
        let log = entries.replicas();
        let snapshots = Arc::new(FileSnapshots::for_reading(dir.join("snapshots")));
        let faults = damage.map(|error| format!("{path}: the writes after a damage in the log are lost: {error}"));
        let (map, replicas, kept, last, read) = Default::default();
        let mut this =
            Self { map, replicas, kept, last, read, faults: Vec::from_iter(faults), log, entries, snapshots, path };
        this.map = saved.clone().unwrap_or_default();
        this.read_driver().await;
        if let (0, Err(why)) = (this.map.version(), &saved) {
            let message = format!("{}: map.bin cannot be read ({why}), and the log has no map either", this.path);
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        // A replica that only the newer map has taken from this node is still there.
        let mut wanted = this.wanted(&this.map, node);
        wanted.extend(this.wanted(&saved.unwrap_or_default(), node));
        // A child has a higher id than its parent, whose log may have to create it.
        while let Some((id, next)) = wanted.pop_first() {
            let keyspace = next.keyspace;
            for kv::Child { split, store } in this.read_partition(id, next).await {
                let here =
                    split.members.iter().find(|here| here.node == node && is_expected(&this.map, &split, **here));
                let (is_copying, known_from) = (false, split.map_version);
                let child =
                    |replica| Wanted { replica, keyspace, is_copying, known_from, first: store, has_begun: true };
                wanted.extend(here.map(|here| (split.child, child(here.id))));
            }
        }
        this.read_kept().await;
        Ok(this)
    }

    /// Reads the kept replicas. To be called after the others, because a replica is listed before the map removes it.
    async fn read_kept(&mut self) {
        let donors = decode_kept(self.entries.meta(KEPT_NAME)).unwrap_or_else(|error| {
            self.faults.push(format!("{}: the list of kept replicas cannot be read: {error}", self.path));
            Vec::new()
        });

        let others = self.replicas.len();
        for donor in donors {
            let (id, replica) = donor.key();
            let keyspace = donor.keyspace();
            let is_unread = self.log.contains_key(&donor.key());
            let Some(layout) = self.map.keyspaces().get(&keyspace).filter(|_| is_unread).map(|known| known.layout)
            else {
                continue;
            };

            let first = donor.first_state(kv::StoreConfig { layout, span: Span::all(), limits: Default::default() });
            let wanted = Wanted { replica, keyspace, is_copying: false, known_from: 0, first, has_begun: false };
            // Its log may have a split, whose child has no other replica here.
            for kv::Child { split, store } in self.read_partition(id, wanted).await {
                let last = LogPosition::default();
                self.kept.push(Found { id: split.child, keyspace, last, is_copying: false, known_from: 0, store });
            }
        }
        self.kept.extend(self.replicas.split_off(others));
    }

    /// Takes the map of the placement driver if it is newer. Without one, the saved map is good enough.
    async fn read_driver(&mut self) {
        let faults = self.faults.len();
        let replicas: Vec<ReplicaId> =
            self.log.keys().filter(|(id, _)| *id == DRIVER).map(|(_, replica)| *replica).collect();
        let current = self.map.driver().map(|driver| driver.replicas().map(|replica| replica.id).collect::<Vec<_>>());
        for replica in replicas.into_iter().filter(|replica| current.as_ref().is_none_or(|ids| ids.contains(replica))) {
            let read = self.replay((DRIVER, replica), DriverMachine::default(), DriverMachine::default).await;
            if let Some((machine, _)) = read.filter(|(machine, _)| machine.state().map().version() > self.map.version())
            {
                self.map = machine.state().map().clone();
            }
        }
        self.faults.truncate(faults);
    }

    /// The replicas that a map gives to the node.
    fn wanted(&self, map: &Map, node: NodeId) -> BTreeMap<PartitionId, Wanted> {
        let partitions = map.partition_table().values().filter(|partition| partition.id != DRIVER);
        let wanted = partitions.flat_map(|partition| partition.child().into_iter().chain([partition.clone()]));
        let wanted = wanted.filter_map(|partition| {
            let here = partition.replica_on(node)?;
            let has_voted = self.log.get(&(partition.id, here.id)).is_some_and(|found| found.vote.is_some());
            let replica = match partition.phase {
                Phase::Recovering(from, _) if !has_voted => from,
                _ => here.id,
            };
            let (keyspace, limits) = (partition.keyspace, kv::SessionLimits::default());
            let config = kv::StoreConfig {
                layout: map.keyspaces().get(&keyspace)?.layout,
                span: partition.initial_span,
                limits,
            };
            let (is_copying, has_begun) = (!partition.members.contains(&here), partition.phase == Phase::Creating);
            let first = kv::Store::new(config);
            Some((partition.id, Wanted { replica, keyspace, is_copying, known_from: 0, first, has_begun }))
        });
        wanted.collect()
    }

    /// Reads one replica. Returns the children of the splits in its log.
    async fn read_partition(&mut self, id: PartitionId, wanted: Wanted) -> Vec<kv::Child> {
        let Wanted { replica, keyspace, is_copying, known_from, first, has_begun } = wanted;
        let has_snapshot = !matches!(self.snapshots.latest(id, replica), Ok(None));
        let found = self.log.entry((id, replica)).or_default();
        if !has_snapshot && !has_begun && found.entries.is_empty() {
            return Vec::new();
        }
        if !has_snapshot && first.applied() > 0 {
            // The state from the split stands for the snapshot that the child has not written yet.
            found.purged.take_if(|(upto, _)| *upto == first.applied());
        }
        let children = Arc::<NewChildren>::default();
        let config = kv::StoreConfig { layout: first.layout(), span: first.span().clone(), limits: Default::default() };
        let empty = || PartitionMachine::new(kv::Store::new(config), Arc::clone(&children));
        let read = self.replay((id, replica), PartitionMachine::new(first, Arc::clone(&children)), empty).await;
        self.replicas.extend(read.map(|(machine, last)| Found {
            id,
            keyspace,
            last,
            is_copying,
            known_from,
            store: machine.into_store(),
        }));
        children.take().into_iter().map(|new| new.child).collect()
    }

    /// Applies the snapshot and the log of a replica to `machine`. If the log does not fit, returns the snapshot alone.
    async fn replay<M: Machine>(
        &mut self,
        (id, replica): (PartitionId, ReplicaId),
        machine: M,
        empty: impl FnOnce() -> M,
    ) -> Option<(M, LogPosition)> {
        let found = self.log.remove(&(id, replica)).unwrap_or_default();
        if found.tombstone {
            return None;
        }
        let read = match raft::recover_machine(&self.entries, &self.snapshots, id, replica, &found, machine).await {
            Ok(read) => {
                self.read.push((id, replica));
                Some(read)
            }
            Err(error) => {
                let alone =
                    raft::recover_machine(&self.entries, &self.snapshots, id, replica, &Recovered::default(), empty())
                        .await;
                let alone = alone.ok().filter(|(_, last)| last.index > 0);
                let what = if alone.is_some() { "has only the rows of its last snapshot" } else { "cannot be read" };
                self.faults.push(format!("{}: {id} {what}: {error}", self.path));
                alone
            }
        };
        let last = read.as_ref().map(|(_, last)| *last).unwrap_or_default();
        let term = self.last.term.max(last.term).max(raft::voted_term(&found).unwrap_or(0));
        self.last = LogPosition { index: self.last.index.max(last.index), term };
        read
    }
}
