//! The table of churns. A churn is a kind of event that a cluster sees again and again, and that leaves no row behind.

use super::{DEADLINE, KEYSPACE, Nodes, VALUE, key, measure::Quantity};
use crate::{
    etcd::support::{Caller, bytes},
    ports::access::add,
    support::{channel, get},
};
use futures_util::{StreamExt as _, future::LocalBoxFuture};
use meridian::{
    client::Expected,
    env::{self, Clock as _},
    etcd::{Method, pb},
    key::version_at,
    proto::v1::{self, kv_client::KvClient},
};
use std::{ops::Range, time::Duration};
use tokio::time::timeout;

const MINUTE: Duration = Duration::from_secs(60);

/// A kind of event.
pub(super) struct Churn {
    pub(super) name: &'static str,
    /// The number N: a test runs N events, and then 3 N more.
    pub(super) events: u64,
    /// Runs the events with these numbers.
    pub(super) run: for<'a> fn(&'a mut dyn Nodes, Range<u64>) -> LocalBoxFuture<'a, ()>,
    /// Days that must pass besides the two hours, because the manual says that something stays for so long.
    pub(super) idle_days: u64,
    pub(super) exceptions: &'static [Exception],
}

/// Something that each event may leave behind.
pub(super) struct Exception {
    pub(super) quantity: Quantity,
    pub(super) per_event: u64,
}

macro_rules! churns {
    ($($name:ident: $events:literal $(and $days:literal days)? $(, $quantity:ident += $per_event:literal)*;)*) => {
        pub(super) const ALL: &[Churn] = &[$(Churn {
            name: stringify!($name),
            events: $events,
            run: |nodes, events| Box::pin($name(nodes, events)),
            idle_days: 0 $(+ $days)?,
            exceptions: &[$(Exception { quantity: Quantity::$quantity, per_event: $per_event }),*],
        }),*];
    };
}

// A row has the function, N, and the exceptions. Each exception needs a reason and a bound.
churns! {
    overwrites: 200;
    one_write_sessions: 100;
    whole_clients: 25;
    connections: 50;
    watches: 25;
    etcd_watches: 25;
    leases: 25;
    locks: 25;
    rows_with_ttl: 100;
    queue: 100;
    aborted_transactions: 25;
    committed_transactions: 25;
    splits_with_merges: 4;
    // The map keeps at most 4,000 revoked names, so that an open cluster refuses their certificates.
    users_with_quotas: 15, Map += 16;
    // The quota of a keyspace waits for a later keyspace of that name.
    dropped_keyspaces: 6 and 40 days;
    // The map keeps the last revision of at most 1,024 dropped stores, so that a new store of that name repeats no revision.
    dropped_etcd_stores: 4, Map += 32;
    replaced_nodes: 2;
    restarts: 1;
    history: 100;
    bulk_load_and_deletion: 4;
}

/// A key beside a row that stays.
fn passing_key(event: u64) -> String {
    format!("{}/{event}", key(event))
}

async fn overwrites(nodes: &mut dyn Nodes, events: Range<u64>) {
    let rows = nodes.rows().await;
    for event in events {
        rows.put(key(event), VALUE.to_vec()).await.unwrap();
    }
}

/// Clients in other languages that write once, and never acknowledge the answer.
async fn one_write_sessions(nodes: &mut dyn Nodes, events: Range<u64>) {
    let mut kv = KvClient::new(channel(&nodes.addresses()[0]).await.unwrap());
    for event in events {
        let client_id = u128::from(event + 1).to_be_bytes().to_vec().into();
        let opened = version_at(env::clock().wall_ms());
        let put = v1::PutRequest {
            keyspace: KEYSPACE.into(),
            key: key(event).into(),
            value: VALUE.to_vec().into(),
            session: Some(v1::WriteSession { client_id, opened, sequence: 1, acknowledged_below: 0 }),
            ..Default::default()
        };
        kv.put(patient(put)).await.unwrap();
    }
}

