//! `meridian backup create`.

use super::{
    common::{Effort, Place, json_of, keyspaces, kind_of, period},
    keep::keep_ms,
    metrics_file::{Writer, begin_metric, write_metric},
    running,
    schedule::{News, Reporter},
    stopped::Directories,
};
use crate::{
    failure::Failure,
    options::{Format, Options},
    output::{Output, print_message},
    past,
};
use anyhow::Context as _;
use clap::Args;
use indicatif::{HumanBytes, HumanCount};
use meridian_backup::{Cluster, CreateOptions, Key, Manifest, Missing, Progress, Target, Timeline};
use meridian_base::words::counted;
use meridian_client::Time;
use meridian_node::config::units;
use serde_json::{Value, json};
use std::{path::PathBuf, time::Duration};

/// Make a backup.
#[derive(Args, Debug)]
pub struct Create {
    #[command(flatten)]
    place: Place,
    /// Make a full backup if the last one is older than this
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = units::duration_ms)]
    full_every: u64,
    /// Make a full backup now
    #[arg(long)]
    full: bool,
    /// Afterwards remove the backups and changes that are older than this, such as 30d, unless a younger one builds on them
    #[arg(long, value_name = "DURATION", value_parser = keep_ms)]
    keep: Option<u64>,
    /// Copy the rows as they were at this time, such as -5m; the history must reach back to it
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = past::time, conflicts_with_all = ["keep", "metrics_file"])]
    at: Option<Time>,
    /// Also copy users, with their grants and the hashes of their tokens; needs the right admin on everything
    #[arg(long)]
    users: bool,
    /// Do not count this keyspace as missing, although the user may no longer read it; can be repeated
    #[arg(long, value_name = "KEYSPACE")]
    forget: Vec<String>,
    /// Write the time of the backup to this file, for the textfile collector of Prometheus' node exporter
    #[arg(long, value_name = "FILE")]
    metrics_file: Option<PathBuf>,
    /// Tell the cluster that this command runs so often, such as 6h; the cluster warns when it stops or fails
    #[arg(long, value_name = "DURATION", env = "MERIDIAN_BACKUP_SCHEDULE", value_parser = period)]
    schedule: Option<Duration>,
    /// Read the data directory of a stopped node instead of a cluster, and make a full backup; can be repeated
    #[arg(long, value_name = "DIR", conflicts_with = "at", group = "rescue")]
    data: Vec<PathBuf>,
    /// Read the memory of nodes that have lost their files, and make a full backup; needs no quorum
    #[arg(long, conflicts_with = "at", group = "rescue")]
    from_memory: bool,
    /// With --data or --from-memory: copy what is there, although partitions are missing or damaged
    #[arg(long, requires = "rescue")]
    skip_unavailable: bool,
    #[command(flatten)]
    effort: Effort,
    #[command(flatten)]
    parallel: crate::options::ParallelArgs,
}

/// A backup that was made.
struct Made {
    target: Target,
    manifest: Manifest,
    /// The newest whole moment of the target.
    whole_ms: u64,
}

/// Makes a backup of a running cluster, and tells the cluster the result.
async fn make_and_report(args: &Create, options: &Options) -> Result<Made, Failure> {
    // The cluster must also learn of a schedule whose key cannot be read.
    let key = match args.place.key() {
        Err(error) if args.schedule.is_none() => return Err(error.into()),
        key => key,
    };
    let cluster = args.effort.connect(options).await?;
    let work = async { make(args, key?, &cluster, options).await };
    if args.at.is_some() {
        return work.await;
    }
    let reporter = Reporter::of_create(&cluster.client, &args.place.target, options, args.schedule);
    reporter.tell(News::default()).await;
    let made = work.await;
    match &made {
        Ok(made) if made.manifest.summary.is_partial => reporter.tell(News::partial(made.whole_ms)).await,
        Ok(made) => reporter.tell(News::success(made.whole_ms)).await,
        Err(failure) if failure.is_silent() => {}
        Err(failure) => reporter.tell(News::of_failure(failure)).await,
    }
    made
}

