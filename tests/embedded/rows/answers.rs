//! Answers have a limited size. If something does not fit, the answer says how to get the rest.

use crate::support::{Cluster, PATIENCE, eventually, get, refusal, scan, virtual_time};
use bytes::Bytes;
use meridian::{
    client::{ErrorKind, Outcome},
    error::Error,
    node::config::{BudgetSettings, Limits, NodeConfig},
    proto::{
        error_of,
        v1::{self, batch_item::Op, batch_item_reply, reply, request},
    },
};
use tokio::time::timeout;

const MB: usize = 1_000_000;
/// The largest message that gRPC clients accept by default.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// A cluster of one node with rows of 1 MB.
async fn with_large_rows(keys: impl Iterator<Item = usize>, template: NodeConfig) -> Cluster {
    let cluster = Cluster::start_with(1, 1, template).await;
    let default = cluster.client().await.keyspace("default");
    for key in keys {
        default.put(name(key), vec![b'v'; MB]).await.unwrap();
    }
    cluster
}

fn name(key: usize) -> String {
    format!("key {key:04}")
}

fn names(keys: impl Iterator<Item = usize>) -> Vec<Bytes> {
    keys.map(|key| name(key).into()).collect()
}

fn pop(key: usize) -> v1::BatchItem {
    let (key, return_previous) = (name(key).into(), true);
    v1::BatchItem { op: Some(Op::Delete(v1::DeleteRequest { key, return_previous, ..Default::default() })) }
}

#[tokio::test(start_paused = true)]
async fn many_large_rows_are_refused_or_answered_in_parts() {
    let _time = virtual_time();
    let cluster = with_large_rows(0..20, NodeConfig::default()).await;
    let mut kv = cluster.kv(0).await;
    let the_same = v1::BatchGetRequest { keys: vec![name(0).into(); 1_000], ..Default::default() };
    let refused = refusal(kv.batch_get(the_same).await);
    assert_eq!((refused.kind(), refused.field.as_ref()), (ErrorKind::BatchTooLarge, "keys"));
    assert!(refused.message.contains("4193280 is the limit of one answer"), "{refused}");

    // A partial answer contains as many rows as fit. The client asks again for the others.
    let (mut open, mut answers) = (names(0..10), 0);
    while !open.is_empty() {
        let part = v1::BatchGetRequest { keys: open.clone(), partial: true, ..Default::default() };
        let reply = kv.batch_get(part).await.unwrap().into_inner();
        let left_out: Vec<usize> = reply.unanswered.iter().map(|left_out| left_out.index as usize).collect();
        for (index, item) in reply.items.iter().enumerate() {
            assert_eq!(item.found, !left_out.contains(&index));
            assert_eq!(item.read.is_some(), item.found, "nothing is said of a row that is left out");
        }
        open = left_out.into_iter().map(|index| open[index].clone()).collect();
        answers += 1;
    }
    assert_eq!(answers, 3, "four rows fit into an answer");
    // A client can ask for larger answers.
    let (keys, answer_bytes_max) = (names(0..7), 8 << 20);
    let mut larger = cluster.kv(0).await.max_decoding_message_size(8 << 20);
    let get = v1::BatchGetRequest { keys, answer_bytes_max, ..Default::default() };
    assert_eq!(larger.batch_get(get).await.unwrap().into_inner().items.len(), 7);

    // The client library asks for the rest itself.
    let rows = cluster.client().await.keyspace("default").get_many(names(0..21)).await.unwrap();
    let lengths: Vec<Option<usize>> = rows.into_iter().map(|row| row.map(|row| row.value.len())).collect();
    assert_eq!(lengths, [vec![Some(MB); 20], vec![None]].concat());

    // Reads that are sent in one message are answered in several.
    let partition = cluster.led("default").await.id;
    let gets = (0..20).map(|key| request::Op::Get(get_of(key))).collect();
    let replies = cluster.pipe(0).await.send_all(partition, gets).await;
    let found = |reply: &Result<reply::Result, v1::Error>| matches!(reply, Ok(reply::Result::Get(get)) if get.found);
    assert!(replies.len() == 20 && replies.iter().all(found));
}

fn get_of(key: usize) -> v1::GetRequest {
    get("default", &name(key), None)
}

