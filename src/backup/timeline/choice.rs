//! Chooses the backup and the changes for a restore or a check, in a target that may have damage or several keys.
//!
//! Invariants:
//! * a file that the moment does not need fails nothing;
//! * damage never leads to an earlier moment. Only a key does, and a warning says so.

use super::{END, Timeline, moment_of};
use crate::{
    BackupError, Key, Manifest, Summary, Target,
    changes::ChangesFile,
    loss::Fault,
    series::{REQUESTS_AT_ONCE, begun_ms, manifest_path},
};
use futures_util::{StreamExt as _, TryStreamExt as _, future::ok, stream};
use meridian_client::Time;
use std::collections::BTreeSet;

/// What to restore or to check.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wanted<'a> {
    /// The backup to begin with. It gets later changes only if there is an `at`, too.
    pub id: Option<&'a str>,
    /// The latest moment up to this time. `None`: the latest of all.
    pub at: Option<Time>,
    /// The keyspaces. Empty: all.
    pub keyspaces: &'a [String],
    /// The key.
    pub key: Option<&'a Key>,
}

/// A moment that was opened. None of its files of rows was checked yet.
#[derive(Debug)]
pub struct Chosen {
    /// It has only the wanted keyspaces.
    pub manifest: Manifest,
    /// What was passed over, a sentence each.
    pub warnings: Vec<String>,
}

impl Timeline {
    /// Opens the wanted moment, or the latest one before it that the key opens.
    ///
    /// # Errors
    /// When there is no such backup or keyspace, no backup has this key, or a manifest that is needed cannot be used.
    pub async fn choose(&self, target: &Target, wanted: Wanted<'_>) -> Result<Chosen, BackupError> {
        let Wanted { id, at, key, .. } = wanted;
        let base = if let Some(id) = id { id } else { &self.base_for(at, key)?.id };
        let (mut manifest, mut warnings) = (self.series.manifest(target, base, key).await?, Vec::new());
        if id.is_none() || at.is_some() {
            self.check_listed()?;
            let opened = self.opened_by(target, &manifest.summary, wanted).await?;
            if opened.is_some() {
                warnings.push("later changes have another key; the newest moment before them is used".to_owned());
            }
            opened.as_ref().unwrap_or(self).plan(&manifest.summary, at)?.apply_to(&mut manifest);
        }
        if id.is_none() {
            warnings.extend(self.other_keys(&manifest, wanted)?);
            warnings.extend(self.without_manifest(&manifest, at)?);
        }
        self.keep_wanted(target, &mut manifest, wanted).await?;
        Ok(Chosen { manifest, warnings })
    }

    /// The backup from which to restore a time with this key. If none has the key, one that tells what is wrong with it.
    fn base_for(&self, at: Option<Time>, key: Option<&Key>) -> Result<&Summary, BackupError> {
        let own = self.base_among(at, |backup| backup.key.as_ref() == key.map(|key| &key.id));
        own.map_or_else(|| self.series.newest(at.map(Time::unix_ms)), Ok)
    }

    /// This timeline with only the changes that the key opens, if others make it end earlier. A file of changes does not
    /// name its key. So each is read, but only in a target whose backups have several keys.
    async fn opened_by(
        &self,
        target: &Target,
        base: &Summary,
        wanted: Wanted<'_>,
    ) -> Result<Option<Self>, BackupError> {
        if self.series.complete.iter().all(|backup| backup.key == base.key) {
            return Ok(None);
        }
        let if_foreign = |file: ChangesFile| async move {
            match target.get(&file.path()).await {
                Ok(bytes) => Ok(file.has_other_key(bytes, wanted.key).then_some(file)),
                Err(error) => Fault::of(error).map(|_| None),
            }
        };
        let plan = self.plan(base, wanted.at)?;
        let foreign = stream::iter(plan.files).map(if_foreign).buffered(REQUESTS_AT_ONCE);
        let foreign: BTreeSet<ChangesFile> = foreign.try_filter_map(ok).try_collect().await?;
        let mut own = self.clone();
        own.files.retain(|file, _| !foreign.contains(file));
        let reached = own.walk(base.moment(), plan.moment.version).0;
        own.files.retain(|file, _| reached.reaches(file.from));
        let goes_on = |file: &ChangesFile| reached.reaches(file.from) && reached.version < file.to.version;
        Ok((reached.version < plan.moment.version && foreign.iter().any(goes_on)).then_some(own))
    }

