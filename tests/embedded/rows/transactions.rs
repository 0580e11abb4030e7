//! Transactions through the client library and plain gRPC.

use crate::support::{Cluster, PATIENCE, eventually, get, kind_of, put, virtual_time};
use meridian::{
    client::{Client, Error, ErrorKind, Expected, Outcome, Transaction},
    proto::v1,
};
use std::sync::atomic::{AtomicU32, Ordering};

async fn client(cluster: &Cluster) -> Client {
    Client::builder(cluster.dev.addresses()).deadline(PATIENCE).connect().await.unwrap()
}

fn number(row: Option<meridian::client::Row>) -> i64 {
    row.map_or(0, |row| std::str::from_utf8(&row.value).unwrap().parse().unwrap())
}

#[tokio::test(start_paused = true)]
async fn transfers_of_many_clients_keep_the_sum_and_every_reader_sees_it() {
    const ACCOUNTS: u64 = 5;
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let client = client(&cluster).await;
    let accounts = client.keyspace("default");
    for n in 0..ACCOUNTS {
        accounts.put(format!("account/{n}"), "100").await.unwrap();
    }
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..6_u64 {
        let (client, accounts) = (client.clone(), accounts.clone());
        tasks.spawn(async move {
            for round in 0..20 {
                let (from, to) = ((task + round) % ACCOUNTS, (task * 3 + round * 2 + 1) % ACCOUNTS);
                let transfer = async |t: Transaction| {
                    let (from, to) = (format!("account/{from}"), format!("account/{to}"));
                    if from != to {
                        let (has, gets) =
                            (number(t.get(&accounts, &from).await?), number(t.get(&accounts, &to).await?));
                        t.put(&accounts, &from, (has - 7).to_string());
                        t.put(&accounts, &to, (gets + 7).to_string());
                    }
                    Ok(())
                };
                client.transaction(transfer).await.unwrap();
                let sum = client.transaction(async |t| Ok(t.scan(&accounts, "account/".."account0").await?));
                let sum: i64 = sum.await.unwrap().into_iter().map(|row| number(Some(row))).sum();
                assert_eq!(sum, 100 * ACCOUNTS as i64);
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_runs_again_when_a_row_or_a_range_that_it_has_read_changes() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let client = client(&cluster).await;
    let rows = client.keyspace("default");
    rows.put("a", "1").await.unwrap();
    let runs = AtomicU32::new(0);
    let count = client.transaction(async |t| {
        let run = runs.fetch_add(1, Ordering::Relaxed);
        assert_eq!(number(t.get(&rows, "a").await?), if run == 0 { 1 } else { 2 });
        assert_eq!(t.get(&rows, "b").await?, None);
        let count = t.scan(&rows, "x".."y").await?.len();
        // Another client changes a row, then adds one to the range.
        match run {
            0 => drop(rows.put("a", "2").await?),
            1 => drop(rows.put("x1", "").await?),
            _ => {}
        }
        t.put(&rows, "count", count.to_string());
        assert_eq!(t.get(&rows, "count").await?.unwrap().value, count.to_string(), "it sees its own writes");
        Ok(count)
    });
    assert_eq!(count.await.unwrap(), 1);
    assert_eq!(runs.into_inner(), 3);
    assert_eq!(rows.get("count").await.unwrap().unwrap().value, "1");
}

#[tokio::test(start_paused = true)]
async fn the_code_of_a_transaction_never_sees_rows_of_different_times() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("wide", &["m"], 3).await;
    let client = client(&cluster).await;
    for (keyspace, right) in [("default", "b"), ("wide", "z")] {
        let rows = client.keyspace(keyspace);
        let write = async |value: &str| {
            rows.put("a", value).await.unwrap();
            rows.put(right, value).await.unwrap();
        };
        write("1").await;
        let runs = AtomicU32::new(0);
        let pair = client.transaction(async |t| {
            let left = number(t.get(&rows, "a").await?);
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                write("2").await;
            }
            let right = number(t.get(&rows, right).await?);
            assert_eq!(left, right, "{keyspace}");
            Ok((left, right))
        });
        assert_eq!(pair.await.unwrap(), (2, 2), "{keyspace}");
        assert_eq!(runs.into_inner(), 2, "{keyspace}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_writes_of_a_transaction_are_seen_by_its_scans() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = client(&cluster).await;
    let rows = client.keyspace("default");
    for key in ["a", "b", "c", "d"] {
        rows.put(key, "old").await.unwrap();
    }
    let keys = |rows: Vec<meridian::client::Row>| -> Vec<String> {
        rows.iter().map(|row| String::from_utf8_lossy(&row.key).into_owned()).collect()
    };
    client
        .transaction(async |t| {
            t.delete(&rows, "a");
            t.put(&rows, "bb", "new");
            t.put(&rows, "z", "new");
            assert_eq!(keys(t.scan(&rows, ..).await?), ["b", "bb", "c", "d", "z"]);
            assert_eq!(keys(t.scan_first(&rows, .., 2).await?), ["b", "bb"]);
            assert_eq!(keys(t.scan_first(&rows, "c".., 9).await?), ["c", "d", "z"]);
            assert_eq!(t.scan_first(&rows, .., 0).await?, []);
            t.discard_writes();
            Ok(())
        })
        .await
        .unwrap();
    assert_eq!(rows.count(..).await.unwrap(), 4, "the writes were discarded");
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_cannot_end_says_why_and_writes_nothing() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let client = client(&cluster).await;
    let rows = client.keyspace("default");
    let failed = |result: Result<(), Error>| {
        let error = result.unwrap_err();
        (error.kind(), error.outcome(), error.message().to_owned())
    };

    let own = client.transaction(async |t| {
        t.put(&rows, "never", "1");
        rows.delete("missing").must_exist().await.map(|_| ())
    });
    assert_eq!(failed(own.await).0, ErrorKind::NotFound);

    let required = client.transaction(async |t| {
        t.require(&rows, "lock", Expected::Version(7));
        t.put(&rows, "never", "1");
        Ok(())
    });
    let (kind, outcome, message) = failed(required.await);
    assert_eq!((kind, outcome), (ErrorKind::RequirementFailed, Some(Outcome::NotApplied)));
    assert!(message.contains("the row \"lock\" of default"), "{message}");

    let message = eventually("a deadline between two runs", async || {
        let spoiled = client.transaction_within(std::time::Duration::from_millis(500), async |t| {
            let before = number(t.get(&rows, "hot").await?);
            rows.put("hot", (before + 1).to_string()).await?;
            t.put(&rows, "never", "1");
            Ok(())
        });
        let (kind, outcome, message) = failed(spoiled.await);
        // If the deadline comes while the end of the transaction is under way, nobody knows the outcome.
        (kind == ErrorKind::TransactionConflict && outcome == Some(Outcome::NotApplied)).then_some(message)
    })
    .await;
    assert!(message.contains("the row \"hot\" of default had changed"), "{message}");
    assert_eq!(rows.get("never").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_fails_in_a_read_or_a_check_is_not_applied() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = client(&cluster).await;
    let missing = client.keyspace("missing");
    for step in ["get", "scan", "scan_first", "require"] {
        let failed = client.transaction(async |t| {
            match step {
                "get" => drop(t.get(&missing, "a").await?),
                "scan" => drop(t.scan(&missing, ..).await?),
                "scan_first" => drop(t.scan_first(&missing, .., 1).await?),
                _ => t.require(&missing, "a", Expected::Version(7)),
            }
            Ok(())
        });
        let error = failed.await.unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::KeyspaceUnknown, Some(Outcome::NotApplied)), "{step}");
    }

    let rows = client.keyspace("default");
    let applied = client.transaction(async |t| {
        t.put(&rows, "a", "1");
        Ok(t)
    });
    let late = applied.await.unwrap().get(&rows, "b").await.unwrap_err();
    assert_eq!(late.outcome(), None, "this transaction was applied");
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_always_loses_ends_although_its_first_snapshot_fails() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = client(&cluster).await;
    let rows = client.keyspace("default");
    let later = client.keyspace("later");
    let runs = AtomicU32::new(0);
    let pair = client.transaction(async |t| {
        let run = runs.fetch_add(1, Ordering::Relaxed) + 1;
        if run == 1 {
            // Each snapshot names this keyspace from now on, and fails until it exists.
            t.get(&later, "a").await.unwrap_err();
        }
        let left = number(t.get(&rows, "a").await?);
        if run == 3 {
            cluster.create_split("later", &["m"], 1).await;
        }
        rows.batch().put("a", run.to_string()).put("b", run.to_string()).atomic().await?;
        Ok((left, number(t.get(&rows, "b").await?)))
    });
    let (left, right) = pair.await.unwrap();
    assert_eq!(left, right);
    assert!(runs.into_inner() >= 5, "the runs 3 and 4 have no snapshot");
}

#[tokio::test(start_paused = true)]
async fn a_plain_client_reads_then_checks_and_writes() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    let mut kv = cluster.kv(1).await;
    for (key, value) in [("a", "1"), ("b", "1"), ("c", "1")] {
        kv.put(put("default", key, value)).await.unwrap();
    }
    let scan = v1::ScanRequest { with_checks: true, ..Default::default() };
    let page = kv.scan(scan).await.unwrap().into_inner();
    assert_eq!((page.rows.len(), page.checks.len(), page.checks[0].rows), (3, 1, 3));
    let version = page.rows[0].version;
    let check = |key: &'static str, must| v1::RowCheck {
        key: key.into(),
        condition: Some(v1::Condition { must: Some(must) }),
        ..Default::default()
    };
    let write = |key: &str, value: &str| v1::KeyedItem {
        item: Some(v1::BatchItem { op: Some(v1::batch_item::Op::Put(put("", key, value))) }),
        ..Default::default()
    };
    let request = v1::TransactRequest {
        checks: vec![
            check("a", v1::condition::Must::Version(version)),
            check("none", v1::condition::Must::Absent(true)),
        ],
        ranges: page.checks,
        writes: vec![write("a", "2"), write("d", "1")],
        session: None,
    };
    let done = kv.transact(request.clone()).await.unwrap().into_inner();
    assert!(done.applied && done.writes.len() == 2 && done.writes.iter().all(|write| write.version == done.version));
    let again = kv.transact(request.clone()).await.unwrap().into_inner();
    assert_eq!((again.applied, again.changed_rows, again.changed_ranges), (false, vec![0], vec![0]));
    assert_eq!(kv.get(get("default", "a", None)).await.unwrap().into_inner().row.unwrap().value, "2");

    let only_read = v1::TransactRequest { writes: vec![], ..request.clone() };
    let checked = kv.transact(only_read).await.unwrap().into_inner();
    assert_eq!((checked.applied, checked.changed_rows, checked.reads.len()), (false, vec![0], 1));
    for (broken, wanted) in [
        (v1::TransactRequest::default(), ErrorKind::InvalidField),
        (v1::TransactRequest { writes: vec![v1::KeyedItem::default()], ..Default::default() }, ErrorKind::InvalidField),
        (
            v1::TransactRequest { writes: vec![write("x", "1"), write("x", "2")], ..Default::default() },
            ErrorKind::InvalidField,
        ),
        (v1::TransactRequest { checks: vec![v1::RowCheck::default()], ..Default::default() }, ErrorKind::InvalidField),
        (v1::TransactRequest { writes: vec![write("x", "1"); 1_001], ..Default::default() }, ErrorKind::BatchTooLarge),
    ] {
        assert_eq!(kind_of(kv.transact(broken.clone()).await), wanted, "{broken:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_transaction_is_not_blamed_on_an_old_node() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let op = v1::batch_item::Op::Put(v1::PutRequest { key: "a".into(), ..Default::default() });
    let write = |op| v1::KeyedItem { keyspace: String::new(), item: Some(v1::BatchItem { op }), delete_range: None };
    for writes in [vec![write(Some(op)); 2], vec![write(None)], Vec::new()] {
        let refused = cluster.kv(0).await.transact(v1::TransactRequest { writes, ..Default::default() }).await;
        assert_eq!(meridian::proto::error_of(&refused.unwrap_err()).kind(), ErrorKind::InvalidField);
    }
}
