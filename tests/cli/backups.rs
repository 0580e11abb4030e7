//! `meridian backup`, and reads of the past.

use super::{Cluster, wait_until};
use std::{
    fs,
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// Rows in each keyspace of [`shop`].
const ROWS: u64 = 3_000;
const KEYSPACES: [&str; 3] = ["users", "hashed", "numbers"];

/// A cluster with rows in keyspaces of each kind, and a folder for files.
fn shop() -> (Cluster, tempfile::TempDir, String) {
    let (cluster, dir) = (Cluster::start(), tempfile::tempdir().unwrap());
    let path = dir.path().to_str().unwrap().to_owned();
    fs::write(dir.path().join("rows.tsv"), (0..ROWS).map(|n| format!("{n}\tsecret {n:090}\n")).collect::<String>())
        .unwrap();
    for (name, shape) in KEYSPACES.iter().zip([
        "--split-at 2,5",
        "--layout hashed --partitions 3",
        "--keys integer --max 5000 --partitions 2",
    ]) {
        cluster.ok(&format!("keyspace create {name} {shape}"));
        cluster.ok(&format!("kv load {path}/rows.tsv --keyspace {name}"));
    }
    (cluster, dir, path)
}

fn dumps(cluster: &Cluster, before_name: &str) -> [String; 3] {
    KEYSPACES.map(|name| cluster.ok(&format!("kv dump --keyspace {before_name}{name}")))
}

/// The files of all backups in a folder whose names end like this.
pub(super) fn files(target: impl AsRef<Path>, ending: &str) -> Vec<PathBuf> {
    let inside = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    inside(target.as_ref().into()).flat_map(inside).filter(|path| path.to_string_lossy().ends_with(ending)).collect()
}

pub(super) fn refuses(cluster: &Cluster, line: &str, code: i32, words: &str) {
    let (got, stderr) = cluster.error(line);
    assert!(got == code && stderr.contains(words), "{line}: exit code {got}: {stderr}");
}

pub(super) fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
    command.args(line.split(' ')).env_clear().env("MERIDIAN_ENDPOINTS", &cluster.endpoints).stdout(Stdio::null());
    command
}

