//! Acknowledged writes survive kill -9.

use super::fleet::{Fleet, PATIENCE, eventually, patient_client};
use futures_util::{StreamExt as _, stream};
use meridian::client::{Keyspace, RawKeys};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::task::JoinSet;

const ROUNDS: usize = 10;
const PUTTERS: usize = 6;
const COUNTERS: usize = 2;
/// Writes acknowledged in a round before the nodes are killed.
const ACKNOWLEDGED_MIN: usize = 100;
/// Deadline of writes that fail before the nodes have returned.
const SHORT: Duration = Duration::from_millis(700);

/// What the writers know about their writes.
#[derive(Default)]
struct Ledger {
    /// Rows whose put was acknowledged.
    rows: BTreeMap<String, String>,
    /// For each counter: increments acknowledged, and those of unknown outcome.
    counted: [(i64, i64); COUNTERS],
}

/// Writers of one round.
struct Round {
    number: usize,
    rows: Keyspace<RawKeys>,
    deadline: Duration,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
}

impl Round {
    async fn put(self: Arc<Self>, writer: usize) -> Vec<(String, String)> {
        let mut acknowledged = Vec::new();
        for n in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            let (key, value) = (format!("row {} {writer} {n}", self.number), format!("value {n} of {writer}"));
            match self.rows.put(key.as_str(), value.as_str()).deadline(self.deadline).await {
                Ok(written) => {
                    assert!(written.applied);
                    self.acknowledged.fetch_add(1, Ordering::Relaxed);
                    acknowledged.push((key, value));
                }
                Err(error) => assert!(error.is_retryable() || error.maybe_applied(), "{error:?}"),
            }
        }
        acknowledged
    }

    /// Increments acknowledged, and those of unknown outcome.
    async fn count(self: Arc<Self>, counter: usize) -> (i64, i64) {
        let (mut acknowledged, mut unknown, mut last) = (0, 0, 0);
        while !self.stop.load(Ordering::Relaxed) {
            match self.rows.increment(counter_key(counter), 1).deadline(self.deadline).await {
                Ok(written) => {
                    let number = written.number.unwrap();
                    assert!(number > last, "{number} after {last}");
                    last = number;
                    acknowledged += 1;
                }
                Err(error) if error.maybe_applied() => unknown += 1,
                Err(error) => assert!(error.is_retryable(), "{error:?}"),
            }
        }
        (acknowledged, unknown)
    }
}

fn counter_key(counter: usize) -> String {
    format!("counter {counter}")
}

/// One round: writes continue while every node is killed and, in every second round, until the nodes have returned.
async fn round(fleet: &mut Fleet, number: usize, ledger: &mut Ledger) {
    let through = number.is_multiple_of(2);
    let round = Arc::new(Round {
        number,
        rows: fleet.client().await.keyspace("default"),
        deadline: if through { PATIENCE } else { SHORT },
        stop: Arc::default(),
        acknowledged: Arc::default(),
    });
    let mut putters = JoinSet::new();
    (0..PUTTERS).for_each(|writer| drop(putters.spawn(Arc::clone(&round).put(writer))));
    let counters: Vec<_> =
        (0..COUNTERS).map(|counter| meridian::env::spawn(Arc::clone(&round).count(counter))).collect();
    written(&round, ACKNOWLEDGED_MIN).await;
    fleet.kill_all();
    if through {
        fleet.start_all();
        let before = round.acknowledged.load(Ordering::Relaxed);
        written(&round, before + PUTTERS).await;
    }
    round.stop.store(true, Ordering::Relaxed);
    while let Some(rows) = putters.join_next().await {
        ledger.rows.extend(rows.unwrap());
    }
    for (counter, task) in counters.into_iter().enumerate() {
        let (acknowledged, unknown) = task.await.unwrap();
        ledger.counted[counter].0 += acknowledged;
        ledger.counted[counter].1 += unknown;
    }
    fleet.start_all();
}

async fn written(round: &Round, rows: usize) {
    eventually(PATIENCE, "writes", || async {
        let now = round.acknowledged.load(Ordering::Relaxed);
        if now >= rows { Ok(()) } else { Err(format!("{now} of {rows} acknowledged")) }
    })
    .await;
}

