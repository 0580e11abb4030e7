//! Requests beyond etcd's default limits.

use super::{
    beside::post,
    operations::is,
    restores::Saved,
    support::{Caller, bytes, range, start, with_port},
};
use crate::support::{Cluster, virtual_time};
use meridian::{
    etcd::{
        Fault, Method, ROW_BYTES_MAX,
        pb::{self, watch_request::RequestUnion},
    },
    node::config::{BudgetSettings, NodeConfig},
};
use tonic::Status;

async fn put_many(caller: &Caller, count: usize, value_bytes: usize) -> Result<pb::TxnResponse, Status> {
    let put = |number| pb::PutRequest {
        key: bytes(&format!("k{number}")),
        value: vec![7; value_bytes].into(),
        ..Default::default()
    };
    let op = |number| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(number))) };
    caller.call(Method::Txn, pb::TxnRequest { success: (0..count).map(op).collect(), ..Default::default() }).await
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn raised_limits_hold_at_each_node_and_their_keys_are_restored_anywhere() {
    let _time = virtual_time();
    let config = NodeConfig { etcd_txn_ops_max: 12_000, etcd_request_bytes_max: 10 << 20, ..with_port() };
    let cluster = Cluster::start_with(3, 3, config).await;
    let largest = "v".repeat(ROW_BYTES_MAX - 1);
    for address in cluster.dev.etcd_addresses() {
        let caller = Caller::of(address);
        put_many(&caller, 10, 1_048_000).await.unwrap();
        put_many(&caller, 12_000, 1).await.unwrap();
        caller.put("z", &largest, 0).await.unwrap();
        is(put_many(&caller, 12_001, 1).await, &Fault::TOO_MANY_OPS);
        is(put_many(&caller, 10, 1 << 20).await, &Fault::TOO_LARGE);
        is(caller.put("zz", &largest, 0).await, &Fault::TOO_LARGE);
    }
    let text = format!(r#"{{"key":"ag==","value":"{}"}}"#, "A".repeat(4 << 20));
    assert_eq!(post(cluster.dev.etcd_addresses()[0], "/v3/kv/put", "", &text).await.0, 200);

    let (plain, callers) = start(1).await;
    assert_eq!(Saved::of(&cluster).await.restore(&plain, "_etcd", false).await.unwrap().written, 12_002);
    assert!(callers[0].read(range("z", "")).await.unwrap().kvs[0].value == largest);
    is(put_many(&callers[0], 129, 1).await, &Fault::TOO_MANY_OPS);
    is(put_many(&callers[0], 2, 1 << 20).await, &Fault::TOO_LARGE);
}

#[tokio::test(start_paused = true)]
async fn the_watches_of_a_store_take_a_limited_part_of_the_memory() {
    let _time = virtual_time();
    let budgets = BudgetSettings { memory_bytes_max: Some(256 << 20), ..BudgetSettings::default() };
    let cluster = Cluster::start_with(1, 1, NodeConfig { budgets, ..with_port() }).await;
    let caller = Caller::of(cluster.dev.etcd_addresses()[0]);
    caller.put("k", "v", 0).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;

    let create = pb::WatchCreateRequest { key: vec![1; 1 << 20].into(), ..Default::default() };
    let mut stream = caller.watch(create.clone()).await.unwrap();
    assert!(stream.next().await.unwrap().created);
    let mut ask = async |request| {
        stream.send(request).await;
        stream.next().await.unwrap()
    };
    for _ in 1..31 {
        assert!(!ask(RequestUnion::CreateRequest(create.clone())).await.canceled);
    }
    let refused = ask(RequestUnion::CreateRequest(create.clone())).await;
    assert!(refused.cancel_reason.contains("64 MiB"), "{refused:?}");

    ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 })).await;
    assert!(!ask(RequestUnion::CreateRequest(create)).await.canceled);
}
