//! Quotas: a user at its limit is refused at every node, beside one that is not.

use crate::{
    ports::access::Closed,
    support::{Cluster, eventually, put, refusal, virtual_time},
};
use meridian::{
    client::{Client, ErrorKind, Outcome},
    proto::v1::{self, Right},
};
use tokio::time::Instant;

fn of_keyspace(name: &str) -> v1::SetQuotaRequest {
    v1::SetQuotaRequest { keyspace: name.into(), ..Default::default() }
}

fn of_user(name: &str) -> v1::SetQuotaRequest {
    v1::SetQuotaRequest { user: name.into(), ..Default::default() }
}

async fn user(closed: &Closed, name: &str, keyspaces: &[&str]) -> Client {
    for name in keyspaces {
        let create = v1::CreateKeyspaceRequest { name: (*name).into(), ..Default::default() };
        closed.admin.admin().create_keyspace(create).await.unwrap();
    }
    let grants: Vec<_> = keyspaces.iter().map(|name| (Right::Write, *name, "")).collect();
    closed.client().token(closed.add(name, &grants).await).connect().await.unwrap()
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_keyspace_at_its_limit_refuses_every_write_that_can_add_and_nothing_else() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("rows", &["5"], 3).await;
    let client = cluster.client().await;
    let rows = client.keyspace("rows");
    client.admin().set_quota(v1::SetQuotaRequest { rows_max: Some(10), ..of_keyspace("rows") }).await.unwrap();
    for key in 0..10 {
        rows.put(key.to_string(), "value").await.unwrap();
    }
    for index in 0..3 {
        let mut admin = cluster.admin(index).await;
        eventually("each node counts both partitions", async || {
            let quotas = admin.list_quotas(v1::ListQuotasRequest {}).await.unwrap().into_inner().quotas;
            ((quotas[0].rows, quotas[0].bytes) == (10, 60)).then_some(())
        })
        .await;
    }
    for index in 0..3 {
        let refused = refusal(cluster.kv(index).await.put(put("rows", "more", "v")).await);
        assert_eq!((refused.kind(), refused.outcome), (ErrorKind::QuotaExceeded, Some(Outcome::NotApplied)));
        assert!(refused.retry_after_ms > 0 && refused.message.contains("has 10 rows"), "{refused:?}");
    }
    assert_eq!(rows.increment("count", 1).await.unwrap_err().kind(), ErrorKind::QuotaExceeded);
    let both = client.transaction(async |tx| {
        tx.put(&client.keyspace("default"), "a", "1");
        tx.put(&rows, "b", "1");
        Ok::<_, meridian::client::Error>(())
    });
    assert_eq!(both.await.unwrap_err().kind(), ErrorKind::QuotaExceeded);
    assert!(client.keyspace("default").get("a").await.unwrap().is_none());
    client.keyspace("default").put("a", "1").await.unwrap();
    assert_eq!(rows.count(..).await.unwrap(), 10);
    rows.delete("0").await.unwrap();
    eventually("room after a delete", async || rows.put("more", "v").await.ok()).await;

    let bytes = client.admin().set_quota(v1::SetQuotaRequest { bytes_max: Some(9), ..of_keyspace("rows") }).await;
    assert_eq!(bytes.unwrap().rows_max, 10, "a limit that is left out stays");
    let none = v1::SetQuotaRequest { rows_max: Some(0), bytes_max: Some(0), ..of_keyspace("rows") };
    client.admin().set_quota(none).await.unwrap();
    rows.put("still more", "v").await.unwrap();
    assert_eq!(client.admin().quotas().await.unwrap(), []);
    for wrong in [of_keyspace("mistyped"), of_user("nobody"), of_keyspace("")] {
        client.admin().set_quota(v1::SetQuotaRequest { rows_max: Some(1), ..wrong }).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_at_its_limit_does_not_stop_another_and_cannot_raise_it() {
    let _time = virtual_time();
    let closed = Closed::start(3).await;
    let (loud, quiet) = (user(&closed, "loud", &["a", "b"]).await, user(&closed, "quiet", &["c"]).await);
    let limit = v1::SetQuotaRequest { bytes_max: Some(2_000), ..of_user("loud") };
    closed.admin.admin().set_quota(limit.clone()).await.unwrap();
    for keyspace in ["a", "b"] {
        loud.keyspace(keyspace).put("k", vec![0; 999]).await.unwrap();
    }
    let refused = eventually("both keyspaces count", async || loud.keyspace("a").put("k", vec![0; 999]).await.err());
    let refused = refused.await;
    assert!(refused.kind() == ErrorKind::QuotaExceeded && refused.to_string().contains("loud"), "{refused}");
    quiet.keyspace("c").put("k", vec![0; 5_000]).await.unwrap();
    assert_eq!(loud.admin().set_quota(limit).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(loud.admin().quotas().await.unwrap().len(), 1);
    assert_eq!(quiet.admin().quotas().await.unwrap(), [], "the quota of another user is not shown");
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_a_rate_are_refused_and_the_library_waits() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("slow", &[], 1).await;
    let (client, mut kv) = (cluster.client().await, cluster.kv(0).await);
    let began = Instant::now();
    client.admin().set_quota(v1::SetQuotaRequest { requests_per_s_max: Some(2), ..of_keyspace("slow") }).await.unwrap();
    let refused = eventually("a refusal", async || kv.put(put("slow", "k", "v")).await.err()).await;
    let refused = meridian::proto::error_of(&refused);
    assert_eq!((refused.kind(), refused.outcome), (ErrorKind::RateLimited, Some(Outcome::NotApplied)));
    assert!((10..=501).contains(&refused.retry_after_ms), "{refused:?}");
    for _ in 0..20 {
        kv.put(put("default", "k", "v")).await.unwrap();
    }
    for expected in 1..=2 {
        assert_eq!(client.keyspace("slow").increment("count", 1).await.unwrap().number, Some(expected));
    }
    client.keyspace("slow").get("count").await.unwrap();
    assert!(began.elapsed().as_millis() >= 1_500, "five requests were accepted, two of them at once");
}
