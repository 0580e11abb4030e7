//! Backups to the stores and folders that people have, and arguments that mean something else in other programs.

mod store;

use super::{
    Cluster,
    backups::{command, files, refuses},
};
use std::{
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::PermissionsExt as _},
    process::Command,
};
use store::{Fault, Quirk, Store};

fn cluster_with_a_row() -> Cluster {
    let cluster = Cluster::start();
    cluster.ok("kv put a 1");
    cluster
}

/// `meridian backup …` with the variables for a store.
fn backup(cluster: &Cluster, store: &Store, line: &str) -> Command {
    let mut command = command(cluster, &format!("backup {line}"));
    command.envs([("AWS_ENDPOINT_URL", &*store.url), ("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    command
}

/// Checks the exit code of a command, and that its standard error has these words. Returns that text.
#[track_caller]
fn ends(command: &mut Command, code: i32, words: &str) -> String {
    let output = command.output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(code) && stderr.contains(words), "{command:?}: {}: {stderr}", output.status);
    stderr
}

#[test]
fn stores_that_lack_features_get_backups_and_lose_old_ones() {
    let cluster = cluster_with_a_row();
    for quirk in [Quirk::NoConditions(501), Quirk::NoConditions(400), Quirk::ObjectLock, Quirk::NoChecksums] {
        let store = Store::start(None);
        store.state.lock().quirk = Some(quirk);
        store.state.lock().files.extend(["p/Icon\r", "p/a\r/b", "p//c"].map(|name| (name.to_owned(), Vec::new())));
        ends(backup(&cluster, &store, "create s3://b/p").env("AWS_CONDITIONAL_PUT", "disabled"), 0, "");
        for line in ["create s3://b/p --full --keep 1ms", "verify s3://b/p"] {
            ends(&mut backup(&cluster, &store, line), 0, "");
        }
        let state = store.state.lock();
        assert_eq!(state.files.keys().filter(|name| name.ends_with("manifest.json")).count(), 1, "{quirk:?}");
        assert!(state.files.contains_key("p/Icon\r"));
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn requests_are_retried_until_the_patience_ends() {
    let (cluster, store) = (cluster_with_a_row(), Store::start(None));
    let inject = |faults: &[_]| store.state.lock().faults = faults.to_vec();
    let run = |line: &str| {
        ends(backup(&cluster, &store, line).env("AWS_TIMEOUT", "1s"), 0, "");
        assert!(store.state.lock().faults.is_empty(), "{line}");
    };
    // The store has the manifest when it is sent again.
    inject(&[("PUT", ".rows", Fault::Refuse(400, "RequestTimeout")), ("PUT", "manifest.json", Fault::NoAnswer)]);
    run("create s3://b/p");
    inject(&[("GET", "list-type", Fault::HalfAnswer), ("GET", ".rows", Fault::HalfAnswer)]);
    run("restore s3://b/p --as copy");
    assert_eq!(cluster.ok("kv get a --keyspace copy -o plain"), "1\n");

    // The pauses before the fifth attempt are longer than a second together.
    let outage = [("GET", "", Fault::Refuse(503, "SlowDown")); 5];
    inject(&outage);
    let said = ends(&mut backup(&cluster, &store, "create s3://b/p --patience 1h"), 0, "trying again for up to 3600 s");
    assert_eq!(said.matches("warning").count(), 1, "{said}");
    for line in ["create s3://b/p --patience 10ms", "restore s3://b/p --patience 10ms"] {
        inject(&outage);
        ends(&mut backup(&cluster, &store, line), 1, "503 Service Unavailable: SlowDown: says the store");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for a second loopback address")]
fn errors_of_a_store_name_their_cause() {
    let (cluster, store) = (cluster_with_a_row(), Store::start(None));
    let run = |line: &str| backup(&cluster, &store, line);
    let mut with_line_ends = run("create s3://b/p\n");
    with_line_ends.env("AWS_ACCESS_KEY_ID", "id\n").env("AWS_ENDPOINT_URL", format!(" {} \r\n", store.url));
    ends(&mut with_line_ends, 0, "");
    ends(run("list s3://b/p").env("AWS_ENDPOINT_URL_S3", "127.0.0.1"), 2, "AWS_ENDPOINT_URL_S3 must be a URL");
    ends(&mut run("list s3://other/p"), 1, "NoSuchBucket");
    for (fault, words) in [
        (("GET", ".rows", Fault::Refuse(403, "InvalidObjectState")), "it cannot be read: 403 Forbidden: InvalidObj"),
        (("GET", ".rows", Fault::Refuse(400, "ExpiredToken")), "the target fails: cannot read"),
        (("GET", "list-type", Fault::Refuse(301, "PermanentRedirect")), "check AWS_REGION"),
    ] {
        store.state.lock().faults = vec![fault];
        let output = run("verify s3://b/p").stdout(std::process::Stdio::piped()).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output.status.success() && said.contains(words), "{said}");
    }
    // No other test uses this address, so the port stays free.
    let closed = std::net::TcpListener::bind("127.0.83.4:0").unwrap().local_addr().unwrap();
    ends(run("create s3://b/p --patience 0").env("AWS_ENDPOINT_URL", format!("http://{closed}")), 1, "refused");
}

#[test]
fn a_private_ca_is_trusted_when_it_is_named() {
    let (cluster, dir) = (cluster_with_a_row(), tempfile::tempdir().unwrap());
    for name in ["store", "other"] {
        cluster.ok(&format!("cert new {} 127.0.0.1", dir.path().join(name).display()));
    }
    let store = Store::start(Some(&dir.path().join("store/node")));
    let create = |ca: &str| {
        let mut command = backup(&cluster, &store, "create s3://b/p --patience 1h");
        command.env("AWS_CA_BUNDLE", dir.path().join(ca));
        command
    };
    assert!(ends(&mut create("other/node/ca.crt"), 1, "invalid peer certificate").contains("AWS_CA_BUNDLE"));
    ends(&mut create("missing"), 2, "AWS_CA_BUNDLE");
    ends(&mut create("store/node/ca.crt"), 0, "");
}

#[test]
fn a_shared_folder_keeps_backups_private_and_may_have_foreign_files() {
    let (cluster, dir) = (cluster_with_a_row(), tempfile::tempdir().unwrap());
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    let target = dir.path().display();
    let folder = dir.path().join(cluster.ok(&format!("backup create {target} -o plain")).trim());
    assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o777, 0o700);
    for name in [&b"Icon\r"[..], b"caf\xe9"].map(OsStr::from_bytes) {
        fs::write(dir.path().join(name), "").unwrap();
        fs::write(folder.join(name), "").unwrap();
    }
    cluster.ok(&format!("backup create {target} --full --keep 1ms"));
    cluster.ok(&format!("backup verify {target}"));
    assert_eq!((files(&dir, "manifest.json").len(), fs::read_dir(&folder).unwrap().count()), (1, 2));
}

#[test]
fn names_of_other_places_make_no_folder_but_old_backups_there_open() {
    let (cluster, dir) = (cluster_with_a_row(), tempfile::tempdir().unwrap());
    let run = |line: String, code, words| ends(command(&cluster, &line).current_dir(&dir), code, words);
    for place in ["s3:/b/p", "s3:b/p", "me@localhost:/srv/p", "~/p"] {
        run(format!("backup create {place}"), 2, "for a local folder, write \"./");
        run(format!("backup list {place}"), 3, "there is no folder");
        assert!(!dir.path().join(place).exists());
        assert_eq!(run(format!("backup create ./{place}"), 0, ""), "");
        for verb in ["create", "verify"] {
            run(format!("backup {verb} {place}"), 0, "is the local folder");
        }
    }
}

#[test]
fn months_are_not_silently_taken_for_minutes() {
    let (cluster, dir) = (cluster_with_a_row(), tempfile::tempdir().unwrap());
    let target = dir.path().display();
    for verb in ["create", "follow"] {
        refuses(&cluster, &format!("backup {verb} {target} --keep 6M"), 2, "write 180d for months");
    }
    refuses(&cluster, &format!("backup create {target} --keep 6m"), 2, "6min for minutes");
}

#[test]
fn the_metric_is_0_until_a_backup_succeeds_and_a_failure_keeps_it() {
    let (cluster, dir) = (cluster_with_a_row(), tempfile::tempdir().unwrap());
    let (file, key) = (dir.path().join("m.prom"), dir.path().join("key"));
    let metric_after = |verb: &str, code| {
        let line = format!("backup {verb} {}/b --metrics-file {}", dir.path().display(), file.display());
        ends(command(&cluster, &line).env("MERIDIAN_BACKUP_KEY_FILE", &key), code, "");
        fs::read_to_string(&file).unwrap().trim().rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    for verb in ["follow", "create"] {
        assert_eq!(metric_after(verb, 2), 0);
        assert_eq!(fs::read_to_string(&file).unwrap().contains(",command=\"follow\"} "), verb == "follow");
        fs::remove_file(&file).unwrap();
    }
    fs::write(&key, "ab".repeat(32)).unwrap();
    let time = metric_after("create", 0);
    fs::remove_file(&key).unwrap();
    assert!(time > 0 && metric_after("create", 2) == time);
}
