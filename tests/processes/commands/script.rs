//! `deploy/cluster.sh`, with this binary.

use super::{
    etcd_json,
    fleet::{PATIENCE, Ports, eventually, patient_client},
    turns::{self, Share},
};
use meridian::client::Client;
use serde_json::json;
use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};
use tokio::{sync::watch, task::block_in_place};

/// A cluster that the script manages. `wipe` signals only processes that the script has started.
struct Script {
    dir: tempfile::TempDir,
    ports: Ports,
}

impl Script {
    fn run(&self, words: &[&str]) -> Output {
        self.run_with(Path::new(env!("CARGO_BIN_EXE_meridian")), words)
    }

    /// Runs the script with this program for nodes.
    fn run_with(&self, program: &Path, words: &[&str]) -> Output {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/cluster.sh");
        let mut command = Command::new("bash");
        command.arg(script).args(words).arg("--dir").arg(self.cluster());
        command.env("MERIDIAN_BIN", program).env_remove("MERIDIAN_ENDPOINTS");
        command.stdin(Stdio::null()).output().unwrap()
    }

    fn ok(&self, words: &[&str]) -> String {
        let output = self.run(words);
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn up(&self) -> Output {
        self.run(&["up", "--nodes", "3", "--replicas", "3", "--base-port", &self.ports.port(0).to_string()])
    }

    fn cluster(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    /// The programs that the nodes run.
    fn programs(&self) -> Vec<PathBuf> {
        let pid = |node: u32| fs::read_to_string(self.cluster().join(format!("n{node}/pid"))).unwrap();
        (1..=3).map(|node| fs::read_link(format!("/proc/{}/exe", pid(node).lines().next().unwrap())).unwrap()).collect()
    }

    fn row(&self, words: &[&str]) -> String {
        let output = super::fleet::meridian().args(["--endpoints", &self.ports.address(0), "kv"]).args(words).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        self.run(&["wipe"]);
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn up_status_kill_start_down_and_up_again_keep_the_data() {
    let script = Script { dir: tempfile::tempdir().unwrap(), ports: Ports::reserve() };
    let up = script.up();
    assert!(up.status.success(), "{}", String::from_utf8_lossy(&up.stderr));
    assert!(String::from_utf8(up.stdout).unwrap().contains("kv put hello world"), "a command to try");
    script.row(&["put", "hello", "world"]);
    let status = script.ok(&["status"]);
    assert!(status.matches("runs, pid").count() == 3 && status.contains("3 of 3 alive"), "{status}");
    script.ok(&["kill", "2"]);
    assert!(script.ok(&["status"]).contains(&format!("n2  {}  does not run", script.ports.address(1))));
    assert_eq!(script.row(&["get", "hello", "-o", "plain"]), "world\n");
    script.ok(&["start", "2"]);
    script.ok(&["down"]);
    assert_eq!(script.run(&["status"]).status.code(), Some(5), "no node answers");
    assert!(script.up().status.success());
    assert_eq!(script.row(&["get", "hello", "-o", "plain"]), "world\n");
    script.ok(&["wipe"]);
    assert!(!script.cluster().exists());
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_running_cluster_gets_etcds_port_by_a_roll_and_keeps_it_until_it_is_turned_off() {
    let (script, etcd) = (Script { dir: tempfile::tempdir().unwrap(), ports: Ports::reserve() }, Ports::reserve());
    assert!(script.up().status.success());
    let up = |port: u16| script.run(&["up", "--etcd-port", &port.to_string()]);
    let refusal = |port| String::from_utf8(up(port).stderr).unwrap();
    assert!(refusal(script.ports.port(0) - 2).contains("already; choose another --etcd-port"));
    assert!(refusal(65_534).contains("must be 1 to 65533"));
    let taken = std::net::TcpListener::bind(etcd.address(1)).unwrap();
    assert!(refusal(etcd.port(0)).contains("is in use by another process"));
    drop(taken);
    assert!(up(etcd.port(0)).status.success());
    script.ok(&["roll"]);
    // "hello" and "world" in base64.
    etcd_json::call(&etcd.address(0), "kv/put", &json!({ "key": "aGVsbG8=", "value": "d29ybGQ=" }));
    script.ok(&["down"]);
    script.ok(&["up"]);
    let found = etcd_json::call(&etcd.address(2), "kv/range", &json!({ "key": "aGVsbG8=" }));
    assert_eq!(found["kvs"][0]["value"], "d29ybGQ=");
    script.ok(&["down"]);
    script.ok(&["up", "--etcd-port", "off"]);
    assert!(std::net::TcpStream::connect(etcd.address(0)).is_err());
}

/// The variable with the program that the nodes begin with. `.ci/soak` sets it to the last release, which makes the roll an
/// upgrade. Without it, they begin with a copy of today's program.
const RELEASED: &str = "RELEASED_PROGRAM";

const ROWS: u64 = 100;

fn version_of(program: &Path) -> String {
    let printed = Command::new(program).arg("--version").output().unwrap().stdout;
    String::from_utf8(printed).unwrap().trim().to_owned()
}

/// Writes and reads rows until it is told to stop. Every request must succeed, and every read must return the last value.
/// Returns the number of rounds.
async fn use_rows(client: Client, mut stop: watch::Receiver<bool>) -> u64 {
    let rows = client.keyspace("default");
    for round in 0.. {
        for n in 0..ROWS {
            let key = format!("k{n}");
            if round > 0 {
                assert_eq!(rows.get(key.clone()).await.unwrap().unwrap().value, (round - 1).to_string());
            }
            rows.put(key, round.to_string()).await.unwrap();
        }
        if *stop.borrow_and_update() {
            return round;
        }
    }
    unreachable!("there are enough numbers")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "slow")]
async fn a_roll_changes_the_program_of_each_node_and_no_request_fails() {
    let script = Script { dir: tempfile::tempdir().unwrap(), ports: Ports::reserve() };
    let (new, old) = (Path::new(env!("CARGO_BIN_EXE_meridian")), script.dir.path().join("meridian"));
    fs::copy(std::env::var_os(RELEASED).map_or_else(|| new.to_owned(), PathBuf::from), &old).unwrap();
    let ok = |program: &Path, words: &[&str]| {
        let output = block_in_place(|| script.run_with(program, words));
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    };
    ok(&old, &["up", "--nodes", "3", "--replicas", "3", "--base-port", &script.ports.port(0).to_string()]);
    let client = patient_client((0..3).map(|node| script.ports.address(node)));
    let (stop, stopped) = watch::channel(false);
    let requests = meridian::env::spawn(use_rows(client.connect().await.unwrap(), stopped));

    let broken = script.dir.path().join("broken");
    fs::write(&broken, format!("#!/bin/sh\n[ $1 != start ] && exec {} \"$@\"\nexit 9\n", new.display())).unwrap();
    fs::set_permissions(&broken, fs::Permissions::from_mode(0o755)).unwrap();
    let failed = block_in_place(|| script.run_with(&broken, &["roll"]));
    let stderr = String::from_utf8(failed.stderr).unwrap();
    assert!(!failed.status.success() && stderr.contains("n1 ended") && stderr.contains("To go back"), "{stderr}");

    for program in [new, old.as_path(), new] {
        ok(program, &["roll"]);
        assert!(script.programs().iter().all(|running| running == program), "{:?}", script.programs());
    }
    stop.send(true).unwrap();
    let rounds = requests.await.unwrap();
    assert!(rounds > 0);
    assert_eq!(script.row(&["count", "-o", "plain"]), format!("{ROWS}\n"));
    println!("rolled from {} to {}", version_of(&old), version_of(new));
}

#[test]
fn up_starts_nothing_when_a_port_is_taken() {
    let script = Script { dir: tempfile::tempdir().unwrap(), ports: Ports::reserve() };
    let taken = std::net::TcpListener::bind(script.ports.address(2)).unwrap();
    let up = script.up();
    let stderr = String::from_utf8(up.stderr).unwrap();
    assert_eq!(up.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains(&format!("port {}", script.ports.port(2))) && !stderr.contains("started, pid"), "{stderr}");
    assert!(!script.cluster().exists());
    drop(taken);
}

/// Most of these nodes never ping each other.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn each_of_twenty_nodes_knows_who_is_alive_also_after_all_have_restarted() {
    let _turn = turns::take(Share::Core).await;
    let script = Script { dir: tempfile::tempdir().unwrap(), ports: Ports::reserve() };
    let up = ["up", "--nodes", "20", "--replicas", "3", "--base-port", &script.ports.port(0).to_string()];
    block_in_place(|| script.ok(&up));
    let last = script.ports.address(19);
    let ask = |words: &[&str]| super::fleet::meridian().args(["--endpoints", &last]).args(words).output().unwrap();
    let until_dead = async |expected: &[usize]| {
        let expected: Vec<String> = expected.iter().map(|index| script.ports.address(*index)).collect();
        eventually(PATIENCE, "the dead nodes", || async {
            let listed = String::from_utf8(ask(&["node", "list", "-o", "json"]).stdout).unwrap();
            let nodes: Vec<serde_json::Value> =
                listed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            let dead = nodes.iter().filter(|node| node["alive"] == false).map(|node| &node["address"]);
            let is_known =
                |node: &serde_json::Value| node["alive"] == false || node["release"] == env!("CARGO_PKG_VERSION");
            if nodes.len() == 20 && nodes.iter().all(is_known) && dead.eq(&expected) { Ok(()) } else { Err(listed) }
        })
        .await;
    };
    until_dead(&[]).await;
    script.row(&["put", "hello", "world"]);
    for index in 5..19 {
        let refused = ask(&["node", "replace", &script.ports.address(index)]);
        assert!(String::from_utf8_lossy(&refused.stderr).contains("is alive"), "{refused:?}");
    }
    block_in_place(|| [script.ok(&["down"]), script.ok(&up)]);
    until_dead(&[]).await;
    assert_eq!(script.row(&["get", "hello", "-o", "plain"]), "world\n");

    let pid = fs::read_to_string(script.cluster().join("n10/pid")).unwrap();
    let pid = rustix::process::Pid::from_raw(pid.lines().next().unwrap().parse().unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    until_dead(&[9]).await;
    let replaced = ask(&["node", "replace", &script.ports.address(9)]);
    assert!(replaced.status.success(), "{replaced:?}");
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_program_with_an_odd_name_is_found_again_and_quoted() {
    let script = Script { dir: tempfile::tempdir().unwrap(), ports: Ports::reserve() };
    // Linux cuts this name inside a letter.
    let program = script.dir.path().join("my data stores\u{fc}");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_meridian"), &program).unwrap();
    let up = script.run_with(
        &program,
        &["up", "--nodes", "1", "--replicas", "1", "--base-port", &script.ports.port(0).to_string()],
    );
    assert!(up.status.success(), "{up:?}");

    let printed = String::from_utf8(up.stdout).unwrap();
    let tried = Command::new("bash").args(["-c", printed.lines().last().unwrap()]).output().unwrap();
    assert!(String::from_utf8_lossy(&tried.stdout).contains("world"), "{tried:?}");
    assert!(script.ok(&["status"]).contains("runs, pid"));
}

/// On a busy machine, the threads of a killed node end at different times. `start` would find its ports taken.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
async fn a_process_runs_until_its_last_thread_has_ended() {
    const SOURCE: &str = "#include <pthread.h>
        #include <unistd.h>
        static void *rest(void *none) { sleep(600); return none; }
        int main(void) { pthread_t other; pthread_create(&other, 0, rest, 0); pthread_exit(0); }";
    let script = Script { dir: tempfile::tempdir().unwrap(), ports: Ports::reserve() };
    fs::write(script.dir.path().join("main.c"), SOURCE).unwrap();
    assert!(Command::new("cc").args(["-pthread", "main.c"]).current_dir(&script.dir).status().unwrap().success());

    let mut process = Command::new(script.dir.path().join("a.out")).spawn().unwrap();
    let pid = process.id();
    let began = eventually(PATIENCE, "the first thread has ended", || async {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let (_, fields) = stat.split_once(") Z ").ok_or_else(|| stat.clone())?;
        Ok(fields.split(' ').nth(18).unwrap().to_owned())
    })
    .await;

    fs::create_dir_all(script.cluster().join("n1")).unwrap();
    fs::write(script.cluster().join("settings"), format!("nodes=1\nreplicas=1\nbase_port={}\n", script.ports.port(0)))
        .unwrap();
    fs::write(script.cluster().join("n1/pid"), format!("{pid}\n{began}\n")).unwrap();
    script.ok(&["kill", "1"]);

    let has_ended = process.try_wait().unwrap().is_some();
    process.kill().unwrap();
    process.wait().unwrap();
    assert!(has_ended);
}
