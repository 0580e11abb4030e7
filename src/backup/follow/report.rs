//! What a command that follows changes tells its user.

use crate::{Missing, Moment, Summary};
use std::time::Duration;

/// What [`follow`](super::follow) has done.
#[derive(Debug)]
pub enum Report {
    /// It has stored changes.
    Changes {
        /// The latest moment that can be restored now.
        to: Moment,
        /// How many changes.
        count: usize,
        /// The size of their file.
        bytes: usize,
        /// How long ago that moment is.
        behind: Duration,
        /// Whether that moment lacks rows: those of the last [`Report::Missing`].
        is_partial: bool,
    },
    /// It has made a backup.
    Backup(Summary),
    /// It goes on without these rows.
    Missing(Vec<Missing>),
    /// The latest time of which all rows can be restored is no longer that of the last changes, but this one; 0 if there is none.
    WholeUntil(u64),
    /// Something is wrong, and it goes on.
    Warning(String),
    /// No moment between these two can be restored.
    Gap {
        /// The last moment before the gap.
        from: Moment,
        /// The first one after it.
        to: Moment,
        /// The reason.
        why: &'static str,
    },
    /// It has removed the backup with this id.
    Removed(String),
    /// Something has failed, and will be tried again.
    Failed(String),
}
