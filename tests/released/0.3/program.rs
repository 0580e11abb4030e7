//! A program written for the third release. It uses every public item of `meridian::client` that the second release did
//! not have, with its exact types. It is compiled and never run.
//!
//! Do not change it to make it compile: a program of a user would fail in the same way.

use meridian::{
    client::{
        Admin, Batch, Client, Count, Error, ErrorKind, Event, Events, Expected, Get, GetMany, Guard, IntegerKeys,
        IntoKey, IntoRange, KeyType, Keyspace, Lease, Mirror, PastKeyspace, Put, RawKeys, Row, Scan, Snapshot, Time,
        Transaction, Watch, pipeline, query,
    },
    proto::v1,
};
use std::{collections::BTreeMap, fmt::Debug, hash::Hash, time::Duration};

fn is_shared<T: Clone + Debug + Send + Sync + 'static>() {}
fn is_value<T: Copy + Ord + Hash>() {}
fn is_future<T: Send>(of: T) -> T {
    of
}

fn bounds() {
    is_shared::<(Time, Snapshot, PastKeyspace, PastKeyspace<IntegerKeys>, Mirror, Mirror<IntegerKeys>)>();
    is_value::<Time>();
}

fn times() -> [Time; 3] {
    const fn numbers(time: Time) -> (u64, u64) {
        (time.version(), time.unix_ms())
    }
    [Time::from_version(7_u64), Time::from_unix_ms(7_u64), Time::ago(Duration::from_secs(5))]
}

async fn snapshots(client: &Client) -> Result<(), Error> {
    let snapshot: Snapshot = is_future(client.snapshot(["users", "orders"])).await?;
    let _: Snapshot = client.snapshot(vec![String::new()]).await?;
    let _: Time = snapshot.time();
    let names: PastKeyspace<RawKeys> = snapshot.keyspace("users");
    let _: PastKeyspace<IntegerKeys> = snapshot.integer_keyspace(String::new());
    let _: Scan<RawKeys> = names.scan_prefix("a/");
    Ok(())
}

fn past<K: KeyType, Q: IntoKey<K> + Clone, R: IntoRange<K> + Clone>(
    then: PastKeyspace<K>,
    rows: Keyspace<K>,
    key: Q,
    range: R,
    time: Time,
) {
    let _: [Get<K>; 2] = [then.get(key.clone()), rows.get(key.clone()).at(time)];
    let _: [GetMany<K>; 2] = [then.get_many([key.clone()]), rows.get_many([key]).at(time)];
    let _: [Scan<K>; 2] = [then.scan(range.clone()), rows.scan(range.clone()).at(time)];
    let _: [Count<K>; 2] = [then.count(range.clone()), rows.count(range).at(time)];
}

async fn mirrors<K: KeyType>(client: &Client, watch: Watch<K>, key: impl IntoKey<K>) -> Result<(), Error> {
    let mut mirror: Mirror<K> = client.mirror(watch).await?;
    let _: Option<Row<K>> = mirror.get(key);
    let _: usize = mirror.read(|rows: &BTreeMap<K::Key, Row<K>>| rows.len());
    let _: (Time, Option<Error>) = (mirror.time(), mirror.error());
    let () = mirror.changed().await;
    mirror.wait_for(7_u64).await
}

async fn ordered<K: KeyType>(watch: Watch<K>) -> Result<(), Error> {
    let watch: Watch<K> = watch.ordered();
    let mut events: Events<K> = watch.events();
    let _: Vec<Event<K>> = events.next_group().await?;
    let _: Vec<Event<K>> = events.next_ready_group()?;
    Ok(())
}

async fn ends<K: KeyType, Q: IntoKey<K> + Clone>(
    rows: Keyspace<K>,
    key: Q,
    (batch, transaction): (Batch<K>, Transaction),
    (lease, guard): (Lease, Guard<K>),
) -> Error {
    let minute = Duration::from_secs(60);
    let _: Put<K> = rows.touch(key.clone()).ttl(minute);
    let _: Batch<K> = batch.put_for(key.clone(), Some(Expected::Present), "v", minute);
    let () = transaction.put_for(&rows, key, "v", minute);
    let () = is_future(lease.ends_within(minute)).await;
    guard.lost().await
}

async fn admin(client: &Client) -> Result<(), Error> {
    let admin: Admin = client.admin();
    let _: Option<bool> = client.has_integer_keys("ids");
    let _: bool = admin.drop_keyspace_now("a").await?;
    let _: Vec<v1::DroppedKeyspace> = admin.dropped_keyspaces().await?;
    let _: v1::Keyspace = admin.restore_keyspace("a", "b").await?;
    let quota = v1::SetQuotaRequest { keyspace: "a".to_owned(), rows_max: Some(5), ..Default::default() };
    let _: v1::Quota = admin.set_quota(quota).await?;
    let _: Vec<v1::Quota> = admin.quotas().await?;
    let history = v1::AlterKeyspaceRequest { name: "a".to_owned(), history_ms: Some(5), ..Default::default() };
    let _: v1::AlterKeyspaceReply = admin.alter_keyspace(history).await?;
    let _: u64 = admin.advance_etcd(7_u64).await?;
    Ok(())
}

fn constants() -> ([usize; 4], [ErrorKind; 4]) {
    (
        [query::KEY_BYTES_SET_MAX, query::VALUE_BYTES_SET_MAX, query::MESSAGE_BYTES_MAX, pipeline::RECEIVED_BYTES_MAX],
        [ErrorKind::RowLocked, ErrorKind::DiskFull, ErrorKind::QuotaExceeded, ErrorKind::RateLimited],
    )
}

/// The messages that programs construct can get new fields, and such programs say so.
fn messages() -> (v1::ReadOptions, v1::ScanRequest, v1::WatchRowsRequest, v1::SnapshotRequest) {
    (
        v1::ReadOptions { at: 7, ..Default::default() },
        v1::ScanRequest { since: Some(7), ..Default::default() },
        v1::WatchRowsRequest { ordered: true, ..Default::default() },
        v1::SnapshotRequest { keyspaces: Vec::new(), ..Default::default() },
    )
}
