//! `Snapshot`. The tests of the command line let a real etcd restore its file.

#[path = "../../../src/kv/tests/etcd_file.rs"]
mod etcd_file;

use super::{
    beside::post,
    neighbours::{fill, two_stores},
    operations::grant,
    support::{Caller, range, start, with_port},
};
use crate::{
    ports::access::add,
    support::{eventually, virtual_time},
};
use etcd_file::EtcdFile;
use meridian::{
    etcd::{Method, pb},
    proto::v1::Right,
};
use sha2::{Digest as _, Sha256};

async fn save(caller: &Caller) -> EtcdFile {
    let mut pieces = caller.stream::<pb::SnapshotResponse>(Method::Snapshot, pb::Empty {}).await;
    let mut file = Vec::new();
    while let Some(piece) = pieces.message().await.unwrap() {
        file.extend_from_slice(&piece.blob);
    }
    let (database, checksum) = file.split_at(file.len() - 32);
    assert_eq!(checksum, Sha256::digest(database).to_vec());
    EtcdFile::read(database)
}

#[tokio::test(start_paused = true)]
async fn each_node_saves_the_store_and_the_last_replica_does_without_a_quorum() {
    let _time = virtual_time();
    let (mut cluster, callers) = start(4).await;
    fill(&callers[0], 300, 3_000).await;
    let lease = grant(&callers[0], 600).await;
    let revision = callers[0].put("a", &"v".repeat(700_000), lease).await.unwrap();
    let expected =
        EtcdFile { revision, keys: callers[0].read(range("\0", "\0")).await.unwrap().kvs, leases: vec![lease] };
    for caller in &callers {
        assert!(save(caller).await == expected);
    }

    let leader = cluster.led("_etcd").await.leader;
    let last = (0..4).find(|index| cluster.id_of(*index) == leader).unwrap();
    for index in (0..4).filter(|index| *index != last) {
        cluster.dev.stop_node(index).await;
    }
    assert!(save(&callers[last]).await == expected);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_has_one_store_needs_its_admin_and_counts_for_the_budget() {
    let _time = virtual_time();
    let (cluster, [a, b]) = two_stores(with_port()).await;
    let client = cluster.client().await;
    let root = add(&client, "root", &[(Right::Admin, "_etcd.a", "")]).await;
    let writer = add(&client, "writer", &[(Right::Write, "_etcd.a", "")]).await;
    fill(&Caller::of(b), 2_000, 10_000).await;
    for (address, token) in [(a, &writer), (b, &root)] {
        assert_eq!(post(address, "/v3/maintenance/snapshot", &format!("token: {token}\r\n"), "{}").await.0, 403);
    }
    assert_eq!(save(&Caller { headers: vec![("token", root)], ..Caller::of(a) }).await.keys, []);

    let node = cluster.dev.node(0).unwrap().node().unwrap();
    let unread = Caller::of(b).stream::<pb::SnapshotResponse>(Method::Snapshot, pb::Empty {}).await;
    eventually("it counts", async || (node.response_budget().used().0 > 0).then_some(())).await;
    drop(unread);
    eventually("it is free", async || (node.response_budget().used().0 == 0).then_some(())).await;
}

mod real_clock {
    use super::*;
    use crate::support::{Cluster, equal_digests};
    use std::{pin::pin, time::Duration};
    use tokio::time::timeout;

    #[tokio::test]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_snapshot_waits_for_a_quorum_that_is_lost_for_some_seconds() {
        let mut cluster = Cluster::on_disk_with(3, 3, with_port()).await;
        let addresses = cluster.dev.etcd_addresses();
        let put = async |node: usize, key| {
            eventually("a put", async || Caller::of(addresses[node]).put(key, "", 0).await.ok()).await
        };
        put(0, "old").await;
        equal_digests(&cluster, cluster.led("_etcd").await.id, 3).await;

        // The first node misses a write, and comes back alone.
        cluster.dev.stop_node(0).await;
        let newest = put(1, "new").await;
        cluster.dev.kill(1);
        cluster.dev.kill(2);
        cluster.dev.restart(0).await.unwrap();
        let behind = Caller::of(addresses[0]);
        let stale = pb::RangeRequest { serializable: true, ..range("old", "") };
        eventually("a stale read", async || behind.read(stale.clone()).await.ok()).await;

        let mut saving = pin!(save(&behind));
        assert!(timeout(Duration::from_secs(4), &mut saving).await.is_err(), "the stale replica was saved");
        cluster.dev.restart(1).await.unwrap();
        assert!(saving.await.revision >= newest);
    }
}
