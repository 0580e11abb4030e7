//! Pipelines: lone requests, and clients that misbehave or lose their rights.

use super::access::{Closed, with};
use crate::support::{Cluster, PATIENCE, get, increment, level, put, scan, virtual_time};
use futures_util::{StreamExt as _, future::join_all, stream};
use meridian::{
    node::config::{BudgetSettings, NodeConfig},
    proto::{
        batch::Requests,
        stream::HEARTBEATS_HEADER,
        v1::{self, Consistency, Right, kv_client::KvClient, reply, request::Op},
    },
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

const LEVELS: [Consistency; 4] =
    [Consistency::Linearizable, Consistency::Lease, Consistency::Session, Consistency::Eventual];

fn message(id: u64, partition: u64, op: Op) -> Requests {
    Requests::of(&[v1::Request {
        id,
        deadline_ms: 60_000,
        route: Some(v1::Route { partition, tokens: None }),
        op: Some(op),
    }])
}

#[tokio::test(start_paused = true)]
async fn lone_requests_of_many_pipelines_get_their_own_answers_and_errors() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.kv(0).await.put(put("default", "text", "no number")).await.unwrap();
    let partition = cluster.led("default").await;
    let pipes = join_all((0..24).map(|_| cluster.pipe(cluster.index_of(partition.leader)))).await;
    let clients = pipes.into_iter().enumerate().map(async |(n, mut pipe)| {
        let key = format!("row/{n}");
        let mut writes = vec![Op::Increment(increment("default", "text", 1)); n % 3];
        writes.push(Op::Put(put("default", &key, &key)));
        let written = pipe.send_all(partition.id, writes).await;
        assert_eq!(written.iter().position(Result::is_ok), Some(n % 3), "{written:?}");
        assert_eq!(pipe.get(partition.id, get("default", &key, None)).await.unwrap().row.unwrap().value, key);
        let counted = pipe.send(partition.id, Op::Increment(increment("default", "count", 1))).await;
        let Ok(reply::Result::Write(counted)) = counted else { panic!("{counted:?}") };
        counted.number.unwrap()
    });
    assert_eq!(BTreeSet::from_iter(join_all(clients).await), (1..=24).collect());
}

