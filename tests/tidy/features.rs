//! Cargo turns a feature of a library on for all code in a build. So the client library must not ask for one that changes
//! what the library does for the rest of a program. And our commands must agree on the features, or cargo compiles a library
//! and all crates above it again. These tests ask cargo, and compile nothing.

use crate::root;
use std::{collections::BTreeSet, fs, path::Path, process::Command};

/// Features that other code notices, as the beginnings of `library/feature`.
const NOTICED: &[&str] = &[
    "log/max_level_",
    "log/release_max_level_",
    "parking_lot/deadlock_detection",
    "parking_lot/send_guard",
    "prost/no-recursion-limit",
    "rustls/custom-provider",
    "rustls/fips",
    "rustls/ring",
    "serde_json/arbitrary_precision",
    "serde_json/float_roundtrip",
    "serde_json/preserve_order",
    "tokio/parking_lot",
    "tokio/test-util",
    "tonic/tls-",
    "tracing/log",
    "tracing/max_level_",
    "tracing/release_max_level_",
    "uuid/fast-rng",
];

/// Each crate of a build, as `name version|features`. `options` are those of `cargo tree`.
fn crates(folder: &Path, options: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--color", "never", "--prefix", "none", "--format", "{p}|{f}"]);
    let output = cargo.args(options.split(' ')).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines().filter(|line| line.contains('|')).map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// All features in a build, as `library/feature`.
fn features(folder: &Path, options: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (package, list) in crates(folder, options).iter().filter_map(|line| line.split_once('|')) {
        let name = package.split(' ').next().unwrap();
        found.extend(list.split(',').map(|feature| format!("{name}/{feature}")));
    }
    assert!(found.contains("tokio/net"), "the tree is read: {found:?}");
    found
}

fn noticed(features: &BTreeSet<String>) -> Vec<&str> {
    features.iter().map(String::as_str).filter(|feature| NOTICED.iter().any(|one| feature.starts_with(one))).collect()
}

#[test]
fn a_program_outside_the_workspace_gets_no_feature_that_it_would_notice() {
    for wanted in ["[]", r#"["server"]"#] {
        let dir = tempfile::tempdir().unwrap();
        let manifest = format!(
            "[package]\nname = \"shop\"\nedition = \"2024\"\n[workspace]\n[lib]\npath = \"lib.rs\"\n[dependencies]\n\
             meridian = {{ path = {:?}, default-features = false, features = {wanted} }}\n",
            root()
        );
        fs::write(dir.path().join("Cargo.toml"), manifest).unwrap();
        fs::write(dir.path().join("lib.rs"), "").unwrap();
        fs::copy(root().join("Cargo.lock"), dir.path().join("Cargo.lock")).unwrap();
        assert_eq!(noticed(&features(dir.path(), "--edges normal")), [""; 0], "with the features {wanted}");
    }
}

/// The Python module has the same dependency, and `deploy/package/registries.sh` publishes these crates.
#[test]
fn a_client_compiles_no_layer_of_the_server() {
    let build = crates(&root(), "--locked --package meridian --no-default-features --features json --edges normal");
    let names = build.iter().filter_map(|line| line.split(' ').next()?.strip_prefix("meridian-"));
    assert_eq!(Vec::from_iter(names), ["base", "env", "kv-client", "map", "proto", "tls"]);
}

/// `cargo install` builds only this package.
#[test]
fn our_own_program_has_no_debug_lines_in_release_builds() {
    let installed = features(&root(), "--locked --package meridian --edges normal");
    assert!(installed.contains("tracing/release_max_level_info"));
}

/// Panics if a build has a crate that `cargo test` has not compiled with the same features.
fn assert_reuses(tested: &BTreeSet<String>, options: &str) {
    let mut faults = Vec::new();
    for line in crates(&root(), options).difference(tested) {
        let (package, features) = line.split_once('|').unwrap();
        // The examples in the client's documentation need the root crate without the server. It has no code.
        if !package.starts_with("meridian v") {
            let others: Vec<_> =
                tested.iter().filter_map(|line| line.strip_prefix(package)?.strip_prefix('|')).collect();
            faults.push(format!("{package} has {features:?}, but {others:?} in `cargo test`"));
        }
    }
    assert!(faults.is_empty(), "with {options} (see tests/features/lib.rs):\n{}", faults.join("\n"));
}

#[test]
fn the_program_and_the_tests_of_each_layer_reuse_the_libraries_of_cargo_test() {
    let tested = crates(&root(), "--locked");
    assert_reuses(&tested, "--locked --edges normal,build");

    for entry in fs::read_dir(root().join("src")).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            assert_reuses(&tested, &format!("--locked --manifest-path src/{}/Cargo.toml", entry.file_name().display()));
        }
    }
}
