//! What has ended goes away without a further write: sessions, histories, replaced nodes and quotas.

use crate::support::{Cluster, eventually, refusal, virtual_time};
use futures_util::future::join_all;
use meridian::{
    client::{Client, ErrorKind},
    feature::Level,
    key::{NodeId, PartitionId},
    node::{
        Partition,
        config::{BudgetSettings, NodeConfig, bounds},
    },
    proto::{
        internal::{ResumeRequest, internode_client::InternodeClient},
        v1,
    },
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, advance, sleep};

const MINUTE: Duration = Duration::from_secs(60);

/// Lets time pass. The clock jumps, because heartbeats cost CPU time. Then the cluster runs for a while.
async fn pass(time: Duration) {
    advance(time).await;
    sleep(Duration::from_secs(15)).await;
}

/// The replicas of a keyspace on all running nodes.
fn replicas(cluster: &Cluster, keyspace: &str) -> Vec<Arc<Partition>> {
    let nodes = cluster.running().into_iter().map(|index| cluster.dev.node(index).unwrap().node().unwrap());
    let on_node = nodes.flat_map(|node| {
        let map = node.routing().map();
        let ids = map.partitions_of(map.keyspace_by_name(keyspace).unwrap().id).map(|partition| partition.id);
        ids.collect::<Vec<PartitionId>>().into_iter().filter_map(move |id| node.partition(id))
    });
    on_node.collect()
}

fn answer_bytes(cluster: &Cluster, keyspace: &str) -> u64 {
    replicas(cluster, keyspace).iter().map(|replica| replica.gauges().session_bytes).sum()
}

#[tokio::test(start_paused = true)]
async fn the_answers_of_dead_clients_leave_a_full_node_and_the_empty_partitions_merge() {
    let _time = virtual_time();
    let budgets = BudgetSettings { memory_bytes_max: Some(32 << 20), ..BudgetSettings::default() };
    let config = NodeConfig { budgets, merge_after_ms: bounds::MERGE_AFTER_MS_MIN, ..NodeConfig::default() };
    let cluster = Cluster::start_with(1, 1, config).await;
    cluster.create_split("jobs", &[], 1).await;
    // Ten clients each leave an answer of a megabyte, and three splits copy them.
    for _ in 0..11 {
        cluster.client().await.keyspace("jobs").put("k", vec![0; 1_000_000]).return_previous().await.unwrap();
    }
    let client = cluster.client().await;
    let admin = client.admin();
    for at in ["l", "m", "n"] {
        let split = v1::SplitPartitionRequest { keyspace: "jobs".into(), partition: 0, at: at.into() };
        admin.split_partition(split).await.unwrap();
    }
    client.keyspace("jobs").delete("k").await.unwrap();
    sleep(Duration::from_secs(30)).await;
    let full = client.keyspace("default").put("a", "b").await.unwrap_err();
    assert_eq!(full.kind(), ErrorKind::MemoryFull);
    assert!(full.to_string().contains("answers") && !full.to_string().contains("delete rows"), "{full}");
    let statuses = admin.keyspace("jobs").await.unwrap().statuses;
    assert_eq!(statuses.len(), 4);
    for status in statuses {
        assert!(status.load.is_some_and(|load| load.rows == 0 && load.answer_bytes > 10_000_000), "{status:?}");
        let decisions = admin.explain_partition(status.partition).await.unwrap().decisions;
        assert!(!decisions.iter().any(|one| one.what.contains("merged")), "a merge would fail: {decisions:?}");
    }

    pass(65 * MINUTE).await;
    assert_eq!(answer_bytes(&cluster, "jobs"), 0);
    eventually("one partition", async || (cluster.partitions("jobs").await.len() == 1).then_some(())).await;
    client.keyspace("default").put("a", "b").await.unwrap();
}

