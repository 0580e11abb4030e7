//! Transactions and atomic batches over several partitions and keyspaces.

use crate::support::{Cluster, PATIENCE, eventually, increment, kind_of, put, virtual_time};
use meridian::{
    client::{Client, Consistency, ErrorKind, Expected, Outcome, Row, Transaction, keys::Prefix},
    key::Layout,
    kv,
    node::Node,
    proto::v1::{self, batch_item},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

async fn client(cluster: &Cluster) -> Client {
    Client::builder(cluster.dev.addresses()).deadline(PATIENCE).connect().await.unwrap()
}

fn number(row: Option<Row>) -> i64 {
    row.map_or(0, |row| std::str::from_utf8(&row.value).unwrap().parse().unwrap())
}

async fn merge_first_two(client: &Client, keyspace: &str) {
    let ids: Vec<u64> =
        client.admin().partitions(keyspace).await.unwrap().partitions.iter().map(|one| one.id).collect();
    eventually("a merge", async || client.admin().merge_partition(ids[0], ids[1]).await.ok()).await;
}

#[tokio::test(start_paused = true)]
async fn transfers_between_keyspaces_keep_the_sum_for_every_reader_while_partitions_change() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("ordered", &["1", "2"], 3).await;
    let hashed = v1::CreateKeyspaceRequest {
        name: "hashed".into(),
        layout: v1::Layout::Hashed.into(),
        partitions: 2,
        ..Default::default()
    };
    cluster.create(hashed).await;
    let client = client(&cluster).await;
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..4 {
        let client = client.clone();
        tasks.spawn(async move {
            let both = [client.keyspace("ordered"), client.keyspace("hashed")];
            for round in 0..12 {
                let keys = [(task + round) % 4, (task * 3 + round) % 4].map(|n: usize| n.to_string());
                let transfer = async |t: Transaction| {
                    for (at, delta) in [(round % 2, -7), (1 - round % 2, 7)] {
                        t.put(&both[at], &keys[at], (number(t.get(&both[at], &keys[at]).await?) + delta).to_string());
                    }
                    Ok(())
                };
                client.transaction(transfer).await.unwrap();
                let all =
                    async |t: Transaction| Ok([t.scan(&both[0], ..).await?, t.scan(&both[1], ..).await?].concat());
                let snapshot = client.snapshot(["ordered", "hashed"]).await.unwrap();
                let past = [
                    snapshot.keyspace("ordered").scan(..).await.unwrap(),
                    snapshot.keyspace("hashed").scan(..).await.unwrap(),
                ];
                for rows in [client.transaction(all).await.unwrap(), past.concat()] {
                    assert_eq!(rows.into_iter().map(Some).map(number).sum::<i64>(), 0);
                }
            }
        });
    }
    merge_first_two(&client, "ordered").await;
    tasks.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn conditions_ranges_and_locks_count_wherever_their_rows_lie() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("two", &["m"], 3).await;
    let client = client(&cluster).await;
    let (rows, session) = (client.keyspace("two"), client.session());

    assert!(rows.batch().put("a", "1").increment("z", 5).atomic().session(&session).await.unwrap().applied);
    let [a, z] = [
        rows.get("a").session(&session).await.unwrap().unwrap(),
        rows.get("z").session(&session).await.unwrap().unwrap(),
    ];
    assert_eq!((a.version, &*z.value), (z.version, &b"5"[..]));
    assert!(!rows.batch().put("a", "2").put_when("z", Expected::Absent, "2").atomic().await.unwrap().applied);
    rows.put("y", "text").await.unwrap();
    let refused = rows.batch().put("a", "2").increment("y", 1).atomic().await.unwrap_err();
    assert_eq!((refused.kind(), refused.outcome()), (ErrorKind::NotANumber, Some(Outcome::NotApplied)));

    // A row appears in the range during the first run.
    let count = async |t: Transaction| {
        let found = t.scan(&rows, "n".."x").await?.len();
        rows.put("p", "").if_absent().await?;
        t.put(&rows, "count", found.to_string());
        Ok(found)
    };
    assert_eq!(client.transaction(count).await.unwrap(), 1);

    let lease = client.lease(PATIENCE).await.unwrap();
    let guard = client.lock("nightly", &lease).await.unwrap();
    let guarded = async |t: Transaction| {
        t.require_lock(&guard);
        t.put(&rows, "a", (number(t.get(&rows, "a").await?) + 10).to_string());
        Ok(())
    };
    client.transaction(&guarded).await.unwrap();
    guard.keyspace().delete(guard.key()).await.unwrap();
    assert_eq!(client.transaction(&guarded).await.unwrap_err().kind(), ErrorKind::RequirementFailed);
    assert_eq!(number(rows.get("a").await.unwrap()), 11);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_request_is_applied_once_through_any_node_and_after_a_merge() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("two", &["m"], 3).await;
    cluster.create_even("numbers", 100, v1::Layout::Ordered, 1).await;
    let opened = cluster.kv(0).await.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
    let session =
        v1::WriteSession { client_id: opened.client_id, opened: opened.opened, sequence: 1, acknowledged_below: 1 };
    let items =
        ["z", "a"].map(|key| v1::BatchItem { op: Some(batch_item::Op::Increment(increment("", key, 1))) }).to_vec();
    let batch =
        v1::BatchRequest { keyspace: "two".into(), items, atomic: true, session: Some(session), ..Default::default() };
    let client = client(&cluster).await;
    for node in 0..3 {
        if node == 2 {
            merge_first_two(&client, "two").await;
        }
        for item in cluster.kv(node).await.write(batch.clone()).await.unwrap().into_inner().items {
            let Some(v1::batch_item_reply::Result::Write(write)) = item.result else { panic!("{item:?}") };
            assert_eq!((write.number, write.info.unwrap().replayed), (Some(1), node > 0));
        }
    }
    assert_eq!(number(client.keyspace("two").get("a").await.unwrap()), 1);

    for (keyspace, expected) in [
        ("numbers", ErrorKind::KeyOutOfDomain),
        ("missing", ErrorKind::KeyspaceUnknown),
        ("_leases", ErrorKind::KeyspaceUnknown),
    ] {
        let write = |keyspace: &str| v1::KeyedItem {
            keyspace: keyspace.into(),
            item: Some(v1::BatchItem { op: Some(batch_item::Op::Put(put("", "k", "v"))) }),
            delete_range: None,
        };
        let transaction = v1::TransactRequest { writes: vec![write("two"), write(keyspace)], ..Default::default() };
        assert_eq!(kind_of(cluster.kv(0).await.transact(transaction.clone()).await), expected);
        // The leader does not rely on the checks of a router.
        let (partition, transaction) = (cluster.led("two").await, Some(transaction));
        let routed =
            v1::request::Op::Write(v1::BatchRequest { keyspace: "two".into(), transaction, ..Default::default() });
        let refused =
            cluster.pipe(cluster.index_of(partition.leader)).await.send(partition.id, routed).await.unwrap_err();
        assert_eq!(refused.reason, expected.as_str());
    }
    assert!(client.keyspace("two").get("k").await.unwrap().is_none());
}

