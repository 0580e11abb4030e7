//! `meridian backup schedule`, and the reports with which `create` and `follow` tell the cluster of their backups.
//!
//! Invariant: a report never fails a backup. A backup must also work without a placement driver.

use super::common::{keyspaces, period, target_name};
use crate::{
    failure::Failure,
    options::{Format, Options},
    output::{Output, print_message},
    remote::Remote,
};
use clap::{ArgGroup, Args};
use indicatif::HumanDuration;
use meridian_base::error::Error;
use meridian_client::{Admin, Client};
use meridian_proto::v1;
use serde_json::json;
use std::{cell::Cell, time::Duration};

/// Longest time by which a report delays its command.
const REPORT_DEADLINE: Duration = Duration::from_secs(5);

/// Say when the cluster is to expect backups.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("change").required(true))]
pub struct Schedule {
    /// A folder, or s3://BUCKET/PATH; with --off, by default all targets
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    target: Option<String>,
    /// Time between two runs of `backup create`, such as 6h
    #[arg(long, group = "change", requires = "target", value_name = "DURATION", value_parser = period)]
    every: Option<Duration>,
    /// Expect no more backups, neither of `create` nor of `follow`
    #[arg(long, group = "change")]
    off: bool,
}

pub(super) async fn schedule(args: &Schedule, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let admin = Remote::connect(options).await?.admin();
    let target = args.target.as_deref().map(target_name).unwrap_or_default();
    let changed = match args.every {
        Some(every) => admin.schedule_backups(&target, every).await?,
        None => admin.end_backup_schedules(&target).await?,
    };
    match (output.format, args.every) {
        (Format::Json, _) => output.json(&json!({ "changed": changed })),
        (_, Some(every)) => {
            output.line(&format!("the cluster expects a backup in {target} every {}", HumanDuration(every)))
        }
        (_, None) if changed => output.line("the cluster no longer expects these backups"),
        (_, None) => output.line("there is no such schedule"),
    }
}

/// What a command has achieved. The default only announces its schedule.
#[derive(Clone, Debug, Default)]
pub(super) struct News {
    /// The newest whole moment of the target, if the command knows it.
    pub(super) whole_ms: Option<u64>,
    /// Why it has stored no whole moment. Empty: it has.
    pub(super) failure: String,
}

impl News {
    pub(super) const fn success(whole_ms: u64) -> Self {
        Self { whole_ms: Some(whole_ms), failure: String::new() }
    }

    pub(super) fn partial(whole_ms: u64) -> Self {
        Self { whole_ms: Some(whole_ms), failure: "its newest moment lacks rows".to_owned() }
    }

    pub(super) fn of_failure(failure: &Failure) -> Self {
        let text = failure.to_string();
        let first_line = text.lines().next().unwrap_or_default();
        Self { whole_ms: None, failure: first_line.trim_start_matches("error: ").to_owned() }
    }
}

/// Sends the reports of one command.
pub(super) struct Reporter {
    admin: Admin,
    request: v1::ReportBackupRequest,
    has_warned: Cell<bool>,
}

impl Reporter {
    /// For `create`, which runs this often if it has a schedule.
    pub(super) fn of_create(client: &Client, target: &str, options: &Options, every: Option<Duration>) -> Self {
        let request = v1::ReportBackupRequest {
            target: target_name(target),
            every_ms: every.map_or(0, |every| every.as_millis() as u64),
            has_all_keyspaces: keyspaces(options).is_empty(),
            ..Default::default()
        };
        let admin = client.admin().sharing_connection().within(REPORT_DEADLINE);
        Self { admin, request, has_warned: Cell::new(false) }
    }

    /// For `follow`, which reports this often.
    pub(super) fn of_follow(client: &Client, target: &str, options: &Options, every: Duration) -> Self {
        let mut reporter = Self::of_create(client, target, options, Some(every));
        reporter.request.follows = true;
        reporter
    }

    pub(super) async fn tell(&self, News { whole_ms, failure }: News) {
        let is_scheduled = self.request.every_ms > 0;
        if !is_scheduled && whole_ms.is_none() {
            return;
        }
        let request = v1::ReportBackupRequest { newest_whole_unix_ms: whole_ms, failure, ..self.request.clone() };
        let Err(error) = self.admin.report_backup(request).await.map_err(Error::from) else { return };
        if is_scheduled && !self.has_warned.replace(true) {
            print_message(&format!("note: the cluster was not told of this backup: {}", error.message));
        }
    }
}
