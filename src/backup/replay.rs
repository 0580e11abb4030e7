//! Applies followed changes to the rows of a backup.
//!
//! The rows are in the order of their keys, and the changes in that of their versions. So the last change of each key is
//! collected in memory first. If these are too many, the highest keys are left out, and the files are read again for them.
//!
//! Any row may have changed in a file that cannot be used. So all rows and changes before such a file are dropped, and only
//! the rows that were written after it are known.

use super::{BackupError, Cause, Fault, Key, SavedKeyspace, Target, changes::LaterChanges};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use meridian_base::key::{Span, Version};
use meridian_proto::v1::{Row, RowChange};
use std::collections::BTreeMap;

/// Most bytes of changes in memory.
const BYTES_MAX: usize = if cfg!(test) { 2_000 } else { 512 << 20 };
/// What a change takes in memory, besides its key and value.
const CHANGE_BYTES: usize = 250;
/// Files that are fetched at the same time.
const FILES_AT_ONCE: usize = 8;

/// The last change of each key in a span.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    /// `None`: the row was removed.
    rows: BTreeMap<Bytes, Option<Row>>,
    bytes: usize,
    /// The first key behind the span.
    pub(crate) end: Option<Bytes>,
    /// The files that are needed and cannot be used.
    pub(crate) causes: Vec<Cause>,
}

impl Replay {
    /// Reads the changes of the keys in `span`, or of as many of its first keys as fit.
    pub(crate) async fn read(
        target: &Target,
        key: Option<&Key>,
        keyspace: &SavedKeyspace,
        span: &Span,
    ) -> Result<Self, BackupError> {
        let mut replay = Self { end: span.end.clone(), ..Self::default() };
        let Some(LaterChanges { files, mut since, until, partial_id }) = keyspace.changes.clone() else {
            return Ok(replay);
        };
        let fetches = stream::iter(files.to_vec()).map(|file| async move { (file, target.get(&file.path()).await) });
        let mut fetches = fetches.buffered(FILES_AT_ONCE);
        // The files that have failed, each with its last version. One of another command may still stand in for them.
        let mut failed: Vec<(Version, Fault)> = Vec::new();
        while let Some((file, bytes)) = fetches.next().await {
            // The files of two commands can overlap.
            if file.to.version <= since {
                continue;
            }
            let unfollowed = || BackupError::damaged(&file.path(), "the keyspace was not followed then");
            let decode = |bytes: Bytes| match (file.decode(bytes.clone(), keyspace.shape.id, key)?, partial_id) {
                (None, Some(id)) => file.decode(bytes, id, key),
                (whole, _) => Ok(whole),
            };
            let changes = match bytes.and_then(|bytes| decode(bytes)?.ok_or_else(unfollowed)) {
                Ok(changes) => changes,
                Err(error) => {
                    failed.push((file.to.version, Fault::of(error)?));
                    continue;
                }
            };
            if since < file.from.version && !failed.is_empty() {
                replay.forget(&mut failed, since);
            }
            let is_wanted =
                |change: &&RowChange| since < change.version && change.version <= until && change.key >= span.start;
            changes.iter().filter(is_wanted).for_each(|change| replay.add(change));
            since = file.to.version;
            failed.retain(|(last, _)| since < *last);
        }
        if since < until && !failed.is_empty() {
            replay.forget(&mut failed, since);
        }
        Ok(replay)
    }

    /// Drops the changes so far, because those after the version `since` are in files that have failed.
    fn forget(&mut self, failed: &mut Vec<(Version, Fault)>, since: Version) {
        let whole_until = match self.causes.first() {
            Some(Cause::Changes { whole_until, .. }) => *whole_until,
            _ => since,
        };
        self.causes.extend(failed.drain(..).map(|(_, fault)| Cause::Changes { fault, whole_until }));
        self.rows.clear();
        self.bytes = 0;
    }

    fn add(&mut self, change: &RowChange) {
        if self.end.as_ref().is_some_and(|end| change.key >= end) {
            return;
        }
        // Copied, because a part of a frame would keep all of it in memory.
        let (key, value) = (Bytes::copy_from_slice(&change.key), Bytes::copy_from_slice(&change.value));
        let RowChange { version, expires, lease, .. } = *change;
        let row = (!change.removed).then(|| Row { key: key.clone(), value, version, expires, lease });
        self.bytes += bytes_of(&key, row.as_ref());
        if let Some(before) = self.rows.insert(key, row) {
            self.bytes -= bytes_of(&change.key, before.as_ref());
        }
        while self.bytes > BYTES_MAX
            && self.rows.len() > 1
            && let Some((key, row)) = self.rows.pop_last()
        {
            self.bytes -= bytes_of(&key, row.as_ref());
            self.end = Some(key);
        }
    }

    /// Applies the changes of all keys before `end` to the rows that the backup has there, and forgets them.
    pub(crate) fn apply(&mut self, mut rows: Vec<Row>, end: Option<&Bytes>) -> Vec<Row> {
        let later = end.map(|end| self.rows.split_off(end)).unwrap_or_default();
        let changed = std::mem::replace(&mut self.rows, later);
        if !self.causes.is_empty() {
            rows.clear();
        }
        if !changed.is_empty() {
            rows.retain(|row| !changed.contains_key(&row.key));
            rows.extend(changed.into_values().flatten());
            rows.sort_by(|one, other| one.key.cmp(&other.key));
        }
        rows
    }
}

fn bytes_of(key: &[u8], row: Option<&Row>) -> usize {
    CHANGE_BYTES + key.len() + row.map_or(0, |row| row.value.len())
}
