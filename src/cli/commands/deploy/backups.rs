//! Scheduled backups: the files that their host needs, and what the cluster is told about the schedule.

use super::{
    fleet::Fleet,
    folder::{ENV_FILE, KEY_FILE, State},
    package::digest,
    plan::{BACKUP_ENV, Files},
    spec::{BACKUP_KEY, Backup, Spec, read_text, variables},
};
use crate::output::print_message;
use anyhow::ensure;
use std::path::{Path, PathBuf};

/// The time between two starts of meridian-backup.timer.
const EVERY: &str = "6h";

/// The file to read for `key_file` or `env_file`. If a path that has worked before is missing, that is the folder's copy.
fn source(fleet: &Fleet, name: &str, path: &Path) -> PathBuf {
    let is_known = fleet.saved.clone().backup_files().any(|(_, known)| known == path);
    match fleet.saved.digests.get(name) {
        Some(digest) if is_known && !path.exists() => fleet.folder.secret(name, digest),
        _ => path.to_owned(),
    }
}

fn read_key(fleet: &Fleet, backup: &Backup) -> anyhow::Result<Option<String>> {
    let Some(path) = &backup.key_file else { return Ok(None) };
    let path = source(fleet, KEY_FILE, path);
    meridian_backup::Key::read(&path)?;
    read_text(&path).map(Some)
}

fn read_variables(fleet: &Fleet, backup: &Backup) -> anyhow::Result<Option<String>> {
    backup.env_file.as_ref().map(|path| variables(&read_text(&source(fleet, ENV_FILE, path))?)).transpose()
}

/// A file that the backups name, and that this machine lacks.
pub(super) fn missing_file(fleet: &Fleet, backup: &Backup) -> Option<PathBuf> {
    let files = [(KEY_FILE, &backup.key_file), (ENV_FILE, &backup.env_file)];
    files.into_iter().find_map(|(name, path)| path.clone().filter(|path| !source(fleet, name, path).exists()))
}

/// The files for backups that a host should have. A missing key must not keep nodes from being started, so without it a host
/// keeps the files of unchanged backups.
pub(super) fn files(fleet: &Fleet, spec: &Spec, at: usize) -> anyhow::Result<Files> {
    let Some(backup) = spec.backup_on(at) else { return Ok(Files::new()) };
    let lacks_files = fleet.survey.facts[at].as_ref().is_ok_and(|facts| facts.written(BACKUP_ENV).is_none());
    if !lacks_files && spec.backup == fleet.saved.spec.backup && missing_file(fleet, backup).is_some() {
        return Ok(Files::new());
    }
    let more = read_variables(fleet, backup)?.unwrap_or_default();
    let mut files = Files::from([(BACKUP_ENV.to_owned(), backup.environment(spec, &more))]);
    files.extend(read_key(fleet, backup)?.map(|key| (BACKUP_KEY.to_owned(), key)));
    Ok(files)
}

/// Copies the key and the variables into the folder, so that a copy of the folder is complete.
pub(super) fn keep_files(fleet: &mut Fleet) -> anyhow::Result<()> {
    let backup = fleet.survey.state.spec.backup.as_ref();
    let Some(backup) = backup.filter(|backup| missing_file(fleet, backup).is_none()) else { return Ok(()) };
    for (name, text) in [(KEY_FILE, read_key(fleet, backup)?), (ENV_FILE, read_variables(fleet, backup)?)] {
        let Some(text) = text else { continue };
        fleet.folder.keep_secret(name, &text)?;
        fleet.survey.state.digests.insert(name.to_owned(), digest(text));
    }
    Ok(())
}

/// Refuses backups without a key after backups with one.
pub(super) fn check_encryption(fleet: &Fleet) -> anyhow::Result<()> {
    let is_plain = fleet.survey.state.spec.backup.as_ref().is_some_and(|backup| backup.key_file.is_none());
    // A folder of release 0.4 has forgotten backups that were turned off, but their key stays on the host.
    let is_on_a_host = fleet.survey.facts.iter().flatten().any(|facts| facts.files.contains_key(BACKUP_KEY));
    let had_key = fleet.saved.latest_backup().map_or(is_on_a_host, |backup| backup.key_file.is_some());
    ensure!(
        !is_plain || !had_key,
        "nothing was changed, because the backups were encrypted, and now have no key; give `backup.key_file` in a --file, \
         or add --no-backup-key"
    );
    Ok(())
}

/// Tells the cluster which backups to expect, so that it warns if they stop. Call this after the units were changed.
pub(super) fn announce(fleet: &mut Fleet) {
    let State { spec, last_backup, .. } = &fleet.survey.state;
    let goes_on =
        |old: &Backup| spec.backup.as_ref().is_some_and(|new| new.target == old.target && (new.follow || !old.follow));
    let earlier = last_backup.iter().chain(&fleet.saved.spec.backup);
    let ended = earlier.filter(|old| !goes_on(old)).map(|old| vec![&*old.target, "--off"]);
    let current = spec.backup.iter().map(|new| vec![&*new.target, "--every", EVERY]);
    for words in ended.chain(current) {
        if let Err(error) = fleet.ask::<serde_json::Value>(&[&["backup", "schedule"], &*words].concat()) {
            print_message(&format!("warning: the cluster learns of its backups at the next `up`: {error:#}"));
            return;
        }
    }
    fleet.survey.state.last_backup = fleet.survey.state.latest_backup().cloned();
}
