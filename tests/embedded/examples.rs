//! The programs in `examples/` run.

use crate::support::{Cluster, virtual_time};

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
#[path = "../../examples/ranges.rs"]
mod ranges;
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
async fn every_example_succeeds_on_a_new_cluster_and_again() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    for _ in 0..2 {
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
