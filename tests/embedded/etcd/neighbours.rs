//! What a tenant cannot do to the other stores of its node, and a store that is made again.

use super::{
    beside::post,
    operations::{grant, is, watch_of},
    support::{Caller, bytes, range, with_port},
};
use crate::support::{Cluster, PATIENCE, eventually, virtual_time};
use futures_util::{TryStreamExt as _, future::join_all};
use meridian::{
    env::net,
    etcd::{
        Fault, Method,
        pb::{self, range_request::SortTarget, request_op::Request},
    },
    node::config::{BudgetSettings, NodeConfig},
};
use std::{net::SocketAddr, sync::mpsc, time::Duration};
use tokio::{
    io::AsyncWriteExt as _,
    sync::oneshot,
    time::{sleep, timeout},
};

/// One node with the stores `a` and `b`, each at a port of its own.
pub(super) async fn two_stores(config: NodeConfig) -> (Cluster, [SocketAddr; 2]) {
    let etcd_listen = ["a", "b"].map(|store| format!("127.0.0.1:0={store}").parse().unwrap()).into();
    let cluster = Cluster::start_with(1, 1, NodeConfig { etcd_listen, ..config }).await;
    for name in ["_etcd.a", "_etcd.b"] {
        cluster.create_split(name, &[], 1).await;
    }
    let addresses = [0, 1].map(|port| cluster.dev.node(0).unwrap().etcd_ports()[port].address);
    (cluster, addresses)
}

fn with_rate(requests_per_s: u64) -> NodeConfig {
    NodeConfig { etcd_store_requests_per_s: Some(requests_per_s), ..with_port() }
}

