//! Checks the scripts, the settings and the systemd unit in `deploy/`: that they are well-formed, and that the binary
//! accepts the settings and commands in them. systemd is not needed. `containers` checks the other files.
//! The scripts in `benches/events/` and `tests/manual/` get the same checks.
//!
//! `cluster.sh` runs with a shell script in place of the binary, because these tests are about how it keeps track of
//! processes. `tests/processes/commands/script.rs` runs it with the real binary.

use crate::root;
use clap::Parser as _;
use meridian::{
    cli::{
        Cli,
        commands::start::config::{Layers, resolve},
    },
    node::config::NodeConfig,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Output, Stdio},
};

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The scripts for operators, measurements and manual tests, as paths relative to the root of the repository.
fn scripts() -> Vec<String> {
    let mut scripts: Vec<String> = Vec::new();
    for folder in ["deploy", "benches/events", "tests/manual"] {
        let names = fs::read_dir(root().join(folder)).unwrap().map(|entry| entry.unwrap().file_name());
        scripts.extend(names.map(|name| format!("{folder}/{}", name.to_str().unwrap())));
    }
    scripts.retain(|name| name.ends_with(".sh"));
    scripts.sort();
    assert!(scripts.len() >= 9, "{scripts:?}");
    scripts
}

#[test]
fn scripts_are_executable_and_well_formed() {
    for path in scripts().into_iter().chain([".ci/run".to_owned()]) {
        let mode = fs::metadata(root().join(&path)).unwrap().permissions().mode();
        assert!(mode & 0o111 != 0, "{path} is not executable");
        assert!(read(&path).starts_with("#!/usr/bin/env bash\n"), "{path}");
        assert!(read(&path).contains("\nset -euo pipefail\n"), "{path}");
        let parsed = Command::new("bash").arg("-n").arg(root().join(&path)).status().unwrap();
        assert!(parsed.success(), "{path}");
    }
}

/// Values for the variables of scripts, with which their command lines can be parsed. Every other variable becomes 1.
const VALUES: &[(&str, &str)] = &[
    ("ENDPOINTS", "127.0.0.1:1"),
    ("level", "eventual"),
    ("choose", "zipf"),
    ("shell", "bash"),
    ("@", ""),
    ("@:2", "put"),
];

/// Replaces each variable and each `$((calculation))` by a value.
fn substitute_variables(text: &str) -> String {
    let mut parts = text.split('$');
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = if let Some(calculation) = part.strip_prefix("((") {
            calculation.split_once("))").unwrap()
        } else if let Some(name) = part.strip_prefix('{') {
            name.split_once('}').unwrap()
        } else {
            let end = part.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == '@'));
            part.split_at(end.unwrap_or(part.len()))
        };
        filled += VALUES.iter().find(|(known, _)| *known == name).map_or("1", |(_, value)| value);
        filled += rest;
    }
    filled
}

/// The command lines with which a script calls the binary.
fn calls(script: &str) -> Vec<Vec<String>> {
    let script = script.replace("\\\n", " ").replace("\"$MERIDIAN_BIN\" ", "\"$BIN\" ");
    let code = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let calls = code.flat_map(|line| line.split("\"$BIN\" ").skip(1));
    calls
        .map(|call| {
            let call = substitute_variables(call).replace("2>", ">");
            let end = call.find([')', ';', '|', '>', '<', '&']).unwrap_or(call.len());
            let words = call[..end].split_whitespace().map(|word| word.trim_matches(['"', '\'']).to_owned());
            words.filter(|word| !word.is_empty()).collect()
        })
        .collect()
}

#[test]
fn scripts_call_the_binary_with_valid_arguments() {
    let mut found = 0;
    for path in scripts().iter().filter(|path| !path.ends_with("cluster.sh")) {
        for call in calls(&read(path)) {
            let parsed = Cli::try_parse_from(std::iter::once("meridian".to_owned()).chain(call.iter().cloned()));
            assert!(parsed.is_ok(), "{path}: {}\n{}", call.join(" "), parsed.unwrap_err());
            found += 1;
        }
    }
    assert!(found > 20, "only {found} calls were found");
}

