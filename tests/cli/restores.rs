//! `meridian backup restore`, `verify`, `list` and `prune` with damaged backups, and the settings that come back.

use super::{
    Cluster,
    backups::{files, refuses},
};
use serde_json::{Value, json};
use std::fs;

fn folder() -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap().to_owned();
    (dir, path)
}

/// The exit code of a command, its JSON, and its messages.
fn outcome(cluster: &Cluster, line: &str) -> (i32, Value, String) {
    let done = cluster.run(&format!("{line} -o json").split(' ').collect::<Vec<_>>());
    let object = serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{line}: {done:?}"));
    (done.status.code().unwrap(), object, String::from_utf8_lossy(&done.stderr).into_owned())
}

fn backup(cluster: &Cluster, arguments: &str) -> String {
    cluster.ok(&format!("backup create {arguments} -o plain")).trim().to_owned()
}

#[test]
fn a_missing_file_costs_only_its_rows_and_an_older_backup_fills_the_range() {
    let (cluster, (_dir, target)) = (Cluster::start(), folder());
    cluster.ok("keyspace create logs --keys integer --max 100");
    cluster.ok("kv put order paid");
    cluster.ok("kv put 1 old --keyspace logs");
    let older = backup(&cluster, &target);
    cluster.ok(&format!("kv put 2 {} --keyspace logs", "0123456789".repeat(50)));
    let full = backup(&cluster, &format!("{target} --full"));
    cluster.ok("kv put 3 new --keyspace logs");
    backup(&cluster, &target);
    let of_full = files(&target, ".rows").into_iter().filter(|file| file.parent().unwrap().ends_with(&full));
    let file = of_full.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    fs::remove_file(&file).unwrap();

    cluster.ok(&format!("backup verify {target} --keyspace default"));
    cluster.ok(&format!("backup restore {target} --keyspace default --as whole"));
    let path = file.strip_prefix(&target).unwrap().to_str().unwrap();
    let lost = json!([{ "keyspace": "logs", "from": null, "to": null, "file": path, "why": "it is missing" }]);
    for command in ["verify", "restore --as part-{}"] {
        let (code, object, said) = outcome(&cluster, &format!("backup {command} {target}"));
        assert_eq!((code, &object["lost"]), (8, &lost));
        assert!(said.contains(&format!("all keys of the keyspace logs: {path} is damaged")), "{said}");
    }
    assert_eq!(cluster.ok("kv dump --keyspace part-default"), "order\tpaid\n");
    refuses(&cluster, "kv dump --keyspace part-logs --deadline 1s", 5, "lacks rows");
    cluster.ok("keyspace accept-loss part-logs");
    assert_eq!(cluster.ok("kv dump --keyspace part-logs"), "3\tnew\n");

    let fill = format!("backup restore {target} --id {older} --missing --keyspace logs --as part-logs");
    refuses(&cluster, &format!("backup restore {target} --missing --as part-{{}}"), 8, &fill);
    refuses(&cluster, &format!("{fill} --hashes 7-3"), 2, "16 digits");
    assert_eq!(cluster.json(&format!("{fill} --from-key 0 --to-key 1"))["keyspaces"][0]["written"], 0);
    cluster.ok(&format!("{fill} --from 1 --to 1 --inclusive"));
    assert_eq!(cluster.ok("kv dump --keyspace part-logs"), "1\told\n3\tnew\n");
    refuses(&cluster, &format!("{fill} --from 2 --to 1"), 2, "has no keys");
    refuses(&cluster, &format!("{fill} --prefix 1"), 2, "no prefix");
    refuses(&cluster, &format!("backup restore {target} --from 1"), 2, "different kinds of keys");

    assert_eq!(cluster.ok(&format!("backup list {target} --max-age 1h")).matches(", damaged").count(), 2);
    assert_eq!(cluster.ok(&format!("backup prune {target} --keep 1ms -o plain")), "", "the whole backup stays");
    fs::remove_dir_all(format!("{target}/{older}")).unwrap();
    refuses(&cluster, &format!("backup list {target} --max-age 1h"), 3, "no whole backup");
}

#[test]
fn prune_shows_what_it_removes_and_removes_damaged_manifests() {
    let (cluster, (_dir, target)) = (Cluster::start(), folder());
    let ids = [(); 3].map(|()| backup(&cluster, &format!("{target} --full")));
    fs::write(format!("{target}/{}/manifest.json", ids[0]), "cut").unwrap();
    let (prune, before) = (format!("backup prune {target} --keep 1ms"), files(&target, ""));
    assert_eq!(cluster.json(&format!("{prune} --dry-run"))["backups"], json!([ids[1], ids[0]]));
    assert_eq!(files(&target, ""), before);
    assert_eq!(cluster.json(&prune)["backups"], json!([ids[1], ids[0]]));
    assert!(files(&target, "").iter().all(|file| file.parent().unwrap().ends_with(&ids[2])));
    cluster.ok(&format!("backup verify {target}"));
}

