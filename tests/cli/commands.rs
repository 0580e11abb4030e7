//! Commands other than those about rows, and the examples in the documents.

use super::{Cluster, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    io::{BufRead as _, BufReader},
    net::TcpListener,
    path::Path,
    process::{Command, Stdio},
};

/// Pages whose examples run on a cluster of `meridian dev`, in their order.
const PAGES: &[&str] =
    &["docs/use/command-line.md", "docs/use/history.md", "docs/use/leases.md", "docs/use/transactions.md", "README.md"];
/// Commands that start nodes, or that need a cluster of real processes.
const NOT_FOR_DEV: &[&str] = &["dev", "start", "init", "drill"];

/// The longest time for an example. Then it has failed with exit code 124.
const EXAMPLE_SECONDS_MAX: &str = "180";

/// A command in a document, and the exit code that its comment names.
struct Example {
    command: String,
    code: i32,
}

/// The examples in the shell blocks of a page, in order.
fn examples(page: &str) -> Vec<Example> {
    let blocks = page.split("\n```sh\n").skip(1).filter_map(|rest| rest.split("\n```").next());
    let lines = blocks.flat_map(str::lines).filter(|line| line.starts_with("meridian "));
    let examples = lines.map(|line| {
        let (command, comment) = line.split_once(" #").unwrap_or((line, ""));
        let code = comment.split_once("exit code ").and_then(|(_, code)| code.chars().next()?.to_digit(10));
        Example { command: command.trim_end().to_owned(), code: code.unwrap_or(0) as i32 }
    });
    examples.filter(|example| !NOT_FOR_DEV.contains(&example.command.split(' ').nth(1).unwrap_or_default())).collect()
}

/// Runs an example in a shell. Returns its exit code and its output.
fn run(cluster: &Cluster, example: &Example, dir: &Path) -> (i32, String) {
    let mut command = example.command.clone();
    if command.starts_with("meridian bench ") {
        // Only the options are tested here, so a second is enough.
        command = format!("{} --seconds 1 --warmup 0 --keys 100", command.replace("--seconds 10", ""));
    } else if let Some(options) = command.strip_prefix("meridian watch ") {
        // It goes on until somebody ends it. `timeout` then returns 124.
        command = format!("timeout 2 \"$MERIDIAN_BIN\" watch {options}; [ $? = 124 ]");
    }
    let output = Command::new("timeout")
        .args([EXAMPLE_SECONDS_MAX, "bash", "-c"])
        .arg(format!("meridian() {{ \"$MERIDIAN_BIN\" \"$@\"; }}; {command}"))
        .current_dir(dir)
        .env("MERIDIAN_BIN", env!("CARGO_BIN_EXE_meridian"))
        .env("MERIDIAN_ENDPOINTS", &cluster.endpoints)
        .env("MERIDIAN_DEADLINE", "60s")
        .output()
        .unwrap();
    let printed = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    (output.status.code().unwrap(), printed.concat())
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for timeout")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "slow")]
fn the_examples_of_the_documents_run_from_top_to_bottom_on_dev() {
    for page in PAGES {
        let cluster = Cluster::start();
        let dir = tempfile::tempdir().unwrap();
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).unwrap();
        let examples = examples(&text);
        assert!(examples.len() >= 2, "{page} has examples");
        for example in examples {
            let (code, printed) = run(&cluster, &example, dir.path());
            // A replica that has applied no write yet has lost no history, and rightly finds no row in the past.
            let is_before_all_rows = code == 3 && example.command.contains(" --at -");
            assert!(code == example.code || is_before_all_rows, "{page}: {} gives {code}\n{printed}", example.command);
        }
    }
}

#[test]
fn bash_completes_commands() {
    let script = "source <(\"$MERIDIAN_BIN\" completions bash) && COMP_WORDS=(meridian kv tr) COMP_CWORD=2 \
                  && _meridian meridian tr kv && echo \"${COMPREPLY[@]}\"";
    let output = Command::new("bash").args(["-c", script]).env("MERIDIAN_BIN", env!("CARGO_BIN_EXE_meridian")).output();
    assert_eq!(String::from_utf8(output.unwrap().stdout).unwrap(), "transact\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /dev/full")]