/// Leaves the answers to 600 writes in the two partitions of `jobs`.
async fn load(client: &Client) {
    let rows = client.keyspace("jobs");
    let batch = (0..500).fold(rows.batch(), |batch, row| batch.put(format!("{row:03}"), "v"));
    let singles = (200..300).map(|row| rows.increment(format!("{row}+"), 1).into_future());
    let (batch, singles) = tokio::join!(batch.into_future(), join_all(singles));
    assert!(batch.unwrap().applied && singles.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn a_closed_client_leaves_one_answer_in_each_partition() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("jobs", &["250"], 1).await;
    let client = cluster.client().await;
    load(&client).await;
    let rows = client.keyspace("jobs");
    assert!(answer_bytes(&cluster, "jobs") > 10_000);
    client.close().await;
    assert_eq!(answer_bytes(&cluster, "jobs"), 2 * 128);
    assert_eq!(rows.count(..).await.unwrap(), 600, "no row is deleted");
    assert!(rows.put("after", "v").await.unwrap().applied, "other clones go on");
}

#[tokio::test(start_paused = true)]
async fn a_close_waits_half_a_second_at_most_and_not_at_all_after_single_writes() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(1, 1).await;
    cluster.create_split("jobs", &["250"], 1).await;
    let loader = cluster.client().await;
    load(&loader).await;
    let one_by_one = cluster.client().await;
    for row in 0..10 {
        one_by_one.keyspace("jobs").put(format!("{row}"), "v").await.unwrap();
    }
    cluster.dev.kill(0);
    let began = Instant::now();
    one_by_one.close().await;
    assert_eq!(began.elapsed(), Duration::ZERO);
    loader.close().await;
    assert!(began.elapsed() <= Duration::from_millis(501), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_partition_wakes_once_to_end_its_history() {
    let _time = virtual_time();
    // Setting a history also opens a snapshot, for which changes are kept as long as for a watch.
    let budgets = BudgetSettings { watch_window_ms: 20_000, ..BudgetSettings::default() };
    let cluster = Cluster::start_with(3, 3, NodeConfig { budgets, ..NodeConfig::default() }).await;
    cluster.create_split("rows", &[], 3).await;
    let client = cluster.client().await;
    let alter = v1::AlterKeyspaceRequest { name: "rows".into(), history_ms: Some(20_000) };
    client.admin().alter_keyspace(alter).await.unwrap();
    for _ in 0..50 {
        client.keyspace("rows").put("k", "v").await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
    let replicas = replicas(&cluster, "rows");
    let sleep_all = || replicas.iter().all(|replica| replica.group().is_asleep());
    let applied = || replicas.iter().map(|replica| replica.group().applied().index).collect::<Vec<_>>();
    let history_bytes = || replicas.iter().map(|replica| replica.gauges().history_bytes).sum::<u64>();
    sleep(MINUTE).await;
    assert!(sleep_all() && history_bytes() > 0);
    let before = applied();
    sleep(MINUTE).await;
    assert!(sleep_all() && history_bytes() == 0);
    assert_eq!(applied(), before.iter().map(|index| index + 1).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_without_data_is_listed_for_an_hour_and_refused_for_ever() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let admin = client.admin();
    let old = admin.map().node(NodeId(cluster.id_of(2))).unwrap().clone();
    cluster.dev.kill(2);
    cluster.dev.restart(2).await.unwrap();
    cluster.dev.healthy().await.unwrap();
    sleep(Duration::from_secs(15)).await;
    pass(55 * MINUTE).await;
    assert_eq!(admin.nodes().await.unwrap().len(), 4);

    pass(5 * MINUTE).await;
    cluster.dev.healthy().await.unwrap();
    assert_eq!(admin.nodes().await.unwrap().len(), 3);
    eventually("the map of a running client", async || (admin.map().nodes().len() == 3).then_some(())).await;
    let resume = ResumeRequest {
        cluster_id: client.cluster_id().unwrap(),
        uuid: old.uuid,
        node: old.id.0,
        feature_level: Level::LATEST.number(),
        ..Default::default()
    };
    let refused = refusal(InternodeClient::new(cluster.channel(0).await).resume(resume).await);
    assert!(
        refused.kind() == ErrorKind::NodeRemoved && refused.message.contains("another data directory"),
        "{refused}"
    );
    let again = admin.set_node_standing(old.id.0, v1::NodeStanding::Leaving, false).await.unwrap_err();
    assert_eq!(again.kind(), ErrorKind::NodeRemoved, "`node decommission` takes this for success");
    assert_eq!(admin.replace_node(old.id.0, false).await.unwrap().standing(), v1::NodeStanding::Removed);
    sleep(MINUTE).await;
    let first = cluster.dev.node(0).unwrap().node().unwrap();
    assert_eq!(first.liveness().last_heard(old.id), None, "the other nodes keep nothing of it");
}

#[tokio::test(start_paused = true)]
async fn the_quota_of_a_dropped_keyspace_holds_for_a_month_and_then_goes() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let admin = cluster.client().await.admin();
    for name in ["gone", "stays"] {
        cluster.create_split(name, &[], 1).await;
        let quota = v1::SetQuotaRequest { keyspace: name.into(), rows_max: Some(5), ..Default::default() };
        admin.set_quota(quota).await.unwrap();
    }
    admin.drop_keyspace_now("gone").await.unwrap();
    let names = async || admin.quotas().await.unwrap().into_iter().map(|quota| quota.keyspace).collect::<Vec<_>>();
    sleep(Duration::from_secs(15)).await;
    pass(39 * 24 * 60 * MINUTE).await;
    assert_eq!(names().await, ["gone", "stays"]);
    pass(24 * 60 * MINUTE).await;
    assert_eq!(names().await, ["stays"]);
}
