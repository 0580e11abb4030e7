//! `meridian backup follow`.

use super::{
    common::{Effort, Place, json_of, keyspaces, kind_of, period},
    create::{explain, missing_json},
    keep::keep_ms,
    metrics_file::{Writer, begin_metric, write_metric},
    schedule::{News, Reporter},
};
use crate::{
    commands::kv::load::signals,
    failure::{Failure, UNAVAILABLE, exit_code_of},
    options::{Format, Options},
    output::{Output, print_message},
    row_end::utc_text,
};
use clap::Args;
use futures_util::StreamExt as _;
use indicatif::{HumanBytes, HumanCount};
use meridian_backup::{Connected, CreateOptions, FollowOptions, Report};
use meridian_base::words::counted;
use meridian_node::config::units;
use serde_json::json;
use std::{path::PathBuf, pin::pin, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};

/// Least time between two lines about changes, for people.
const PRINT_EVERY: Duration = Duration::from_secs(60);
/// Time between two reports to the cluster. Each changes its map.
const TELL_EVERY: Duration = Duration::from_secs(60);
/// Pause between two attempts to connect.
const CONNECT_EVERY: Duration = Duration::from_secs(1);

/// Copy every change.
#[derive(Args, Debug)]
pub struct Follow {
    #[command(flatten)]
    place: Place,
    /// How often to store the new changes; about this much is lost with the cluster
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = period)]
    every: Duration,
    /// End with an error when no changes could be stored for this long
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = period)]
    behind_max: Duration,
    /// Make a backup when the newest one is this old; a restore reads all changes since the last backup
    #[arg(long, value_name = "DURATION", default_value = "6h", value_parser = period)]
    backup_every: Duration,
    /// Time between full backups
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = units::duration_ms)]
    full_every: u64,
    /// After each backup, remove the backups and changes that are not needed to go back this far, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = keep_ms)]
    keep: Option<u64>,
    /// Let backups have the users, too; needs the right admin on everything
    #[arg(long)]
    users: bool,
    /// Do not count this keyspace as missing, although the user may no longer read it; can be repeated
    #[arg(long, value_name = "KEYSPACE")]
    forget: Vec<String>,
    /// Write the latest time that can be restored to this file, for the textfile collector of Prometheus' node exporter
    #[arg(long, value_name = "FILE")]
    metrics_file: Option<PathBuf>,
    #[command(flatten)]
    effort: Effort,
}

/// Connects to the cluster. Waits for one that is away as long as a running command would.
async fn connect(args: &Follow, options: &Options) -> Result<Connected, Failure> {
    let until = Instant::now() + args.behind_max;
    let mut warn_at = Instant::now();
    loop {
        let error = match args.effort.connect(options).await {
            Err(Failure::Api(error)) if exit_code_of(&error) == UNAVAILABLE && Instant::now() < until => error,
            result => return result,
        };
        if warn_at <= Instant::now() {
            print_message(&format!("warning: {}; trying again", error.message));
            warn_at += PRINT_EVERY;
        }
        sleep(CONNECT_EVERY).await;
    }
}

/// Announces the command to the cluster, and then passes on its latest news. A command that is refused at once, as
/// with the target of a lost cluster, announces nothing.
async fn tell_cluster(reporter: &Reporter, mut news: watch::Receiver<News>) {
    if timeout(TELL_EVERY, news.clone().changed()).await.is_err() {
        reporter.tell(News::default()).await;
    }
    while news.changed().await.is_ok() {
        let latest = news.borrow_and_update().clone();
        let has_failed = !latest.failure.is_empty();
        reporter.tell(latest).await;
        // The beginning and the end of a failure are told at once.
        let mut turn = news.clone();
        let _no_turn = timeout(TELL_EVERY, turn.wait_for(|now| now.failure.is_empty() == has_failed)).await.is_err();
    }
}