fn dev_goes_on_if_its_output_cannot_be_written() {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let child = Command::new(env!("CARGO_BIN_EXE_meridian"))
        .args(["dev", "--nodes=1", &format!("--base-port={port}")])
        .stdout(fs::OpenOptions::new().write(true).open("/dev/full").unwrap())
        .spawn()
        .unwrap();
    let mut cluster = Cluster { child, endpoints: format!("127.0.0.1:{port}"), _turn: None };
    wait_until("the cluster has started", || cluster.code("cluster status").0 == 0);
    cluster.ok("kv put k v");
    kill_process(Pid::from_child(&cluster.child), Signal::INT).unwrap();
    assert!(cluster.child.wait().unwrap().success(), "Ctrl-C is the normal end");
}

#[test]
fn dev_runs_with_one_node_and_refuses_flags_that_do_not_go_together() {
    let dev = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
        command.arg("dev").stdout(Stdio::piped());
        command
    };
    let mut one = dev().args(["--nodes", "1", "--base-port", "0", "-o", "json"]).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(one.stdout.take().unwrap()).read_line(&mut line).unwrap();
    one.kill().unwrap();
    one.wait().unwrap();
    assert!(line.contains("\"ready\":true"), "{line}");
    for wrong in [["--base-port", "65535"], ["--demo", "--nodes=2"]] {
        assert_eq!(dev().args(wrong).output().unwrap().status.code(), Some(2), "{wrong:?}");
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn bench_leaves_nothing_behind_unless_it_is_given_a_keyspace() {
    let cluster = Cluster::start();
    let bench = "bench get --seconds 1 --warmup 0 --keys 50 --clients 2";
    assert!(cluster.json(bench)["keyspace"].as_str().unwrap().starts_with("bench-"));
    let left = ["keyspace list -o plain", "keyspace list --dropped -o plain", "kv count"].map(|line| cluster.ok(line));
    assert_eq!(left, ["default\n", "", "0\n"]);
    cluster.ok(&format!("{bench} --keyspace default"));
    assert_eq!(cluster.ok("kv count"), "50\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for timeout")]
fn bash_completes_keyspaces_and_consistency_levels() {
    let cluster = Cluster::start();
    cluster.ok("keyspace create orders");
    for (line, expected) in
        [("kv get k --keyspace or", "orders"), ("kv scan --consistency ev", "eventual"), ("keyspace drop o", "orders")]
    {
        let command = format!(
            "source <(meridian completions bash); COMP_WORDS=(meridian {line}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); \
             _meridian meridian ${{COMP_WORDS[-1]}} ${{COMP_WORDS[-2]}}; echo ${{COMPREPLY[@]}}"
        );
        // A completion does not wait for a busy machine.
        let mut found =
            (0..20).map(|_| run(&cluster, &Example { command: command.clone(), code: 0 }, Path::new(".")).1);
        assert!(found.any(|words| words.trim() == expected), "{line}");
    }
    for shell in ["zsh", "fish"] {
        let script = cluster.ok(&format!("completions {shell}"));
        assert!(script.contains("(meridian keyspace list") && !script.contains("ALL_KEYSPACES"), "{shell}");
    }
}

/// The program, after a shell has run `ulimit` with these options.
fn with_ulimit(options: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("ulimit {options} && exec \"$@\""), "sh", env!("CARGO_BIN_EXE_meridian")]);
    command
}

#[test]
fn dev_raises_its_limit_of_open_files_and_a_command_under_a_lock_keeps_it() {
    let mut dev = with_ulimit("-Sn 32");
    dev.args(["-o", "json", "dev", "--base-port=0"]);
    let (_running, mut lines) = super::etcd::Running::start(dev);
    let greeting: serde_json::Value = serde_json::from_str(&lines.next().unwrap()).unwrap();

    let endpoint = greeting["endpoints"][0].as_str().unwrap();
    let lock = ["lock", "job", "--endpoints", endpoint, "--deadline=60s", "--", "sh", "-c", "ulimit -Sn"];
    let output = with_ulimit("-Sn 256").args(lock).output().unwrap();
    assert_eq!(output.stdout, b"256\n", "{output:?}");
}

#[test]
fn dev_names_a_limit_of_open_files_that_it_cannot_raise() {
    let output =
        with_ulimit("-n 256").args(["dev", "--nodes=9", "--base-port=0", "--data=/dev/null/data"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("allows only 256 open files"), "{output:?}");
}
