//! The services `Lock` and `Election`.

use super::{
    operations::grant,
    support::{Caller, RealEtcd, bytes, range, start},
};
use crate::support::{PATIENCE, eventually, virtual_time};
use meridian::etcd::{
    Fault, Method,
    pb::{
        self,
        compare::{CompareTarget, TargetUnion},
        request_op::Request as Op,
    },
};
use std::time::Duration;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};
use tonic::{Code, Status};

fn lock(caller: &Caller, lease: i64) -> JoinHandle<Result<pb::LockResponse, Status>> {
    let (caller, asked) = (caller.clone(), pb::CampaignRequest { name: "l".into(), lease, ..Default::default() });
    meridian::env::spawn(async move { timeout(PATIENCE, caller.call(Method::Lock, asked)).await.unwrap() })
}

/// Waits until the candidates for the lock were written this often.
async fn until_versions(caller: &Caller, versions: &[i64]) {
    let found = async || caller.read(range("l/", "l0")).await.unwrap().kvs.into_iter().map(|row| row.version);
    eventually("the candidates", async || found().await.eq(versions.iter().copied()).then_some(())).await;
}

async fn locks_and_elections(caller: &Caller) {
    let [a, b, c] = [grant(caller, 600).await, grant(caller, 600).await, grant(caller, 600).await];
    let key = lock(caller, a).await.unwrap().unwrap().key;
    assert_eq!(key, format!("l/{a:x}"));
    assert_eq!(lock(caller, a).await.unwrap().unwrap().key, key);
    let unknown = lock(caller, 77).await.unwrap().unwrap_err();
    assert_eq!((unknown.code(), unknown.message()), (Code::Unknown, &*Fault::LEASE_NOT_FOUND.message));
    let leaving = lock(caller, b);
    until_versions(caller, &[1, 1]).await;
    let waiting = lock(caller, c);
    until_versions(caller, &[1, 1, 1]).await;
    leaving.abort();
    until_versions(caller, &[1, 1]).await;
    let unlocked: pb::HeaderResponse = caller.call(Method::Unlock, pb::UnlockRequest { key }).await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().header.unwrap().revision, unlocked.header.unwrap().revision);

    let name = || pb::LeaderRequest { name: "e".into() };
    let leader = async || caller.call::<pb::LeaderResponse>(Method::Leader, name()).await;
    let campaign = async |lease, value| {
        let asked = pb::CampaignRequest { name: "e".into(), lease, value: bytes(value) };
        caller.call::<pb::CampaignResponse>(Method::Campaign, asked).await.unwrap().leader
    };
    assert_eq!(leader().await.unwrap_err().message(), "election: no leader");
    let first = pb::ProclaimRequest { leader: campaign(a, "1").await, value: "2".into() };
    let of_first = async |method| caller.call::<pb::HeaderResponse>(method, first.clone()).await;
    let mut observed = caller.stream::<pb::LeaderResponse>(Method::Observe, name()).await;
    let mut next = async || timeout(PATIENCE, observed.message()).await.unwrap().unwrap().unwrap().kv.unwrap().value;
    assert_eq!(next().await, "1");
    of_first(Method::Proclaim).await.unwrap();
    tokio::join!(campaign(b, "3"), of_first(Method::Resign)).1.unwrap();
    assert_eq!([next().await, next().await, leader().await.unwrap().kv.unwrap().value], ["2", "3", "3"]);
    assert_eq!(of_first(Method::Proclaim).await.unwrap_err().message(), "election: not leader");
}

#[tokio::test(start_paused = true)]
async fn candidates_win_in_turn_and_leave_with_their_calls_or_leases() {
    let _time = virtual_time();
    let (_cluster, callers) = start(1).await;
    let caller = &callers[0];
    locks_and_elections(caller).await;
    let lease = grant(caller, 600).await;
    let waiting = lock(caller, lease);
    until_versions(caller, &[1, 1]).await;
    caller.call::<pb::HeaderResponse>(Method::LeaseRevoke, pb::LeaseId { id: lease }).await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap_err().message(), "mutex: session is expired");

    let asked = pb::CampaignRequest { name: "p".into(), lease: grant(caller, 600).await, value: "1".into() };
    let leader = caller.call::<pb::CampaignResponse>(Method::Campaign, asked.clone()).await.unwrap().leader.unwrap();
    let without_lease = pb::ProclaimRequest { leader: Some(pb::LeaderKey { lease: 0, ..leader }), value: "2".into() };
    caller.call::<pb::HeaderResponse>(Method::Proclaim, without_lease).await.unwrap();
    let found = caller.read(range("p/", "p0")).await.unwrap().kvs.remove(0);
    assert_eq!((found.value, found.lease), ("2".into(), asked.lease));
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_gives_up_a_second_call_keeps_the_lock() {
    let _time = virtual_time();
    let (_cluster, callers) = start(1).await;
    let caller = &callers[0];
    let [holder, other] = [grant(caller, 600).await, grant(caller, 600).await];
    let key = lock(caller, holder).await.unwrap().unwrap().key;
    let keys = async || caller.read(range("l/", "l0")).await.unwrap().count;
    let leaving = lock(caller, other);
    eventually("the other client waits", async || (keys().await == 2).then_some(())).await;
    for tries in 0..60 {
        let repeated = lock(caller, holder);
        sleep(Duration::from_micros(tries % 20 * 300)).await;
        repeated.abort();
    }
    leaving.abort();
    eventually("the other client has left", async || (keys().await == 1).then_some(())).await;
    assert_eq!(caller.read(range("l/", "l0")).await.unwrap().kvs[0].key, key);
}

/// The test sends the two requests with which a call without a ticket creates its key, and removes it when its client leaves.
#[tokio::test(start_paused = true)]
async fn a_call_without_a_ticket_cannot_remove_its_key_once_another_call_has_won_with_it() {
    let _time = virtual_time();
    let (_cluster, callers) = start(1).await;
    let caller = &callers[0];
    let [holder, other] = [grant(caller, 600).await, grant(caller, 600).await];
    let key = bytes(&format!("l/{holder:x}"));
    let put = Op::RequestPut(pb::PutRequest { key: key.clone(), lease: holder, prev_kv: true, ..Default::default() });
    let creation = pb::TxnRequest { success: vec![pb::RequestOp { request: Some(put) }], ..Default::default() };
    let created = caller.call::<pb::TxnResponse>(Method::Txn, creation).await.unwrap().header.unwrap().revision;

    assert_eq!(lock(caller, holder).await.unwrap().unwrap().key, key);
    let waiting = lock(caller, other);
    until_versions(caller, &[2, 1]).await;

    let is_unchanged = pb::Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(created)),
        ..Default::default()
    };
    let delete = Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() });
    let success = vec![pb::RequestOp { request: Some(delete) }];
    let removal = pb::TxnRequest { compare: vec![is_unchanged], success, ..Default::default() };
    assert!(!caller.call::<pb::TxnResponse>(Method::Txn, removal).await.unwrap().succeeded);
    assert!(!waiting.is_finished());

    caller.call::<pb::HeaderResponse>(Method::Unlock, pb::UnlockRequest { key }).await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().key, format!("l/{other:x}"));
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs etcd"]
    async fn etcd_passes_the_same_steps() {
        let etcd = RealEtcd::start().await;
        locks_and_elections(&Caller::of(etcd.address)).await;
    }
}
