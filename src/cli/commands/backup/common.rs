//! The options and the output that several commands about backups share.

use crate::{
    amounts::patience, commands::etcd::snapshot, failure::Failure, options::Options, output::print_message, past,
    remote::Remote, row_end::utc_text,
};
use clap::Args;
use meridian_backup::{BackupError, Chosen, Connected, Key, Manifest, Summary, Target, Timeline, Wanted, shell_word};
use meridian_client::Time;
use meridian_node::config::units;
use serde_json::{Value, json};
use std::{path::PathBuf, time::Duration};

/// How long `list` retries a request to a store. Monitoring calls it, and needs an answer soon.
pub(super) const LIST_PATIENCE: Duration = Duration::from_secs(10);
/// The same for `verify`, which may have read for hours when an outage begins.
pub(super) const VERIFY_PATIENCE: Duration = Duration::from_secs(60);

/// Where backups are, and their key.
#[derive(Args, Debug)]
pub(super) struct Place {
    /// A folder, or s3://BUCKET/PATH with the credentials in AWS_* (see docs/operate/backup.md)
    pub(super) target: String,
    /// File with the key that encrypts the backups, made by `openssl rand -hex 32`
    #[arg(long, value_name = "FILE", env = "MERIDIAN_BACKUP_KEY_FILE")]
    key: Option<PathBuf>,
}

impl Place {
    /// The options with which a printed command opens this target and reaches the same cluster, each after a space.
    pub(super) fn further_options(&self, options: &Options) -> String {
        let key = self.key.as_ref().map(|path| format!(" --key {}", shell_word(&path.to_string_lossy())));
        key.unwrap_or_default() + &connection_options(options)
    }

    pub(super) fn key(&self) -> Result<Option<Key>, BackupError> {
        self.key.as_deref().map(Key::read).transpose()
    }

    /// Opens the target for new backups. A missing folder is made.
    pub(super) fn create(&self, effort: &Effort) -> Result<Target, BackupError> {
        open_target(&self.target, true, effort.patience)
    }
}

/// Opens a target, which prints its warnings. With `creates`, a missing folder is made.
pub(super) fn open_target(place: &str, creates: bool, patience: Duration) -> Result<Target, BackupError> {
    if let Some(advice) = snapshot::advice(place) {
        return Err(BackupError::Usage(advice));
    }
    let warn = |text: &str| print_message(&format!("warning: {text}"));
    let target = Target::open(place, creates)?.with_patience(patience, warn);
    if let Some(text) = target.warning() {
        warn(&text);
    }
    Ok(target)
}

/// A target as the cluster knows it. The name of a folder does not depend on the working directory.
pub(super) fn target_name(place: &str) -> String {
    let path = std::path::absolute(place).ok().filter(|_| !place.contains("://"));
    path.map_or_else(|| place.to_owned(), |path| path.display().to_string())
}

/// The options that let a printed command reach the same cluster, each after a space.
pub(crate) fn connection_options(options: &Options) -> String {
    let endpoints = options.given.endpoints.then(|| format!("--endpoints {}", options.endpoints.join(",")));
    let quoted = |option: String| option.split_once(' ').map(|(name, value)| format!(" {name} {}", shell_word(value)));
    endpoints.into_iter().chain(options.connection()).filter_map(quoted).collect()
}

/// One of the moments in a target.
#[derive(Args, Debug)]
pub struct Choice {
    #[command(flatten)]
    pub(super) place: Place,
    /// The last moment up to this time that was backed up or followed: 2026-12-23T06:00:00Z, -2h, or a version; by default the newest
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = past::time)]
    at: Option<Time>,
    /// The backup with this id, as `meridian backup list` prints it; without later changes, unless --at is given
    #[arg(long)]
    id: Option<String>,
}

/// The moment that was chosen.
pub(super) struct Opened {
    pub(super) target: Target,
    pub(super) timeline: Timeline,
    pub(super) manifest: Manifest,
    pub(super) key: Option<Key>,
    /// They are printed already.
    pub(super) warnings: Vec<String>,
}

