//! `meridian backup follow`, and `meridian watch --ordered`.

use super::{
    Cluster,
    backups::{Running, command, files, refuses},
    wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead as _, BufReader, Lines},
    path::Path,
    process::{ChildStdout, Stdio},
};

/// A running `backup follow`, and what it prints.
struct Follower(Running, Lines<BufReader<ChildStdout>>);

impl Follower {
    fn start(cluster: &Cluster, arguments: &str) -> Self {
        let line = format!("backup follow {arguments} --every 50ms -o json");
        let mut child = command(cluster, &line).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self(Running(child), lines)
    }

    /// The next line of this kind, among a few hundred.
    fn next(&mut self, kind: &str) -> Value {
        let mut lines = self.1.by_ref().take(300).map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        lines.find(|line| line["kind"] == kind).unwrap_or_else(|| panic!("no line of the kind {kind}"))
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0.0), signal).unwrap();
    }

    /// Waits until the write with this version is stored.
    fn stored(&mut self, version: u64) {
        assert!((0..100).any(|_| version_of(&self.next("changes")) >= version));
    }
}

fn version_of(object: &Value) -> u64 {
    object["version"].as_str().unwrap().parse().unwrap()
}

fn kinds(cluster: &Cluster, target: &str) -> Vec<String> {
    let kind = |line| serde_json::from_str::<Value>(line).unwrap()["kind"].as_str().unwrap().to_owned();
    cluster.ok(&format!("backup list {target} -o json")).lines().map(kind).collect()
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn every_followed_moment_is_restored_also_after_a_kill_and_before_a_gap() {
    let (cluster, dir) = (Cluster::start(), tempfile::tempdir().unwrap());
    let dir = dir.path().to_str().unwrap();
    fs::write(format!("{dir}/key"), [b'7'; 64]).unwrap();
    let target = format!("{dir}/b --key {dir}/key");
    let write = |line: &str| version_of(&cluster.json(&format!("kv {line} --keyspace shop")));
    cluster.ok("keyspace create shop --layout hashed --partitions 3");
    write("put kept 0");
    write("put gone 0");
    let mut follower = Follower::start(&cluster, &format!("{target} --metrics-file {dir}/m.prom"));
    follower.next("full");
    let first = write("put secret 1");
    write("del gone");
    follower.stored(write("put code 4711 --ttl 1h"));
    drop(follower);
    assert!(fs::read_to_string(format!("{dir}/m.prom")).unwrap().contains("meridian_backup_newest_timestamp_seconds{"));
    let second = write("put secret 2");
    let mut follower = Follower::start(&cluster, &target);
    follower.stored(write("put secret 3"));
    // The time of this file lies after the write.
    follower.next("changes");
    assert_eq!(kinds(&cluster, &format!("{dir}/b")), ["full", "changes"], "the history has closed the gap");
    assert_eq!(cluster.json(&format!("backup verify {target}"))["rows"]["shop"], 3);
    cluster.ok("keyspace drop shop");
    let gap = follower.next("gap");
    follower.stored(version_of(&cluster.json("kv put later 1")));
    drop(follower);
    assert_eq!(kinds(&cluster, &format!("{dir}/b")), ["full", "incremental", "changes", "gap", "changes"]);

    let restored = |name: &str, at: &str| {
        cluster.ok(&format!("backup restore {target} --keyspace shop --as {name} --at {at}"));
        cluster.ok(&format!("kv scan --keyspace {name} -o plain"))
    };
    assert_eq!(restored("before", &(first - 1).to_string()), "gone\t0\nkept\t0\n");
    assert_eq!(restored("first", &first.to_string()), "gone\t0\nkept\t0\nsecret\t1\n");
    assert_eq!(restored("second", &second.to_string()), "code\t4711\nkept\t0\nsecret\t2\n");
    assert!(cluster.json("kv get code --keyspace second")["expires"].is_string(), "the row keeps its end");
    assert_eq!(restored("last", gap["from"].as_str().unwrap()), "code\t4711\nkept\t0\nsecret\t3\n");
    assert_eq!(cluster.json(&format!("backup verify {target}"))["rows"]["default"], 1);

    let mut changes = files(format!("{dir}/b"), ".changes");
    changes.sort();
    assert!(changes.iter().all(|file| !String::from_utf8_lossy(&fs::read(file).unwrap()).contains("secret")));
    changes.iter().for_each(|file| fs::write(file, "cut").unwrap());
    refuses(&cluster, &format!("backup verify {target}"), 1, ".changes is damaged: its checksum is wrong");
    let from_version = |file: &Path| file.file_name()?.to_str()?.split(['-', '_']).nth(1)?.parse::<u64>().ok();
    fs::remove_file(changes.iter().rfind(|file| from_version(file) < Some(first)).unwrap()).unwrap();
    refuses(&cluster, &format!("backup verify {target} --at {second}"), 1, ".changes is damaged: it is missing");
}

/// The folder has a backup and followed changes, as the first release with `follow` wrote them. Never change it.
#[test]
fn changes_of_format_1_are_restored() {
    let (cluster, here) = (Cluster::start(), format!("{}/tests/cli", env!("CARGO_MANIFEST_DIR")));
    let (folder, key) = (format!("{here}/followed-format-1"), format!("{here}/backup-format-1/key"));
    for (at, value) in [("1885578497206779904", 1), ("1885578497245577216", 2)] {
        let restored =
            cluster.run(&["backup", "restore", &folder, "--key", &key, "--at", at, "--as", &format!("at-{at}")]);
        assert!(restored.status.success(), "{restored:?}");
        assert_eq!(cluster.ok(&format!("kv dump --keyspace at-{at}")), format!("changed\t{value}\nkept\t1\n"));
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn follow_makes_and_removes_backups_and_ends_when_it_is_too_far_behind() {
    let (cluster, dir) = (Cluster::start(), tempfile::tempdir().unwrap());
    let target = dir.path().to_str().unwrap();
    refuses(&cluster, &format!("backup follow {target} --behind-max 15s"), 2, "twice as long");
    let mut follower = Follower::start(&cluster, &format!("{target} --backup-every 200ms --full-every 0 --keep 1ms"));
    assert_eq!(follower.next("full")["id"], follower.next("removed")["id"]);
    drop(follower);
    let other = Cluster::start();
    refuses(&other, &format!("backup follow {target}"), 2, "of another cluster");
    let mut follower = Follower::start(&other, &format!("{target}/other --behind-max 1s"));
    follower.next("full");
    drop(other);
    assert_eq!(follower.0.0.wait().unwrap().code(), Some(5));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn follow_mends_a_target_that_has_lost_files_or_has_another_key() {
    let (cluster, dir) = (Cluster::start(), tempfile::tempdir().unwrap());
    let dir = dir.path().to_str().unwrap();
    for (name, digit) in [("key", b'7'), ("other", b'8')] {
        fs::write(format!("{dir}/{name}"), [digit; 64]).unwrap();
    }
    let (folder, target) = (format!("{dir}/b"), format!("{dir}/b --key {dir}/key"));
    let mut follower = Follower::start(&cluster, &target);
    follower.next("full");
    let remove_last = |ending| fs::remove_file(files(&folder, ending).into_iter().max().unwrap()).unwrap();
    let harms: [(&dyn Fn(), &str); 4] = [
        (&|| remove_last(".changes"), "incremental"),
        (&|| remove_last(".rows"), "full"),
        (&|| fs::rename(&folder, format!("{dir}/gone")).unwrap(), "full"),
        (&|| drop(cluster.ok(&format!("backup create {folder} --key {dir}/other"))), "full"),
    ];
    for (rows, (harm, kind)) in (1..).zip(harms) {
        follower.stored(version_of(&cluster.json(&format!("kv put {rows} before"))));
        harm();
        follower.next(kind);
        follower.stored(version_of(&cluster.json(&format!("kv put {rows} after"))));
        let (code, said) = cluster.error(&format!("backup verify {target}"));
        assert_eq!((code, &*said), (0, ""), "harm {rows}");
        assert_eq!(cluster.json(&format!("backup verify {target}"))["rows"]["default"], rows);
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_dropped_keyspace_ends_no_backups_and_a_lost_grant_makes_them_partial() {
    let (cluster, dir) = (Cluster::start(), tempfile::tempdir().unwrap());
    let dir = dir.path().to_str().unwrap();
    ["a", "b", "c"].iter().for_each(|name| drop(cluster.ok(&format!("keyspace create {name}"))));
    let named = format!("{dir}/named --keyspace a,b");
    let mut follower = Follower::start(&cluster, &named);
    follower.next("full");
    cluster.ok("keyspace drop b");
    follower.next("gap");
    follower.stored(version_of(&cluster.json("kv put k v --keyspace a")));
    drop(follower);
    refuses(&cluster, &format!("backup create {named}"), 0, "the keyspace b no longer exists");
    refuses(&cluster, &format!("backup create {dir}/typo --keyspace a,b"), 3, "no keyspace \"b\"");

    fs::write(format!("{dir}/token"), cluster.ok("user add saver --read a --read c")).unwrap();
    let create = format!("backup create {dir}/own --token-file {dir}/token --full --keep 1ms");
    cluster.ok(&create);
    cluster.ok("user set saver --read a");
    refuses(&cluster, &create, 8, "all keys of the keyspace c: the user of the backup may no longer read it");
    let oldest = cluster.ok(&format!("backup list {dir}/own -o plain")).lines().next().unwrap().to_owned();
    let kept = cluster.ok(&format!("backup verify {dir}/own --id {oldest}"));
    assert!(kept.lines().any(|line| line.starts_with("c ")), "the last copy stays: {kept}");
    cluster.ok(&format!("{create} --forget c"));
    cluster.ok(&create);
}

#[test]
fn an_ordered_watch_marks_the_last_change_of_each_transaction() {
    let cluster = Cluster::start();
    cluster.ok("keyspace create two --split-at m");
    let watch = "watch --keyspace two --ordered";
    let mut first = Running(command(&cluster, &format!("{watch} -o table")).stderr(Stdio::piped()).spawn().unwrap());
    let mut messages = BufReader::new(first.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(messages.next().unwrap().starts_with("watching"));
    kill_process(Pid::from_child(&first.0), Signal::INT).unwrap();
    let token = messages.next().unwrap();
    cluster.ok("kv transact --put y=1 --put z=1 --keyspace two");
    cluster.ok("kv put a 2 --keyspace two");
    let events = cluster.ok(&format!("{watch} --limit 3 -o json {}", token.strip_prefix("to continue: ").unwrap()));
    let events = events.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let events: Vec<String> = events.map(|event| format!("{} {}", event["key"], event["last"])).collect();
    assert_eq!(events, [r#""y" false"#, r#""z" true"#, r#""a" true"#]);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_restart_leaves_no_gap_before_a_backup_of_another_command() {
    let (cluster, dir) = (Cluster::start(), tempfile::tempdir().unwrap());
    let target = dir.path().join("b").display().to_string();
    let put = |value: &str| version_of(&cluster.json(&format!("kv put a {value}")));
    let mut follower = Follower::start(&cluster, &target);
    follower.next("full");
    follower.stored(put("1"));
    drop(follower);
    let between = put("2");
    put("3");
    cluster.ok(&format!("backup create {target}"));
    Follower::start(&cluster, &target).stored(put("4"));
    assert!(!kinds(&cluster, &target).contains(&"gap".to_owned()));
    cluster.ok(&format!("backup restore {target} --keyspace default --as then --at {between}"));
    assert_eq!(cluster.ok("kv scan --keyspace then -o plain"), "a\t2\n");

    // The changes before a new keyspace cannot be followed. Their gap ends with the backup that is there.
    cluster.ok("keyspace create later");
    cluster.ok(&format!("backup create {target}"));
    let mut follower = Follower::start(&cluster, &target);
    assert_eq!(follower.next("gap")["why"], "nobody followed the changes");
}

#[test]
fn a_gap_before_the_first_file_of_changes_is_listed() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().to_str().unwrap();
    cluster.ok(&format!("backup create {target}"));
    cluster.ok("keyspace create later");
    let mut follower = Follower::start(&cluster, target);
    let reported = follower.next("gap");
    follower.next("changes");
    assert_eq!(kinds(&cluster, target), ["full", "incremental", "gap", "changes"]);
    let listed = cluster.ok(&format!("backup list {target} -o json"));
    let gap: Value = serde_json::from_str(listed.lines().nth(2).unwrap()).unwrap();
    assert_eq!([&gap["from"], &gap["time"]], [&reported["from"], &reported["time"]]);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn follow_goes_on_when_create_has_finished_its_first_backup() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().to_str().unwrap();
    cluster.ok("keyspace create a");
    cluster.ok(&format!("kv put slow {}", "v".repeat(3_000)));
    let mut follower = Follower::start(&cluster, &format!("{target} --rate 1KB/s"));
    wait_until("the first keyspace is copied", || !files(target, ".json").is_empty());
    follower.signal(Signal::STOP);
    cluster.ok(&format!("backup create {target}"));
    follower.signal(Signal::CONT);
    follower.stored(version_of(&cluster.json("kv put later 1")));
    assert_eq!(cluster.json(&format!("backup verify {target}"))["rows"]["default"], 2);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn merges_that_follow_has_not_seen_one_by_one_leave_no_gap() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().to_str().unwrap();
    cluster.ok("keyspace create shop --split-at b,c,d");
    cluster.ok("kv put d gone --keyspace shop");
    Follower::start(&cluster, target).next("changes");
    cluster.ok("kv del d --keyspace shop");
    for key in ["a", "b", "c"] {
        cluster.ok(&format!("kv put {key} 1 --keyspace shop"));
        cluster.ok("partition merge p2");
    }
    Follower::start(&cluster, target).stored(version_of(&cluster.json("kv put e 1 --keyspace shop")));
    assert_eq!(kinds(&cluster, target), ["full", "changes"]);
    assert_eq!(cluster.json(&format!("backup verify {target}"))["rows"]["shop"], 4);
}
