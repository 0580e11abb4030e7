//! The backups in a target. Each has a folder, named after the time at which it was begun.
//!
//! Invariant: only the files of backups are removed. Other files and folders in the target are left alone.

use super::{BackupError, Key, Manifest, Summary, Target, manifest::decode_summary};
use chrono::{DateTime, NaiveDateTime};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use std::collections::BTreeMap;

const ID_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
/// Requests to the target that are sent at the same time.
pub(crate) const REQUESTS_AT_ONCE: usize = 16;

pub(crate) fn manifest_path(id: &str) -> String {
    format!("{id}/manifest.json")
}

/// The manifest of an incomplete backup, with the files so far.
pub(crate) fn progress_path(id: &str) -> String {
    format!("{id}/progress.json")
}

/// When the backup with this id was begun. `None`: this is no id.
pub(crate) fn begun_ms(id: &str) -> Option<u64> {
    let ms = NaiveDateTime::parse_from_str(id, ID_FORMAT).ok()?.and_utc().timestamp_millis().try_into().ok()?;
    (id_at(ms) == id).then_some(ms)
}

fn id_at(ms: u64) -> String {
    DateTime::from_timestamp_millis(ms as i64).unwrap_or_default().format(ID_FORMAT).to_string()
}

/// The backups in a target. Each list has the oldest first.
#[derive(Debug, Default)]
pub struct Series {
    /// Those that can be restored.
    pub complete: Vec<Summary>,
    /// The ids of those without a manifest: they are being made, or were interrupted.
    pub incomplete: Vec<String>,
    /// The ids of those whose manifest cannot be read, each with the reason.
    pub damaged: Vec<(String, String)>,
    /// The size of each file.
    files: BTreeMap<String, u64>,
}

impl Series {
    /// Lists the backups in a target.
    ///
    /// # Errors
    /// When the target fails, or a backup has a newer format.
    pub async fn read(target: &Target) -> Result<Self, BackupError> {
        let mut ids = target.folders().await?;
        ids.retain(|id| begun_ms(id).is_some());
        ids.sort();
        let folders = stream::iter(ids).map(|id| async move {
            let (files, path) = (target.files(&id).await?, manifest_path(&id));
            let bytes = if files.contains_key(&path) { Some(target.get(&path).await?) } else { None };
            Ok::<_, BackupError>((id, files, bytes.map(|bytes| decode_summary(&path, &bytes))))
        });
        let (mut folders, mut series) = (folders.buffered(REQUESTS_AT_ONCE), Self::default());
        while let Some((id, files, manifest)) = folders.try_next().await? {
            match manifest {
                None if files.is_empty() => {}
                None => series.incomplete.push(id),
                Some(Ok((summary, _))) if summary.id == id => series.complete.push(summary),
                Some(Ok((summary, _))) => series.damaged.push((id, format!("its folder must be named {}", summary.id))),
                Some(Err(BackupError::Damaged { why, .. })) => series.damaged.push((id, why)),
                Some(Err(error)) => return Err(error),
            }
            series.files.extend(files);
        }
        Ok(series)
    }

    /// The id of the backup with the latest moment, or of the last one up to `until_ms`.
    ///
    /// # Errors
    /// When there is none. Also when that one may be damaged: nobody should get an older one without asking for it.
    pub fn newest(&self, until_ms: Option<u64>) -> Result<&Summary, BackupError> {
        let until = until_ms.unwrap_or(u64::MAX);
        let newest = self.complete.iter().filter(|backup| backup.time_ms <= until).max_by_key(|backup| backup.time_ms);
        let is_newer = |id: &str| newest.is_none_or(|newest| *newest.id < *id) && begun_ms(id) <= Some(until);
        if let Some((id, why)) = self.damaged.iter().rfind(|(id, _)| is_newer(id)) {
            return Err(BackupError::damaged(&manifest_path(id), format!("{why}; choose an older backup with --id")));
        }
        let none = if self.complete.is_empty() {
            "the target has no complete backup"
        } else {
            "all backups are newer than that time"
        };
        newest.ok_or_else(|| BackupError::NotFound(none.to_owned()))
    }

