//! What backups must stand once the faults are healed. The trials have keyspaces of their own, because the checkers of the
//! workloads accept neither lost writes nor a partition with one replica.

use super::{Backups, Then};
use crate::{
    faults::{Way, nemesis::split_points},
    verdict::Failure,
};
use meridian_backup::{Cluster as _, Manifest, Timeline};
use meridian_base::key::{DRIVER, KeyKind, Layout, NodeId};
use meridian_etcd::{Method, pb};
use meridian_log::memory::Lose;
use meridian_node::{SplitAt, merge_partitions, split_partition};
use meridian_placement::{
    Command, CreateKeyspace, Partition, RecoverPartition, SplitBy, SplitPoints,
    backups::{Incomplete, MarkKeyspace, Marking, Part},
};
use meridian_proto::{op::Op, v1};
use prost::Message as _;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// Time for each thing that a trial waits for.
const WITHIN: Duration = Duration::from_secs(40);
const DRIVE_DEADLINE: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(100);
const ROWS: u32 = 12;
/// Its writes are undone by a recovery.
const UNDONE: &str = "undone";
/// Its partitions have one replica.
const SINGLE: &str = "single";
/// A store whose restore does not finish.
const UNFINISHED: &str = "_etcd.unfinished";

/// The partitions that do not answer.
#[derive(Default)]
struct Silent {
    surely: BTreeSet<u64>,
    /// Also those that were moving to or from the dead node. The map does not tell whether it had a vote.
    perhaps: BTreeSet<u64>,
    /// Whether the cluster knows that it lacks rows.
    has_absent: bool,
}

impl Silent {
    fn without(dead: NodeId, partitions: &[Partition]) -> Self {
        let affected = || partitions.iter().filter(|one| one.replicas().any(|replica| replica.node == dead));
        let only_there = affected().filter(|one| one.replicas().all(|replica| replica.node == dead));
        Self {
            surely: only_there.map(|one| one.id.0).collect(),
            perhaps: affected().map(|one| one.id.0).collect(),
            has_absent: false,
        }
    }

    /// Whether a backup lacks just these.
    fn explains(&self, manifest: &Manifest) -> bool {
        let lacks = manifest.missing().iter().filter_map(|missing| missing.partition).collect();
        let has_absent = manifest.missing().iter().any(|missing| missing.is_absent);
        has_absent == self.has_absent && self.surely.is_subset(&lacks) && self.perhaps.is_superset(&lacks)
    }
}

impl Backups {
    pub(super) async fn pass_trials(&self) {
        if let Some(manifest) = self.demand_backup("a sound cluster gets a whole backup", &Silent::default()).await {
            self.compare_settings(&manifest);
        }
        if let Some(then) = self.plan.recovery.filter(|_| self.can_spare_a_node()) {
            self.create_keyspace(UNDONE, 0).await;
            self.undo_writes(then).await;
            self.drive(self.world.running()[0], Command::DropKeyspace { name: UNDONE.to_owned() }).await;
        }
        if self.plan.silence && self.can_spare_a_node() {
            self.create_keyspace(SINGLE, 1).await;
            self.silence_a_node().await;
            self.drive(self.world.running()[0], Command::DropKeyspace { name: SINGLE.to_owned() }).await;
        }
        // The plans with the other trials take long enough.
        if self.plan.recovery.is_none() && self.can_spare_a_node() {
            self.leave_restore_unfinished().await;
        }
    }

    /// Whether each partition keeps its quorum without any one node.
    fn can_spare_a_node(&self) -> bool {
        let running = self.world.running();
        let is_safe = |partition: &Partition| {
            partition.members.len() >= 3 && partition.members.iter().all(|member| running.contains(&member.node.0))
        };
        self.world.map().is_some_and(|map| map.partition_table().values().all(is_safe))
    }

    /// Waits until the cluster is healthy. The run fails later if it never is.
    async fn settle(&self) {
        let until = Instant::now() + WITHIN;
        while self.world.check_healthy().is_err() && Instant::now() < until {
            sleep(LOOK_EVERY).await;
        }
    }

