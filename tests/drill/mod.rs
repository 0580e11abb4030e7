//! Tests of `meridian drill` with real processes: drills that must pass, and drills that must fail.

mod changes;

use crate::processes::turns::{self, Share, Turn};
use meridian::{
    proof::history::{self, Event, Kind, Process, RunInfo},
    server::dev::{DevCluster, DevConfig},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;
use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;

/// Decides the faults and the requests. `.ci/soak` tries other seeds.
const SEED: &str = "1";

/// How often to check whether nodes run, and how many times.
const POLL_EVERY: Duration = Duration::from_millis(20);
const POLLS_MAX: usize = 1_000;

/// Runs drills in a temporary folder.
struct Runner {
    dir: TempDir,
    _turn: Arc<Turn>,
}

impl Runner {
    fn new() -> Self {
        let turn = turns::take_blocking(Share::Core);
        Self { dir: tempfile::tempdir().unwrap(), _turn: turn }
    }

    fn out(&self) -> PathBuf {
        self.dir.path().join("drill")
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MERIDIAN_")) {
            command.env_remove(name);
        }
        command.args(["drill", "--seed", SEED]).args(words).arg("--out").arg(self.out()).stdin(Stdio::null());
        command
    }

    fn run(&self, words: &[&str]) -> Output {
        self.command(words).output().unwrap()
    }

    fn results(&self) -> Option<Json> {
        Some(serde_json::from_slice(&fs::read(self.out().join("results.json")).ok()?).unwrap())
    }

    /// Runs a drill that must pass. Returns its `results.json`.
    ///
    /// On a slow machine, too little can happen in these seconds. Such a drill has broken no promise and has no result, so it
    /// gets a second run of four times the length.
    fn pass(&self, seconds: u32, words: &[&str]) -> Json {
        let run = |seconds: u32| self.run(&[words, &["--seconds", &seconds.to_string()]].concat());
        let mut output = run(seconds);
        if self.results().is_some_and(|results| results["verdict"] == "vacuous") {
            fs::remove_dir_all(self.out()).unwrap();
            output = run(4 * seconds);
        }
        let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        if !output.status.success() {
            // The test deletes its folder, but the histories are needed to find the cause.
            let kept = std::env::temp_dir()
                .join(format!("meridian-drill-failed{}", self.dir.path().file_name().unwrap().display()));
            fs::rename(self.out(), &kept).unwrap();
            panic!("{words:?}: {}\n{stdout}\n{stderr}\nkept in {}", output.status, kept.display());
        }
        let results = self.results().unwrap();
        assert_eq!(results["verdict"], "pass");
        assert!(fs::read_to_string(self.out().join("report.html")).unwrap().contains("</html>"));
        assert!(self.out().join("nodes/n1.log").exists() && !self.out().join("nodes/n1").exists(), "data is gone");
        results
    }

    /// Reads the `run.json` and the history of a workload. `workload` is empty for the first one.
    fn history(&self, workload: &str) -> (RunInfo, Vec<Event>) {
        let folder = self.out().join(workload);
        let run = serde_json::from_slice(&fs::read(folder.join("run.json")).unwrap()).unwrap();
        let events = history::read(BufReader::new(File::open(folder.join("history.jsonl")).unwrap())).unwrap();
        (run, events)
    }
}

