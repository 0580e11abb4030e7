//! `meridian shell`, in a terminal and with a script.

use super::{Cluster, wait_until};
use std::{
    fs,
    io::{Read as _, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
    sync::{Arc, Condvar, Mutex},
    time::Duration,
};

/// How long a test waits for an output that has to come.
const OUTPUT_MAX: Duration = Duration::from_secs(120);

/// Runs a script. Returns its exit code, standard output and standard error.
fn script(cluster: &Cluster, options: &[&str], lines: impl AsRef<[u8]>) -> (i32, String, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_meridian"))
        .arg("shell")
        .args(options)
        .env("MERIDIAN_ENDPOINTS", &cluster.endpoints)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // A shell that has ended reads no more.
    let _rest_is_not_read = child.stdin.take().unwrap().write_all(lines.as_ref());
    let output = child.wait_with_output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    (output.status.code().unwrap(), stdout, stderr)
}

#[test]
fn a_script_prints_what_the_commands_print_and_no_prompt() {
    let cluster = Cluster::start();
    cluster.ok("keyspace create names");
    let lines = "# a comment\n\nput user/1 'Anna B'\nmeridian kv put user/2 \"Bo\" --keyspace names\nget user/1\n\
                 use names\nscan --prefix user/\nput $'a\\tb\\xff' 1\nscan --keys-only\nkeyspace list -o table";
    let (code, stdout, stderr) = script(&cluster, &["-o", "plain"], lines);
    assert_eq!((code, stderr.as_str()), (0, ""));
    let list = cluster.ok("keyspace list");
    assert_eq!(stdout, format!("Anna B\nuser/2\tBo\na\\tb\\xff\nuser/2\n{list}"));

    // As Notepad and PowerShell save it.
    let marked = "\u{feff}get user/1\r\n";
    for file in [marked.as_bytes().to_vec(), marked.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        assert_eq!(script(&cluster, &["-o", "plain"], file), (0, "Anna B\n".to_owned(), String::new()));
    }
    assert_eq!(script(&cluster, &[], "kv load -\nk\tv\n").0, 0, "a command can read the lines behind its own");
    assert_eq!(cluster.ok("kv get k -o plain"), "v\n");
}

#[test]
fn the_exit_code_of_a_script_is_that_of_the_first_line_that_fails() {
    let cluster = Cluster::start();
    let lines = "get missing\nput k 1\nput k 2 --if-absent\nnonsense\nput 'k\nget k -o plain\n";
    let (code, stdout, stderr) = script(&cluster, &[], lines);
    assert_eq!((code, stdout.ends_with("\n1\n")), (3, true), "{stdout}");
    for wanted in ["line 1: not found", "line 3: condition not met", "line 4: error", "line 5: error"] {
        assert!(stderr.contains(wanted), "{wanted}: {stderr}");
    }
    let (code, stdout, _) = script(&cluster, &["--stop-on-error"], "put k 3 --if-absent\nget k -o plain\n");
    assert_eq!((code, stdout.as_str()), (4, ""));
    let (code, stdout, _) = script(&cluster, &[], "use nowhere\ndel --all\n");
    assert_eq!((code, stdout.as_str()), (3, ""), "the rows of the other keyspace stay");
    assert_eq!(cluster.ok("kv get k -o plain"), "1\n");
    assert_eq!(script(&cluster, &[], "exit\nget missing\n").0, 0);
    assert_eq!(script(&cluster, &[], "dev\n").0, 2);
}

#[test]
fn keys_and_ls_take_a_prefix_and_words_of_redis_get_a_tip() {
    let cluster = Cluster::start();
    let printed = |lines| script(&cluster, &["-o", "plain"], lines);
    assert_eq!(printed("put code/1 a\nput cow b\nput default c\n").0, 0);
    for (line, rows) in [
        ("keys *", "code/1\ncow\ndefault\n"),
        ("KEYS co* --reverse", "cow\ncode/1\n"),
        ("ls code/", "code/1\ta\n"),
        ("kv ls --keyspace default default", "default\tc\n"),
    ] {
        assert_eq!(printed(line), (0, rows.to_owned(), String::new()), "{line}");
    }
    assert_eq!(cluster.ok("keys co* -o plain"), "code/1\ncow\n");
    for (line, tip) in [("keys c*1", "only have `*` at its end"), ("exists k", "`get KEY`"), ("EXPIRE k 5", "--ttl")] {
        let (code, _, stderr) = printed(line);
        assert!(code == 2 && stderr.contains(tip) && !stderr.contains("'exit'"), "{line}: {stderr}");
    }
    assert!(!printed("keyspace exists k").2.contains("`get KEY`"));
}

/// What a terminal shows.
#[derive(Default)]
struct Screen {
    text: Mutex<String>,
    changed: Condvar,
}

/// A shell in a pseudo terminal, which `script` of util-linux makes.
struct Terminal {
    child: Child,
    keyboard: ChildStdin,
    screen: Arc<Screen>,
    /// What the test has already looked at, in bytes.
    seen: usize,
}

impl Terminal {
    fn open(endpoints: &str, state: &Path) -> Self {
        Self::of("shell", endpoints, state)
    }

    fn of(command: &str, endpoints: &str, state: &Path) -> Self {
        let mut child = Command::new("script")
            .args(["--quiet", "--flush", "--return", "--command"])
            // Without `exec`, Ctrl-C also ends the `sh` in between, whose exit code would be 130.
            .arg(format!("exec \"$PROGRAM\" {command}"))
            .env("PROGRAM", env!("CARGO_BIN_EXE_meridian"))
            .arg("/dev/null")
            .env("MERIDIAN_ENDPOINTS", endpoints)
            .env("XDG_STATE_HOME", state)
            .env("TERM", "xterm")
            .env("SHELL", "/bin/sh")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (keyboard, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let screen = Arc::new(Screen::default());
        let shown = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut buffer = [0; 4_096];
            while let Ok(read @ 1..) = output.read(&mut buffer) {
                shown.text.lock().unwrap().push_str(&String::from_utf8_lossy(&buffer[..read]));
                shown.changed.notify_all();
            }
        });
        Self { child, keyboard, screen, seen: 0 }
    }

    fn types(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
        self.keyboard.flush().unwrap();
    }

    /// Waits until the terminal shows this text. Returns what it has shown since the last one.
    fn shows(&mut self, wanted: &str) -> String {
        let is_missing = |text: &mut String| !text[self.seen..].contains(wanted);
        let text = self.screen.text.lock().unwrap();
        let (text, late) = self.screen.changed.wait_timeout_while(text, OUTPUT_MAX, is_missing).unwrap();
        assert!(!late.timed_out(), "the terminal does not show {wanted:?}: {:?}", &text[self.seen..]);
        let end = self.seen + text[self.seen..].find(wanted).unwrap() + wanted.len();
        let shown = text[self.seen..end].to_owned();
        self.seen = end;
        shown
    }

    fn exit_code(mut self) -> Option<i32> {
        self.child.wait().unwrap().code()
    }
}

