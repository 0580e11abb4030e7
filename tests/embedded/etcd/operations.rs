//! What an operator does with the store of etcd's API, and what happens to it: members, users, failures, backups.

use super::{
    beside::post,
    support::{Caller, bytes, on_disk, range, start},
};
use crate::{
    ports::access::add,
    rows::ordered::follow_until,
    support::{Cluster, PATIENCE, equal_digests, eventually, virtual_time},
};
use meridian::{
    backup::{self, Connected, CreateOptions, Progress, Report, RestoreOptions, Target, Timeline},
    etcd::{
        Fault, Method,
        pb::{self, watch_request::RequestUnion},
    },
    proto::v1::{self, Right},
};
use tempfile::TempDir;
use tonic::Status;

pub(super) fn is<T: std::fmt::Debug>(result: Result<T, Status>, fault: &Fault) {
    let status = result.unwrap_err();
    assert_eq!((status.code() as u8, status.message()), (fault.code, &*fault.message));
}

pub(super) fn watch_of(key: &str, range_end: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: bytes(key), range_end: bytes(range_end), start_revision, ..Default::default() }
}

pub(super) async fn grant(caller: &Caller, ttl: i64) -> i64 {
    caller.call::<pb::LeaseResponse>(Method::LeaseGrant, pb::LeaseGrantRequest { ttl, id: 0 }).await.unwrap().id
}

