//! The programs in `examples/` run. The conformance suite runs the leaderboards.

use crate::support::{Cluster, virtual_time};
use futures_util::future::join_all;
use meridian::{client::Keyspace, proto::v1};
use rand::{SeedableRng as _, rngs::StdRng};
use std::time::Duration;

#[allow(dead_code, reason = "their main functions are for `cargo run --example`")]
#[path = "../../examples/basics.rs"]
mod basics;
#[allow(dead_code, reason = "as above")]
#[path = "../../examples/live_config.rs"]
mod live_config;
#[allow(dead_code, reason = "as above")]
#[path = "../../examples/one_worker.rs"]
mod one_worker;
#[allow(dead_code, reason = "as above")]
#[path = "../../examples/queue.rs"]
mod queue;
#[allow(dead_code, reason = "as above")]
#[path = "../../examples/ranges.rs"]
mod ranges;
#[allow(dead_code, reason = "as above")]
#[path = "../../examples/rate_limiter.rs"]
mod rate_limiter;
#[allow(dead_code, reason = "as above")]
#[path = "../../examples/services.rs"]
mod services;
#[allow(dead_code, reason = "as above")]
#[path = "../../examples/sessions.rs"]
mod sessions;
#[allow(dead_code, reason = "as above")]
#[path = "../../examples/transactions.rs"]
mod transactions;

#[tokio::test(start_paused = true)]
async fn every_example_succeeds_on_a_new_cluster_and_again_after_splits() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    for splits in [&[][..], &["config/h", "order/b", "report/s", "services/a", "stock/", "user/b"]] {
        for at in splits {
            let request = v1::SplitPartitionRequest { at: (*at).into(), ..Default::default() };
            client.admin().split_partition(request).await.unwrap();
        }
        basics::run(client.clone()).await.unwrap();
        ranges::run(client.clone()).await.unwrap();
        sessions::run(client.clone()).await.unwrap();
        transactions::run(client.clone()).await.unwrap();
        services::run(client.clone()).await.unwrap();
        one_worker::run(client.clone()).await.unwrap();
        live_config::run(client.clone()).await.unwrap();
    }
    let rows = client.keyspace("default");
    assert_eq!(rows.get("user/anna").await.unwrap().unwrap().value, "Anna B.");
    assert_eq!(rows.get("visits").await.unwrap().unwrap().value, "2");
    assert_eq!(rows.get("stock/apples").await.unwrap().unwrap().value, "0");
    assert_eq!(rows.count("order/".."order0").await.unwrap(), 3);
    assert_eq!(rows.get("report/steps").await.unwrap().unwrap().value, "4");
    assert_eq!(client.integer_keyspace("numbers").count(..).await.unwrap(), 72);
}

fn worker(rows: &Keyspace, seed: u64) -> queue::Worker {
    queue::Worker { rows: rows.clone(), random: StdRng::seed_from_u64(seed), attempts: 0 }
}

#[tokio::test(start_paused = true)]
async fn sixteen_workers_finish_each_job_once_and_seldom_meet() {
    const JOBS: u64 = 1_000;
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let rows = &cluster.client().await.keyspace("default");
    join_all((0..JOBS).map(|id| async move { queue::add(rows, 0, &id.to_string(), "").await.unwrap() })).await;

    let work = |seed| async move {
        let mut worker = worker(rows, seed);
        while let Some(job) = worker.claim(0).await.unwrap() {
            assert!(worker.finish(&job).await.unwrap());
        }
        worker.attempts
    };
    let attempts: u64 = join_all((0..16).map(work)).await.iter().sum();

    println!("{attempts} attempts for {JOBS} jobs");
    assert!(attempts < JOBS * 14 / 10, "{attempts}");
    assert_eq!(rows.get("finished").await.unwrap().unwrap().value, JOBS.to_string());
    assert_eq!(rows.count(..).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_until_it_is_due_and_passes_from_a_late_worker_to_another() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let rows = cluster.client().await.keyspace("default");
    let [mut late, mut other] = [0, 1].map(|seed| worker(&rows, seed));
    queue::add(&rows, 10, "a b", "task").await.unwrap();

    assert!(late.claim(9).await.unwrap().is_none());
    let abandoned = late.claim(10).await.unwrap().unwrap();
    assert!(other.claim(9 + queue::CLAIM_MS).await.unwrap().is_none());
    let job = other.next_job().await.unwrap();

    assert_eq!(job.task, "task");
    assert!(!late.finish(&abandoned).await.unwrap());
    assert!(other.finish(&job).await.unwrap());
    assert_eq!(rows.get("finished").await.unwrap().unwrap().value, "1");
}

#[tokio::test(start_paused = true)]
async fn the_rate_limiter_admits_fifty_concurrent_calls_of_each_user() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let rows = cluster.client().await.keyspace("default");
    for user in ["Ann", "Ann Marie"] {
        let calls = join_all((0..80).map(|_| rate_limiter::admits(&rows, user, Duration::from_secs(3_600)))).await;
        assert_eq!(calls.iter().filter(|call| **call == Ok(true)).count(), 50);
    }
    let (_, expiry) = rows.get("calls#Ann#").with_expiry().await.unwrap().unwrap();
    assert!(expiry.at_unix_ms.is_some());
}

#[tokio::test(start_paused = true)]
async fn the_cached_configuration_follows_a_setting_that_is_deleted_twice() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let config = live_config::run(client.clone()).await.unwrap();
    assert_eq!(config.get("config/greeting").unwrap().value, "good morning");
    for _ in 0..2 {
        let deleted = client.keyspace("default").delete("config/greeting").await.unwrap();
        config.wait_for(deleted.version).await.unwrap();
        assert_eq!(config.get("config/greeting"), None);
    }
}
