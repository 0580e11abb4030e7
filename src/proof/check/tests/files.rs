//! Checks the histories in `tests/histories`. They are examples for other tools that write or read the format.

use super::{super::check_history, kinds};
use crate::{
    check::infer_workload,
    history::{Event, read},
};
use std::{fs::File, io::BufReader, path::Path};

/// Each file, its workload, and the violations in it.
const FILES: &[(&str, &str, &[&str])] = &[
    ("bounded_ok.jsonl", "levels", &[]),
    ("example.jsonl", "levels", &[]),
    ("good.jsonl", "register", &[]),
    ("lost.jsonl", "register", &["levels:lost-write", "linear:not-linearizable"]),
    ("session_bad.jsonl", "levels", &["levels:session-went-back"]),
    ("stale.jsonl", "register", &["levels:stale-read", "linear:not-linearizable"]),
];

fn load(name: &str) -> Vec<Event> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/histories").join(name);
    read(BufReader::new(File::open(path).unwrap())).unwrap()
}

#[test]
fn every_file_has_the_known_violations() {
    for (name, workload, expected) in FILES {
        let events = load(name);
        assert_eq!(infer_workload(&events), Some(*workload), "{name}");
        assert_eq!(kinds(&check_history(workload, &events)), *expected, "{name}");
    }
}

#[test]
fn a_violation_lists_no_more_events_than_needed() {
    let stale = check_history("register", &load("stale.jsonl"));
    let violation = &stale.iter().find(|result| result.checker == "linear").unwrap().violations[0];
    assert_eq!(violation.events, [0, 1, 2, 3, 4, 5]);
    assert_eq!((violation.window_ns, violation.key.as_deref()), ((0, 12_000_000), Some("a")));
}