/// Prepares some parts of a batch that puts `key` into each keyspace, as a coordinator does that then dies. Returns
/// false if a part came too late, or did not reach the leader.
async fn prepare(cluster: &Cluster, keyspaces: [&str; 2], key: &'static str, parts: &[usize]) -> bool {
    let node = |index: usize| -> Arc<Node> { cluster.dev.node(index).unwrap().node().unwrap() };
    let any = node(cluster.running()[0]);
    let map = any.routing().map();
    let home = |name| kv::Home { keyspace: map.keyspace_by_name(name).unwrap().id, layout: Layout::Ordered };
    let homes = kv::Homes { items: keyspaces.map(home).to_vec(), ..Default::default() };
    let action = kv::Action::Put { value: "7".into() };
    let item = kv::Item { key: key.into(), condition: kv::Condition::Any, action, return_previous: false };
    let write = kv::Write { session: None, op: kv::Op::Batch(vec![item; 2]) };
    let locate = |keyspace, at: &bytes::Bytes| map.locate(keyspace, at).map(|found| (found.id, found.span.clone()));
    let plan = kv::Plan::new(&write, &homes, map.version(), locate).unwrap();
    let id = kv::TransactionId { session: any.stamp().into(), opened: any.stamp(), sequence: 1 };
    for part in parts {
        let led = cluster.led(keyspaces[*part]).await;
        let partition = node(cluster.index_of(led.leader)).partition(meridian::key::PartitionId(led.id)).unwrap();
        let write = kv::Write { session: None, op: kv::Op::Step(Box::new(plan.prepare(id, *part, 0))) };
        let written =
            partition.write_all(vec![write], partition.write_permit(Instant::now() + PATIENCE)).await.remove(0);
        let answer = written.map(|written| written.reply.answer);
        if !matches!(answer, Ok(Ok(kv::Effect::Step(vote))) if matches!(*vote, kv::Vote::Prepared { .. })) {
            return false;
        }
    }
    true
}