#[tokio::test(start_paused = true)]
async fn a_batch_deletes_no_row_that_it_cannot_return() {
    let _time = virtual_time();
    let cluster = with_large_rows(0..16, NodeConfig::default()).await;
    let mut kv = cluster.kv(0).await;
    let batch = |keys: std::ops::Range<usize>, atomic| v1::BatchRequest {
        items: keys.map(pop).collect(),
        atomic,
        ..Default::default()
    };
    let refused = refusal(kv.write(batch(0..5, true)).await);
    assert_eq!((refused.kind(), refused.outcome), (ErrorKind::BatchTooLarge, Some(Outcome::NotApplied)));
    let count = async |cluster: &Cluster| cluster.client().await.keyspace("default").count(..).await.unwrap();
    assert_eq!(count(&cluster).await, 16);
    let written = |reply: &v1::BatchReply| {
        let previous = |item: &v1::BatchItemReply| match item.result.as_ref().unwrap() {
            batch_item_reply::Result::Write(write) => Ok(write.previous.as_ref().unwrap().value.len()),
            batch_item_reply::Result::Error(error) => Err(Error::from(error.clone())),
        };
        reply.items.iter().map(previous).collect::<Vec<_>>()
    };
    let reply = kv.write(batch(0..4, true)).await.unwrap().into_inner();
    assert_eq!(written(&reply), vec![Ok(MB); 4]);

    // A batch that is not atomic deletes only the rows that fit into the answer.
    let reply = kv.write(batch(4..12, false)).await.unwrap().into_inner();
    assert!(!reply.applied);
    let items = written(&reply);
    assert_eq!(items.iter().filter(|item| **item == Ok(MB)).count(), 4);
    for error in items.iter().filter_map(|item| item.as_ref().err()) {
        assert_eq!((error.kind(), error.outcome), (ErrorKind::BatchTooLarge, Some(Outcome::NotApplied)), "{error}");
    }
    assert_eq!(count(&cluster).await, 8);

    // Deletes that are sent in one message return every row, in several messages.
    let partition = cluster.led("default").await.id;
    let delete = |key| match pop(key).op {
        Some(Op::Delete(delete)) => request::Op::Delete(delete),
        _ => unreachable!(),
    };
    let replies = cluster.pipe(0).await.send_all(partition, (4..16).map(delete).collect()).await;
    let returned = |reply: &Result<reply::Result, v1::Error>| match reply {
        Ok(reply::Result::Write(write)) => write.previous.as_ref().map_or(0, |row| row.value.len()),
        other => panic!("{other:?}"),
    };
    assert_eq!(replies.iter().map(returned).sum::<usize>(), 8 * MB);
    assert_eq!(count(&cluster).await, 0);
}

#[tokio::test(start_paused = true)]
async fn answers_that_clients_do_not_read_are_limited_by_a_budget() {
    let _time = virtual_time();
    const BUDGET: u64 = 6 << 20;
    let budgets = BudgetSettings { bytes_max: Some(BUDGET), ..BudgetSettings::default() };
    let template = NodeConfig { budgets, deadline_default_ms: 400, ..NodeConfig::default() };
    let cluster = with_large_rows(0..8, template).await;
    let default = cluster.client().await.keyspace("default");
    default.put("small", "v").await.unwrap();
    let node = cluster.dev.node(0).unwrap().node().unwrap();
    let (mut streams, mut kv) = (Vec::new(), cluster.kv(0).await);
    // A client buffers the first pages of a stream. The others wait on the node until the client reads.
    let refused = eventually("a budget that is used up", async || {
        let mut other = cluster.kv(0).await;
        // A page of several rows would free its first rows when it finds no room for the next.
        let request = v1::ScanRequest { page_rows: 1, ..scan("default", None) };
        streams.push(other.scan_stream(request).await.unwrap().into_inner());
        kv.get(get_of(0)).await.err()
    })
    .await;
    assert_eq!(error_of(&refused).kind(), ErrorKind::Overloaded);
    let (used, _) = node.response_budget().used();
    assert!(used <= BUDGET + 4 * MESSAGE_BYTES_MAX as u64, "{used} bytes wait");
    assert_eq!(default.get("small").await.unwrap().unwrap().value, "v", "others are served");
    drop(streams);
    let row = timeout(PATIENCE, default.get(name(0))).await.expect("there is room again").unwrap();
    assert_eq!(row.unwrap().value.len(), MB);
}