/// A bundle is left to the executor from its first bad request on.
#[tokio::test(start_paused = true)]
async fn an_answer_that_did_not_wait_equals_that_of_the_executor() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let mut kv = cluster.kv(0).await;
    kv.put(put("default", "empty", "")).await.unwrap();
    kv.put(v1::PutRequest { ttl_ms: 3_600_000, ..put("default", "expires", "v") }).await.unwrap();
    let partition = cluster.led("default").await.id;
    let mut pipe = cluster.pipe(0).await;
    let too_long = "k".repeat(100_000);
    for options in LEVELS.map(level) {
        let reads = |key: &str| {
            let page = v1::ScanRequest {
                prefix: key.to_owned().into(),
                limit: Some(5),
                options: options.clone(),
                ..scan("default", None)
            };
            let count =
                v1::CountRequest { prefix: page.prefix.clone(), options: options.clone(), ..Default::default() };
            let packed = v1::ScanRequest { packed: true, ..page.clone() };
            [Op::Get(get("default", key, options.clone())), Op::Scan(page), Op::Scan(packed), Op::Count(count)]
        };
        for key in ["e", "empty", "expires", "none"] {
            for (read, bad) in reads(key).into_iter().zip(reads(&too_long)) {
                let answers = pipe.send_all(partition, vec![read.clone(), bad, read]).await;
                assert!(answers[0].is_ok() && answers[1].is_err(), "{answers:?}");
                assert_eq!(answers[0], answers[2]);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writes_in_separate_messages_are_applied_in_their_order() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.kv(0).await.put(put("default", "ready", "")).await.unwrap();
    let partition = cluster.led("default").await.id;
    let messages = (1..=20).map(move |id| message(id, partition, Op::Increment(increment("default", "count", 1))));
    let mut replies = cluster.kv(0).await.pipeline(stream::iter(messages)).await.unwrap().into_inner();
    let mut answered = 0;
    while let Some(message) = replies.message().await.unwrap() {
        for v1::Reply { id, result } in message.items().unwrap() {
            assert!(
                matches!(&result, Some(reply::Result::Write(write)) if write.number == Some(id as i64)),
                "{id}: {result:?}"
            );
            answered += 1;
        }
    }
    assert_eq!(answered, 20);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_and_never_reads_holds_bounded_memory_and_delays_no_other() {
    const BUDGET: u64 = 16 << 20;
    const MESSAGES: u64 = 20_000;
    let _time = virtual_time();
    let budgets = BudgetSettings { bytes_max: Some(BUDGET), ..BudgetSettings::default() };
    let cluster = Cluster::start_with(1, 1, NodeConfig { budgets, ..NodeConfig::default() }).await;
    let key = "k".repeat(1_000);
    cluster.kv(0).await.put(put("default", &key, &"v".repeat(100_000))).await.unwrap();
    let partition = cluster.led("default").await.id;
    let node = cluster.dev.node(0).unwrap().node().unwrap();
    let mut other = cluster.pipe(0).await;
    for options in [Consistency::Eventual, Consistency::Linearizable].map(level) {
        let read = get("default", &key, options);
        let began = Instant::now();
        other.get(partition, read.clone()).await.unwrap();
        let usual = began.elapsed();

        let sent = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&sent);
        let op = Op::Get(read.clone());
        let flood = (0..MESSAGES).map(move |_| message(counter.fetch_add(1, Ordering::Relaxed), partition, op.clone()));
        let _unread = cluster.kv(0).await.pipeline(stream::iter(flood)).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!((1_000..MESSAGES / 2).contains(&sent.load(Ordering::Relaxed)), "flow control stops it: {sent:?}");
        let (used, _) = node.response_budget().used();
        assert!((1..BUDGET / 2).contains(&used), "{used} bytes wait");

        let began = Instant::now();
        assert!(other.get(partition, read).await.unwrap().found);
        assert!(began.elapsed() <= usual + Duration::from_millis(5), "{:?} in virtual time", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_token_is_refused_at_the_next_request_of_its_open_pipeline() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    closed.admin.keyspace("default").put("row", "v").await.unwrap();
    let partition = closed.admin.admin().partitions("default").await.unwrap().partitions[0].id;
    let reads = LEVELS.map(|consistency| Op::Get(get("default", "row", level(consistency))));
    for (n, op) in reads.into_iter().chain([Op::Put(put("default", "row", "w"))]).enumerate() {
        let user = format!("user{n}");
        let token = closed.add(&user, &[(Right::Write, "default", "")]).await;
        let (requests, sent) = mpsc::channel(1);
        let call = with(&token, ReceiverStream::new(sent));
        let mut replies = KvClient::new(closed.channel(0).await).pipeline(call).await.unwrap().into_inner();
        let mut code = async || {
            requests.send(message(1, partition, op.clone())).await.unwrap();
            match replies.message().await.unwrap().unwrap().items().unwrap().remove(0).result.unwrap() {
                reply::Result::Error(error) => Code::from(error.code),
                _ => Code::Ok,
            }
        };
        assert_eq!(code().await, Code::Ok);
        closed.revoke(&user).await;
        let before = closed.admin.keyspace("default").get("row").await.unwrap().unwrap().version;
        assert_eq!(code().await, Code::Unauthenticated, "{op:?}");
        assert_eq!(closed.admin.keyspace("default").get("row").await.unwrap().unwrap().version, before);
    }
    closed.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn bytes_without_an_answer_get_one_heartbeat_and_an_idle_pipeline_none() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let partition = cluster.led("default").await.id;
    for (sent, answers) in [(Requests::default(), 0), (message(1, partition, Op::Get(get("default", "row", None))), 1)]
    {
        let mut call = tonic::Request::new(stream::iter([sent]).chain(stream::pending()));
        call.metadata_mut().insert(HEARTBEATS_HEADER, 1.into());
        let mut replies = cluster.kv(0).await.pipeline(call).await.unwrap().into_inner();
        let first = timeout(PATIENCE, replies.message()).await.unwrap().unwrap().unwrap();
        assert_eq!(first.items().unwrap().len(), answers);
        assert!(timeout(Duration::from_secs(2), replies.message()).await.is_err());
    }
}
