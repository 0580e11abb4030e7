//! The rules that look at one file at a time. Each is a function from a file to its faults, and has a test with a
//! snippet that breaks it.

use crate::source::{code_of, functions, lines_of_code, resolved_paths, without_tests};

/// A file below `src/`.
pub(crate) struct File<'a> {
    /// Path below `src/`, with `/` between folders.
    pub(crate) path: &'a str,
    pub(crate) text: &'a str,
}

type Rule = fn(&File<'_>) -> Vec<String>;

/// All rules, with the names under which faults are reported.
pub(crate) const RULES: &[(&str, Rule)] = &[
    ("purity", purity),
    ("consensus stays in raft/", openraft),
    ("wire types stay at the border", wire_types),
    ("one place spawns", spawning),
    ("one place reads clocks", clocks),
    ("one place knows the system", systems),
    ("nodes run no commands", commands),
    ("nodes fetch no URLs", urls),
    ("metrics name no data", labels),
    ("one word per idea", words),
    ("files are short", file_length),
    ("functions are short", function_length),
    ("modules say what they are", module_docs),
];

// These limits count only code. Comments, blank lines and tests cost nothing.
const FILE_LINES_MAX: usize = 600;
const FUNCTION_LINES_MAX: usize = 70;

/// The places that may name `meridian_proto`: where messages are encoded, decoded and sent.
const WIRE: &[&str] =
    &["proto/", "service/", "server/", "client/", "cli/", "backup/", "proof/", "drill/", "transport/tcp/"];

/// The labels of metrics. Everybody may read `/metrics`, so no label has a key, a keyspace or a user as its value.
const LABELS: &[&str] = &[
    "budget",
    "by",
    "code",
    "consistency",
    "kind",
    "level",
    "method",
    "outcome",
    "part",
    "peer",
    "place",
    "reason",
    "role",
    "state",
    "use",
    "version",
];

/// Words that have another name here, with that name. One word per idea.
const OTHER_WORDS: &[(&str, &str)] = &[
    ("region", "partition"),
    ("shard", "partition"),
    ("tablet", "partition"),
    ("salvage", "recover"),
    ("unite", "merge"),
];

/// The module of the crate to which a file belongs: the first part of its path.
fn module<'a>(file: &File<'a>) -> &'a str {
    file.path.trim_start_matches("base/").split('/').next().unwrap_or_default().trim_end_matches(".rs")
}

pub(crate) fn is_test_file(file: &File<'_>) -> bool {
    file.path.ends_with("/tests.rs") || file.path.ends_with("_tests.rs") || file.path.contains("/tests/")
}

/// The paths that the code outside of tests names, with their lines. A chain of `super::` that reaches the crate is
/// written as `crate::`.
fn product_paths(file: &File<'_>) -> Vec<(usize, String)> {
    if is_test_file(file) {
        return Vec::new();
    }
    let inner = file.path.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/lib");
    let up = "super::".repeat(inner.split('/').count());
    let in_crate = |path: String| match path.strip_prefix(&up) {
        Some(rest) => format!("crate::{rest}"),
        None => path,
    };
    resolved_paths(&without_tests(&code_of(file.text))).into_iter().map(|(line, path)| (line, in_crate(path))).collect()
}

/// A fault for each path for which `wrong` returns a reason.
fn faults_at(file: &File<'_>, wrong: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let faults = product_paths(file).into_iter();
    faults.filter_map(|(line, path)| Some(format!("src/{}:{line}: {path}: {}", file.path, wrong(&path)?))).collect()
}

