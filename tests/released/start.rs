//! `meridian start` accepts all command lines that the last release accepted.

use super::{fleet::meridian, recorded::LAST, release};
use std::fs;

#[test]
fn every_start_command_of_the_last_release_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let made = meridian().args(["cert", "new"]).arg(dir.path()).arg("n1").output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let tls = dir.path().join("node");
    let file = release(LAST).join("node.example.toml");
    let lines = fs::read_to_string(release(LAST).join("start.txt")).unwrap();
    let lines: Vec<&str> = lines.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    assert!(lines.len() > 50, "the list is read");
    for line in lines {
        let with_paths = |word: &str| match word {
            "FILE" => file.to_str().unwrap().to_owned(),
            "TLS" => tls.to_str().unwrap().to_owned(),
            word => word.to_owned(),
        };
        let (variables, words) = line.split_at(line.find("start").expect("a `start`"));
        let mut command = meridian();
        for variable in variables.split_whitespace() {
            let (name, value) = variable.split_once('=').expect("NAME=VALUE");
            command.env(name, with_paths(value));
        }
        command.args(words.split(' ').map(with_paths));
        let output = command.arg("--check").output().unwrap();

        // The release notes have this step for nodes that serve other machines without certificates.
        let is_open = line.contains("0.0.0.0:") && !line.contains("TLS") && !line.contains("INSECURE=true");
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("with --insecure"), is_open, "{line}");
        let output = if is_open { command.arg("--insecure").output().unwrap() } else { output };
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
}