fn patient<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(DEADLINE);
    request
}

async fn whole_clients(nodes: &mut dyn Nodes, events: Range<u64>) {
    for event in events {
        nodes.rows().await.put(key(event), VALUE.to_vec()).await.unwrap();
    }
}

async fn connections(nodes: &mut dyn Nodes, events: Range<u64>) {
    for event in events {
        let mut kv = KvClient::new(channel(&nodes.addresses()[0]).await.unwrap());
        kv.get(patient(get(KEYSPACE, &key(event), None))).await.unwrap();
    }
}

async fn watches(nodes: &mut dyn Nodes, events: Range<u64>) {
    let rows = nodes.rows().await;
    for event in events {
        let mut changes = rows.watch_prefix(key(event)).events();
        changes.started().await.unwrap();
        rows.put(key(event), VALUE.to_vec()).await.unwrap();
        timeout(DEADLINE, changes.next()).await.unwrap().unwrap().unwrap();
    }
}

/// The client compacts the store afterwards, as Kubernetes does. Otherwise the store would keep its history.
async fn etcd_watches(nodes: &mut dyn Nodes, events: Range<u64>) {
    let mut etcd = Caller::of(nodes.etcd_address());
    etcd.headers.push(("grpc-timeout", format!("{}S", DEADLINE.as_secs())));
    let mut revision = 0;
    for _ in events {
        let mut watch = etcd.watch(pb::WatchCreateRequest { key: bytes("k"), ..Default::default() }).await.unwrap();
        assert!(watch.next().await.unwrap().created);
        revision = etcd.put("k", "v", 0).await.unwrap();
        assert_eq!(watch.next().await.unwrap().events.len(), 1);
    }
    etcd.call::<pb::HeaderResponse>(Method::Compact, pb::CompactionRequest { revision }).await.unwrap();
}

/// Every second lease is revoked, and the others expire.
async fn leases(nodes: &mut dyn Nodes, events: Range<u64>) {
    let client = nodes.client().await;
    for event in events {
        let lease = client.lease(MINUTE / 2).await.unwrap();
        client.keyspace(KEYSPACE).put(passing_key(event), "").lease(&lease).await.unwrap();
        if event.is_multiple_of(2) {
            lease.revoke().await.unwrap();
        }
    }
}

async fn locks(nodes: &mut dyn Nodes, events: Range<u64>) {
    let client = nodes.client().await;
    let lease = client.lease(MINUTE).await.unwrap();
    for event in events {
        client.keyspace(KEYSPACE).lock(passing_key(event), &lease).await.unwrap().unlock().await.unwrap();
    }
    lease.revoke().await.unwrap();
}

async fn rows_with_ttl(nodes: &mut dyn Nodes, events: Range<u64>) {
    let rows = nodes.rows().await;
    for event in events {
        rows.put(passing_key(event), VALUE.to_vec()).ttl(Duration::from_secs(5)).await.unwrap();
    }
}

/// Rows are added at one end, and deleted at the other.
async fn queue(nodes: &mut dyn Nodes, events: Range<u64>) {
    const LENGTH: u64 = 20;
    let rows = nodes.rows().await;
    let item = |event: u64| format!("queue/{event:012}");
    for event in events.clone() {
        rows.batch().put(item(event + LENGTH), VALUE.to_vec()).delete(item(event)).await.unwrap();
    }
    rows.delete_range(item(events.start)..item(events.end + LENGTH)).await.unwrap();
}

/// One partition takes its locks, and the other refuses.
async fn aborted_transactions(nodes: &mut dyn Nodes, events: Range<u64>) {
    let client = nodes.client().await;
    let rows = client.keyspace(KEYSPACE);
    let other = client.keyspace("default");
    for event in events {
        let aborted = client.transaction(async |transaction| {
            transaction.put(&other, passing_key(event), "");
            transaction.put(&rows, passing_key(event), "");
            transaction.require(&rows, key(event), Expected::Absent);
            Ok(())
        });
        aborted.await.unwrap_err();
    }
}

