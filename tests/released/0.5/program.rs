//! A program written for the fifth release. It uses every public item of `meridian::client` that the fourth release did
//! not have, with its exact types. It is compiled and never run.
//!
//! Do not change it to make it compile: a program of a user would fail in the same way.

use bytes::Bytes;
use meridian::{
    client::{
        Admin, Batch, Builder, Client, Error, Guard, Increment, KeyType, Lease, Lock, Mirror, RawKeys, Row, to_json,
    },
    proto::v1,
};
use std::{io, time::Duration};

fn is_future<T: Send>(of: T) -> T {
    of
}

fn connections(builder: Builder, client: &Client) -> Builder {
    let _: Option<String> = client.cluster_id();
    let builder = builder.ca_pem("text").ca_pem(Vec::<u8>::new()).cluster_id("id").cluster_id(String::new());
    builder.token_callback(|| async { Ok::<String, io::Error>(String::new()) })
}

async fn locks<K: KeyType>(client: &Client, lease: &Lease, lock: Lock<K>) -> Result<Option<Guard<K>>, Error> {
    let _: Option<Guard> = is_future(client.try_lock("name", lease)).await?;
    lock.try_once().await
}

fn increments<K: KeyType>(increment: Increment<K>, batch: Batch<RawKeys>) -> (Increment<K>, Batch<RawKeys>) {
    (increment.ttl(Duration::ZERO), batch.increment_for("key", 1_i64, Duration::ZERO))
}

fn json<K: KeyType>(row: &Row<K>) -> Result<Bytes, Error> {
    let _: Vec<u32> = row.json()?;
    let borrowed: &str = row.json::<&str>()?;
    to_json::<str>(borrowed)
}

fn mirrors<K: KeyType>(mirror: &Mirror<K>) -> Duration {
    mirror.age()
}

async fn zones(admin: Admin, zones: &[String]) -> Result<v1::CreateKeyspaceRequest, Error> {
    let reply: v1::SetLeaderZonesReply = is_future(admin.set_leader_zones("a", zones)).await?;
    let _: Vec<String> = reply.warnings;
    let leaders_in: Vec<String> = reply.keyspace.unwrap_or_default().leaders_in;
    Ok(v1::CreateKeyspaceRequest { leaders_in, ..Default::default() })
}

fn backups(status: v1::ClusterStatusReply, listed: v1::ListKeyspacesReply) {
    let _: (u64, String, bool) = (status.backup_unix_ms, status.backup, status.lacks_only_rows);
    for target in status.backup_targets {
        let _: (String, bool, bool) = (target.target, target.has_all_keyspaces, target.is_late);
        let _: [u64; 3] = [target.newest_whole_unix_ms, target.create_every_ms, target.follow_every_ms];
    }
    for keyspace in listed.incomplete {
        let _: (String, bool, String) = (keyspace.name, keyspace.is_usable, keyspace.advice);
        let _: Vec<v1::KeyspacePart> = keyspace.parts;
    }
}

fn replies(node: v1::NodeStatus, shown: v1::GetKeyspaceReply, read: v1::ReadInfo, watched: v1::WatchRowsReply) {
    let _: (Option<u64>, u64) = (node.round_trip_us, shown.partitions_led_in_zone);
    let _: (u64, bool) = (read.waits_since, watched.more);
}

fn recoveries(partition: v1::RecoverPartitionReply, cluster: v1::RecoverClusterReply) -> [Vec<String>; 2] {
    [partition.restore_commands, cluster.restore_commands]
}

/// The messages that programs construct can get new fields, and such programs say so.
fn messages() -> (v1::EtcdUser, v1::EtcdRole, v1::IncrementRequest, v1::ReadOptions) {
    let names = v1::CommonNames { names: vec![String::new()], ..Default::default() };
    (
        v1::EtcdUser { common_names: Some(names), ..Default::default() },
        v1::EtcdRole { keyspace: String::new(), ..Default::default() },
        v1::IncrementRequest { ttl_ms: 7_u64, ..Default::default() },
        v1::ReadOptions { lock_waiter: 7_u64, waits_since: 7_u64, ..Default::default() },
    )
}