    /// The warning about a newer backup with another key.
    fn other_keys(&self, manifest: &Manifest, wanted: Wanted<'_>) -> Result<Option<String>, BackupError> {
        let newest = self.base_among(wanted.at, |_| true).filter(|newest| newest.key != manifest.summary.key);
        let Some(Summary { id, key, time_ms, .. }) = newest else { return Ok(None) };
        // Somebody has more likely forgotten the key than wants rows from the time before there was one.
        if wanted.key.is_none() && manifest.moment().time_ms < *time_ms {
            return Err(BackupError::Usage(format!(
                "the backup {id} is encrypted: add --key FILE, or choose the last one without a key with --id {}",
                manifest.summary.id
            )));
        }
        let how = match (key, wanted.key) {
            (None, _) => "is not encrypted",
            (Some(_), None) => "is encrypted",
            (Some(_), Some(_)) => "has another key",
        };
        let with = if wanted.key.is_some() { "with this key" } else { "without a key" };
        Ok(Some(format!("the newer backup {id} {how}; the newest moment that opens {with} is used")))
    }

    /// The warnings about newer backups without a usable manifest. Fails if one of them may have a better moment.
    fn without_manifest(&self, manifest: &Manifest, at: Option<Time>) -> Result<Vec<String>, BackupError> {
        let (base, moment, wanted) = (&manifest.summary.id, manifest.moment(), at.map_or(END, moment_of));
        let is_newer = |id: &String| base < id && begun_ms(id) <= Some(wanted.time_ms);
        let is_exact = moment.version >= wanted.version || moment.time_ms >= wanted.time_ms;
        let is_passed = |id: &String| is_exact || begun_ms(id) <= Some(moment.time_ms);
        let refuse = |id: &str, why: &str| {
            let at = manifest.followed.map_or_else(String::new, |moment| format!(" --at {}", moment.version));
            Err(BackupError::damaged(&manifest_path(id), format!("{why}; choose an older backup with --id {base}{at}")))
        };
        let mut warnings = Vec::new();
        for (id, why) in self.series.unusable().filter(|(id, _)| is_newer(id)) {
            if !is_passed(id) {
                return refuse(id, why);
            }
            let error = BackupError::damaged(&manifest_path(id), why);
            warnings.push(format!("{error}; an older backup and the changes after it are used instead"));
        }
        for id in self.series.incomplete.iter().rev().filter(|id| is_newer(id) && !is_passed(id)) {
            // Changes that go on after it show that it was complete, and has ended a gap.
            let begun_ms = begun_ms(id).unwrap_or_default();
            if self.files.keys().any(|file| (begun_ms..=wanted.time_ms).contains(&file.from.time_ms)) {
                return refuse(id, "it is missing");
            }
            warnings.push(format!(
                "the newer backup {id} has no manifest: it is being made, was interrupted, or has lost that file"
            ));
        }
        Ok(warnings)
    }

    /// Takes the keyspaces that are not wanted out of a manifest. Fails if it lacks one that is.
    async fn keep_wanted(
        &self,
        target: &Target,
        manifest: &mut Manifest,
        wanted: Wanted<'_>,
    ) -> Result<(), BackupError> {
        if let Some(name) = wanted.keyspaces.iter().find(|name| manifest.keyspace(name).is_none()) {
            let hint = self.options_for(target, name, wanted.key).await?;
            let hint = hint.map_or_else(String::new, |options| format!("; the last backup with it: {options}"));
            return Err(BackupError::NotFound(format!("{}{hint}", manifest.lacks(name))));
        }
        if !wanted.keyspaces.is_empty() {
            manifest.content.keyspaces.retain(|saved| wanted.keyspaces.contains(&saved.shape.name));
            manifest.content.missing.retain(|missing| wanted.keyspaces.contains(&missing.keyspace));
        }
        Ok(())
    }

    /// The options that choose the latest moment with this keyspace.
    async fn options_for(&self, target: &Target, name: &str, key: Option<&Key>) -> Result<Option<String>, BackupError> {
        for backup in self.series.complete.iter().rev() {
            match self.series.manifest(target, &backup.id, key).await {
                Ok(manifest) if manifest.keyspace(name).is_some() => {
                    let last = self.walk(backup.moment(), END.version).0.version;
                    let at = if last > backup.version { format!(" --at {last}") } else { String::new() };
                    return Ok(Some(format!("--id {}{at}", backup.id)));
                }
                Err(error @ BackupError::Store(_)) => return Err(error),
                // It lacks the keyspace, is damaged, or has another key.
                _ => {}
            }
        }
        Ok(None)
    }
}
