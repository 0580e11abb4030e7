//! `meridian check`: checks recorded histories of `meridian drill` or of other tools for broken promises.
//!
//! Invariants:
//! * the exit code is 0 only if every verdict is true. An undecided check is not a pass;
//! * a file that is no history is refused with the number of the wrong line. An incomplete last line is skipped with a
//!   note.

use crate::{
    failure::Failure,
    options::Format,
    output::{Output, print_message},
};
use clap::Args;
use meridian_env::storage::may_be;
use meridian_proof::{
    check::{self, CheckResult, History, Valid},
    history::{self, Event, RunInfo, SCHEMA},
};
use serde::Serialize;
use std::{
    fs,
    io::Read as _,
    path::{Path, PathBuf},
};
use tokio::time::Instant;

/// File name of a history.
const HISTORY: &str = "history.jsonl";
/// File name of the description of a run, in the same folder.
const RUN: &str = "run.json";

/// Check recorded histories for broken promises.
#[derive(Args, Debug)]
pub struct Check {
    /// Histories in the format kvhist/1: files, folders with a history.jsonl and perhaps a run.json, or folders of such
    /// folders
    #[arg(required = true, value_name = "DIR|FILE")]
    histories: Vec<PathBuf>,
    /// Workload that made the histories; by default it comes from run.json or from the operations
    #[arg(long, value_parser = clap::builder::PossibleValuesParser::new(check::WORKLOADS))]
    workload: Option<String>,
}

/// A verdict, and the time that it took.
#[derive(Serialize)]
struct Judged {
    file: String,
    workload: String,
    took_ms: u64,
    #[serde(flatten)]
    verdict: CheckResult,
}

/// Runs `meridian check`.
///
/// # Errors
/// When a file is no history, or a verdict is not true.
pub fn run(args: &Check, output: &mut Output) -> Result<(), Failure> {
    let mut all = Vec::new();
    for path in &args.histories {
        for file in files(path)? {
            all.extend(judge(&file, args.workload.as_deref())?);
        }
    }
    print(&all, output)?;
    let count = |valid| all.iter().filter(|judged| judged.verdict.valid == valid).count();
    match (count(Valid::False), count(Valid::Unknown)) {
        (0, 0) => Ok(()),
        (0, unknown) => {
            Err(Failure::Other(anyhow::anyhow!("unknown: {unknown} of {} verdicts; that is not a pass", all.len())))
        }
        (wrong, _) => Err(Failure::Other(anyhow::anyhow!("violated: {wrong} of {} verdicts are false", all.len()))),
    }
}

/// The histories at a path.
fn files(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let own = path.join(HISTORY);
    if may_be(&own, |found| !found.is_dir()) {
        return Ok(vec![own]);
    }
    let entries = fs::read_dir(path).map_err(|error| unreadable(path, &error))?;
    let folders = entries.collect::<Result<Vec<_>, _>>().map_err(|error| unreadable(path, &error))?;
    let own = folders.iter().filter(|folder| folder.file_name() != "lost+found");
    let mut files = Vec::from_iter(own.map(|folder| folder.path().join(HISTORY)));
    files.retain(|file| may_be(file, |found| !found.is_dir()));
    files.sort();
    if files.is_empty() {
        return Err(unreadable(path, &format!("there is no {HISTORY} in it")));
    }
    Ok(files)
}

fn unreadable(path: &Path, why: &impl std::fmt::Display) -> Failure {
    Failure::Usage(format!("error: {}: {why}", path.display()))
}

fn judge(file: &Path, workload: Option<&str>) -> Result<Vec<Judged>, Failure> {
    let bytes = without_returns(read_text(file).map_err(|error| unreadable(file, &error))?);
    let events = history::read(bytes.as_slice()).map_err(|error| unreadable(file, &error))?;
    if events.is_empty() {
        return Err(unreadable(file, &"there are no events in it"));
    }
    if bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count() > events.len() {
        print_message(&format!("note: {}: the last line is incomplete and was skipped", file.display()));
    }
    let workload = match workload {
        Some(workload) => workload.to_owned(),
        None => workload_of(file, &events)?,
    };
    let history = History::of(&events);
    let judged = |(_, check): check::Checker| {
        let began = Instant::now();
        let verdict = check(&history);
        let took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        Judged { file: file.display().to_string(), workload: workload.clone(), took_ms, verdict }
    };
    Ok(check::checkers(&workload, &events).into_iter().map(judged).collect())
}

/// The text of a file of any size.
fn read_text(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut text = Vec::new();
    meridian_tls::text::decoded(fs::File::open(path)?, None).read_to_end(&mut text)?;
    Ok(text)
}

/// Removes blanks and the `\r` of Windows from the ends of all lines.
fn without_returns(text: Vec<u8>) -> Vec<u8> {
    let lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end).collect();
    lines.join(&b'\n')
}

/// The workload as run.json names it, or as the operations show it.
fn workload_of(file: &Path, events: &[Event]) -> Result<String, Failure> {
    let beside = file.with_file_name(RUN);
    if file.file_name().is_some_and(|name| name == HISTORY) && may_be(&beside, fs::Metadata::is_file) {
        let bytes = read_text(&beside).map_err(|error| unreadable(&beside, &error))?;
        let run: RunInfo = serde_json::from_slice(&bytes).map_err(|error| unreadable(&beside, &error))?;
        if run.schema != SCHEMA {
            return Err(unreadable(&beside, &format!("its schema is {:?}, this reads {SCHEMA:?}", run.schema)));
        }
        if check::WORKLOADS.contains(&run.workload.as_str()) {
            return Ok(run.workload);
        }
        if !run.workload.is_empty() {
            let known = check::WORKLOADS.join(", ");
            return Err(unreadable(&beside, &format!("workload {:?} is none of {known}", run.workload)));
        }
    }
    let found = check::infer_workload(events)
        .ok_or_else(|| unreadable(file, &"its operations are of no known workload; add --workload"));
    found.map(str::to_owned)
}

fn print(all: &[Judged], output: &mut Output) -> Result<(), Failure> {
    if output.format == Format::Json {
        return all.iter().try_for_each(|judged| output.json(judged));
    }
    let row = |judged: &Judged| {
        let checked = judged.verdict.counts.iter().filter(|(_, count)| **count > 0);
        let checked: Vec<String> = checked.map(|(name, count)| format!("{name}: {count}")).collect();
        vec![
            judged.file.clone(),
            judged.workload.clone(),
            judged.verdict.checker.clone(),
            valid(judged.verdict.valid).to_owned(),
            format!("{} ms", judged.took_ms),
            checked.join(", "),
        ]
    };
    let header = ["HISTORY", "WORKLOAD", "CHECKER", "VALID", "TIME", "CHECKED"];
    output.table_with_spare_columns(&header, all.iter().map(row).collect(), &["TIME", "CHECKED"])?;
    for judged in all {
        for violation in &judged.verdict.violations {
            let key = violation.key.as_ref().map(|key| format!(" of {key:?}")).unwrap_or_default();
            let head = format!("{}: {}{key}: {}", judged.verdict.checker, violation.kind, violation.what);
            output.line("")?;
            output.sentence(&head)?;
            if !violation.events.is_empty() {
                output.line(&format!("  {}: events {}", judged.file, numbers(&violation.events)))?;
            }
        }
    }
    Ok(())
}

fn valid(valid: Valid) -> &'static str {
    match valid {
        Valid::True => "true",
        Valid::False => "FALSE",
        Valid::Unknown => "unknown",
    }
}

fn numbers(of: &[u64]) -> String {
    of.iter().map(u64::to_string).collect::<Vec<_>>().join(" ")
}
