//! Runs the commands of docs/use/tutorial.md and ranges.md, each page in one shell, and compares what they print with it.
//!
//! In a `console` block of the page, `$ ` begins a command, and the lines below it are its output. `…` matches any text
//! within a line. A command with the comment `# repeat` runs again until its output matches. All others run once.

use super::fleet::{PATIENCE, Ports};
use rustix::process::{Pid, Signal, kill_process_group};
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::{fs::symlink, process::CommandExt as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};
use tokio::time::Instant;

const RANGES: &str = include_str!("../../../docs/use/ranges.md");
const TUTORIAL: &str = include_str!("../../../docs/use/tutorial.md");
/// The shell prints this line after each command.
const DONE: &str = "-- done --";
const REPEAT_EVERY: Duration = Duration::from_millis(100);

/// A command of the page, and the lines that it prints there.
struct Example<'a> {
    command: &'a str,
    output: Vec<&'a str>,
}

fn examples(page: &str) -> Vec<Example<'_>> {
    let mut examples = Vec::new();
    for block in page.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match line.strip_prefix("$ ") {
                Some(command) => examples.push(Example { command, output: Vec::new() }),
                None => examples.last_mut().unwrap().output.push(line),
            }
        }
    }
    examples
}

/// Removes what differs between runs: the widths of columns, and which node has which role.
fn normalize(line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    words.join(" ").replace("n2", "n1").replace("n3", "n1")
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('…') else { return pattern == line };
    let Some(line) = line.strip_prefix(first) else { return false };
    (0..=line.len()).filter_map(|at| line.get(at..)).any(|tail| line_matches(rest, tail))
}

fn output_matches(expected: &[&str], printed: &[String]) -> bool {
    expected.len() == printed.len()
        && expected.iter().zip(printed).all(|(pattern, line)| line_matches(&normalize(pattern), &normalize(line)))
}

/// A shell in a process group of its own, so that the nodes that it starts end with it.
struct Shell {
    child: Child,
    lines: Receiver<String>,
}

impl Shell {
    /// Starts a shell in `dir`, with the binary where the reader of the page has it.
    fn start(dir: &Path) -> Self {
        fs::create_dir_all(dir.join("target/debug")).unwrap();
        symlink(env!("CARGO_BIN_EXE_meridian"), dir.join("target/debug/meridian")).unwrap();
        let mut command = Command::new("sh");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("TMPDIR", dir);
        command.env("MERIDIAN_DEADLINE", format!("{}s", PATIENCE.as_secs()));
        command.current_dir(dir).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let (sender, lines) = mpsc::channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { child, lines }
    }

    /// Returns the lines of standard output and standard error.
    fn run(&mut self, command: &str) -> Vec<String> {
        let input = self.child.stdin.as_mut().unwrap();
        writeln!(input, "{{ {command}\n}} </dev/null 2>&1; echo '{DONE}'").unwrap();
        let mut printed = Vec::new();
        loop {
            match self.lines.recv_timeout(2 * PATIENCE) {
                Ok(line) if line == DONE => return printed,
                // Each shell reports a killed process in words of its own.
                Ok(line) if line.contains("Killed") => {}
                Ok(line) => printed.push(line),
                Err(error) => panic!("$ {command}\n{}\n{error}", printed.join("\n")),
            }
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _already_ended = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        self.child.wait().unwrap();
    }
}

fn run_all(shell: &mut Shell, examples: Vec<Example<'_>>) {
    for Example { command, output } in examples {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let printed = shell.run(command);
            // On a busy machine, an attempt of `init` can form the cluster without printing only that.
            let is_formed =
                command.starts_with("meridian init") && output_matches(&["cluster … exists already"], &printed);
            if is_formed || output_matches(&output, &printed) {
                break;
            }
            let may_repeat = command.contains("# repeat") && Instant::now() < deadline;
            assert!(may_repeat, "$ {command}\n{}\n\nThe page shows:\n{}", printed.join("\n"), output.join("\n"));
            thread::sleep(REPEAT_EVERY);
        }
    }
}

#[test]
fn the_commands_of_the_tutorial_print_what_it_shows() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::reserve());
    let mut page = TUTORIAL.to_owned();
    for node in 0..3 {
        page = page.replace(&format!("127.0.0.1:717{node}"), &ports.address(node));
    }
    let examples = examples(&page);
    assert!(examples.len() > 30, "only {} commands were found", examples.len());
    let mut shell = Shell::start(dir.path());
    run_all(&mut shell, examples);
}

#[test]
fn the_recipes_for_ranges_print_what_their_page_shows() {
    run_recipes(&[]);
}

#[test]
fn the_recipes_print_the_same_if_each_lies_in_several_partitions() {
    run_recipes(&[
        "board/0050",
        "feed/anna/2026-03-01T11",
        "item/5",
        "jobs/1",
        "photos/2025/b",
        "temp/attic/2026-03-01T11",
    ]);
}

fn run_recipes(splits: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = Shell::start(dir.path());
    let started = shell.run(
        "PATH=$PWD/target/debug:$PATH; mkfifo ready; meridian dev --base-port 0 -o json >ready 2>log & head -1 ready",
    );
    let ready: serde_json::Value = serde_json::from_str(&started[0]).unwrap();
    shell.run(&format!("export MERIDIAN_ENDPOINTS={}", ready["endpoints"][0]));
    for at in splits {
        let printed = shell.run(&format!("meridian partition split --keyspace default --at {at} >/dev/null; echo $?"));
        assert_eq!(printed.last().unwrap(), "0", "{printed:?}");
    }

    let examples = examples(RANGES);
    assert!(examples.len() > 30, "only {} commands were found", examples.len());
    run_all(&mut shell, examples);
}

#[test]
fn other_output_does_not_match() {
    let printed = ["ok,  version 12, new".to_owned()];
    assert!(output_matches(&["ok, version …, new"], &printed));
    assert!(!output_matches(&["ok, version …, old"], &printed));
    assert!(!output_matches(&["ok, version"], &printed));
    assert!(!output_matches(&[], &printed));
}
