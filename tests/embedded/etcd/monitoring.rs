//! What operators see of a store: etcd's metrics, its alarms, and how late leases end.

use super::{
    beside::post,
    neighbours::two_stores,
    operations::{grant, watch_of},
    support::{Caller, start, with_port},
};
use crate::support::{eventually, virtual_time};
use futures_util::future::join_all;
use std::{net::SocketAddr, time::Duration};
use tokio::time::{Instant, sleep};

/// The sum of the series whose lines have all these words.
async fn metric(address: SocketAddr, words: &str) -> f64 {
    let page = post(address, "/metrics", "", "").await.1;
    let lines = page.as_str().unwrap().lines().filter(|line| words.split(' ').all(|word| line.contains(word)));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

#[tokio::test(start_paused = true)]
async fn each_store_counts_its_own_calls_under_etcds_names() {
    let _time = virtual_time();
    let (_cluster, [a, b]) = two_stores(with_port()).await;
    let caller = Caller::of(a);
    caller.put("k", "value", 0).await.unwrap();
    caller.put("k", "", 7).await.unwrap_err();
    let mut watch = caller.watch(watch_of("k", "", 0)).await.unwrap();
    watch.next().await.unwrap();

    for (words, expected) in [
        ("grpc_server_started_total unary etcdserverpb.KV Put", 2.0),
        ("grpc_server_handled_total Put NotFound", 1.0),
        ("grpc_server_handling_seconds_bucket Put +Inf", 2.0),
        ("grpc_server_started_total bidi_stream Watch", 1.0),
        ("grpc_server_handled_total Watch", 0.0),
        ("etcd_server_proposals_failed_total", 0.0),
    ] {
        assert_eq!([metric(a, words).await, metric(b, words).await], [expected, 0.0], "{words}");
    }
    assert!(metric(a, "grpc_received_bytes").await >= 20.0 && metric(a, "grpc_sent_bytes").await > 0.0);
    drop(watch);
    eventually("the stream ends", async || (metric(a, "handled_total Watch Canceled").await == 1.0).then_some(()))
        .await;
}

#[tokio::test(start_paused = true)]
async fn etcds_alerts_see_lost_members_new_leaders_and_failed_writes() {
    let _time = virtual_time();
    let (mut cluster, callers) = start(3).await;
    callers[0].put("k", "", 0).await.unwrap();
    let leader = cluster.led("_etcd").await.leader;
    let mut nodes = [0, 1, 2];
    nodes.sort_by_key(|index| cluster.id_of(*index) != leader);
    let address = cluster.dev.etcd_addresses()[nodes[2]];
    let rises = async |words: &str, before| {
        eventually(words, async || Some(metric(address, words).await).filter(|now| *now > before)).await
    };

    rises("etcd_network_peer_round_trip_time_seconds_count", 0.0).await;
    let changes = rises("etcd_server_leader_changes_seen_total", 0.0).await;
    cluster.dev.stop_node(nodes[0]).await;
    rises("etcd_server_leader_changes_seen_total", changes).await;
    rises(&format!("etcd_network_peer_sent_failures_total To=\"{leader}\""), 0.0).await;

    cluster.dev.stop_node(nodes[1]).await;
    callers[nodes[2]].put("k", "", 0).await.unwrap_err();
    rises("etcd_server_proposals_failed_total", 0.0).await;
}

#[tokio::test(start_paused = true)]
async fn probes_say_ok_and_no_alarm_is_activated_in_vain() {
    let _time = virtual_time();
    let (cluster, _) = start(1).await;
    let address = cluster.dev.etcd_addresses()[0];
    for path in ["/livez", "/readyz"] {
        assert_eq!(post(address, path, "", "").await, (200, "ok\n".into()));
    }
    for (action, status) in [("ACTIVATE", 501), ("DEACTIVATE", 200), ("GET", 200)] {
        let request = format!(r#"{{"action":"{action}","alarm":"NOSPACE","memberID":"1"}}"#);
        assert_eq!(post(address, "/v3/maintenance/alarm", "", &request).await.0, status, "{action}");
    }
}

#[tokio::test(start_paused = true)]
async fn leases_end_at_most_half_a_second_late() {
    let _time = virtual_time();
    let (_cluster, callers) = start(1).await;
    let caller = &callers[0];
    caller.put("k", "", 0).await.unwrap();
    let lifetime_ms = async |number: u64| {
        sleep(Duration::from_millis(1_000 + 73 * number)).await;
        let lease = grant(caller, 2).await;
        let granted = Instant::now();
        let revision = caller.put(&number.to_string(), "", lease).await.unwrap();
        let mut watch = caller.watch(watch_of(&number.to_string(), "", revision + 1)).await.unwrap();
        while watch.next().await.unwrap().events.is_empty() {}
        granted.elapsed().as_millis()
    };
    let all = join_all((0..20).map(lifetime_ms)).await;
    assert!(all.iter().all(|ms| (2_390..=2_500).contains(ms)), "{all:?}");
}
