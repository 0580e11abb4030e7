//! Named stores: how a client gets its own, what it cannot do to others, and nodes without a replica.

use super::{
    beside::post,
    operations::{grant, is, watch_of},
    restores::connected,
    support::{Caller, range, start, with_port},
};
use crate::{
    ports::access::add,
    support::{Cluster, eventually, virtual_time},
};
use futures_util::{TryStreamExt as _, future::join_all};
use meridian::{
    backup::{self, CreateOptions, Progress, RestoreOptions, Target},
    etcd::{
        Fault, Method,
        pb::{self, watch_request::RequestUnion},
    },
    node::config::NodeConfig,
    proto::v1::{self, Right},
};

/// Each node has a port for all stores, one for `a` and one for `b`.
async fn with_ports(nodes: usize, etcd_store_requests_per_s: Option<u64>) -> Cluster {
    let etcd_listen = ["", "=a", "=b"].map(|store| format!("127.0.0.1:0{store}").parse().unwrap()).into();
    Cluster::start_with(nodes, 1, NodeConfig { etcd_listen, etcd_store_requests_per_s, ..with_port() }).await
}

fn address(cluster: &Cluster, node: usize, port: usize) -> std::net::SocketAddr {
    cluster.dev.node(node).unwrap().etcd_ports()[port].address
}

