//! The moments that a target can restore: those of its backups, and those that files of changes lead to from a backup.
//!
//! Files of changes belong to no backup. Any backup that is made while they are written lies within one of them, and a restore
//! begins there. After a gap, the files go on exactly at a backup. So a gap that does not end with a backup is a lost file.
//!
//! | module | job |
//! |---|---|
//! | `choice` | opens a moment for a restore, in spite of damage and other keys |
//! | `earlier` | finds the last moment with the rows that another one lacks |
//! | `prune` | removes what is no longer needed |

mod choice;
#[cfg(test)]
mod damage_tests;
mod earlier;
mod prune;

pub use choice::{Chosen, Wanted};
pub use earlier::Earlier;
pub use prune::Outdated;

use super::{
    BackupError, Key, Manifest, Moment, Series, Summary, Target,
    changes::{ChangesFile, FOLDER, LaterChanges},
    manifest::partial_id,
    series::begun_ms,
};
use futures_util::future::BoxFuture;
use meridian_base::key::Version;
use meridian_client::Time;
use std::collections::BTreeMap;

const END: Moment = Moment { time_ms: u64::MAX, version: Version::MAX };

/// The backups and the changes in a target.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// The backups.
    pub series: Series,
    /// With their sizes, the oldest first.
    files: BTreeMap<ChangesFile, u64>,
    /// Why the folder of changes cannot be listed.
    unlisted: Option<String>,
}

/// The way from a backup to a later moment.
struct Plan {
    moment: Moment,
    /// The files that lead there, the oldest first. Lost ones have the names that they must have had.
    files: Vec<ChangesFile>,
    /// The first of the lost ones.
    lost: Option<ChangesFile>,
}

impl Plan {
    fn apply_to(self, manifest: &mut Manifest) {
        let Self { moment, files, .. } = self;
        let (since, until) = (manifest.summary.version, moment.version);
        let changes = LaterChanges { files: files.into(), since, until, partial_id: None };
        for saved in &mut manifest.content.keyspaces {
            let partial_id = partial_id(saved.shape.id, &saved.shape.name, &manifest.content.missing);
            saved.changes = Some(LaterChanges { partial_id, ..changes.clone() });
        }
        manifest.followed = Some(moment).filter(|moment| *moment != manifest.summary.moment());
    }
}

/// Whether a backup has later writes than another one with a later time. That happens when both are made at once.
pub(crate) fn overtakes(backup: &Summary, other: &Summary) -> bool {
    backup.version > other.version
        && backup.time_ms <= other.time_ms
        && begun_ms(&other.id).is_some_and(|begun| begun <= backup.time_ms)
}