pub(super) async fn fill(caller: &Caller, keys: usize, value_bytes: usize) {
    let put = |number: usize| {
        let put = pb::PutRequest {
            key: bytes(&format!("k{number:07}")),
            value: vec![7; value_bytes].into(),
            ..Default::default()
        };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    for first in (0..keys).step_by(100) {
        let txn = pb::TxnRequest { success: (first..first + 100).map(put).collect(), ..Default::default() };
        caller.call::<pb::TxnResponse>(Method::Txn, txn).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_long_deletion_is_one_revision_with_all_its_events() {
    const KEYS: usize = 20_000;
    let _time = virtual_time();
    let (_cluster, addresses) = two_stores(with_rate(0)).await;
    let tenant = Caller::of(addresses[0]);
    fill(&tenant, KEYS, 1).await;
    let mut watching = tenant.watch(watch_of("k", "l", 0)).await.unwrap();
    assert!(watching.next().await.unwrap().created);
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let deleted: pb::DeleteRangeResponse = tenant.call(Method::DeleteRange, delete).await.unwrap();
    assert_eq!([deleted.deleted as usize, watching.next().await.unwrap().events.len()], [KEYS; 2]);
    let next = tenant.put("k", "", 0).await.unwrap();
    assert_eq!(next, deleted.header.unwrap().revision + 1);
    assert_eq!(watching.next().await.unwrap().events[0].kv.as_ref().unwrap().mod_revision, next);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn lists_stay_within_the_share_of_their_store() {
    const BUDGET: u64 = 48 << 20;
    let _time = virtual_time();
    let budgets = BudgetSettings { bytes_max: Some(BUDGET), ..BudgetSettings::default() };
    let (cluster, addresses) = two_stores(NodeConfig { budgets, ..with_rate(0) }).await;
    let [tenant, neighbour] = addresses.map(Caller::of);
    // With its encoding, this list is larger than any share. So it always needs the node's one overdraft.
    fill(&tenant, 2_000, 8_000).await;
    fill(&neighbour, 500, 4_000).await;
    let budget = cluster.dev.node(0).unwrap().node().unwrap().response_budget().clone();
    let mut most = 0;
    let look = async {
        loop {
            most = most.max(budget.used().0);
            sleep(Duration::from_millis(1)).await;
        }
    };
    let lists = tokio::select! {
        lists = join_all((0..8).map(|_| tenant.read(range("k", "l")))) => lists,
        () = look => unreachable!("it never ends"),
    };
    assert!(lists.iter().all(|list| list.as_ref().unwrap().kvs.len() == 2_000));
    // Each of the answers that grow together can pass the limit by one step.
    assert!((1..BUDGET * 7 / 8).contains(&most), "{most}");

    // This client reads nothing, so its answer keeps the overdraft.
    let body = r#"{"key":"aw==","range_end":"bA=="}"#;
    let request = format!("POST /v3/kv/range HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let mut stalled = net::Stream::connect(addresses[0]).await.unwrap();
    stalled.write_all(request.as_bytes()).await.unwrap();
    let refused = eventually("a list is refused", async || tenant.read(range("k", "l")).await.err()).await;
    is(Err::<(), _>(refused), &Fault::TOO_MANY_REQUESTS);
    assert_eq!(neighbour.read(range("k", "l")).await.unwrap().kvs.len(), 500);
    assert_eq!(tenant.read(range("k0000001", "")).await.unwrap().count, 1, "short answers need no room");
    drop(stalled);
    eventually("the room is free", async || (budget.used().0 == 0).then_some(())).await;
    let first = r#"{"key":"aw==","range_end":"bA==","limit":40}"#;
    let (status, list) = post(addresses[0], "/v3/kv/range", "", first).await;
    assert_eq!((status, list["kvs"].as_array().unwrap().len(), list["count"].as_str()), (200, 40, Some("2000")));
}

#[tokio::test(start_paused = true)]
async fn the_revision_of_a_name_never_falls() {
    let _time = virtual_time();
    let (cluster, addresses) = two_stores(with_rate(0)).await;
    let [a, b] = addresses.map(Caller::of);
    let admin = cluster.client().await.admin();
    let mut seen = a.put("k", "first", 0).await.unwrap();
    b.put("k", "other", 0).await.unwrap();
    admin.drop_keyspace("_etcd.a").await.unwrap();
    admin.restore_keyspace("_etcd.a", "_etcd.a").await.unwrap();
    assert_eq!(a.put("k", "first", 0).await.unwrap(), seen + 1, "a drop that is undone changes nothing");
    seen += 1;
    admin.drop_keyspace("_etcd.b").await.unwrap();
    for way in ["create", "restore", "create after a drop for good", "advance"] {
        let mut open = a.watch(watch_of("k", "", 0)).await.unwrap();
        assert!(open.next().await.unwrap().created);
        if way == "advance" {
            seen = admin.advance_etcd_store("_etcd.a", 1 << 52).await.unwrap().cast_signed();
        }
        match way {
            "create" | "restore" => admin.drop_keyspace("_etcd.a").await.unwrap(),
            _ => admin.drop_keyspace_now("_etcd.a").await.unwrap(),
        };
        match way {
            "restore" => drop(admin.restore_keyspace("_etcd.b", "_etcd.a").await.unwrap()),
            _ => cluster.create_split("_etcd.a", &[], 1).await,
        }
        let mut resumed = a.watch(watch_of("k", "", seen + 1)).await.unwrap();
        let revision = a.put("k", way, 0).await.unwrap();
        assert!(revision > seen, "{way}: {revision} after {seen}");
        assert!(resumed.next().await.unwrap().created);
        assert!(resumed.next().await.unwrap().compact_revision > seen, "{way}");
        assert!(open.next().await.ok().is_none_or(|reply| reply.canceled), "{way}");
        seen = revision;
    }
}

#[tokio::test(start_paused = true)]
async fn status_metrics_and_a_stream_with_a_sort_target_are_answered_as_in_etcd() {
    let _time = virtual_time();
    let (_cluster, addresses) = two_stores(with_rate(0)).await;
    let caller = Caller::of(addresses[0]);
    assert_eq!(post(addresses[0], "/v3/election/leader", "", r#"{"name":"ZQ=="}"#).await.0, 500);
    for number in (0..30).rev() {
        caller.put(&format!("k{number:02}"), "", 0).await.unwrap();
    }
    let status = caller.call::<pb::StatusResponse>(Method::Status, pb::Empty {}).await.unwrap();
    assert_eq!(status.db_size_quota, 2 << 30);
    let asked = pb::RangeRequest { sort_target: SortTarget::Mod.into(), ..range("k", "l") };
    let pages: Vec<pb::RangeStreamResponse> =
        caller.stream(Method::RangeStream, asked).await.try_collect().await.unwrap();
    let kvs: Vec<_> = pages.into_iter().filter_map(|page| page.range_response).flat_map(|page| page.kvs).collect();
    assert_eq!(kvs, caller.read(range("k", "l")).await.unwrap().kvs);
    let mut stream = net::Stream::connect(addresses[0]).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    let mut page = String::new();
    timeout(PATIENCE, tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut page)).await.unwrap().unwrap();
    assert!(page.contains("\nprocess_resident_memory_bytes "), "{page}");
}

mod real_clock {
    use super::*;

    /// The long work lasts until the neighbour is done, and the node has one thread. So the test ends only if nothing waits for it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_neighbour_is_served_and_its_leases_end_during_long_work_of_a_store() {
        let (cluster, addresses) = two_stores(with_rate(0)).await;
        let [tenant, neighbour] = addresses.map(Caller::of);
        grant(&tenant, 600).await;
        let node = cluster.dev.node(0).unwrap().node().unwrap();
        let store = node.partition(node.routing().map().etcd_store("_etcd.a").unwrap().id).unwrap();
        let (begun, has_begun) = oneshot::channel();
        let (end, may_end) = mpsc::channel::<()>();
        let work = meridian::env::spawn(async move {
            let mut has_ended_in_time = false;
            store.group().change_local(|_| {
                begun.send(()).unwrap();
                has_ended_in_time = may_end.recv_timeout(PATIENCE).is_ok();
            });
            has_ended_in_time
        });
        has_begun.await.unwrap();
        // More requests than the runtime has threads for those that block.
        let flood = join_all((0..600).map(|_| tenant.read(pb::RangeRequest { serializable: true, ..range("k", "") })));
        let beside = async {
            neighbour.put("k", "", grant(&neighbour, 2).await).await.unwrap();
            eventually("the lease ends", async || {
                (neighbour.read(range("k", "")).await.unwrap().count == 0).then_some(())
            })
            .await;
            assert_eq!(cluster.client().await.admin().etcd_stores().await.unwrap()[1].figures.unwrap().leases, 0);
            end.send(()).unwrap();
        };
        let (answers, ()) = tokio::join!(flood, beside);
        assert!(work.await.unwrap());
        assert!(answers.iter().all(Result::is_ok));
    }
}