    /// Reads the manifest of a backup, and checks that all its files exist.
    ///
    /// # Errors
    /// When there is no such backup, the key is wrong, or a file is missing or has another size.
    pub async fn open(&self, target: &Target, id: &str, key: Option<&Key>) -> Result<Manifest, BackupError> {
        let path = manifest_path(id);
        if !self.files.contains_key(&path) {
            return Err(BackupError::NotFound(format!("the target has no complete backup {id:?}")));
        }
        self.open_at(target, &path, key).await
    }

    pub(crate) async fn open_at(
        &self,
        target: &Target,
        path: &str,
        key: Option<&Key>,
    ) -> Result<Manifest, BackupError> {
        let manifest = Manifest::decode(path, &target.get(path).await?, key)?;
        for file in manifest.files() {
            let why = match self.files.get(&file.path()) {
                Some(bytes) if *bytes == file.bytes => continue,
                Some(bytes) => format!("it has {bytes} bytes instead of {}", file.bytes),
                None => "it is missing".to_owned(),
            };
            return Err(BackupError::damaged(&file.path(), why));
        }
        Ok(manifest)
    }

    /// The id for a backup that begins now. It is above all others, even if the clock has gone back.
    pub(crate) fn next_id(&self, now_ms: u64) -> String {
        let last = self.files.keys().next_back().and_then(|path| begun_ms(path.split('/').next()?));
        id_at(last.map_or(now_ms, |last| now_ms.max(last + 1)))
    }

    /// The backups that are not needed to go back `keep_ms` from the newest one, the latest first. A full backup and those
    /// that build on it go together, when all of them are older. So the newest always stays.
    fn outdated(&self, keep_ms: u64) -> Vec<&str> {
        let newest_ms = self.complete.iter().map(|backup| backup.time_ms).max().unwrap_or(0);
        let from_ms = newest_ms.saturating_sub(keep_ms);
        let is_needed = |full: &str| self.complete.iter().any(|other| other.full == full && other.time_ms >= from_ms);
        let complete = self.complete.iter().rev().filter(|backup| !is_needed(&backup.full)).map(|backup| &*backup.id);
        // A folder that has lost its manifest can still have files of a backup that stays.
        let first_needed = self.complete.iter().map(|backup| &backup.full).filter(|full| is_needed(full)).min();
        let incomplete = self.incomplete.iter().filter(|id| Some(*id) < first_needed && begun_ms(id) < Some(from_ms));
        complete.chain(incomplete.map(String::as_str)).collect()
    }

    /// Removes the backups that are more than `keep_ms` older than the newest one, unless a later one builds on them.
    /// Returns their ids.
    ///
    /// # Errors
    /// When the target fails. All backups that are still listed as complete can be restored then.
    pub async fn remove_outdated(&self, target: &Target, keep_ms: u64) -> Result<Vec<&str>, BackupError> {
        let outdated = self.outdated(keep_ms);
        for id in &outdated {
            target.remove(&manifest_path(id)).await?;
            target.remove(&progress_path(id)).await?;
            let files =
                self.files.range((*id).to_owned()..).map(|(path, _)| path).take_while(|path| path.starts_with(id));
            let files = stream::iter(files.filter(|path| path.ends_with(".rows")).map(Ok));
            files.try_for_each_concurrent(REQUESTS_AT_ONCE, |path| target.remove(path)).await?;
        }
        Ok(outdated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series() -> Series {
        let backup = |(time_ms, full)| Summary { id: id_at(time_ms), full: id_at(full), time_ms, ..Summary::default() };
        let complete = [(10, 10), (20, 10), (30, 30), (40, 30), (50, 30)].map(backup).to_vec();
        Series { complete, incomplete: [5, 35, 60].map(id_at).to_vec(), ..Series::default() }
    }

    #[test]
    fn a_backup_stays_while_a_needed_one_builds_on_it() {
        let outdated = |keep_ms| series().outdated(keep_ms).into_iter().filter_map(begun_ms).collect::<Vec<_>>();
        assert_eq!(outdated(0), [20, 10, 5]);
        assert_eq!(outdated(30), [5]);
        assert_eq!(outdated(99), [0; 0]);
    }

    #[test]
    fn a_damaged_backup_is_not_skipped_silently() {
        let series = Series { damaged: vec![(id_at(45), "why".to_owned())], ..series() };
        let newest = |until| series.newest(until).map(|backup| backup.time_ms).ok();
        assert_eq!([None, Some(49), Some(44), Some(9)].map(newest), [Some(50), None, Some(40), None]);
    }
}