#[tokio::test(start_paused = true)]
async fn only_nodes_with_a_replica_are_members_but_all_are_ready() {
    let _time = virtual_time();
    let (cluster, callers) = start(4).await;
    for (count, caller) in (1..).zip(&callers) {
        caller.put(&count.to_string(), "", 0).await.unwrap();
        assert_eq!(caller.read(range("\0", "\0")).await.unwrap().count, count);
    }
    cluster.followed("_etcd").await;
    let members = callers[0].call::<pb::MemberListResponse>(Method::MemberList, pb::Empty {}).await.unwrap().members;
    assert_eq!(members.len(), 3);
    for (index, (caller, address)) in callers.iter().zip(cluster.dev.etcd_addresses()).enumerate() {
        let status = caller.call::<pb::StatusResponse>(Method::Status, pb::Empty {}).await.unwrap();
        assert_eq!(status.header.unwrap().member_id, cluster.id_of(index));
        if let Some(member) = members.iter().find(|member| member.id == cluster.id_of(index)) {
            assert_eq!(member.client_ur_ls, [format!("http://{address}")]);
        }
        caller.watch(watch_of("1", "", 1)).await.unwrap();
        assert_eq!(post(address, "/readyz", "", "").await.0, 200);
        assert_eq!(post(address, "/health", "", "").await.0, 200);
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn without_a_quorum_calls_that_require_a_leader_fail() {
    let _time = virtual_time();
    let (mut cluster, mut callers) = start(3).await;
    callers[0].put("a", "1", 0).await.unwrap();
    equal_digests(&cluster, cluster.followed("_etcd").await.id, 3).await;
    callers[0].headers.push(("hasleader", "true".into()));
    let mut watching = callers[0].watch(watch_of("a", "", 0)).await.unwrap();
    assert!(watching.next().await.unwrap().created);
    (1..3).for_each(|index| cluster.dev.kill(index));
    is(watching.next().await, &Fault::NO_LEADER);
    is(callers[0].put("a", "2", 0).await, &Fault::NO_LEADER);
    let stale = pb::RangeRequest { serializable: true, ..range("a", "") };
    is(callers[0].read(stale.clone()).await, &Fault::NO_LEADER);
    callers[0].headers.clear();
    assert_eq!(callers[0].read(stale).await.unwrap().count, 1);
    let (status, health) = post(cluster.dev.etcd_addresses()[0], "/health", "", "").await;
    assert_eq!((status, health["health"].as_str()), (503, Some("false")));
    for (path, status) in [("/readyz", 503), ("/health?serializable=true", 200), ("/livez", 200)] {
        assert_eq!(post(cluster.dev.etcd_addresses()[0], path, "", "").await.0, status, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_list_shows_one_revision_and_a_large_revision_comes_in_fragments() {
    let _time = virtual_time();
    let (_cluster, callers) = start(1).await;
    let (caller, value) = (&callers[0], "v".repeat(400));
    for first in (0..6_400).step_by(128) {
        let put = |n| pb::PutRequest { key: format!("{n:05}").into(), value: bytes(&value), ..Default::default() };
        let success =
            (first..first + 128).map(|n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) });
        caller
            .call::<pb::TxnResponse>(Method::Txn, pb::TxnRequest { success: success.collect(), ..Default::default() })
            .await
            .unwrap();
    }
    let mut watching = caller
        .watch(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..watch_of("\0", "\0", 0) })
        .await
        .unwrap();
    let revision = watching.next().await.unwrap().header.unwrap().revision;
    let all = pb::DeleteRangeRequest { key: bytes("\0"), range_end: bytes("\0"), prev_kv: false };
    assert_eq!(caller.call::<pb::DeleteRangeResponse>(Method::DeleteRange, all).await.unwrap().deleted, 6_400);
    let (first, second) = (watching.next().await.unwrap(), watching.next().await.unwrap());
    assert_eq!((first.fragment, second.fragment, first.events.len() + second.events.len()), (true, false, 6_400));
    for limit in [0, 500] {
        let listed = caller.read(pb::RangeRequest { revision, limit, ..range("\0", "\0") }).await.unwrap();
        assert_eq!(
            (listed.count, listed.kvs.len(), listed.more),
            (6_400, if limit == 0 { 6_400 } else { 500 }, limit > 0)
        );
    }
    is(caller.put("a", &"v".repeat(3 << 19), 0).await, &Fault::TOO_LARGE);
}

#[tokio::test(start_paused = true)]
async fn users_have_their_grants_on_the_store() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    let (admin, anybody) = (cluster.client().await, &callers[0]);
    let log_in = async |name: &str, password: &str| {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let token = anybody.call::<pb::AuthenticateResponse>(Method::Authenticate, request).await?.token;
        Ok(Caller { headers: vec![("token", token)], ..anybody.clone() })
    };
    is(log_in("root", "secret").await.map(drop), &Fault::AUTH_NOT_ENABLED);
    let shared_lease = grant(anybody, 600).await;
    anybody.put("other", "", shared_lease).await.unwrap();
    let token = add(&admin, "app", &[(Right::Write, "_etcd", "app/"), (Right::Read, "_etcd", "all/")]).await;
    let (stranger, root) = (
        add(&admin, "stranger", &[(Right::Write, "default", "")]).await,
        add(&admin, "root", &[(Right::Admin, "*", "")]).await,
    );
    is(log_in("root", &token).await.map(drop), &Fault::AUTH_FAILED);
    is(log_in("stranger", &stranger).await.unwrap().read(range("app/a", "")).await, &Fault::DENIED);
    let app = log_in("app", &token).await.unwrap();
    app.put("app/a", "", grant(&app, 600).await).await.unwrap();
    app.read(range("all/", "all0")).await.unwrap();
    is(app.put("all/a", "", 0).await, &Fault::DENIED);
    is(app.read(range("app/", "\0")).await, &Fault::DENIED);
    let peek = pb::TxnRequest {
        compare: vec![pb::Compare { key: bytes("other"), ..Default::default() }],
        ..Default::default()
    };
    is(app.call::<pb::TxnResponse>(Method::Txn, peek).await, &Fault::DENIED);
    is(app.call::<pb::HeaderResponse>(Method::Compact, pb::CompactionRequest { revision: 2 }).await, &Fault::DENIED);
    is(app.call::<pb::HeaderResponse>(Method::LeaseRevoke, pb::LeaseId { id: shared_lease }).await, &Fault::DENIED);
    let keys = pb::LeaseTimeToLiveRequest { id: shared_lease, keys: true };
    is(app.call::<pb::LeaseTimeToLiveResponse>(Method::LeaseTimeToLive, keys).await, &Fault::DENIED);
    let (status, _) = post(
        cluster.dev.etcd_addresses()[0],
        "/v3/kv/range",
        &format!("authorization: {token}\r\n"),
        r#"{"key":"YXBwL2E="}"#,
    )
    .await;
    assert_eq!(status, 200);

    let mut watching = app.watch(watch_of("other", "", 1)).await.unwrap();
    assert!(watching.next().await.unwrap().cancel_reason.ends_with("permission denied"));
    watching.send(RequestUnion::CreateRequest(watch_of("app/", "app0", 0))).await;
    assert!(!watching.next().await.unwrap().canceled);
    let was = admin.admin().users().await.unwrap().iter().find(|user| user.name == "app").unwrap().version;
    admin.admin().set_user(v1::SetUserRequest { name: "app".into(), was, ..Default::default() }).await.unwrap();
    log_in("root", &root).await.unwrap().put("app/secret", "", 0).await.unwrap();
    is(watching.next().await, &Fault::INVALID_TOKEN);
}

#[tokio::test(start_paused = true)]
async fn the_ordinary_api_reads_the_store_but_neither_writes_nor_splits_it() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    callers[0].put("a", "1", 0).await.unwrap();
    let client = cluster.client().await;
    let store = client.keyspace("_etcd");
    assert!(store.get("a").await.unwrap().unwrap().value.ends_with(b"1"));
    for refused in [store.put("b", "2").await.map(drop), store.delete("a").await.map(drop)] {
        assert!(refused.unwrap_err().to_string().contains("etcdctl"));
    }
    let partition = cluster.led("_etcd").await.id;
    let split = v1::SplitPartitionRequest { keyspace: "_etcd".into(), partition, at: bytes("m") };
    assert!(cluster.admin(0).await.split_partition(split).await.unwrap_err().message().contains("one partition"));
    assert_eq!(client.admin().advance_etcd(80_000_000).await.unwrap(), 80_000_000);
    assert_eq!(client.admin().advance_etcd(5).await.unwrap(), 80_000_000);
    assert!(client.admin().advance_etcd(1 << 53).await.unwrap_err().to_string().contains("can only count"));
    assert_eq!(callers[0].put("a", "2", 0).await.unwrap(), 80_000_001);
    is(callers[0].read(pb::RangeRequest { revision: 2, ..range("a", "") }).await, &Fault::COMPACTED);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_store_is_not_replaced_by_an_empty_one() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    callers[0].put("a", "1", 0).await.unwrap();
    let mut admin = cluster.admin(0).await;
    admin.drop_keyspace(v1::DropKeyspaceRequest { name: "_etcd".into(), now: false }).await.unwrap();
    assert!(callers[0].read(range("a", "")).await.unwrap_err().message().contains("keyspace restore _etcd"));
    let restore = |new_name: &str| v1::RestoreKeyspaceRequest { name: "_etcd".into(), new_name: new_name.into() };
    assert!(admin.restore_keyspace(restore("other")).await.unwrap_err().message().contains("only be restored as"));
    admin.restore_keyspace(restore("_etcd")).await.unwrap();
    assert_eq!(callers[0].put("a", "2", 0).await.unwrap(), 3);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn incremental_backups_and_followed_changes_restore_the_store() {
    let _time = virtual_time();
    let ((cluster, callers), target, progress) = (start(1).await, Target::in_memory(), Progress::default());
    let connected =
        async |cluster: &Cluster| Connected { client: cluster.client().await, deadline: PATIENCE, patience: PATIENCE };
    let (caller, source) = (&callers[0], connected(&cluster).await);
    for key in ["a", "b", "c", "d", "leased1", "leased2"] {
        caller.put(key, "old", 0).await.unwrap();
    }
    backup::create(&source, &target, &CreateOptions::default(), &progress).await.unwrap();
    // Kubernetes compacts all the time. That must not take the changes from backups.
    let change = async |put, deleted, leased| {
        let delete = pb::DeleteRangeRequest { key: bytes(deleted), ..Default::default() };
        caller.call::<pb::DeleteRangeResponse>(Method::DeleteRange, delete).await.unwrap();
        caller.put(leased, "new", grant(caller, 600).await).await.unwrap();
        let compact = pb::CompactionRequest { revision: caller.put(put, "new", 0).await.unwrap() };
        caller.call::<pb::HeaderResponse>(Method::Compact, compact).await.unwrap();
        let mut keys = caller.read(range("\0", "\0")).await.unwrap().kvs;
        keys.retain(|key| key.lease == 0);
        keys
    };
    let restore = async || {
        let (fresh, callers) = start(1).await;
        let saved = Timeline::read(&target).await.unwrap().open(&target, (None, None), None).await.unwrap();
        backup::restore(&connected(&fresh).await, &target, &saved, &RestoreOptions::default(), &progress)
            .await
            .unwrap();
        callers[0].read(range("\0", "\0")).await.unwrap().kvs
    };
    let expected = change("a", "b", "leased1").await;
    let incremental = backup::create(&source, &target, &CreateOptions::default(), &progress).await.unwrap();
    assert_ne!(incremental.summary.id, incremental.summary.full);
    assert_eq!(restore().await, expected);

    let expected = change("c", "d", "leased2").await;
    let last = source.client.keyspace("_etcd").get("c").await.unwrap().unwrap().version;
    let is_stored = |report: &Report| matches!(report, Report::Changes { to, .. } if to.version >= last);
    let reports = follow_until(&source, &target, is_stored).await;
    assert!(reports.iter().all(|report| matches!(report, Report::Changes { .. })), "{reports:?}");
    assert_eq!((expected.len(), restore().await), (2, expected));
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_stream_with_the_most_watches_gives_each_its_events_and_refuses_one_more() {
    const WATCHES: i64 = 65_536;
    let _time = virtual_time();
    let (_cluster, callers) = start(1).await;
    let of = |id: i64| watch_of(&id.to_string(), "", 0);
    let mut watching = callers[0].watch(of(0)).await.unwrap();
    assert!(watching.next().await.unwrap().created);
    for first in (1..=WATCHES).step_by(32) {
        for id in first..first + 32 {
            watching.send(RequestUnion::CreateRequest(of(id))).await;
        }
        for id in first..first + 32 {
            assert_eq!(watching.next().await.unwrap().watch_id, if id < WATCHES { id } else { -1 });
        }
    }
    for id in [0, WATCHES - 1, 7, 7] {
        let revision = callers[0].put(&id.to_string(), "", 0).await.unwrap();
        watching.send(RequestUnion::ProgressRequest(pb::Empty {})).await;
        let (change, progress) = (watching.next().await.unwrap(), watching.next().await.unwrap());
        assert_eq!((change.watch_id, change.events.len()), (id, 1));
        assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, revision));
    }
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn revisions_history_and_leases_outlive_a_restart_of_all_nodes() {
        let (mut cluster, callers) = on_disk(3).await;
        let (long, short) = (grant(&callers[0], 600).await, grant(&callers[0], 1).await);
        for (key, value, lease) in [("a", "1", 0), ("a", "2", long), ("b", "ends", short)] {
            callers[1].put(key, value, lease).await.unwrap();
        }
        let mut quiet =
            callers[2].watch(pb::WatchCreateRequest { progress_notify: true, ..watch_of("z", "", 0) }).await.unwrap();
        while quiet.next().await.unwrap().header.unwrap().revision < 5 {}
        assert_eq!(callers[0].read(range("b", "")).await.unwrap().count, 0, "revision 5 is the end of the short lease");
        let put = |key| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: bytes(key),
                ..Default::default()
            })),
        };
        let unsorted = pb::TxnRequest { success: ["e", "c", "d"].map(put).into(), ..Default::default() };
        callers[0].call::<pb::TxnResponse>(Method::Txn, unsorted).await.unwrap();
        let store = cluster.led("_etcd").await.id;
        equal_digests(&cluster, store, 3).await;
        for index in 0..3 {
            let replica =
                cluster.dev.node(index).unwrap().node().unwrap().partition(meridian::key::PartitionId(store)).unwrap();
            replica.group().snapshot_now(tokio::time::Instant::now() + PATIENCE).await.unwrap();
        }
        (0..3).for_each(|index| cluster.dev.kill(index));
        for index in 0..3 {
            cluster.dev.restart(index).await.unwrap();
        }
        let old = eventually("a leader", async || {
            callers[0].read(pb::RangeRequest { revision: 2, ..range("a", "") }).await.ok()
        })
        .await;
        assert_eq!((old.kvs[0].value.as_ref(), old.header.unwrap().revision), (b"1".as_slice(), 6));
        let mut watching = callers[0].watch(watch_of("\0", "\0", 1)).await.unwrap();
        assert!(watching.next().await.unwrap().created);
        let events = watching.next().await.unwrap().events;
        assert_eq!(events.into_iter().flat_map(|event| event.kv.unwrap().key).collect::<Vec<_>>(), b"aabbecd");
        let revoked =
            callers[0].call::<pb::HeaderResponse>(Method::LeaseRevoke, pb::LeaseId { id: long }).await.unwrap();
        assert_eq!(revoked.header.unwrap().revision, 7);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backup_restores_keys_with_their_revisions_and_ends_old_watches() {
        let ((cluster, callers), (fresh, fresh_callers), folder) =
            (start(1).await, start(1).await, TempDir::new().unwrap());
        let caller = &callers[0];
        for (key, value, lease) in
            [("a", "1", 0), ("b", "1", 0), ("a", "2", 0), ("event", "", grant(caller, 600).await)]
        {
            caller.put(key, value, lease).await.unwrap();
        }
        // Both are beyond the limits of other keyspaces.
        caller.put(&"a".repeat(64 << 10), &"v".repeat(1_400 << 10), 0).await.unwrap();
        let saved = caller.read(range("a", "c")).await.unwrap().kvs;
        let connected = async |cluster: &Cluster| Connected {
            client: cluster.client().await,
            deadline: PATIENCE,
            patience: PATIENCE,
        };
        let (target, progress) = (Target::open(folder.path().to_str().unwrap(), true).unwrap(), Progress::default());
        let manifest =
            backup::create(&connected(&cluster).await, &target, &CreateOptions::default(), &progress).await.unwrap();

        backup::restore(&connected(&fresh).await, &target, &manifest, &RestoreOptions::default(), &progress)
            .await
            .unwrap();
        let restored = fresh_callers[0].read(range("\0", "\0")).await.unwrap();
        assert!(restored.kvs == saved && restored.header.unwrap().revision > 1_000_000_006);

        let delete = pb::DeleteRangeRequest { key: bytes("b"), ..Default::default() };
        caller.call::<pb::DeleteRangeResponse>(Method::DeleteRange, delete).await.unwrap();
        let mut watching = caller.watch(watch_of("b", "", 0)).await.unwrap();
        assert!(watching.next().await.unwrap().created);
        let missing = RestoreOptions { missing: true, ..RestoreOptions::default() };
        backup::restore(&connected(&cluster).await, &target, &manifest, &missing, &progress).await.unwrap();
        assert!(watching.next().await.unwrap().compact_revision > 7);
        assert_eq!(caller.read(range("a", "c")).await.unwrap().kvs, saved);
    }
}
