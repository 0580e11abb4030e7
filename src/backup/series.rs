//! The backups in a target. Each has a folder, named after the time at which it was begun.
//!
//! Invariant: a backup that cannot be read is listed as such, and fails nothing that does not need it.

use super::{BackupError, Fault, Key, Manifest, Summary, Target, manifest::decode_summary};
use chrono::{DateTime, NaiveDateTime};
use futures_util::{StreamExt as _, stream};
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

pub(crate) fn id_at(ms: u64) -> String {
    DateTime::from_timestamp_millis(ms as i64).unwrap_or_default().format(ID_FORMAT).to_string()
}

/// The backups in a target. Each list has the oldest first.
#[derive(Clone, Debug, Default)]
pub struct Series {
    /// Those with a manifest. [`Series::fault_of`] tells whether they have their files, too.
    pub complete: Vec<Summary>,
    /// The ids of those without a manifest: they are being made, or were interrupted.
    pub incomplete: Vec<String>,
    /// The ids of those whose manifest is not as it was written, each with the reason.
    pub damaged: Vec<(String, String)>,
    /// The ids of those whose manifest the target refuses to give, each with the reason. They may be whole, as in an archive.
    pub unreadable: Vec<(String, String)>,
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
            let (files, path) = (target.files(&id).await, manifest_path(&id));
            let has_manifest = files.as_ref().is_ok_and(|files| files.contains_key(&path));
            (id, files, if has_manifest { Some(target.get(&path).await) } else { None })
        });
        let (mut folders, mut series) = (folders.buffered(REQUESTS_AT_ONCE), Self::default());
        while let Some((id, files, manifest)) = folders.next().await {
            let files = match files {
                Ok(files) => files,
                Err(error) => {
                    // Only this folder is to blame if the target still answers.
                    target.folders().await?;
                    series.unreadable.push((id, format!("its folder cannot be listed: {error}")));
                    continue;
                }
            };
            match manifest.map(|bytes| bytes.map(|bytes| decode_summary(&manifest_path(&id), &bytes))) {
                None if files.is_empty() => {}
                None => series.incomplete.push(id),
                Some(Err(error)) => series.unreadable.push((id, Fault::of(error)?.why)),
                Some(Ok(Err(error))) => series.damaged.push((id, Fault::of(error)?.why)),
                Some(Ok(Ok((summary, _)))) if summary.id == id => series.complete.push(summary),
                Some(Ok(Ok((summary, _)))) => {
                    series.damaged.push((id, format!("its folder must be named {}", summary.id)));
                }
            }
            series.files.extend(files);
        }
        Ok(series)
    }

    /// The backups whose manifest is damaged or unreadable, each with the reason.
    pub fn unusable(&self) -> impl Iterator<Item = &(String, String)> {
        self.damaged.iter().chain(&self.unreadable)
    }

    /// The id of the backup with the latest moment, or of the last one up to `until_ms`.
    ///
    /// # Errors
    /// When there is none. Also when that one may be damaged: nobody should get an older one without asking for it.
    pub fn newest(&self, until_ms: Option<u64>) -> Result<&Summary, BackupError> {
        let until = until_ms.unwrap_or(u64::MAX);
        let newest = self.complete.iter().filter(|backup| backup.time_ms <= until).max_by_key(|backup| backup.time_ms);
        let is_newer = |id: &str| newest.is_none_or(|newest| *newest.id < *id) && begun_ms(id) <= Some(until);
        if let Some((id, why)) = self.unusable().filter(|(id, _)| is_newer(id)).max() {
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
        self.with_all_files(self.manifest(target, id, key).await?)
    }

    pub(crate) async fn open_at(
        &self,
        target: &Target,
        path: &str,
        key: Option<&Key>,
    ) -> Result<Manifest, BackupError> {
        self.with_all_files(Manifest::decode(path, &target.get(path).await?, key)?)
    }

    /// Reads the manifest of a backup, and checks no other file.
    pub(crate) async fn manifest(&self, target: &Target, id: &str, key: Option<&Key>) -> Result<Manifest, BackupError> {
        let path = manifest_path(id);
        if !self.files.contains_key(&path) && self.unreadable.iter().all(|(other, _)| other != id) {
            return Err(BackupError::NotFound(format!("the target has no complete backup {id:?}")));
        }
        Manifest::decode(&path, &target.get(&path).await?, key)
    }

    fn with_all_files(&self, manifest: Manifest) -> Result<Manifest, BackupError> {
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

    /// A file that a backup needs, and that is missing or has another size. No file of rows is read. Without the key of the
    /// backup, only the sizes of the folders that it builds on are compared.
    ///
    /// # Errors
    /// When the target fails.
    pub async fn fault_of(
        &self,
        target: &Target,
        backup: &Summary,
        key: Option<&Key>,
    ) -> Result<Option<Fault>, BackupError> {
        let key = key.filter(|key| backup.key.as_ref() == Some(&key.id));
        if backup.key.is_some() == key.is_some() {
            return self.open(target, &backup.id, key).await.err().map(Fault::of).transpose();
        }
        let chain = self.complete.iter().filter(|other| other.full == backup.full && other.id <= backup.id);
        // The manifest of the full backup is not needed, but its rows are.
        let is_full_known = self.unreadable.iter().any(|(id, _)| *id == backup.full)
            || self.complete.iter().any(|other| other.id == backup.full);
        let mut least =
            chain.map(|other| (&other.id, other.bytes)).chain((!is_full_known).then_some((&backup.full, 1)));
        let short = least.find(|(id, bytes)| self.bytes_of(id) < *bytes);
        Ok(short.map(|(id, _)| Fault { path: id.clone(), why: "files of rows are missing or cut".to_owned() }))
    }

    /// The latest backup that has all rows, as far as [`Series::fault_of`] can tell.
    ///
    /// # Errors
    /// When the target fails.
    pub async fn newest_whole(&self, target: &Target, key: Option<&Key>) -> Result<Option<&Summary>, BackupError> {
        let mut backups: Vec<&Summary> = self.complete.iter().filter(|backup| !backup.is_partial).collect();
        backups.sort_by_key(|backup| backup.time_ms);
        for backup in backups.into_iter().rev() {
            if self.fault_of(target, backup, key).await?.is_none() {
                return Ok(Some(backup));
            }
        }
        Ok(None)
    }

    /// The files of rows in the folder of a backup, with their sizes.
    pub(crate) fn rows_files<'a>(&'a self, id: &'a str) -> impl Iterator<Item = (&'a String, &'a u64)> {
        let files = self.files.range(id.to_owned()..).take_while(move |(path, _)| path.starts_with(id));
        files.filter(|(path, _)| path.ends_with(".rows"))
    }

    /// The size of these files.
    pub(crate) fn bytes_of(&self, id: &str) -> u64 {
        self.rows_files(id).map(|(_, bytes)| bytes).sum()
    }

    /// The id for a backup that begins now. It is above all others, even if the clock has gone back.
    pub(crate) fn next_id(&self, now_ms: u64) -> String {
        let listed = self.files.keys().next_back().and_then(|path| begun_ms(path.split('/').next()?));
        let last = listed.max(self.unreadable.last().and_then(|(id, _)| begun_ms(id)));
        id_at(last.map_or(now_ms, |last| now_ms.max(last + 1)))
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
    fn a_damaged_backup_is_not_skipped_silently() {
        let series = Series { damaged: vec![(id_at(45), "why".to_owned())], ..series() };
        let newest = |until| series.newest(until).map(|backup| backup.time_ms).ok();
        assert_eq!([None, Some(49), Some(44), Some(9)].map(newest), [Some(50), None, Some(40), None]);
    }
}
