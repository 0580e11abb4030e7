//! The cluster splits large partitions and merges idle neighbours by itself. It also splits busy partitions; the
//! simulation tests that, because work takes no virtual time.

use crate::support::{Cluster, eventually, pages, put, scan, virtual_time};
use meridian::{
    node::config::{NodeConfig, bounds},
    proto::v1,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::sleep};

/// Least number of rows, of about 1 KiB each: about twenty times the size at which a partition is split.
const ROWS_MIN: u64 = 1_200;
/// Least number of partitions that result.
const PARTITIONS_MIN: usize = 8;
/// With this pause of each writer, the splits need about as long as the rows.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

async fn cluster() -> Cluster {
    let template = NodeConfig { split_bytes: Some(bounds::SPLIT_BYTES_MIN), ..NodeConfig::default() };
    Cluster::start_with(3, 3, template).await
}

/// The decisions of the placement driver about the partitions of a keyspace.
async fn decisions(cluster: &Cluster, keyspace: &str) -> Vec<v1::Decision> {
    let mut admin = cluster.admin(0).await;
    let mut all = Vec::new();
    for partition in cluster.partitions(keyspace).await {
        let request = v1::ExplainPartitionRequest { partition: partition.id };
        all.extend(admin.explain_partition(request).await.unwrap().into_inner().decisions);
    }
    all
}

/// Starts writers that continue until they are stopped. They write rows with consecutive numbers.
fn write_on(client: &meridian::client::Client, keyspace: &'static str, stop: &Arc<AtomicBool>) -> JoinSet<()> {
    let next = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        let (client, stop, next) = (client.clone(), Arc::clone(stop), Arc::clone(&next));
        tasks.spawn(async move {
            let rows = client.keyspace(keyspace);
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if stop.load(Ordering::Relaxed) && n >= ROWS_MIN {
                    return;
                }
                rows.put(format!("{n:06}"), vec![b'v'; 1_000]).await.unwrap();
                sleep(WRITE_PAUSE).await;
            }
        });
    }
    tasks
}

async fn grows(layout: v1::Layout, keyspace: &'static str) {
    let _time = virtual_time();
    let cluster = cluster().await;
    cluster.create_even(keyspace, 0, layout, 1).await;
    let stop = Arc::default();
    let mut writing = write_on(&cluster.client().await, keyspace, &stop);
    // The driver leaves a partition alone for six seconds after a split, so each step gets a time limit of its own.
    for count in 2..=PARTITIONS_MIN {
        eventually("another split", async || (cluster.partitions(keyspace).await.len() >= count).then_some(())).await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(written) = writing.join_next().await {
        written.unwrap();
    }
    let mut kv = cluster.kv(1).await;
    let seen = pages(&mut kv, v1::ScanRequest { page_rows: 100, ..scan(keyspace, None) }).await.unwrap();
    let mut keys: Vec<u64> =
        seen.iter().flat_map(|page| &page.rows).map(|row| crate::support::text(&row.key).parse().unwrap()).collect();
    keys.sort_unstable();
    assert!(keys.len() as u64 >= ROWS_MIN);
    assert!(keys.iter().copied().eq(0..keys.len() as u64), "every row, once");
    // Further splits can still be under way.
    let is_split = |decision: &v1::Decision| {
        decision.why.contains("and the limit is 65536") && decision.result.starts_with("done: the upper half is ")
    };
    eventually("the reason of a split", async || decisions(&cluster, keyspace).await.into_iter().find(is_split)).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_ordered_keyspace_that_grows_is_split() {
    grows(v1::Layout::Ordered, "ordered").await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_hashed_keyspace_that_grows_is_split() {
    grows(v1::Layout::Hashed, "hashed").await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn idle_neighbours_that_a_split_created_are_merged() {
    let _time = virtual_time();
    let template = NodeConfig { merge_after_ms: bounds::MERGE_AFTER_MS_MIN, ..NodeConfig::default() };
    let cluster = Cluster::start_with(3, 3, template).await;
    cluster.create_even("idle", 0, v1::Layout::Ordered, 1).await;
    cluster.create_even("asked-for", 0, v1::Layout::Hashed, 2).await;
    let mut kv = cluster.kv(0).await;
    for n in 0..20 {
        kv.put(put("idle", &format!("k{n:02}"), "v")).await.unwrap();
    }
    let mut admin = cluster.admin(0).await;
    let request = v1::SplitPartitionRequest { keyspace: "idle".into(), partition: 0, at: "k10".into() };
    admin.split_partition(request).await.unwrap();
    assert_eq!(cluster.partitions("idle").await.len(), 2);
    eventually("they are merged", async || (cluster.partitions("idle").await.len() == 1).then_some(())).await;
    let seen = pages(&mut kv, scan("idle", None)).await.unwrap();
    assert_eq!(seen.iter().flat_map(|page| &page.rows).count(), 20);
    assert_eq!(
        cluster.partitions("asked-for").await.len(),
        2,
        "partitions that were created with the keyspace are not merged"
    );
    let told = eventually("the reason is told", async || {
        let decisions = decisions(&cluster, "idle").await;
        decisions.into_iter().find(|decision| decision.what.ends_with("is merged into it") && decision.result == "done")
    });
    assert!(told.await.why.contains("had few requests for"));
}
