//! Cargo turns a feature of a library on for all code in a build. So the client library must not ask for one that changes
//! what the library does for the rest of a program. These tests ask cargo, and compile nothing.

use crate::root;
use std::{collections::BTreeSet, fs, path::Path, process::Command};

/// Features that other code notices, as the beginnings of `library/feature`.
const NOTICED: &[&str] = &[
    "log/max_level_",
    "log/release_max_level_",
    "parking_lot/deadlock_detection",
    "parking_lot/send_guard",
    "prost/no-recursion-limit",
    "rustls/aws_lc_rs",
    "rustls/custom-provider",
    "rustls/fips",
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

/// All features in a build, as `library/feature`. `options` are those of `cargo tree`.
fn features(folder: &Path, options: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--color", "never", "--prefix", "none", "--format", "{p}|{f}"]);
    let output = cargo.args(options.split(' ')).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut found = BTreeSet::new();
    for (package, list) in String::from_utf8(output.stdout).unwrap().lines().filter_map(|line| line.split_once('|')) {
        let name = package.split(' ').next().unwrap();
        found.extend(list.trim_end_matches(" (*)").split(',').map(|feature| format!("{name}/{feature}")));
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

/// `cargo install` builds only this package.
#[test]
fn our_own_program_has_no_debug_lines_in_release_builds() {
    let installed = features(&root(), "--locked --package meridian --edges normal");
    assert!(installed.contains("tracing/release_max_level_info"));
}

#[test]
fn the_tests_use_the_same_tokio_and_tracing_as_the_program() {
    let [built, tested] = ["normal", "normal,dev"].map(|edges| features(&root(), &format!("--locked --edges {edges}")));
    let is_shared = |feature: &&String| feature.starts_with("tokio/") || feature.starts_with("tracing/");
    assert_eq!(tested.difference(&built).find(is_shared), None, "all that depends on it would be compiled twice");
}
