//! `meridian backup list`, which needs no cluster.

use super::common::{LIST_PATIENCE, Place, json_of, kind_of, open_target};
use crate::{failure::Failure, options::Format, output::Output, row_end::utc_text};
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::{HumanBytes, HumanCount, HumanDuration};
use meridian_backup::{Fault, Summary, Timeline};
use meridian_env::{Clock as _, SystemClock};
use meridian_node::config::units;
use serde_json::{Value, json};
use std::{collections::BTreeMap, time::Duration};

/// Manifests that are read at the same time.
const MANIFESTS_AT_ONCE: usize = 16;

/// List backups.
#[derive(Args, Debug)]
pub struct List {
    #[command(flatten)]
    place: Place,
    /// Exit with code 3 if no moment of which all rows can be restored is younger than this, such as 26h
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms)]
    max_age: Option<u64>,
}

pub(super) async fn list(args: &List, output: &mut Output) -> Result<(), Failure> {
    let (key, target) = (args.place.key()?, open_target(&args.place.target, false, LIST_PATIENCE)?);
    let timeline = Timeline::read(&target).await?;
    let (series, mut lines) = (&timeline.series, BTreeMap::new());
    let faults = stream::iter(&series.complete).map(|backup| series.fault_of(&target, backup, key.as_ref()));
    let faults: Vec<Option<Fault>> = faults.buffered(MANIFESTS_AT_ONCE).try_collect().await?;
    lines.extend(series.complete.iter().zip(faults).map(|(backup, fault)| (&backup.id, backup_line(backup, fault))));
    let others = (series.incomplete.iter().map(|id| (id, "incomplete")))
        .chain(series.damaged.iter().map(|(id, _)| (id, "damaged")))
        .chain(series.unreadable.iter().map(|(id, _)| (id, "unreadable")));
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
    let Some(newest) = timeline.newest_whole(&target, key.as_ref()).await? else {
        let kind = if series.complete.is_empty() { "complete" } else { "whole" };
        return Err(Failure::NotFound(format!("not found: the target has no {kind} backup")));
    };
    match SystemClock.wall_ms().saturating_sub(newest.time_ms) {
        age_ms if age_ms <= max_age_ms => Ok(()),
        age_ms => Err(Failure::NotFound(format!(
            "too old: the newest whole backup was made {} ago",
            HumanDuration(Duration::from_millis(age_ms))
        ))),
    }
}

/// A backup with a manifest, as JSON and as a line of the table.
fn backup_line(backup: &Summary, fault: Option<Fault>) -> (Value, Vec<String>) {
    let marks = [("encrypted", backup.key.is_some()), ("partial", backup.is_partial), ("damaged", fault.is_some())];
    let marks = marks.into_iter().filter_map(|(mark, holds)| holds.then_some(mark));
    let kind = [kind_of(backup)].into_iter().chain(marks).collect::<Vec<_>>().join(", ");
    let (rows, bytes) = (HumanCount(backup.rows).to_string(), HumanBytes(backup.bytes).to_string());
    let mut object = json_of(backup);
    object["damage"] = json!(fault.map(|fault| fault.to_error().to_string()));
    (object, vec![backup.id.clone(), kind, utc_text(backup.time_ms), rows, bytes])
}

/// The times that were followed and the gap before each, as JSON and as lines of the table.
fn period_lines(timeline: &Timeline) -> Vec<(Value, Vec<String>)> {
    let mut lines = Vec::new();
    // The last moment that can be restored before the next period. The first gap begins at the oldest backup.
    let mut before = timeline.series.complete.iter().map(Summary::moment).min();
    for period in timeline.periods() {
        let (from, to) = (utc_text(period.from.time_ms), utc_text(period.to.time_ms));
        if let Some(before) = before.replace(period.to).filter(|before| *before != period.from) {
            let before = utc_text(before.time_ms);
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
