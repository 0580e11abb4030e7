//! Decides whether to continue an interrupted backup, to build on the last one, or to make a full one.

use super::options::{CreateOptions, check_same_series, new_summary};
use crate::{
    BackupError, Cluster, Manifest, Series, Summary, Target,
    cluster::now_ms,
    series::{begun_ms, manifest_path, progress_path},
};
use futures_util::future::try_join;
use std::collections::BTreeSet;

/// With this many layers, the next backup is a full one: a restore holds a file of each layer in memory.
const LAYERS_MAX: usize = 64;

/// With what a backup begins.
pub(super) struct Start {
    /// Its summary, and the layers that it builds on.
    pub(super) manifest: Manifest,
    /// Whether the top layers may lack files.
    pub(super) is_interrupted: bool,
    /// Whether the target has no backup yet.
    pub(super) is_first: bool,
    /// The latest time of a backup in the target.
    pub(super) latest_ms: u64,
    /// The keyspaces that the last backup has, or should have.
    pub(super) expected: BTreeSet<String>,
}

/// `None`: the backup is damaged, or has another key.
fn readable(opened: Result<Manifest, BackupError>) -> Result<Option<Manifest>, BackupError> {
    match opened {
        Err(error @ BackupError::Store(_)) => Err(error),
        opened => Ok(opened.ok()),
    }
}

impl Start {
    pub(super) async fn find(
        cluster: &dyn Cluster,
        target: &Target,
        options: &CreateOptions,
    ) -> Result<Self, BackupError> {
        let series = Series::read(target).await?;
        let (now_ms, unnamed) = try_join(now_ms(cluster), new_summary(cluster, options)).await?;
        let id = series.next_id(now_ms);
        let new = Summary { full: id.clone(), id, ..unnamed };
        let key = options.key.as_ref();
        let last = series.complete.last();
        let mut expected = BTreeSet::new();
        if let Some(last) = last {
            check_same_series(last, &new)?;
            let path = manifest_path(&last.id);
            if let Some(last) =
                readable(target.get(&path).await.and_then(|bytes| Manifest::decode(&path, &bytes, key)))?
            {
                expected.extend(last.keyspaces().iter().map(|saved| saved.shape.name.clone()));
                expected.extend(last.missing().iter().map(|missing| missing.keyspace.clone()));
            }
        }
        let may_build_on = |old: &Manifest| {
            begun_ms(&old.summary.full).is_some_and(|ms| now_ms.saturating_sub(ms) < options.full_every_ms)
        };
        let usable = async |path: Option<String>| {
            let Some(path) = path.filter(|_| options.at.is_none()) else { return Ok(None) };
            Ok::<_, BackupError>(readable(series.open_at(target, &path, key).await)?.filter(|old| {
                check_same_series(&old.summary, &new).is_ok()
                    && old.keyspaces().iter().all(|keyspace| keyspace.layers.len() < LAYERS_MAX)
            }))
        };
        let is_first = last.is_none();
        let latest_ms = series.complete.iter().map(|backup| backup.time_ms).max().unwrap_or(0);
        let interrupted = series.incomplete.last().filter(|id| last.is_none_or(|last| last.id < **id));
        let interrupted = usable(interrupted.map(|id| progress_path(id))).await?;
        if let Some(manifest) = interrupted.filter(|old| old.summary.full == old.summary.id || may_build_on(old)) {
            return Ok(Self { manifest, is_interrupted: true, is_first, latest_ms, expected });
        }
        let manifest = match usable(last.map(|last| manifest_path(&last.id))).await?.filter(may_build_on) {
            Some(base) => Manifest { summary: Summary { full: base.summary.full.clone(), ..new }, ..base },
            None => Manifest { summary: new, ..Manifest::default() },
        };
        Ok(Self { manifest, is_interrupted: false, is_first, latest_ms, expected })
    }
}