#[test]
fn the_example_settings_are_the_defaults() {
    let path = root().join("deploy/node.example.toml");
    let file = Some((path, read("deploy/node.example.toml")));
    let (config, _) = resolve(&Layers { file, ..Layers::default() }).unwrap();
    assert_eq!(config, NodeConfig::default());
}

/// Parses a unit file of systemd into (section, name, value). Fails with the first line that it does not understand.
fn unit(text: &str) -> Result<Vec<(String, String, String)>, String> {
    let mut section = None;
    let mut settings = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            section = Some(name.to_owned());
        } else {
            let (name, value) = line.split_once('=').ok_or(line)?;
            settings.push((section.clone().ok_or(line)?, name.to_owned(), value.to_owned()));
        }
    }
    Ok(settings)
}

#[test]
fn systemd_restarts_a_node_without_limit() {
    let settings = unit(&read("deploy/systemd/meridian.service")).unwrap();
    let value = |section: &str, name: &str| {
        settings.iter().find(|(s, n, _)| s == section && n == name).map(|(_, _, value)| value.as_str())
    };
    assert_eq!(value("Service", "KillSignal"), Some("SIGTERM"));
    assert_eq!(value("Install", "WantedBy"), Some("multi-user.target"));
    // By default, systemd gives up on a unit after five starts within ten seconds.
    assert_eq!(value("Unit", "StartLimitIntervalSec"), Some("0"));
    assert_eq!(value("Service", "Restart"), Some("always"));
    assert_eq!(value("Service", "RestartPreventExitStatus"), Some("2"), "the exit code of wrong settings");
    assert!(unit("[Service]\nExecStart").is_err() && unit("A=b").is_err(), "malformed files are refused");
}

#[test]
fn the_command_of_the_systemd_unit_starts_a_node_and_sigterm_ends_it() {
    let settings = unit(&read("deploy/systemd/meridian.service")).unwrap();
    let command = settings.iter().find(|(_, name, _)| name == "ExecStart").map(|(_, _, value)| value.clone()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let certificates = dir.path().join("certs");
    let made = Command::new(env!("CARGO_BIN_EXE_meridian")).args(["cert", "new"]).arg(&certificates).arg("n1").output();
    assert!(made.unwrap().status.success());
    let here = |word: &str| {
        word.replace("/etc/meridian/node.toml", root().join("deploy/node.example.toml").to_str().unwrap())
            .replace("/etc/meridian/tls", certificates.join("node").to_str().unwrap())
            .replace("/var/lib/meridian", dir.path().join("data").to_str().unwrap())
    };
    let arguments = command.strip_prefix("/usr/local/bin/meridian ").unwrap();
    let mut node = Command::new(env!("CARGO_BIN_EXE_meridian"))
        .args(arguments.split(' ').map(here))
        .args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(node.stdout.take().unwrap()).read_line(&mut line).unwrap();
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    let ended = node.wait().unwrap();
    assert!(line.starts_with("listening on 127.0.0.1:") && ended.success(), "{line} {ended}");
    assert!(dir.path().join("data/identity.json").exists());
}

#[test]
fn invalid_settings_exit_with_the_code_after_which_systemd_does_not_restart() {
    let ended = Command::new(env!("CARGO_BIN_EXE_meridian")).args(["start", "--listen", "here"]).output().unwrap();
    assert_eq!(ended.status.code(), Some(2));
}

#[test]
fn old_releases_are_built_only_once() {
    let cache = tempfile::tempdir().unwrap();
    let run = |release: &str| {
        let mut command = Command::new(root().join("tests/manual/released.sh"));
        command.arg(release).env("XDG_CACHE_HOME", cache.path()).output().unwrap()
    };
    let commits = read("tests/released/commits");
    let releases: Vec<_> =
        commits.lines().filter_map(|line| line.split_once(' ').filter(|(name, _)| *name != "#")).collect();
    assert_eq!(releases[0].0, "0.1");
    for (name, commit) in releases {
        let folder = cache.path().join("meridian/released").join(commit);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("meridian"), "").unwrap();
        fs::set_permissions(folder.join("meridian"), fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(run(name).stdout, format!("{}/meridian\n", folder.display()).into_bytes());
    }
    let unknown = run("no-such-release");
    assert!(unknown.status.code() == Some(1) && unknown.stdout.is_empty());
}

/// Replaces the binary. A node is a process that sleeps, and gets the next free id. The cluster is always healthy; the
/// files `alive` and `nodes` beside the script hold the number of living nodes and the output of `node list`, and
/// `forgotten` the ids of removed nodes that the list no longer has.
const FAKE_BINARY: &str = r#"#!/usr/bin/env bash
here=$(dirname "$0")
case " $* " in
  *" cluster status "*) echo "{\"healthy\":true,\"nodes_alive\":$(cat "$here/alive"),\"partitions\":1}" ;;
  *" node list "*) cat "$here/nodes" ;;
  *" init "*) echo "$@" >>"$here/inits" ;;
  *" node decommission "*" --dry-run "*) grep -qx "$5" "$here/forgotten" && echo removed ;;
  *" node "*) echo "$@" >>"$here/orders" ;;
  *" start "*)
    while [ "$1" != --data ]; do shift; done
    if [ ! -e "$2/identity.json" ]; then
      echo joined >>"$here/joined"
      printf '{\n  "format": 1,\n  "node": %d,\n  "founder": false\n}' "$(wc -l <"$here/joined")" >"$2/identity.json"
    fi
    exec sleep 300
    ;;
