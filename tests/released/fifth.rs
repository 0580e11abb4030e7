//! What the fifth release has added: zones of leaders, reports of backups and restores, an imported store with a lock, common
//! names, a revoked name and a dropped store. `fifth.py` has recorded them, and the metrics. Its increments are among the
//! recorded answers.

use super::{
    commands::{NewNode, has_fields_of, json_lines, stdout_of},
    copy,
    fleet::{PATIENCE, eventually},
    fourth::{Etcd, INVALID_ARGUMENT},
    recorded::RELEASES,
    release,
};
use meridian::client::Client;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
};

/// What the recorded cluster has answered.
#[derive(Deserialize)]
pub(crate) struct Facts {
    /// The zone of each node.
    pub(crate) zones: Vec<String>,
    /// The moment of the backup that was reported.
    backup_unix_ms: u64,
    dropped: DroppedStore,
    /// What `etcd import` has printed.
    import: Value,
    copy: ImportedStore,
}

/// The store `_etcd.gone`.
#[derive(Deserialize)]
struct DroppedStore {
    /// The token of its user.
    token: String,
    /// Its last revision.
    revision: u64,
}

/// The store `_etcd.copy`. Lease 11 holds its lock `lock`, and lease 12 waits for it.
#[derive(Deserialize)]
struct ImportedStore {
    /// The token of its user `copier`.
    token: String,
    /// All its keys.
    kvs: Value,
}

/// Checks a cluster that runs on the recorded data, and changes it.
pub(crate) async fn is_as_before(facts: &Facts, client: &Client, endpoints: &str, etcd_address: &str) {
    assert_eq!(json_lines(&stdout_of("keyspace show led -o json", endpoints))[0]["leaders_in"], json!(["b", "a"]));
    assert_eq!(common_names("copier", endpoints), json!(["system:copier"]));
    let status = client.admin().status().await.unwrap();
    let [target] = &status.backup_targets[..] else { panic!("{:?}", status.backup_targets) };
    assert_eq!(target.target, "s3://recorded/cluster");
    assert_eq!((target.newest_whole_unix_ms, target.create_every_ms), (facts.backup_unix_ms, 86_400_000));
    let incomplete = client.admin().incomplete_keyspaces().await.unwrap();
    assert_eq!(Vec::from_iter(incomplete.iter().map(|one| (&*one.name, one.is_usable))), [("led", true)]);

    let copier = Etcd { address: etcd_address, token: &facts.copy.token };
    let every_key = json!({ "key": "AA==", "range_end": "AA==" });
    assert_eq!(copier.get("kv/range", &every_key, "/kvs").await, facts.copy.kvs);
    the_waiter_gets_the_lock(&copier).await;
    let revoked = json!({ "name": "former", "password": "any" });
    assert_eq!(copier.get("auth/authenticate", &revoked, "/code").await, INVALID_ARGUMENT);

    stdout_of("keyspace create _etcd.gone", endpoints);
    let goner = Etcd { address: etcd_address, token: &facts.dropped.token };
    let revision = goner.get("kv/put", &json!({ "key": "YQ==" }), "/header/revision").await;
    assert!(revision.as_str().unwrap().parse::<u64>().unwrap() > facts.dropped.revision, "no revision is used twice");

    let import = format!("etcd import http://{etcd_address} --store again --idle 0s -o json");
    has_fields_of(&json_lines(&stdout_of(&import, endpoints))[0], &facts.import, "etcd import");
}

async fn the_waiter_gets_the_lock(store: &Etcd<'_>) {
    // `lock`, `lock/b` and `lock/c` in base64.
    let lock = |lease: u64| json!({ "name": "bG9jaw==", "lease": lease });
    assert_eq!(store.get("lock/lock", &lock(11), "/key").await, "bG9jay9i");
    store.get("lock/unlock", &json!({ "key": "bG9jay9i" }), "/header").await;
    assert_eq!(store.get("lock/lock", &lock(12), "/key").await, "bG9jay9j");
}

fn common_names(user: &str, endpoints: &str) -> Value {
    let users = json_lines(&stdout_of("user list -o json", endpoints));
    users.iter().find(|one| one["name"] == user).unwrap()["common_names"].clone()
}

#[test]
fn zones_of_leaders_common_names_and_absent_keyspaces_are_restored() {
    RELEASES[4..].iter().copied().for_each(restore_zoned_and_absent);
}

fn restore_zoned_and_absent(name: &str) {
    let node = NewNode::start(false);
    copy(&release(name).join("backups"), node.folder());
    node.ok("backup restore zoned --users");
    assert_eq!(json_lines(&node.ok("keyspace show led -o json"))[0]["leaders_in"], json!(["b"]));
    assert_eq!(node.ok("kv scan --keyspace led -o plain"), "a\tsaved\n");
    assert_eq!(common_names("api", &node.address()), json!(["system:api"]));

    let verified = node.command("backup verify absent -o json").output().unwrap();
    assert_eq!(verified.status.code(), Some(8), "{}", String::from_utf8_lossy(&verified.stderr));
    assert_eq!(json_lines(&String::from_utf8(verified.stdout).unwrap())[0]["lost"][0]["keyspace"], "unborn");
}

/// A line of `metrics.txt` has the name of a metric. If every node shows the metric, its type and its labels follow.
#[tokio::test]
async fn metrics_keep_their_names_types_and_labels() {
    let metrics_of = |name: &&str| fs::read_to_string(release(name).join("metrics.txt")).unwrap();
    let recorded: String = RELEASES[4..].iter().map(metrics_of).collect();
    assert!(recorded.lines().count() > 50, "the list is read");
    let source = include_str!("../../src/telemetry/lib.rs");
    let node = NewNode::start(false);
    for words in ["kv put a 1", "kv get a", "kv scan"] {
        node.ok(words);
    }
    for line in recorded.lines() {
        let mut words = line.split(' ');
        let name = words.next().unwrap();
        assert!(source.contains(&format!("\"{name}\"")), "the metric {name} is gone");
        let Some(kind) = words.next() else { continue };
        if name.starts_with("process_") && !cfg!(target_os = "linux") {
            continue;
        }
        let labels = Vec::from_iter(words);
        // Gauges appear with their first measurement.
        eventually(PATIENCE, line, || async { shows(&metrics_page(&node), name, kind, &labels) }).await;
    }
}

fn shows(page: &str, name: &str, kind: &str, labels: &[&str]) -> Result<(), String> {
    let has_type = page.lines().any(|line| line == format!("# TYPE {name} {kind}"));
    let has_label = |label| page.lines().any(|line| line.starts_with(name) && line.contains(&format!("{label}=\"")));
    if has_type && labels.iter().all(has_label) { Ok(()) } else { Err(page.to_owned()) }
}

fn metrics_page(node: &NewNode) -> String {
    let mut stream = TcpStream::connect(node.http_address()).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    page
}
