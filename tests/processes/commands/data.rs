//! A file of realistic, skewed keys is loaded and dumped with the command line.

use super::fleet::{Fleet, PATIENCE, eventually};
use std::{collections::BTreeMap, fs};

const ROWS: u32 = 8_000;

/// Keys like the names of software packages: most have one of a few prefixes, and some contain non-ASCII characters.
fn rows() -> BTreeMap<String, String> {
    const PREFIXES: [&str; 6] = ["python3-", "lib", "python3", "golang-github-", "é-", "r-cran-"];
    let name = |n: u32| {
        let mixed = n.wrapping_mul(2_654_435_761);
        // Squaring makes the first prefixes by far the most common.
        let skew = (mixed >> 16) as usize % 36;
        let prefix = PREFIXES[5 - skew.isqrt()];
        format!("{prefix}{:x}-{n}", mixed % 4_099)
    };
    (0..ROWS).map(|n| (name(n), format!("What \\ {n} is good for: \"{}\"", n % 7))).collect()
}

fn tsv<'a>(rows: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    rows.map(|(key, value)| format!("{key}\t{}\n", value.replace('\\', "\\\\"))).collect()
}

#[tokio::test]
async fn a_prefix_of_skewed_keys_is_what_grep_finds_at_every_level_and_a_dump_loads_again() {
    const PREFIX: &str = "python3-";
    let fleet = Fleet::start(5, &[]).await;
    let rows = rows();
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    // Not in key order, as files are.
    fs::write(path("rows.tsv"), tsv(rows.iter().rev())).unwrap();
    let all = tsv(rows.iter());
    let found: String = all.split_inclusive('\n').filter(|line| line.starts_with(PREFIX)).collect();
    assert!(found.lines().count() > 2_000);
    fleet.ok(&["keyspace", "create", "ordered", "--split-at", "lib,m,python3-8,r"]);
    fleet.ok(&["keyspace", "create", "hashed", "--layout", "hashed", "--partitions", "8"]);
    fleet.ok(&["kv", "load", &path("rows.tsv"), "--format", "tsv", "--keyspace", "ordered"]);
    fleet.ok(&["kv", "dump", &path("rows.jsonl"), "--keyspace", "ordered"]);
    fleet.ok(&["kv", "load", &path("rows.jsonl"), "--keyspace", "hashed"]);
    for keyspace in ["ordered", "hashed"] {
        for level in ["linearizable", "lease", "bounded=1ms"] {
            let scan =
                ["kv", "scan", "--prefix", PREFIX, "-o", "plain", "--keyspace", keyspace, "--consistency", level];
            let scanned = String::from_utf8(fleet.ok(&scan)).unwrap();
            assert!(scanned == found, "{keyspace} {level}: {} rows", scanned.lines().count());
        }
        for level in ["bounded=10s", "eventual"] {
            eventually(PATIENCE, &format!("a scan at {level} that has caught up"), || async {
                let scan = ["kv", "scan", "--prefix", PREFIX, "-o", "plain", "--keyspace", keyspace];
                let scanned = fleet.ok(&[&scan[..], &["--consistency", level]].concat());
                if scanned == found.as_bytes() { Ok(()) } else { Err(format!("{} bytes", scanned.len())) }
            })
            .await;
        }
        let count = fleet.ok(&["kv", "count", "--prefix", PREFIX, "--keyspace", keyspace]);
        assert_eq!(String::from_utf8(count).unwrap().trim(), found.lines().count().to_string());
        let dumped = fleet.ok(&["kv", "dump", "--keyspace", keyspace]);
        assert!(dumped == all.as_bytes(), "{keyspace}");
    }
}
