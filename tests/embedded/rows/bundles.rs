//! Requests that arrive on their own share bundles, and each still gets its own answer.

use crate::support::{Cluster, get, increment, kind_of, put, text, virtual_time};
use futures_util::future::join_all;
use meridian::{
    error::ErrorKind,
    proto::{
        batch::Requests,
        v1::{self, reply, request},
    },
};
use std::collections::BTreeSet;

#[tokio::test(start_paused = true)]
async fn calls_of_many_connections_get_their_own_answers_and_errors_through_any_node() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.kv(0).await.put(put("default", "text", "no number")).await.unwrap();
    let connections = join_all((0..6).map(|n| cluster.kv(n % 3))).await;
    let call = async |n: usize| {
        let mut kv = connections[n % connections.len()].clone();
        if n.is_multiple_of(5) {
            assert_eq!(kind_of(kv.increment(increment("default", "text", 1)).await), ErrorKind::NotANumber);
        }
        let (key, value) = (format!("row/{n}"), format!("value {n}"));
        kv.put(put("default", &key, &value)).await.unwrap();
        assert_eq!(kv.get(get("default", &key, None)).await.unwrap().into_inner().row.unwrap().value, value);
        kv.increment(increment("default", "count", 1)).await.unwrap().into_inner().number.unwrap()
    };
    let numbers: BTreeSet<i64> = join_all((0..120).map(call)).await.into_iter().collect();
    assert_eq!(numbers, (1..=120).collect(), "each was applied once");
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_without_routes_gets_more_rows_than_fit_into_one_message() {
    const ROWS: u64 = 24;
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let value_of = |id: u64| format!("{id:02}").repeat(200_000);
    for id in 0..ROWS {
        cluster.kv(0).await.put(put("default", &id.to_string(), &value_of(id))).await.unwrap();
    }
    // One of the nodes leads. The others pass the bundle on.
    for node in 0..3 {
        let ask = |id: u64| {
            let op = Some(request::Op::Get(get("default", &id.to_string(), None)));
            v1::Request { id, deadline_ms: 60_000, route: None, op }
        };
        let message = tokio_stream::once(Requests::of(&(0..ROWS).map(ask).collect::<Vec<_>>()));
        let mut replies =
            cluster.kv(node).await.max_decoding_message_size(5 << 20).pipeline(message).await.unwrap().into_inner();
        let mut answered = Vec::new();
        while let Some(message) = replies.message().await.unwrap() {
            for v1::Reply { id, result } in message.items().unwrap() {
                let Some(reply::Result::Get(got)) = result else { panic!("{id}: {result:?}") };
                assert!(got.row.unwrap().value == value_of(id), "{id}");
                answered.push(id);
            }
        }
        answered.sort_unstable();
        assert_eq!(answered, Vec::from_iter(0..ROWS));
    }
}

#[tokio::test(start_paused = true)]
async fn bundled_scans_and_counts_get_their_own_answers_and_errors_whatever_their_size() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let value_of = |n: usize| format!("{n:02}").repeat([1, 3_000, 150_000][n % 3]);
    let prefix = |n: usize| format!("{n:02}/");
    for n in 0..24 {
        cluster.kv(0).await.put(put("default", &prefix(n), &value_of(n))).await.unwrap();
    }
    let scan = |n, limit| v1::ScanRequest { prefix: prefix(n).into(), limit: Some(limit), ..Default::default() };
    let connections = join_all((0..3).map(|node| cluster.kv(node))).await;
    let call = async |n: usize| {
        let mut kv = connections[n / 24].clone();
        let page = kv.scan(scan(n % 24, 2)).await.unwrap().into_inner();
        assert!(page.rows.len() == 1 && page.rows[0].value == value_of(n % 24), "{n}");
        let count = v1::CountRequest { prefix: (n % 4).to_string().into(), ..Default::default() };
        assert_eq!(kv.count(count).await.unwrap().into_inner().count, [10, 10, 4, 0][n % 4]);
    };
    join_all((0..72).map(call)).await;

    // Every fifth has the limit 0.
    let scans: Vec<_> = (0..24).map(|n| request::Op::Scan(scan(n, n as u64 % 5))).collect();
    let partition = cluster.led("default").await;
    let answers = cluster.pipe(cluster.index_of(partition.leader)).await.send_all(partition.id, scans).await;
    for (n, answer) in answers.into_iter().enumerate() {
        match answer {
            Ok(reply::Result::Scan(page)) if n % 5 != 0 => assert_eq!(text(&page.rows[0].key), prefix(n)),
            Err(error) if n % 5 == 0 => assert_eq!(error.field, "limit"),
            other => panic!("{n}: {:?}", other.err()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reads_of_many_partitions_share_a_message_and_each_needs_its_own_quorum() {
    const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.create_split("shared", &KEYS[1..], 3).await;
    cluster.create_split("alone", &KEYS[1..], 1).await;
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;

    // One node leads partitions of both keyspaces, and follows in others.
    let shared = cluster.partitions("shared").await;
    let mut single = cluster.partitions("alone").await.into_iter().zip(KEYS);
    let (alone, own_key) = single.find(|(one, _)| shared.iter().any(|other| other.leader == one.leader)).unwrap();
    let here = cluster.index_of(alone.leader);

    let rows = shared.iter().zip(KEYS).map(|(partition, key)| (partition.id, "shared", key));
    let mut kv = cluster.kv(here).await;
    let mut requests = Vec::new();
    for (id, (partition, keyspace, key)) in (0..).zip(rows.chain([(alone.id, "alone", own_key)])) {
        kv.put(put(keyspace, key, &id.to_string())).await.unwrap();
        let route = v1::Route { partition, tokens: None };
        let op = request::Op::Get(get(keyspace, key, None));
        requests.push(v1::Request { id, deadline_ms: 5_000, route: Some(route), op: Some(op) });
    }

    // For each answer, whether it has its row.
    let mut read_all = async || {
        let mut messages = kv.pipeline(tokio_stream::iter([Requests::of(&requests)])).await.unwrap().into_inner();
        let mut found = Vec::new();
        while let Some(message) = messages.message().await.unwrap() {
            found.extend(message.items().unwrap().into_iter().map(|reply| match reply.result {
                Some(reply::Result::Get(got)) => got.row.unwrap().value == reply.id.to_string(),
                _ => false,
            }));
        }
        found
    };
    assert_eq!(read_all().await, [true; 7]);

    (0..3).filter(|index| *index != here).for_each(|index| cluster.dev.kill(index));
    assert_eq!(read_all().await.into_iter().filter(|has_row| *has_row).count(), 1);
}
