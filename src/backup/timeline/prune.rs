//! Removes the backups and the changes that are no longer needed. It writes nothing, so it works in a full target.
//!
//! A *chain* is a full backup with all that build on it. It stays or goes as a whole. Times count back from the newest backup,
//! so a target that gets no new backups is never emptied.
//!
//! Invariants:
//! * the newest backup stays, and so does the newest one that is whole;
//! * a backup whose manifest the store refuses to give stays, with all that it may need;
//! * only the files of backups are removed. Other files and folders in the target are left alone.

use super::{END, Timeline, overtakes};
use crate::{
    BackupError, Summary, Target,
    changes::ChangesFile,
    series::{REQUESTS_AT_ONCE, begun_ms, manifest_path, progress_path},
};
use futures_util::{TryStreamExt as _, stream};
use meridian_placement::limits::HISTORY_MS_MAX;
use std::{cmp::Reverse, collections::BTreeSet};

/// What is not needed to go back some time.
#[derive(Debug, Default)]
pub struct Outdated<'a> {
    /// The ids of backups, each with the size of its files, in the order in which they are removed.
    pub backups: Vec<(&'a str, u64)>,
    /// The size of the files of changes.
    pub changes_bytes: u64,
    changes: Vec<ChangesFile>,
}

impl Outdated<'_> {
    /// The number of files of changes.
    #[must_use]
    pub const fn changes_files(&self) -> usize {
        self.changes.len()
    }
}

