//! Writes the rows of a backup to a cluster, by ordinary batches.
//!
//! Rows get new versions, and end when they would have ended. Rows of leases are left out, because their programs write them.
//!
//! Invariants:
//! * no row is ever replaced: each is written on the condition that its key is free. So a batch can be sent again;
//! * all names are checked before anything is created or written;
//! * all keyspaces are marked as incomplete before the first is created, and each stays so until it has its last row.
//!
//! | module | job |
//! |---|---|
//! | `marks` | tells the cluster which keyspaces lack rows |
//! | `writer` | writes the rows of one keyspace |
//! | `settings` | users, quotas, histories and the zones of leaders |
//! | `roles` | which roles the restored users get |
//! | `revisions` | raises the revision of etcd's API |
//! | `too_large` | names the rows above the cluster's limits |

mod marks;
mod revisions;
mod roles;
mod settings;
mod too_large;
mod writer;

pub use settings::restore_users;
pub use writer::Restored;

use super::{
    BackupError, Cluster as _, Connected, Key, Manifest, Progress, Rows, SavedKeyspace, Shape, Target,
    cluster::{mismatched, now_ms},
    progress::Pace,
};
use futures_util::future::{LocalBoxFuture, try_join_all};
use marks::Marks;
use meridian_base::{
    error::Error,
    key::{Layout, Span},
};
use meridian_client::query::split_span;
use meridian_placement::{
    backups::Part,
    is_etcd_store,
    limits::{self, PARTITIONS_PER_CREATE_MAX, SPLIT_POINT_BYTES_MAX},
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use revisions::{RevisionJump, Revisions};
use settings::Filled;
use std::cell::{Cell, RefCell};
use tokio::time::Instant;
use too_large::TooLarge;
use writer::Writer;

/// What to restore, and where.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The keyspaces of the backup to restore. Empty: all.
    pub keyspaces: Vec<String>,
    /// Their new name, in which `{}` stands for the old one.
    pub rename: Option<String>,
    /// Only the rows with these keys.
    pub keys: Span,
    /// Only the rows whose keys have these hashes. `keys` must have all keys then.
    pub hashes: Option<Part>,
    /// The folder or bucket, for the advice of the doctor.
    pub target_name: String,
    /// Whether a keyspace may have rows already.
    pub missing: bool,
    /// Replicas of new keyspaces. By default as in the backup, if the cluster has enough nodes.
    pub replicas: Option<u32>,
    /// The key of the backup.
    pub key: Option<Key>,
    /// Most bytes of rows to write in a second.
    pub rate: Option<u64>,
    /// Most parts of an ordered keyspace that are restored at the same time. 0 counts as 1.
    pub parts: usize,
    /// How far the revision of a store of etcd's API rises above that of its newest key.
    pub revision_jump: Option<u64>,
}

impl RestoreOptions {
    /// The rows to restore of each keyspace.
    #[must_use]
    pub fn part(&self) -> Part {
        self.hashes.clone().unwrap_or_else(|| Part::new(Layout::Ordered, self.keys.clone()))
    }

    /// The name in the cluster of a keyspace of the backup.
    #[must_use]
    pub fn name_of(&self, saved: &str) -> String {
        self.rename.as_deref().unwrap_or("{}").replace("{}", saved)
    }
}