#[tokio::test(start_paused = true)]
async fn a_transaction_without_its_coordinator_commits_only_if_all_parts_are_prepared() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("other", &[], 3).await;
    let client = client(&cluster).await;
    let names = ["default", "other"];
    eventually("one prepared part", async || prepare(&cluster, names, "half", &[0]).await.then_some(())).await;
    // If the participant asks the anchor before that has prepared, the attempt is aborted.
    eventually("two prepared parts", async || prepare(&cluster, names, "whole", &[1, 0]).await.then_some(())).await;
    for name in names {
        let rows = client.keyspace(name);
        assert_eq!([number(rows.get("half").await.unwrap()), number(rows.get("whole").await.unwrap())], [0, 7]);
    }
}

async fn create_hashed(cluster: &Cluster, name: &str) {
    let layout = v1::Layout::Hashed.into();
    cluster.create(v1::CreateKeyspaceRequest { name: name.into(), layout, partitions: 3, ..Default::default() }).await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_leaves_no_row_that_moves_within_its_range_and_is_never_seen_half_done() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("ordered", &["job/3", "job/6"], 3).await;
    create_hashed(&cluster, "hashed").await;
    let client = client(&cluster).await;

    for (rows, round) in ["ordered", "hashed"].map(|name| client.keyspace(name)).iter().cycle().zip(0..8) {
        let key = |row: u64, step: u64| format!("job/{}/{row}", (row + 4 * step) % 9);
        (0..9).fold(rows.batch().atomic(), |batch, row| batch.put(key(row, 0), "")).put("other", "").await.unwrap();
        let mover = async |row| {
            for step in 0..6 {
                let old = key(row, step);
                rows.batch().delete_when(old, Expected::Present).put(key(row, step + 1), "").atomic().await.unwrap();
            }
        };
        let counter = async {
            for _ in 0..10 {
                assert!([0, 9].contains(&rows.count(Prefix("job/")).await.unwrap()));
            }
        };
        let deleter = async {
            for _ in 0..round {
                rows.put("other", "").await.unwrap();
            }
            rows.delete_range(Prefix("job/")).await.unwrap()
        };
        let ((), (), (), deleted) = tokio::join!(mover(0), mover(8), counter, deleter);
        assert_eq!((deleted, rows.count(..).await.unwrap()), (9, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_deletes_ranges_of_several_keyspaces_before_its_later_writes() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("ordered", &["c/2"], 3).await;
    create_hashed(&cluster, "hashed").await;
    cluster.create_even("numbers", 100, v1::Layout::Ordered, 4).await;
    let client = client(&cluster).await;
    let both = ["ordered", "hashed"].map(|name| client.keyspace(name));
    let numbers = client.integer_keyspace("numbers");
    for rows in &both {
        ["a", "c/1", "c/2", "c/3", "z"].iter().fold(rows.batch(), |batch, key| batch.put(*key, "5")).await.unwrap();
    }
    [1, 20, 60, 61].into_iter().fold(numbers.batch(), |batch, key| batch.put(key, "")).await.unwrap();

    let keys = |rows: Vec<Row>| rows.into_iter().map(|row| row.key).collect::<Vec<_>>();
    let erase = async |t: Transaction| {
        for rows in &both {
            t.put(rows, "c/4", "dropped");
            t.delete_range(rows, Prefix("c/"));
            t.put(rows, "c/2", "new");
            assert_eq!(t.get(rows, "c/1").await?, None);
            assert_eq!(keys(t.scan(rows, ..).await?), ["a", "c/2", "z"]);
            assert_eq!(keys(t.scan_last(rows, .., 2).await?), ["z", "c/2"]);
            t.increment(rows, "c/3", 1);
        }
        t.delete_range(&numbers, 20..=60);
        Ok(t.scan(&numbers, ..).await?.into_iter().map(|row| row.key).collect::<Vec<u64>>())
    };
    assert_eq!(client.transaction(erase).await.unwrap(), [1, 61]);

    assert_eq!(numbers.count(..).await.unwrap(), 2);
    for rows in &both {
        assert_eq!(keys(rows.scan(..).await.unwrap()), ["a", "c/2", "c/3", "z"]);
        assert_eq!(number(rows.get("c/3").await.unwrap()), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_deletion_is_refused_and_deletes_nothing() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_split("two", &["m"], 1).await;
    let rows = client(&cluster).await.keyspace("two");
    rows.put("a", "").await.unwrap();

    let all = v1::DeleteRangeRequest { all: true, ..Default::default() };
    let write = |delete| v1::KeyedItem { keyspace: "two".into(), item: None, delete_range: Some(Box::new(delete)) };
    let item = Some(v1::BatchItem { op: Some(batch_item::Op::Put(put("", "k", "v"))) });
    for (writes, expected) in [
        (vec![write(v1::DeleteRangeRequest::default())], ErrorKind::InvalidField),
        (vec![write(v1::DeleteRangeRequest { each_partition: true, ..all.clone() })], ErrorKind::InvalidField),
        (vec![write(v1::DeleteRangeRequest { keyspace: "default".into(), ..all.clone() })], ErrorKind::InvalidField),
        (vec![v1::KeyedItem { item, ..write(all.clone()) }], ErrorKind::InvalidField),
        (vec![write(all); 501], ErrorKind::BatchTooLarge),
    ] {
        let transaction = v1::TransactRequest { writes, ..Default::default() };
        assert_eq!(kind_of(cluster.kv(0).await.transact(transaction).await), expected);
    }
    assert_eq!(rows.delete_range(..).each_partition().await.unwrap(), 1);
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_lock_waits_for_a_lost_anchor_says_so_and_ends_when_the_anchor_is_back() {
        let mut cluster = Cluster::on_disk(3, 3).await;
        cluster.create_split("single", &[], 1).await;
        let lost = cluster.led("single").await;
        let index = cluster.index_of(lost.leader);
        cluster.dev.stop_node(index).await;
        let client = client(&cluster).await;
        let rows = client.keyspace("default");
        rows.put("locked", "1").await.unwrap();
        eventually("a lock", async || prepare(&cluster, ["single", "default"], "locked", &[1]).await.then_some(()))
            .await;

        let patience = Duration::from_millis(1_500);
        let write = eventually("an answer in time", async || {
            Some(rows.put("locked", "2").deadline(patience).await.unwrap_err())
                .filter(|error| error.kind() == ErrorKind::RowLocked)
        });
        assert_eq!(write.await.outcome(), Some(Outcome::NotApplied));
        assert!(
            rows.get("locked").deadline(patience).await.is_err() && rows.count(..).deadline(patience).await.is_err()
        );
        assert_eq!(number(rows.get("locked").consistency(Consistency::Eventual).await.unwrap()), 1);
        rows.put("free", "1").await.unwrap();
        assert!(rows.get("free").with_info().await.unwrap().1.has_locks);
        assert_eq!(rows.scan(..).limit(1).await.unwrap().len(), 1, "the page ends before the lock");

        let findings =
            client.admin().explain_partition(cluster.led("default").await.id).await.unwrap().findings.join("\n");
        assert!(
            findings.contains("has locked \"locked\" for") && findings.contains(&format!("decision of p{}", lost.id)),
            "{findings}"
        );
        let both = async |t: Transaction| {
            t.put(&rows, "never", "1");
            t.put(&client.keyspace("single"), "never", "1");
            Ok(())
        };
        let refused = client.transaction(both).await.unwrap_err();
        assert_eq!((refused.kind(), refused.outcome()), (ErrorKind::NoQuorum, Some(Outcome::NotApplied)));

        cluster.dev.restart(index).await.unwrap();
        assert_eq!(rows.increment("locked", 1).await.unwrap().number, Some(2), "the anchor has never prepared");
        assert!(rows.get("never").await.unwrap().is_none());
    }
}
