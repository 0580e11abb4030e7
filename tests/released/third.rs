//! What the data of the third release has besides rows: open transactions, quotas, a dropped keyspace and etcd's store.
//! `third.py` has recorded them. The recorded commands read its history.

use super::{
    commands::{json_lines, stdout_of},
    etcd_json,
    fleet::{PATIENCE, eventually},
};
use meridian::client::{Client, ErrorKind};
use serde::Deserialize;
use serde_json::{Value, json};

/// What the recorded cluster has answered.
#[derive(Deserialize)]
pub(crate) struct Facts {
    /// The rows of the keyspace `dropped`, before it was dropped.
    dropped: Vec<Value>,
    etcd: Vec<EtcdRead>,
}

#[derive(Deserialize)]
struct EtcdRead {
    method: String,
    request: Value,
    reply: Value,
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

/// Checks a cluster that runs on the recorded data, and changes it.
pub(crate) async fn is_as_before(facts: &Facts, client: &Client, endpoints: &str, etcd: &str) {
    assert_eq!(applied_transactions(endpoints), ["acknowledged", "finished", "prepared"]);
    for key in ["a-acknowledged", "a-prepared", "a-half"] {
        client.keyspace("accounts").put(key, "no lock is left").await.unwrap();
    }
    quotas_hold(client).await;
    client.admin().restore_keyspace("dropped", "").await.unwrap();
    let rows = json_lines(&stdout_of("kv scan --keyspace dropped -o json", endpoints));
    let facts_of = |row: &Value| ["key", "value", "version"].map(|name| row[name].clone());
    assert_eq!(rows.iter().map(facts_of).collect::<Vec<_>>(), facts.dropped.iter().map(facts_of).collect::<Vec<_>>());
    store_answers_as_before(&facts.etcd, etcd);
}

async fn quotas_hold(client: &Client) {
    let quotas = client.admin().quotas().await.unwrap();
    let mut limits: Vec<_> = quotas
        .iter()
        // `fourth` checks the quotas of named stores. `monthly` is the quota that `sixth.py` leaves for a sweep.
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

fn store_answers_as_before(reads: &[EtcdRead], address: &str) {
    assert!(reads.len() >= 4, "the list is read");
    for EtcdRead { method, request, reply } in reads {
        let now = etcd_json::call(address, method, request);
        for field in ["/header/revision", "/header/cluster_id", "/kvs", "/count", "/leases"] {
            assert_eq!(now.pointer(field), reply.pointer(field), "{method} {request}: {field}");
        }
    }
    let revision = |reply: &Value| reply["header"]["revision"].as_str().unwrap().parse::<u64>().unwrap();
    let written = etcd_json::call(address, "kv/put", &json!({ "key": "bmV3" }));
    assert_eq!(revision(&written), revision(&reads[0].reply) + 1, "the revisions go on");
}
