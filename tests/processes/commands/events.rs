//! `meridian watch`: however it ends, a script can go on without losing an event.

use super::fleet::{Fleet, ended, ignores_hangup, meridian};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    io::{BufRead as _, BufReader, Read as _},
    process::{Child, ChildStderr, Stdio},
};

/// Begins to watch all rows. Returns when no later change can be missed.
fn watch(fleet: &Fleet, options: &[&str]) -> (Child, BufReader<ChildStderr>) {
    let mut command = meridian();
    command.args(["watch", "--endpoints", &fleet.addresses().join(",")]).args(options);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = BufReader::new(child.stderr.take().unwrap());
    let mut line = String::new();
    messages.read_line(&mut line).unwrap();
    assert!(line.starts_with("watching"), "{line}");
    (child, messages)
}

/// Waits until the command has ended. Returns its exit code and the token to continue.
async fn token(mut child: Child, mut messages: BufReader<ChildStderr>) -> (Option<i32>, String) {
    let code = ended(&mut child).await.code();
    let mut text = String::new();
    messages.read_to_string(&mut text).unwrap();
    let token = text.lines().find_map(|line| line.strip_prefix("to continue: --from "));
    (code, token.unwrap_or_else(|| panic!("no token: {text}")).to_owned())
}

#[tokio::test]
async fn a_watch_continues_after_each_kind_of_end() {
    let fleet = Fleet::start(1, &[]).await;
    fleet.ok(&["kv", "put", "k", "0"]);
    let (child, messages) = watch(&fleet, &[]);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let (code, mut last) = token(child, messages).await;
    assert_eq!(code, Some(0));
    for (round, signal, expected) in [(1, Signal::TERM, Some(143)), (2, Signal::HUP, Some(129))] {
        let signal = if ignores_hangup() { Signal::TERM } else { signal };
        let expected = if ignores_hangup() { Some(143) } else { expected };
        // Nothing happens while this one watches.
        let (child, messages) = watch(&fleet, &["--from", &last]);
        kill_process(Pid::from_child(&child), signal).unwrap();
        let (code, token) = token(child, messages).await;
        assert_eq!(code, expected);
        fleet.ok(&["kv", "put", "k", &round.to_string()]);
        let next = ["watch", "--from-token", &token, "--limit", "1", "--previous", "-o", "plain"];
        let event = fleet.run(&next);
        assert_eq!(String::from_utf8(event.stdout).unwrap(), format!("put\tk\t{round}\t{}\n", round - 1));
        let text = String::from_utf8(event.stderr).unwrap();
        last = text.trim().strip_prefix("to continue: --from ").unwrap().to_owned();
    }

    // The reader ends after the first event, and no other event comes.
    let (mut child, messages) = watch(&fleet, &["--from", &last, "-o", "table"]);
    fleet.ok(&["kv", "put", "k", "3"]);
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "put     \"k\" = 3\n");
    assert_eq!(token(child, messages).await.0, Some(0));
}
