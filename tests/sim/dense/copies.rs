//! Checks on the disks that a node gives up rows only when a quorum of their new owner has them.
//!
//! The check runs whenever a replica has stored a snapshot with other bounds, or was destroyed. It reads only what is durable. So it
//! finds the deletion of a needed copy also in a run that does not go on to lose the other ones.

use crate::{
    faults::parts::Files,
    verdict::{Failure, Failures},
    world::World,
};
use bytes::Bytes;
use meridian_base::{
    key::{DRIVER, KeyspaceId, NodeId, PartitionId, ReplicaId, SEED_INDEX, Span, printable},
    points::{Point, Wait},
};
use meridian_kv as kv;
use meridian_log::{LogEngine as _, Recovered, snapshots::SnapshotStore};
use meridian_node::PartitionMachine;
use meridian_placement::{Map, Partition};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// What a stored replica can rebuild.
pub(super) struct Copy {
    partition: PartitionId,
    keyspace: KeyspaceId,
    /// From the bounds of its snapshot to those after its log. A child without a snapshot lacks the rows that are in its parent's log.
    spans: Vec<Span>,
}

impl Copy {
    pub(super) fn has(&self, keyspace: KeyspaceId, position: &[u8]) -> bool {
        self.keyspace == keyspace && self.spans.iter().any(|span| span.contains(position))
    }
}

/// How the log of a partition begins.
#[derive(Clone)]
struct Origin {
    keyspace: KeyspaceId,
    config: kv::StoreConfig,
    /// The epoch of its bounds.
    epoch: u64,
}

/// Reads the disks of a world.
pub(crate) struct Copies {
    world: World,
    /// How to replay the log of each partition that a map has had.
    origins: Mutex<BTreeMap<PartitionId, Origin>>,
    /// The epoch of the bounds in the last snapshot of each node and partition.
    epochs: Mutex<BTreeMap<(u64, PartitionId), u64>>,
    /// The nodes and partitions whose replicas were being destroyed at the last point that the check has seen.
    destroying: Mutex<BTreeSet<(u64, PartitionId)>>,
}

impl Copies {
    /// Checks from now on, until the check of the world's points is replaced.
    pub(crate) fn watch(world: &World, failures: &Arc<Failures>) -> Arc<Self> {
        let copies = Arc::new(Self {
            world: world.clone(),
            origins: Mutex::default(),
            epochs: Mutex::default(),
            destroying: Mutex::default(),
        });
        let this = Arc::clone(&copies);
        let failures = Arc::clone(failures);

        world.points().set_check(Some(Arc::new(move |n, point, id| {
            this.learn();
            match point {
                Point::ReplicaDestroying => drop(this.destroying.lock().insert((n, id))),
                Point::ReplicaDestroyed => drop(this.destroying.lock().remove(&(n, id))),
                _ => {}
            }

            let this = Arc::clone(&this);
            let failures = Arc::clone(&failures);
            let may_give_up = id != DRIVER && matches!(point, Point::SnapshotStored | Point::ReplicaDestroyed);
            may_give_up.then(|| -> Wait {
                Box::pin(async move {
                    if let Err(why) = this.check(n, point, id).await {
                        failures.add(Failure::new("copy-given-up", format!("n{n} at {} of {id}: {why}", point.name())));
                    }
                })
            })
        })));
        copies
    }

    /// Whether node `n` had begun to destroy a copy when the check ended. Its tombstone may not be durable yet.
    pub(super) fn is_given_up(&self, n: u64, copy: &Copy) -> bool {
        self.destroying.lock().contains(&(n, copy.partition))
    }

    /// Notes the partitions of the newest map.
    pub(super) fn learn(&self) {
        let Some(map) = self.world.map() else { return };
        let mut origins = self.origins.lock();
        for partition in map.partition_table().values().flat_map(|known| [Some(known.clone()), known.child()]).flatten()
        {
            let Some(keyspace) = map.keyspaces().get(&partition.keyspace).filter(|_| partition.id != DRIVER) else {
                continue;
            };
            let config = kv::StoreConfig {
                layout: keyspace.layout,
                span: partition.initial_span,
                limits: kv::SessionLimits::default(),
            };
            origins.entry(partition.id).or_insert(Origin {
                keyspace: keyspace.id,
                config,
                epoch: partition.epoch.bounds,
            });
        }
    }

    async fn check(&self, n: u64, point: Point, id: PartitionId) -> Result<(), String> {
        let Some(map) = self.world.map() else { return Ok(()) };
        let Some(Origin { keyspace, .. }) = self.origins.lock().get(&id).cloned() else { return Ok(()) };

        let mut epoch = 0;
        if point == Point::SnapshotStored {
            let files = durable(&self.world, n);
            let stored = files.snapshots.list().unwrap().into_iter().find(|(group, _)| *group == id);
            let Some(key) = stored else { return Ok(()) };
            epoch = self.replay(&files, key, &Recovered::default()).await.map_or(0, |(_, epoch)| epoch);
            if self.epochs.lock().insert((n, id), epoch) == Some(epoch) {
                return Ok(());
            }
        }

        // All disks are copied before the first is read, because the nodes go on meanwhile.
        let files: Vec<_> = self.world.all().into_iter().map(|n| (NodeId(n), durable(&self.world, n))).collect();
        let mut disks = Disks { copies: BTreeMap::new(), lost: self.world.lost() };
        for (node, files) in files {
            disks.copies.insert(node, self.of(&files).await);
        }
        self.world.count("copies/checked");

        let pending = map.partition(id).filter(|parent| epoch > parent.epoch.bounds).and_then(Partition::child);
        if let Some(child) = pending.filter(|child| !disks.has(NodeId(n), keyspace, &child.span.start)) {
            disks.demand_quorum(&child, &child.span.start, true)?;
        }
        disks.demand_all(&map, keyspace)
    }