async fn check(fleet: &Fleet, ledger: &Ledger) {
    let rows = fleet.client().await.keyspace("default");
    let found: BTreeMap<_, _> = rows
        .scan_prefix("row ")
        .deadline(PATIENCE)
        .rows()
        .map(|row| row.map(|row| (row.key, row.value)).unwrap())
        .collect()
        .await;
    for (key, value) in &ledger.rows {
        let found = found.get(key.as_bytes());
        assert_eq!(found.map(|found| &found[..]), Some(value.as_bytes()), "acknowledged: {key}");
    }
    for (counter, (acknowledged, unknown)) in ledger.counted.into_iter().enumerate() {
        let row = rows.get(counter_key(counter)).await.unwrap();
        let number: i64 = row.map_or(0, |row| std::str::from_utf8(&row.value).unwrap().parse().unwrap());
        assert!(
            (acknowledged..=acknowledged + unknown).contains(&number),
            "counter {counter} is {number}; {acknowledged} acknowledged, {unknown} unknown"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn acknowledged_writes_survive_kill_9_of_all_nodes_and_no_increment_is_applied_twice() {
    let mut fleet = Fleet::start(3, &[]).await;
    let mut ledger = Ledger::default();
    for number in 0..ROUNDS {
        round(&mut fleet, number, &mut ledger).await;
        check(&fleet, &ledger).await;
    }
    fleet.healthy().await;
    check(&fleet, &ledger).await;
    assert!(ledger.rows.len() >= ROUNDS * ACKNOWLEDGED_MIN);
    assert!(ledger.counted.iter().all(|(acknowledged, _)| *acknowledged > 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn no_call_fails_after_the_leader_is_killed() {
    let mut fleet = Fleet::start(3, &[]).await;
    let client = patient_client(fleet.addresses()).deadline(PATIENCE).connect().await.unwrap();
    let rows = client.keyspace("default");
    rows.put("k", "before").await.unwrap();
    let leader = {
        let partitions = client.admin().partitions("default").await.unwrap().partitions;
        let nodes = client.admin().nodes().await.unwrap();
        let leader = nodes.into_iter().filter_map(|status| status.node).find(|node| node.id == partitions[0].leader);
        let address = leader.unwrap().address;
        fleet.addresses().iter().position(|known| *known == address).unwrap()
    };
    fleet.kill([leader]);
    rows.put("k", "after").await.unwrap();
    assert_eq!(rows.get("k").await.unwrap().unwrap().value, "after");
    let many = stream::iter(0..100).map(|n| rows.put(format!("k{n}"), "v").into_future());
    let failed = many.buffer_unordered(16).filter(|written| std::future::ready(written.is_err())).count().await;
    assert_eq!(failed, 0);
    assert_eq!(rows.count(..).await.unwrap(), 101);
    let request = meridian::proto::v1::CreateKeyspaceRequest { name: "later".to_owned(), ..Default::default() };
    client.admin().create_keyspace(request).await.unwrap();
    client.keyspace("later").put("k", "v").await.unwrap();
    fleet.start_all();
    fleet.healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_restarted_node_knows_the_drops_before_its_kill_and_learns_those_after_it() {
    const KEYSPACES: usize = 6;
    let mut fleet = Fleet::start(3, &[]).await;
    let admin = fleet.client_of(vec![fleet.address(0)]).await.admin();
    for n in 0..KEYSPACES {
        let request = meridian::proto::v1::CreateKeyspaceRequest { name: format!("k{n}"), ..Default::default() };
        admin.create_keyspace(request).await.unwrap();
    }
    let restart = async |fleet: &mut Fleet| {
        fleet.start_node(2);
        fleet.client_of(vec![fleet.address(2)]).await.admin()
    };
    for n in 1..KEYSPACES {
        // A command waits only for the nodes that are in contact.
        fleet.healthy().await;
        assert!(admin.drop_keyspace(&format!("k{n}")).await.unwrap());
        fleet.kill([2]);
        let restarted = restart(&mut fleet).await;
        assert_eq!(restarted.keyspaces().await.unwrap().len(), 1 + KEYSPACES - n, "with `default`");
    }
    fleet.healthy().await;
    fleet.kill([2]);
    // Dropping a keyspace changes the map once. No later change would repeat it.
    assert!(admin.drop_keyspace("k0").await.unwrap());
    let restarted = restart(&mut fleet).await;
    fleet.healthy().await;
    assert_eq!(restarted.keyspaces().await.unwrap().len(), 1, "a node in contact lists no dropped keyspace");
}