fn begins_with(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn purity(file: &File<'_>) -> Vec<String> {
    const IMPURE: &[&str] = &[
        "tokio",
        "tonic",
        "openraft",
        "rand",
        "rustix",
        "std::fs",
        "std::net",
        "std::thread",
        "std::env",
        "std::process",
        "std::time::Instant",
        "std::time::SystemTime",
        "std::time::UNIX_EPOCH",
        "uuid::Uuid::new_v4",
        "crate::env",
    ];
    if !["kv", "map", "placement", "codec", "key", "error", "feature"].contains(&module(file)) {
        return Vec::new();
    }
    faults_at(file, |path| {
        let impure = IMPURE.iter().find(|impure| begins_with(path, impure))?;
        Some(format!("a pure layer must not see {impure}"))
    })
}

fn openraft(file: &File<'_>) -> Vec<String> {
    if module(file) == "raft" {
        return Vec::new();
    }
    faults_at(file, |path| {
        let first = path.split("::").next()?;
        first.starts_with("openraft").then(|| "only raft/ knows openraft".to_owned())
    })
}

fn wire_types(file: &File<'_>) -> Vec<String> {
    if WIRE.iter().any(|place| file.path == *place || (place.ends_with('/') && file.path.starts_with(place))) {
        return Vec::new();
    }
    faults_at(file, |path| {
        // `with_full_paths` has turned `meridian_proto` into this.
        begins_with(path, "crate::proto").then(|| "wire types belong to the border; see WIRE".to_owned())
    })
}

fn spawning(file: &File<'_>) -> Vec<String> {
    const SPAWNS: &[&str] = &["tokio::spawn", "tokio::task::spawn", "tokio::task::spawn_local"];
    if module(file) == "env" {
        return Vec::new();
    }
    faults_at(file, |path| {
        SPAWNS.contains(&path).then(|| "use env::spawn, so that the task belongs to a node".to_owned())
    })
}

fn clocks(file: &File<'_>) -> Vec<String> {
    const CLOCKS: &[&str] = &["std::time::Instant", "std::time::SystemTime", "std::time::UNIX_EPOCH", "rustix::time"];
    if module(file) == "env" {
        return Vec::new();
    }
    faults_at(file, |path| {
        CLOCKS
            .iter()
            .any(|clock| begins_with(path, clock))
            .then(|| "use env::Clock or tokio::time, so that time can be simulated".to_owned())
    })
}

/// Only `env/os` tells systems apart. Nodes run on any Unix, and the client's layers also on Windows.
fn systems(file: &File<'_>) -> Vec<String> {
    const OF_LINUX: [&str; 4] = ["target_os", "\"/proc", "\"/sys/", "std::os::linux"];
    const CLIENT_LAYERS: [&str; 6] = ["base/", "client/", "env/", "map/", "proto/", "tls/"];
    if file.path.starts_with("env/os/") || is_test_file(file) {
        return Vec::new();
    }

    // `code_of` would remove the paths, which are strings.
    let mut is_in_tests = false;
    let lines = file.text.lines().zip(1..).filter(|(line, _)| {
        is_in_tests = *line == "mod tests {" || is_in_tests && *line != "}";
        !is_in_tests && OF_LINUX.iter().any(|word| line.contains(word))
    });
    let mut faults: Vec<_> = lines.map(|(_, line)| format!("src/{}:{line}: move this to env/os", file.path)).collect();

    // `env::storage` is compiled only for Unix.
    if CLIENT_LAYERS.iter().any(|layer| file.path.starts_with(layer)) && file.path != "env/storage.rs" {
        let is_of_unix = |path: &str| begins_with(path, "std::os") || begins_with(path, "rustix");
        faults.extend(faults_at(file, |path| is_of_unix(path).then(|| "Windows lacks it; use env::os".to_owned())));
    }
    faults
}

/// A node runs no program, so nobody who can send it something can make it run one. The drill runs nodes,
/// `meridian deploy` runs ssh, and `meridian lock` runs the command of the user who has called it. A test cluster runs
/// `meridian dev`.
fn commands(file: &File<'_>) -> Vec<String> {
    const ALLOWED: [&str; 3] = ["cli/supervise/", "cli/commands/deploy/ssh.rs", "client/testing/"];
    if module(file) == "drill" || ALLOWED.iter().any(|allowed| file.path.starts_with(allowed)) {
        return Vec::new();
    }
    faults_at(file, |path| {
        let runs = ["std::process::Command", "tokio::process"].iter().any(|command| begins_with(path, command));
        runs.then(|| "a node must not run commands".to_owned())
    })
}

/// A node sends HTTP requests only as gRPC calls to other nodes and to the collector of traces that its settings name. So
/// nobody can make it fetch something for them.
fn urls(file: &File<'_>) -> Vec<String> {
    const CLIENTS: [&str; 4] = ["hyper::client", "hyper_util::client", "reqwest", "ureq"];
    faults_at(file, |path| {
        let fetches = CLIENTS.iter().any(|client| begins_with(path, client));
        fetches.then(|| "a node must not fetch URLs".to_owned())
    })
}

fn labels(file: &File<'_>) -> Vec<String> {
    let mut faults = Vec::new();
    for name in ["counter!(", "gauge!(", "histogram!("] {
        // A description has no labels.
        for (at, _) in file.text.match_indices(name).filter(|(at, _)| !file.text[..*at].ends_with("describe_")) {
            let call = file.text[at..].split(';').next().unwrap_or_default();
            let found = call.match_indices("\" =>").filter_map(|(end, _)| call[..end].rsplit('"').next());
            for label in found.filter(|label| !LABELS.contains(label)) {
                let line = file.text[..at].lines().count();
                faults.push(format!("src/{}:{line}: the label {label} is not in LABELS", file.path));
            }
        }
    }
    faults
}

/// Splits `ShardId` into `Shard` and `Id`.
fn camel_case_words(name: &str) -> impl Iterator<Item = &str> {
    let words = name.as_bytes().chunk_by(|left, right| !(left.is_ascii_lowercase() && right.is_ascii_uppercase()));
    words.map(|word| str::from_utf8(word).unwrap())
}

fn words(file: &File<'_>) -> Vec<String> {
    let mut faults = Vec::new();
    for (number, line) in file.text.lines().enumerate() {
        // Amazon has named its variables.
        let names = line.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|name| !name.starts_with("AWS_"));
        for word in names.flat_map(|name| name.split('_')).flat_map(camel_case_words) {
            let word = word.to_lowercase();
            let other = OTHER_WORDS.iter().find(|(other, _)| word.strip_suffix('s').unwrap_or(&word) == *other);
            if let Some((_, instead)) = other {
                faults.push(format!("src/{}:{}: write {instead}, not {word}", file.path, number + 1));
            }
        }
    }
    faults
}

