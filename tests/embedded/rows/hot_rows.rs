//! Transactions wait for their turns at hot rows.

use crate::support::{Cluster, PATIENCE, eventually, get, put, virtual_time};
use futures_util::future::join_all;
use meridian::{
    client::{Client, Outcome, Transaction},
    proto::v1,
};
use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn programs_that_write_hot_rows_in_any_order_all_commit() {
    const CLIENTS: u32 = 24;
    const ROUNDS: u32 = 4;
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("wide", &["m"], 3).await;
    let connect = async |_| Client::builder(cluster.dev.addresses()).deadline(4 * PATIENCE).connect().await.unwrap();
    let (programs, runs) = (join_all((0..4).map(connect)).await, AtomicU32::new(0));
    let add = async |number: u32| {
        let client = &programs[number as usize % programs.len()];
        let (rows, keys) = (client.keyspace("wide"), if number.is_multiple_of(2) { ["a", "z"] } else { ["z", "a"] });
        for _ in 0..ROUNDS {
            let body = async |t: Transaction| {
                runs.fetch_add(1, Ordering::Relaxed);
                for key in keys {
                    let stars = t.get(&rows, key).await?.map_or(0, |row| row.value.len());
                    t.put(&rows, key, vec![b'*'; stars + 1]);
                }
                Ok(())
            };
            client.transaction(body).await.unwrap();
        }
    };
    join_all((0..CLIENTS).map(add)).await;
    for key in ["a", "z"] {
        let row = programs[0].keyspace("wide").get(key).await.unwrap().unwrap();
        assert_eq!(row.value.len(), (CLIENTS * ROUNDS) as usize, "{runs:?} runs");
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_has_lost_reserves_its_row_for_the_next_run() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let (client, kv) = (cluster.client().await, cluster.kv(0).await);
    let rows = client.keyspace("default");
    // A turn is short, and can be over before the test has seen it.
    eventually("another program sees the reservation", async || {
        let runs = AtomicU32::new(0);
        let seen = client.transaction(async |t| {
            t.get(&rows, "hot").await?;
            let read = kv.clone().get(get("default", "hot", None)).await.unwrap().into_inner().read.unwrap();
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                assert!(!read.is_reserved, "a first run reserves nothing");
                rows.put("hot", "won").await?;
            }
            t.put(&rows, "hot", "lost");
            Ok(read.is_reserved)
        });
        seen.await.unwrap().then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_reservation_refuses_nothing_and_ends_with_a_write_or_a_release() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let kv = cluster.kv(1).await;
    let is_reserved = async |reserve_for, release| {
        let options = Some(v1::ReadOptions { reserve_for, release, ..Default::default() });
        kv.clone().get(get("default", "hot", options)).await.unwrap().into_inner().read.unwrap().is_reserved
    };
    for by_write in [true, false] {
        eventually("the row is reserved", async || {
            (!is_reserved(7, false).await && is_reserved(0, false).await).then_some(())
        })
        .await;
        if by_write {
            assert!(kv.clone().put(put("default", "hot", "of another")).await.unwrap().into_inner().applied);
        } else {
            is_reserved(7, true).await;
        }
        assert!(!is_reserved(0, false).await);
    }
    assert!(!is_reserved(7, false).await);
    eventually("the next owner gets its turn", async || (!is_reserved(8, false).await).then_some(())).await;
}

/// Reads the row `stock`, works for some milliseconds, and writes it. Returns the number of runs.
async fn change_stock(client: &Client, work_ms: u64) -> u32 {
    let rows = client.keyspace("default");
    let runs = AtomicU32::new(0);
    let body = async |t: Transaction| {
        runs.fetch_add(1, Ordering::Relaxed);
        t.get(&rows, "stock").await?;
        sleep(Duration::from_millis(work_ms)).await;
        t.put(&rows, "stock", "1");
        Ok(())
    };
    client.transaction_within(4 * PATIENCE, body).await.unwrap();
    runs.into_inner()
}

/// Runs a future beside workers that keep changing the row `stock`.
async fn beside_workers(client: &Client, workers: u64, pause_ms: u64, test: impl Future<Output = ()>) {
    let is_done = AtomicBool::new(false);
    let work = async |worker: u64| {
        while !is_done.load(Ordering::Relaxed) {
            change_stock(client, 10).await;
            sleep(Duration::from_millis(pause_ms + worker)).await;
        }
    };
    let test = async {
        test.await;
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all((0..workers).map(work)), test);
}

#[tokio::test(start_paused = true)]
async fn a_slow_transaction_gets_its_turn_beside_quick_ones() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    beside_workers(&client, 4, 30, async {
        // With turns of a fixed length, it would run until its deadline, and fail.
        assert!(change_stock(&client, 150).await > 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_queue_that_outlasts_the_deadline_keeps_its_rate_and_leaves_no_outcome_unknown() {
    const WORK: Duration = Duration::from_millis(20);
    const LOAD: Duration = Duration::from_secs(6);
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("wide", &["p"], 3).await;
    let client = cluster.client().await;
    let rows = client.keyspace("wide");

    // An increment leads the commit, so the total is locked. After a put, the total leads.
    for increments in [false, true] {
        let total = format!("total/{increments}");
        let end = Instant::now() + LOAD;
        let (commits, failures) = (AtomicU32::new(0), AtomicU32::new(0));
        let work = async |worker: u32| {
            let order = format!("order/{worker}");
            let body = async |t: Transaction| {
                let stars = t.get(&rows, &total).await?.map_or(0, |row| row.value.len());
                sleep(WORK).await;
                t.put(&rows, &total, vec![b'*'; stars + 1]);
                if increments {
                    t.increment(&rows, format!("{order}/count"), 1)
                } else {
                    t.put(&rows, &order, "")
                }
                Ok(())
            };
            while Instant::now() < end {
                let result = client.transaction_within(Duration::from_secs(1), &body).await;
                let count = if result.is_ok() { &commits } else { &failures };
                count.fetch_add(1, Ordering::Relaxed);
                if let Err(error) = result {
                    assert_eq!(error.outcome(), Some(Outcome::NotApplied), "{error}");
                }
            }
        };
        join_all((0..150).map(work)).await;

        let (commits, failures) = (commits.into_inner(), failures.into_inner());
        assert_eq!(rows.get(&total).await.unwrap().unwrap().value.len(), commits as usize);
        assert!(failures > 0 && 2 * WORK * commits > LOAD, "{commits} commits, {failures} failures");
    }
}

#[tokio::test(start_paused = true)]
async fn the_doctor_names_a_row_while_many_transactions_wait_for_it() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let finding = async || {
        let findings = client.admin().diagnose(&[]).await.unwrap().findings;
        findings.into_iter().find(|finding| finding.kind == "busy_row")
    };

    beside_workers(&client, 20, 0, async {
        let found = format!("{:?}", eventually("the doctor reports the row", &finding).await);
        assert!(found.contains("stock") && found.contains("of the keyspace default"), "{found}");
    })
    .await;
    eventually("the finding ends", async || finding().await.is_none().then_some(())).await;
}
