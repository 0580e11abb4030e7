//! The method `Admin.ReportBackup`, and what the status, the doctor and the console say about backups.
//!
//! Invariant: only users who may read every keyspace report targets or see them. So a tenant cannot silence a warning.

use crate::{access::Sender, effect::everywhere};
use chrono::{DateTime, SecondsFormat};
use meridian_base::error::{Error, ErrorKind};
use meridian_node::{Node, map_where};
use meridian_placement::{
    Command, Map, Reply,
    backups::{BackupTarget, ReportBackup, Schedule, shell_word},
    diagnosis::{Finding, Kind, duration_text},
};
use meridian_proto::v1;
use tokio::time::Instant;

/// Most bytes of a target.
const TEXT_BYTES_MAX: usize = 1_024;
/// Most characters of a failure that are kept.
const FAILURE_CHARS_MAX: usize = 300;

pub(super) fn reads_everything(map: &Map, sender: &Sender) -> bool {
    map.keyspaces().values().all(|keyspace| keyspace.is_internal() || sender.reads_all(&keyspace.name))
}

/// Checks a text that will be shown as a word of a command.
pub(super) fn check_word(field: &'static str, text: &str) -> Result<(), Error> {
    if text.len() > TEXT_BYTES_MAX || text.starts_with('-') || text.contains(|c: char| c.is_control() || c == '`') {
        let rule =
            format!("has at most {TEXT_BYTES_MAX} bytes, no control character or \"`\", and no \"-\" at its beginning");
        return Err(Error::field(field, rule));
    }
    Ok(())
}

/// Executes a command, and waits a little until the policies in this node's map have changed. Returns whether they do.
pub(super) async fn change_policies(node: &Node, command: &Command, deadline: Instant) -> Result<bool, Error> {
    let before = node.routing().map();
    let changed = node.driver().execute(command, deadline).await? == Reply::Reported { changed: true };
    map_where(node, deadline, |map| !changed || map.policies() != before.policies()).await;
    Ok(changed)
}

pub(super) async fn report(
    node: &Node,
    sender: &Sender,
    request: v1::ReportBackupRequest,
    deadline: Instant,
) -> Result<v1::ReportBackupReply, Error> {
    if !reads_everything(&node.routing().map(), sender) {
        let message = "only a user who may read every keyspace can report backups to the cluster";
        return Err(Error::new(ErrorKind::PermissionDenied, message));
    }
    check_word("target", &request.target)?;
    if request.target.is_empty() && !request.ends_schedules {
        return Err(Error::field("target", "is empty"));
    }
    let trimmed = request.target.trim_end_matches('/');
    let failure = request.failure.chars().map(|c| if c.is_control() { ' ' } else { c });
    let report = ReportBackup {
        target: if trimmed.is_empty() { &request.target } else { trimmed }.to_owned(),
        follows: request.follows,
        every_ms: request.every_ms,
        newest_whole_ms: request.newest_whole_unix_ms,
        has_all_keyspaces: request.has_all_keyspaces,
        failure: failure.take(FAILURE_CHARS_MAX).collect(),
        ends_schedules: request.ends_schedules,
        wall_ms: node.now_ms(),
    };
    let changed = change_policies(node, &Command::ReportBackup(report), deadline).await?;
    // A follower reports again and again, and must not wait for a slow node each time.
    if changed && !request.follows {
        everywhere(node, deadline).await;
    }
    Ok(v1::ReportBackupReply { changed })
}

/// A time in milliseconds since 1970, as `--at` reads it.
pub(super) fn utc_text(unix_ms: u64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms.cast_signed()).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// The target with the newest whole moment, if the sender may know it.
pub(crate) fn newest_target<'a>(map: &'a Map, sender: &Sender) -> Option<&'a str> {
    map.policies().newest_backup().filter(|_| reads_everything(map, sender)).map(|(target, _)| target)
}

/// The newest whole moment, for people.
pub(super) fn newest_text(map: &Map, sender: &Sender, now_ms: u64) -> String {
    let Some((_, ms)) = map.policies().newest_backup() else {
        return "none is known".to_owned();
    };
    let place = newest_target(map, sender).map_or_else(String::new, |target| format!(", in {target}"));
    format!("{} ({} ago){place}", utc_text(ms), duration_text(now_ms.saturating_sub(ms)))
}

fn seen<'a>(map: &'a Map, sender: &Sender) -> impl Iterator<Item = (&'a String, &'a BackupTarget)> + use<'a> {
    reads_everything(map, sender).then(|| map.policies().backups()).into_iter().flatten()
}

pub(super) fn targets(map: &Map, sender: &Sender, now_ms: u64) -> Vec<v1::BackupTarget> {
    let described = seen(map, sender).map(|(target, known)| v1::BackupTarget {
        target: target.clone(),
        newest_whole_unix_ms: known.newest_whole_ms,
        has_all_keyspaces: known.has_all_keyspaces,
        create_every_ms: known.create.as_ref().map_or(0, |schedule| schedule.every_ms),
        follow_every_ms: known.follow.as_ref().map_or(0, |schedule| schedule.every_ms),
        is_late: known.late(now_ms).next().is_some(),
    });
    described.collect()
}

/// A warning for each scheduled command that has stopped or fails.
pub(super) fn findings(map: &Map, sender: &Sender, now_ms: u64) -> Vec<Finding> {
    let mut found = Vec::new();
    for (target, known) in seen(map, sender) {
        for (command, Schedule { since_ms, failure, .. }) in known.late(now_ms) {
            let state = match failure.is_empty() {
                true => format!("has stored nothing since {}", utc_text(*since_ms)),
                false => format!("fails: {failure}"),
            };
            let off = format!("`meridian backup schedule {} --off`", shell_word(target));
            let what = format!("`backup {command}` to {target} {state}");
            let action = format!("Look at the log of its unit or job. If it is no longer wanted, run {off}");
            let details = match known.newest_whole_ms {
                0 => "No whole backup is known there".to_owned(),
                ms => format!("The newest whole moment there is {}", utc_text(ms)),
            };
            found.push(Kind::BackupLate.finding(what, action, details));
        }
    }
    found
}
