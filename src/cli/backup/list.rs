//! `meridian backup list` and `verify`, which need no cluster.

use super::{
    common::{Choice, LIST_PATIENCE, VERIFY_PATIENCE, json_of, kind_of, open_target, source_of},
    running,
};
use crate::{failure::Failure, options::Format, output::Output, row_end::utc_text};
use clap::Args;
use indicatif::{HumanBytes, HumanCount, HumanDuration};
use meridian_backup::{Progress, Rows, Timeline};
use meridian_base::key::Span;
use meridian_env::{Clock as _, SystemClock};
use meridian_node::config::units;
use serde_json::{Value, json};
use std::{collections::BTreeMap, time::Duration};

/// List backups.
#[derive(Args, Debug)]
pub struct List {
    /// A folder, or s3://BUCKET/PATH
    target: String,
    /// Exit with code 3 if no backup and no followed change is younger than this, such as 26h
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms)]
    max_age: Option<u64>,
}

pub(super) async fn list(args: &List, output: &mut Output) -> Result<(), Failure> {
    let timeline = Timeline::read(&open_target(&args.target, false, LIST_PATIENCE)?).await?;
    let (series, mut lines) = (&timeline.series, BTreeMap::new());
    for backup in &series.complete {
        let (rows, bytes) = (HumanCount(backup.rows).to_string(), HumanBytes(backup.bytes).to_string());
        let kind = format!("{}{}", kind_of(backup), if backup.key.is_some() { ", encrypted" } else { "" });
        lines.insert(
            &backup.id,
            (json_of(backup), vec![backup.id.clone(), kind, utc_text(backup.time_ms), rows, bytes]),
        );
    }
    let others = series
        .incomplete
        .iter()
        .map(|id| (id, "incomplete"))
        .chain(series.damaged.iter().map(|(id, _)| (id, "damaged")));
    for (id, kind) in others {
        lines.insert(id, (json!({ "id": id, "kind": kind }), [id, kind, "", "", ""].map(str::to_owned).to_vec()));
    }
    let lines: Vec<_> = lines.into_values().chain(period_lines(&timeline)).collect();
    match output.format {
        Format::Json => lines.iter().try_for_each(|(object, _)| output.json(object))?,
        Format::Plain => series.complete.iter().try_for_each(|backup| output.line(&backup.id))?,
        Format::Table => {
            output.table(&["ID", "KIND", "TIME", "ROWS", "SIZE"], lines.into_iter().map(|(_, line)| line).collect())?
        }
    }
    let Some(max_age_ms) = args.max_age else { return Ok(()) };
    match SystemClock.wall_ms().saturating_sub(timeline.newest()?.time_ms) {
        age_ms if age_ms <= max_age_ms => Ok(()),
        age_ms => Err(Failure::NotFound(format!(
            "too old: the newest backup was made {} ago",
            HumanDuration(Duration::from_millis(age_ms))
        ))),
    }
}

/// The times that were followed and the gaps between them, as JSON and as lines of the table.
fn period_lines(timeline: &Timeline) -> Vec<(Value, Vec<String>)> {
    let (mut lines, mut before) = (Vec::new(), None);
    for period in timeline.periods() {
        let (from, to) = (utc_text(period.from.time_ms), utc_text(period.to.time_ms));
        if let Some(before) = before.replace(to.clone()) {
            let line = ["", "gap", &format!("{before} to {from}"), "", ""].map(str::to_owned).to_vec();
            lines.push((json!({ "kind": "gap", "from": before, "time": from }), line));
        }
        let size = HumanBytes(period.bytes).to_string();
        let line = ["", "changes", &format!("{from} to {to}"), "", &size].map(str::to_owned).to_vec();
        let version = period.to.version.to_string();
        lines.push((
            json!({ "kind": "changes", "from": from, "time": to, "version": version, "bytes": period.bytes }),
            line,
        ));
    }
    lines
}

pub(super) async fn verify(choice: &Choice, output: &mut Output) -> Result<(), Failure> {
    let ((target, manifest, key), progress) = (choice.open(VERIFY_PATIENCE).await?, Progress::default());
    manifest.keyspaces().iter().for_each(|saved| progress.expect(saved.rows_estimate()));
    let read = async {
        let mut counts = BTreeMap::new();
        for saved in manifest.keyspaces() {
            let mut rows = Rows::new(&target, key.as_ref(), saved, Span::all());
            while let Some(rows) = rows.next().await? {
                *counts.entry(&saved.shape.name).or_insert(0) += rows.len() as u64;
                progress.add(rows.len(), rows.iter().map(|row| row.key.len() + row.value.len()).sum());
            }
        }
        Ok(counts)
    };
    let counts = running::show(&progress, "the rest was not checked", read).await?;
    let (id, time) = (&manifest.summary.id, utc_text(manifest.moment().time_ms));
    match output.format {
        Format::Json => output.json(&json!({ "id": id, "time": time, "rows": counts })),
        Format::Plain => output.line(id),
        Format::Table => {
            let lines = counts.into_iter().map(|(name, rows)| vec![name.clone(), HumanCount(rows).to_string()]);
            output.table(&["KEYSPACE", "ROWS"], lines.collect())?;
            output.line(&format!("{} is whole, and has the rows of {time}", source_of(&manifest)))
        }
    }
}
