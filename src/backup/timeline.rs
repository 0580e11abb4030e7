//! The moments that a target can restore: those of its backups, and those that files of changes lead to from a backup.
//!
//! Files of changes belong to no backup. Any backup that is made while they are written lies within one of them, and a restore
//! begins there. After a gap, the files go on exactly at a backup. So a gap that does not end with a backup is a lost file.

use super::{
    BackupError, Key, Manifest, Moment, Series, Summary, Target,
    changes::{ChangesFile, FOLDER, LaterChanges},
    series::REQUESTS_AT_ONCE,
};
use futures_util::{TryStreamExt as _, stream};
use meridian_base::key::Version;
use meridian_client::Time;
use std::collections::BTreeMap;

const END: Moment = Moment { time_ms: u64::MAX, version: Version::MAX };

/// The backups and the changes in a target.
#[derive(Debug)]
pub struct Timeline {
    /// The backups.
    pub series: Series,
    /// With their sizes, the oldest first.
    files: BTreeMap<ChangesFile, u64>,
}

/// A time of which every moment can be restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Period {
    /// Its first moment, which is that of a backup.
    pub from: Moment,
    /// Its last moment.
    pub to: Moment,
    /// The size of its files of changes.
    pub bytes: u64,
}

impl Timeline {
    /// Lists the backups and the changes in a target.
    ///
    /// # Errors
    /// As [`Series::read`].
    pub async fn read(target: &Target) -> Result<Self, BackupError> {
        // In this order, the backup at the end of each gap is known.
        let files = target.files(FOLDER).await?;
        let files = files.into_iter().filter_map(|(path, bytes)| Some((ChangesFile::of_path(&path)?, bytes))).collect();
        Ok(Self { series: Series::read(target).await?, files })
    }

    /// Goes from one moment through the files, until a gap or the version `until`. Returns the moment that is reached, and
    /// the files that have later versions than `from`.
    fn walk(&self, from: Moment, until: Version) -> (Moment, Vec<ChangesFile>) {
        let (mut reached, mut needed) = (from, Vec::new());
        for file in self.files.keys() {
            if reached.version > until {
                break;
            }
            if reached.reaches(file.from) {
                needed.extend((reached.version < file.to.version.min(until)).then_some(*file));
                reached = reached.joined(file.to);
            }
        }
        (reached, needed)
    }

    /// The times that were followed, the oldest first.
    #[must_use]
    pub fn periods(&self) -> Vec<Period> {
        let mut backups: Vec<&Summary> = self.series.complete.iter().collect();
        backups.sort_by_key(|backup| backup.moment());
        let mut periods: Vec<Period> = Vec::new();
        for backup in backups {
            let from = backup.moment();
            if periods.last().is_some_and(|last| last.to.reaches(from)) {
                continue;
            }
            let to = self.walk(from, END.version).0;
            if to != from {
                let own = self.files.iter().filter(|(file, _)| to.reaches(file.to) && !from.reaches(file.to));
                periods.push(Period { from, to, bytes: own.map(|(_, bytes)| bytes).sum() });
            }
        }
        periods
    }

    /// The latest moment that can be restored.
    ///
    /// # Errors
    /// As [`Series::newest`].
    pub fn newest(&self) -> Result<Moment, BackupError> {
        Ok(self.walk(self.series.newest(None)?.moment(), END.version).0)
    }

    /// The end of the last file of changes.
    pub(crate) fn followed_until(&self) -> Option<Moment> {
        self.files.keys().map(|file| file.to).max()
    }

    /// The latest backup from which the files of changes lead to their end.
    pub(crate) fn followed_from(&self) -> Option<&Summary> {
        let until = self.followed_until()?;
        let before = self.series.complete.iter().filter(|backup| until.reaches(backup.moment()));
        before
            .max_by_key(|backup| backup.moment())
            .filter(|backup| self.walk(backup.moment(), END.version).0.reaches(until))
    }

    /// The backup from which to restore a time.
    fn base(&self, at: Option<Time>) -> Result<&Summary, BackupError> {
        let newest = self.series.newest(at.map(Time::unix_ms))?;
        let Some(at) = at.filter(|at| newest.version > at.version()) else { return Ok(newest) };
        // It has later writes: of the same millisecond, or of a node whose clock is ahead.
        let earlier = self.series.complete.iter().filter(|backup| backup.version <= at.version());
        let earlier = earlier.filter(|backup| backup.time_ms <= newest.time_ms).max_by_key(|backup| backup.moment());
        Ok(earlier
            .filter(|backup| self.walk(backup.moment(), END.version).0.reaches(newest.moment()))
            .unwrap_or(newest))
    }