fn file_length(file: &File<'_>) -> Vec<String> {
    if is_test_file(file) {
        return Vec::new();
    }
    let lines = lines_of_code(&without_tests(&code_of(file.text)));
    if lines <= FILE_LINES_MAX {
        return Vec::new();
    }
    vec![format!("src/{}: {lines} lines of code, at most {FILE_LINES_MAX}", file.path)]
}

fn function_length(file: &File<'_>) -> Vec<String> {
    if is_test_file(file) {
        return Vec::new();
    }
    let found = functions(&without_tests(&code_of(file.text))).into_iter();
    let long = found.filter(|(_, _, lines)| *lines > FUNCTION_LINES_MAX);
    long.map(|(line, name, lines)| {
        format!("src/{}:{line}: fn {name} has {lines} lines of code, at most {FUNCTION_LINES_MAX}", file.path)
    })
    .collect()
}

fn module_docs(file: &File<'_>) -> Vec<String> {
    if is_test_file(file) {
        return Vec::new();
    }
    let first = file.text.lines().next().unwrap_or_default();
    let says = first.strip_prefix("//!").is_some_and(|text| !text.trim().is_empty() && text.trim() != "To be written.");
    if says { Vec::new() } else { vec![format!("src/{}: does not begin with a `//!` that says what it is", file.path)] }
}

/// The number of faults that a rule finds in this text.
#[cfg(test)]
fn planted(rule: Rule, path: &str, text: &str) -> usize {
    rule(&File { path, text: &crate::source::with_full_paths(path, text) }).len()
}

#[test]
fn purity_can_fail() {
    assert_eq!(planted(purity, "kv/store.rs", "use std::{fs::File, time::{Duration, Instant}};"), 2);
    assert_eq!(planted(purity, "placement/plan.rs", "let x = rand::random();"), 1);
    assert_eq!(planted(purity, "placement/plan.rs", "use std::time::Duration;"), 0);
    assert_eq!(planted(purity, "node/mod.rs", "use std::fs::File;"), 0);
    assert_eq!(planted(purity, "kv/store.rs", "#[cfg(test)]\nmod tests { use std::fs::File; }"), 0);
    assert_eq!(planted(purity, "kv/store.rs", "// std::fs::File\nlet a = \"std::fs::File\";"), 0);
}

#[test]
fn consensus_can_leak() {
    assert_eq!(planted(openraft, "node/mod.rs", "use openraft::Raft;"), 1);
    assert_eq!(planted(openraft, "node/mod.rs", "use openraft_rt::AsyncRuntime;"), 1);
    assert_eq!(planted(openraft, "raft/mod.rs", "use openraft::Raft;"), 0);
}

#[test]
fn wire_types_can_leak() {
    assert_eq!(planted(wire_types, "raft/network.rs", "use meridian_proto::internal::Frame;"), 1);
    assert_eq!(planted(wire_types, "node/replicas.rs", "use meridian_proto::{v1};"), 1);
    assert_eq!(planted(wire_types, "transport/tcp/mod.rs", "use meridian_proto::internal::Frame;"), 0);
    assert_eq!(planted(wire_types, "server/kv.rs", "use meridian_proto::v1;"), 0);
}

#[test]
fn spawning_can_fail() {
    assert_eq!(planted(spawning, "node/mod.rs", "tokio::spawn(async {});"), 1);
    assert_eq!(planted(spawning, "node/mod.rs", "use tokio::{task::spawn, time};"), 1);
    assert_eq!(planted(spawning, "env.rs", "tokio::spawn(async {});"), 0);
    assert_eq!(planted(spawning, "raft/mod.rs", "tokio::task::spawn_blocking(f); env::spawn(g);"), 0);
}

