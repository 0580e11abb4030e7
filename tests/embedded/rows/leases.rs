//! Times to live, leases and locks.

use crate::support::{Cluster, PATIENCE, eventually, virtual_time};
use meridian::{
    client::{Client, Error, ErrorKind, Keyspace, Outcome, Transaction},
    env::{self, Clock as _},
    key::PartitionId,
    proto::v1,
};
use std::{future::IntoFuture as _, time::Duration};

const SECOND: Duration = Duration::from_secs(1);

/// A client that waits until there is a leader again.
async fn client(cluster: &Cluster) -> Client {
    Client::builder(cluster.dev.addresses()).deadline(PATIENCE).connect().await.unwrap()
}

/// A request that waits until there is a leader again.
fn patient<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(PATIENCE);
    request
}

async fn has(rows: &Keyspace, key: &str) -> bool {
    rows.get(key).await.unwrap().is_some()
}

async fn gone(rows: &Keyspace, key: &str) {
    eventually("the row ends", async || (!has(rows, key).await).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_row_with_a_time_to_live_ends_without_another_write() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let rows = client(&cluster).await.keyspace("default");
    rows.put("stays", "1").await.unwrap();
    let now_ms = env::clock().wall_ms();
    rows.put("ends", "1").ttl(SECOND).await.unwrap();
    rows.put("later", "1").ttl(1_000 * SECOND).await.unwrap();
    let (row, expiry) = rows.get("later").with_expiry().await.unwrap().unwrap();
    assert_eq!((row.value, expiry.lease), ("1".into(), 0));
    let left_ms = expiry.at_unix_ms.unwrap() - now_ms;
    assert!((900_000..1_100_000).contains(&left_ms), "{left_ms}");
    assert_eq!(rows.get("stays").with_expiry().await.unwrap().unwrap().1.at_unix_ms, None);
    gone(&rows, "ends").await;
    assert!(has(&rows, "stays").await && has(&rows, "later").await);
    // The keyspace's partition is the only one, and its replicas are equal.
    let partition = cluster.led("default").await.id;
    crate::support::equal_digests(&cluster, partition, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_later_put_decides_whether_a_row_ends() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let rows = client(&cluster).await.keyspace("default");
    for key in ["put", "count"] {
        rows.put(key, "1").ttl(1_000 * SECOND).await.unwrap();
    }
    let ends = async |key| rows.get(key).with_expiry().await.unwrap().unwrap().1.at_unix_ms.is_some();
    rows.put("put", "2").await.unwrap();
    rows.increment("count", 1).await.unwrap();
    assert!(!ends("put").await && ends("count").await);
    let refused = rows.put("put", "2").ttl(Duration::MAX).await.unwrap_err();
    assert_eq!((refused.kind(), refused.field()), (ErrorKind::InvalidField, "ttl_ms"));
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn rows_stay_as_long_as_their_lease_is_renewed() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    let client = client(&cluster).await;
    let rows = client.keyspace("default");
    let lease = client.lease(3 * SECOND).await.unwrap();
    rows.put("node", "here").lease(&lease).await.unwrap();
    let (_, expiry) = rows.get("node").with_expiry().await.unwrap().unwrap();
    assert_eq!(expiry.lease, lease.id());
    // The leader of the row is lost. The lease lasts longer than it would without being renewed.
    cluster.kill_leader("default").await;
    for _ in 0..70 {
        tokio::time::sleep(SECOND / 10).await;
        assert!(has(&rows, "node").await);
    }
    lease.revoke().await.unwrap();
    gone(&rows, "node").await;
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_nobody_renews_ends_and_takes_its_rows_with_it() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let rows = client(&cluster).await.keyspace("default");
    // As a program in another language does it, without the library.
    let mut kv = cluster.kv(0).await;
    let grant = v1::LeaseRequest { ttl_ms: 1_000, ..Default::default() };
    let lease = eventually("a put before the end of its lease", async || {
        let lease = kv.lease(patient(grant)).await.unwrap().into_inner();
        let put = v1::PutRequest { key: "k".into(), value: "v".into(), lease: lease.id, ..Default::default() };
        kv.put(patient(put)).await.is_ok().then_some(lease)
    })
    .await;
    gone(&rows, "k").await;
    let renew = v1::LeaseRequest { id: lease.id, ..Default::default() };
    assert_eq!(kv.lease(patient(renew)).await.unwrap().into_inner().ttl_ms, 0, "the lease has ended");
    let late = v1::PutRequest { key: "late".into(), lease: lease.id, ..Default::default() };
    assert_eq!(crate::support::refusal(kv.put(patient(late)).await).kind().as_str(), "LEASE_ENDED");
    let wrong = v1::LeaseRequest { ttl_ms: 10, ..Default::default() };
    assert!(kv.lease(wrong).await.unwrap_err().message().contains("1000 to 86400000"));
}

#[tokio::test(start_paused = true)]
async fn all_rows_of_a_revoked_lease_go_away_however_many_they_are() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = client(&cluster).await;
    let rows = client.keyspace("default");
    // Without the message that the lease has ended, its rows would stay for an hour.
    let lease = client.lease(3_600 * SECOND).await.unwrap();
    let puts = (0..2_500).map(|n| rows.put(format!("{n:04}"), "").lease(&lease).into_future());
    futures_util::future::try_join_all(puts).await.unwrap();
    rows.put("stays", "").await.unwrap();
    lease.revoke().await.unwrap();
    eventually("the rows end", async || (rows.count(..).await.unwrap() == 1).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn only_one_program_holds_a_lock() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let client = client(&cluster).await;
    let rows = client.keyspace("default");
    let add = async |client: Client| -> Result<(), Error> {
        let lease = client.lease(60 * SECOND).await?;
        for _ in 0..5 {
            let guard = client.lock("lock", &lease).await?;
            // Without the lock, two programs would read the same number.
            let row = client.keyspace("default").get("sum").await?;
            let sum: u32 = row.map_or(0, |row| std::str::from_utf8(&row.value).unwrap().parse().unwrap());
            client.keyspace("default").put("sum", (sum + 1).to_string()).await?;
            guard.unlock().await?;
        }
        Ok(())
    };
    let all = [add(client.clone()), add(client.clone()), add(client.clone())];
    for done in futures_util::future::join_all(all).await {
        done.unwrap();
    }
    assert_eq!(rows.get("sum").await.unwrap().unwrap().value, "15");

    let lease = client.lease(60 * SECOND).await.unwrap();
    let guard = client.lock("lock", &lease).holder("the first").await.unwrap();
    assert!(guard.is_held() && guard.version() > 0 && guard.key() == "lock");
    let other = client.lease(60 * SECOND).await.unwrap();
    let refused = client.lock("lock", &other).within(Duration::ZERO).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::DeadlineExceeded);
    assert!(refused.to_string().contains("the first"), "{refused}");
    drop(guard);
    client.lock("lock", &other).within(PATIENCE).await.unwrap().unlock().await.unwrap();
    // The holder loses its lease, and does not know it. So its transaction must fail.
    let guard = client.lock("lock", &lease).await.unwrap();
    let write = |t: Transaction| {
        t.require_lock(&guard);
        t.put(&rows, "sum", "by the holder");
        async { Ok(()) }
    };
    client.transaction(write).await.unwrap();
    lease.revoke().await.unwrap();
    let next = client.lock("lock", &other).within(PATIENCE).await.unwrap();
    let refused = client.transaction(write).await.unwrap_err();
    assert_eq!((refused.kind(), refused.outcome()), (ErrorKind::RequirementFailed, Some(Outcome::NotApplied)));
    next.unlock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_attempt_leaves_no_lock_behind() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let client = client(&cluster).await;
    let (lease, other) = (client.lease(600 * SECOND).await.unwrap(), client.lease(600 * SECOND).await.unwrap());
    for microseconds in (0..4_000).step_by(100) {
        // The time is over before, while or after the row is written.
        let time = Duration::from_micros(microseconds);
        let taken = tokio::time::timeout(time, client.lock("lock", &lease).into_future()).await;
        drop(taken);
        client.lock("lock", &other).within(PATIENCE).await.unwrap().unlock().await.unwrap();
    }
    assert!(lease.is_valid());
    let revoked = lease.clone();
    revoked.revoke().await.unwrap();
    assert!(!lease.is_valid());
    lease.ended().await;
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_rows_of_a_revoked_lease_go_away_although_their_partition_was_busy() {
        let cluster = Cluster::start(1, 1).await;
        let client = client(&cluster).await;
        let rows = client.keyspace("default");
        let lease = client.lease(3_600 * SECOND).await.unwrap();
        rows.put("held", "").lease(&lease).await.unwrap();
        cluster.create_split("free", &[], 1).await;
        let free = client.keyspace("free");
        free.put("held", "").lease(&lease).await.unwrap();
        let id = PartitionId(cluster.led("default").await.id);
        let partition = cluster.dev.node(0).unwrap().node().unwrap().partition(id).unwrap();
        let (began, has_begun) = tokio::sync::oneshot::channel();
        let (end, has_ended) = std::sync::mpsc::channel::<()>();
        // A long read makes the replica busy, as a long entry does.
        let long_read = env::spawn(async move {
            let work = move |_: &_| {
                began.send(()).unwrap();
                has_ended.recv_timeout(PATIENCE).unwrap();
            };
            partition.group().read_long(work).await;
        });
        has_begun.await.unwrap();
        lease.revoke().await.unwrap();
        // When the row in the other partition is gone, the node has looked for the rows of the lease.
        gone(&free, "held").await;
        end.send(()).unwrap();
        long_read.await.unwrap();
        gone(&rows, "held").await;
    }
}