esac
"#;

struct Script<'a> {
    dir: &'a Path,
}

impl<'a> Script<'a> {
    /// Writes the fake binary into `dir`; the cluster will be there, too.
    fn new(dir: &'a Path) -> Self {
        let binary = dir.join("meridian");
        fs::write(&binary, FAKE_BINARY).unwrap();
        fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
        let script = Self { dir };
        script.set_nodes(3, "");
        script
    }

    /// Sets the number of living nodes and the output of `node list`.
    fn set_nodes(&self, alive: u32, list: &str) {
        fs::write(self.dir.join("alive"), alive.to_string()).unwrap();
        fs::write(self.dir.join("nodes"), list).unwrap();
    }

    /// What the script asked of nodes so far, as in `drain n1`.
    fn orders(&self) -> Vec<String> {
        let orders = fs::read_to_string(self.dir.join("orders")).unwrap();
        let words =
            orders.lines().map(|line| line.split_whitespace().skip_while(|word| *word != "node").skip(1).take(2));
        words.map(|words| words.collect::<Vec<_>>().join(" ")).collect()
    }

    fn run(&self, arguments: &str) -> Output {
        Command::new(root().join("deploy/cluster.sh"))
            .args(arguments.split_whitespace())
            .arg("--dir")
            .arg(self.dir.join("cluster"))
            .env("MERIDIAN_BIN", self.dir.join("meridian"))
            .output()
            .unwrap()
    }