#[test]
#[cfg(target_os = "linux")]
fn an_unreadable_manifest_blocks_nothing_and_is_not_removed() {
    let (cluster, (_dir, target)) = (Cluster::start(), folder());
    let ids = [" --full", " --full", "", " --full"].map(|full| backup(&cluster, &format!("{target}{full}")));
    let manifest = format!("{target}/{}/manifest.json", ids[2]);
    fs::remove_file(&manifest).unwrap();
    // Reading it fails as on a bad disk, also for root: nothing is mapped at the address 0.
    std::os::unix::fs::symlink("/proc/self/mem", manifest).unwrap();
    cluster.ok(&format!("backup restore {target} --as copy"));
    refuses(&cluster, &format!("backup verify {target} --id {}", ids[2]), 1, "cannot be read");
    let last = backup(&cluster, &format!("{target} --full --keep 1ms"));
    let listed = cluster.ok(&format!("backup list {target} -o json"));
    let listed: Vec<Value> = listed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let listed: Vec<Value> = listed.iter().map(|backup| json!([backup["id"], backup["kind"]])).collect();
    assert_eq!(listed, [json!([ids[1], "full"]), json!([ids[2], "unreadable"]), json!([last, "full"])]);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn quotas_come_back_and_other_settings_are_named() {
    let (cluster, (_dir, target)) = (Cluster::start(), folder());
    cluster.ok("keyspace create orders --replicas 3");
    cluster.ok("kv transact --put a=1 --put b=2 --keyspace orders");
    cluster.ok("user add shop --write orders");
    cluster.ok("keyspace quota orders --rows 1");
    cluster.ok("user quota shop --requests-per-s 500");
    let id = backup(&cluster, &format!("{target} --users"));

    let new = Cluster::start();
    let done = new.json(&format!("backup restore {target} --users"));
    assert_eq!((&done["keyspaces"][1]["written"], &done["warnings"]), (&2.into(), &json!([])), "{done}");
    assert_eq!(new.json("keyspace quota orders")["rows_max"], 1);
    assert_eq!(new.json("user quota shop")["requests_per_s_max"], 500);
    new.ok("keyspace create single --replicas 1");
    let (code, done, said) = outcome(&new, &format!("backup restore {target} --keyspace orders --as single"));
    assert_eq!((code, done["warnings"].as_array().unwrap().len()), (0, 2));
    for command in ["keyspace alter single --replicas 3", "keyspace quota single --rows 1"] {
        assert!(said.contains(command), "{said}");
    }

    cluster.ok("keyspace drop orders");
    backup(&cluster, &target);
    refuses(&cluster, &format!("backup restore {target} --keyspace orders"), 3, &format!("with it: --id {id}"));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn dumps_backups_and_restores_in_parallel_have_the_same_rows() {
    let (cluster, (dir, target)) = (Cluster::start(), folder());
    let lines = |keys: std::ops::Range<u32>| keys.map(|key| format!("{key}\tv{key}\n")).collect::<String>();
    let (file, target) = (dir.path().join("rows.tsv"), format!("{target}/backups"));
    fs::write(&file, lines(0..20_000)).unwrap();
    cluster.ok("keyspace create ids --keys integer --max 20000 --partitions 5");
    cluster.ok(&format!("kv load {} --keyspace ids", file.display()));
    assert_eq!(cluster.ok("kv dump --keyspace ids --parallel 3"), lines(0..20_000));
    backup(&cluster, &format!("{target} --parallel 2"));
    cluster.ok("kv del --from 7000 --to 9000 --keyspace ids");
    backup(&cluster, &format!("{target} --parallel 16"));
    let rest = lines(0..7_000) + &lines(9_000..20_000);
    for (parts, keys, expected) in [(3, "", rest), (64, " --from 3000 --to 4500", lines(3_000..4_500))] {
        let done =
            cluster.json(&format!("backup restore {target} --keyspace ids --as in-{parts} --parallel {parts}{keys}"));
        assert_eq!(done["keyspaces"][0]["written"], expected.lines().count());
        assert_eq!(cluster.ok(&format!("kv dump --keyspace in-{parts} --parallel 1")), expected);
    }
    refuses(&cluster, "kv dump --parallel 0", 2, "--parallel");
}