/// Restores the last backup of the workload `history` into a new cluster. It must get the rows that the checker has compared
/// with the writes.
#[tokio::main]
async fn restores_the_last_backup(runner: &Runner) {
    let (_, events) = runner.history("history");
    let recorded = &events.iter().rfind(|event| event.kind == Kind::Ok && event.f == "backup").unwrap().value;
    let cluster =
        DevCluster::start(DevConfig { nodes: 1, replicas: 1, base_port: 0, ..DevConfig::default() }).await.unwrap();
    let run = |words: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_meridian"))
            .args(words)
            .env_clear()
            .env("MERIDIAN_ENDPOINTS", cluster.addresses().join(","))
            .output()
            .unwrap();
        assert!(output.status.success(), "{words:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let folder = runner.out().join("history/backups").display().to_string();
    let listed = run(&["backup", "list", &folder, "-o", "json"]);
    let backup = listed
        .lines()
        .map(|line| line.parse::<Json>().unwrap())
        .find(|backup| backup["version"] == recorded["at"])
        .unwrap();
    run(&["backup", "restore", &folder, "--id", backup["id"].as_str().unwrap(), "--as", "default"]);
    let line = |row: &Json| format!("{}\t{}\n", row[0].as_str().unwrap(), row[1].as_str().unwrap());
    assert_eq!(run(&["kv", "dump"]), recorded["rows"].as_array().unwrap().iter().map(line).collect::<String>());
}

/// How often a fault was installed.
fn installed(events: &[Event], f: &str) -> usize {
    let of = |event: &&Event| event.process == Process::Nemesis && event.f == f && event.value["state"] == "installed";
    events.iter().filter(of).count()
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn promises_are_kept_when_nodes_are_killed_disconnected_and_replaced() {
    let runner = Runner::new();
    let faults = "kill,partition,one-way,ring,divide,merge,drain,replace";
    let what = ["--nodes", "4", "--faults", faults, "--workload", "register,counter,rows,bank"];
    // Here, the program of the other release is the same one.
    let beside = ["--beside", env!("CARGO_BIN_EXE_meridian"), "--feature-level", "8"];
    runner.pass(45, &[what.as_slice(), &beside].concat());
    let (run, events) = runner.history("");
    assert_eq!((run.tool.as_str(), run.workload.as_str(), run.nodes.len()), ("drill", "register", 4));
    assert!(
        ["divide", "merge", "drain", "replace"].iter().all(|fault| installed(&events, fault) >= 1),
        "the cluster has done what the drill requested"
    );
    assert!(["kill", "ring", "swap"].iter().all(|fault| installed(&events, fault) >= 1));
    assert_eq!(installed(&events, "restart-all"), 1, "all nodes are killed at the end");
    assert!(events.iter().any(|event| event.kind == Kind::Ok && event.f == "cas"));
    let (run, events) = runner.history("rows");
    assert_eq!(run.workload, "rows");
    assert!(installed(&events, "partition") >= 1, "every history contains the faults");
    assert!(events.iter().any(|event| event.kind == Kind::Ok && event.f == "scan"));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn lease_reads_are_correct_when_leaders_are_paused_isolated_and_reset() {
    let runner = Runner::new();
    let faults = ["--faults", "pause,isolate-leader,isolate-driver,reset-leader,clock"];
    let what = ["--nodes", "3", "--workload", "register,levels,leases,watch", "--consistency", "lease"];
    runner.pass(40, &[faults.as_slice(), what.as_slice()].concat());
    let (_, events) = runner.history("leases");
    let done = |f: &str| events.iter().filter(|event| event.kind == Kind::Ok && event.f == f).count();
    let [leases, rows, reads] = ["lease", "write", "read"].map(done);
    assert!(leases > 20 && rows > 5 && reads > 20, "{leases} grants and renewals, {rows} rows, {reads} reads");
    let (_, events) = runner.history("");
    assert!(installed(&events, "pause") >= 1 && installed(&events, "isolate-leader") >= 1);
    assert!(installed(&events, "reset-leader") >= 1);
    let lease =
        |event: &&Event| event.kind == Kind::Ok && event.f == "read" && event.mode().mode == history::Mode::Lease;
    assert!(events.iter().filter(lease).count() > 100);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn acknowledged_writes_and_users_survive_power_losses() {
    let _turn = turns::take_blocking(Share::TwoCores);
    let runner = Runner::new();
    let faults = "power-loss,disk-full,disk-nearly-full,stall";
    let what = ["--nodes", "3", "--faults", faults, "--workload", "register,counter,rows,history"];
    let results = runner.pass(40, &[what.as_slice(), &["--tls"]].concat());
    restores_the_last_backup(&runner);
    let refused = |one: &&Json| one["name"].as_str().unwrap().starts_with("refused: ");
    assert_eq!(results["gates"].as_array().unwrap().iter().filter(refused).count(), 5);
    let (run, events) = runner.history("counter");
    assert_eq!(run.config["tls"], true);
    assert!(["power-loss", "disk-full", "disk-nearly-full"].iter().all(|fault| installed(&events, fault) >= 1));
    let at_the_end = |event: &&Event| event.phase == history::Phase::Final && event.kind == Kind::Ok;
    assert!(events.iter().filter(at_the_end).count() > 10);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn promises_are_kept_when_all_links_and_disks_are_slow() {
    let runner = Runner::new();
    runner.pass(15, &["--nodes", "3", "--faults", "slow-links,slow-disks", "--workload", "register,counter"]);
    let (_, events) = runner.history("");
    for fault in ["slow-links", "slow-disks"] {
        assert!(installed(&events, fault) >= 1, "{fault}");
        let event = events.iter().find(|event| event.f == fault).unwrap();
        assert_eq!(event.value["nodes"].as_array().unwrap().len(), 3);
        assert_eq!(event.value["outage"], false, "clients must get answers meanwhile");
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_keyspace_that_is_dropped_and_created_under_faults_has_only_its_own_rows() {
    let faults = "partition,one-way,ring,pause,kill";
    let results = Runner::new().pass(25, &["--nodes", "3", "--faults", faults, "--workload", "counter,keyspaces"]);
    let gates = results["gates"].as_array().unwrap();
    assert!(gates.iter().any(|gate| gate["name"] == "keyspaces: created and used"), "{gates:?}");
}

/// Only a build with debug assertions has planted bugs.
#[cfg(debug_assertions)]
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn the_drill_finds_a_change_that_returns_early() {
    use meridian::plant::{self, Bug};
    // A fault shows the bug only if a command succeeds during it. A drill has about three faults.
    const DRILLS_MAX: usize = 6;
    let runner = Runner::new();
    let words = ["--nodes", "3", "--seconds", "15", "--faults", "partition", "--workload", "counter,keyspaces"];
    let is_found = (0..DRILLS_MAX).any(|_| {
        let _may_not_exist = fs::remove_dir_all(runner.out());
        let output = runner.command(&words).env(plant::VARIABLE, Bug::ChangeReturnsEarly.name()).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        output.status.code() == Some(1) && said.contains("after `keyspace create drill-keyspaces-")
    });
    assert!(is_found);
}

#[test]
fn a_drill_that_is_too_short_for_its_faults_runs_until_each_has_come() {
    let runner = Runner::new();
    // A round has at most two faults, and lasts longer than a second.
    runner.pass(1, &["--nodes", "3", "--faults", "clock,ring,divide", "--workload", "counter"]);
    let (_, events) = runner.history("");
    assert!(["clock", "ring", "divide"].iter().all(|fault| installed(&events, fault) >= 1));
}

#[test]
fn a_drill_that_cannot_run_ends_with_exit_code_7_and_the_reason() {
    let runner = Runner::new();
    for (words, why) in [
        (["--nodes", "1", "--replicas", "3"].as_slice(), "--replicas 3"),
        (&["--nodes", "1", "--replicas", "1"], "need --replicas 3"),
        (&["--faults", "kill,swap"], "needs --beside"),
        (&["--workload", "keyspaces"], "needs another workload"),
        (&["--feature-level", "8"], "--beside"),
        (&["--beside", "no-such-program"], "there is no such program"),
        (&["--endpoints", "127.0.0.1:1"], "127.0.0.1:1"),
        (&["--endpoints", "127.0.0.1:1", "--faults", "divide,replace"], "divide, merge and drain"),
    ] {
        let output = runner.run(words);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(7), "{words:?}: {stderr}");
        assert!(stderr.contains(why) && !stderr.contains("promise"), "{words:?}: {stderr}");
        let _may_not_exist = fs::remove_dir_all(runner.out());
    }
    fs::create_dir_all(runner.out()).unwrap();
    fs::write(runner.out().join("mine"), "").unwrap();
    assert_eq!(runner.run(&["--nodes", "3"]).status.code(), Some(7), "nothing is overwritten");
}

/// Waits until all three nodes run, or none. A running node has locked its data directory.
fn wait_nodes(out: &Path, run: bool) {
    let runs =
        |node: &str| File::open(out.join("nodes").join(node).join("LOCK")).is_ok_and(|file| file.try_lock().is_err());
    for _ in 0..POLLS_MAX {
        if ["n1", "n2", "n3"].into_iter().all(|node| runs(node) == run) {
            return;
        }
        std::thread::sleep(POLL_EVERY);
    }
    panic!("not all nodes {}", if run { "run" } else { "have ended" });
}

/// Waits until a child of the drill has stopped. On a busy machine its threads take a while to notice the signal, and the system
/// ends an orphaned group only if it has stopped. Without `/proc`, this does not wait.
fn wait_stopped_child(drill: &Child) {
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    // The state and the parent follow the name, which ends with the last bracket.
    let stopped = format!(" T {} ", drill.id());
    let is_stopped = |task: &Path| {
        let stat = fs::read_to_string(task.join("stat")).unwrap_or_default();
        stat.rsplit(')').next().is_some_and(|fields| fields.starts_with(&stopped))
    };
    let has_stopped =
        |process: PathBuf| is_stopped(&process) && entries(process.join("task")).all(|task| is_stopped(&task));
    for _ in 0..POLLS_MAX {
        if !Path::new("/proc/self/stat").exists() || entries("/proc".into()).any(has_stopped) {
            return;
        }
        std::thread::sleep(POLL_EVERY);
    }
    panic!("no node has stopped");
}

/// Starts a drill and does not wait for its end.
fn start(runner: &Runner, faults: &str, stderr: Stdio) -> Child {
    let mut command = runner.command(&["--nodes", "3", "--faults", faults, "--workload", "register"]);
    command.stdout(Stdio::null()).stderr(stderr).spawn().unwrap()
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_paused_node_ends_when_its_drill_is_killed() {
    let runner = Runner::new();
    let mut child = start(&runner, "pause", Stdio::piped());
    let said = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    let paused = said.take_while(|line| !line.contains("SIGSTOP to")).count();
    assert!(paused > 0, "the drill reports the fault");
    wait_stopped_child(&child);
    kill_process(Pid::from_child(&child), Signal::KILL).unwrap();
    child.wait().unwrap();
    wait_nodes(&runner.out(), false);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn nodes_end_when_their_drill_is_interrupted_or_killed() {
    let runner = Runner::new();
    for signal in [Signal::INT, Signal::KILL] {
        let mut child = start(&runner, "kill", Stdio::null());
        wait_nodes(&runner.out(), true);
        kill_process(Pid::from_child(&child), signal).unwrap();
        let status = child.wait().unwrap();
        assert_eq!(status.code(), (signal == Signal::INT).then_some(7));
        wait_nodes(&runner.out(), false);
        fs::remove_dir_all(runner.out()).unwrap();
    }
}