/// Adds a user who may write a prefix of its store. Returns its headers.
pub(super) async fn tenant(cluster: &Cluster, name: &str, prefix: &'static str) -> Vec<(&'static str, String)> {
    let (client, keyspace) = (cluster.client().await, format!("_etcd.{name}"));
    cluster.create_split(&keyspace, &[], 1).await;
    let token = add(&client, name, &[(Right::Write, &keyspace, prefix)]).await;
    let user = client.admin().users().await.unwrap().into_iter().find(|user| user.name == name).unwrap();
    let change = v1::SetUserRequest { name: name.into(), was: user.version, user: Some(user), anyway: false };
    client.admin().set_etcd_user(change, Some(v1::EtcdUser { keyspace, ..Default::default() })).await.unwrap();
    vec![("token", token)]
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn tenants_share_no_key_revision_lease_or_quota() {
    let _time = virtual_time();
    let cluster = with_ports(1, None).await;
    let ([common, at_a, at_b], admin) =
        ([0, 1, 2].map(|port| Caller::of(address(&cluster, 0, port))), cluster.client().await.admin());
    assert!(at_a.put("k", "", 0).await.unwrap_err().message().contains("there is no store _etcd.a"));
    assert_eq!(post(address(&cluster, 0, 1), "/health", "", "").await.0, 503);
    assert_eq!(admin.etcd_stores().await.unwrap(), []);
    let a = Caller { headers: tenant(&cluster, "a", "").await, ..common.clone() };
    let b = Caller { headers: tenant(&cluster, "b", "").await, ..common.clone() };
    let (lease, mut ids) = (grant(&a, 600).await, std::collections::BTreeSet::new());
    for (writer, reader, value, lease) in [(&a, &at_a, "a", lease), (&b, &at_b, "b", 0), (&common, &common, "c", 0)] {
        assert_eq!(writer.put("k", value, lease).await.unwrap(), 2);
        let found = reader.read(range("k", "")).await.unwrap();
        assert!(found.kvs[0].value == value && ids.insert(found.header.unwrap().cluster_id));
    }
    let renew =
        async |by: &Caller| by.call::<pb::LeaseResponse>(Method::LeaseKeepAlive, pb::LeaseId { id: lease }).await;
    assert_eq!([renew(&a).await.unwrap().ttl, renew(&b).await.unwrap().ttl], [600, 0]);
    let intruder = Caller { headers: b.headers.clone(), ..at_a };
    is(intruder.read(range("k", "")).await, &Fault::DENIED);
    is(intruder.watch(watch_of("k", "", 0)).await.map(drop), &Fault::DENIED);
    is(renew(&intruder).await, &Fault::DENIED);
    assert_eq!(post(address(&cluster, 0, 1), "/metrics", &format!("token: {}\r\n", b.headers[0].1), "").await.0, 403);

    admin
        .set_quota(v1::SetQuotaRequest { keyspace: "_etcd.a".into(), bytes_max: Some(1), ..Default::default() })
        .await
        .unwrap();
    eventually("the use is counted", async || {
        (post(address(&cluster, 0, 1), "/health", "", "").await.0 == 503).then_some(())
    })
    .await;
    is(a.put("more", "", 0).await, &Fault::NO_SPACE);
    b.put("more", "", 0).await.unwrap();
    let listed =
        admin.etcd_stores().await.unwrap().into_iter().map(|store| (store.quota_bytes, store.figures.unwrap()));
    let listed: Vec<_> = listed.map(|(quota, of)| (quota, of.keys, of.revision, of.leases)).collect();
    assert_eq!(listed, [(0, 1, 2, 0), (1, 1, 2, 1), (2 << 30, 2, 3, 0)]);
    admin.drop_keyspace_now("_etcd.b").await.unwrap();
    assert_eq!(admin.quotas().await.unwrap().len(), 1, "the default quota is gone");
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_flood_waits_and_is_refused_only_in_its_own_store() {
    let _time = virtual_time();
    let cluster = with_ports(1, Some(1)).await;
    let [a, b] = [1, 2].map(|port| Caller::of(address(&cluster, 0, port)));
    for name in ["_etcd.a", "_etcd.b"] {
        cluster.create_split(name, &[], 1).await;
    }
    let refused = eventually("a put is refused", async || {
        let (flood, beside) = tokio::join!(join_all((0..50).map(|_| a.put("k", "", 0))), b.put("k", "", 0));
        beside.unwrap();
        flood.into_iter().find(Result::is_err)
    });
    is(refused.await, &Fault::TOO_MANY_REQUESTS);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_replica_serves_watches_and_long_replies() {
    let _time = virtual_time();
    let mut cluster = with_ports(2, None).await;
    let headers = tenant(&cluster, "a", "k").await;
    let member = cluster.index_of(cluster.led("_etcd.a").await.leader);
    let (caller, value) = (Caller { headers, ..Caller::of(address(&cluster, 1 - member, 1)) }, "v".repeat(500_000));
    let mut watching = caller.watch(watch_of("k", "l", 0)).await.unwrap();
    assert!(watching.next().await.unwrap().created);
    watching.send(RequestUnion::CreateRequest(watch_of("other", "", 0))).await;
    assert!(watching.next().await.unwrap().cancel_reason.contains("permission denied"));
    for n in 0..20 {
        let revision = caller.put(&format!("k{n:02}"), &value, 0).await.unwrap();
        let row = watching.next().await.unwrap().events.remove(0).kv.unwrap();
        assert!(row.mod_revision == revision && row.value == value);
    }
    for limit in [0, 13] {
        let asked = pb::RangeRequest { limit, ..range("k", "l") };
        let pages: Vec<pb::RangeStreamResponse> =
            caller.stream(Method::RangeStream, asked.clone()).await.try_collect().await.unwrap();
        let mut pages: Vec<_> = pages.into_iter().filter_map(|page| page.range_response).collect();
        let (kvs, whole) =
            (pages.iter().flat_map(|page| page.kvs.clone()).collect(), caller.read(asked).await.unwrap());
        assert!(whole.count == 20 && whole == pb::RangeResponse { kvs, ..pages.pop().unwrap() });
        assert!(pages.len() > 1 && pages.iter().all(|page| page.header.is_none()));
    }
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    assert_eq!(caller.call::<pb::DeleteRangeResponse>(Method::DeleteRange, delete).await.unwrap().prev_kvs.len(), 20);
    assert_eq!(watching.next().await.unwrap().events.len(), 20);
    assert_eq!(cluster.client().await.admin().etcd_stores().await.unwrap()[0].figures.unwrap().watchers, 1);
    let members = caller.call::<pb::MemberListResponse>(Method::MemberList, pb::Empty {}).await.unwrap().members;
    assert_eq!(members[0].client_ur_ls, [format!("http://{}", address(&cluster, member, 1))]);
    assert_eq!(post(address(&cluster, 1 - member, 1), "/readyz", "", "").await.0, 200);
    cluster.dev.kill(member);
    assert_eq!(watching.next().await.unwrap_err().code(), tonic::Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_store_is_restored_under_any_name_with_its_quota_users_and_roles() {
    let _time = virtual_time();
    let ((source, callers), copy) = (start(1).await, with_ports(1, None).await);
    let (headers, admin) = (tenant(&source, "a", "").await, source.client().await.admin());
    Caller { headers: headers.clone(), ..callers[0].clone() }.put("k", "v", 0).await.unwrap();
    callers[0].call::<pb::HeaderResponse>(Method::RoleAdd, pb::NameRequest { name: "r".into() }).await.unwrap();
    admin
        .set_quota(v1::SetQuotaRequest { keyspace: "_etcd.a".into(), bytes_max: Some(8 << 30), ..Default::default() })
        .await
        .unwrap();
    let (target, progress) = (Target::in_memory(), Progress::default());
    let options = CreateOptions { users: Some(admin.users_and_roles().await.unwrap()), ..CreateOptions::default() };
    let manifest = backup::create(&connected(&source).await, &target, &options, &progress).await.unwrap();
    let to = connected(&copy).await;
    let restore = async |old: &str| {
        let options =
            RestoreOptions { keyspaces: vec![old.into()], rename: Some("_etcd.b".into()), ..RestoreOptions::default() };
        backup::restore(&to, &target, &manifest, &options, &progress).await
    };
    assert!(restore("default").await.is_err());
    restore("_etcd.a").await.unwrap();
    backup::restore_users(&to, &manifest).await.unwrap();
    let (found, admin) = (Caller::of(address(&copy, 0, 2)).read(range("k", "")).await.unwrap(), to.client.admin());
    assert!(found.kvs[0].mod_revision == 2 && found.header.unwrap().revision > 1_000_000_000);
    assert!(admin.users_and_roles().await.unwrap().etcd_roles.contains_key("r"));
    admin.drop_keyspace("_etcd.b").await.unwrap();
    copy.admin(0)
        .await
        .restore_keyspace(v1::RestoreKeyspaceRequest { name: "_etcd.b".into(), new_name: "_etcd.a".into() })
        .await
        .unwrap();
    assert_eq!(
        Caller { headers, ..Caller::of(address(&copy, 0, 0)) }.read(range("k", "")).await.unwrap().kvs,
        found.kvs
    );
    assert_eq!(admin.etcd_stores().await.unwrap()[0].quota_bytes, 8 << 30);
}