    async fn drive(&self, via: u64, command: Command) -> bool {
        let (node, text) = (self.world.node(via), format!("{command:?}"));
        let asked = async move { node.driver().execute(&command, Instant::now() + DRIVE_DEADLINE).await };
        let answer = self.world.on(via, asked).await;
        self.world.note(format_args!("{text}: {answer:?}"));
        answer.is_ok()
    }

    /// Creates a keyspace with two partitions and some rows. 0 replicas: the default.
    async fn create_keyspace(&self, name: &str, replicas: u32) {
        let layout = if self.plan.hashed { Layout::Hashed } else { Layout::Ordered };
        self.create_empty(name, layout, split_points(self.plan.hashed, 2), replicas).await;
        self.write(name, 0).await;
    }

    async fn create_empty(&self, name: &str, layout: Layout, split_points: SplitPoints, replicas: u32) {
        let avoid = self.world.lost().into_iter().map(NodeId).collect();
        let create =
            CreateKeyspace { name: name.to_owned(), kind: KeyKind::Bytes, layout, replicas, split_points, avoid };
        self.drive(self.world.running()[0], Command::CreateKeyspace(create)).await;
        self.settle().await;
    }

    /// Writes all rows, and from the second round on deletes some. A refused write only makes a trial easier.
    async fn write(&self, keyspace: &str, round: u32) {
        for row in 0..ROWS {
            let (keyspace, key) = (keyspace.to_owned(), format!("{:02x}/row", row * 256 / ROWS).into());
            let op = if round > 0 && (row + round).is_multiple_of(3) {
                Op::Delete(v1::DeleteRequest { keyspace, key, ..Default::default() })
            } else {
                let (value, ttl_ms) = (round.to_string().into(), u64::from(row % 2) * 3_600_000);
                Op::Put(v1::PutRequest { keyspace, key, value, ttl_ms, ..Default::default() })
            };
            let _refused = self.source.execute(op).await;
        }
    }

    fn partitions(&self, name: &str) -> Vec<Partition> {
        let map = self.world.map().unwrap();
        map.keyspace_by_name(name).into_iter().flat_map(|keyspace| map.partitions_of(keyspace.id)).cloned().collect()
    }

    /// One replica misses writes that a backup has, and its partition is recovered from it.
    async fn undo_writes(&self, then: Then) {
        let partitions = self.partitions(UNDONE);
        let Some(victim) = partitions.last() else { return };
        let Some(leader) = self.world.leader_of(victim.id) else { return };
        let leads_driver = self.world.leader_of(DRIVER);
        let others = victim.members.iter().filter(|member| member.node.0 != leader);
        let Some(survivor) = others.min_by_key(|member| Some(member.node.0) == leads_driver) else { return };
        let term = self.world.node(leader).partition(victim.id).unwrap().group().status().term;
        self.world.isolate(survivor.node.0, Way::Both);
        self.write(UNDONE, 1).await;
        let _slow = timeout(WITHIN, self.create()).await;
        // The command itself, without a survey: that would refuse while the other replicas have a quorum.
        let (partition, epoch, wall_ms) = (victim.id, victim.epoch, self.world.wall_ms());
        let recover =
            RecoverPartition { partition, epoch, survivor: survivor.id, last_term: term, last_index: 0, term, wall_ms };
        if self.drive(leader, Command::RecoverPartition(recover)).await {
            self.world.count("backups/recoveries");
        }
        sleep(LOOK_EVERY).await;
        self.world.heal();
        self.settle().await;
        let (node, left, deadline) = (self.world.node(leader), partitions[0].id, Instant::now() + WITHIN);
        let reshaped = self.world.on(leader, async move {
            match then {
                Then::Nothing => Ok(()),
                Then::Split => {
                    split_partition(&node, partition, SplitAt::Middle(SplitBy::Bytes), deadline).await.map(drop)
                }
                Then::Merge => merge_partitions(&node, left, None, deadline).await.map(drop),
            }
        });
        let reshaped = reshaped.await;
        self.world.note(format_args!("after the recovery, {then:?}: {reshaped:?}"));
        self.demand_backup("a recovered cluster gets a whole backup", &Silent::default()).await;
    }

