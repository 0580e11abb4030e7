//! Metrics, findings and alerts keep the names that the last release has, and keys from parts keep their bytes.

use super::{
    commands::NewNode,
    fleet::{PATIENCE, eventually},
    recorded::{LAST, since},
    release,
};
use meridian::{
    client::keys::{FromParts, key, parts},
    placement::diagnosis::Kind,
};
use serde_json::Value;
use std::{
    fmt::Debug,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    str::FromStr,
};

/// Findings of the last release that are gone on purpose. The first occurred only below feature level 4. The reads that the
/// second reported are now right, or fail.
const REMOVED_FINDINGS: [&str; 2] = ["etcd_watches_refused", "torn_reads"];

/// A line of `metrics.txt` has the name of a metric. If every node shows the metric, its type and its labels follow.
#[tokio::test]
async fn metrics_keep_their_names_types_and_labels() {
    let recorded = fs::read_to_string(release(LAST).join("metrics.txt")).unwrap();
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

#[test]
fn findings_and_alerts_keep_their_names() {
    let alerts = include_str!("../../deploy/monitoring/alerts.yaml");
    let list = |file| {
        let lines = fs::read_to_string(release(LAST).join(file)).unwrap();
        assert!(lines.lines().count() > 20, "the list is read");
        lines
    };
    for finding in list("findings.txt").lines().filter(|finding| !REMOVED_FINDINGS.contains(finding)) {
        assert!(Kind::ALL.iter().any(|kind| kind.name() == finding), "the finding {finding} is gone");
    }
    for alert in list("alerts.txt").lines() {
        assert!(alerts.contains(&format!("- alert: {alert}\n")), "the alert {alert} is gone");
    }
}

/// Checks pairs of a value and its form in a key.
fn assert_forms<T>(vectors: &Value)
where
    T: FromParts + FromStr<Err: Debug> + PartialEq + Debug,
{
    let vectors: Vec<[String; 2]> = serde_json::from_value(vectors.clone()).unwrap();
    assert!(vectors.len() > 5, "the list is read");
    for [value, form] in vectors {
        let value: T = value.parse().unwrap();
        let stored = format!("{form}#");
        assert_eq!(key(&value).unwrap(), stored);
        assert_eq!(parts::<T>(&stored).unwrap(), value);
    }
}

/// The conformance suite checks that the other libraries make the same keys as this one.
#[test]
fn keys_from_parts_keep_their_bytes() {
    for name in since("0.7") {
        let vectors: Value = serde_json::from_slice(&fs::read(release(name).join("keys.json")).unwrap()).unwrap();
        assert_forms::<String>(&vectors["text"]);
        assert_forms::<i64>(&vectors["integer"]);
        assert_forms::<f64>(&vectors["float"]);
    }
}