async fn committed_transactions(nodes: &mut dyn Nodes, events: Range<u64>) {
    let client = nodes.client().await;
    let rows = client.keyspace(KEYSPACE);
    let other = client.keyspace("default");
    for event in events {
        let committed = client.transaction(async |transaction| {
            let row = transaction.get(&rows, key(event)).await?.unwrap();
            transaction.put(&rows, key(event), row.value);
            transaction.put(&other, "last", VALUE.to_vec());
            Ok(())
        });
        committed.await.unwrap();
    }
}

async fn splits_with_merges(nodes: &mut dyn Nodes, events: Range<u64>) {
    let admin = nodes.client().await.admin();
    for event in events {
        let split =
            v1::SplitPartitionRequest { keyspace: KEYSPACE.into(), partition: 0, at: passing_key(event).into() };
        let halves = admin.split_partition(split).await.unwrap();
        admin.merge_partition(halves.partition, halves.child).await.unwrap();
    }
}

async fn users_with_quotas(nodes: &mut dyn Nodes, events: Range<u64>) {
    let client = nodes.client().await;
    let admin = client.admin();
    for event in events {
        let name = format!("user{event}");
        add(&client, &name, &[(v1::Right::Read, KEYSPACE, "")]).await;
        let quota = v1::SetQuotaRequest { user: name.clone(), requests_per_s_max: Some(100), ..Default::default() };
        admin.set_quota(quota).await.unwrap();
        let was = admin.users().await.unwrap().iter().find(|user| user.name == name).unwrap().version;
        admin.set_user(v1::SetUserRequest { name, was, ..Default::default() }).await.unwrap();
    }
}

async fn dropped_keyspaces(nodes: &mut dyn Nodes, events: Range<u64>) {
    let client = nodes.client().await;
    for event in events {
        let name = format!("passing-{event}");
        let create = v1::CreateKeyspaceRequest { name: name.clone(), ..Default::default() };
        client.admin().create_keyspace(create).await.unwrap();
        client.keyspace(&name).put("k", VALUE.repeat(100)).await.unwrap();
        let quota = v1::SetQuotaRequest { keyspace: name.clone(), rows_max: Some(100), ..Default::default() };
        client.admin().set_quota(quota).await.unwrap();
        assert!(client.admin().drop_keyspace_now(&name).await.unwrap());
    }
}

async fn dropped_etcd_stores(nodes: &mut dyn Nodes, events: Range<u64>) {
    let admin = nodes.client().await.admin();
    for event in events {
        let name = format!("_etcd.s{event}");
        admin.create_keyspace(v1::CreateKeyspaceRequest { name: name.clone(), ..Default::default() }).await.unwrap();
        admin.advance_etcd_store(&name, 100).await.unwrap();
        assert!(admin.drop_keyspace_now(&name).await.unwrap());
    }
}

async fn replaced_nodes(nodes: &mut dyn Nodes, events: Range<u64>) {
    for _ in events {
        nodes.replace().await;
    }
}

async fn restarts(nodes: &mut dyn Nodes, events: Range<u64>) {
    for _ in events {
        nodes.restart().await;
    }
}

async fn history(nodes: &mut dyn Nodes, events: Range<u64>) {
    let keep = v1::AlterKeyspaceRequest { name: KEYSPACE.into(), history_ms: Some(10_000) };
    nodes.client().await.admin().alter_keyspace(keep).await.unwrap();
    overwrites(nodes, events).await;
}

/// Each event loads as many bytes as the rows have. They are deleted together.
async fn bulk_load_and_deletion(nodes: &mut dyn Nodes, events: Range<u64>) {
    let rows = nodes.rows().await;
    for event in events {
        let batch = (0..200).fold(rows.batch(), |batch, row| batch.put(format!("bulk/{event}/{row}"), VALUE.repeat(5)));
        batch.await.unwrap();
    }
    rows.delete_range("bulk/".."bulk0").await.unwrap();
}