#[test]
#[ignore = "needs script, of util-linux"]
fn pasted_lines_run_one_by_one() {
    let (cluster, state) = (Cluster::start(), tempfile::tempdir().unwrap());
    let mut terminal = Terminal::open(&cluster.endpoints, state.path());
    terminal.shows("default> ");
    terminal.types("put a 1\rSET b 2\rget missing\r");
    terminal.shows("not found");
    terminal.shows("default> ");
    terminal.types("\u{1b}[200~put c 'two\rlines'\rput d \\\r4\ruse nowhere\rrm a\r\u{1b}[201~\r");
    terminal.shows("pasted lines that are not run: 1");
    assert_eq!(cluster.ok("kv dump"), "a\t1\nb\t2\nc\ttwo\\nlines\nd\t4\n");
    terminal.shows("default> ");
    terminal.types("exit\r");
    assert_eq!(terminal.exit_code(), Some(0));
}

#[test]
#[ignore = "needs script, of util-linux"]
fn a_node_of_dev_is_killed_and_restarted_on_the_keyboard() {
    let state = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::of("dev --base-port 0", "", state.path());
    terminal.shows("MERIDIAN_ENDPOINTS=");
    let endpoints = terminal.shows("\r").trim().to_owned();
    terminal.shows("type its number here");
    let becomes = |expected: &str| {
        let doctor = ["cluster", "doctor", "-o", "plain", "--endpoints", &endpoints];
        let says = || Command::new(env!("CARGO_BIN_EXE_meridian")).args(doctor).output().unwrap().stdout;
        wait_until(expected, || String::from_utf8(says()).unwrap().contains(expected));
    };
    terminal.types("2\r");
    terminal.shows("killed n2");
    becomes("n2 is out of contact");
    terminal.types("2\r");
    terminal.shows("restarted n2");
    becomes("no problems");
    terminal.types("\u{3}");
    assert_eq!(terminal.exit_code(), Some(0));
}

