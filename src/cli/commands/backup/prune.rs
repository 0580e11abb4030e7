//! `meridian backup prune`, which needs no cluster and writes nothing.

use super::{
    common::{VERIFY_PATIENCE, open_target},
    keep::keep_ms,
    running,
};
use crate::{
    failure::Failure,
    options::Format,
    output::{Output, print_message},
};
use clap::Args;
use indicatif::{HumanBytes, HumanCount};
use meridian_backup::{Progress, Timeline};
use meridian_base::words::counted;
use serde_json::json;

/// Remove old backups.
#[derive(Args, Debug)]
pub struct Prune {
    /// A folder, or s3://BUCKET/PATH
    target: String,
    /// Keep all that is needed to go back this far from the newest backup, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = keep_ms)]
    keep: u64,
    /// Only show what would be removed
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn prune(args: &Prune, output: &mut Output) -> Result<(), Failure> {
    let keep_ms = args.keep;
    let target = open_target(&args.target, false, VERIFY_PATIENCE)?;
    let timeline = Timeline::read(&target).await?;
    for (id, why) in &timeline.series.unreadable {
        print_message(&format!("warning: the backup {id} is kept, with all files that it may need, because {why}"));
    }
    let outdated = timeline.outdated(&target, keep_ms).await?;
    if !args.dry_run {
        running::show(&Progress::default(), "", timeline.remove(&target, &outdated)).await?;
    }
    let ids: Vec<&str> = outdated.backups.iter().map(|(id, _)| *id).collect();
    let bytes = outdated.changes_bytes + outdated.backups.iter().map(|(_, bytes)| bytes).sum::<u64>();
    match output.format {
        Format::Json => output.json(&json!({
            "dry_run": args.dry_run, "backups": ids, "changes_files": outdated.changes_files(), "bytes": bytes,
            "unreadable": timeline.series.unreadable.iter().map(|(id, _)| id).collect::<Vec<_>>(),
        })),
        Format::Plain => ids.iter().try_for_each(|id| output.line(id)),
        Format::Table if ids.is_empty() && outdated.changes_files() == 0 => {
            output.line("nothing to remove; a full backup is removed only together with its incremental backups")
        }
        Format::Table => {
            let verb = if args.dry_run { "would remove" } else { "removed" };
            for (id, bytes) in &outdated.backups {
                output.line(&format!("{verb} {id}: {}", HumanBytes(*bytes)))?;
            }
            if outdated.changes_files() > 0 {
                let (files, bytes) = (HumanCount(outdated.changes_files() as u64), HumanBytes(outdated.changes_bytes));
                output.line(&format!("{verb} {} of changes: {bytes}", counted(files, "file")))?;
            }
            output.line(&format!("{verb} {} in all", HumanBytes(bytes)))
        }
    }
}