    /// The copies on a disk.
    pub(super) async fn of(&self, files: &Files) -> Vec<Copy> {
        let mut stored = files.log.recover().unwrap_or_default();
        for key in files.snapshots.list().unwrap() {
            stored.entry(key).or_default();
        }

        let mut copies = Vec::new();
        for (key, found) in stored.into_iter().filter(|(_, found)| !found.tombstone) {
            let Some(Origin { keyspace, config, .. }) = self.origins.lock().get(&key.0).cloned() else { continue };
            let mut spans = Vec::new();
            spans.extend(self.replay(files, key, &Recovered::default()).await.map(|(span, _)| span));
            if spans.is_empty() && found.purged.is_none() && !found.entries.is_empty() {
                spans.push(config.span.clone());
            }
            if !spans.is_empty() {
                spans.extend(self.spans_of_log(files, key, &found).await);
            } else if found.purged.is_some() {
                // A child without a snapshot. Its first rows count at its parent, but its own log may have a merge.
                let merged = config.span.end.map(|end| Span::new(end, None));
                let after_log = self.spans_of_log(files, key, &found).await;
                spans.extend(after_log.iter().filter_map(|span| Some(span.intersect(merged.as_ref()?))));
            }
            if !spans.is_empty() || found.purged.is_some() {
                copies.push(Copy { partition: key.0, keyspace, spans });
            }
        }
        copies
    }

    /// The spans that the log of a replica leads to. A split can take away what a merge before it has added.
    async fn spans_of_log(&self, files: &Files, key: (PartitionId, ReplicaId), found: &Recovered) -> Vec<Span> {
        let children = Arc::default();
        let Some(machine) = self.machine(files, key, found, &children).await else { return Vec::new() };
        [machine.store().span().clone()].into_iter().chain(children.spans()).collect()
    }

    /// The span of a replica and its epoch, after its snapshot and the entries in `found`. `None` if there is neither.
    async fn replay(&self, files: &Files, key: (PartitionId, ReplicaId), found: &Recovered) -> Option<(Span, u64)> {
        let machine = self.machine(files, key, found, &Arc::default()).await?;
        Some((machine.store().span().clone(), machine.store().epoch()))
    }

    async fn machine(
        &self,
        files: &Files,
        (id, replica): (PartitionId, ReplicaId),
        found: &Recovered,
        children: &Arc<meridian_node::NewChildren>,
    ) -> Option<PartitionMachine> {
        let Origin { config, epoch, .. } = self.origins.lock().get(&id)?.clone();
        let mut store = kv::Store::new(config.clone());
        let mut found = found.clone();
        if found.purged.is_some() && !files.snapshots.list().unwrap().contains(&(id, replica)) {
            store.reset_bounds(SEED_INDEX, config.span, epoch);
            found.purged = None;
        }

        let machine = PartitionMachine::new(store, Arc::clone(children));
        let snapshots: Arc<dyn SnapshotStore> = Arc::new(files.snapshots.clone());
        let (machine, last) =
            meridian_raft::recover_machine(&*files.log, &snapshots, id, replica, &found, machine).await.ok()?;
        (last.index > 0).then_some(machine)
    }
}

/// What a node has on its disk. Reading it takes no time.
pub(super) fn durable(world: &World, n: u64) -> Files {
    let files = world.files(n).copy();
    files.snapshots.set_read_time(Duration::ZERO);
    files
}

struct Disks {
    copies: BTreeMap<NodeId, Vec<Copy>>,
    /// These count as having all rows: the rule is about what nodes delete themselves.
    lost: Vec<u64>,
}

impl Disks {
    fn on(&self, node: NodeId) -> impl Iterator<Item = &Copy> {
        self.copies.get(&node).into_iter().flatten()
    }

    fn has(&self, node: NodeId, keyspace: KeyspaceId, position: &[u8]) -> bool {
        self.on(node).any(|copy| copy.has(keyspace, position))
    }

    /// With `must_have_begun`, only the members count that have stored something of `owner` itself.
    fn demand_quorum(&self, owner: &Partition, position: &Bytes, must_have_begun: bool) -> Result<(), String> {
        let has_rows = |node: &NodeId| {
            let has_begun = self.on(*node).any(|copy| copy.partition == owner.id);
            self.lost.contains(&node.0) || self.has(*node, owner.keyspace, position) && (has_begun || !must_have_begun)
        };
        let holders: Vec<NodeId> = owner.members.iter().map(|member| member.node).filter(has_rows).collect();
        if holders.len() > owner.members.len() / 2 {
            return Ok(());
        }
        Err(format!("of the members of {}, only {holders:?} have {}", owner.id, printable(position)))
    }

    /// Checks the first position of each partition, and each position at which a copy ends.
    fn demand_all(&self, map: &Map, keyspace: KeyspaceId) -> Result<(), String> {
        let copies = self.copies.values().flatten().filter(|copy| copy.keyspace == keyspace);
        let ends = copies.flat_map(|copy| &copy.spans).filter_map(|span| span.end.as_ref());
        for position in map.partitions_of(keyspace).map(|known| &known.span.start).chain(ends) {
            let owner = map.locate(keyspace, position).filter(|owner| owner.phase == meridian_placement::Phase::Active);
            owner.map_or(Ok(()), |owner| self.demand_quorum(owner, position, false))?;
        }
        Ok(())
    }
}
