//! Applies followed changes to the rows of a backup.
//!
//! The rows are in the order of their keys, and the changes in that of their versions. So the last change of each key is
//! collected in memory first. If these are too many, the highest keys are left out, and the files are read again for them.

use super::{BackupError, Key, SavedKeyspace, Target, changes::LaterChanges};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use meridian_base::key::Span;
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
        let Some(LaterChanges { files, mut since, until }) = keyspace.changes.clone() else { return Ok(replay) };
        let fetches = stream::iter(files.to_vec())
            .map(|file| async move { Ok::<_, BackupError>((file, target.get(&file.path()).await?)) });
        let mut fetches = fetches.buffered(FILES_AT_ONCE);
        while let Some((file, bytes)) = fetches.try_next().await? {
            let changes = file.decode(bytes, keyspace.shape.id, key)?.ok_or_else(|| {
                let name = &keyspace.shape.name;
                BackupError::NotFound(format!(
                    "the changes of {name} were not followed then: choose a backup with --id"
                ))
            })?;
            let is_wanted =
                |change: &&RowChange| since < change.version && change.version <= until && change.key >= span.start;
            changes.iter().filter(is_wanted).for_each(|change| replay.add(change));
            // The files of two commands can overlap.
            since = file.to.version;
        }
        Ok(replay)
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
