//! Scans with an offset or a delimiter, and what short scans read and check.

use crate::support::{Cluster, keys_of, pages, refusal, scan, text, virtual_time};
use meridian::{
    client::{Client, ErrorKind, Keyspace, RawKeys, Scan},
    proto::v1,
};

/// Ten folders of 60 rows.
fn all_keys() -> Vec<String> {
    (0..600).map(|n| format!("f/{}/{:02}", n / 60, n % 60)).collect()
}

async fn fill(rows: &Keyspace) {
    all_keys()
        .into_iter()
        .fold(rows.batch().put("a", "v").put("z", "v"), |batch, key| batch.put(key, "v"))
        .await
        .unwrap();
}

/// The keyspaces `ordered` and `hashed`, with the same rows.
async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("ordered", &["f/1/30", "f/1/30x", "f/1/31", "f/5/"], 3).await;
    cluster.create_even("hashed", 0, v1::Layout::Hashed, 16).await;
    let client = cluster.client().await;
    for name in ["ordered", "hashed"] {
        fill(&client.keyspace(name)).await;
    }
    (cluster, client)
}

async fn keys(scan: Scan<RawKeys>) -> Vec<String> {
    scan.await.unwrap().iter().map(|row| text(&row.key)).collect()
}

/// Compares pages and folders of the prefix `f/` with these keys, in both orders.
async fn compare(ascending: impl Fn() -> Scan<RawKeys>, mut want: Vec<String>) {
    for reverse in [false, true] {
        let scan = || if reverse { ascending().reverse() } else { ascending() };
        for offset in [1, 88, 90, 91, 300, 509, 598, 600, 10_000] {
            let page = Vec::from_iter(want.iter().skip(offset).take(5).cloned());
            assert_eq!(keys(scan().offset(offset as u64).limit(5)).await, page, "{offset} {reverse}");
        }
        assert_eq!(keys(scan().offset(100).page_rows(40)).await, want[100..]);
        let mut firsts = want.clone();
        firsts.dedup_by_key(|key| key[..4].to_owned());
        assert_eq!(keys(scan().delimiter("/").page_rows(1)).await, firsts);
        let names: Vec<_> = firsts.iter().map(|key| &key[..4]).collect();
        assert_eq!(keys(scan().delimiter("/").keys_only().limit(7)).await, names[..7]);
        want.reverse();
    }
}

#[tokio::test(start_paused = true)]
async fn pages_and_folders_are_right_now_and_in_a_snapshot_after_changes_and_a_split() {
    let _time = virtual_time();
    let (cluster, client) = start().await;
    let snapshot = client.snapshot(["ordered", "hashed"]).await.unwrap();
    for name in ["ordered", "hashed"] {
        let rows = client.keyspace(name);
        rows.delete_range("f/2/".."f/3/05").await.unwrap();
        rows.put("f/x/00", "v").await.unwrap();
        let partition = cluster.partitions(name).await[4].id;
        let split = v1::SplitPartitionRequest { keyspace: name.into(), partition, ..Default::default() };
        client.admin().split_partition(split).await.unwrap();
        let mut now = all_keys();
        now.drain(120..185);
        now.push("f/x/00".into());
        compare(|| rows.scan_prefix("f/"), now).await;
        compare(|| snapshot.keyspace(name).scan_prefix("f/"), all_keys()).await;
        assert_eq!(rows.count(.."f/1/40").prefix("f/").await.unwrap(), 100);
        assert_eq!(keys(rows.scan("f/8/07"..).prefix("f/").delimiter("/")).await, ["f/8/07", "f/9/00", "f/x/00"]);
        assert!(keys(rows.scan("g"..).prefix("f/").offset(1)).await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn each_node_continues_after_a_jump_with_or_without_the_offset_and_lists_folders() {
    let _time = virtual_time();
    let (cluster, _client) = start().await;
    for (node, name) in [(0, "ordered"), (1, "ordered"), (2, "hashed")] {
        let mut kv = cluster.kv(node).await;
        let list = v1::ScanRequest { prefix: "f/".into(), page_rows: 3, ..scan(name, None) };
        let jump = kv.scan(v1::ScanRequest { offset: 298, ..list.clone() }).await.unwrap().into_inner();
        let next = v1::ScanRequest { page_token: jump.next_page_token.clone(), ..list };
        for offset in [0, 298] {
            let page = kv.scan(v1::ScanRequest { offset, ..next.clone() }).await.unwrap().into_inner();
            assert_eq!(keys_of(&[jump.clone(), page]), all_keys()[298..304]);
        }
        assert_eq!(refusal(kv.scan(v1::ScanRequest { delimiter: "/".into(), ..next }).await).field, "page_token");
        let top = v1::ScanRequest { delimiter: "/".into(), keys_only: true, page_rows: 2, ..scan(name, None) };
        assert_eq!(keys_of(&pages(&mut kv, top).await.unwrap()), ["a", "f/", "z"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hashed_scan_reads_few_rows_and_checks_only_those_that_it_returns() {
    let _time = virtual_time();
    let (cluster, client) = start().await;
    let mut kv = cluster.kv(0).await;
    for (limit, most) in [(1, 16), (10, 80)] {
        let request = v1::ScanRequest {
            prefix: "f/".into(),
            limit: Some(limit as u64),
            with_checks: true,
            ..scan("hashed", None)
        };
        let page = kv.scan(request).await.unwrap().into_inner();
        let read: u64 = page.reads.iter().map(|read| read.scan.unwrap().rows_scanned).sum();
        assert!(read <= most, "{read} rows for {limit}");
        for (changed, holds) in [(limit, true), (limit - 1, false)] {
            client.keyspace("hashed").put(all_keys().remove(changed), "w").await.unwrap();
            let checks = v1::TransactRequest { ranges: page.checks.clone(), ..Default::default() };
            assert_eq!(kv.transact(checks).await.unwrap().into_inner().applied, holds, "row {changed} of {limit}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn fields_that_exclude_an_offset_or_a_delimiter_are_refused() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.create_even("numbers", 100, v1::Layout::Hashed, 2).await;
    let offset = || v1::ScanRequest { offset: 10_001, ..Default::default() };
    let groups = || v1::ScanRequest { delimiter: "/".into(), ..Default::default() };
    let options = Some(v1::ReadOptions { at: 1, ..Default::default() });
    for (field, request) in [
        ("offset", v1::ScanRequest { offset: 1, ..groups() }),
        ("offset", v1::ScanRequest { with_checks: true, ..offset() }),
        ("offset", v1::ScanRequest { on_partition_failure: v1::OnPartitionFailure::Skip as i32, ..offset() }),
        ("offset", v1::ScanRequest { keyspace: "numbers".into(), ..offset() }),
        ("delimiter", v1::ScanRequest { since: Some(0), options, ..groups() }),
        ("delimiter", v1::ScanRequest { keyspace: "numbers".into(), ..groups() }),
        ("delimiter", v1::ScanRequest { delimiter: vec![0; 257].into(), ..groups() }),
    ] {
        let error = refusal(cluster.kv(0).await.scan(request).await);
        assert_eq!((error.kind(), error.field.as_ref()), (ErrorKind::InvalidField, field), "{error}");
    }
    let rows = cluster.client().await.keyspace("default");
    for scan in [rows.scan(..).offset(1), rows.scan(..).delimiter("/")] {
        assert_eq!(scan.split(2).await.unwrap_err().kind(), ErrorKind::InvalidField);
    }
}
