//! Checks that a moment of the target is what the cluster had at its version.
//!
//! The cluster's rows come from a plain scan at that version, which uses neither differences nor watches. The workload `history`
//! checks such scans against the writes of clients. There is no verdict if the cluster cannot tell: during a fault, after its
//! history has ended, or if a recovery has changed the past since.

use super::{Backups, source::shape_of};
use crate::features::damage;
use bytes::Bytes;
use meridian_backup::{
    BackupError, Cluster as _, Manifest, Missing, Rows, SavedKeyspace, SavedQuota, Shape, Timeline, Wanted,
};
use meridian_base::key::{Layout, Span, Version, position};
use meridian_client::Time;
use meridian_placement::Keyspace;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use serde_json::json;
use std::collections::BTreeSet;
use tokio::time::Instant;

/// The key, the value, the version and the lease of a row. Its end can move without a new version.
type Row = (Bytes, Bytes, Version, u64);

fn plain(keyspace: &str, row: v1::Row) -> Row {
    // There, the backup or the scan may read a value that the plan has changed in one replica.
    let value = if keyspace == damage::KEYSPACE { Bytes::new() } else { row.value };
    (row.key, value, row.version, row.lease)
}

impl Backups {
    /// Compares the latest moment up to `at` that the target has. Returns it if all its keyspaces could be compared.
    pub(super) async fn compare_followed(&self, at: Option<Time>, began: Instant) -> Option<Manifest> {
        let timeline = Timeline::read(&self.target).await.unwrap();
        let manifest = match timeline.choose(&self.target, Wanted { at, ..Wanted::default() }).await {
            Ok(chosen) => chosen.manifest,
            // By a wrong clock, all backups can be newer than the version.
            Err(BackupError::NotFound(_)) if at.is_some() => return None,
            Err(error) => {
                self.fail("backup-unreadable", format!("the moment {at:?}: {error}"));
                return None;
            }
        };
        // An earlier moment can be from before a recovery.
        let is_asked = at.is_none_or(|at| manifest.moment().version == at.version());
        (is_asked && self.compare(&manifest, began).await).then_some(manifest)
    }

    /// Compares a moment whose rows were read after `began`. Returns whether all its keyspaces could be compared.
    pub(super) async fn compare(&self, manifest: &Manifest, began: Instant) -> bool {
        let what = format!("the backup {} at {:?}", manifest.summary.id, manifest.moment());
        // All are read first: while the cluster is asked, the follower may remove the backup.
        let mut restored = Vec::new();
        for saved in manifest.keyspaces() {
            restored.push(self.restored_rows(saved, &what).await);
        }
        let mut is_compared = true;
        for (saved, restored) in manifest.keyspaces().iter().zip(restored) {
            let actual = self.actual_rows(saved, manifest.moment().version).await;
            let Some(((keyspace, actual), restored)) =
                actual.zip(restored).filter(|_| !self.source.is_recovered_since(began))
            else {
                is_compared = false;
                continue;
            };
            let own = manifest.missing().iter().filter(|missing| missing.keyspace == keyspace.name);
            let holes: Vec<Span> = own.map(Missing::span).collect();
            if let Some(difference) = difference(&restored, &actual, keyspace.layout, &holes) {
                self.fail("backup-differs", format!("{what}, keyspace {}: {difference}", keyspace.name));
            }
            self.world.count(if manifest.followed.is_some() { "backups/moments-compared" } else { "backups/compared" });
        }
        is_compared
    }

    /// `None`: the target says that it cannot restore them.
    async fn restored_rows(&self, saved: &SavedKeyspace, what: &str) -> Option<BTreeSet<Row>> {
        let (mut reader, mut rows) = (Rows::new(&self.target, None, saved, Span::all()), BTreeSet::new());
        loop {
            match reader.next().await {
                Ok(Some(more)) => rows.extend(more.into_iter().map(|row| plain(&saved.shape.name, row))),
                Ok(None) => return Some(rows),
                // A backup has seen other keyspaces or partitions than the follower, which notices that in its next round.
                Err(error) if error.to_string().contains("was not followed") => return None,
                Err(error) => {
                    self.fail("backup-unreadable", format!("{what}, keyspace {}: {error}", saved.shape.name));
                    return None;
                }
            }
        }
    }

    async fn actual_rows(&self, saved: &SavedKeyspace, at: Version) -> Option<(Keyspace, BTreeSet<Row>)> {
        let (name, mut rows) = (&saved.shape.name, BTreeSet::new());
        let options = Some(v1::ReadOptions { at, ..Default::default() });
        let mut scan = v1::ScanRequest { keyspace: name.clone(), options, ..Default::default() };
        loop {
            let Ok(Answer::Scan(page)) = self.source.execute(Op::Scan(scan.clone())).await else { return None };
            rows.extend(page.rows.into_iter().map(|row| plain(name, row)));
            scan.page_token = page.next_page_token;
            if scan.page_token.is_empty() {
                break;
            }
        }
        let map = self.source.map();
        let keyspace = map.keyspace_by_name(name).filter(|keyspace| json!(saved.shape)["id"] == keyspace.id.0)?;
        Some((keyspace.clone(), rows))
    }

    /// Checks that a backup of a cluster at rest has all its keyspaces and quotas, with their settings.
    pub(super) fn compare_settings(&self, manifest: &Manifest) {
        let map = self.source.map();
        // Partitions can be split and merged at any time.
        let settings = |shape: &Shape| {
            let mut settings = json!(shape);
            settings["split_at"].take();
            settings
        };
        let visible = map.keyspaces().values().filter(|keyspace| !keyspace.is_internal());
        let actual: Vec<_> = visible.map(|keyspace| settings(&shape_of(keyspace, &map))).collect();
        let saved: Vec<_> = manifest.keyspaces().iter().map(|saved| settings(&saved.shape)).collect();
        let mut quotas = SavedQuota::all_in(&map);
        quotas.retain(|quota| json!(quota)["is_user"] == false);
        // A dropped store keeps its quota, but it is in no backup.
        quotas.retain(|quota| actual.iter().any(|keyspace| keyspace["name"] == json!(quota)["name"]));
        if saved != actual || manifest.quotas() != quotas {
            self.fail("backup-settings-differ", format!("{saved:?} and {:?}, not {actual:?}", manifest.quotas()));
        }
    }
}

/// A backup may lack rows only in its holes, and must have no other rows than the cluster.
fn difference(restored: &BTreeSet<Row>, actual: &BTreeSet<Row>, layout: Layout, holes: &[Span]) -> Option<String> {
    let is_named = |row: &&Row| holes.iter().any(|hole| hole.contains(&position(layout, &row.0)));
    let wrong = restored.difference(actual).next().map(|row| format!("the cluster did not have {row:?}"));
    wrong.or_else(|| actual.difference(restored).find(|row| !is_named(row)).map(|row| format!("it lacks {row:?}")))
}