#[test]
fn reading_clocks_can_fail() {
    assert_eq!(planted(clocks, "node/mod.rs", "use std::{sync::Arc, time::{Duration, Instant}};"), 1);
    assert_eq!(planted(clocks, "cli/bench.rs", "let now = std::time::SystemTime::now();"), 1);
    assert_eq!(planted(clocks, "node/mod.rs", "use tokio::time::Instant; use std::time::Duration;"), 0);
}

#[test]
fn the_system_can_leak() {
    let of_linux = "#[cfg(target_os = \"linux\")]\nread(\"/proc/stat\");";
    assert_eq!(["node/mod.rs", "env/os/linux.rs"].map(|path| planted(systems, path, of_linux)), [2, 0]);
    assert_eq!(["tls/files.rs", "log/mod.rs"].map(|path| planted(systems, path, "use std::os::fd::RawFd;")), [1, 0]);
}

#[test]
fn nodes_can_run_commands() {
    assert_eq!(planted(commands, "server/mod.rs", "use std::process::{Command, exit};"), 1);
    assert_eq!(planted(commands, "node/mod.rs", "tokio::process::Command::new(name);"), 1);
    assert_eq!(planted(commands, "drill/process.rs", "use std::process::Command;"), 0);
}

#[test]
fn nodes_can_fetch_urls() {
    assert_eq!(planted(urls, "server/mod.rs", "use hyper_util::client::legacy::Client;"), 1);
    assert_eq!(planted(urls, "node/mod.rs", "let page = reqwest::get(url);"), 1);
    assert_eq!(planted(urls, "client/channel.rs", "use hyper_util::rt::TokioIo;"), 0);
}

#[test]
fn metrics_can_name_data() {
    let text = "counter!(\n    READS,\n    \"role\" => role,\n    \"keyspace\" => name,\n).increment(1);";
    assert_eq!(planted(labels, "server/kv.rs", text), 1);
    assert_eq!(
        planted(labels, "server/kv.rs", "gauge!(ROWS, \"by\" => \"plain\").set(1.0); f(|a| match a { \"x\" => 1 });"),
        0
    );
}

#[test]
fn words_can_be_wrong() {
    assert_eq!(planted(words, "node/mod.rs", "// each Region\nlet shards = tablet_of(x);"), 3);
    assert_eq!(planted(words, "node/mod.rs", "let partition = regional(AWS_REGION);"), 0);
}

#[test]
fn files_can_be_too_long() {
    let line = "fn f() {}\n";
    assert_eq!(planted(file_length, "node/mod.rs", &line.repeat(FILE_LINES_MAX)), 0);
    assert_eq!(planted(file_length, "node/mod.rs", &line.repeat(FILE_LINES_MAX + 1)), 1);
    let tests = format!("#[cfg(test)]\nmod tests {{\n{}}}\n", line.repeat(FILE_LINES_MAX));
    assert_eq!(planted(file_length, "node/mod.rs", &format!("{line}{tests}")), 0);
}

#[test]
fn functions_can_be_too_long() {
    let of = |lines: usize| format!("fn f() {{\n{}}}\n", "    g();\n".repeat(lines - 2));
    assert_eq!(planted(function_length, "node/mod.rs", &of(FUNCTION_LINES_MAX)), 0);
    assert_eq!(planted(function_length, "node/mod.rs", &of(FUNCTION_LINES_MAX + 1)), 1);
}

#[test]
fn comments_and_blank_lines_cost_nothing() {
    let function = |line: &str| format!("fn f() {{\n{}}}\n", line.repeat(FILE_LINES_MAX));
    for rule in [file_length, function_length] {
        for free in ["\n", "    // why\n", "    /// what\n", "    /* one\n two */\n"] {
            assert_eq!(planted(rule, "node/mod.rs", &function(free)), 0, "{free}");
        }
        for code in ["    g(); // why\n", "    \"// text\"\n"] {
            assert_eq!(planted(rule, "node/mod.rs", &function(code)), 1, "{code}");
        }
    }
}

#[test]
fn modules_can_be_silent() {
    assert_eq!(planted(module_docs, "node/mod.rs", "use std::fmt;\n//! Late."), 1);
    assert_eq!(planted(module_docs, "node/mod.rs", "//! To be written."), 1);
    assert_eq!(planted(module_docs, "node/mod.rs", "//! One node."), 0);
    assert_eq!(planted(module_docs, "node/map_tests.rs", "use super::*;"), 0);
}
