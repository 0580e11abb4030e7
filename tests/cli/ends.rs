//! Rows that end by themselves, in files and listings.

use super::Cluster;
use std::{fs, process::Stdio};

#[test]
fn rows_keep_their_end_in_a_dump_and_those_that_have_ended_do_not_come_back() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).display().to_string();
    cluster.ok("keyspace create restored");
    cluster.ok("kv put session anna --ttl 1h");
    cluster.ok("kv put stays 1");
    // The dump is made while the service runs, so its row is in there.
    let dump = [env!("CARGO_BIN_EXE_meridian"), "kv", "dump", &at("rows.jsonl")];
    let output = cluster
        .command()
        .args("lease run --ttl 10s --put web/1=10.0.0.1:80 --".split(' '))
        .args(dump)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let dumped = fs::read_to_string(at("rows.jsonl")).unwrap();
    assert_eq!(
        (dumped.matches("\"expires\":\"20").count(), dumped.matches("\"lease\":\"").count()),
        (1, 1),
        "{dumped}"
    );
    let ended = r#"{"key":"code/1","value":"4711","expires":"2001-01-01T00:00:00.000Z"}"#;
    fs::write(at("rows.jsonl"), format!("{dumped}{ended}\n")).unwrap();

    let load = cluster.run(&["kv", "load", &at("rows.jsonl"), "--keyspace", "restored", "-o", "json"]);
    let (stdout, stderr) = (String::from_utf8_lossy(&load.stdout), String::from_utf8_lossy(&load.stderr));
    assert!(stderr.contains("time to live that has ended") && stderr.contains("a lease or a lock"), "{stderr}");
    assert!(stdout.contains("\"rows\":2,") && stdout.contains("\"rows_ended\":1,\"rows_of_leases\":1"), "{stdout}");
    assert_eq!(cluster.ok("kv scan -o plain --keyspace restored"), "session\tanna\nstays\t1\n");
    let end =
        |keyspace: &str| cluster.json(&format!("kv get session --keyspace {keyspace}"))["expires_unix_ms"].as_u64();
    let (before, after) = (end("default").unwrap(), end("restored").unwrap());
    assert!(after.abs_diff(before) < 60_000, "{before} and {after}");

    let listed = cluster.ok("kv scan --keyspace restored");
    assert!(listed.starts_with("KEY") && listed.contains("EXPIRES") && listed.contains(" min"), "{listed}");
    assert!(cluster.ok("kv scan --keyspace restored -o json").contains("\"expires\":\"20"));
}

#[test]
fn every_dump_keeps_the_end_of_rows_and_a_listing_says_that_it_does_not() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    cluster.ok("kv put session anna --ttl 1h");
    cluster.ok("kv put stays 1");
    assert!(cluster.ok("kv dump").starts_with("session\tanna\t\\expires=20"));
    let copy = dir.path().join("copy").display().to_string();
    for format in ["tsv", "csv", "json", "etcd", "consul"] {
        cluster.ok(&format!("kv dump {copy} --format {format}"));
        cluster.ok("kv del --all");
        cluster.ok(&format!("kv load {copy}"));
        let ends = ["session", "stays"].map(|key| cluster.json(&format!("kv get {key}"))["expires_unix_ms"].is_u64());
        assert_eq!(ends, [true, false], "{format}");
    }
    assert_eq!(cluster.run(&["kv", "scan", "-o", "plain"]).stderr, b"", "a script reads the rows at once");
    let file = fs::File::create(dir.path().join("rows.tsv")).unwrap();
    let scan = std::process::Command::new(env!("CARGO_BIN_EXE_meridian"))
        .args(["kv", "scan", "-o", "plain", "--endpoints", &cluster.endpoints])
        .stdout(file)
        .stderr(Stdio::piped())
        .output()
        .unwrap();
    let stderr = String::from_utf8(scan.stderr).unwrap();
    assert!(stderr.contains("1 of these rows") && stderr.contains("-o json"), "{stderr}");
    fs::write(dir.path().join("own.jsonl"), "{\"key\":\"a\",\"value\":\"1\",\"ttl\":30}\n").unwrap();
    let (code, stderr) = cluster.error(&format!("kv load {}", dir.path().join("own.jsonl").display()));
    assert!(code == 1 && stderr.contains("line 1: key \"a\": the field `ttl`"), "{code}: {stderr}");
}

#[test]
fn a_time_to_live_of_zero_does_not_make_a_row_stay() {
    let cluster = Cluster::start();
    let (code, stderr) = cluster.error("kv put code 4711 --ttl 0s");
    assert!(code == 2 && stderr.contains("no time is left"), "{code}: {stderr}");
    assert_eq!(cluster.code("kv get code").0, 3);
}

#[test]
fn an_end_may_be_days_away_and_the_error_about_a_later_one_names_its_field() {
    let cluster = Cluster::start();
    cluster.ok("kv put code 4711 --ttl 30d");
    assert!(cluster.ok("kv scan").contains("in 30 days"));
    let (code, stderr) = cluster.error("kv put code 4711 --ttl 9999d");
    assert!(code == 2 && stderr.contains("INVALID_FIELD: `ttl_ms` is "), "{code}: {stderr}");
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, r#"{"key":"a","value":"1","expires":"2999-01-01T00:00:00Z"}"#).unwrap();
    let (code, stderr) = cluster.error(&format!("kv load {}", file.path().display()));
    assert!(code == 2 && stderr.contains("`expires` is 2999-01-01T00:00:00.000Z, more than ten"), "{code}: {stderr}");
}