async fn make(args: &Create, key: Option<Key>, cluster: &dyn Cluster, options: &Options) -> Result<Made, Failure> {
    let users = if args.users { Some(cluster.users().await?) } else { None };
    let full_every_ms = if args.full || args.from_memory || !args.data.is_empty() { 0 } else { args.full_every };
    let asked = CreateOptions {
        reach: args.parallel.reach(),
        keyspaces: keyspaces(options),
        forgotten: args.forget.clone(),
        full_every_ms,
        at: args.at,
        key,
        users,
        rate: args.effort.rate,
        ..CreateOptions::default()
    };
    let (target, progress) = (args.place.create(&args.effort)?, Progress::default());
    let work = meridian_backup::create(cluster, &target, &asked, &progress);
    let to_continue =
        if args.at.is_some() { "a backup with --at is not continued" } else { "the same command continues" };
    let manifest = running::show(&progress, to_continue, work).await?;
    let mut whole_ms = manifest.summary.time_ms;
    if manifest.summary.is_partial {
        let whole = Timeline::read(&target).await?.newest_whole(&target, asked.key.as_ref()).await?;
        whole_ms = whole.unwrap_or_default().time_ms;
    }
    Ok(Made { target, manifest, whole_ms })
}

pub(super) async fn create(args: &Create, options: &Options, output: &mut Output) -> Result<(), Failure> {
    begin_metric(Writer::Create, args.metrics_file.as_deref(), &args.place.target);
    let keep_ms = args.keep;
    let Made { target, manifest, whole_ms } = if args.from_memory {
        let key = args.place.key()?;
        let admin = args.effort.connect(options).await?.client.admin();
        let copied = Directories::from_memory(&admin, &keyspaces(options), args.skip_unavailable).await?;
        make(args, key, &copied, options).await?
    } else if args.data.is_empty() {
        make_and_report(args, options).await?
    } else {
        let key = args.place.key()?;
        let stopped = Directories::read(&args.data, &keyspaces(options), args.skip_unavailable).await?;
        make(args, key, &stopped, options).await?
    };
    print_backup(&manifest, output)?;
    for name in manifest.dropped() {
        print_message(&format!("warning: the keyspace {name} no longer exists; going on without it"));
    }
    if let Some(path) = &args.metrics_file {
        write_metric(Writer::Create, path, &args.place.target, whole_ms)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    if let Some(keep_ms) = keep_ms {
        let timeline = Timeline::read(&target).await?;
        let removed = running::show(&Progress::default(), "", timeline.remove_outdated(&target, keep_ms)).await?;
        for (id, _) in &removed.backups {
            print_message(&format!("removed {id}"));
        }
        if removed.changes_files() > 0 {
            print_message(&format!("removed {} of changes", counted(removed.changes_files(), "file")));
        }
    }
    if manifest.summary.is_partial && !args.skip_unavailable {
        return Err(Failure::Partial(format!(
            "the backup {} lacks {}",
            manifest.summary.id,
            explain(manifest.missing())
        )));
    }
    Ok(())
}

/// Names missing rows, a line each, and says what to do.
pub(super) fn explain(missing: &[Missing]) -> String {
    let mut lines = vec!["these rows:".to_owned()];
    lines.extend(missing.iter().map(ToString::to_string));
    if missing.iter().any(|missing| missing.partition.is_some()) {
        lines.push(
            "next: run `meridian cluster doctor`; the first backup after a partition is back has its rows".to_owned(),
        );
    }
    if missing.iter().any(|missing| missing.is_absent) {
        lines.push("next: `meridian cluster doctor` says how to restore them, or how to give them up".to_owned());
    }
    if missing.iter().any(|missing| missing.partition.is_none() && !missing.is_absent) {
        lines.push("next: grant the right `read` again, or give up the keyspace with --forget KEYSPACE".to_owned());
    }
    lines.join("\n  ")
}

fn print_backup(manifest: &Manifest, output: &mut Output) -> Result<(), Failure> {
    let backup = &manifest.summary;
    let names: Vec<&str> = manifest.keyspaces().iter().map(|saved| &*saved.shape.name).collect();
    match output.format {
        Format::Json => {
            let mut object = json_of(backup);
            object["keyspaces"] = json!(names);
            object["missing"] = missing_json(manifest.missing());
            output.json(&object)?;
        }
        Format::Plain => output.line(&backup.id)?,
        Format::Table => {
            let (rows, bytes) = (HumanCount(backup.rows), HumanBytes(backup.bytes));
            output.line(&format!(
                "{} backup {} of {}: {} copied, {bytes}",
                kind_of(backup),
                backup.id,
                names.join(", "),
                counted(rows, "row")
            ))?;
        }
    }
    output.flush()
}

pub(super) fn missing_json(missing: &[Missing]) -> Value {
    let object = |one: &Missing| json!({ "keyspace": one.keyspace, "partition": one.partition, "keys": one.keys() });
    missing.iter().map(object).collect()
}
