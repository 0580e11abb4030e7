//! The alerts and the manual agree with the tables of findings and metrics.
//!
//! After a change of a finding, an alert or a metric, `UPDATE_DOCS=1 cargo test --test deploy monitoring` writes the pages.

use crate::root;
use meridian::{
    placement::diagnosis::{Kind, Level, kinds::Alert},
    telemetry::METRICS,
};
use serde_json::Value;
use std::fs;

/// The alerts that select findings by their level.
const GENERAL: [&str; 2] = ["MeridianOutage", "MeridianProblem"];

fn rules() -> Vec<Value> {
    let text = fs::read_to_string(root().join("deploy/monitoring/alerts.yaml")).unwrap();
    let file: Value = yaml_serde::from_str(&text).unwrap();
    file["groups"][0]["rules"].as_array().unwrap().clone()
}

fn rule<'a>(rules: &'a [Value], name: &str) -> &'a Value {
    rules.iter().find(|rule| rule["alert"] == name).unwrap_or_else(|| panic!("alerts.yaml has no {name}"))
}

fn wait_of(rule: &Value) -> &str {
    rule["for"].as_str().unwrap_or("0s")
}

/// The alternatives of a matcher such as `level=~"a|b"`. Empty if the rule has no such matcher.
fn alternatives<'a>(rule: &'a Value, matcher: &str) -> Vec<&'a str> {
    let after = rule["expr"].as_str().unwrap().split_once(matcher).map(|(_, after)| after);
    after.map_or_else(Vec::new, |after| after.split('"').nth(1).unwrap().split('|').collect())
}

fn selects(rule: &Value, kind: Kind, level: Level) -> bool {
    alternatives(rule, "level=~").contains(&level.name()) && !alternatives(rule, "kind!~").contains(&kind.name())
}

#[test]
fn each_finding_fires_the_alert_that_its_row_names() {
    let rules = rules();
    for &kind in Kind::ALL {
        for &(level, alert) in kind.levels() {
            if let Some(Alert { name, wait }) = alert {
                assert_eq!(wait_of(rule(&rules, name)), wait, "{name}");
            }
            for general in GENERAL {
                let is_named = alert.is_some_and(|alert| alert.name == general);
                assert_eq!(selects(rule(&rules, general), kind, level), is_named, "{general}: {kind:?} at {level:?}");
            }
            assert_eq!(selects(rule(&rules, "MeridianUnhealthy"), kind, level), level < Level::Warning, "{kind:?}");
        }
    }
    let excluded = GENERAL.into_iter().flat_map(|general| alternatives(rule(&rules, general), "kind!~"));
    for name in excluded {
        assert!(Kind::ALL.iter().any(|kind| kind.name() == name), "there is no kind {name}");
    }
}

/// Compares the table at the end of a page with these rows, or writes them if `UPDATE_DOCS` is set.
fn check_table<const N: usize>(page: &str, header: [&str; N], rows: impl Iterator<Item = [String; N]>) {
    let path = root().join("docs/operate").join(page);
    let old = fs::read_to_string(&path).unwrap();
    let header = format!("| {} |\n", header.join(" | "));
    let (introduction, _) = old.split_once(&header).expect("the page has a table with this header");
    let mut new = format!("{introduction}{header}|{}\n", "---|".repeat(N));
    new.extend(rows.map(|cells| format!("| {} |\n", cells.join(" | "))));
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &new).unwrap();
    }
    let is_current = fs::read_to_string(&path).unwrap() == new;
    assert!(is_current, "{page} is out of date; UPDATE_DOCS=1 cargo test --test deploy monitoring writes it");
}

/// Such as "problem, starting: `MeridianProblem`; change".
fn levels_text(kind: Kind) -> String {
    let describe = |same: &[(Level, Option<Alert>)]| {
        let levels = Vec::from_iter(same.iter().map(|(level, _)| level.name())).join(", ");
        same[0].1.map_or_else(|| levels.clone(), |alert| format!("{levels}: `{}`", alert.name))
    };
    Vec::from_iter(kind.levels().chunk_by(|a, b| a.1 == b.1).map(describe)).join("; ")
}

#[test]
fn the_page_of_findings_is_current() {
    let row =
        |kind: &Kind| [format!("[`{}`]({})", kind.name(), kind.heading()), kind.meaning().into(), levels_text(*kind)];
    check_table("findings.md", ["kind", "meaning", "levels and alerts"], Kind::ALL.iter().map(row));
}

/// An annotation with a word in capitals for each value that Prometheus fills in.
fn without_templates(text: &str) -> String {
    let replace = |piece: &str| {
        let Some((template, rest)) = piece.split_once("}}") else { return piece.to_owned() };
        let word = match (template.split_whitespace().next(), template.rsplit_once("$labels.")) {
            (Some("if" | "end"), _) => String::new(),
            (Some("else"), _) => ", or: ".to_owned(),
            (_, Some((_, label))) => label.trim().replace("instance", "node").to_uppercase(),
            (_, None) => "N".to_owned(),
        };
        word + rest
    };
    text.split("{{").map(replace).collect()
}

#[test]
fn the_page_of_alerts_is_current() {
    let row = |rule: Value| {
        let text = |path: &str| without_templates(rule.pointer(path).unwrap().as_str().unwrap());
        let message = format!("{}. {}", text("/annotations/summary"), text("/annotations/description"));
        [format!("`{}`", text("/alert")), text("/labels/severity"), wait_of(&rule).to_owned(), message]
    };
    check_table("alerts.md", ["alert", "severity", "waits", "message"], rules().into_iter().map(row));
}

#[test]
fn the_page_of_metrics_is_current() {
    let mut metrics = METRICS.to_vec();
    metrics.sort_by_key(|metric| metric.name);
    let rows = metrics.iter().map(|metric| [format!("`{}`", metric.name), metric.kind.into(), metric.help.into()]);
    check_table("metrics.md", ["metric", "type", "shows"], rows);
}