/// Restores keyspaces, without the rows that need a damaged file. After an interruption, the same call with `missing` completes them.
///
/// # Errors
/// See [`BackupError`].
#[inline(never)]
pub fn restore<'a>(
    cluster: &'a Connected,
    target: &'a Target,
    manifest: &'a Manifest,
    options: &'a RestoreOptions,
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<Vec<Restored>, BackupError>> {
    Box::pin(async move {
        let chosen = choose(manifest, options)?;
        let (cluster_id, existing) = cluster.describe().await?;
        let found = |name: &str| existing.iter().find(|shape| shape.name == name);
        for (saved, name) in &chosen {
            if let Some(found) = found(name) {
                check_existing(cluster, &saved.shape, found, options).await?;
            }
            progress.expect(if options.part().is_all() { saved.rows_estimate() } else { 0 });
        }
        let marks = mark_all(cluster, manifest, options, &chosen, &existing).await?;
        let has_store = chosen.iter().any(|(_, name)| is_etcd_store(name));
        let newest = if has_store { revisions::newest_backup(target, options.key.as_ref()).await } else { None };
        let (mut all, too_large) = (Vec::new(), RefCell::new(TooLarge::default()));
        for (saved, name) in chosen {
            let is_new = found(&name).is_none() || !options.missing;
            let now = match found(&name) {
                Some(found) => found.clone(),
                None => create_keyspace(cluster, &saved.shape, &name, options).await?,
            };
            let zone_warning = settings::restore_leader_zones(cluster, &saved.shape, &now, is_new).await?;
            let was_limited = is_new && settings::lift_default_quota(cluster, &name).await?;

            let is_same = cluster_id == manifest.summary.cluster && name == saved.shape.name;
            let jump = RevisionJump {
                saved_ms: manifest.moment().time_ms,
                chosen: options.revision_jump,
                is_continued: is_etcd_store(&name) && (is_same || has_rows(cluster, &name).await?),
                reached: revisions::reached_revision(&saved.shape.name, manifest, newest.as_ref()),
            };
            let writer = Writer {
                cluster,
                saved: &saved.shape.name,
                keyspace: &name,
                hashes: options.hashes.as_ref(),
                clock: (now_ms(cluster).await?, Instant::now()),
                progress,
                revisions: is_etcd_store(&name).then(|| Revisions::new(cluster, &name, jump)),
                too_large: &too_large,
            };
            // The store begins anew even if the backup has no row for it.
            if let Some(revisions) = writer.revisions.as_ref().filter(|_| is_new) {
                revisions.raise(0, writer.now_ms()).await?;
            }
            let starts = saved.shape.split_at.iter().filter(|_| !saved.shape.is_hashed).map(|start| start.0.clone());
            let parts = split_span(&options.keys, &starts.collect::<Vec<_>>(), options.parts);
            let rate = options.rate.map(|rate| rate / parts.len() as u64);
            let write = |keys| writer.write_all(Rows::new(target, options.key.as_ref(), saved, keys), Pace::new(rate));
            let refused_before = too_large.borrow().count;
            let restored = Restored::sum(try_join_all(parts.into_iter().map(write)).await?);
            let quota = manifest.content.quotas.iter().find(|quota| !quota.is_user && quota.name == saved.shape.name);
            let has_chosen_replicas = options.replicas.is_some() && found(&name).is_none();
            let filled = Filled { saved: &saved.shape, quota, now: &now, is_new, has_chosen_replicas, was_limited };
            let mut warnings = filled.restore_settings(cluster).await?;
            warnings.extend(zone_warning);
            warnings.extend(writer.revisions.as_ref().and_then(|revisions| revisions.warning(writer.now_ms())));
            if too_large.borrow().count == refused_before {
                marks.end(&saved.shape.name, &restored.losses).await?;
            }
            all.push(Restored { warnings, ..restored });
        }
        too_large.take().check()?;
        Ok(all)
    })
}

/// Marks the keyspaces as incomplete. Those in use that only get missing rows back stay usable.
async fn mark_all<'a>(
    cluster: &'a Connected,
    manifest: &'a Manifest,
    options: &'a RestoreOptions,
    chosen: &[(&SavedKeyspace, String)],
    existing: &[Shape],
) -> Result<Marks<'a>, Error> {
    let exists = |name: &str| existing.iter().any(|shape| shape.name == name);
    let mut planned = Vec::new();
    let mut needs_no_driver = true;
    for (saved, name) in chosen {
        let is_in_use = options.missing && exists(name);
        let is_usable = is_in_use && (!is_etcd_store(name) || has_rows(cluster, name).await?);
        needs_no_driver &= is_usable;
        planned.push((&saved.shape.name, is_usable));
    }
    // A keyspace that the backup lacks altogether is not created. A client of etcd's API must not create it either.
    if options.rename.is_none() && options.keyspaces.is_empty() {
        let lacking = manifest.missing().iter().map(|missing| &missing.keyspace);
        planned.extend(
            lacking.filter(|name| manifest.keyspace(name).is_none() && !exists(name)).map(|name| (name, false)),
        );
    }
    let marks = Marks { cluster, manifest, options, needs_no_driver, is_driver_away: Cell::new(false) };
    for (saved, is_usable) in planned {
        marks.begin(saved, is_usable).await?;
    }
    Ok(marks)
}

async fn has_rows(cluster: &Connected, name: &str) -> Result<bool, Error> {
    match cluster.execute(Op::Count(v1::CountRequest { keyspace: name.to_owned(), ..Default::default() })).await? {
        Answer::Count(rows) => Ok(rows.count > 0),
        _ => Err(mismatched()),
    }
}

