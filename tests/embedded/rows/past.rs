//! Snapshots and reads at a time, through the client library and plain gRPC.

use crate::support::{Cluster, eventually, get, kind_of, put, virtual_time};
use meridian::{
    backup::{self, Connected, CreateOptions, Progress, RestoreOptions, Target},
    client::{Consistency, ErrorKind, Time},
    key::version_at,
    proto::v1,
};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn a_snapshot_stays_the_same_through_writes_a_split_and_a_lost_leader() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.create_even("numbers", 100, v1::Layout::Hashed, 3).await;
    let client = cluster.client().await;
    let (rows, numbers) = (client.keyspace("default"), client.integer_keyspace("numbers"));
    rows.batch().put("a", "1").put("z", "1").atomic().await.unwrap();
    numbers.put(7, "1").await.unwrap();
    let snapshot = client.snapshot(["default", "numbers"]).await.unwrap();
    let before = rows.scan(..).await.unwrap();
    rows.batch().put("a", "2").put("m", "2").delete("z").atomic().await.unwrap();
    numbers.delete(7).await.unwrap();
    let partition = cluster.led("default").await.id;
    client.admin().split_partition(v1::SplitPartitionRequest { partition, ..Default::default() }).await.unwrap();
    cluster.kill_leader("default").await;
    let past = snapshot.keyspace("default");
    assert_eq!(past.scan(..).page_rows(1).await.unwrap(), before);
    assert_eq!(past.get("m").consistency(Consistency::Eventual).or_degrade().await.unwrap(), None);
    assert_eq!(past.get_many(["z", "m"]).await.unwrap(), [before.last().cloned(), None]);
    assert_eq!(snapshot.integer_keyspace("numbers").count(..).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn each_node_answers_at_a_time_and_refuses_the_future_and_the_forgotten() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let at = |at| get("default", "a", Some(v1::ReadOptions { at, ..Default::default() }));
    let forgotten = cluster.kv(0).await.put(put("default", "a", "first")).await.unwrap().into_inner().version;
    for node in 0..3 {
        let mut kv = cluster.kv(node).await;
        kv.put(put("default", "a", "old")).await.unwrap();
        let time = kv
            .snapshot(v1::SnapshotRequest { keyspaces: vec![String::new()], ..Default::default() })
            .await
            .unwrap()
            .into_inner()
            .at;
        kv.put(put("default", "a", "new")).await.unwrap();
        let reply = kv.get(at(time)).await.unwrap().into_inner();
        assert_eq!((reply.row.unwrap().value, reply.read.unwrap().at), ("old".into(), time));
    }
    let mut kv = cluster.kv(0).await;
    assert_eq!(kind_of(kv.get(at(u64::MAX)).await), ErrorKind::TooStale);
    assert_eq!(
        meridian::proto::error_of(&kv.get(at(forgotten)).await.unwrap_err()).kind(),
        ErrorKind::HistoryCompacted
    );
    let internal = v1::SnapshotRequest { keyspaces: vec!["default".into(), "_leases".into()], ..Default::default() };
    assert_eq!(kind_of(kv.snapshot(internal).await), ErrorKind::KeyspaceUnknown);
}

#[tokio::test(start_paused = true)]
async fn the_writes_of_a_client_keep_their_order_although_a_partition_is_ahead() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("two", &["m"], 3).await;
    let rows = cluster.client().await.keyspace("two");
    let now = rows.put("a", "0").await.unwrap().version;
    rows.get("a").at(Time::from_version(now + version_at(800))).await.unwrap();
    let (first, second) = (rows.put("a", "1").await.unwrap(), rows.put("z", "2").await.unwrap());
    assert!(now + version_at(800) < first.version && first.version < second.version, "{first:?} {second:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restored_row_ends_when_it_would_have_also_if_only_its_end_has_changed() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let (client, time) = (cluster.client().await, Duration::from_secs(20));
    let (connected, target, progress) = (
        Connected { client: client.clone(), deadline: time, patience: time },
        Target::in_memory(),
        Progress::default(),
    );
    let (mut kv, options) = (cluster.kv(0).await, CreateOptions::default());
    kv.put(v1::PutRequest { ttl_ms: 60_000, ..put("default", "session", "anna") }).await.unwrap();
    backup::create(&connected, &target, &options, &progress).await.unwrap();
    kv.put(v1::PutRequest { ttl_ms: 3_600_000, touch: true, ..put("default", "session", "") }).await.unwrap();
    kv.put(v1::PutRequest { ttl_ms: 1_000, ..put("default", "code", "4711") }).await.unwrap();
    let manifest = backup::create(&connected, &target, &options, &progress).await.unwrap();
    eventually("the code ends", async || client.keyspace("default").get("code").await.unwrap().is_none().then_some(()))
        .await;
    let beside = RestoreOptions { rename: Some("new".into()), ..RestoreOptions::default() };
    assert_eq!(backup::restore(&connected, &target, &manifest, &beside, &progress).await.unwrap()[0].written, 1);
    let mut row = async |keyspace| kv.get(get(keyspace, "session", None)).await.unwrap().into_inner().row.unwrap();
    let (old, new) = (row("default").await, row("new").await);
    assert!(new.value == "anna" && new.expires.abs_diff(old.expires) < 20_000, "{old:?} {new:?}");
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn partitions_follow_the_history_of_their_keyspace_also_after_a_restart() {
        let mut cluster = Cluster::on_disk(1, 1).await;
        let id = meridian::key::PartitionId(cluster.led("default").await.id);
        for history_ms in [600_000, 0] {
            let request = v1::AlterKeyspaceRequest { name: "default".into(), history_ms: Some(history_ms) };
            cluster.client().await.admin().alter_keyspace(request).await.unwrap();
            cluster.dev.stop_node(0).await;
            cluster.dev.restart(0).await.unwrap();
            cluster.dev.healthy().await.unwrap();
            assert_eq!(cluster.client().await.admin().keyspaces().await.unwrap()[0].history_ms, history_ms);
            eventually("the hold is as the setting", async || {
                let hold =
                    cluster.dev.node(0)?.node()?.partition(id)?.group().read(|machine, _| machine.store().hold(2));
                (hold.map_or(0, |hold| hold.window_ms) == history_ms).then_some(())
            })
            .await;
        }
    }
}
