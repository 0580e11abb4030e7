//! Weak reads must show states that their partitions had, and clients that reach a quorum must get answers.

use super::{super::check_history, history, kinds};
use crate::history::{Event, Process};

const NONE: [&str; 0] = [];

/// Judges a read after the puts of three rows, with the versions 1 to 3, and the deletion of the first row.
fn judge(read: &str) -> Vec<String> {
    let lines = [
        "0 0..1 write a/1 1 v=1",
        "0 2..3 write a/2 2 v=2",
        "0 4..5 write b/1 3 v=3 #own",
        "0 6..7 delete a/1 null v=4",
        r#"0 8..9 scan . {} -> {"kvs":[["a/2",2],["b/1",3]]}"#,
        &format!("1 20..21 {read}"),
    ];
    kinds(&check_history("rows", &history(&lines)))
}

fn at(version: u64) -> String {
    format!(r#""states":{{"oldest":{version},"newest":{version}}}"#)
}

#[test]
fn an_eventual_scan_has_the_rows_of_one_version() {
    let scan = |rows: &str, version| judge(&format!(r#"scan . {{}} -> {{"kvs":[{rows}],{}}} eventual"#, at(version)));
    assert_eq!(scan("", 0), NONE);
    assert_eq!(scan(r#"["a/1",1],["a/2",2]"#, 2), NONE);

    for (rows, version) in [(r#"["a/2",2]"#, 2), (r#"["a/1",1],["a/2",2]"#, 1), ("", 4)] {
        assert_eq!(scan(rows, version), ["rows:impossible-state"], "{rows} at {version}");
    }
}

#[test]
fn so_has_a_count_an_offset_and_a_folder() {
    let folders = r#"{"kind":{"groups":"/"},"keys_only":true}"#;
    for (query, right, wrong, kind) in [
        (r#"{"kind":"count"}"#, "3", "2", "rows:wrong-count"),
        (r#"{"kind":{"offset":2}}"#, r#"["b/1"]"#, "[]", "rows:wrong-offset"),
        (folders, r#"["a/","b/"]"#, r#"["a/"]"#, "rows:wrong-groups"),
    ] {
        let answered = |answer| judge(&format!(r#"query . {query} -> {{"answer":{answer},{}}} eventual"#, at(3)));
        assert_eq!(answered(right), NONE);
        assert_eq!(answered(wrong), [kind]);
    }
}

#[test]
fn a_count_has_the_writes_of_its_session() {
    let count = |session| judge(&format!(r#"query . {{}} -> {{"answer":1,{}}} session #{session}"#, at(1)));
    assert_eq!(count("other"), NONE);
    assert_eq!(count("own"), ["rows:wrong-count"]);
}

#[test]
fn a_replica_without_its_first_state_must_not_answer() {
    let empty = r#"query . {} -> {"answer":0,"states":{"oldest":0,"newest":0,"without_state":2}} eventual"#;
    assert_eq!(judge(empty), ["rows:read-without-state"]);
}

/// A library fails with this code for three seconds in each round, while a node answers.
fn judge_errors(code: &str, rounds: u64) -> Vec<String> {
    let mut lines = vec!["0 0..1 write a 1".to_owned(), "0 90000..90001 read a null -> 1".to_owned()];
    for ms in (1..=rounds).map(|round| round * 3_000) {
        lines.push(format!("1 {ms}..{}! read a null", ms + 2_999));
        lines.push(format!("0 {}..{} read a null -> 1", ms + 1, ms + 2));
    }

    let mut events = history(&Vec::from_iter(lines.iter().map(String::as_str)));
    for Event { process, node, error, .. } in &mut events {
        *node = (*process == Process::Client(0)).then(|| "n1".to_owned());
        if let Some(error) = error {
            code.clone_into(&mut error.code);
        }
    }
    kinds(&check_history("register", &events))
}

#[test]
fn errors_that_other_answers_disprove_are_violations() {
    assert_eq!(judge_errors("KEYSPACE_UNKNOWN", 1), ["levels:keyspace-denied"]);
    assert_eq!(judge_errors("LEADER_UNKNOWN", 3), NONE);
    assert_eq!(judge_errors("LEADER_UNKNOWN", 5), ["levels:locked-out"]);
    assert_eq!(judge_errors("UNREACHABLE", 5), NONE);
}
