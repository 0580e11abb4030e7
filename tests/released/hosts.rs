//! `meridian deploy` goes on with a cluster that a release has set up, and reads the file of hosts as the release did.
//! `hosts.py` has recorded a `roll` that restarted `h1`, drained `h2`, and failed. `ssh.sh` plays the hosts.

use super::{
    commands::{has_fields_of, has_values_of, succeeds},
    copy,
    fleet::meridian,
    recorded::LAST,
    release,
};
use serde_json::{Value, json};
use std::{env, fs, os::unix::fs::symlink, path::PathBuf};
use tempfile::TempDir;

const STATE: &str = "meridian-cluster/hosts.json";

/// A copy of the recorded files, in which commands run.
struct Folder {
    path: PathBuf,
    _dir: TempDir,
}

impl Folder {
    fn of(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        copy(&release(name).join("hosts"), &path);
        symlink(release(name).with_file_name("ssh.sh"), path.join("ssh")).unwrap();
        for file in ["hosts.json", "h1.facts", "h2.facts", "h3.facts"].map(|name| path.join(name)) {
            let text = fs::read_to_string(&file).unwrap().replace("FOLDER", path.to_str().unwrap());
            fs::write(file, text).unwrap();
        }
        fs::create_dir_all(path.join("meridian-cluster")).unwrap();
        fs::rename(path.join("hosts.json"), path.join(STATE)).unwrap();
        // Recorded certificates would expire.
        succeeds(meridian().args(["cert", "new", "meridian-cluster/certs", "h1.test"]).current_dir(&path));
        Self { path, _dir: dir }
    }

    fn deploy(&self, words: &str) -> Value {
        let mut command = meridian();
        command.arg("deploy").args(words.split(' ')).args(["-o", "json"]).current_dir(&self.path);
        command.env("PATH", format!("{}:{}", self.path.display(), env::var("PATH").unwrap()));
        serde_json::from_str(&succeeds(&mut command)).unwrap()
    }

    fn json(&self, file: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path.join(file)).unwrap()).unwrap()
    }
}

#[test]
fn a_cluster_that_the_fourth_release_has_deployed_goes_on() {
    goes_on("0.4");
}

#[test]
fn a_cluster_that_the_fifth_release_has_deployed_goes_on() {
    goes_on("0.5");
}

#[test]
fn a_cluster_that_the_sixth_release_has_deployed_goes_on() {
    goes_on("0.6");
}

#[test]
fn a_cluster_that_the_seventh_release_has_deployed_goes_on() {
    goes_on("0.7");
}

#[test]
fn a_cluster_that_the_eighth_release_has_deployed_goes_on() {
    goes_on("0.8");
}

/// h3 is an ARM machine. The folder of the cluster has a package for each processor.
#[test]
fn a_host_gets_the_kept_package_for_its_processor() {
    let folder = Folder::of(LAST);
    let facts = folder.path.join("h3.facts");
    let installed = || {
        let lines = fs::read_to_string(&facts).unwrap();
        lines.lines().rev().find_map(|line| line.strip_prefix("installed ")).map(str::to_owned)
    };
    let recorded = installed().unwrap();
    assert_eq!(folder.json(STATE)["package"]["others"][0]["digest"], recorded);

    let lines = fs::read_to_string(&facts).unwrap();
    fs::write(&facts, lines.replace(&format!("installed {recorded}\n"), "")).unwrap();
    assert_eq!(installed(), None);
    folder.deploy("roll");
    assert_eq!(installed(), Some(recorded));
}

fn goes_on(name: &str) {
    let folder = Folder::of(name);
    let printed = folder.json("printed.json");
    let mut state = folder.json(STATE);
    has_values_of(&folder.deploy("status"), &printed["status"], "status");

    // Writes the new certificates to the hosts, and resumes the drained node.
    has_fields_of(&folder.deploy("up"), &printed["up"], "up");
    assert!(fs::read_to_string(folder.path.join("commands")).unwrap().contains("node resume 2"));
    state["drained"] = Value::Null;
    if let Some(generation) = state["generation"].as_u64() {
        assert!(folder.json(STATE)["generation"].as_u64().unwrap() > generation);
        // These change with the certificates.
        state.as_object_mut().unwrap().retain(|name, _| name != "generation" && name != "fingerprint");
        state["digests"].as_object_mut().unwrap().remove("certs");
    }
    has_values_of(&folder.json(STATE), &state, STATE);

    let plan = folder.deploy("roll --dry-run");
    has_fields_of(&plan, &printed["roll"], "roll");
    assert_eq!(plan["hosts"][0]["steps"], json!([]), "h1 was restarted already");
    assert_eq!(folder.deploy("up --file hosts.toml")["changed"], false, "the file describes the same cluster");
    has_values_of(&folder.json(STATE), &state, STATE);
}
