//! Tests the checkers with histories whose violations are known.

mod brute;
mod cases;
mod files;
pub(super) mod generate;
mod large;
mod weak_reads;

use super::{CheckResult, Valid};
use crate::history::{Event, Failure, Kind, Mode, Phase, Process, ReadMode, Served};
use serde_json::{Value as Json, json};

/// Parses a history in a short notation. Each line is an operation: `PROCESS BEGIN..END NAME KEY VALUE [-> RESULT]
/// [OPTIONS]`. For example, `1 6..7 read a null -> 1 lease` is a read of `a` by process 1, from 6 to 7 ms, at the level
/// `lease`, which found 1.
///
/// | part | notation |
/// |---|---|
/// | `END` | `7`: `ok` at 7 ms; `7!`: `fail`; `7?`: `info`; `?`: the operation never ended |
/// | `KEY` | `.` if there is none |
/// | `VALUE`, `RESULT` | JSON without spaces |
/// | `OPTIONS` | `lease`, `bounded=MS`, `session`, `eventual`, `degraded`, `#SESSION`, `v=VERSION`, `lag=MS`, `part=N`, `log=N`, `load`, `final`; `mismatch` for a `cas` that found `RESULT` |
pub(super) fn history(lines: &[&str]) -> Vec<Event> {
    let mut events: Vec<Event> = lines.iter().flat_map(|line| operation(line)).collect();
    // At equal times, operations end before others begin, so that a process can begin one when it has ended another.
    events.sort_by_key(|event| (event.time, event.kind == Kind::Invoke));
    for (index, event) in events.iter_mut().enumerate() {
        event.index = index as u64;
    }
    events
}

fn operation(line: &str) -> Vec<Event> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [process, times, f, key, value, rest @ ..] = words.as_slice() else { panic!("{line}") };
    let (call, ret) = times.split_once("..").unwrap();
    let mut invoke = Event::new(Process::Client(process.parse().unwrap()), Kind::Invoke, *f);
    invoke.time = call.parse::<u64>().unwrap() * 1_000_000;
    invoke.key = (*key != ".").then(|| (*key).to_owned());
    invoke.value = serde_json::from_str(value).unwrap();
    let (result, rest) = match rest {
        ["->", result, rest @ ..] => (serde_json::from_str(result).unwrap(), rest),
        rest => (invoke.value.clone(), rest),
    };
    let mut srv = Served::default();
    let mut done = Event { kind: Kind::Ok, value: result, ..invoke.clone() };
    for word in rest {
        apply_option(word, &mut invoke, &mut done, &mut srv);
    }
    (done.read, done.session, done.phase) = (invoke.read, invoke.session.clone(), invoke.phase);
    done.srv = (srv != Served::default()).then_some(srv);
    if ret.ends_with('?') {
        done.kind = Kind::Info;
    } else if ret.ends_with('!') {
        done.kind = Kind::Fail;
        let code = if done.observed.is_some() { "cas-mismatch" } else { "no-quorum" };
        done.error = Some(Failure { code: code.to_owned(), definite: true, msg: String::new() });
    }
    let Ok(time) = ret.trim_end_matches(['?', '!']).parse::<u64>() else { return vec![invoke] };
    done.time = time * 1_000_000;
    vec![invoke, done]
}

fn apply_option(word: &str, invoke: &mut Event, done: &mut Event, srv: &mut Served) {
    let (name, number) = word.split_once('=').map_or((word, None), |(name, n)| (name, Some(n.parse().unwrap())));
    let level = |mode| Some(ReadMode { mode, bound_ms: number });
    match name {
        "lease" => invoke.read = level(Mode::Lease),
        "bounded" => invoke.read = level(Mode::Bounded),
        "session" => invoke.read = level(Mode::Session),
        "eventual" => invoke.read = level(Mode::Eventual),
        "degraded" => srv.degraded = Some(true),
        "v" => srv.version = number,
        "lag" => srv.lag_ms = number,
        "part" => srv.part = number,
        "log" => srv.log = number,
        "load" => invoke.phase = Phase::Load,
        "final" => invoke.phase = Phase::Final,
        "mismatch" => done.observed = Some(std::mem::take(&mut done.value)),
        _ => invoke.session = Some(word.strip_prefix('#').unwrap_or_else(|| panic!("{word}")).to_owned()),
    }
}

/// An event of the nemesis.
pub(super) fn nemesis_event(time_ms: u64, f: &str, value: Json) -> Event {
    Event { time: time_ms * 1_000_000, value, ..Event::new(Process::Nemesis, Kind::Info, f) }
}

/// The violations in the form `checker:kind`, and the reasons for unknown results in the form `checker:?kind`. They are
/// sorted, and each occurs once.
pub(super) fn kinds(results: &[CheckResult]) -> Vec<String> {
    let of = |result: &CheckResult| {
        let mark = if result.valid == Valid::Unknown { "?" } else { "" };
        assert_eq!(result.valid == Valid::True, result.violations.is_empty(), "{result:?}");
        let kinds = result.violations.iter().map(|violation| format!("{}:{mark}{}", result.checker, violation.kind));
        kinds.collect::<Vec<_>>()
    };
    let mut kinds: Vec<String> = results.iter().flat_map(of).collect();
    kinds.sort();
    kinds.dedup();
    kinds
}

#[test]
fn digests_are_compared_only_at_the_same_log_index() {
    let digest = |applied: Json, one: &str, two: &str| {
        let value = json!({"part": 3, "epoch": 1, "applied": applied, "digests": {"n1": one, "n2": two}});
        let mut events = history(&["0 1..2 write a \"0:1\"", "0 3..4 read a null -> \"0:1\""]);
        events.push(Event { index: 4, ..nemesis_event(9, "digest", value) });
        kinds(&super::check_history("register", &events))
    };
    assert_eq!(digest(json!(7), "aa", "aa"), Vec::<String>::new());
    assert_eq!(digest(json!(7), "aa", "ab"), ["replicas:replicas-differ"]);
    assert_eq!(digest(json!({"n1": 7, "n2": 8}), "aa", "ab"), ["replicas:?nothing-to-judge"]);
}
