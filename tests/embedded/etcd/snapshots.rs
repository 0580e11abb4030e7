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
    support::{equal_digests, eventually, virtual_time},
};
use etcd_file::EtcdFile;
use meridian::{
    etcd::{Method, pb},
    proto::v1::Right,
};
use sha2::{Digest as _, Sha256};
use std::time::Duration;
use tokio::time::sleep;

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
async fn a_snapshot_waits_for_a_quorum_that_is_lost_for_some_seconds() {
    let _time = virtual_time();
    let (mut cluster, callers) = start(3).await;
    callers[0].put("old", "", 0).await.unwrap();
    equal_digests(&cluster, cluster.led("_etcd").await.id, 3).await;

    // The first node misses a write, and comes back alone.
    cluster.dev.stop_node(0).await;
    let newest = callers[1].put("new", "", 0).await.unwrap();
    cluster.dev.kill(1);
    cluster.dev.kill(2);
    cluster.dev.restart(0).await.unwrap();
    sleep(Duration::from_secs(3)).await;

    let behind = Caller::of(cluster.dev.etcd_addresses()[0]);
    let quorum_returns = async {
        sleep(Duration::from_secs(6)).await;
        cluster.dev.restart(1).await.unwrap();
    };
    assert_eq!(tokio::join!(save(&behind), quorum_returns).0.revision, newest);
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