impl Timeline {
    /// Finds what is not needed to go back `keep_ms` from the newest backup.
    ///
    /// # Errors
    /// When the target fails.
    pub async fn outdated(&self, target: &Target, keep_ms: u64) -> Result<Outdated<'_>, BackupError> {
        Ok(self.outdated_beside(self.series.newest_whole(target, None).await?, keep_ms))
    }

    /// Removes what [`Timeline::outdated`] has found.
    ///
    /// # Errors
    /// When the target fails. No backup that is still listed as complete has lost a file then.
    pub async fn remove(&self, target: &Target, outdated: &Outdated<'_>) -> Result<(), BackupError> {
        for (id, _) in &outdated.backups {
            target.remove(&manifest_path(id)).await?;
            target.remove(&progress_path(id)).await?;
            let files = stream::iter(self.series.rows_files(id).map(|(path, _)| Ok(path)));
            files.try_for_each_concurrent(REQUESTS_AT_ONCE, |path| target.remove(path)).await?;
        }
        let files = stream::iter(outdated.changes.iter().map(|file| Ok(file.path())));
        files.try_for_each_concurrent(REQUESTS_AT_ONCE, |path| async move { target.remove(&path).await }).await
    }

    /// Removes what is not needed to go back `keep_ms` from the newest backup. Returns the ids of the removed backups.
    ///
    /// # Errors
    /// As [`Timeline::remove`].
    pub async fn remove_outdated(&self, target: &Target, keep_ms: u64) -> Result<Outdated<'_>, BackupError> {
        let outdated = self.outdated(target, keep_ms).await?;
        self.remove(target, &outdated).await?;
        Ok(outdated)
    }

    fn outdated_beside<'a>(&'a self, whole: Option<&'a Summary>, keep_ms: u64) -> Outdated<'a> {
        let complete = &self.series.complete;
        let Some(newest) = complete.iter().max_by_key(|backup| backup.time_ms) else { return Outdated::default() };
        let from_ms = newest.time_ms.saturating_sub(keep_ms);
        // The first moments to keep are restored from the last backup before them, if changes lead there.
        let before = complete.iter().filter(|backup| backup.time_ms <= from_ms).max_by_key(|backup| backup.moment());
        let leads_there = |backup: &&Summary| self.walk(backup.moment(), END.version).0.time_ms >= from_ms;
        // The changes may begin at a backup that overtakes one of those that stay.
        let overtakes_kept = |backup: &&Summary| {
            complete.iter().any(|kept| (kept.time_ms >= from_ms || Some(kept) == before) && overtakes(backup, kept))
        };
        // `follow` may be behind, and still write the changes that lead there. Only its last file tells other commands so.
        let may_catch_up = newest.time_ms.saturating_sub(HISTORY_MS_MAX)..from_ms;
        let behind = self.last_file().filter(|file| may_catch_up.contains(&file.to.time_ms));
        let base = before.filter(|backup| self.unlisted.is_some() || behind.is_some() || leads_there(backup));
        let asked = complete
            .iter()
            .filter(|backup| backup.time_ms >= from_ms)
            .chain(base)
            .chain(complete.iter().filter(overtakes_kept));
        let asked: BTreeSet<&str> = asked.map(|backup| &*backup.full).collect();
        // Two clusters can meet in a target while its manifests are unreadable.
        let foreign = complete.iter().filter(|backup| backup.cluster != newest.cluster);
        let chains = asked.iter().copied().chain(foreign.chain(whole).map(|backup| &*backup.full)).collect();
        let backups = self.outside(chains, from_ms).into_iter().map(|id| (id, self.series.bytes_of(id))).collect();

        let oldest = complete.iter().filter(|backup| asked.contains(&*backup.full)).map(Summary::moment).min();
        // An unreadable backup may be the one from which the first moments are restored.
        let unreadable = self.series.unreadable.iter().filter(|(id, _)| before.is_none_or(|before| before.id < *id));
        let held_from_ms = unreadable.filter_map(|(id, _)| begun_ms(id)).min().unwrap_or(u64::MAX);
        let is_outdated = |file: &ChangesFile| {
            oldest.is_some_and(|oldest| oldest.reaches(file.to))
                && file.to.time_ms < held_from_ms
                && Some(*file) != behind
        };
        let (changes, sizes): (Vec<ChangesFile>, Vec<u64>) =
            self.files.iter().filter(|(file, _)| is_outdated(file)).map(|(file, bytes)| (*file, *bytes)).unzip();
        Outdated { backups, changes_bytes: sizes.iter().sum(), changes }
    }

    /// The backups that neither these chains nor an unreadable backup may need. The oldest chain is first, and each
    /// backup comes before those that it builds on.
    fn outside<'a>(&'a self, mut chains: BTreeSet<&'a str>, from_ms: u64) -> Vec<&'a str> {
        let series = &self.series;
        // The first and the last id of the folders in which a backup that stays can have files.
        let mut reaches: Vec<(&str, &str)> = Vec::new();
        for id in series.unreadable.iter().map(|(id, _)| id.as_str()) {
            // A backup is a full one, or builds on the last one before it.
            let is_full = series.complete.iter().any(|backup| backup.full == id);
            let before = series.complete.iter().rfind(|backup| *backup.id < *id).map(|backup| &*backup.full);
            chains.extend(before.filter(|_| !is_full));
            reaches.push((if is_full { id } else { before.unwrap_or_default() }, id));
        }
        let (staying, mut going): (Vec<&Summary>, Vec<&Summary>) =
            series.complete.iter().partition(|backup| chains.contains(&*backup.full));
        reaches.extend(staying.iter().map(|backup| (&*backup.full, &*backup.id)));
        // One that was begun after the last complete backup may be continued.
        let is_old = |id: &&str| begun_ms(id) < Some(from_ms) && series.complete.iter().any(|last| **id < *last.id);
        let is_free = |id: &&str| reaches.iter().all(|(first, last)| id < first || last < id);
        let others = series.incomplete.iter().chain(series.damaged.iter().map(|(id, _)| id)).map(String::as_str);
        going.sort_by_key(|backup| (&backup.full, Reverse(&backup.id)));
        going.iter().map(|backup| &*backup.id).chain(others.filter(is_old).filter(is_free)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Moment, series::id_at};

    /// Full backups at 10, 30 and 60, others at 20, 40 and 50, and interrupted ones at 5, 35 and 70.
    fn timeline() -> Timeline {
        let backup = |(time_ms, full)| Summary { id: id_at(time_ms), full: id_at(full), time_ms, ..Summary::default() };
        let mut timeline = Timeline::default();
        timeline.series.complete = [(10, 10), (20, 10), (30, 30), (40, 30), (50, 30), (60, 60)].map(backup).to_vec();
        timeline.series.incomplete = [5, 35, 70].map(id_at).to_vec();
        timeline
    }

    /// With a file of changes for each 5 ms from 10 to 65.
    fn followed() -> Timeline {
        let moment = |time_ms| Moment { time_ms, version: 0 };
        let file = |from| (ChangesFile { from: moment(from), to: moment(from + 5) }, 1);
        Timeline { files: (10..65).step_by(5).map(file).collect(), ..timeline() }
    }

    fn with_fault(mut timeline: Timeline, time_ms: u64, is_unreadable: bool) -> Timeline {
        timeline.series.complete.retain(|backup| backup.time_ms != time_ms);
        let list = if is_unreadable { &mut timeline.series.unreadable } else { &mut timeline.series.damaged };
        list.push((id_at(time_ms), String::new()));
        timeline
    }

    /// The backups that go, and the end of the changes that go.
    fn outdated(timeline: &Timeline, whole: Option<&Summary>, keep_ms: u64) -> (Vec<u64>, u64) {
        let Outdated { backups, changes, .. } = timeline.outdated_beside(whole, keep_ms);
        (backups.iter().filter_map(|(id, _)| begun_ms(id)).collect(), changes.last().map_or(0, |file| file.to.time_ms))
    }

    #[test]
    fn a_backup_stays_while_a_needed_one_builds_on_it() {
        let going = |keep_ms| outdated(&timeline(), None, keep_ms).0;
        assert_eq!(going(5), [20, 10, 50, 40, 30, 5, 35]);
        assert_eq!(going(10), [20, 10, 5]);
        assert_eq!(going(40), [5]);
        assert_eq!(going(99), [0; 0]);
    }

    #[test]
    fn each_followed_moment_of_the_kept_time_stays() {
        assert_eq!(outdated(&followed(), None, 5), (vec![20, 10, 5], 30), "55 is restored from 50");
        assert_eq!(outdated(&followed(), None, 30), (vec![20, 10, 5], 30));
        assert_eq!(outdated(&followed(), None, 31), (vec![5], 0), "29 is restored from 20");
    }

    #[test]
    fn the_newest_whole_backup_stays_without_its_changes() {
        let timeline = followed();
        assert_eq!(outdated(&timeline, Some(&timeline.series.complete[1]), 0), (vec![50, 40, 30, 5, 35], 60));
    }

    #[test]
    fn the_backup_before_the_kept_time_stays_while_the_changes_are_behind() {
        let mut timeline = followed();
        timeline.files.retain(|file, _| file.to.time_ms <= 50);
        assert_eq!(outdated(&timeline, None, 5), (vec![20, 10, 5], 30));
        timeline.files.retain(|file, _| file.to.time_ms <= 20);
        assert_eq!(outdated(&timeline, None, 5), (vec![20, 10, 5], 15), "the last file stays for the next command");
        timeline.series.complete[5].time_ms += HISTORY_MS_MAX;
        assert_eq!(outdated(&timeline, None, 5), (vec![20, 10, 50, 40, 30, 5, 35], 20), "no history reaches that far");
    }

    #[test]
    fn a_backup_with_later_writes_than_the_newest_one_stays() {
        let mut timeline = timeline();
        timeline.series.complete[4].version = 1;
        timeline.series.complete[5].id = id_at(49);
        assert!(!outdated(&timeline, None, 5).0.contains(&50));
    }

    #[test]
    fn a_damaged_manifest_goes_with_its_chain() {
        assert_eq!(outdated(&with_fault(timeline(), 30, false), None, 10).0, [20, 10, 5]);
        assert_eq!(outdated(&with_fault(timeline(), 30, false), None, 5).0, [20, 10, 50, 40, 5, 35, 30]);
    }

    #[test]
    fn an_unreadable_backup_keeps_all_that_it_may_need() {
        assert_eq!(outdated(&with_fault(timeline(), 50, true), None, 5).0, [20, 10, 5]);
        assert_eq!(outdated(&with_fault(timeline(), 20, true), None, 5).0, [50, 40, 30, 5, 35]);
        assert_eq!(outdated(&with_fault(timeline(), 30, true), None, 5).0, [20, 10, 50, 40, 5, 35], "it is full");
        let only_unreadable_leads_there = with_fault(with_fault(followed(), 10, true), 20, true);
        assert_eq!(outdated(&only_unreadable_leads_there, None, 35), (vec![], 0));
    }
}
