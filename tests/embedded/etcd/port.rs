//! The port of etcd's API: probes and alarms, connections, and the rights and quotas of leases.

use super::{
    beside::post,
    operations::{grant, is},
    support::{Caller, bytes, range, start, with_port},
};
use crate::{
    ports::access::add,
    support::{Cluster, PATIENCE, eventually, virtual_time},
};
use meridian::{
    env::net,
    etcd::{Fault, Method, pb},
    node::config::NodeConfig,
    proto::v1::{self, Right},
};
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};
use tonic::Status;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

async fn renew(caller: &Caller, id: i64) -> Result<i64, Status> {
    Ok(caller.call::<pb::LeaseResponse>(Method::LeaseKeepAlive, pb::LeaseId { id }).await?.ttl)
}

async fn set_quota(cluster: &Cluster, quota: v1::SetQuotaRequest) {
    cluster.client().await.admin().set_quota(v1::SetQuotaRequest { keyspace: "_etcd".into(), ..quota }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn probes_create_no_store_and_report_a_full_one() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    let (caller, address) = (&callers[0], cluster.dev.etcd_addresses()[0]);
    for path in ["/health", "/readyz", "/readyz/linearizable_read", "/livez"] {
        assert_eq!(post(address, path, "", "").await.0, 200, "{path}");
    }
    let checked = HealthClient::new(caller.channel.clone()).check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(checked.into_inner().status(), ServingStatus::Serving);
    let keyspaces = cluster.client().await.admin().keyspaces().await.unwrap();
    assert!(keyspaces.iter().all(|keyspace| keyspace.name != "_etcd"));

    let alarms = async || caller.call::<pb::AlarmResponse>(Method::Alarm, pb::Empty {}).await.unwrap().alarms;
    caller.put("a", "", 0).await.unwrap();
    assert_eq!(alarms().await, []);
    set_quota(&cluster, v1::SetQuotaRequest { rows_max: Some(1), ..Default::default() }).await;
    is(Err::<(), _>(eventually("a refusal", async || caller.put("a", "", 0).await.err()).await), &Fault::NO_SPACE);
    let (status, health) = post(address, "/health", "", "").await;
    assert_eq!((status, health["reason"].as_str()), (503, Some("ALARM NOSPACE")));
    assert_eq!(alarms().await, [pb::AlarmMember { member_id: cluster.id_of(0), alarm: pb::AlarmType::Nospace.into() }]);
    assert_eq!(post(address, "/v3/maintenance/alarm", "", "{}").await.1["alarms"][0]["alarm"], "NOSPACE");
    let status = caller.call::<pb::StatusResponse>(Method::Status, pb::Empty {}).await.unwrap();
    assert!(status.errors[0].contains("alarm:NOSPACE"));
    for path in ["/readyz", "/health?exclude=NOSPACE&serializable=true"] {
        assert_eq!(post(address, path, "", "").await.0, 200, "{path}");
    }

    let delete = pb::DeleteRangeRequest { key: bytes("a"), ..Default::default() };
    caller.call::<pb::DeleteRangeResponse>(Method::DeleteRange, delete).await.unwrap();
    eventually("the alarm ends", async || alarms().await.is_empty().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_quota_of_requests_does_not_count_leases() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    let caller = &callers[0];
    caller.put("a", "", 0).await.unwrap();
    set_quota(&cluster, v1::SetQuotaRequest { requests_per_s_max: Some(1), ..Default::default() }).await;
    let refused = eventually("a refusal", async || caller.read(range("a", "")).await.err()).await;
    is(Err::<(), _>(refused), &Fault::TOO_MANY_REQUESTS);
    for _ in 0..5 {
        let id = grant(caller, 600).await;
        assert_eq!(renew(caller, id).await.unwrap(), 600);
        caller.call::<pb::HeaderResponse>(Method::LeaseRevoke, pb::LeaseId { id }).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_can_neither_renew_the_lease_of_another_nor_put_a_key_on_it() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    let admin = cluster.client().await;
    let user = async |name, prefix| {
        let token = add(&admin, name, &[(Right::Write, "_etcd", prefix)]).await;
        Caller { headers: vec![("token", token)], ..callers[0].clone() }
    };
    let (a, b) = (user("a", "a/").await, user("b", "b/").await);
    let id = grant(&a, 600).await;
    for key in ["a/lock", "a/more"] {
        a.put(key, "", id).await.unwrap();
    }
    is(renew(&b, id).await, &Fault::DENIED);
    is(b.put("b/x", "", id).await, &Fault::DENIED);
    let around =
        |request| pb::TxnRequest { success: vec![pb::RequestOp { request: Some(request) }], ..Default::default() };
    let put =
        pb::request_op::Request::RequestPut(pb::PutRequest { key: bytes("b/x"), lease: id, ..Default::default() });
    let nested = around(pb::request_op::Request::RequestTxn(around(put)));
    is(b.call::<pb::TxnResponse>(Method::Txn, nested).await, &Fault::DENIED);
    assert_eq!(renew(&a, id).await.unwrap(), 600);
    a.call::<pb::HeaderResponse>(Method::LeaseRevoke, pb::LeaseId { id }).await.unwrap();
    assert_eq!(renew(&b, id).await.unwrap(), 0, "everybody may learn that a lease has ended");
}

#[tokio::test(start_paused = true)]
async fn an_empty_token_is_none_and_members_have_the_address_of_their_setting() {
    const URL: &str = "https://etcd.example:443";
    let _time = virtual_time();
    let cluster = Cluster::start_with(1, 1, NodeConfig { etcd_advertise: Some(URL.into()), ..with_port() }).await;
    let caller = Caller::of(cluster.dev.etcd_addresses()[0]);
    for (name, value) in [("token", ""), ("authorization", ""), ("authorization", "Bearer ")] {
        Caller { headers: vec![(name, value.into())], ..caller.clone() }.put("a", "", 0).await.unwrap();
    }
    let wrong = Caller { headers: vec![("token", "x".into())], ..caller.clone() };
    is(wrong.put("a", "", 0).await, &Fault::INVALID_TOKEN);
    let listed = caller.call::<pb::MemberListResponse>(Method::MemberList, pb::Empty {}).await.unwrap();
    assert_eq!(listed.members[0].client_ur_ls, [URL]);
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_calls_stays_if_its_client_speaks_http2() {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0still on";
    const GOAWAY: u8 = 7;
    let _time = virtual_time();
    let (cluster, _) = start(1).await;
    let connect = async |first: &[u8]| {
        let mut stream = net::Stream::connect(cluster.dev.etcd_addresses()[0]).await.unwrap();
        stream.write_all(first).await.unwrap();
        stream
    };
    let ping = async |stream: &mut net::Stream| {
        stream.write_all(PING).await.unwrap();
        let mut payload = Vec::new();
        while payload != b"still on" {
            let mut head = [0; 9];
            timeout(PATIENCE, stream.read_exact(&mut head)).await.unwrap().unwrap();
            assert_ne!(head[3], GOAWAY);
            payload.resize(head[2].into(), 0);
            stream.read_exact(&mut payload).await.unwrap();
        }
    };
    let mut idle = connect(PREFACE_AND_SETTINGS).await;
    ping(&mut idle).await;
    // With one place for strangers, each new one ends the connections of all others.
    cluster.dev.node(0).unwrap().limit_strangers(1, Duration::from_millis(50));
    let _closed = timeout(PATIENCE, connect(b"PRI").await.read_to_end(&mut Vec::new())).await.expect("it is closed");
    ping(&mut idle).await;
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_new_store_is_on_the_node_with_the_port() {
        let mut cluster = Cluster::on_disk(3, 1).await;
        cluster.dev.stop_node(2).await;
        cluster.dev.configure(2, |config| config.etcd_listen = with_port().etcd_listen);
        cluster.dev.restart(2).await.unwrap();
        cluster.dev.healthy().await.unwrap();
        let (first, with_port) = (cluster.dev.node(0).unwrap().node().unwrap(), cluster.id_of(2));
        eventually("the first node knows of the port", async || {
            first
                .avoided_by_etcd(0)
                .iter()
                .map(|node| node.0)
                .eq([0, 1].map(|index| cluster.id_of(index)))
                .then_some(())
        })
        .await;
        cluster.create(v1::CreateKeyspaceRequest { name: "_etcd".into(), ..Default::default() }).await;
        assert_eq!(cluster.led("_etcd").await.leader, with_port);
    }
}
