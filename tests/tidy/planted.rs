//! Each rule finds a violation that is added to a real file, spelled as a programmer would write it.
//!
//! The snippets in `rules.rs` cannot show that, because they have invented paths and skip the reading of the tree.

use crate::{circles, faults_of, root, rules::File, rules::RULES, source, sources};
use std::fs;

/// The name of a rule, a file below `src/`, and the code to append to it.
const VIOLATIONS: &[(&str, &str, &str)] = &[
    ("purity", "kv/lib.rs", "use std::fs::File;"),
    ("purity", "base/key.rs", "fn f() { std::thread::yield_now() }"),
    ("purity", "map/lib.rs", "use std::time; fn f() { time::Instant::now(); }"),
    ("purity", "placement/lib.rs", "use uuid::Uuid; fn f() { Uuid::new_v4(); }"),
    ("purity", "kv/lib.rs", "use meridian_env::Clock;"),
    ("purity", "kv/lib.rs", "struct S { #[cfg(test)] a: Map<u8, u8>,\n b: std::fs::File }"),
    ("consensus stays in raft/", "node/lib.rs", "use openraft::Raft;"),
    ("wire types stay at the border", "transport/lib.rs", "use meridian_proto::v1;"),
    ("wire types stay at the border", "node/lib.rs", "fn f(row: meridian_proto::v1::Row) {}"),
    ("wire types stay at the border", "raft/lib.rs", "use meridian_proto as wire;"),
    ("wire types stay at the border", "base/key.rs", "use meridian_proto::v1;"),
    ("one place spawns", "node/lib.rs", "fn f() { tokio::spawn(async {}); }"),
    ("one place spawns", "node/lib.rs", "use tokio::task; fn f() { task::spawn_local(async {}); }"),
    ("one place reads clocks", "raft/lib.rs", "use std::time::SystemTime;"),
    ("one place reads clocks", "raft/lib.rs", "use std::time::{self}; fn f() { time::SystemTime::now(); }"),
    ("one place reads clocks", "raft/lib.rs", "fn f() { std::time::UNIX_EPOCH.elapsed(); }"),
    ("nodes run no commands", "node/lib.rs", "use std::process::Command;"),
    ("nodes run no commands", "node/lib.rs", "use std::process; fn f() { process::Command::new(\"sh\"); }"),
    ("one place knows the system", "node/lib.rs", "const STAT: &str = \"/proc/stat\";"),
    ("one place knows the system", "tls/files.rs", "use std::os::unix::fs::PermissionsExt;"),
    ("nodes fetch no URLs", "server/lib.rs", "use hyper::{client::conn::http1, server};"),
    ("metrics name no data", "node/lib.rs", "fn f() { metrics::counter!(READS, \"key\" => key).increment(1); }"),
    ("one word per idea", "node/lib.rs", "fn shard_of() {}"),
    ("one word per idea", "node/lib.rs", "struct ShardId;"),
];

fn read(path: &str) -> String {
    fs::read_to_string(root().join("src").join(path)).unwrap()
}

fn breaks(rule: &str, path: &str, text: &str) -> bool {
    let text = source::with_full_paths(path, text);
    faults_of(&File { path, text: &text }).iter().any(|fault| fault.ends_with(&format!("[{rule}]")))
}

#[test]
fn each_rule_finds_a_violation_in_a_real_file() {
    let path = "kv/lib.rs";
    let statements = |count| "    g();\n".repeat(count);
    let mut cases = vec![
        ("files are short", path, format!("{}fn f() {{\n{}}}", read(path), statements(600))),
        ("functions are short", path, format!("{}fn f() {{\n{}}}", read(path), statements(70))),
        ("functions are short", path, format!("{}fn f(id: [u8; 16]) {{\n{}}}", read(path), statements(70))),
        ("modules say what they are", path, read(path).replace("//!", "//")),
    ];
    cases.extend(VIOLATIONS.iter().map(|&(rule, path, code)| (rule, path, read(path) + code)));
    for (name, _) in RULES {
        assert!(cases.iter().any(|(rule, ..)| rule == name), "add a violation of \"{name}\"");
    }

    cases.retain(|(rule, path, text)| !breaks(rule, path, text));
    let missed: Vec<_> = cases.iter().map(|(rule, path, text)| (rule, path, text.lines().last())).collect();
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
fn a_circle_between_real_modules_is_found() {
    let mut texts = sources();
    texts.retain(|(path, _)| path.starts_with("kv/"));
    let (path, text) = texts.iter_mut().find(|(path, _)| path == "kv/item.rs").unwrap();
    text.push_str(&source::with_full_paths(path, "use crate::Store;"));

    let files: Vec<_> = texts.iter().map(|(path, text)| File { path, text }).collect();
    let faults = circles::faults(&files, &[]);
    assert!(faults.iter().any(|fault| fault.contains("src/kv/item, line")), "{faults:?}");
}
