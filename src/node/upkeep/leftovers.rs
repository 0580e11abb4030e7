//! Removes what the node has stored of replicas that are gone, but that it could not destroy while they ran.
//!
//! Such a replica never opened, or the node was killed after it had saved the map without it, or between its tombstone and the
//! removal of its snapshot. Otherwise its snapshot would stay for ever, and the log would copy its entries for ever.
//!
//! Ids of replicas rise, and a replica that has left the map never comes back. So a replica is gone if the durable map lacks it
//! and has a higher id. Three kinds of stored replicas that the map lacks must stay:
//!
//! * the child of a split that is newer than the map. Its id is above all ids in the map;
//! * a damaged replica that the recovery of a cluster has left, perhaps the last copy of its rows. Its id is below all of them;
//! * a replica that is kept for the rows of another one ([`last_copies`](crate::reshape::last_copies)).

use crate::{parts::Node, replicas::Replicas, reshape::donors};
use meridian_base::key::{PartitionId, ReplicaId};
use meridian_env as env;
use meridian_placement::{Map, Partition};
use meridian_raft as raft;
use std::io;

/// Removes the snapshots of destroyed replicas. To be called when the node starts.
pub(crate) async fn remove_snapshots(replicas: &Replicas) {
    let snapshots = &replicas.raft.storage.snapshots;
    match env::blocking(|| snapshots.list()) {
        Ok(stored) => {
            for (id, replica) in stored.into_iter().filter(|(id, replica)| replicas.is_destroyed(*id, *replica)) {
                let _logged = destroy(replicas, id, replica).await;
            }
        }
        Err(error) => tracing::warn!(%error, "the snapshots could not be listed"),
    }
}

/// Destroys the replicas that do not run and are gone. `map` must be durable.
pub(crate) async fn destroy_gone(replicas: &Replicas, map: &Map) {
    let gone = gone(map, replicas.not_running());
    for (id, replica) in gone.into_iter().filter(|key| !donors::is_kept(replicas, *key)) {
        tracing::info!(partition = %id, %replica, "the map no longer has a stored replica; it is destroyed");
        if destroy(replicas, id, replica).await.is_ok() {
            replicas.forget_recovered(id, replica);
        }
    }
}

/// Destroys the damaged replicas that have left their groups. Each was in an earlier map, so it is gone whatever its id is.
pub(crate) async fn destroy_damaged(node: &Node, map: &Map) {
    for (key @ (id, replica), stopped) in node.damage.stopped.all() {
        let is_gone =
            map.version() >= stopped.known_from && !donors::is_in_map(map, id, replica) && !is_new_child(map, id);
        if is_gone && !donors::is_kept(&node.replicas, key) && destroy(&node.replicas, id, replica).await.is_ok() {
            node.replicas.forget_recovered(id, replica);
            node.damage.stopped.end_if(key, || true);
        }
    }
}

fn is_new_child(map: &Map, id: PartitionId) -> bool {
    map.parent_of(id).is_some()
}

async fn destroy(replicas: &Replicas, id: PartitionId, replica: ReplicaId) -> io::Result<()> {
    let destroyed = raft::destroy_stored(&replicas.raft.storage, id, replica).await;
    destroyed.inspect_err(|error| tracing::error!(partition = %id, %replica, %error, "a replica was not removed"))
}

/// Those of the `stored` replicas that no later map can give to a node.
pub(crate) fn gone(map: &Map, mut stored: Vec<(PartitionId, ReplicaId)>) -> Vec<(PartitionId, ReplicaId)> {
    stored.retain(|(id, replica)| !donors::is_in_map(map, *id, *replica));
    let ids = || map.partition_table().values().flat_map(Partition::replicas).map(|known| known.id);
    stored.retain(|(id, replica)| {
        ids().any(|known| known < *replica) && ids().any(|known| known > *replica) && !is_new_child(map, *id)
    });
    stored
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Disk, PATIENCE, founder, put};
    use meridian_base::{
        feature::Level,
        key::{KeyKind, Layout, NodeId},
    };
    use meridian_log::{LogEngine as _, Record, snapshots::SnapshotStore as _};
    use meridian_placement::{Command, CreateKeyspace, SplitPoints};
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn a_start_removes_what_a_killed_node_has_left_of_replicas_that_are_gone() {
        let disk = Disk::new();
        let map = disk.run_node(1, Map::default(), 0, async |node| {
            let deadline = Instant::now() + PATIENCE;
            node.found("c".into(), founder(), 1, Level::LATEST, false, deadline).await.unwrap();
            node.map_at_least(1).await;
            put(&node, "a").await;
            let create = CreateKeyspace {
                name: "more".to_owned(),
                kind: KeyKind::Bytes,
                layout: Layout::Hashed,
                replicas: 1,
                split_points: SplitPoints::Even(2),
                avoid: [].into(),
            };
            node.driver().execute(&Command::CreateKeyspace(create), deadline).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            Map::clone(&node.routing().map())
        });
        let map = map.await;
        let ids = map.partitions_on(NodeId(1)).map(|partition| partition.members[0].id.0);
        let mut ids: Vec<u64> = ids.collect();
        ids.sort_unstable();
        let [lowest, middle, .., highest] = ids[..] else { panic!("{ids:?}") };
        let key = |group, replica| (PartitionId(group), ReplicaId(replica));
        let gone = key(90, middle);
        let half_destroyed = key(91, highest + 1);
        let kept = [key(92, lowest - 1), key(93, highest + 2)];
        for (id, replica) in [gone, half_destroyed].into_iter().chain(kept) {
            disk.log.submit(id, replica, Record::Vote("v".into()), None);
            disk.snapshots.create(id, replica).unwrap().finish("meta".into()).unwrap();
        }
        disk.log.submit(half_destroyed.0, half_destroyed.1, Record::Tombstone, None);
        disk.run_node(2, map, 0, async |_node| sleep(Duration::from_secs(5)).await).await;
        let logs = disk.log.recover().unwrap().into_iter().filter(|(_, found)| !found.tombstone);
        let logs: Vec<_> = logs.map(|(key, _)| key).collect();
        assert_eq!(logs[ids.len()..], kept);
        let snapshots = disk.snapshots.list().unwrap().into_iter().filter(|(id, _)| id.0 >= 90);
        assert_eq!(Vec::from_iter(snapshots), kept);
    }
}