    /// The node with the only replica of a partition is down. Backups must lack just its partitions, and only until it is back.
    async fn silence_a_node(&self) {
        let partitions = self.partitions(SINGLE);
        let Some(node) = partitions.last().map(|partition| partition.members[0].node) else { return };
        let _slow = timeout(WITHIN, self.create()).await;
        self.write(SINGLE, 1).await;
        self.world.crash(node.0, Lose::All).await;
        let silent = Silent::without(node, &self.partitions(SINGLE));
        self.demand_backup("a backup lacks only the partitions that do not answer", &silent).await;
        self.world.count("backups/silences");
        self.world.restart(node.0);
        self.settle().await;
        self.demand_backup("the next backup has the partitions that answer again", &Silent::default()).await;
    }

    /// A restore has marked and created a store. No node may serve it, and no backup is whole until the store is dropped.
    async fn leave_restore_unfinished(&self) {
        let via = self.world.running()[0];
        let mark = Incomplete { parts: vec![Part::default()], ..Incomplete::default() };
        let mark = MarkKeyspace { name: UNFINISHED.to_owned(), marking: Some(Marking::Lacks(mark)) };
        if !self.drive(via, Command::MarkKeyspace(mark)).await {
            return;
        }
        self.create_empty(UNFINISHED, Layout::Ordered, SplitPoints::Even(1), 0).await;
        for n in self.world.awake() {
            let Some(store) = self.world.life(n).map(|life| life.responder.etcd().store(UNFINISHED)) else { continue };
            let read = pb::RangeRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
            let call = async move { store.call(Method::Range, read.into(), Instant::now() + LOOK_EVERY).await };
            if self.world.on(n, call).await.is_ok() {
                self.fail("store-answers-without-keys", format!("at n{n}"));
            }
        }
        self.demand_backup("a backup names an unfinished restore", &Silent { has_absent: true, ..Silent::default() })
            .await;
        self.world.count("backups/unfinished-restores");
        if self.drive(via, Command::DropKeyspace { name: UNFINISHED.to_owned() }).await {
            self.demand_backup("backups are whole again after the drop", &Silent::default()).await;
        }
    }

    /// Waits for a backup that lacks exactly these partitions, and then for followed changes after it.
    async fn demand_backup(&self, demand: &str, silent: &Silent) -> Option<Manifest> {
        let mut why = "no backup was made".to_owned();
        let done = timeout(WITHIN, async {
            let manifest = loop {
                match self.create().await {
                    // A scan cannot read a keyspace with a silent partition.
                    Some((made, is_compared)) if silent.explains(&made) && (is_compared || made.summary.is_partial) => {
                        break made;
                    }
                    Some((made, is_compared)) => {
                        why = format!("it lacks {:?}; compared: {is_compared}", made.missing())
                    }
                    None => {}
                }
                sleep(LOOK_EVERY).await;
            };
            why = "no later changes were followed".to_owned();
            *self.followed.lock().unwrap() = None;
            while self.plan.follow_every_ms.is_some() && !self.is_followed(&manifest).await {
                sleep(LOOK_EVERY).await;
            }
            manifest
        });
        let done = done.await.ok();
        if done.is_none() {
            self.failures.add(Failure::liveness(demand, &why));
        }
        done
    }

    /// Whether the follower has gone on from this backup, and the latest moment could be compared.
    async fn is_followed(&self, backup: &Manifest) -> bool {
        let followed = *self.followed.lock().unwrap();
        let summary = &backup.summary;
        let Some((to, _)) = followed.filter(|(_, is_partial)| *is_partial == summary.is_partial) else { return false };
        // After a clock was ahead, the time of moments stands still, and only writes move their versions on.
        let is_reached = async || Timeline::read(&self.target).await.unwrap().newest().unwrap().version == to.version;
        let has_passed = to > summary.moment() || to.version >= summary.version && is_reached().await;
        has_passed && (self.compare_followed(None, Instant::now()).await.is_some() || summary.is_partial)
    }
}