fn moment_of(at: Time) -> Moment {
    Moment { time_ms: at.unix_ms(), version: at.version() }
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
    #[inline(never)]
    pub fn read(target: &Target) -> BoxFuture<'_, Result<Self, BackupError>> {
        Box::pin(async move {
            // In this order, the backup at the end of each gap is known.
            let (files, unlisted) = match target.files(FOLDER).await {
                Ok(files) => (files, None),
                Err(error) => (BTreeMap::new(), Some(error.to_string())),
            };
            let files =
                files.into_iter().filter_map(|(path, bytes)| Some((ChangesFile::of_path(&path)?, bytes))).collect();
            Ok(Self { series: Series::read(target).await?, files, unlisted })
        })
    }

    /// Fails if the files of changes are not known.
    fn check_listed(&self) -> Result<(), BackupError> {
        let failed = |why| BackupError::Store(format!("{why}; a backup can be restored without changes, with --id"));
        self.unlisted.as_ref().map(failed).map_or(Ok(()), Err)
    }

    /// Goes from one moment through the files, until a gap or the version `until`. Returns the moment that is reached, and
    /// the files that have later versions than `from`. If two commands wrote them, one can stand in for another.
    fn walk(&self, from: Moment, until: Version) -> (Moment, Vec<ChangesFile>) {
        let (mut reached, mut needed) = (from, Vec::new());
        for file in self.files.keys() {
            if reached.version > until {
                break;
            }
            if reached.reaches(file.from) {
                needed.extend((from.version.max(file.from.version) < file.to.version.min(until)).then_some(*file));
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

    /// The latest moment that the newest backup and the changes after it lead to.
    ///
    /// # Errors
    /// As [`Series::newest`].
    pub fn newest(&self) -> Result<Moment, BackupError> {
        Ok(self.walk(self.base(None)?.moment(), END.version).0)
    }

    /// The latest moment of which all rows can be restored, as far as the names and sizes of files tell.
    ///
    /// # Errors
    /// When the target fails.
    pub async fn newest_whole(&self, target: &Target, key: Option<&Key>) -> Result<Option<Moment>, BackupError> {
        Ok(self.series.newest_whole(target, key).await?.map(|backup| self.walk(backup.moment(), END.version).0))
    }

    /// The file of changes that ends last.
    pub(crate) fn last_file(&self) -> Option<ChangesFile> {
        self.files.keys().max_by_key(|file| file.to).copied()
    }

    /// The end of the last file of changes.
    pub(crate) fn followed_until(&self) -> Option<Moment> {
        self.last_file().map(|file| file.to)
    }

    /// The latest backup from which the files of changes lead to their end.
    pub(crate) fn followed_from(&self) -> Option<&Summary> {
        let until = self.followed_until()?;
        let before = self.series.complete.iter().filter(|backup| until.reaches(backup.moment()));
        before
            .max_by_key(|backup| backup.moment())
            .filter(|backup| self.walk(backup.moment(), END.version).0.reaches(until))
    }

    /// The backup from which to restore a time, among those that may be used.
    fn base_among(&self, at: Option<Time>, may_use: impl Fn(&Summary) -> bool) -> Option<&Summary> {
        let wanted = at.map_or(END, moment_of);
        let before =
            || self.series.complete.iter().filter(|backup| may_use(backup) && backup.time_ms <= wanted.time_ms);
        let newest = before().max_by_key(|backup| backup.time_ms)?;
        if newest.version <= wanted.version {
            // If `follow` has begun at a backup that overtakes it, no changes follow this one.
            let is_followed = |backup: &&Summary| self.walk(backup.moment(), END.version).0 != backup.moment();
            let ahead = before().filter(|backup| overtakes(backup, newest) && backup.version <= wanted.version);
            let ahead = ahead.filter(is_followed).max_by_key(|backup| backup.version);
            return ahead.filter(|_| !is_followed(&newest)).or(Some(newest));
        }
        // It has later writes: of the same millisecond, or of a node whose clock is ahead.
        let earlier = before().filter(|backup| backup.version <= wanted.version).max_by_key(|backup| backup.moment());
        earlier.filter(|backup| self.walk(backup.moment(), END.version).0.reaches(newest.moment())).or(Some(newest))
    }

    /// The backup from which to restore a time.
    fn base(&self, at: Option<Time>) -> Result<&Summary, BackupError> {
        let newest = self.series.newest(at.map(Time::unix_ms))?;
        Ok(self.base_among(at, |_| true).unwrap_or(newest))
    }

    /// The latest moment up to `at` that the files lead to from a backup, and the files that are needed for it.
    fn plan(&self, base: &Summary, at: Option<Time>) -> Result<Plan, BackupError> {
        let (from, wanted) = (base.moment(), at.map_or(END, moment_of));
        if from.time_ms > wanted.time_ms && from.version > wanted.version {
            return Err(BackupError::NotFound(format!("the backup {} is newer than that time", base.id)));
        }
        let ((mut reached, mut files), mut lost) = (self.walk(from, wanted.version), None);
        while reached.version < wanted.version
            && reached.time_ms < wanted.time_ms
            && let Some(file) = self.lost_after(reached)
        {
            lost.get_or_insert(file);
            files.extend((file.from.version < file.to.version).then_some(file));
            let (further, more) = self.walk(file.to, wanted.version);
            reached = further;
            files.extend(more);
        }
        let moment =
            Moment { time_ms: reached.time_ms.min(wanted.time_ms), version: reached.version.min(wanted.version) };
        Ok(Plan { moment: moment.joined(from), files, lost })
    }

    /// The file that is lost between a moment and the next file. `None`: there is no next file, or a gap before it.
    fn lost_after(&self, reached: Moment) -> Option<ChangesFile> {
        let next = self.files.keys().find(|file| !reached.reaches(file.from))?.from;
        let ends_gap = |moment: Moment| !reached.reaches(moment) && next.reaches(moment);
        let others = self.series.unusable().map(|(id, _)| id).chain(&self.series.incomplete);
        let is_gap = self.series.complete.iter().any(|backup| ends_gap(backup.moment()))
            || others.filter_map(|id| begun_ms(id)).any(|ms| reached.time_ms < ms && ms <= next.time_ms);
        (!is_gap).then(|| ChangesFile { from: reached, to: reached.joined(next) })
    }

    /// Opens the latest moment up to `at`, if none of its files is missing: a backup, and the changes after it. With `id` it
    /// begins with that backup, and has changes only if there is an `at`, too. A restore uses [`Timeline::choose`] instead.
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
        self.check_listed()?;
        let plan = self.plan(&manifest.summary, at)?;
        if let Some(lost) = plan.lost {
            return Err(BackupError::damaged(&lost.path(), "it is missing"));
        }
        plan.apply_to(&mut manifest);
        Ok(manifest)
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
        Timeline {
            series,
            files: runs.iter().flat_map(|run| run.windows(2)).map(file).collect(),
            ..Timeline::default()
        }
    }

    /// The backup, the time and the number of files with which a time is restored.
    fn plan(timeline: &Timeline, at_ms: u64) -> Option<(u64, u64, usize)> {
        let at = Some(Time::from_unix_ms(at_ms));
        let base = timeline.base(at).ok()?;
        let plan = timeline.plan(base, at).ok().filter(|plan| plan.lost.is_none())?;
        Some((base.time_ms, plan.moment.time_ms, plan.files.len()))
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
    fn a_backup_beside_the_first_followed_one_hides_no_changes() {
        let mut timeline = timeline();
        let Moment { time_ms, version } = moment((72, 58));
        timeline.series.complete.push(Summary { id: crate::series::id_at(69), time_ms, version, ..Summary::default() });
        assert_eq!([75, 99].map(|at_ms| plan(&timeline, at_ms)), [(70, 75, 1), (70, 80, 1)].map(Some));
        assert_eq!(timeline.newest().unwrap(), moment((80, 79)));
    }

    #[test]
    fn a_lost_file_is_not_taken_for_a_gap() {
        let mut timeline = timeline();
        timeline.files.retain(|file, _| file.to.time_ms != 40);
        assert_eq!([27, 35, 49, 75].map(|at_ms| plan(&timeline, at_ms).is_some()), [true, false, false, true]);
    }
}
