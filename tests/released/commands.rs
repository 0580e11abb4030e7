//! Commands take the options, end with the exit codes and print the JSON fields that they had in the releases.

use super::{
    fleet::{PATIENCE, Ports, eventually, meridian},
    recorded::LAST,
    release,
};
use clap::CommandFactory as _;
use meridian::cli::Cli;
use serde::Deserialize;
use serde_json::Value;
use std::{
    fs,
    path::Path,
    process::{Child, Command, Output, Stdio},
    thread::sleep,
    time::Duration,
};
use tempfile::TempDir;
use tokio::time::Instant;

/// A recorded command and its result.
#[derive(Deserialize)]
struct RecordedCommand {
    /// The arguments of `meridian`.
    command: String,
    /// Exit code.
    code: i32,
    /// Standard output.
    stdout: String,
}

fn recorded(file: &Path) -> Vec<RecordedCommand> {
    let lines = fs::read_to_string(file).unwrap();
    let commands: Vec<_> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(commands.len() > 20, "the list is read");
    commands
}

impl RecordedCommand {
    /// Checks that a scan has printed the recorded rows, with their versions.
    fn has_rows_of(&self, printed: &str) {
        has_values_of(&json_lines(printed).into(), &json_lines(&self.stdout).into(), &self.command);
    }

