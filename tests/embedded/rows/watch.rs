//! Watching rows, with the client library and over plain gRPC.

use crate::support::{Cluster, Metrics, PATIENCE, eventually, kind_of, put, refusal, text, virtual_time};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use meridian::{
    client::{Batch, ErrorKind, Event, Events, Keyspace, RawKeys},
    key::{position_of_token, token},
    node::config::{BudgetSettings, NodeConfig},
    proto::v1,
    server::dev::DevConfig,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, timeout};

/// The next event, as `key=value`, or `key-` if the row was removed.
async fn next(events: &mut Events) -> String {
    shown(&timeout(PATIENCE, events.try_next()).await.expect("an event in time").unwrap().unwrap())
}

fn shown(event: &Event) -> String {
    let key = text(&event.key);
    event.value.as_ref().map_or_else(|| format!("{key}-"), |value| format!("{key}={}", text(value)))
}

async fn begun(rows: &Keyspace) -> Events {
    let mut events = rows.watch(..).previous().events();
    timeout(PATIENCE, events.started()).await.expect("a watch begins in time").unwrap();
    events
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn thousands_of_watches_leave_room_for_other_requests() {
    const WATCHES: usize = 5_000;
    let _time = virtual_time();
    let metrics = Metrics::of_this_test();
    let cluster = Cluster::start(1, 1).await;
    let rows = cluster.client().await.keyspace("default");
    let watches = (0..WATCHES).map(|number| rows.watch(format!("{number}")..=format!("{number}")).events());
    let mut watches: Vec<Events> = watches.collect();
    for chunk in watches.chunks_mut(500) {
        futures_util::future::try_join_all(chunk.iter_mut().map(Events::started)).await.unwrap();
    }
    let mut changed = futures_util::stream::select_all(watches);
    let changed = meridian::env::spawn(async move { changed.try_next().await });
    eventually("all of them wait for changes", async || {
        (metrics.sum("meridian_watchers") >= WATCHES as f64).then_some(())
    })
    .await;
    rows.put("7", "new").await.unwrap();
    let event = timeout(PATIENCE, changed).await.expect("an event in time").unwrap().unwrap().unwrap();
    assert_eq!(shown(&event), "7=new");
}

#[tokio::test(start_paused = true)]
async fn a_watch_has_every_change_in_order_with_the_rows_before() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let rows = cluster.client().await.keyspace("default");
    rows.put("svc/a", "0").await.unwrap();
    let mut events = rows.watch_prefix("svc/").previous().events();
    events.started().await.unwrap();
    rows.put("svc/a", "1").await.unwrap();
    rows.put("other", "1").await.unwrap();
    rows.batch().atomic().put("svc/b", "2").put("svc/c", "2").await.unwrap();
    rows.delete("svc/a").await.unwrap();
    rows.delete("svc/a").await.unwrap();
    rows.increment("svc/n", 5).await.unwrap();
    rows.delete_range("svc/b".."svc/d").await.unwrap();
    let mut seen = Vec::new();
    for _ in 0..7 {
        let event = timeout(PATIENCE, events.try_next()).await.unwrap().unwrap().unwrap();
        let before = event.previous.as_ref().map_or_else(String::new, |row| text(&row.value));
        seen.push((shown(&event), before));
    }
    let seen: Vec<(&str, &str)> = seen.iter().map(|(event, before)| (event.as_str(), before.as_str())).collect();
    let expected = [
        ("svc/a=1", "0"),
        ("svc/b=2", ""),
        ("svc/c=2", ""),
        ("svc/a-", "1"),
        ("svc/n=5", ""),
        ("svc/b-", "2"),
        ("svc/c-", "2"),
    ];
    assert_eq!(seen, expected);
}