/// A process that gets SIGKILL when this is dropped.
pub(super) struct Running(pub(super) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ended = (self.0.kill(), self.0.wait());
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn each_backup_restores_its_own_moment_into_another_cluster() {
    let (cluster, _dir, dir) = shop();
    cluster.ok("keyspace alter users --history 10m");
    cluster.ok("kv put code 4711 --ttl 1h");
    cluster.ok("user add shop --write users");
    let (full, first) = (cluster.json(&format!("backup create {dir}/b")), dumps(&cluster, ""));
    assert_eq!((&full["kind"], &full["rows"]), (&"full".into(), &(3 * ROWS + 1).into()));
    for name in KEYSPACES {
        for change in ["del 2500", "del 0", "del 999", "put 7 changed", "put 4000 new"] {
            cluster.ok(&format!("kv {change} --keyspace {name}"));
        }
    }
    let next = cluster.json(&format!("backup create {dir}/b --users"));
    assert!(next["kind"] == "incremental" && next["rows"].as_u64() < Some(ROWS / 3), "{next}");
    assert_eq!(cluster.json(&format!("backup verify {dir}/b"))["rows"]["hashed"], ROWS - 2);

    let new = Cluster::start();
    refuses(&new, &format!("backup create {dir}/b"), 2, "of another cluster");
    assert_eq!(new.json(&format!("backup restore {dir}/b --users"))["users"][0], "shop");
    assert!(dumps(&new, "") == dumps(&cluster, ""));
    let end_ms = |cluster: &Cluster| cluster.json("kv get code")["expires_unix_ms"].as_u64().unwrap();
    assert!(end_ms(&new).abs_diff(end_ms(&cluster)) < 5_000);
    let users = new.json("keyspace show users");
    assert_eq!((&users["history_ms"], &users["partitions"]), (&600_000.into(), &3.into()));
    new.ok(&format!("backup restore {dir}/b --as old-{{}} --at {}", full["time"].as_str().unwrap()));
    assert!(dumps(&new, "old-") == first);

    cluster.ok(&format!("backup create {dir}/b --keep 1ms"));
    assert_eq!(files(format!("{dir}/b"), "manifest.json").len(), 3, "the newest builds on the others");
    let last = cluster.ok(&format!("backup create {dir}/b --keep 1ms --full --metrics-file {dir}/m.prom -o plain"));
    assert_eq!(cluster.ok(&format!("backup list {dir}/b --max-age 1h -o plain")), last);
    assert!(
        fs::read_to_string(format!("{dir}/m.prom"))
            .unwrap()
            .contains("\nmeridian_backup_newest_timestamp_seconds{target=")
    );
    refuses(&cluster, &format!("backup list {dir}/b --max-age 0"), 3, "too old");
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn deleted_rows_come_back_from_the_history_and_no_row_is_replaced() {
    let (cluster, _dir, dir) = shop();
    // With more replicas, one that has not applied the second put yet could still answer.
    cluster.ok("keyspace create single --replicas 1");
    let unknown = cluster.json("kv put 10 early --keyspace single")["version"].as_str().unwrap().to_owned();
    cluster.ok("kv put 10 late --keyspace single");
    for line in ["kv get 10", "kv scan", "kv count", &format!("backup create {dir}/lost")] {
        refuses(&cluster, &format!("{line} --keyspace single --at {unknown}"), 1, "HISTORY_COMPACTED");
    }
    let (_, said) = cluster.error(&format!("backup create {dir}/lost --keyspace single --at {unknown}"));
    assert!(said.contains("remembers only the last") && !said.contains("the same command continues"), "{said}");
    refuses(&cluster, "keyspace alter users --history 2d", 2, "one day");
    cluster.ok("keyspace alter users --history 10m");
    let before = cluster.json("kv put 11 last --keyspace users")["version"].as_str().unwrap().to_owned();
    let rows = cluster.ok("kv dump --keyspace users --snapshot");
    cluster.ok("kv del --all --keyspace users");
    cluster.ok("kv put 12 newer --keyspace users");
    assert_eq!(cluster.ok(&format!("kv get 11 --keyspace users -o plain --at {before}")), "last\n");
    assert_eq!(cluster.ok(&format!("kv count --keyspace users -o plain --at {before}")), format!("{ROWS}\n"));
    assert!(cluster.ok(&format!("kv dump --keyspace users --at {before}")) == rows);
    cluster.ok(&format!("backup create {dir}/b --keyspace users --at {before}"));
    refuses(&cluster, &format!("backup restore {dir}/b"), 2, "add --missing");
    refuses(&cluster, &format!("backup restore {dir}/b --keyspace hashed"), 3, "only users");
    refuses(&cluster, &format!("backup restore {dir}/b --as numbers --missing"), 2, "another kind of keys");
    let done = &cluster.json(&format!("backup restore {dir}/b --missing --prefix 12"))["keyspaces"][0];
    assert_eq!((&done["written"], &done["existed"]), (&110.into(), &1.into()));
    assert_eq!(cluster.ok("kv get 12 --keyspace users -o plain"), "newer\n");
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn encrypted_files_show_nothing_and_damage_is_named() {
    let (cluster, _dir, dir) = shop();
    let key = "0123456789abcdef".repeat(4);
    let of_powershell: Vec<u8> =
        format!("\u{feff}{}\r\n", key.to_uppercase()).encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, content) in
        [("key", key.as_bytes()), ("same", &of_powershell), ("other", &[b'1'; 64]), ("word", b"hunter2")]
    {
        fs::write(format!("{dir}/{name}"), content).unwrap();
    }
    let (create, verify) = (format!("backup create {dir}/b --key {dir}/key"), format!("backup verify {dir}/b"));
    cluster.ok(&create);
    for file in files(format!("{dir}/b"), "") {
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        assert!(!text.contains("secret") && !text.contains("numbers"), "{file:?}");
    }
    refuses(&cluster, &format!("backup create {dir}/b"), 2, "add --key");
    refuses(&cluster, &verify, 2, "add --key");
    refuses(&cluster, &format!("{verify} --key {dir}/other"), 2, "another key");
    refuses(&cluster, &format!("{verify} --key {dir}/word"), 2, "64 hexadecimal digits");
    let verify = format!("{verify} --key {dir}/same");
    cluster.ok(&verify);
    let file = files(format!("{dir}/b"), ".rows").remove(0);
    let mut bytes = fs::read(&file).unwrap();
    bytes[9] ^= 1;
    for (content, why) in [(&bytes[..], "its checksum is wrong"), (&bytes[..9], "it has 9 bytes")] {
        fs::write(&file, content).unwrap();
        refuses(&cluster, &verify, 8, &format!("{} is damaged: {why}", file.file_name().unwrap().display()));
    }
    assert_eq!(cluster.json(&create)["kind"], "full", "nothing builds on a backup with a cut file");
    cluster.ok(&verify);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn killed_commands_are_continued() {
    let (cluster, _dir, dir) = shop();
    let target = format!("{dir}/b");
    let slow = Running(command(&cluster, &format!("backup create {target} --rate 100KB/s")).spawn().unwrap());
    wait_until("a keyspace with rows is copied", || files(&target, ".rows").len() >= 2);
    drop(slow);
    let begun = cluster.json(&format!("backup list {target}"));
    assert_eq!(begun["kind"], "incomplete");
    refuses(&cluster, &format!("backup restore {target}"), 3, "no complete backup");
    KEYSPACES.iter().for_each(|name| drop(cluster.ok(&format!("kv del 5 --keyspace {name}"))));
    assert_eq!(cluster.json(&format!("backup create {target}"))["id"], begun["id"]);

    let restore = format!("backup restore {target} --as new-{{}}");
    let slow = Running(command(&cluster, &format!("{restore} --rate 100KB/s")).spawn().unwrap());
    wait_until("a row is restored", || cluster.code("kv get 0 --keyspace new-hashed").0 == 0);
    drop(slow);
    cluster.ok(&format!("{restore} --missing"));
    assert!(dumps(&cluster, "new-") == dumps(&cluster, ""));
}

/// The folder has a full and an incremental backup, as the first release with backups wrote them. Never change it.
#[test]
fn format_1_is_restored() {
    let (cluster, folder) = (Cluster::start(), format!("{}/tests/cli/backup-format-1", env!("CARGO_MANIFEST_DIR")));
    let restored = cluster.run(&["backup", "restore", &folder, "--key", &format!("{folder}/key"), "-o", "json"]);
    let done: serde_json::Value = serde_json::from_slice(&restored.stdout).unwrap_or_else(|_| panic!("{restored:?}"));
    assert_eq!(done["keyspaces"][0]["leased"], 1, "{done}");
    assert_eq!(cluster.ok("kv dump"), "changed\t2\nkept\t1\n");
}

#[test]
#[ignore = "needs rclone 1.65 or newer"]
fn a_backup_to_s3_continues_after_the_store_has_failed() {
    let (cluster, _dir, dir) = shop();
    fs::create_dir_all(format!("{dir}/s3/bucket")).unwrap();
    // No other test uses this address, so the port stays free while the store is down.
    let address = TcpListener::bind("127.0.83.3:0").unwrap().local_addr().unwrap().to_string();
    let serve = || {
        let words = [
            "serve",
            "s3",
            &format!("{dir}/s3"),
            "--addr",
            &address,
            "--auth-key",
            "test-key-id,test-secret",
            "--quiet",
        ];
        let store = Running(Command::new("rclone").args(words).spawn().expect("rclone is installed"));
        wait_until("the store listens", || TcpStream::connect(&address).is_ok());
        store
    };
    let with_s3 = |line: &str| {
        let mut command = command(&cluster, &format!("backup {line} s3://bucket/shop"));
        command
            .env("AWS_ENDPOINT_URL", format!("http://{address}"))
            .env("AWS_ACCESS_KEY_ID", "test-key-id")
            .env("AWS_SECRET_ACCESS_KEY", "test-secret");
        command
    };
    let (store, folder) = (serve(), format!("{dir}/s3/bucket/shop"));
    assert_eq!(with_s3("list").env("AWS_SECRET_ACCESS_KEY", "wrong").output().unwrap().status.code(), Some(1));
    let mut slow = Running(with_s3("create --rate 100KB/s --patience 2s").spawn().unwrap());
    wait_until("a keyspace with rows is copied", || files(&folder, ".rows").len() >= 2);
    drop(store);
    assert_eq!(slow.0.wait().unwrap().code(), Some(1));
    let _store = serve();
    cluster.ok("kv del 5 --keyspace hashed");
    let ok = |line: &str| assert!(with_s3(line).status().unwrap().success(), "{line}");
    ["create", "create"].into_iter().for_each(ok);
    cluster.ok("kv del 6 --keyspace hashed");
    let follower = Running(with_s3("follow --every 100ms").spawn().unwrap());
    wait_until("changes are stored", || files(&folder, ".changes").len() >= 2);
    drop(follower);
    ["verify", "restore --as new-{}", "create --full --keep 1ms", "list --max-age 1h"].into_iter().for_each(ok);
    assert!(dumps(&cluster, "new-") == dumps(&cluster, ""));
    // `follow` may only be behind. So its last file stays, and so does the last backup before the time to keep.
    ok("create --full --keep 1ms");
    assert_eq!(files(&folder, ".changes").len(), 1);
    assert_eq!(files(&folder, "manifest.json").len(), 2);
}