    /// Checks the exit code and the output. What depends on the node and the time may differ.
    fn is_as_before(&self, output: &Output) {
        let Self { command, code, stdout: before } = self;
        let text = format!("{command}: {}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(output.status.code(), Some(*code), "{text}");
        if !command.contains("json") {
            assert_eq!(output.stdout.is_empty(), before.is_empty(), "{text}");
            return;
        }
        let documents = |text: &str| -> Vec<Value> {
            serde_json::Deserializer::from_str(text).into_iter().map(Result::unwrap).collect()
        };
        let (now, before) = (documents(std::str::from_utf8(&output.stdout).unwrap()), documents(before));
        assert_eq!(now.is_empty(), before.is_empty(), "{text}");
        for (now, before) in now.iter().zip(&before) {
            has_fields_of(now, before, command);
        }
    }
}

/// Runs the recorded commands that change nothing against the recorded data.
pub(crate) fn answer_as_before(release: &Path, endpoints: &str) {
    for recorded in recorded(&release.join("commands.jsonl")) {
        let command = &recorded.command;
        let mut meridian = meridian();
        meridian.env("MERIDIAN_DEADLINE", "30s").args(command.split(' ')).args(["--endpoints", endpoints]);
        let output = meridian.output().unwrap();
        recorded.is_as_before(&output);
        let now = String::from_utf8(output.stdout).unwrap();
        if command.contains("-o plain") {
            assert_eq!(now, recorded.stdout, "{command}");
        } else if command.starts_with("kv scan") {
            recorded.has_rows_of(&now);
        }
    }
}

/// Repeats the recorded scans of the keyspaces with three replicas that all releases have. They need only two nodes.
pub(crate) async fn replicated_rows_are_as_before(release: &Path, endpoints: &str) {
    let all = recorded(&release.join("commands.jsonl"));
    for keyspace in ["names", "ids", "events"] {
        let command = format!("kv scan --keyspace {keyspace} -o json");
        let scan = all.iter().find(|one| one.command == command).unwrap();
        scan.has_rows_of(&eventually_succeeds(&command, endpoints).await);
    }
}

/// Checks that a cluster has the keys and values that the recorded scans have found. The versions may differ.
pub(crate) fn rows_are_as_before(release: &Path, endpoints: &str) {
    let rows = |text: &str| -> Vec<[Value; 2]> {
        let rows = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        // These rows end a day after the recording.
        let rows = rows.filter(|row| ["hour", "leased", "touched", "counter"].iter().all(|key| row["key"] != *key));
        rows.map(|row| ["key", "value"].map(|name| row[name].clone())).collect()
    };
    let is_scan = |one: &RecordedCommand| one.command.starts_with("kv scan") && one.command.ends_with("-o json");
    let scans: Vec<_> = recorded(&release.join("commands.jsonl")).into_iter().filter(is_scan).collect();
    assert!(scans.len() >= 3);
    for RecordedCommand { command, stdout, .. } in scans {
        let now = meridian().args(command.split(' ')).args(["--endpoints", endpoints]).output().unwrap();
        assert_eq!(rows(&String::from_utf8(now.stdout).unwrap()), rows(&stdout), "{command}");
    }
}

/// The standard output of a command that must succeed.
pub(crate) fn succeeds(command: &mut Command) -> String {
    let output = command.env("MERIDIAN_DEADLINE", "30s").output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// The same for the arguments of `meridian`.
pub(crate) fn stdout_of(words: &str, endpoints: &str) -> String {
    succeeds(meridian().args(words.split(' ')).args(["--endpoints", endpoints]))
}

/// Repeats a command until it succeeds, and returns its standard output.
pub(crate) async fn eventually_succeeds(words: &str, endpoints: &str) -> String {
    eventually(PATIENCE, words, || async {
        let output = meridian().args(words.split(' ')).args(["--endpoints", endpoints]).output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    })
    .await
}

pub(crate) fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// A cluster of one node in the zone `b`, which began without data. It is killed when the test ends.
pub(crate) struct NewNode {
    process: Child,
    dir: TempDir,
    ports: Ports,
}

impl NewNode {
    pub(crate) fn start(speaks_etcd: bool) -> Self {
        let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::reserve());
        let mut start = meridian();
        start.args(["start", "--listen", &ports.address(0), "--http", &ports.address(1), "--data", "data"]);
        start.args(["--zone", "b"]);
        if speaks_etcd {
            start.args(["--etcd-listen", &ports.address(2)]);
        }
        let process = start.current_dir(dir.path()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let (node, deadline) = (Self { process, dir, ports }, Instant::now() + PATIENCE);
        while !node.command("init --replicas 1").output().unwrap().status.success() {
            assert!(Instant::now() < deadline, "the node does not start");
            sleep(Duration::from_millis(50));
        }
        node
    }

    pub(crate) fn address(&self) -> String {
        self.ports.address(0)
    }

    pub(crate) fn http_address(&self) -> String {
        self.ports.address(1)
    }

    pub(crate) fn etcd_address(&self) -> String {
        self.ports.address(2)
    }

    /// The folder in which its commands run.
    pub(crate) fn folder(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn command(&self, words: &str) -> Command {
        let mut command = meridian();
        command.args(["--endpoints", &self.address()]).args(words.split(' ')).current_dir(self.folder());
        command
    }

    /// The standard output of a command that must succeed.
    pub(crate) fn ok(&self, words: &str) -> String {
        succeeds(&mut self.command(words))
    }
}

impl Drop for NewNode {
    fn drop(&mut self) {
        let _ended_already = self.process.kill();
        let _ended_already = self.process.wait();
    }
}

/// Runs commands of every kind against a new node, in the recorded order. `steps/commands.py` explains `&`.
#[test]
fn commands_of_the_last_release_answer_as_before() {
    let node = NewNode::start(false);
    let command = |words: &str| node.command(words);
    for recorded in recorded(&release(LAST).join("tour.jsonl")) {
        let words = recorded.command.trim_start_matches("& ");
        let mut running = command(words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // It waits for these rows.
        while recorded.command.starts_with('&') && running.try_wait().unwrap().is_none() {
            for write in ["kv put w1 1", "kv put w2 1"] {
                assert!(command(write).output().unwrap().status.success());
            }
        }
        recorded.is_as_before(&running.wait_with_output().unwrap());
    }
}

#[test]
fn every_option_of_the_last_release_is_accepted() {
    let mut all = Cli::command();
    all.build();
    let lines = fs::read_to_string(release(LAST).join("flags.txt")).unwrap();
    assert!(lines.lines().count() > 90, "the list is read");
    for line in lines.lines() {
        let (path, flags) = line.split_at(line.find(" --").expect("every command has options"));
        let command = path.split(' ').skip(1).fold(&all, |command, name| {
            command.find_subcommand(name).unwrap_or_else(|| panic!("the command {path} is gone"))
        });
        for flag in flags.split_whitespace() {
            let name = &flag[2..];
            let is_known = command.get_arguments().any(|argument| {
                argument.get_long() == Some(name) || argument.get_all_aliases().unwrap_or_default().contains(&name)
            });
            assert!(is_known, "{path} has no {flag} any more");
        }
    }
}

/// Checks that no field is missing or has another type. New fields are allowed.
pub(crate) fn has_fields_of(now: &Value, before: &Value, place: &str) {
    match (now, before) {
        (Value::Object(now), Value::Object(before)) => {
            for (name, before) in before {
                let now = now.get(name).unwrap_or_else(|| panic!("{place}: the field {name} is gone"));
                has_fields_of(now, before, &format!("{place}: {name}"));
            }
        }
        (Value::Array(now), Value::Array(before)) => {
            if let (Some(now), Some(before)) = (now.first(), before.first()) {
                has_fields_of(now, before, place);
            }
        }
        // A value may be unknown at the moment.
        (Value::Null, _) | (_, Value::Null) => {}
        _ => assert_eq!(
            std::mem::discriminant(now),
            std::mem::discriminant(before),
            "{place}: {now} has another type than {before}"
        ),
    }
}

/// Checks that no field is missing or has another value. New fields are allowed.
pub(crate) fn has_values_of(now: &Value, before: &Value, place: &str) {
    match (now, before) {
        (Value::Object(_), Value::Object(before)) => {
            for (name, before) in before {
                has_values_of(&now[name], before, &format!("{place}: {name}"));
            }
        }
        (Value::Array(now), Value::Array(before)) if now.len() == before.len() => {
            for (now, before) in now.iter().zip(before) {
                has_values_of(now, before, place);
            }
        }
        _ => assert_eq!(now, before, "{place}"),
    }
}