    fn ok(&self, arguments: &str) -> String {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn pid(&self, node: u32) -> Option<String> {
        let text = fs::read_to_string(self.dir.join(format!("cluster/n{node}/pid"))).ok()?;
        Some(text.lines().next()?.to_owned())
    }
}

/// Whether a process runs. A zombie does not. This reads the state and not the command line, which is empty for a
/// moment while a process starts its program.
fn runs(pid: &str) -> bool {
    let stat = fs::read_to_string(Path::new("/proc").join(pid).join("stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    state.is_some_and(|state| !"ZX".contains(state))
}

/// Serves `/readyz` for a node: the first answer is "not ready", the second is "ready". Returns whether the process
/// `next` ran during both requests.
fn becomes_ready(listener: &TcpListener, next: Option<&str>) -> bool {
    let ran = ["503 Service Unavailable", "200 OK"].map(|status| {
        let (mut asked, _) = listener.accept().unwrap();
        // The whole request is read, because closing a connection with unread data can discard the response.
        let lines = BufReader::new(&asked).lines().map(|line| line.unwrap());
        let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        assert!(request[0].starts_with("GET /readyz "), "{request:?}");
        let ran = next.is_none_or(runs);
        write!(asked, "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n").unwrap();
        ran
    });
    ran == [true, true]
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
fn the_cluster_script_may_be_repeated_and_touches_only_its_own_processes() {
    let dir = tempfile::tempdir().unwrap();
    let script = Script::new(dir.path());

    assert_eq!(script.run("status").status.code(), Some(1), "there is no cluster yet");
    assert_eq!(script.run("fly").status.code(), Some(2));
    let hint = script.ok("up --nodes 3 --replicas 3 --base-port 17170");
    assert!(hint.contains("kv put hello world"), "{hint}");
    let first: Vec<String> = (1..=3).map(|node| script.pid(node).unwrap()).collect();
    assert!(first.iter().all(|pid| runs(pid)));

    script.ok("up --nodes 3 --replicas 3 --base-port 17170");
    let again: Vec<String> = (1..=3).map(|node| script.pid(node).unwrap()).collect();
    assert_eq!(first, again, "what runs is left alone");
    assert_eq!(fs::read_to_string(dir.path().join("inits")).unwrap().lines().count(), 1, "formed once");
    assert_eq!(script.run("up --nodes 2").status.code(), Some(1), "a cluster does not shrink");

    script.ok("kill 2");
    assert!(!runs(&first[1]) && script.pid(2).is_none() && runs(&first[0]) && runs(&first[2]));
    script.ok("kill 2");
    script.ok("start 2");
    assert!(runs(&script.pid(2).unwrap()));
    script.ok("stop 3");
    assert!(!runs(&first[2]));
    script.ok("start 3");
    let before: Vec<String> = (1..=3).map(|node| script.pid(node).unwrap()).collect();
    let listeners = [17270, 17271, 17272].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
    std::thread::scope(|scope| {
        let watched: Vec<_> = (0..3)
            .map(|node| (&listeners[node], before.get(node + 1)))
            .map(|(listener, next)| scope.spawn(move || becomes_ready(listener, next.map(String::as_str))))
            .collect();
        script.ok("roll");
        assert!(watched.into_iter().all(|node| node.join().unwrap()), "no node stops before the last one is ready");
    });
    drop(listeners);
    for (node, old) in (1..=3).zip(&before) {
        assert!(!runs(old) && runs(&script.pid(node).unwrap()), "n{node} was restarted");
    }
    assert_eq!(script.orders(), ["drain n1", "resume n1", "drain n2", "resume n2", "drain n3", "resume n3"]);

    // In old clusters, nodes joined in any order. The script names each by its id, not by its folder.
    for (folder, id) in [(1, 3), (2, 1), (3, 7)] {
        let file = dir.path().join(format!("cluster/n{folder}/data/identity.json"));
        fs::write(file, format!("{{\n  \"node\": {id},\n  \"founder\": false\n}}")).unwrap();
    }
    let before: Vec<String> = (1..=3).map(|folder| script.pid(folder).unwrap()).collect();
    assert_eq!(script.run("kill 2").status.code(), Some(1), "the folder n2 has the node n1");
    script.ok("kill 3");
    assert!(!runs(&before[0]) && runs(&before[1]) && runs(&before[2]), "n3 is in the folder n1");
    script.ok("stop n7");
    assert!(runs(&before[1]) && !runs(&before[2]));

    // The system gave the pid of a node to another process: the script must not signal that process.
    let mut other = Command::new("sleep").arg("300").spawn().unwrap();
    fs::write(dir.path().join("cluster/n3/pid"), format!("{}\n1\n", other.id())).unwrap();
    script.ok("kill 7");
    assert!(other.try_wait().unwrap().is_none(), "the other process still runs");
    other.kill().unwrap();
    other.wait().unwrap();

    script.ok("wipe");
    assert!(!runs(&first[0]) && !dir.path().join("cluster").exists());
    script.ok("wipe");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
fn the_cluster_script_goes_on_without_removed_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let script = Script::new(dir.path());
    script.ok("up --nodes 3 --replicas 3 --base-port 17370");
    let before: Vec<String> = (1..=3).map(|node| script.pid(node).unwrap()).collect();

    script.set_nodes(2, "{\"id\":1,\"standing\":\"active\"}\n{\"id\":2,\"standing\":\"removed\"}\n");
    script.ok("up");
    assert!(!runs(&before[1]) && script.pid(2).is_none(), "the process of the removed node is stopped");
    assert!(runs(&before[0]) && runs(&before[2]));
    assert!(script.run("status").stdout.starts_with(b"n1  127.0.0.1:17370  runs"));
    assert_eq!(script.run("start 2").status.code(), Some(1), "n2 was removed for good");

    let listeners = [17470, 17472].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
    std::thread::scope(|scope| {
        listeners.iter().for_each(|listener| drop(scope.spawn(move || becomes_ready(listener, None))));
        script.ok("roll");
    });
    drop(listeners);
    assert_eq!(script.orders(), ["drain n1", "resume n1", "drain n3", "resume n3"]);
    assert!(!runs(&before[0]) && !runs(&before[2]) && script.pid(2).is_none());

    script.ok("down");
    script.set_nodes(3, "{\"id\":1,\"standing\":\"active\"}\n");
    fs::write(dir.path().join("forgotten"), "2\n").unwrap();
    script.ok("up --nodes 4");
    assert!(script.pid(2).is_none() && [1, 3, 4].into_iter().all(|node| runs(&script.pid(node).unwrap())));
    script.ok("wipe");
}

#[test]
fn the_units_for_backups_have_valid_commands_and_do_not_repeat_what_cannot_help() {
    for name in ["meridian-backup", "meridian-backup-follow", "meridian-backup-verify"] {
        let settings = unit(&read(&format!("deploy/systemd/{name}.service"))).unwrap();
        let values = |name: &'static str| settings.iter().filter(move |(_, n, _)| n == name).map(|(_, _, value)| value);
        let mut command = values("ExecStart").next().unwrap().replace(['{', '}'], "");
        for (variable, value) in values("Environment").filter_map(|text| text.trim_matches('"').split_once('=')) {
            command = command.replace(&format!("${variable}"), value);
        }
        assert!(!command.contains('$') && Cli::try_parse_from(command.split_whitespace()).is_ok(), "{command}");
        if let Some((_, file)) = command.split_once("--metrics-file ") {
            assert!(file.starts_with("/var/lib/meridian-metrics/"), "not on the disk of the backups");
            assert!(values("StateDirectory").any(|folders| folders.contains("meridian-metrics")));
            assert!(values("RestartPreventExitStatus").eq(["2 8"]));
        }
    }
}

#[test]
fn the_cluster_script_never_deletes_the_key_of_a_ca() {
    let dir = tempfile::tempdir().unwrap();
    let script = Script::new(dir.path());
    let up = "up --nodes 3 --base-port 17570";
    script.ok(up);
    let certs = dir.path().join("cluster/certs");
    fs::create_dir(&certs).unwrap();
    fs::write(certs.join("ca.key"), "key").unwrap();
    script.ok("wipe --delete-data");
    assert!(certs.join("ca.key").exists() && !dir.path().join("cluster/n1").exists());
    assert_eq!(script.run(up).status.code(), Some(1), "the folder belongs to a cluster on other machines");
}