/// A stream of large pages reads ahead, and its scans stop wherever they are when its client stops reading.
#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_its_scans_stops_no_other_scan() {
    let _time = virtual_time();
    let cluster = with_large_rows(0..8, NodeConfig::default()).await;
    let default = cluster.client().await.keyspace("default");
    let mut unread = Vec::new();
    for _ in 0..4 {
        let request = v1::ScanRequest { page_rows: 1, ..scan("default", None) };
        unread.push(cluster.kv(0).await.scan_stream(request).await.unwrap());
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        assert_eq!(default.scan(..).limit(1).await.unwrap().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_batch_read_waits_for_room_only_if_its_answer_is_large() {
    let _time = virtual_time();
    const BUDGET: u64 = 6 << 20;
    let budgets = BudgetSettings { bytes_max: Some(BUDGET), ..BudgetSettings::default() };
    let template = NodeConfig { budgets, deadline_default_ms: 2_000, ..NodeConfig::default() };
    let cluster = Cluster::start_with(2, 1, template).await;
    cluster.create_split("rows", &[], 1).await;
    let rows = cluster.client().await.keyspace("rows");
    rows.put("small", "v").await.unwrap();
    rows.put("large", vec![b'v'; 100_000]).await.unwrap();
    let forwarder = 1 - cluster.index_of(cluster.led("rows").await.leader);
    let node = cluster.dev.node(forwarder).unwrap().node().unwrap();
    let mut kv = cluster.kv(forwarder).await;
    let get = |key: &'static str| v1::BatchGetRequest {
        keyspace: "rows".into(),
        keys: vec![key.into(), "absent".into()],
        ..Default::default()
    };
    let unread = node.response_budget().count(vec![0; BUDGET as usize].into());
    let found = kv.batch_get(get("small")).await.unwrap().into_inner().items;
    assert_eq!(found.iter().map(|item| item.found).collect::<Vec<_>>(), [true, false]);
    assert_eq!(refusal(kv.batch_get(get("large")).await).kind(), ErrorKind::Overloaded);
    drop(unread);
    let found = kv.batch_get(get("large")).await.unwrap().into_inner().items;
    assert_eq!(found[0].row.as_ref().unwrap().value.len(), 100_000);
}

#[tokio::test(start_paused = true)]
async fn a_low_batch_limit_refuses_no_get_of_many_keys_after_a_split() {
    let _time = virtual_time();
    let limits = Limits { batch_items_max: 2, ..Limits::default() };
    let cluster = Cluster::start_with(1, 1, NodeConfig { limits, ..NodeConfig::default() }).await;
    let client = cluster.client().await;
    let default = client.keyspace("default");
    let before = default.get_many((0..20).map(name)).await.unwrap();

    let split = v1::SplitPartitionRequest { keyspace: "default".into(), at: name(10).into(), ..Default::default() };
    client.admin().split_partition(split).await.unwrap();
    assert_eq!(default.get_many((0..20).map(name)).await.unwrap().len(), before.len());
}

#[tokio::test(start_paused = true)]
async fn configured_batch_limits_apply_in_every_layer() {
    let _time = virtual_time();
    let limits = Limits { batch_items_max: 3_000, batch_bytes_max: 10 << 20, ..Limits::default() };
    let cluster = Cluster::start_with(1, 1, NodeConfig { limits, ..NodeConfig::default() }).await;
    let mut kv = cluster.kv(0).await;
    let batch = |count: usize, bytes: usize, atomic| {
        let put = |key| v1::PutRequest { key: name(key).into(), value: vec![1; bytes].into(), ..Default::default() };
        let items = (0..count).map(|key| v1::BatchItem { op: Some(Op::Put(put(key))) }).collect();
        v1::BatchRequest { items, atomic, ..Default::default() }
    };
    for atomic in [true, false] {
        assert!(kv.write(batch(3_000, 1, atomic)).await.unwrap().into_inner().applied);
        assert!(kv.write(batch(9, 1 << 20, atomic)).await.unwrap().into_inner().applied);
        let refused = refusal(kv.write(batch(3_001, 1, atomic)).await);
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::BatchTooLarge, Some(Outcome::NotApplied)));
        // Larger than the largest message that the node reads.
        let refused = refusal(kv.write(batch(12, 1 << 20, atomic)).await);
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::BatchTooLarge, Some(Outcome::NotApplied)));
    }
}
