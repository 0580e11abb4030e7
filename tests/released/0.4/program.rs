//! A program written for the fourth release. It uses every public item of `meridian::client` that the third release did
//! not have, with its exact types. It is compiled and never run.
//!
//! Do not change it to make it compile: a program of a user would fail in the same way.

use bytes::Bytes;
use meridian::{
    client::{Admin, Caller, Error, ErrorKind, KeyType, Router, Routing, Scan, query, router::Reach, routing},
    key::Span,
    proto::v1,
};
use std::fmt::Debug;
use tokio::time::Instant;

fn is_value<T: Copy + Eq + Debug + Default + Send + Sync>(_: T) {}
fn is_future<T: Send>(of: T) -> T {
    of
}

async fn scans<K: KeyType>(scan: Scan<K>) -> Result<Vec<Scan<K>>, Error> {
    scan.split(4_usize).await
}

async fn keyspaces(admin: Admin) -> Result<(), Error> {
    let _: u32 = is_future(admin.purge_keyspace("a")).await?;
    let reply: v1::SetReplicasReply = is_future(admin.set_replicas("a", 5_u32)).await?;
    let _: (Option<v1::Keyspace>, Vec<String>) = (reply.keyspace, reply.warnings);
    Ok(())
}

async fn stores(admin: Admin) -> Result<(), Error> {
    let _: u64 = is_future(admin.advance_etcd_store("_etcd.a", 7_u64)).await?;
    let stores: Vec<v1::EtcdStore> = is_future(admin.etcd_stores()).await?;
    for store in stores {
        let _: (String, Vec<u64>, u64) = (store.keyspace, store.nodes, store.quota_bytes);
        let figures: v1::EtcdFigures = store.figures.unwrap_or_default();
        let _: [u64; 5] = [figures.leader, figures.revision, figures.keys, figures.bytes, figures.history_bytes];
        let _: [u64; 4] = [figures.first_revision, figures.leases, figures.watchers, figures.requests_per_s];
        let _: bool = figures.is_compacted_early;
    }
    Ok(())
}

async fn roles(admin: Admin, change: v1::SetUserRequest) -> Result<(), Error> {
    let all: v1::ListUsersReply = is_future(admin.users_and_roles()).await?;
    let _: (Option<&v1::EtcdUser>, Option<&v1::EtcdRole>) = (all.etcd_users.get("a"), all.etcd_roles.get("a"));
    let user = v1::EtcdUser { keyspace: String::new(), roles: vec![String::new()], ..Default::default() };
    let _: v1::SetUserReply = is_future(admin.set_etcd_user(change, Some(user))).await?;
    let permission = v1::EtcdPermission {
        right: v1::Right::Read.into(),
        keyspace: String::new(),
        start: Bytes::new(),
        end: Bytes::new(),
        ..Default::default()
    };
    let role = v1::EtcdRole { permissions: vec![permission], version: 7_u64, ..Default::default() };
    let request = v1::SetEtcdRoleRequest { name: String::new(), role: Some(role), was: 7_u64, ..Default::default() };
    let _: v1::SetUserReply = is_future(admin.set_etcd_role(request)).await?;
    Ok(())
}

async fn routers<C: Caller>(router: Router<C>, routing: &Routing, span: &Span, starts: &[Bytes], deadline: Instant) {
    let _: Result<Vec<Bytes>, meridian::error::Error> =
        router.split_scan(v1::ScanRequest::default(), 4_usize, deadline).await;
    let _: routing::Leaders = routing.leader_table();
    let _: Vec<Span> = query::split_span(span, starts, 4_usize);
    is_value([Reach::of(4_usize), Reach { partitions: 4_usize, bytes_max: 7_usize }]);
}

fn errors() -> ErrorKind {
    ErrorKind::LeaseEnded
}

/// The messages that programs construct can get new fields, and such programs say so.
fn messages(read: v1::ReadInfo, watched: v1::WatchRowsReply) -> (v1::ReadOptions, v1::DeleteRangeRequest) {
    let _: (bool, u64) = (read.is_reserved, watched.resolved);
    (
        v1::ReadOptions { reserve_for: 7_u64, release: true, ..Default::default() },
        v1::DeleteRangeRequest { prefix: Bytes::new(), ..Default::default() },
    )
}