impl Choice {
    pub(super) async fn open(&self, keyspaces: &[String], patience: Duration) -> Result<Opened, BackupError> {
        let (key, target) = (self.place.key()?, open_target(&self.place.target, false, patience)?);
        let timeline = Timeline::read(&target).await?;
        let wanted = Wanted { id: self.id.as_deref(), at: self.at, keyspaces, key: key.as_ref() };
        let Chosen { manifest, warnings } = timeline.choose(&target, wanted).await?;
        for warning in &warnings {
            print_message(&format!("warning: {warning}"));
        }
        let moment = manifest.moment();
        if let Some(at) = self.at.filter(|at| moment.time_ms < at.unix_ms() && moment.version < at.version()) {
            let (asked, found) = (utc_text(at.unix_ms()), utc_text(moment.time_ms));
            print_message(&format!("the changes up to {asked} were not followed; the last moment before is {found}"));
        }
        Ok(Opened { target, timeline, manifest, key, warnings })
    }
}

/// How hard a command presses the cluster.
#[derive(Args, Debug)]
pub(super) struct Effort {
    /// Most bytes of rows per second, such as 100MB/s or 20MiB/s
    #[arg(long, value_parser = rate)]
    pub(super) rate: Option<u64>,
    /// How long to repeat a request while the cluster is busy, or a partition or the S3 store does not answer
    #[arg(long, value_name = "DURATION", value_parser = patience, default_value = "1m")]
    pub(super) patience: Duration,
}

impl Effort {
    pub(super) async fn connect(&self, options: &Options) -> Result<Connected, Failure> {
        let client = Remote::connect(options).await?.client().clone();
        Ok(Connected { client, deadline: options.deadline, patience: self.patience })
    }
}

pub(super) fn period(text: &str) -> Result<Duration, String> {
    const YEAR_MS: u64 = 365 * 86_400_000;
    let ms = Some(units::duration_ms(text)?).filter(|ms| (10..=YEAR_MS).contains(ms));
    ms.map(Duration::from_millis).ok_or_else(|| "write a time from 10ms to 365d".to_owned())
}

fn rate(text: &str) -> Result<u64, String> {
    let rate = units::bytes(text.trim().trim_end_matches("/s")).ok().filter(|rate| *rate >= 1_000);
    rate.ok_or_else(|| "write a rate such as 100MB/s, and at least 1KB/s".to_owned())
}

/// The keyspaces that `--keyspace` names; none for all. `MERIDIAN_KEYSPACE` does not count: a variable that was set for other
/// commands must not make a backup smaller.
pub(super) fn keyspaces(options: &Options) -> Vec<String> {
    options.keyspace.split(',').filter(|_| options.given.keyspace).map(|name| name.trim().to_owned()).collect()
}

pub(super) fn kind_of(backup: &Summary) -> &'static str {
    if backup.full == backup.id { "full" } else { "incremental" }
}

/// Says where the rows come from.
pub(super) fn source_of(manifest: &Manifest) -> String {
    format!("backup {}{}", manifest.summary.id, if manifest.followed.is_some() { " with later changes" } else { "" })
}

pub(super) fn json_of(backup: &Summary) -> Value {
    json!({
        "id": backup.id, "kind": kind_of(backup), "full": backup.full, "time": utc_text(backup.time_ms),
        "version": backup.version.to_string(), "rows": backup.rows, "bytes": backup.bytes, "encrypted": backup.key.is_some(),
    })
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Cluster(error) => Self::Api(error),
            BackupError::Usage(text) => Self::Usage(format!("error: {text}")),
            BackupError::NotFound(text) => Self::NotFound(format!("not found: {text}")),
            BackupError::Store(_) | BackupError::Damaged { .. } => Self::Other(error.into()),
        }
    }
}
