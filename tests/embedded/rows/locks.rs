//! What the holder of a lock is told.

use crate::support::{Cluster, PATIENCE, virtual_time};
use meridian::client::{Client, ErrorKind};
use std::time::Duration;

const LEASE: Duration = Duration::from_secs(600);

#[tokio::test(start_paused = true)]
async fn a_holder_learns_that_the_row_of_its_lock_was_deleted_or_overwritten() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = Client::builder(cluster.dev.addresses()).deadline(PATIENCE).connect().await.unwrap();
    let (rows, lease) = (client.keyspace("default"), client.lease(LEASE).await.unwrap());
    let first = client.lock("deleted", &lease).await.unwrap();
    let second = client.lock("overwritten", &lease).await.unwrap();
    let third = client.lock("kept", &lease).await.unwrap();
    assert!(first.is_held() && second.is_held() && third.is_held());
    rows.delete("deleted").await.unwrap();
    rows.put("overwritten", "by somebody").await.unwrap();
    for (guard, expected) in [(&first, "deleted"), (&second, "by somebody")] {
        let why = tokio::time::timeout(PATIENCE, guard.lost()).await.unwrap();
        assert_eq!(why.kind(), ErrorKind::RequirementFailed);
        assert!(why.message().contains(expected) && !guard.is_held(), "{why}");
    }
    assert!(lease.is_valid() && third.is_held());
    // Releasing a lock that was lost does not harm the next holder.
    second.unlock().await.unwrap();
    assert_eq!(rows.get("overwritten").await.unwrap().unwrap().value, "by somebody");
    lease.revoke().await.unwrap();
    assert!(!third.is_held());
    assert_eq!(third.lost().await.kind(), ErrorKind::Unreachable);
}
