//! What the recorded keyspaces have besides rows: open transactions, quotas, a dropped keyspace, changed numbers of replicas, zones of
//! leaders, reports of backups, and scans that were begun. `steps/keyspaces.py` and `steps/transactions.py` have recorded them.

use super::{
    commands::{json_lines, stdout_of},
    fleet::{PATIENCE, eventually},
};
use futures_util::TryStreamExt as _;
use meridian::client::{Client, ErrorKind};
use serde::Deserialize;
use serde_json::{Value, json};

/// What the recorded cluster was told about its nodes and its backups.
#[derive(Deserialize)]
pub(crate) struct Reports {
    /// The zone of each node.
    pub(crate) zones: Vec<String>,
    /// The moment of the backup that was reported.
    backup_unix_ms: u64,
}

/// A scan of the keyspace `folders`.
#[derive(Deserialize)]
pub(crate) struct Folders {
    /// The token after the first group, with the prefix `c/` and the delimiter `/`.
    page_token: Vec<u8>,
}

/// The transactions that have written to `accounts`. Each has two rows, whose value is its name.
///
/// | name | when the nodes were killed |
/// |---|---|
/// | `finished` | It had ended. |
/// | `acknowledged` | Its client had the answer. One partition did not know the outcome, and has the locks in a snapshot. |
/// | `prepared` | Both partitions had prepared it, and nothing was decided. |
/// | `half` | Only its anchor had prepared it. |
pub(crate) fn applied_transactions(endpoints: &str) -> Vec<String> {
    let rows = json_lines(&stdout_of("kv scan --keyspace accounts -o json", endpoints));
    let mut names: Vec<&str> = rows.iter().map(|row| row["value"].as_str().unwrap()).collect();
    names.sort_unstable();
    assert!(names.chunks(2).all(|pair| pair.len() == 2 && pair[0] == pair[1]), "one was applied in part: {rows:?}");
    names.into_iter().step_by(2).map(str::to_owned).collect()
}

pub(crate) async fn open_transactions_have_ended(client: &Client, endpoints: &str) {
    assert_eq!(applied_transactions(endpoints), ["acknowledged", "finished", "prepared"]);
    for key in ["a-acknowledged", "a-prepared", "a-half"] {
        client.keyspace("accounts").put(key, "no lock is left").await.unwrap();
    }
}

/// Restores the keyspace `dropped`, which had these rows.
pub(crate) async fn dropped_rows_come_back(dropped: &[Value], client: &Client, endpoints: &str) {
    client.admin().restore_keyspace("dropped", "").await.unwrap();
    let rows = json_lines(&stdout_of("kv scan --keyspace dropped -o json", endpoints));
    let facts_of = |row: &Value| ["key", "value", "version"].map(|name| row[name].clone());
    assert_eq!(rows.iter().map(facts_of).collect::<Vec<_>>(), dropped.iter().map(facts_of).collect::<Vec<_>>());
}

pub(crate) async fn quotas_hold(client: &Client) {
    let quotas = client.admin().quotas().await.unwrap();
    let mut limits: Vec<_> = quotas
        .iter()
        // `stores` checks the quotas of named stores. `monthly` is the quota that the recorder leaves for a sweep.
        .filter(|one| !one.keyspace.starts_with("_etcd.") && one.keyspace != "monthly")
        .map(|one| (&*one.keyspace, &*one.user, one.bytes_max, one.rows_max, one.requests_per_s_max))
        .collect();
    limits.sort_unstable();
    assert_eq!(limits, [("", "loud", 0, 0, 7), ("limited", "", 1 << 20, 2, 5_000)]);
    // The nodes must first tell each other how many rows there are.
    let refused = eventually(PATIENCE, "the quota refuses a write", || async {
        client.keyspace("limited").put("a", "more").await.err().ok_or_else(|| "it was applied".to_owned())
    });
    assert_eq!(refused.await.kind(), ErrorKind::QuotaExceeded);
}

pub(crate) fn numbers_of_replicas_are_kept(endpoints: &str) {
    for (keyspace, replicas) in [("grown", 3), ("shrunk", 1)] {
        let shown = json_lines(&stdout_of(&format!("keyspace show {keyspace} -o json"), endpoints));
        assert_eq!(shown[0]["replicas"], replicas, "{keyspace}");
    }
}

impl Reports {
    pub(crate) async fn are_kept(&self, client: &Client, endpoints: &str) {
        assert_eq!(json_lines(&stdout_of("keyspace show led -o json", endpoints))[0]["leaders_in"], json!(["b", "a"]));

        let status = client.admin().status().await.unwrap();
        let [target] = &status.backup_targets[..] else { panic!("{:?}", status.backup_targets) };
        assert_eq!(target.target, "s3://recorded/cluster");
        assert_eq!((target.newest_whole_unix_ms, target.create_every_ms), (self.backup_unix_ms, 86_400_000));
        let incomplete = client.admin().incomplete_keyspaces().await.unwrap();
        assert_eq!(Vec::from_iter(incomplete.iter().map(|one| (&*one.name, one.is_usable))), [("led", true)]);
    }
}

impl Folders {
    pub(crate) async fn scan_continues(&self, client: &Client) {
        let scan = client.keyspace("folders").scan(..).prefix("c/").delimiter("/").page_token(self.page_token.clone());
        let keys: Vec<_> = scan.rows().map_ok(|row| row.key).try_collect().await.unwrap();
        assert_eq!(keys, ["c/e", "c/f/1", "c/g"]);
    }
}

/// Continues a snapshot of `paged` after its first row. The two other rows have changed since the snapshot began.
pub(crate) async fn snapshot_scan_continues(token: &[u8], client: &Client) {
    let rows = client.keyspace("paged").scan(..).snapshot().page_token(token.to_vec()).await.unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| &row.key)), ["b", "z"]);
    assert!(rows.iter().all(|row| row.value == "before"), "{rows:?}");
}
