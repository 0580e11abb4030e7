//! Overload: a node refuses writes that exceed its budgets.
//!
//! Refused writes are not applied and say when to try again. Accepted writes are applied. Deletes and reads still work,
//! no leader changes, and afterwards writes are accepted at once.

use crate::support::{Cluster, PATIENCE, eventually, get, keys_of, level, pages, put, refusal, scan, virtual_time};
use meridian::{
    client::{ErrorKind, Outcome},
    error::Error,
    key::PartitionId,
    node::config::{BudgetSettings, NodeConfig, RaftSettings, bounds},
    proto::{error_of, v1},
};
use tokio::time::Instant;
use v1::request::Op;

/// Most unanswered writes of a node. One partition may have half of them.
const WRITES_MAX: u64 = 16;
/// Writes in one message: many times more than the budget.
const OFFERED: usize = 600;
const ROUNDS: usize = 20;

fn delete(key: &str) -> v1::DeleteRequest {
    v1::DeleteRequest { keyspace: "rows".into(), key: key.to_owned().into(), ..Default::default() }
}

/// The term of the partition according to each replica.
fn terms(cluster: &Cluster, partition: u64) -> Vec<u64> {
    let term = |index| {
        let node = cluster.dev.node(index)?.node()?;
        Some(node.partition(PartitionId(partition))?.group().leadership().term)
    };
    cluster.running().into_iter().filter_map(term).collect()
}

