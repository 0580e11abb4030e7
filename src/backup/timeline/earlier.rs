//! Finds the last moment that has the rows which a chosen moment lacks.

use super::{END, Timeline};
use crate::{BackupError, Cause, Key, Loss, Manifest, Missing, Moment, Summary, Target};
use meridian_base::key::{VERSION_COUNTER_BITS, Version};
use meridian_placement::backups::{Part, moment_options};
use std::cmp::Reverse;

/// A moment to restore instead of another one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Earlier {
    /// Its time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The options of `restore` that choose it.
    pub options: String,
}

impl Earlier {
    fn of(backup: &Summary, until: Moment) -> Self {
        let version = if until.version > backup.version { until.version } else { 0 };
        Self { time_ms: until.time_ms.max(backup.time_ms), options: moment_options(&backup.id, version) }
    }

    fn at_version(backup: &Summary, version: Version) -> Self {
        Self::of(backup, Moment { time_ms: version >> VERSION_COUNTER_BITS, version })
    }
}

impl Timeline {
    /// For each loss of `chosen`, the last moment up to it that has these rows. No file of rows is read, so a restore of that
    /// moment can find more damage.
    ///
    /// # Errors
    /// When the target fails.
    pub async fn last_with(
        &self,
        target: &Target,
        key: Option<&Key>,
        chosen: &Manifest,
        losses: &[Loss],
    ) -> Result<Vec<Option<Earlier>>, BackupError> {
        let before_changes = |loss: &Loss| match loss.cause {
            Cause::Changes { whole_until, .. } => Some(Earlier::at_version(&chosen.summary, whole_until)),
            _ => None,
        };
        let mut found: Vec<_> = losses.iter().map(before_changes).collect();
        for backup in self.before(chosen) {
            if found.iter().all(Option::is_some) {
                break;
            }
            let older = match self.series.manifest(target, &backup.id, key).await {
                Ok(older) => older,
                Err(error @ BackupError::Store(_)) => return Err(error),
                Err(_damaged) => continue,
            };
            for (loss, found) in losses.iter().zip(&mut found) {
                if found.is_none() && has_rows_of(&older, loss, chosen) {
                    *found = Some(self.last_from(backup, chosen));
                }
            }
        }
        Ok(found)
    }

    /// The last moment before `chosen` at which all rows were copied.
    #[must_use]
    pub fn last_whole_before(&self, chosen: &Manifest) -> Option<Earlier> {
        self.before(chosen).into_iter().find(|backup| !backup.is_partial).map(|backup| self.last_from(backup, chosen))
    }

    /// The older backups with the same key, the newest first.
    fn before(&self, chosen: &Manifest) -> Vec<&Summary> {
        let is_older =
            |backup: &&Summary| backup.key == chosen.summary.key && backup.moment() < chosen.summary.moment();
        let mut backups: Vec<_> = self.series.complete.iter().filter(is_older).collect();
        backups.sort_by_key(|backup| Reverse(backup.moment()));
        backups
    }

    /// The last moment that the changes lead to from a backup, but none after `chosen`.
    fn last_from(&self, backup: &Summary, chosen: &Manifest) -> Earlier {
        Earlier::of(backup, self.walk(backup.moment(), END.version).0.min(chosen.moment()))
    }
}

/// Whether an older backup has the rows of a loss of `chosen`, or at least a part that `chosen` lacks.
fn has_rows_of(older: &Manifest, loss: &Loss, chosen: &Manifest) -> bool {
    let part = loss.part(chosen);
    let own = older.missing().iter().filter(|missing| missing.keyspace == loss.keyspace);
    let lacking = Part::joined(own.map(Missing::part).collect());
    let lacks_all = lacking.iter().any(|lacking| part.within(lacking).as_ref() == Some(&part));
    let has_fault = loss.cause.fault().is_some_and(|fault| older.files().any(|file| file.path() == fault.path));
    older.keyspace(&loss.keyspace).is_some() && !lacks_all && !has_fault
}