pub(super) async fn follow(args: &Follow, options: &Options, output: &mut Output) -> Result<(), Failure> {
    begin_metric(Writer::Follow, args.metrics_file.as_deref(), &args.place.target);
    if args.behind_max < 2 * args.every {
        return Err(Failure::Usage("error: --behind-max must be at least twice as long as --every".to_owned()));
    }
    let key = args.place.key()?;
    let asked = FollowOptions {
        create: CreateOptions {
            keyspaces: keyspaces(options),
            forgotten: args.forget.clone(),
            full_every_ms: args.full_every,
            key,
            rate: args.effort.rate,
            ..CreateOptions::default()
        },
        users: args.users,
        every: args.every,
        behind_max: args.behind_max,
        backup_every: args.backup_every,
        keep_ms: args.keep,
    };
    let cluster = connect(args, options).await?;
    let reporter = Reporter::of_follow(&cluster.client, &args.place.target, options, asked.quiet_max().max(TELL_EVERY));
    let (news, latest) = watch::channel(News::default());
    let mut telling = pin!(tell_cluster(&reporter, latest));
    let (sender, mut reports) = mpsc::channel(16);
    let mut work =
        pin!(async { meridian_backup::follow(&cluster, &args.place.create(&args.effort)?, &asked, sender).await });
    let mut signals = signals()?;
    let mut printer = Printer { args, output, printed: None, news };
    let failure = loop {
        tokio::select! {
            Err(error) = &mut work => break error.into(),
            signal = signals.next() => break Failure::Command(128 + signal.unwrap_or_default()),
            Some(report) = reports.recv() => printer.print(&report)?,
            () = &mut telling => unreachable!("the printer keeps the channel open"),
        }
    };
    while let Ok(report) = reports.try_recv() {
        printer.print(&report)?;
    }
    // After wrong usage, the target or the cluster that answers may be the wrong one.
    if matches!(failure, Failure::Other(_)) {
        reporter.tell(News::of_failure(&failure)).await;
    }
    Err(failure)
}

struct Printer<'a> {
    args: &'a Follow,
    output: &'a mut Output,
    /// When the last line about changes was printed.
    printed: Option<Instant>,
    /// For the cluster.
    news: watch::Sender<News>,
}

impl Printer<'_> {
    fn print(&mut self, report: &Report) -> Result<(), Failure> {
        let (object, line) = match report {
            Report::Changes { to, count, bytes, behind, is_partial } => {
                if *is_partial {
                    // Repeats the last news, which may have found the placement driver without a leader.
                    self.news.send_modify(|_| {});
                } else {
                    self.write_metric(to.time_ms);
                    self.news.send_replace(News::success(to.time_ms));
                }
                let (time, behind_ms) = (utc_text(to.time_ms), behind.as_millis() as u64);
                let is_due = self.printed.is_none_or(|at| at.elapsed() >= PRINT_EVERY);
                if is_due {
                    self.printed = Some(Instant::now());
                }
                let object = json!({
                    "kind": "changes", "time": time, "version": to.version.to_string(), "rows": count, "bytes": bytes,
                    "behind_ms": behind_ms, "partial": is_partial,
                });
                let which = if *is_partial { "a part of the changes is" } else { "changes are" };
                (object, is_due.then(|| format!("{which} stored up to {time}, {behind_ms} ms behind")))
            }
            Report::Backup(backup) => {
                let (rows, bytes) = (HumanCount(backup.rows), HumanBytes(backup.bytes));
                (
                    json_of(backup),
                    Some(format!("{} backup {}: {} copied, {bytes}", kind_of(backup), backup.id, counted(rows, "row"))),
                )
            }
            Report::Gap { from, to, why } => {
                let (from, to) = (utc_text(from.time_ms), utc_text(to.time_ms));
                let line = format!("gap: no moment between {from} and {to} can be restored, because {why}");
                (json!({ "kind": "gap", "from": from, "time": to, "why": why }), Some(line))
            }
            Report::Removed(id) => (
                json!({ "kind": "removed", "id": id }),
                Some(format!("removed {id}, and the changes that no kept backup needs")),
            ),
            Report::Missing(missing) => {
                print_message(&format!("warning: going on without {}", explain(missing)));
                (json!({ "kind": "missing", "missing": missing_json(missing) }), None)
            }
            Report::WholeUntil(time_ms) => {
                self.write_metric(*time_ms);
                self.news.send_replace(News::partial(*time_ms));
                return Ok(());
            }
            Report::Warning(text) => {
                print_message(&format!("warning: {text}"));
                return Ok(());
            }
            Report::Failed(why) => {
                print_message(&format!("warning: {why}; trying again"));
                return Ok(());
            }
        };
        match self.output.format {
            Format::Json => self.output.json(&object)?,
            Format::Plain | Format::Table => line.iter().try_for_each(|line| self.output.line(line))?,
        }
        self.output.flush()
    }

    /// A file that cannot be written does not stop the copying. It gets old, which raises the alert.
    fn write_metric(&self, time_ms: u64) {
        if let Some(path) = &self.args.metrics_file
            && let Err(error) = write_metric(Writer::Follow, path, &self.args.place.target, time_ms)
        {
            print_message(&format!("warning: cannot write {}: {error}", path.display()));
        }
    }
}