/// The keyspaces to restore, each with its new name.
fn choose<'a>(
    manifest: &'a Manifest,
    options: &RestoreOptions,
) -> Result<Vec<(&'a SavedKeyspace, String)>, BackupError> {
    if let Some(name) = options.keyspaces.iter().find(|name| manifest.keyspace(name).is_none()) {
        return Err(BackupError::NotFound(manifest.lacks(name)));
    }
    let (pattern, mut chosen) = (options.rename.as_deref().unwrap_or("{}"), Vec::new());
    for saved in manifest.keyspaces() {
        let old = &saved.shape.name;
        if !options.keyspaces.is_empty() && !options.keyspaces.contains(old) {
            continue;
        }
        if !chosen.is_empty() && !pattern.contains("{}") {
            return Err(BackupError::Usage(
                "several keyspaces need several names: write --as 'check-{}', or choose one with --keyspace".to_owned(),
            ));
        }
        let name = options.name_of(old);
        limits::check_name(&name).map_err(|refusal| BackupError::Usage(refusal.to_string()))?;
        if is_etcd_store(&name) && !is_etcd_store(old) {
            return Err(BackupError::Usage(format!(
                "only a backup of a store of etcd's API can be restored as {name}"
            )));
        }
        chosen.push((saved, name));
    }
    Ok(chosen)
}

/// Checks that rows may be restored into a keyspace that exists. Every cluster has `default`, so an empty one is accepted.
async fn check_existing(
    cluster: &Connected,
    saved: &Shape,
    found: &Shape,
    options: &RestoreOptions,
) -> Result<(), BackupError> {
    let name = &found.name;
    if saved.integers_below.is_some() != found.integers_below.is_some() || saved.integers_below > found.integers_below {
        return Err(BackupError::Usage(format!(
            "the keyspace {name} exists with another kind of keys: choose another name with --as"
        )));
    }
    if options.missing {
        return Ok(());
    }

    // Its partitions would refuse the count.
    let admin = cluster.client.admin();
    let incomplete = admin.incomplete_keyspaces().await.unwrap_or_default();
    if !is_etcd_store(name) && incomplete.iter().any(|one| one.name == *name && !one.is_usable) {
        return Err(BackupError::Usage(format!(
            "the keyspace {name} is incomplete: add --missing to write the rows that it lacks"
        )));
    }
    if !has_rows(cluster, name).await? {
        return Ok(());
    }
    Err(BackupError::Usage(format!(
        "the keyspace {name} has rows: add --missing to write only those that it lacks, or restore beside it with --as 'old-{{}}'"
    )))
}

async fn create_keyspace(
    cluster: &Connected,
    shape: &Shape,
    name: &str,
    options: &RestoreOptions,
) -> Result<Shape, Error> {
    let admin = cluster.client.admin();
    let nodes = cluster.insist(|| admin.nodes()).await?;
    let nodes = nodes
        .iter()
        .filter_map(|status| status.node.as_ref())
        .filter(|node| node.standing() != v1::NodeStanding::Removed);
    // 0 is the default of the cluster.
    let replicas = if nodes.count() >= shape.replicas as usize { shape.replicas } else { 0 };
    let mut request = v1::CreateKeyspaceRequest {
        name: name.to_owned(),
        max: shape.integers_below.unwrap_or(0),
        replicas: options.replicas.unwrap_or(replicas),
        ..Default::default()
    };
    request.set_keys(if shape.integers_below.is_some() { v1::KeyKind::Integer } else { v1::KeyKind::Bytes });
    request.set_layout(if shape.is_hashed { v1::Layout::Hashed } else { v1::Layout::Ordered });
    let starts = shape
        .split_at
        .iter()
        .step_by(1 + shape.split_at.len() / (PARTITIONS_PER_CREATE_MAX - 1))
        .map(|start| start.0.clone());
    if shape.is_hashed || shape.integers_below.is_some() {
        request.partitions = starts.count() as u32 + 1;
    } else {
        request.split_at =
            starts.filter(|start| start.len() <= SPLIT_POINT_BYTES_MAX && options.keys.contains(start)).collect();
    }
    let created = cluster.insist(|| admin.create_keyspace(request.clone())).await?.keyspace.ok_or_else(mismatched)?;
    Ok(Shape::of(created, &cluster.client.router().routing().map()))
}
