//! The faults that are requests to the cluster: transfers, splits, merges, snapshots, joins and new keyspaces.

use super::{Active, Nemesis, split_points};
use crate::faults::Target;
use meridian_base::{
    error::ErrorKind,
    key::{KeyKind, Layout},
};
use meridian_env::spawn;
use meridian_node::{SplitAt, merge_partitions, split_partition};
use meridian_placement::{Command, CreateKeyspace, Reply, SplitBy, policies::SetQuota};
use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// Deadline of a request to the placement driver.
const DRIVE_DEADLINE: Duration = Duration::from_secs(5);

impl Nemesis {
    /// The first node that is awake. One that a fault keeps from the others comes last, because its requests would fail.
    fn node_to_ask(&self) -> Option<u64> {
        let active = self.0.active.lock().unwrap();
        let is_kept_away = |n: &u64| {
            let mut faults = active.iter().filter(|(_, fault)| fault.nodes == [*n]);
            faults.any(|(at, _)| matches!(self.0.plan.faults[*at].fault.kind(), "isolate" | "withhold"))
        };
        self.0.world.awake().into_iter().min_by_key(is_kept_away)
    }

    pub(super) fn create_keyspace(&self, name: &str, hashed: bool, partitions: u32) -> Option<u64> {
        self.drive(Command::CreateKeyspace(CreateKeyspace {
            name: name.to_owned(),
            kind: KeyKind::Bytes,
            layout: if hashed { Layout::Hashed } else { Layout::Ordered },
            replicas: 0,
            split_points: split_points(hashed, partitions),
            avoid: BTreeSet::new(),
        }))
    }

    /// Limits the requests to a workload's keyspace. 0: no limit.
    pub(super) fn set_rate(&self, work: usize, requests_per_s: u64) -> Option<u64> {
        let name = self.0.plan.workloads.get(work)?.keyspace().to_owned();
        self.drive(Command::SetQuota(SetQuota {
            name,
            requests_per_s_max: Some(requests_per_s),
            ..SetQuota::default()
        }))
    }

    pub(super) fn transfer(&self, work: usize, partition: u32) -> Option<u64> {
        let world = &self.0.world;
        let id = self.partition(work, partition)?;
        let leader = world.leader_of(id)?;
        let life = world.life(leader)?;
        let here = life.node.partition(id)?;
        let to = here.group().status().voters.into_iter().find(|replica| replica.node.0 != leader)?;
        life.scope.enter(|| {
            spawn(async move {
                let _refused = here.group().transfer(to.id).await;
            })
        });
        Some(leader)
    }

    /// Asks a node to split a partition, and returns the node. The split may fail.
    ///
    /// Partitions of workloads that need all their rows in one partition are not split.
    pub(super) fn split(&self, work: usize, partition: u32) -> Option<u64> {
        if self.0.plan.workloads.get(work)?.workload.needs_one_partition() {
            return None;
        }
        let world = self.0.world.clone();
        let id = self.partition(work, partition)?;
        let n = self.node_to_ask()?;
        let life = world.life(n)?;
        let scope = Arc::clone(&life.scope);
        scope.enter(|| {
            spawn(async move {
                if split_partition(&life.node, id, SplitAt::Middle(SplitBy::Bytes), Instant::now() + DRIVE_DEADLINE)
                    .await
                    .is_ok()
                {
                    world.count("divided");
                }
            })
        });
        Some(n)
    }

    /// Asks a node to merge a partition with the next one, and returns the node. The merge may fail.
    pub(super) fn merge(&self, work: usize, partition: u32) -> Option<u64> {
        let world = self.0.world.clone();
        let id = self.partition(work, partition)?;
        let n = self.node_to_ask()?;
        let life = world.life(n)?;
        let scope = Arc::clone(&life.scope);
        scope.enter(|| {
            spawn(async move {
                match merge_partitions(&life.node, id, None, Instant::now() + DRIVE_DEADLINE).await {
                    Ok(_) => world.count("merged"),
                    Err(error) if error.kind() == ErrorKind::Overloaded => world.count("merges-cancelled"),
                    Err(error) => world.note(format_args!("{id} is not merged: {error}")),
                }
            })
        });
        Some(n)
    }

    pub(super) fn snapshot(&self, target: &Target) -> Option<u64> {
        let n = self.awake(target)?;
        let life = self.0.world.life(n)?;
        for partition in life.node.partitions() {
            life.scope
                .enter(|| spawn(async move { partition.group().snapshot_now(Instant::now() + DRIVE_DEADLINE).await }));
        }
        Some(n)
    }

    pub(super) fn join(&self) -> Option<Active> {
        let world = self.0.world.clone();
        // One node at a time, and at most eight.
        if world.all().len() >= 8 || self.0.joining.swap(true, Ordering::Relaxed) {
            return None;
        }
        let this = self.clone();
        spawn(async move {
            let n = world.join().await;
            world.note(format_args!("{n} has joined"));
            world.count("joined");
            this.0.joining.store(false, Ordering::Relaxed);
        });
        Some(Active::default())
    }

    /// Sends a command to the placement driver through a node, and returns the node. The command may fail.
    pub(super) fn drive(&self, command: Command) -> Option<u64> {
        let world = self.0.world.clone();
        let n = self.node_to_ask()?;
        let life = world.life(n)?;
        let node = Arc::clone(&life.node);
        life.scope.enter(|| {
            spawn(async move {
                match node.driver().execute(&command, Instant::now() + DRIVE_DEADLINE).await {
                    Ok(Reply::KeyspaceCreated { created: true, .. }) => world.count("keyspaces-created"),
                    Ok(Reply::KeyspaceDropped { dropped: true }) => world.count("keyspaces-dropped"),
                    other => world.note(format_args!("{command:?}: {other:?}")),
                }
            })
        });
        Some(n)
    }
}