#[track_caller]
fn is_refused(error: &Error, kind: ErrorKind) {
    assert_eq!((error.kind(), error.outcome), (kind, Some(Outcome::NotApplied)), "{error}");
    assert!((10..=2_000).contains(&error.retry_after_ms), "{error:?}");
    assert!(error.metadata.iter().any(|(name, _)| name == "budget"), "{error:?}");
    assert!(error.message.contains("deletes and reads go on"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn writes_beyond_the_budget_are_refused_and_the_others_applied() {
    let _time = virtual_time();
    let budgets = BudgetSettings { writes_max: WRITES_MAX, ..BudgetSettings::default() };
    let cluster = Cluster::start_with(3, 3, NodeConfig { budgets, ..NodeConfig::default() }).await;
    cluster.create_split("rows", &[], 3).await;
    let partition = cluster.followed("rows").await;
    let mut pipe = cluster.pipe(cluster.index_of(partition.leader)).await;
    let mut kv = cluster.kv(0).await;
    kv.put(put("rows", "kept", "v")).await.unwrap();
    let before = terms(&cluster, partition.id);

    let (mut applied, mut refused) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let keys: Vec<String> = (0..OFFERED).map(|n| format!("{round}/{n}")).collect();
        let mut ops: Vec<Op> = keys.iter().map(|key| Op::Put(put("rows", key, "v"))).collect();
        // In the middle, where the budget is used up.
        ops.insert(OFFERED / 2, Op::Delete(delete(&format!("{}/0", round.wrapping_sub(1)))));
        ops.push(Op::Get(get("rows", "kept", None)));
        let mut answers = pipe.send_all(partition.id, ops).await;
        answers.pop().unwrap().unwrap();
        answers.remove(OFFERED / 2).unwrap();
        for (key, answer) in keys.into_iter().zip(answers) {
            match answer {
                Ok(_) => applied.push(key),
                Err(error) => {
                    is_refused(&Error::from(error), ErrorKind::Overloaded);
                    refused.push(key);
                }
            }
        }
    }
    assert!(refused.len() > ROUNDS * OFFERED / 2, "only {} were refused", refused.len());
    assert!(applied.len() >= ROUNDS * WRITES_MAX as usize / 2, "only {} were accepted", applied.len());

    // The overload has ended: the next write is accepted.
    kv.put(put("rows", "after", "v")).await.unwrap();
    let found: Vec<String> = (0..ROUNDS - 1).map(|round| format!("{round}/0")).collect();
    applied.retain(|key| !found.contains(key));
    applied.extend(["kept".to_owned(), "after".to_owned()]);
    let mut there = keys_of(&pages(&mut kv, scan("rows", None)).await.unwrap());
    applied.sort();
    there.sort();
    assert_eq!(there, applied, "exactly the accepted rows exist, without the deleted ones");
    assert_eq!(terms(&cluster, partition.id), before, "a leader has changed");
}

#[tokio::test(start_paused = true)]
async fn a_node_with_full_memory_accepts_deletes_and_then_writes_again() {
    let _time = virtual_time();
    let budgets = BudgetSettings { memory_bytes_max: Some(bounds::MEMORY_BYTES_MIN), ..BudgetSettings::default() };
    let raft = RaftSettings {
        snapshot_bytes: 32 << 10,
        log_node_bytes: 0,
        log_keep_bytes: 4 << 10,
        ..RaftSettings::default()
    };
    let cluster = Cluster::start_with(3, 3, NodeConfig { budgets, raft, ..NodeConfig::default() }).await;
    // The deletion of all rows is a transaction of both partitions.
    cluster.create_split("rows", &["000010"], 3).await;
    let partition = cluster.followed("rows").await;
    let before = terms(&cluster, partition.id);
    let mut kv = cluster.kv(0).await;
    let value = "v".repeat(20_000);
    let mut rows = 0;
    let deadline = Instant::now() + PATIENCE;
    let full = loop {
        match kv.put(put("rows", &format!("{rows:06}"), &value)).await {
            Ok(_) => rows += 1,
            Err(status) => break status,
        }
        assert!(Instant::now() < deadline, "{rows} rows fit");
    };
    assert_eq!(full.code(), tonic::Code::ResourceExhausted);
    let full = error_of(&full);
    is_refused(&full, ErrorKind::MemoryFull);
    assert!(full.retry_after_ms >= 1_000 && full.message.contains("memory.bytes_max"), "{full:?}");

    eventually("a status that names the full nodes", async || {
        let status = cluster.admin(0).await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner();
        status.problems.iter().any(|problem| problem.starts_with("the memory of n")).then_some(())
    })
    .await;

    // The client library returns the error at once. Waiting would not help, because rows must be deleted first.
    let client = cluster.client().await;
    let refused = client.keyspace("rows").put("more", value.clone()).await.unwrap_err();
    assert_eq!((refused.kind(), refused.maybe_applied()), (ErrorKind::MemoryFull, false));
    // Reads, deletes and batches that only delete still work. A batch that also writes is refused.
    kv.get(get("rows", "000000", level(v1::Consistency::Linearizable))).await.unwrap();
    kv.delete(delete("000000")).await.unwrap();
    let item = |op| v1::BatchItem { op: Some(op) };
    let batch = |items| v1::BatchRequest { keyspace: "rows".into(), items, atomic: true, ..Default::default() };
    let less = item(v1::batch_item::Op::Delete(v1::DeleteRequest { key: "000001".into(), ..Default::default() }));
    let more = item(v1::batch_item::Op::Put(v1::PutRequest { key: "x".into(), ..Default::default() }));
    kv.write(batch(vec![less.clone()])).await.unwrap();
    is_refused(&refusal(kv.write(batch(vec![less, more])).await), ErrorKind::MemoryFull);

    let everything = v1::DeleteRangeRequest { keyspace: "rows".into(), all: true, ..Default::default() };
    let deleted = kv.delete_range(everything).await.unwrap().into_inner().deleted;
    assert_eq!(deleted, rows - 2);
    eventually("room again", async || {
        // The log is purged after the next snapshot. Further deletes make the log grow until one is taken.
        let _existed = kv.delete(delete(&"x".repeat(1_000))).await.unwrap();
        kv.put(put("rows", "after", "v")).await.ok()
    })
    .await;
    assert_eq!(terms(&cluster, partition.id), before, "a leader has changed");
}

#[tokio::test(start_paused = true)]
async fn a_full_quota_admits_the_deletion_of_a_range_in_several_partitions() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("two", &["m"], 3).await;
    let client = cluster.client().await;
    let rows = client.keyspace("two");
    for key in ["a", "b", "y", "z"] {
        rows.put(key, "v").await.unwrap();
    }

    let quota = v1::SetQuotaRequest { keyspace: "two".into(), bytes_max: Some(1), ..Default::default() };
    client.admin().set_quota(quota).await.unwrap();
    for key in ["a", "z"] {
        let refused = eventually("a full quota", async || rows.put(key, "v").await.err()).await;
        assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);
    }

    assert_eq!(rows.delete_range("b".."z").await.unwrap(), 2);
    assert_eq!(rows.count(..).await.unwrap(), 2);
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn logs_alone_do_not_fill_the_memory() {
        let budgets = BudgetSettings { memory_bytes_max: Some(bounds::MEMORY_BYTES_MIN), ..BudgetSettings::default() };
        let cluster = Cluster::on_disk_with(1, 1, NodeConfig { budgets, ..NodeConfig::default() }).await;
        cluster.create_split("rows", &["b", "c"], 1).await;
        let mut kv = cluster.kv(0).await;
        let value = "v".repeat(100_000);
        // Each log could keep 1 MiB in memory, which is the limit of the whole node. None is long enough for a snapshot.
        for _ in 0..15 {
            for key in ["a", "b", "c"] {
                kv.put(put("rows", key, &value)).await.unwrap();
                kv.delete(delete(key)).await.unwrap();
            }
        }
        let node = cluster.dev.node(0).unwrap().node().unwrap();
        eventually("logs that leave room", async || {
            let log_bytes: u64 = node.partitions().iter().map(|held| held.group().log_memory_bytes()).sum();
            (log_bytes < bounds::MEMORY_BYTES_MIN).then_some(())
        })
        .await;
        kv.put(put("rows", "a", &value)).await.unwrap();
    }
}
