//! The number of replicas of a keyspace changes while clients work.

use crate::{
    ports::access::Closed,
    support::{Cluster, PATIENCE, equal_digests, eventually, virtual_time},
};
use meridian::{
    client::{Admin, ErrorKind},
    proto::v1::{self, Right},
};
use std::sync::atomic::{AtomicBool, Ordering};

/// Waits until every partition has this many replicas, and the keyspace tolerates what they promise.
async fn reached(admin: &Admin, name: &str, replicas: u32) -> v1::GetKeyspaceReply {
    eventually("the new number of replicas", async || {
        let shown = admin.keyspace(name).await.ok()?;
        let tolerated = (shown.failures_tolerated_strong, shown.failures_tolerated_eventual);
        let has_them = shown.partitions.iter().all(|partition| partition.replicas.len() == replicas as usize);
        (has_them && tolerated == ((replicas - 1) / 2, replicas - 1)).then_some(shown)
    })
    .await
}

fn keyspace(name: &str) -> v1::CreateKeyspaceRequest {
    v1::CreateKeyspaceRequest { name: name.into(), split_at: vec!["m".into()], ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn no_write_is_lost_or_repeated_while_replicas_come_and_go() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    let (admin, rows, is_done) = (client.admin().within(PATIENCE), client.keyspace("rows"), AtomicBool::new(false));
    cluster.create(keyspace("rows")).await;
    let count = async |key: &'static str| {
        let mut count = 0;
        while !is_done.load(Ordering::Relaxed) {
            count += 1;
            assert_eq!(rows.increment(key, 1).deadline(PATIENCE).await.unwrap().number, Some(count));
        }
    };
    let change = async {
        for (replicas, warnings) in [(3, 0), (1, 1), (2, 1)] {
            let reply = admin.set_replicas("rows", replicas).await.unwrap();
            assert_eq!((reply.keyspace.unwrap().replicas, reply.warnings.len().min(warnings)), (replicas, warnings));
            reached(&admin, "rows", replicas).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(count("a"), count("z"), change);
    for partition in cluster.partitions("rows").await {
        equal_digests(&cluster, partition.id, 2).await;
    }
    let again = admin.create_keyspace(keyspace("rows")).await.unwrap();
    assert_eq!((again.created, again.keyspace.unwrap().replicas), (false, 2), "as a program does at every start");
}

#[tokio::test(start_paused = true)]
async fn lowering_removes_the_replicas_of_a_dead_node() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.create(keyspace("rows")).await;
    cluster.dev.healthy().await.unwrap();
    cluster.dev.kill(2);
    let admin = cluster.client().await.admin().within(PATIENCE);
    eventually("no further failure is tolerated", async || {
        let shown = admin.keyspace("rows").await.ok()?;
        ((shown.failures_tolerated_strong, shown.failures_tolerated_eventual) == (0, 1)).then_some(())
    })
    .await;
    admin.set_replicas("rows", 2).await.unwrap();
    let kept = reached(&admin, "rows", 2).await.partitions.into_iter().flat_map(|partition| partition.replicas);
    assert!(kept.into_iter().all(|replica| replica.node != cluster.id_of(2)));
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn wrong_numbers_names_and_users_are_refused() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let token = closed.add("shop", &[(Right::Admin, "mine", ""), (Right::Admin, "default", "")]).await;
    let (shop, admin) = (closed.client().token(token).connect().await.unwrap().admin(), closed.admin.admin());
    for name in ["mine", "other"] {
        admin.create_keyspace(v1::CreateKeyspaceRequest { replicas: 1, ..keyspace(name) }).await.unwrap();
    }
    shop.set_replicas("mine", 1).await.unwrap();
    for replicas in [0, 2, 10, u32::MAX] {
        assert_eq!(shop.set_replicas("mine", replicas).await.unwrap_err().kind(), ErrorKind::InvalidField);
    }
    for name in ["other", "default"] {
        assert_eq!(shop.set_replicas(name, 1).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    admin.drop_keyspace("other").await.unwrap();
    assert_eq!(shop.purge_keyspace("other").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    for name in ["other", "_driver"] {
        assert_eq!(admin.set_replicas(name, 1).await.unwrap_err().kind(), ErrorKind::KeyspaceUnknown);
    }
}
