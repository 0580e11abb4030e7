//! `deploy/cluster.sh` for other machines, with a stand-in for ssh that reaches no host. `tests/manual/hosts` has real hosts.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

/// Runs the script in `dir`. Returns its exit code and standard error.
fn script(dir: &Path, line: &str) -> (i32, String) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(root.join("deploy/cluster.sh"))
        .args(line.split(' '))
        .current_dir(dir)
        .env("MERIDIAN_BIN", env!("CARGO_BIN_EXE_meridian"))
        .env("PATH", format!("{}:{}", dir.display(), std::env::var("PATH").unwrap()))
        .output()
        .unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn folder() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    symlink(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/refusing-ssh.sh"), dir.path().join("ssh")).unwrap();
    fs::write(dir.path().join("package"), b"\x7fELF").unwrap();
    dir
}

#[test]
fn hosts_that_refuse_are_named_and_nothing_is_saved() {
    let dir = folder();
    let (code, said) = script(dir.path(), "up --hosts h1,admin@h2,h3 --package package --set zone=north");
    assert_eq!((code, said.matches("ssh-copy-id").count()), (1, 3), "{said}");
    assert!(said.contains("nothing was changed") && said.contains("h2: Permission denied"), "{said}");
    assert_eq!(fs::read_dir(dir.path().join("meridian-cluster")).unwrap().count(), 1, "only the lock");
    let calls = fs::read_to_string(dir.path().join("calls")).unwrap();
    assert!(calls.contains("-- admin@h2 sh -c") && !calls.contains("north"), "{calls}");
}

#[test]
fn mistakes_are_refused_before_ssh_runs() {
    let dir = folder();
    let state =
        r#"{"spec": {"hosts": [{"ssh": "h1", "address": "h1"}]}, "cluster_id": "c", "nodes": {}, "rolled": []}"#;
    for (folder, file, text) in
        [("local", "settings", "nodes=3"), ("far", "hosts.json", state), ("bad", "hosts.json", "{")]
    {
        fs::create_dir(dir.path().join(folder)).unwrap();
        fs::write(dir.path().join(folder).join(file), text).unwrap();
    }
    for (line, expected, text) in [
        ("up --hosts h1,h2;h3", 2, "is not a host"),
        ("up --file missing.toml", 2, "cannot read missing.toml"),
        ("up --hosts h1 --dir local", 1, "a cluster on this machine"),
        ("up --hosts h2 --dir far", 2, "`remove h1`"),
        ("roll --set zonne=a --dir=far", 2, "the nearest is `zone`"),
        ("wipe --dir far", 2, "add --delete-data"),
        ("up --dir bad", 1, "is damaged"),
        ("remove h1", 1, "there is no cluster"),
    ] {
        let (code, said) = script(dir.path(), line);
        assert!(code == expected && said.contains(text), "{line}: {code}: {said}");
    }
    assert!(!dir.path().join("calls").exists());
    assert_eq!(fs::read_to_string(dir.path().join("far/hosts.json")).unwrap(), state);
}