#[test]
#[ignore = "needs script, of util-linux"]
fn a_terminal_has_a_prompt_that_completes_and_remembers_lines() {
    let cluster = Cluster::start();
    // Completion reads from any replica, and a follower may lack the newest keys.
    cluster.ok("keyspace create names --replicas 1");
    for (key, value) in [("user/anna", "1"), ("user/bo 2", "2")] {
        assert!(cluster.run(&["kv", "put", key, value, "--keyspace", "names"]).status.success());
    }
    assert!(cluster.run(&["kv", "put", "\u{1b}[2Jx", "3", "--keyspace", "names"]).status.success());
    let state = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::open(&cluster.endpoints, state.path());
    terminal.shows("default> ");
    terminal.types("use nam\t\r");
    terminal.shows("names> ");
    terminal.types("get user/a\t\r");
    terminal.shows("value    1");
    terminal.shows("names> ");
    terminal.types("get 'user/b\t\r");
    terminal.shows("value    2");
    terminal.shows("names> ");
    terminal.types("get \t\t");
    let listed = terminal.shows("user/anna");
    assert!(listed.contains("x1b[2Jx") && !listed.contains("\u{1b}[2J"), "{listed:?}");
    terminal.types("\u{3}");
    terminal.shows("names> ");
    terminal.types("get missing\r");
    terminal.shows("not found");
    terminal.shows("names> ");
    terminal.types("put api-token 1\r");
    terminal.shows("ok, version");
    terminal.shows("names> ");
    terminal.types("watch user/anna\r");
    terminal.shows("watching");
    terminal.types("\u{3}");
    terminal.shows("names> ");
    terminal.types("\u{4}");
    assert_eq!(terminal.exit_code(), Some(0));

    let history = state.path().join("meridian/history");
    assert_eq!(fs::metadata(&history).unwrap().permissions().mode() & 0o777, 0o600);
    let lines = fs::read_to_string(&history).unwrap();
    assert!(lines.contains("get missing") && !lines.contains("token"), "{lines}");
    let mut terminal = Terminal::open(&cluster.endpoints, state.path());
    terminal.shows("default> ");
    // The second line from the end.
    terminal.types("\u{1b}[A\u{1b}[A\r");
    terminal.shows("not found: \"missing\" in default");
    terminal.types("exit\r");
    assert_eq!(terminal.exit_code(), Some(0));
}

#[test]
#[ignore = "needs script, of util-linux"]
fn on_a_terminal_there_is_a_question_before_many_rows_are_deleted() {
    let cluster = Cluster::start();
    cluster.ok("keyspace create old");
    for key in ["a/1", "a/2", "b"] {
        cluster.ok(&format!("kv put {key} 1 --keyspace old"));
    }
    let state = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::open(&cluster.endpoints, state.path());
    terminal.shows("default> ");
    terminal.types("use old\r");
    terminal.shows("old> ");
    terminal.types("del --prefix a/\r");
    terminal.shows("this deletes 2 rows of keyspace old. Continue? [y/N] ");
    terminal.types("\r");
    terminal.shows("nothing was deleted");
    terminal.shows("old> ");
    terminal.types("del --prefix ''\r");
    terminal.shows("--prefix is empty: this deletes 3 rows of keyspace old. Continue? [y/N] ");
    terminal.types("\u{3}");
    terminal.shows("old> ");
    terminal.types("keyspace drop old\r");
    terminal.shows("this drops keyspace old with 3 rows. Continue? [y/N] ");
    terminal.types("n\r");
    terminal.shows("nothing was deleted");
    terminal.shows("old> ");
    terminal.types("del --prefix a/\r");
    terminal.shows("Continue? [y/N] ");
    terminal.types("y\r");
    terminal.shows("deleted 2 rows");
    terminal.shows("old> ");
    terminal.types("del --all --yes\r");
    terminal.shows("deleted 1 row");
    terminal.shows("old> ");
    terminal.types("keyspace drop old --yes\r");
    terminal.shows("dropped old");
    terminal.types("exit\r");
    assert_eq!(terminal.exit_code(), Some(0));
}

#[test]
#[ignore = "needs script, of util-linux"]
fn ctrl_c_ends_a_command_and_not_the_shell() {
    let cluster = Cluster::start();
    let state = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::open(&cluster.endpoints, state.path());
    terminal.shows("default> ");
    terminal.types("bench get --seconds 3600 --keys 10 --clients 1\r");
    terminal.shows("1 client for 3600 s");
    terminal.types("\u{3}");
    terminal.shows("default> ");
    terminal.types("put k v\r");
    terminal.shows("ok, version");
    terminal.types("exit\r");
    assert_eq!(terminal.exit_code(), Some(0));
}

#[test]
#[ignore = "needs script, of util-linux"]
fn without_a_cluster_the_shell_says_so_and_goes_on() {
    let state = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::open("127.0.0.1:1", state.path());
    terminal.shows("UNREACHABLE");
    terminal.shows("default> ");
    // Nothing can be completed, and typing goes on.
    terminal.types("get a\tb\r");
    terminal.shows("UNREACHABLE");
    terminal.shows("default> ");
    terminal.types("\u{4}");
    assert_eq!(terminal.exit_code(), Some(0));
}

#[test]
#[ignore = "needs script, of util-linux"]
fn many_keys_are_completed_folder_by_folder() {
    let cluster = Cluster::start();
    cluster.ok("keyspace create names --replicas 1");
    let puts: Vec<String> = (0..60).map(|number| format!("--put user/active/{number}=v{number}")).collect();
    cluster.ok(&format!("kv transact --keyspace names {}", puts.join(" ")));
    let state = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::open(&cluster.endpoints, state.path());
    terminal.shows("default> ");
    terminal.types("use names\r");
    terminal.shows("names> ");
    // On a busy machine, a completion can give up.
    let completes = |_| {
        terminal.types("count --prefix u\tactive/ -o json\r");
        let printed = terminal.shows("reads");
        terminal.shows("names> ");
        printed.contains(r#""count":60"#)
    };
    assert!((0..20).any(completes), "u is completed to user/, without a blank");
}