    /// The latest moment up to `at` that the files lead to from a backup, and the files that are needed for it.
    fn plan(&self, base: &Summary, at: Option<Time>) -> Result<(Moment, Vec<ChangesFile>), BackupError> {
        let from = base.moment();
        let wanted = at.map_or(END, |at| Moment { time_ms: at.unix_ms(), version: at.version() });
        if from.time_ms > wanted.time_ms && from.version > wanted.version {
            return Err(BackupError::NotFound(format!("the backup {} is newer than that time", base.id)));
        }
        let (reached, needed) = self.walk(from, wanted.version);
        let stops_early = reached.version < wanted.version && reached.time_ms < wanted.time_ms;
        if let Some(next) = self.files.keys().find(|file| stops_early && !reached.reaches(file.from))
            && !self.series.complete.iter().any(|backup| {
                let moment = backup.moment();
                !reached.reaches(moment) && next.from.reaches(moment)
            })
        {
            let why = format!("the file before it is missing; restore --id {} --at {}", base.id, reached.version);
            return Err(BackupError::damaged(&next.path(), why));
        }
        let moment =
            Moment { time_ms: reached.time_ms.min(wanted.time_ms), version: reached.version.min(wanted.version) };
        Ok((moment.joined(from), needed))
    }

    /// Opens the latest moment up to `at`: a backup, and the changes after it. With `id` it begins with that backup, and
    /// has changes only if there is an `at`, too.
    ///
    /// # Errors
    /// As [`Series::newest`] and [`Series::open`], and when a file of changes is missing.
    pub async fn open(
        &self,
        target: &Target,
        (id, at): (Option<&str>, Option<Time>),
        key: Option<&Key>,
    ) -> Result<Manifest, BackupError> {
        let base = if let Some(id) = id { id } else { &self.base(at)?.id };
        let mut manifest = self.series.open(target, base, key).await?;
        if id.is_some() && at.is_none() {
            return Ok(manifest);
        }
        let (moment, files) = self.plan(&manifest.summary, at)?;
        let changes = LaterChanges { files: files.into(), since: manifest.summary.version, until: moment.version };
        for saved in &mut manifest.content.keyspaces {
            saved.changes = Some(changes.clone());
        }
        manifest.followed = Some(moment).filter(|moment| *moment != manifest.summary.moment());
        Ok(manifest)
    }

    /// Removes the backups that are more than `keep_ms` older than the newest one, unless a later one builds on them, and
    /// the changes before the oldest one that stays. Returns the ids of the removed backups.
    ///
    /// # Errors
    /// When the target fails.
    pub async fn remove_outdated(&self, target: &Target, keep_ms: u64) -> Result<Vec<&str>, BackupError> {
        let removed = self.series.remove_outdated(target, keep_ms).await?;
        let staying = self.series.complete.iter().filter(|backup| !removed.contains(&&*backup.id));
        if let Some(oldest) = staying.map(Summary::moment).min() {
            let files =
                stream::iter(self.files.keys().filter(|file| oldest.reaches(file.to)).map(|file| Ok(file.path())));
            files.try_for_each_concurrent(REQUESTS_AT_ONCE, |path| async move { target.remove(&path).await }).await?;
        }
        Ok(removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::version_at;

    /// A time, and the time of the last write before it.
    fn moment((time_ms, written_ms): (u64, u64)) -> Moment {
        Moment { time_ms, version: version_at(written_ms) }
    }

    /// Followed from 10 to 50, with a backup at 25 and no writes from 28 to 45. After a gap, followed from 70 to 80.
    fn timeline() -> Timeline {
        let mut series = Series::default();
        for Moment { time_ms, version } in [(10, 9), (25, 26), (70, 60)].map(moment) {
            series.complete.push(Summary { id: time_ms.to_string(), time_ms, version, ..Summary::default() });
        }
        let runs = [&[(10, 9), (20, 19), (30, 28), (40, 28), (50, 45)][..], &[(70, 60), (80, 79)]];
        let file = |ends: &[(u64, u64)]| (ChangesFile { from: moment(ends[0]), to: moment(ends[1]) }, 1);
        Timeline { series, files: runs.iter().flat_map(|run| run.windows(2)).map(file).collect() }
    }

    /// The backup, the time and the number of files with which a time is restored.
    fn plan(timeline: &Timeline, at_ms: u64) -> Option<(u64, u64, usize)> {
        let at = Some(Time::from_unix_ms(at_ms));
        let base = timeline.base(at).ok()?;
        timeline.plan(base, at).ok().map(|(moment, files)| (base.time_ms, moment.time_ms, files.len()))
    }

    #[test]
    fn a_time_is_restored_from_the_last_backup_before_it_and_a_gap_from_its_beginning() {
        let timeline = timeline();
        let planned = [9, 15, 25, 35, 60, 75, 99].map(|at_ms| plan(&timeline, at_ms));
        let expected = [(10, 15, 1), (10, 25, 2), (25, 35, 2), (25, 50, 2), (70, 75, 1), (70, 80, 1)].map(Some);
        assert_eq!((planned[0], &planned[1..]), (None, &expected[..]));
        let periods =
            timeline.periods().into_iter().map(|period| (period.from.time_ms, period.to.time_ms, period.bytes));
        assert_eq!(periods.collect::<Vec<_>>(), [(10, 50, 4), (70, 80, 1)]);
    }

    #[test]
    fn a_lost_file_is_not_taken_for_a_gap() {
        let mut timeline = timeline();
        timeline.files.retain(|file, _| file.to.time_ms != 40);
        assert_eq!([27, 35, 49, 75].map(|at_ms| plan(&timeline, at_ms).is_some()), [true, false, false, true]);
    }
}
