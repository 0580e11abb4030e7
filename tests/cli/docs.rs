//! `meridian docs`, in an empty folder and without a cluster.

use super::etcd::{command, run};
use meridian::{error::ErrorKind, placement::diagnosis::Kind, telemetry::METRICS};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn docs(words: &str) -> Result<String, String> {
    run(tempfile::tempdir().unwrap().path(), &format!("meridian docs {words}"))
}

/// The first piece that a search prints.
fn first(words: &str) -> Value {
    let found = docs(&format!("-o json -- {words}")).unwrap_or_else(|error| panic!("{words}: {error}"));
    serde_json::from_str(found.lines().next().unwrap()).unwrap()
}

fn files(folder: &Path, into: &mut Vec<PathBuf>) {
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() { files(&path, into) } else { into.push(path) }
    }
}

#[test]
fn the_program_has_each_page_as_it_is_written() {
    let mut pages = Vec::new();
    files(&root().join("docs"), &mut pages);
    pages.retain(|page| page.extension().is_some_and(|extension| extension == "md") && !page.ends_with("SUMMARY.md"));
    pages.extend(["README.md", "CONSISTENCY.md"].map(|name| root().join(name)));
    for page in pages {
        let path = page.strip_prefix(root()).unwrap().to_str().unwrap();
        let found = first(path);
        assert_eq!(found["path"], path, "docs/SUMMARY.md must list it");
        assert_eq!(found["text"], fs::read_to_string(&page).unwrap().trim_end());
    }
    assert_eq!(docs("backup").unwrap(), fs::read_to_string(root().join("docs/operate/backup.md")).unwrap());
    assert!(docs("").unwrap().contains("replace-a-node"));
}

#[test]
fn each_alert_metric_finding_and_error_is_found_by_its_name() {
    let alerts = fs::read_to_string(root().join("deploy/monitoring/alerts.yaml")).unwrap();
    let alerts: Vec<&str> = alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 30);
    for (page, names) in [
        ("alerts", alerts),
        ("metrics", METRICS.iter().map(|metric| metric.name).collect()),
        ("findings", Kind::ALL.iter().map(|kind| kind.name()).collect()),
        ("errors", ErrorKind::ALL.iter().map(|kind| kind.as_str()).collect()),
        ("configuration", vec!["memory.bytes_max", "--split-bytes", "MERIDIAN_JOIN"]),
    ] {
        for name in names {
            let found = first(name);
            let text = found["text"].as_str().unwrap();
            assert!(found["path"].as_str().unwrap().ends_with(&format!("/{page}.md")), "{name}: {found}");
            assert!(text.starts_with("- ") && text.contains(&format!("`{name}`")), "{name}: {found}");
        }
    }
    let histogram = METRICS.iter().find(|metric| metric.kind == "histogram").unwrap().name;
    assert_eq!(first(&format!("{histogram}_bucket{{le=\"1\"}}")), first(histogram));
    for name in ["no_quorum", "MeridianDiskFull"] {
        assert!(docs(name).unwrap().contains("==> operations#"), "{name} comes with the section that says what to do");
    }
}

#[test]
fn each_page_that_a_message_or_an_alert_names_is_printed() {
    let mut sources = vec![root().join("deploy/monitoring/alerts.yaml")];
    files(&root().join("src"), &mut sources);
    let text: String = sources.iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
    let commands = text.split("(`meridian docs ").skip(1).map(|rest| rest.split('`').next().unwrap());
    let paths = text.match_indices("docs/operate/").filter_map(|(at, _)| text[at..].split_inclusive(".md").next());
    let named: BTreeSet<&str> = commands.chain(paths).collect();
    assert!(named.len() > 20, "{named:?}");
    for name in named {
        let found = first(name);
        assert!(found["name"] == name || found["path"] == name, "{name}: {}", found["name"]);
    }
    assert_eq!(first("\"Lost majority\" in docs/operate/operations.md.")["name"], "operations#lost-majority");
}

#[test]
fn words_find_sections_and_a_miss_says_what_to_try() {
    assert_eq!(first("LOST majority")["name"], "operations#lost-majority");
    assert!(docs("quorum").unwrap().contains("Also in:\n  meridian docs "));
    let of_table = first("findings.md wildcard")["text"].to_string();
    assert!(of_table.contains("`wildcard_certificate`") && !of_table.contains("`no_quorum`"), "{of_table}");
    assert_eq!(first("backup.md timer")["path"], "docs/operate/backup.md");
    assert!(docs("MeridianLinkFul1").unwrap_err().contains("try `meridian docs MeridianLinkFull`"));
    assert!(docs("backup#nothing").unwrap_err().contains("backup#monitoring"));
    let exit_code = |words: &str| command(root(), &format!("meridian docs {words}")).output().unwrap().status.code();
    assert_eq!(
        [exit_code("qwxyz"), exit_code("../../etc/passwd"), exit_code(&"a ".repeat(33))],
        [Some(3), Some(3), Some(2)]
    );
}
