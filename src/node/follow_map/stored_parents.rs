//! Protects the parents of splits that are stored here, but do not run. Only the log of a parent can create the rows of its child again.
//!
//! A child runs before the map names it, and may be split again at once. Suppose that the node stops when the child is durable, and
//! the grandchild is not. After the start, the saved map names neither, so neither runs. If the child has been merged or moved
//! meanwhile, the next map names only the grandchild.
//!
//! So the node opens such a parent before it follows that map. [`super::still_needed`] then keeps it until its children are durable.
//! While the system does not let the node read a parent that the map removes, the map waits, and the doctor names the file.

use super::open_partition;
use crate::{
    Node,
    damage::stopped::{Cause, FILES_UNUSABLE, Key},
    reshape::donors::is_in_map,
    upkeep::leftovers,
};
use meridian_base::{
    error::Error,
    key::{DRIVER, Layout, Replica, Span},
};
use meridian_kv as kv;
use meridian_placement::Map;
use meridian_raft as raft;
use std::sync::Arc;

/// Opens the parents that no map of this node has named. Returns whether it can follow the map `new` in place of `old`.
pub(super) async fn secure(node: &Arc<Node>, old: &Map, new: &Map) -> bool {
    let stored = node.replicas.not_running();
    let gone_before = leftovers::gone(old, stored.clone());
    let mut unnamed = leftovers::gone(new, stored.clone());
    unnamed.retain(|key| !gone_before.contains(key) && !is_in_map(old, key.0, key.1));

    // The node tries to open a named parent for as long as it follows `old`.
    let mut must_wait = removes_unusable(node, old, new);
    if unnamed.is_empty() && !must_wait || !needs_any_parent(node, new, &stored).await {
        return true;
    }

    for key @ (id, replica) in unnamed {
        match open(node, key, new).await {
            Err(error) if error.kind() == FILES_UNUSABLE => {
                let what = format!("{id} cannot be opened: {}", error.message);
                node.damage.stopped.note_failure(key, new.version(), error.kind(), &what);
                must_wait = true;
                continue;
            }
            // Waiting would not mend damaged files. The child is rebuilt from its group.
            Err(error) => tracing::error!(partition = %id, %replica, %error, "a former partition could not be opened"),
            Ok(()) => {}
        }
        node.damage.stopped.end_if(key, || true);
    }
    !must_wait
}

/// Opens a replica that the map `new` has removed, if it can be a parent.
async fn open(node: &Arc<Node>, key @ (id, replica): Key, new: &Map) -> Result<(), Error> {
    // The log of a child begins after its seed. One that has no snapshot is created again by its own parent.
    let is_child = node.replicas.purged(id, replica).is_some();
    if !is_child || node.partition(id).is_some() || lacks_rows(node, key).await? {
        return Ok(());
    }

    // The snapshot replaces these settings. The replica is gone in `new`, so that map is new enough to have named it.
    let config = kv::StoreConfig { layout: Layout::Ordered, span: Span::all(), limits: kv::SessionLimits::default() };
    open_partition(node, id, Replica { id: replica, node: node.id() }, config, new.version()).await?;
    tracing::info!(partition = %id, %replica, "a former partition runs until its children are durable");
    Ok(())
}

/// Whether `new` removes a replica of `old` whose files cannot be read.
fn removes_unusable(node: &Node, old: &Map, new: &Map) -> bool {
    node.damage.stopped.all().into_iter().any(|((id, replica), stopped)| {
        let is_removed = is_in_map(old, id, replica) && !is_in_map(new, id, replica);
        stopped.cause == Cause::Unusable && is_removed && id != DRIVER
    })
}

/// Whether the map keeps one of the stored replicas that only its parent can open.
async fn needs_any_parent(node: &Node, map: &Map, stored: &[Key]) -> bool {
    for &key @ (id, replica) in stored {
        // A child whose snapshots cannot be read may have none.
        if is_in_map(map, id, replica) && lacks_rows(node, key).await.unwrap_or(true) {
            return true;
        }
    }
    false
}

/// Whether a stored child has no first snapshot. A damaged snapshot counts as one, and is no error.
async fn lacks_rows(node: &Node, (id, replica): Key) -> Result<bool, Error> {
    let purged = node.replicas.purged(id, replica);
    let lacks_snapshot = raft::lacks_first_snapshot(&node.replicas.raft, id, replica, purged).await;
    lacks_snapshot.map_err(|error| Error::new(FILES_UNUSABLE, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Disk, PATIENCE, founder};
    use meridian_base::{
        feature::Level,
        key::{KeyKind, NodeId, PartitionId, SEED_INDEX},
    };
    use meridian_log::{LogEngine as _, Record};
    use meridian_placement::{Command, CreateKeyspace, SplitPoints};
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    /// The maps of one node, after it has formed a cluster and after it has created three partitions.
    async fn two_maps() -> (Map, Map) {
        let both = async |node: Arc<Node>| {
            let deadline = Instant::now() + PATIENCE;
            node.found("c".into(), founder(), 1, Level::LATEST, false, deadline).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            let old = Map::clone(&node.routing().map());

            let create = CreateKeyspace {
                name: "more".to_owned(),
                kind: KeyKind::Bytes,
                layout: Layout::Hashed,
                replicas: 1,
                split_points: SplitPoints::Even(3),
                avoid: [].into(),
            };
            node.driver().execute(&Command::CreateKeyspace(create), deadline).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            (old, Map::clone(&node.routing().map()))
        };
        Disk::new().run_node(1, Map::default(), 0, both).await
    }

    fn replicas(map: &Map) -> Vec<Key> {
        map.partitions_on(NodeId(1)).map(|partition| (partition.id, partition.members[0].id)).collect()
    }

    /// A disk with these children of splits, none of which has a snapshot.
    fn disk_with(children: &[Key]) -> Disk {
        let disk = Disk::new();
        for &(id, replica) in children {
            disk.log.submit(id, replica, Record::Purge { upto: SEED_INDEX, marker: "seed".into() }, None);
        }
        disk
    }

    #[tokio::test(start_paused = true)]
    async fn a_map_waits_while_an_unnamed_parent_cannot_be_read() {
        let (old, new) = two_maps().await;
        let [.., middle, child] = replicas(&new)[..] else { panic!("too few partitions") };
        let parent = (PartitionId(90), middle.1);

        // Each attempt reads the snapshots of the child, and then those of the parent.
        let attempts = async move |node: Arc<Node>| {
            for _ in 0..2 {
                assert!(!secure(&node, &old, &new).await);
                assert!(node.damage.stopped.unusable().is_some_and(|what| what.contains("open files")));
            }
            assert!(secure(&node, &old, &new).await);
            assert_eq!(node.damage.stopped.unusable(), None);
        };
        disk_with(&[parent, child]).run_node(2, Map::default(), 4, attempts).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_map_that_removes_an_unreadable_replica_waits_only_for_a_child_without_rows() {
        let (without, with) = two_maps().await;
        let child = *replicas(&without).last().unwrap();
        let parent = *replicas(&with).last().unwrap();

        for (stored, can_follow) in [(vec![parent, child], false), (vec![parent], true)] {
            let attempt = async |node: Arc<Node>| {
                node.damage.stopped.note_failure(parent, with.version(), FILES_UNUSABLE, "permission denied");
                secure(&node, &with, &without).await
            };
            assert_eq!(disk_with(&stored).run_node(2, Map::default(), 0, attempt).await, can_follow);
        }
    }
}
