//! Requests with far more items than any limit allows.

use crate::etcd::support::{Caller, with_port};
use crate::support::{Cluster, get, refusal, virtual_time};
use futures_util::{StreamExt as _, stream};
use meridian::{
    error::{ErrorKind, Outcome},
    etcd::{Fault, pb},
    proto::{
        batch::Requests,
        v1::{self, reply, request::Op},
    },
};

/// The items are empty, so a node that had decoded them would name their number or another fault.
#[tokio::test(start_paused = true)]
async fn each_port_refuses_them_before_it_decodes_them() {
    let _time = virtual_time();
    let cluster = Cluster::start_with(1, 1, with_port()).await;

    let batch = v1::BatchRequest { items: vec![v1::BatchItem::default(); 20_000], ..Default::default() };
    let error = refusal(cluster.kv(0).await.write(batch).await);
    assert_eq!((error.kind(), error.outcome), (ErrorKind::BatchTooLarge, Some(Outcome::NotApplied)));
    assert!(error.message.contains("too many items, the limit is 1000"), "{error}");

    let error = cluster.client().await.admin().diagnose(&vec![1; 300_000]).await.unwrap_err();
    assert!(error.to_string().contains("250000 items"), "{error}");

    let create = pb::WatchCreateRequest { filters: vec![0; 20_000], ..Default::default() };
    let watched = async { Caller::of(cluster.dev.etcd_addresses()[0]).watch(create).await?.next().await };
    let refused = watched.await.unwrap_err();
    assert_eq!(refused.message(), Fault::TOO_MANY_OPS.message);
}

#[tokio::test(start_paused = true)]
async fn a_long_message_of_a_pipeline_gets_all_its_answers() {
    const GETS: u64 = 9_000;
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let request = |id, op| v1::Request { id, deadline_ms: 60_000, route: None, op: Some(op) };
    let mut requests = Vec::from_iter((0..GETS).map(|id| request(id, Op::Get(get("default", "k", None)))));
    let batch = v1::BatchRequest { items: vec![v1::BatchItem::default(); 20_000], ..Default::default() };
    requests.insert(1, request(GETS, Op::Write(batch)));

    let messages = cluster.kv(0).await.pipeline(stream::iter([Requests::of(&requests)])).await.unwrap().into_inner();
    let mut replies = messages.map(|message| message.unwrap().items().unwrap()).concat().await;
    replies.sort_by_key(|reply| reply.id);
    assert!(replies.iter().map(|reply| reply.id).eq(0..=GETS));
    let Some(reply::Result::Error(error)) = replies.pop().unwrap().result else { panic!("the batch is accepted") };
    assert!(error.message.contains("too many items"), "{error:?}");
    assert!(replies.iter().all(|reply| matches!(reply.result, Some(reply::Result::Get(_)))));
}
