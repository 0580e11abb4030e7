//! Requests of plain gRPC whose fields could be taken to mean something else: batches under a session, keyspaces of items,
//! leases that have ended, and prefixes.

use crate::support::{Cluster, eventually, get, increment, put, refusal, text, virtual_time};
use meridian::{
    client::{ErrorKind, Outcome},
    proto::{
        error_of,
        v1::{self, batch_item, batch_item_reply, kv_client::KvClient, reply, request},
    },
};
use tonic::transport::Channel;

type Kv = KvClient<Channel>;

/// A cluster with the keyspace `k`, whose keys `a` and `z` lie in two partitions.
async fn start() -> (Cluster, Kv) {
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("k", &["m"], 3).await;
    let kv = cluster.kv(0).await;
    (cluster, kv)
}

/// Opens a session. Returns a function that gives its write with a sequence.
async fn session(kv: &mut Kv) -> impl Fn(u64) -> Option<v1::WriteSession> + use<> {
    let v1::OpenSessionReply { client_id, opened, .. } =
        kv.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
    move |sequence| Some(v1::WriteSession { client_id: client_id.clone(), opened, sequence, acknowledged_below: 0 })
}

fn item(put: v1::PutRequest) -> v1::BatchItem {
    v1::BatchItem { op: Some(batch_item::Op::Put(put)) }
}

fn add_one(key: &str) -> v1::BatchItem {
    v1::BatchItem { op: Some(batch_item::Op::Increment(increment("", key, 1))) }
}

fn batch(keyspace: &str, items: Vec<v1::BatchItem>) -> v1::BatchRequest {
    v1::BatchRequest { keyspace: keyspace.into(), items, ..Default::default() }
}

fn transaction(keyspace: &str, items: Vec<v1::BatchItem>) -> v1::TransactRequest {
    let write = |item| v1::KeyedItem { keyspace: keyspace.into(), item: Some(item), delete_range: None };
    v1::TransactRequest { writes: items.into_iter().map(write).collect(), ..Default::default() }
}

/// The version of each item of a batch, or the kind of its error.
fn results(reply: v1::BatchReply) -> Vec<Result<u64, String>> {
    let result = |item: v1::BatchItemReply| match item.result.unwrap() {
        batch_item_reply::Result::Write(write) => Ok(write.version),
        batch_item_reply::Result::Error(error) => Err(error.metadata["kind"].clone()),
    };
    reply.items.into_iter().map(result).collect()
}

async fn value(kv: &mut Kv, keyspace: &str, key: &str) -> Option<String> {
    kv.get(get(keyspace, key, None)).await.unwrap().into_inner().row.map(|row| text(&row.value))
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_is_not_atomic_is_applied_once_through_any_node_and_after_splits_and_merges() {
    let _time = virtual_time();
    let (cluster, mut kv) = start().await;
    let (at, client) = (session(&mut kv).await, cluster.client().await);
    kv.put(put("k", "text", "no number")).await.unwrap();
    let items = ["a", "b", "text", "y", "z"].map(add_one).into();
    let request = v1::BatchRequest { session: at(1), ..batch("k", items) };
    let first = results(kv.write(request.clone()).await.unwrap().into_inner());
    assert_eq!(first.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false, true, true]);
    kv.put(put("k", "text", "7")).await.unwrap();
    for node in 0..3 {
        let ids: Vec<u64> = cluster.partitions("k").await.iter().map(|partition| partition.id).collect();
        match node {
            1 => drop(eventually("a merge", async || client.admin().merge_partition(ids[0], ids[1]).await.ok()).await),
            2 => {
                let split = v1::SplitPartitionRequest { keyspace: "k".into(), at: "b".into(), partition: 0 };
                eventually("a split", async || client.admin().split_partition(split.clone()).await.ok()).await;
            }
            _ => {}
        }
        assert_eq!(results(cluster.kv(node).await.write(request.clone()).await.unwrap().into_inner()), first);
    }
    for (key, expected) in [("a", "1"), ("z", "1"), ("text", "7")] {
        assert_eq!(value(&mut kv, "k", key).await.unwrap(), expected);
    }
    kv.write(v1::BatchRequest { session: at(2), ..request }).await.unwrap();
    assert_eq!(value(&mut kv, "k", "a").await.unwrap(), "2", "another sequence is another batch");
}

#[tokio::test(start_paused = true)]
async fn a_write_goes_to_the_keyspace_that_it_names_or_is_refused() {
    let _time = virtual_time();
    let (_cluster, mut kv) = start().await;
    let named = |key| vec![item(put("k", key, "v"))];
    assert!(kv.transact(transaction("", named("a"))).await.unwrap().into_inner().applied);
    assert!(kv.write(batch("", named("b"))).await.unwrap().into_inner().applied);
    assert!(kv.write(v1::BatchRequest { atomic: true, ..batch("", named("c")) }).await.unwrap().into_inner().applied);
    for key in ["a", "b", "c"] {
        assert_eq!([value(&mut kv, "k", key).await, value(&mut kv, "default", key).await], [Some("v".into()), None]);
    }
    let refused = [
        refusal(kv.transact(transaction("default", named("d"))).await),
        refusal(kv.write(batch("default", named("d"))).await),
        refusal(kv.write(batch("", vec![item(put("k", "d", "v")), add_one("e")])).await),
    ];
    for error in refused {
        assert_eq!(
            (error.kind(), &*error.field, error.outcome),
            (ErrorKind::InvalidField, "keyspace", Some(Outcome::NotApplied))
        );
    }
    assert_eq!([value(&mut kv, "k", "d").await, value(&mut kv, "default", "d").await], [None, None]);
}