#[tokio::test(start_paused = true)]
async fn a_token_continues_after_exactly_the_events_that_were_taken() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("split", &["m"], 3).await;
    cluster.create_even("hashed", 0, v1::Layout::Hashed, 3).await;
    for keyspace in ["split", "hashed"] {
        let rows = cluster.client().await.keyspace(keyspace);
        let mut events = begun(&rows).await;
        let keys = ["a", "z", "b", "y", "c", "x"];
        // One log entry with several changes, so that they come together.
        for key in keys {
            rows.batch().put(key, "1").put(format!("{key}2"), "1").await.unwrap();
        }
        let mut seen = BTreeMap::new();
        for _ in 0..2 * keys.len() {
            // A new watch for each event, as if the program had been restarted.
            let event = next(&mut events).await;
            *seen.entry(event).or_insert(0) += 1;
            events = rows.watch(..).from(events.token().unwrap()).events();
        }
        let expected: BTreeMap<String, i32> =
            keys.iter().flat_map(|key| [format!("{key}=1"), format!("{key}2=1")]).map(|event| (event, 1)).collect();
        assert_eq!(seen, expected, "{keyspace}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_wait_leaves_the_event_and_the_token() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let rows = cluster.client().await.keyspace("default");
    let mut events = begun(&rows).await;
    assert!(events.next_ready().is_none());
    for key in ["a", "b"] {
        let mut wait = Box::pin(events.ready());
        assert!(futures_util::poll!(&mut wait).is_pending());
        drop(wait);
        rows.put(key, "1").await.unwrap();
        events.ready().await.unwrap();
        events.ready().await.unwrap();
        // The token belongs to what was taken. So another watch gets the same event.
        let mut other = rows.watch(..).from(events.token().unwrap()).events();
        assert_eq!(events.next_ready().unwrap().unwrap().key, key);
        assert_eq!(next(&mut other).await, format!("{key}=1"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_through_splits_merges_and_dead_leaders() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.create_split("moving", &[], 3).await;
    let client = cluster.client().await;
    let rows = client.keyspace("moving");
    let mut events = begun(&rows).await;
    let (mut written, mut seen) = (Vec::new(), Vec::new());
    for round in 0..4 {
        for n in 0..20 {
            let (key, value) = (format!("k{n:02}"), format!("{round}"));
            rows.put(&key, &value).deadline(PATIENCE).await.unwrap();
            written.push(format!("{key}={value}"));
        }
        match round {
            0 => {
                let keyspace = "moving".to_owned();
                let request = v1::SplitPartitionRequest { keyspace, partition: 0, at: "k10".into() };
                client.admin().split_partition(request).await.unwrap();
            }
            1 => {
                let left = cluster.partitions("moving").await[0].id;
                client.admin().merge_partition(left, 0).await.unwrap();
                eventually("one partition", async || (cluster.partitions("moving").await.len() == 1).then_some(()))
                    .await;
            }
            2 => {
                cluster.kill_leader("moving").await;
            }
            _ => {}
        }
    }
    while seen.len() < written.len() {
        seen.push(next(&mut events).await);
    }
    // The order holds for each key.
    let by_key = |events: &[String]| {
        let mut keys: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for event in events {
            keys.entry(event[..3].to_owned()).or_default().push(event.clone());
        }
        keys
    };
    assert_eq!(by_key(&seen), by_key(&written));
}

#[tokio::test(start_paused = true)]
async fn a_split_delays_no_event_of_a_watch_that_waits() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("ordered", &[], 3).await;
    cluster.create_even("hashed", 0, v1::Layout::Hashed, 1).await;
    let client = cluster.client().await;

    for (keyspace, at) in [("ordered", Bytes::from("k5")), ("hashed", position_of_token(u64::MAX / 2))] {
        let rows = client.keyspace(keyspace);
        let mut events = begun(&rows).await;
        rows.put("first", "").await.unwrap();
        assert_eq!(next(&mut events).await, "first=");
        timeout(Duration::from_millis(100), events.try_next()).await.unwrap_err();

        let request = v1::SplitPartitionRequest { keyspace: keyspace.to_owned(), partition: 0, at };
        client.admin().split_partition(request).await.unwrap();
        // The new partition comes first, because an event of the old one would end the wait.
        let key = (5..).map(|number| format!("k{number}")).find(|key| token(key.as_bytes()) > u64::MAX / 2).unwrap();
        rows.put(&key, "").await.unwrap();
        let written_at = Instant::now();
        assert_eq!(next(&mut events).await, format!("{key}="));
        assert!(written_at.elapsed() < Duration::from_millis(500), "{keyspace}: {:?}", written_at.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_that_exceeds_the_history_ends_only_the_watches_of_its_keys() {
    let _time = virtual_time();
    let budgets = BudgetSettings { history_bytes_max: Some(0), ..BudgetSettings::default() };
    let template = NodeConfig { budgets, ..NodeConfig::default() };
    let cluster = Cluster::of(DevConfig { nodes: 1, replicas: 1, template, ..DevConfig::default() }, None).await;
    let rows = cluster.client().await.keyspace("default");
    for (prefix, value_bytes) in [("small", 1), ("large", 5_000)] {
        for first in (0..2_000).step_by(100) {
            let put =
                |batch: Batch<RawKeys>, number| batch.put(format!("{prefix}/{number:04}"), vec![b'x'; value_bytes]);
            (first..first + 100).fold(rows.batch(), put).await.unwrap();
        }
    }
    let [mut small, mut large, mut other] = ["small/", "large/", "other"].map(|keys| rows.watch_prefix(keys).events());
    for events in [&mut small, &mut large, &mut other] {
        events.started().await.unwrap();
    }
    let token = other.token().unwrap();

    rows.put("other", "before").await.unwrap();
    assert_eq!(rows.delete_range("small/".."small0").await.unwrap(), 2_000);
    assert_eq!(rows.delete_range("large/".."large0").await.unwrap(), 2_000);
    rows.put("other", "after").await.unwrap();

    for number in 0..2_000 {
        assert_eq!(next(&mut small).await, format!("small/{number:04}-"));
    }
    assert_eq!(large.try_next().await.unwrap_err().kind(), ErrorKind::HistoryCompacted);
    for mut events in [other, rows.watch_prefix("other").from(token).events()] {
        assert_eq!([next(&mut events).await, next(&mut events).await], ["other=before", "other=after"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_that_is_too_old_is_refused_with_one_that_works() {
    let _time = virtual_time();
    let budgets = BudgetSettings { history_bytes_max: Some(0), ..BudgetSettings::default() };
    let template = NodeConfig { budgets, ..NodeConfig::default() };
    let cluster = Cluster::of(DevConfig { nodes: 1, replicas: 1, template, ..DevConfig::default() }, None).await;
    let rows = cluster.client().await.keyspace("default");
    let token = begun(&rows).await.token().unwrap();
    // Far more than the node remembers.
    let value = vec![b'x'; 200_000];
    let error = eventually("forgotten changes", async || {
        for _ in 0..10 {
            rows.put("a", &value[..]).await.unwrap();
        }
        rows.watch(..).from(token.clone()).events().try_next().await.err()
    })
    .await;
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::HistoryCompacted, false));
    let mut events = rows.watch(..).from(error.oldest_token().unwrap()).keys_only().events();
    rows.put("last", "").await.unwrap();
    while next(&mut events).await != "last=" {}
    let other = rows.watch("a".."b").from(token).events().try_next().await.unwrap_err();
    assert_eq!(other.kind(), ErrorKind::PageTokenInvalid);
}

#[tokio::test(start_paused = true)]
async fn plain_grpc_clients_watch_through_any_node_and_continue_by_their_token() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let partition = cluster.led("default").await;
    let request = v1::WatchRowsRequest { prefix: "a".into(), previous: true, ..Default::default() };
    for index in 0..3 {
        let mut kv = cluster.kv(index).await;
        let mut replies = kv.watch_rows(request.clone()).await.unwrap().into_inner();
        let first = replies.message().await.unwrap().unwrap();
        assert!(first.changes.is_empty() && !first.token.is_empty(), "the watch has begun");
        kv.put(put("default", "a", &format!("{index}"))).await.unwrap();
        kv.put(put("default", "b", "no")).await.unwrap();
        let reply = replies.message().await.unwrap().unwrap();
        let values: Vec<String> = reply.changes.iter().map(|change| text(&change.value)).collect();
        assert_eq!(values, [index.to_string()], "through node {index} of {partition:?}");
        assert_eq!(reply.changes[0].previous.is_some(), index > 0);
        // From before the change.
        let again = v1::WatchRowsRequest { token: first.token, ..request.clone() };
        let mut replies = kv.watch_rows(again).await.unwrap().into_inner();
        let mut changes = Vec::new();
        while changes.is_empty() {
            changes = replies.message().await.unwrap().unwrap().changes;
        }
        assert_eq!(changes, reply.changes);
    }
    let mut kv = cluster.kv(0).await;
    let unknown = v1::WatchRowsRequest { keyspace: "none".into(), ..Default::default() };
    assert_eq!(kind_of(kv.watch_rows(unknown).await), ErrorKind::KeyspaceUnknown);
    let damaged = v1::WatchRowsRequest { token: Bytes::from_static(b"no"), ..Default::default() };
    assert_eq!(refusal(kv.watch_rows(damaged).await).field, "token");
}

#[tokio::test(start_paused = true)]
async fn watchers_of_the_same_rows_share_their_questions_and_one_that_stalls_loses_nothing() {
    let _time = virtual_time();
    let metrics = Metrics::of_this_test();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("two", &["m"], 1).await;
    let mut kv = cluster.kv(0).await;
    let request = v1::WatchRowsRequest { keyspace: "two".into(), ..Default::default() };
    let next_versions = async |replies: &mut tonic::Streaming<v1::WatchRowsReply>| {
        let reply = timeout(PATIENCE, replies.message()).await.unwrap().unwrap().unwrap();
        reply.changes.iter().map(|change| change.version).collect::<Vec<_>>()
    };

    // These never read during the writes. The values exceed the windows of their connections.
    let mut stalled = Vec::new();
    for _ in 0..3 {
        stalled.push(cluster.kv(0).await.watch_rows(request.clone()).await.unwrap().into_inner());
        assert!(next_versions(stalled.last_mut().unwrap()).await.is_empty());
    }

    // A new watcher comes before each of the first writes.
    let mut watchers = Vec::new();
    let mut written = Vec::new();
    for round in 0..40 {
        if round < 10 {
            watchers.push(kv.watch_rows(request.clone()).await.unwrap().into_inner());
            assert!(next_versions(&mut watchers[round]).await.is_empty());
        }
        let write = put("two", ["a", "z"][round % 2], &"x".repeat(200_000));
        written.push(kv.put(write).await.unwrap().into_inner().version);
        for replies in &mut watchers {
            let got = eventually("an event", async || Some(next_versions(replies).await).filter(|got| !got.is_empty()));
            assert_eq!(got.await, written[round..]);
        }
    }
    let fetched = metrics.sum(meridian::telemetry::WATCH_CHANGES_TOTAL);
    assert!((40.0..120.0).contains(&fetched), "13 watchers have fetched {fetched} changes");

    for replies in &mut stalled {
        let mut seen = Vec::new();
        while seen.len() < written.len() {
            seen.extend(next_versions(replies).await);
        }
        assert_eq!(seen, written);
    }
    assert!(metrics.sum(meridian::telemetry::WATCH_CHANGES_TOTAL) > fetched, "they have continued by themselves");

    cluster.client().await.admin().drop_keyspace_now("two").await.unwrap();
    for mut replies in watchers {
        let ended = timeout(PATIENCE, async {
            while replies.message().await?.is_some() {}
            Ok(())
        })
        .await
        .unwrap();
        assert_eq!(refusal(ended.map(tonic::Response::new)).kind(), ErrorKind::KeyspaceUnknown);
    }
}

/// Whether an integer keyspace can be watched, and a range of it.
#[tokio::test(start_paused = true)]
async fn integer_keys_are_watched_as_integers() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_even("numbers", 100, v1::Layout::Ordered, 2).await;
    let numbers = cluster.client().await.integer_keyspace("numbers");
    let mut events = numbers.watch(40..60).events();
    events.started().await.unwrap();
    for n in [10, 45, 55, 60] {
        numbers.put(n, "x").await.unwrap();
    }
    let mut seen = [0; 2];
    for at in &mut seen {
        *at = timeout(PATIENCE, events.try_next()).await.unwrap().unwrap().unwrap().key;
    }
    seen.sort_unstable();
    assert_eq!(seen, [45, 55]);
}
