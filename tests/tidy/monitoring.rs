//! The alerts and the dashboard ask for metrics that nodes have, by their labels.

use crate::root;
use std::{collections::BTreeSet, fs};

/// The words of a text that look like metrics.
fn metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("meridian_")).collect()
}

/// The name of the metric to which a time series belongs. Histograms have several series.
fn base(series: &str) -> &str {
    let part = ["_bucket", "_sum", "_count"].into_iter().find_map(|part| series.strip_suffix(part));
    part.filter(|base| base.ends_with("_seconds") || base.ends_with("_items")).unwrap_or(series)
}

#[test]
fn alerts_and_dashboard_ask_for_existing_metrics() {
    let telemetry = fs::read_to_string(root().join("src/telemetry/lib.rs")).unwrap();
    let known = metrics(&telemetry);
    for file in [
        "deploy/monitoring/alerts.yaml",
        "deploy/monitoring/grafana.json",
        "docs/operate/host-checks.md",
        "docs/operate/security.md",
    ] {
        let text = fs::read_to_string(root().join(file)).unwrap();
        let asked = metrics(&text);
        assert!(asked.len() > 2, "{file}: the metrics are found: {asked:?}");
        let unknown: Vec<_> = asked.iter().filter(|series| !known.contains(base(series))).collect();
        assert!(unknown.is_empty(), "{file} asks for unknown metrics: {unknown:?}");
    }
}

#[test]
fn the_files_for_monitoring_are_well_formed() {
    let text = fs::read_to_string(root().join("deploy/monitoring/grafana.json")).unwrap();
    let dashboard: serde_json::Value = serde_json::from_str(&text).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let ids: BTreeSet<u64> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), panels.len(), "every panel has an id of its own");

    let text = fs::read_to_string(root().join("deploy/monitoring/alerts.yaml")).unwrap();
    let alerts: serde_json::Value = yaml_serde::from_str(&text).unwrap();
    for rule in alerts["groups"][0]["rules"].as_array().unwrap() {
        let has = |path: &str| rule.pointer(path).is_some_and(serde_json::Value::is_string);
        assert!(["/alert", "/expr", "/labels/severity", "/annotations/summary"].into_iter().all(has), "{rule}");
    }
}