#[tokio::test(start_paused = true)]
async fn a_write_with_a_lease_that_has_ended_is_refused_unless_it_repeats_one_that_was_applied() {
    let _time = virtual_time();
    let (_cluster, mut kv) = start().await;
    let at = session(&mut kv).await;
    let tied = |key, lease| v1::PutRequest { lease, ..put("k", key, "v") };
    let ended = (ErrorKind::LeaseEnded, Some(Outcome::NotApplied));
    let error = refusal(kv.put(tied("a", 4711)).await);
    assert_eq!((error.kind(), error.outcome), ended, "no lease was ever granted");

    let grant = v1::LeaseRequest { ttl_ms: 600_000, ..Default::default() };
    let id = kv.lease(grant).await.unwrap().into_inner().id;
    let single = |sequence| v1::PutRequest { session: at(sequence), ..tied("a", id) };
    let across = |sequence| v1::TransactRequest {
        session: at(sequence),
        ..transaction("k", vec![add_one("b"), item(tied("z", id))])
    };
    let separate =
        |sequence| v1::BatchRequest { session: at(sequence), ..batch("k", vec![item(tied("c", id)), add_one("y")]) };
    let mut answers = Vec::new();
    for _ in 0..2 {
        let put = kv.put(single(1)).await.unwrap().into_inner().version;
        let transacted = kv.transact(across(2)).await.unwrap().into_inner().version;
        answers.push((put, transacted, results(kv.write(separate(3)).await.unwrap().into_inner())));
        kv.lease(v1::LeaseRequest { id, revoke: true, ..Default::default() }).await.unwrap();
    }
    assert_eq!(answers[0], answers[1]);

    for _ in 0..2 {
        let plain = refusal(kv.put(tied("d", id)).await);
        for error in [plain, refusal(kv.put(single(4)).await), refusal(kv.transact(across(5)).await)] {
            assert_eq!((error.kind(), error.outcome), ended);
        }
        let items = results(kv.write(separate(6)).await.unwrap().into_inner());
        assert_eq!((items[0].clone(), items[1].is_ok()), (Err("LEASE_ENDED".to_owned()), true));
    }
    let left = [value(&mut kv, "k", "b").await, value(&mut kv, "k", "d").await, value(&mut kv, "k", "y").await];
    assert_eq!(left, [Some("1".into()), None, Some("2".into())]);
}

#[tokio::test(start_paused = true)]
async fn a_prefix_limits_deletions_and_reads_with_and_without_a_route() {
    let _time = virtual_time();
    let (cluster, mut kv) = start().await;
    for key in ["a", "tmp", "tmp/1", "tmp/2", "z"] {
        kv.put(put("default", key, "v")).await.unwrap();
    }
    let delete = |prefix: &'static str| v1::DeleteRangeRequest { prefix: prefix.into(), ..Default::default() };
    assert_eq!(kv.delete_range(delete("tmp/")).await.unwrap().into_inner().deleted, 2);
    let both = v1::DeleteRangeRequest { range: crate::support::between((b"a", true), (b"tm", true)), ..delete("t") };
    assert_eq!(
        kv.delete_range(both).await.unwrap().into_inner().deleted,
        0,
        "no key has the prefix and lies in the range"
    );
    let routed = async |op: request::Op| {
        let attempt = async || {
            let partition = cluster.led("default").await;
            cluster.pipe(cluster.index_of(partition.leader)).await.send(partition.id, op.clone()).await.ok()
        };
        eventually("an answer of the leader", attempt).await
    };
    let count = routed(request::Op::Count(v1::CountRequest { prefix: "t".into(), ..Default::default() })).await;
    assert!(matches!(count, reply::Result::Count(v1::CountReply { count: 1, .. })), "{count:?}");
    routed(request::Op::DeleteRange(delete("t"))).await;
    assert_eq!(kv.count(v1::CountRequest::default()).await.unwrap().into_inner().count, 2);
}

#[tokio::test(start_paused = true)]
async fn a_failed_transaction_without_writes_has_no_outcome() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let condition = Some(v1::Condition { must: Some(v1::condition::Must::Absent(true)) });
    let checks = vec![v1::RowCheck { keyspace: "unknown".into(), key: "a".into(), condition, read_at: 0 }];
    let failed = cluster.kv(0).await.transact(v1::TransactRequest { checks, ..Default::default() }).await.unwrap_err();
    assert_eq!((error_of(&failed).kind(), error_of(&failed).outcome), (ErrorKind::KeyspaceUnknown, None));
}
