//! Opens the children of splits on this node.
//!
//! Every replica of a partition creates the child when it applies the split ([`super::split`] describes the whole way).
//! The child is opened at once, because clients wait for it. Its rows are made durable in the background. If the node
//! stops before that, it replays the log of the parent, which creates the child again with the rows that it began with.
//! The log of the child adds what was written to it since.
//!
//! Invariants:
//! * a parent takes and installs no snapshot, purges no log and is not destroyed before every child that it created
//!   here is durable, or has left its group;
//! * a parent takes no snapshot before a quorum has its child ([`super::held_logs`]);
//! * in the node's log, the records of a child come after the entry that created it, and after the record that this
//!   entry is committed. So a node that finds a child in its log can create it again without asking other nodes;
//! * a child is not destroyed because of an old map that does not contain it yet.

use crate::{
    Node,
    leadership::leaders,
    machines::{NewChild, PartitionMachine},
};
use meridian_base::{
    key::Replica,
    points::{self, Point},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_log::Recovered;
use meridian_placement::{self as placement, Map};
use meridian_raft::{self as raft, Group, Machine as _, Role};
use std::{io, sync::Arc, time::Duration};
use tokio::time::timeout;

/// Time in which a node expects its children to become durable, besides the time to write their rows.
const CHILDREN_DURABLE_DEADLINE: Duration = Duration::from_secs(60);
/// A disk that is not defect writes at least this much of a snapshot per second.
const WRITTEN_BYTES_PER_S: u64 = 8 << 20;
/// Most campaigns of the replica that is to lead a new child. The first ones may fail, because the other replicas
/// cannot vote before they are open. If all fail, the ordinary election chooses a leader.
const CAMPAIGNS: u32 = 10;
/// Pause between two campaigns, besides a round trip and a sync.
const CAMPAIGN_EVERY: Duration = Duration::from_millis(40);

/// Opens the children that splits have created since the last call. False if one of them must be tried again.
pub(crate) async fn open_new(node: &Arc<Node>, map: &Map) -> bool {
    let mut all_open = true;
    for new in node.replicas.new_children.take() {
        all_open &= open_one(node, map, new).await;
    }
    all_open
}

/// Opens a child, if it needs the state from its split. False if that must be tried again.
pub(crate) async fn open_one(node: &Arc<Node>, map: &Map, new: NewChild) -> bool {
    let child = new.child.split.child;
    // Held until `open` has returned. If the child cannot be opened, `restart_parents` restarts the parents on which
    // there is a claim.
    let _claim = new.claim.clone();
    points::pass(Point::ChildCreated, child).await;
    let opened = match begin(node, map, &new).await {
        Ok(None) => return true,
        Ok(Some((replica, found))) => open(node, replica, found, new).await,
        Err(error) => {
            node.replicas.new_children.add(new);
            Err(error)
        }
    };
    if let Err(error) = &opened {
        tracing::error!(partition = %child, %error, "the new partition of a split could not be opened; retrying");
    }
    opened.is_ok()
}

/// Makes durable that the child exists on this node. Returns its replica here and what the log contains of it, or
/// `None` if the child does not need the state from the split: it runs already, or is durable, or the map gives this
/// node no replica.
async fn begin(node: &Node, map: &Map, new: &NewChild) -> io::Result<Option<(Replica, Recovered)>> {
    let (split, replicas) = (&new.child.split, &node.replicas);
    let id = split.child;
    let here = split.members.iter().find(|member| member.node == node.id()).copied();
    let Some(here) = here.filter(|here| is_expected(map, split, *here)) else { return Ok(None) };
    if let Some(running) = replicas.partition(id) {
        // The child is created again because the parent was restarted, but the first one still runs. The parent must
        // keep its log until that one is durable.
        running.group().hold_until_durable(Box::new(new.claim.clone()));
        return Ok(None);
    }
    if let Some(found) = replicas.recovered(id, here.id) {
        if !raft::lacks_first_snapshot(&replicas.raft, id, here.id, found.purged_upto()).await? {
            return Ok(None);
        }
        if found.vote.is_some() {
            return Ok(Some((here, found)));
        }
    }
    let seed = raft::Seed::new(&split.members, split.leader, raft::SEED_AT)?;
    Ok(Some((here, raft::seed_log(&replicas.raft.storage, id, here.id, &seed).await?)))
}

async fn open(node: &Arc<Node>, here: Replica, found: Recovered, new: NewChild) -> io::Result<()> {
    let NewChild { child: kv::Child { split, store }, claim, .. } = new;
    points::pass(Point::ChildSeeded, split.child).await;
    let replicas = &node.replicas;
    let seed = raft::Seed::new(&split.members, split.leader, raft::SEED_AT)?;
    let machine =
        PartitionMachine::new(store, Arc::clone(&replicas.new_children)).counted_in(replicas.loaded(split.child));
    match Group::open_seeded(&replicas.raft, (split.child, here.id), &found, seed, machine, Box::new(claim)).await {
        Ok(group) => {
            replicas.forget_recovered(split.child, here.id);
            env::spawn(leaders::watch(Arc::downgrade(node), group.clone()));
            replicas.add_partition(split.map_version, group.clone());
            if split.leader == here.id {
                env::spawn(campaign(group));
            }
            points::pass(Point::ChildOpened, split.child).await;
            Ok(())
        }
        Err(error) => {
            replicas.set_recovered(split.child, here.id, found);
            restart_parents(node).await;
            Err(io::Error::other(error))
        }
    }
}

/// The time after which children that are still not durable point to a failing disk.
pub(crate) fn durable_deadline(node: &Node) -> Duration {
    let partitions = node.partitions();
    let unwritten = partitions.iter().filter(|here| !here.group().is_durable());
    let bytes: u64 = unwritten.map(|here| here.group().read(|machine, _| machine.store().bytes())).sum();
    CHILDREN_DURABLE_DEADLINE + Duration::from_secs(bytes / WRITTEN_BYTES_PER_S)
}

/// Restarts each parent on this node that has a child which is not durable. Replaying its log creates the child again.
pub(crate) async fn restart_parents(node: &Node) {
    for here in node.partitions() {
        if !here.group().read(|machine, _| machine.may_freeze()) {
            // `follow_map` opens it again.
            here.group().shutdown().await;
        }
    }
}

/// Whether the map wants this replica of a new child. True if the map is older than the split, because it cannot
/// contain the child.
pub(crate) fn is_expected(map: &Map, split: &kv::Split, here: Replica) -> bool {
    let contains = |partition: &placement::Partition| partition.replica_on(here.node) == Some(here);
    map.version() < split.map_version
        || map.partition(split.child).is_some_and(contains)
        || map.parent_of(split.child).is_some()
}

async fn campaign(group: Group<PartitionMachine>) {
    let mut leadership = group.watch_leadership();
    for _ in 0..CAMPAIGNS {
        // A child begins in term 0. In a later term, a replica has campaigned already.
        if leadership.borrow_and_update().term > 0 || group.role() == Role::Stopped {
            return;
        }
        group.campaign().await;
        let _either = timeout(CAMPAIGN_EVERY + group.commit_time(), leadership.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        SplitAt, split_partition,
        testing::{Disk, PATIENCE, founder, put, put_value},
    };
    use meridian_base::{feature::Level, key::PartitionId};
    use tokio::time::Instant;

    /// Splits the only partition of a node whose disk has no space for snapshots, and writes to both halves. Then calls
    /// `work`. Returns the parent, the child and the map.
    async fn split(disk: &Disk, work: impl AsyncFnOnce(&Arc<Node>, PartitionId)) -> ([PartitionId; 2], Map) {
        disk.run_node(1, Map::default(), 0, async |node| {
            let deadline = Instant::now() + PATIENCE;
            node.found("c".into(), founder(), 1, Level::LATEST, false, deadline).await.unwrap();
            put(&node, "a").await;
            put(&node, "y").await;
            disk.snapshots.set_full(true);
            let parent = node.partitions()[0].id;
            let child = split_partition(&node, parent, SplitAt::Position("m".into()), deadline).await.unwrap();
            put(&node, "b").await;
            put(&node, "z").await;
            work(&node, child).await;
            ([parent, child], Map::clone(&node.routing().map()))
        })
        .await
    }

    fn rows(node: &Node, id: PartitionId) -> u64 {
        node.partition(id).unwrap().group().read(|machine, _| machine.store().rows())
    }

    #[tokio::test(start_paused = true)]
    async fn a_child_serves_before_its_rows_are_durable_and_a_crash_loses_none_of_them() {
        let disk = Disk::new();
        let ([parent, child], map) = split(&disk, async |node, child| {
            let [parent, child] = [node.partitions()[0].clone(), node.partition(child).unwrap()];
            assert!(!child.group().is_durable() && !parent.group().is_durable());
            let soon = Instant::now() + Duration::from_secs(1);
            assert_eq!(parent.group().snapshot_now(soon).await, None, "its log is needed");
        })
        .await;
        let map = disk
            .run_node(2, map, 0, async |node| {
                put(&node, "c").await;
                put(&node, "x").await;
                assert_eq!((rows(&node, parent), rows(&node, child)), (3, 3));
                assert!(!node.partition(child).unwrap().group().is_durable());
                // The parent needs a snapshot, too, and must wait for the child's: only one is taken at a time.
                for _ in 0..20 {
                    put(&node, "c").await;
                }
                tokio::time::sleep(PATIENCE).await;
                disk.snapshots.set_full(false);
                let group = node.partition(parent).unwrap().group().clone();
                // The failed snapshot is tried again when the size of the log is checked.
                let waited = timeout(PATIENCE, group.read(|machine, _| machine.freezable())).await;
                waited.expect("the child is durable");
                let taken = group.snapshot_now(Instant::now() + PATIENCE).await;
                assert!(taken.is_some() && group.is_durable());
                Map::clone(&node.routing().map())
            })
            .await;
        disk.run_node(3, map, 0, async |node| {
            put(&node, "d").await;
            put(&node, "w").await;
            assert_eq!((rows(&node, parent), rows(&node, child)), (4, 4));
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_child_gets_more_time_to_become_durable() {
        let disk = Disk::new();
        split(&disk, async |node, child| {
            assert_eq!(durable_deadline(node), CHILDREN_DURABLE_DEADLINE);
            put_value(node, "z", vec![0; 3 * WRITTEN_BYTES_PER_S as usize].into()).await;
            assert_eq!(durable_deadline(node), CHILDREN_DURABLE_DEADLINE + Duration::from_secs(3));
            disk.snapshots.set_full(false);
            tokio::time::sleep(PATIENCE).await;
            assert!(node.partition(child).unwrap().group().is_durable());
            assert_eq!(durable_deadline(node), CHILDREN_DURABLE_DEADLINE);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_child_or_a_parent_that_stops_before_the_child_is_durable_is_opened_again_with_all_rows() {
        for stops in 0..2 {
            let disk = Disk::new();
            let ([parent, child], map) = split(&disk, async |node, child| {
                let parent = node.partitions()[0].clone();
                let [one, other] = [node.partition(child).unwrap(), parent];
                if stops == 0 { one } else { other }.group().shutdown().await;
                put(node, "c").await;
                put(node, "x").await;
                assert!(!node.partition(child).unwrap().group().is_durable());
                assert!(!node.partitions()[0].group().is_durable(), "its log is still needed");
            })
            .await;
            disk.run_node(2, map, 0, async |node| {
                put(&node, "d").await;
                put(&node, "w").await;
                assert_eq!((rows(&node, parent), rows(&node, child)), (4, 4));
            })
            .await;
        }
    }
}
