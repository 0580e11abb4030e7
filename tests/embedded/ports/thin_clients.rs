//! What the nodes do for clients that do not follow the map, as those for Go, TypeScript and Java.

use crate::support::{Cluster, PATIENCE, eventually, get, increment, kind_of, put, refusal, scan, virtual_time};
use futures_util::{StreamExt as _, stream};
use meridian::{
    error::ErrorKind,
    proto::{
        batch::Requests,
        stream::HEARTBEATS_HEADER,
        v1::{self, batch_item, request},
    },
};
use tokio::time::timeout;

fn lock_waiter(lock_waiter: u64, waits_since: u64) -> v1::GetRequest {
    get("default", "lock", Some(v1::ReadOptions { lock_waiter, waits_since, ..Default::default() }))
}

#[tokio::test(start_paused = true)]
async fn each_node_names_the_leader_of_each_range() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("rows", &["g", "n", "t"], 1).await;
    let partitions = cluster.partitions("rows").await;
    for node in 0..3 {
        let mut topology = cluster.topology(node).await;
        let ask = |keyspace: &str| v1::ListLeadersRequest { keyspace: keyspace.into() };
        let leaders = eventually("leaders in contact", async || {
            let leaders = topology.list_leaders(ask("rows")).await.unwrap().into_inner();
            leaders.ranges.iter().all(|range| range.node != 0).then_some(leaders)
        })
        .await;
        for partition in &partitions {
            let range = leaders.ranges.iter().rfind(|range| range.start <= partition.start).unwrap();
            assert_eq!(range.node, partition.replicas[0].node);
            assert!(leaders.addresses.contains_key(&range.node));
        }
        assert!(!leaders.hashed);
        assert_eq!(kind_of(topology.list_leaders(ask("_leases")).await), ErrorKind::KeyspaceUnknown);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_pipeline_that_asks_for_heartbeats_gets_them_while_its_request_waits() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let mut kv = cluster.kv(0).await;
    kv.put(put("default", "lock", "held")).await.unwrap();
    for has_heartbeats in [true, false] {
        let wait =
            v1::Request { id: 1, deadline_ms: 8_000, route: None, op: Some(request::Op::Get(lock_waiter(7, 1))) };
        let mut call = tonic::Request::new(stream::iter([Requests::of(&[wait])]).chain(stream::pending()));
        if has_heartbeats {
            call.metadata_mut().insert(HEARTBEATS_HEADER, 1.into());
        }
        let mut replies = kv.pipeline(call).await.unwrap().into_inner();
        let first = timeout(PATIENCE, replies.message()).await.unwrap().unwrap().unwrap();
        assert_eq!(first.items().unwrap().is_empty(), has_heartbeats);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_lets_no_waiter_pass_the_queue_of_a_lock() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    eventually("one answer from a leader, and two refusals", async || {
        let partition = cluster.followed("default").await;
        let mut answered = 0;
        for node in 0..3 {
            let answer = cluster.pipe(node).await.get(partition.id, lock_waiter(7, 0)).await;
            assert!(
                answer.as_ref().ok().is_none_or(|reply| reply.read.as_ref().unwrap().waits_since > 0),
                "{answer:?}"
            );
            answered += usize::from(answer.is_ok());
        }
        (answered == 1).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_increment_sets_its_ttl_in_one_partition_and_in_several() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("rows", &["m"], 1).await;
    let count = |key| v1::IncrementRequest { ttl_ms: 3_600_000, ..increment("rows", key, 1) };
    let items = ["a", "z"].map(|key| v1::BatchItem { op: Some(batch_item::Op::Increment(count(key))) }).into();
    let both = v1::BatchRequest { keyspace: "rows".into(), items, atomic: true, ..Default::default() };
    let mut kv = cluster.kv(0).await;
    kv.increment(count("b")).await.unwrap();
    kv.write(both).await.unwrap();
    for key in ["a", "b", "z"] {
        assert_ne!(kv.get(get("rows", key, None)).await.unwrap().into_inner().row.unwrap().expires, 0, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_check_of_a_scan_of_the_past_fails_for_a_row_that_has_changed_since() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let mut kv = cluster.kv(0).await;
    kv.put(put("default", "a", "old")).await.unwrap();
    let at = kv
        .snapshot(v1::SnapshotRequest { keyspaces: vec![String::new()], ..Default::default() })
        .await
        .unwrap()
        .into_inner()
        .at;
    kv.put(put("default", "a", "new")).await.unwrap();
    let options = Some(v1::ReadOptions { at, ..Default::default() });
    let page = kv.scan(v1::ScanRequest { options, with_checks: true, ..scan("default", None) }).await.unwrap();
    let checked = kv.transact(v1::TransactRequest { ranges: page.into_inner().checks, ..Default::default() }).await;
    assert_eq!(checked.unwrap().into_inner().changed_ranges, [0]);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn of_many_requests_for_a_lost_partition_most_are_told_to_pause() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.create_split("lost", &[], 1).await;
    cluster.kill_leader("lost").await;
    let kv = cluster.kv(cluster.running()[0]).await;
    let ask = |()| {
        let mut kv = kv.clone();
        async move { refusal(kv.get(get("lost", "a", None)).await) }
    };
    let mut errors = stream::repeat(()).map(ask).buffer_unordered(200);
    let told_to_pause = async { while errors.next().await.unwrap().retry_after_ms < 500 {} };
    timeout(PATIENCE, told_to_pause).await.unwrap();
}
